//! `logdrive sim`.

use std::io::{BufWriter, Write};
use std::path::PathBuf;

use clap::Args as ClapArgs;
use logdrive::node::LEVEL_MAX;
use logdrive_shard::VOTERS_MAX;

use super::minimise::minimise;
use super::multi_run::{MultiRunOptions, run_many, stopwatch};
use super::single::{run, run_traced};
use crate::plan::fault_file::{BadFaultList, FaultList};
use crate::plan::fault_schedule::faults;
use crate::plan::fault_set::FaultSet;
use crate::plan::inputs::{
    CLIENTS_MAX, CORES_MAX, GROUPS_MAX, MachineKind, NODES_MAX, Plan, Profile, RowsBug, Seeds, Size,
    TICKS_DEFAULT, draw_levels,
};
use crate::plan::shape::Shape;
use crate::random::{RandomPurpose, level_stream, stream};
use crate::report::outcome::Outcome;
use crate::report::summary::Summary;
use crate::report::text;

/// Run production code in a deterministic simulation with clock, network and disk faults.
#[derive(Clone, Debug, ClapArgs)]
pub struct Args {
    /// Run this seed.
    #[arg(long, required_unless_present = "seeds", conflicts_with = "seeds")]
    pub seed: Option<u64>,
    /// Run seeds A to B, excluding B.
    #[arg(long, value_name = "A..B")]
    pub seeds: Option<Seeds>,
    /// Number of parallel runs.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub jobs: u32,
    /// How long to inject faults, in simulated milliseconds.
    #[arg(long, default_value_t = TICKS_DEFAULT, value_name = "MS")]
    pub ticks: u64,
    /// The mix of faults.
    #[arg(long, value_enum, default_value_t)]
    pub profile: Profile,
    /// Write every event to this file.
    #[arg(long, value_name = "FILE", requires = "seed")]
    pub trace: Option<PathBuf>,
    /// Override the number of nodes.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(NODES_MAX)))]
    pub nodes: Option<u32>,
    /// Override the number of cores per node.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(CORES_MAX)))]
    pub cores: Option<u32>,
    /// Override the number of groups.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(GROUPS_MAX)))]
    pub groups: Option<u32>,
    /// Override the number of clients.
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=i64::from(CLIENTS_MAX)))]
    pub clients: Option<u32>,
    /// Override the state machine.
    #[arg(long, value_enum)]
    pub machine: Option<MachineKind>,
    /// Read the faults from a file written by `--write-faults` or `--minimise`.
    #[arg(long, value_name = "FILE", requires = "seed")]
    pub faults: Option<PathBuf>,
    /// Inject only these faults, for example `3,17-20`, or `none`.
    #[arg(long, value_name = "FAULTS")]
    pub only_faults: Option<FaultSet>,
    /// Print the run's faults and exit.
    #[arg(long, requires = "seed")]
    pub list_faults: bool,
    /// Write the run's faults to this file and exit.
    #[arg(long, value_name = "FILE", requires = "seed")]
    pub write_faults: Option<PathBuf>,
    /// Shrink a failing run to fewer faults, nodes, cores, groups and clients. With `--seeds`, stop at the
    /// first failure and shrink that.
    #[arg(long)]
    pub minimise: bool,
    /// Where `--minimise` writes the remaining faults (default: `sim-PROFILE-SEED.faults`).
    #[arg(long, value_name = "FILE", requires = "minimise")]
    pub minimised: Option<PathBuf>,
    /// Cycle through the profiles: seed 0 uses `default`, seed 1 `disk`, and so on. Implies `--all-features`.
    #[arg(long, requires = "seeds", conflicts_with = "profile")]
    pub all_profiles: bool,
    /// Print one JSON object per line: the run, or with `--seeds` the failed runs and a summary.
    #[arg(long)]
    pub json: bool,
}

