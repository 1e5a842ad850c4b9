//! `versus`: logdrive and its rivals take turns under the same loads. docs/measure/rivals.md describes them.

mod chart;
mod options;
mod report;
mod results;
mod system;
mod trial;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

pub(crate) use self::options::VersusArgs;
use self::results::{Attempt, Conditions, Figures, Load, Results, Row};
use self::system::{Settings, System};
use self::trial::Contender;
use crate::directory::DataDir;
use crate::format::{count, micros, value_name};
use crate::report::{FORMAT, INTERRUPTED, machine_warnings};
use crate::usage::Usage;
use crate::{disk, process, programs, signals, terminal};

/// How long the machine is watched for other work before each round.
const IDLE_CHECK: Duration = Duration::from_millis(300);

pub(crate) fn run(arguments: &VersusArgs) -> Result<()> {
    arguments.check()?;
    let (mut results, outcome) = match arguments.from.split_first() {
        Some((first, others)) => (merge(first, others)?, Ok(())),
        None => measure(arguments)?,
    };
    results.tidy();
    if results.all().next().is_none() {
        return outcome.and(Err(anyhow::anyhow!("there is no measurement to report")));
    }
    report::deliver(&results, arguments)?;
    if signals::interrupted() { Ok(()) } else { outcome }
}

fn merge(first: &Path, others: &[PathBuf]) -> Result<Results> {
    let mut results = Results::read(first)?;
    for path in others {
        results
            .merge(Results::read(path)?)
            .with_context(|| format!("{} must be reported on its own", path.display()))?;
    }
    Ok(results)
}

/// Returns what was measured, and the failure that ended the measurements early.
fn measure(arguments: &VersusArgs) -> Result<(Results, Result<()>)> {
    signals::keep_results();
    let directory = DataDir::prepare(arguments.output.data.dir.as_deref())?;
    let environment = disk::environment(&directory)?;
    let mut warnings = environment.warnings();
    let contenders = contenders(arguments, &mut warnings)?;
    let VersusArgs { groups, value: value_bytes, warmup: warmup_seconds, seconds, .. } = *arguments;
    let conditions = Conditions { groups, value_bytes, warmup_seconds, seconds };
    let results = Results {
        benchmark: "versus".to_owned(),
        format: FORMAT,
        conditions,
        rows: Vec::new(),
        real_rows: Vec::new(),
        warnings,
        environment,
    };
    terminal::note("running; Ctrl-C stops early and reports the results so far");
    let mut contest = Contest { arguments, contenders: &contenders, directory: directory.path(), results };
    let clients = BTreeSet::from_iter(&arguments.clients);
    let loads = |real| clients.iter().map(move |&&clients| Load { real, clients });
    let outcome = arguments.cases().into_iter().flat_map(loads).try_for_each(|load| contest.run_load(load));
    if outcome.is_err() {
        let failed = "a measurement failed: the figures cover only part of the benchmark";
        contest.results.warnings.push(if signals::interrupted() { INTERRUPTED } else { failed }.to_owned());
    }
    Ok((contest.results, outcome))
}

/// Finds the servers and builds the rivals. A missing server is an error only if its system was asked for.
fn contenders(arguments: &VersusArgs, warnings: &mut Vec<String>) -> Result<Vec<Contender>> {
    let (is_default, mut contenders, mut missing) = (arguments.systems.is_empty(), Vec::new(), Vec::new());
    for &system in System::value_variants().iter().filter(|&&system| arguments.is_wanted(system)) {
        let (server, remedy) = match system {
            System::LogdriveServer => (
                programs::logdrive(arguments.logdrive.as_deref())?,
                "run `cargo build --release`, or use --logdrive",
            ),
            _ => (system.server().and_then(programs::installed), "install it, or add it to PATH"),
        };
        if let Some(program) = system.server().filter(|_| server.is_none()) {
            ensure!(
                is_default,
                "--systems {}: there is no program `{program}`: {remedy}",
                value_name(&system)
            );
            missing.push((
                system,
                format!("{} was skipped, because there is no program `{program}`: {remedy}", system.name()),
            ));
        } else {
            contenders.push(Contender { system, peer: None, server });
        }
    }
    // One of Redis and Valkey is enough.
    let is_redis = |system| matches!(system, System::Redis | System::Valkey);
    let has_redis = contenders.iter().any(|contender| is_redis(contender.system));
    warnings.extend(
        missing
            .into_iter()
            .filter(|(system, _)| !(has_redis && is_redis(*system)))
            .map(|(_, warning)| warning),
    );

    if contenders.iter().any(|contender| contender.system.peer().is_some()) {
        let peers = std::path::absolute(arguments.peers.clone().map_or_else(programs::build_peers, Ok)?)?;
        for contender in &mut contenders {
            let Some(name) = contender.system.peer() else { continue };
            ensure!(
                programs::is_executable(contender.peer.insert(peers.join(name))),
                "there is no program {name} in {}: omit --peers to have it built",
                peers.display()
            );
        }
    }
    Ok(contenders)
}

