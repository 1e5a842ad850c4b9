//! `logdrive sim`.

use std::io::{BufWriter, Write};
use std::path::PathBuf;

use clap::Args as ClapArgs;

use super::minimise::minimise;
use super::multi_run::{MultiRunOptions, run_many, stopwatch};
use super::single::{run, run_traced};
use crate::plan::fault_file::{BadFaultList, FaultList};
use crate::plan::fault_schedule::faults;
use crate::plan::fault_set::FaultSet;
use crate::plan::inputs::{
    CLIENTS_MAX, CORES_MAX, GROUPS_MAX, MachineKind, NODES_MAX, Plan, Profile, Seeds, Size, TICKS_DEFAULT,
};
use crate::plan::shape::Shape;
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
    /// Cycle through the profiles: seed 0 uses `default`, seed 1 `disk`, and so on. Every third round has dynamic groups.
    #[arg(long, requires = "seeds", conflicts_with = "profile")]
    pub all_profiles: bool,
    /// Print one JSON object per line: the run, or with `--seeds` the failed runs and a summary.
    #[arg(long)]
    pub json: bool,
}

/// The whole command line.
#[derive(Clone, Debug, ClapArgs)]
#[non_exhaustive]
pub struct Options {
    /// The seeds, faults, sizes and output.
    #[command(flatten)]
    pub args: Args,
    /// Also create, move, split and remove groups.
    #[arg(long, conflicts_with = "machine")]
    pub dynamic_groups: bool,
    /// Use a state machine on disk. Implies `--dynamic-groups`.
    #[arg(long, conflicts_with = "machine")]
    pub on_disk: bool,
    /// Also take backups, into a temporary directory. With `--all-profiles`, every fourth round does.
    #[arg(long)]
    pub backups: bool,
    /// Destroy most nodes when the faults end, and recover from the rest under further faults.
    #[arg(long, conflicts_with = "backups")]
    pub recover: bool,
    /// Also run programs with pipelines, fenced writes, leases, bounded reads and feeds. With `--all-profiles`, every fifth round does.
    #[arg(long, conflicts_with = "recover")]
    pub programs: bool,
    /// Also merge groups. Implies `--dynamic-groups`.
    #[arg(long, conflicts_with = "machine")]
    pub merges: bool,
    /// Let most nodes derive their timeouts. With `--all-profiles`, every seventh round does.
    #[arg(long)]
    pub auto_timing: bool,
}

impl Options {
    /// The plan of one seed.
    pub fn plan(&self, seed: u64) -> Plan {
        let round = seed / Profile::ALL.len() as u64;
        let is_its_turn = self.args.all_profiles && self.args.machine.is_none() && round % 3 == 2;
        let plan = match self.dynamic_groups || self.merges || is_its_turn {
            _ if self.on_disk => self.args.plan_from(Plan::on_disk, seed),
            true => self.args.plan_from(Plan::with_dynamic_groups, seed),
            false => self.args.plan(seed),
        };
        let plan = if self.merges { plan.with_merges() } else { plan };
        let has_auto_timing = self.auto_timing || (self.args.all_profiles && round % 7 == 6);
        let plan = if has_auto_timing { plan.with_auto_timing() } else { plan };
        if self.recover {
            return plan.with_recovery();
        }
        let has_programs = self.programs || (self.args.all_profiles && round % 5 == 4);
        let plan = if has_programs { plan.with_programs() } else { plan };
        // A thousand groups would write too many files.
        let has_backups = self.args.all_profiles && round % 4 == 3 && plan.groups < 100;
        if self.backups || has_backups { plan.with_backups() } else { plan }
    }

    /// Runs the command. Returns true if every run passed.
    pub fn run(&self, out: &mut (dyn Write + Send)) -> Result<bool, SimError> {
        run_plans(&self.args, &|seed| self.plan(seed), out)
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
        if let Some(machine) = self.machine {
            plan.machine = machine;
            plan.overrides.push(format!("--machine {}", machine.name()));
        }
        plan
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
    run_plans(args, &|seed| args.plan(seed), out)
}

/// The plan of each seed.
type Plans<'a> = &'a (dyn Fn(u64) -> Plan + Sync);

fn run_plans(args: &Args, plans: Plans<'_>, out: &mut (dyn Write + Send)) -> Result<bool, SimError> {
    match args.seed {
        Some(seed) => one(args, plans(seed), out),
        None => many(args, plans, out),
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

fn many(args: &Args, plans: Plans<'_>, out: &mut (dyn Write + Send)) -> Result<bool, SimError> {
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
    Ok(summary.broken == 0)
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