/// The whole command line. All features combine.
#[derive(Clone, Debug, ClapArgs)]
#[non_exhaustive]
pub struct Options {
    /// The seeds, faults, sizes and output.
    #[command(flatten)]
    pub args: Args,
    /// Draw further features from each seed: those below, and the machine.
    #[arg(long)]
    pub all_features: bool,
    /// Also create, move, split and remove groups.
    #[arg(long)]
    pub dynamic_groups: bool,
    /// Use a state machine on disk. Implies `--dynamic-groups`.
    #[arg(long)]
    pub on_disk: bool,
    /// Also take backups, into a temporary directory.
    #[arg(long)]
    pub backups: bool,
    /// Destroy most nodes when the faults end, and recover from the rest under further faults.
    #[arg(long)]
    pub recover: bool,
    /// Also run programs with pipelines, fenced writes, leases, bounded reads and feeds.
    #[arg(long)]
    pub programs: bool,
    /// Also merge groups. Implies `--dynamic-groups`.
    #[arg(long)]
    pub merges: bool,
    /// Let most nodes derive their timeouts.
    #[arg(long)]
    pub auto_timing: bool,
    /// Let links open, go quiet and close as groups need them.
    #[arg(long)]
    pub links_on_demand: bool,
    /// Let some commands and reads of a machine in memory wait for a helper.
    #[arg(long)]
    pub long_tasks: bool,
    /// Also send bursts of large writes.
    #[arg(long)]
    pub bursts: bool,
    /// Let leaders compare their replicas all the time.
    #[arg(long)]
    pub comparisons: bool,
    /// Also move replicas between the cores of their nodes. Implies `--dynamic-groups`.
    #[arg(long)]
    pub core_moves: bool,
    /// Let nodes drop the tombstones of ended groups within seconds. Implies `--dynamic-groups`.
    #[arg(long)]
    pub forgetting: bool,
    /// Also give groups copies; with `--catalog`, by the rules of regions. Implies `--dynamic-groups`.
    #[arg(long)]
    pub regions: bool,
    /// Let the catalog place the groups, on request and by a policy, and route requests by key. Implies `--merges`.
    #[arg(long, conflicts_with = "groups")]
    pub catalog: bool,
    /// Also check the fences, leases, feeds and request ids of rows by key. Implies `--catalog` and `--on-disk`.
    #[arg(long, conflicts_with_all = ["groups", "machine", "programs", "all_features", "all_profiles"])]
    pub rows: bool,
    /// At the end, restore a backup into a new cluster, and go on there. Implies `--backups`.
    #[arg(long, requires = "rows")]
    pub restore: bool,
    /// Let nodes run short of memory and disk, so that leaders refuse the writes that may add data.
    #[arg(long)]
    pub shortages: bool,
    /// Break a guarantee of `--rows` on purpose.
    #[arg(long, value_enum, requires = "rows", hide = true)]
    pub rows_bug: Option<RowsBug>,
    /// Begin at the first of these feature levels, and upgrade to the others during the faults, for example `5,6,7`.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..=i64::from(LEVEL_MAX)))]
    pub levels: Vec<u16>,
    /// Also fail if no seed reaches one of the marked cases. That takes about 420 seeds of `--all-profiles`.
    #[arg(long, requires = "seeds")]
    pub require_coverage: bool,
}

impl Options {
    /// The plan of one seed.
    pub fn plan(&self, seed: u64) -> Plan {
        match self.all_features || self.args.all_profiles {
            true => self.with_drawn_features(seed).given_plan(seed),
            false => self.given_plan(seed),
        }
    }

    /// The plan with exactly the features that are named.
    fn given_plan(&self, seed: u64) -> Plan {
        let catalog = self.catalog || self.rows;
        let merges = self.merges || catalog;
        let new = match self.dynamic_groups || merges || self.core_moves || self.regions || self.forgetting {
            _ if self.on_disk || self.rows => Plan::on_disk,
            true => Plan::with_dynamic_groups,
            false => Plan::new,
        };
        let mut plan = self.args.plan_from(new, seed);
        for (is_on, add) in [
            (merges, Plan::with_merges as fn(Plan) -> Plan),
            (self.auto_timing, Plan::with_auto_timing),
            (self.programs, Plan::with_programs),
            (self.backups || self.restore, Plan::with_backups),
            (self.recover, Plan::with_recovery),
            (self.links_on_demand, Plan::with_links_on_demand),
            (self.long_tasks, Plan::with_long_tasks),
            (self.bursts, Plan::with_bursts),
            (self.comparisons, Plan::with_comparisons),
            (self.core_moves, Plan::with_core_moves),
            (self.regions, Plan::with_regions),
            (catalog, Plan::with_catalog),
            (self.rows, Plan::with_rows),
            (self.restore, Plan::with_restore),
            (self.shortages, Plan::with_shortages),
            (self.forgetting, Plan::with_forgetting),
        ] {
            plan = if is_on { add(plan) } else { plan };
        }
        plan = self.rows_bug.into_iter().fold(plan, Plan::with_rows_bug);
        if self.levels.is_empty() { plan } else { plan.with_levels(&self.levels) }
    }