struct Contest<'a> {
    arguments: &'a VersusArgs,
    contenders: &'a [Contender],
    directory: &'a Path,
    results: Results,
}

impl Contest<'_> {
    /// Tunes each system for this load, then lets them take turns.
    fn run_load(&mut self, load: Load) -> Result<()> {
        let (Load { real, clients }, first_row, mut chosen) = (load, self.rows(load).len(), Vec::new());
        for contender in
            self.contenders.iter().filter(|contender| contender.system.takes_part(real.is_some()))
        {
            let (settings, tuning) = self.tune(contender, load)?;
            let system = contender.system;
            self.rows(load).push(Row {
                system,
                clients,
                real,
                settings: settings.describe(),
                tuning,
                rounds: Vec::new(),
            });
            chosen.push((contender, settings));
        }
        if chosen.is_empty() {
            return Ok(());
        }
        for round in 1..=self.arguments.rounds {
            let before = Usage::now();
            process::sleep(IDLE_CHECK)?;
            let busy = machine_warnings(&Usage::now().since(&before)).into_iter().take(1);
            self.results.warnings.extend(
                busy.map(|warning| format!("before round {round} of --clients {clients}, {warning}")),
            );
            for (row, (contender, settings)) in (first_row..).zip(&chosen) {
                let figures = self.trial(&format!("round {round}"), contender, load, settings)?;
                self.rows(load)[row].rounds.push(figures);
            }
        }
        Ok(())
    }

    fn rows(&mut self, load: Load) -> &mut Vec<Row> {
        if load.real.is_some() { &mut self.results.real_rows } else { &mut self.results.rows }
    }

    /// The attempts do not count as rounds, because the best of several is partly luck.
    fn tune(&self, contender: &Contender, load: Load) -> Result<(Settings, Vec<Attempt>)> {
        let (steps, mut best, mut attempts) =
            (contender.system.tuning_steps(), Settings::default(), Vec::new());
        if self.arguments.no_tuning || steps.is_empty() {
            return Ok((best, attempts));
        }
        for step in std::iter::once(None).chain(steps.iter().map(Some)) {
            let settings = step.map_or_else(Settings::default, |&step| best.with(step));
            let committed_per_s = self.trial("tuning", contender, load, &settings)?.committed_per_s;
            let is_best = attempts.iter().all(|earlier: &Attempt| committed_per_s > earlier.committed_per_s);
            attempts.push(Attempt { settings: settings.describe(), committed_per_s });
            if is_best {
                best = settings;
            }
        }
        Ok((best, attempts))
    }

    fn trial(&self, phase: &str, contender: &Contender, load: Load, settings: &Settings) -> Result<Figures> {
        signals::check()?;
        let name = format!("{} {}", contender.system.name(), settings.describe());
        let name = format!("{}, {}", name.trim_end(), load.describe());
        let figures = contender.measure(self.results.conditions, load, settings, self.directory);
        signals::check()?;
        let figures =
            figures.with_context(|| format!("cannot measure {name} (--systems can leave it out)"))?;
        terminal::note(&format!(
            "{phase}: {name}: {}/s, p99 {}",
            count(figures.committed_per_s),
            micros(figures.p99_us)
        ));
        Ok(figures)
    }
}