    /// Adds each feature by a draw of its own, so that all combinations occur.
    fn with_drawn_features(&self, seed: u64) -> Options {
        let (mut all, mut random) = (self.clone(), stream(seed, RandomPurpose::Shape, 30));
        let mut draw = |percent: u64| random.below(100) < percent;
        let configured = self.args.plan(seed);
        let is_wide = configured.nodes as usize > VOTERS_MAX;
        // Dynamic groups would replace the sizes that make these runs extreme.
        all.dynamic_groups |= draw(66) && !configured.is_heavy() && !is_wide;
        let is_dynamic = all.dynamic_groups
            || all.merges
            || all.on_disk
            || all.catalog
            || all.core_moves
            || all.regions
            || all.forgetting;
        all.on_disk |= draw(40) && is_dynamic;
        all.merges |= draw(60) && is_dynamic;
        if draw(50) && is_dynamic {
            all.args.machine.get_or_insert(MachineKind::Kv);
        }
        all.auto_timing |= draw(20);
        all.programs |= draw(20);
        // Hundreds of groups would write too many files, and their recovery takes as long as fifty other seeds.
        let has_few_groups = is_dynamic || configured.groups < 100;
        all.backups |= draw(25) && has_few_groups;
        all.recover |= draw(20) && has_few_groups;
        all.links_on_demand |= draw(if is_wide { 70 } else { 12 });
        all.long_tasks |= draw(40) && !all.on_disk;
        all.bursts |= draw(8);
        all.comparisons |= draw(30) && has_few_groups;
        all.catalog |= draw(35) && is_dynamic && all.args.groups.is_none();
        all.core_moves |= draw(25) && is_dynamic;
        all.regions |= draw(30) && is_dynamic;
        all.shortages |= draw(5) && has_few_groups;
        all.forgetting |= draw(30) && is_dynamic;
        if all.levels.is_empty() {
            all.levels = draw_levels(&mut level_stream(seed));
        }
        all
    }

    /// Runs the command. Returns true if every run passed, and the coverage is as required.
    pub fn run(&self, out: &mut (dyn Write + Send)) -> Result<bool, SimError> {
        run_plans(&self.args, &|seed| self.plan(seed), self.require_coverage, out)
    }
}

impl Args {
    /// The plan of one seed.
    pub fn plan(&self, seed: u64) -> Plan {
        self.plan_from(Plan::new, seed)
    }

    fn plan_from(&self, new: fn(Profile, u64) -> Plan, seed: u64) -> Plan {
        let profile = match self.all_profiles {
            true => Profile::ALL[(seed % Profile::ALL.len() as u64) as usize],
            false => self.profile,
        };
        let mut plan = new(profile, seed);
        plan.ticks = self.ticks;
        plan.only = self.only_faults.clone();
        let sizes = [self.nodes, self.cores, self.groups, self.clients];
        let given = [Size::Nodes, Size::Cores, Size::Groups, Size::Clients].into_iter().zip(sizes);
        for (size, value) in given {
            if let Some(value) = value {
                plan.override_size(size, value);
            }
        }
        self.machine.into_iter().fold(plan, Plan::with_machine)
    }
}

/// Why the command did not run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SimError {
    /// The trace cannot be written.
    #[error("cannot write the trace to {}: {error}. Choose a file in an existing, writable directory", path.display())]
    Trace {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        error: std::io::Error,
    },
    /// The fault file is invalid or inaccessible.
    #[error(transparent)]
    Faults(#[from] BadFaultList),
}

/// Like [`Options::run`], with configured groups only.
pub fn command(args: &Args, out: &mut (dyn Write + Send)) -> Result<bool, SimError> {
    run_plans(args, &|seed| args.plan(seed), false, out)
}

/// The plan of each seed.
type Plans<'a> = &'a (dyn Fn(u64) -> Plan + Sync);

fn run_plans(
    args: &Args,
    plans: Plans<'_>,
    requires_coverage: bool,
    out: &mut (dyn Write + Send),
) -> Result<bool, SimError> {
    match args.seed {
        Some(seed) => one(args, plans(seed), out),
        None => many(args, plans, requires_coverage, out),
    }
}

fn one(args: &Args, mut plan: Plan, out: &mut dyn Write) -> Result<bool, SimError> {
    if let Some(path) = &args.faults {
        plan.list = Some(FaultList::read(path)?);
    }
    if args.list_faults || args.write_faults.is_some() {
        list_faults(args, &plan, out)?;
        return Ok(true);
    }
    let file: Option<Box<dyn Write>> = match &args.trace {
        Some(path) => match std::fs::File::create(path) {
            Ok(file) => Some(Box::new(BufWriter::new(file))),
            Err(error) => return Err(SimError::Trace { path: path.clone(), error }),
        },
        None => None,
    };
    let took = stopwatch();
    let outcome = run_traced(&plan, file);
    let seconds = took().as_secs_f64();
    // Ignore write errors: the reader may have closed the pipe.
    let _ = match (&outcome.broken, args.json) {
        (_, true) => writeln!(out, "{}", text::json(&outcome)),
        (Some(_), false) => write!(out, "{}", text::failure(&outcome)),
        (None, false) => {
            let mut summary = Summary::default();
            summary.add(&outcome);
            writeln!(out, "{}\n{}", text::success(&outcome, seconds), summary.table())
        }
    };
    if args.minimise {
        minimise_and_report(args, &outcome, out)?;
    }
    Ok(outcome.broken.is_none())
}

fn list_faults(args: &Args, plan: &Plan, out: &mut dyn Write) -> Result<(), SimError> {
    let shape = Shape::of(plan);
    let faults = faults(plan, &shape);
    if args.list_faults {
        for fault in &faults {
            let _ = writeln!(out, "{fault}");
        }
    }
    if let Some(path) = &args.write_faults {
        FaultList::write(path, &format!("faults for: {}", plan.command()), &faults)?;
    }
    Ok(())
}

fn many(
    args: &Args,
    plans: Plans<'_>,
    requires_coverage: bool,
    out: &mut (dyn Write + Send),
) -> Result<bool, SimError> {
    let seeds = args.seeds.clone().map_or(0..0, |seeds| seeds.0);
    let options = MultiRunOptions { jobs: args.jobs, until_broken: args.minimise, json: args.json };
    let (summary, first, took) = run_many(seeds, options, plans, out);
    let seconds = took.as_secs_f64();
    let _ = match args.json {
        true => writeln!(out, "{}", summary.json(seconds)),
        false => writeln!(out, "{}\n{}", summary.table(), summary.rates(seconds)),
    };
    if let Some(first) = first.filter(|_| args.minimise) {
        minimise_and_report(args, &first, out)?;
    }
    let unreached = if requires_coverage { summary.unreached() } else { Vec::new() };
    if !unreached.is_empty() && !args.json {
        let _ = writeln!(out, "FAILED: no seed reached these marked cases: {}", unreached.join("; "));
    }
    Ok(summary.broken == 0 && unreached.is_empty())
}

fn minimise_and_report(args: &Args, broken: &Outcome, out: &mut dyn Write) -> Result<(), SimError> {
    let mut tell = |outcome: &Outcome, runs: u32| {
        let Plan { ticks, nodes, cores, groups, clients, .. } = &outcome.plan;
        eprintln!(
            "run {runs}: {} faults, {ticks} ms, {nodes} nodes, {cores} cores, {groups} groups, {clients} clients",
            outcome.faults.len()
        );
    };
    let Some(small) = minimise(broken, &mut run, &mut tell) else { return Ok(()) };
    let plan = &broken.plan;
    let default = || PathBuf::from(format!("sim-{}-{}.faults", plan.profile, plan.seed));
    let path = args.minimised.clone().unwrap_or_else(default);
    let about = format!(
        "{}\nrepeat with: {}",
        small.outcome.broken.as_ref().map(ToString::to_string).unwrap_or_default(),
        small.outcome.plan.with_list(&path, &small.outcome.faults).command()
    );
    FaultList::write(&path, &about, &small.outcome.faults)?;
    let _ = match args.json {
        true => writeln!(out, "{}", text::json(&small.outcome)),
        false => write!(out, "{}", text::minimised(&small, &path)),
    };
    Ok(())
}
