//! A system that is reached over the Redis protocol: a logdrive cluster, Redis, or a `logdrive dev` started for the run.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use logdrive_shard::Random;
use rustix::process::Signal;

use super::details::{Details, describe_cluster};
use super::measure::{EventCounts, RunObserver, measure};
use super::sources::{self, Sources};
use crate::child::Child;
use crate::cli::RunArgs;
use crate::format::{bytes, count, plural};
use crate::load::endpoint::{BlockingConnection, Endpoint};
use crate::load::job::GeneratorJob;
use crate::load::recorder::RunTotals;
use crate::load::resp::RespValue;
use crate::load::routes::Routes;
use crate::load::{KEY_PREFIX, Workload, generator};
use crate::progress::ProgressDisplay;
use crate::report::CheckReport;
use crate::results::Run;
use crate::{clock, signals, terminal};

const NOT_DURABLE: &str = "NOT durable when acknowledged";
/// Cleanup deletes every key in the range, so it is skipped for a larger range that was barely used.
const DELETED_KEYS_MAX: u64 = 10_000_000;
const START_MAX: Duration = Duration::from_secs(180);
const LOG_TAIL_LINES: usize = 20;
/// The interval between polls of a node's counters.
const POLL: Duration = Duration::from_millis(250);

pub(super) struct Server<'a> {
    arguments: &'a RunArgs,
    pub(super) description: String,
    job: GeneratorJob,
    events: Arc<ServerCounters>,
    totals: RunTotals,
    /// Changes with every run, so that each gets a different key sequence.
    seed_offset: u64,
    dev: Option<Child>,
    /// Where `dev` logs; shown only after a failure.
    dev_log: Option<PathBuf>,
}

/// Events that the nodes have reported since polling began.
#[derive(Default)]
struct ServerCounters {
    snapshots: AtomicU64,
    elections: AtomicU64,
}

impl<'a> Server<'a> {
    pub(super) fn connect(
        arguments: &'a RunArgs,
        endpoint: Endpoint,
        dev: Option<Child>,
        progress: &ProgressDisplay,
    ) -> Result<Server<'a>> {
        let routes = Routes::discover(&endpoint, None)?;
        let (software, leaders) = (identify(&mut endpoint.connect()?)?, routes.leaders());
        let events = Arc::default();
        for &node in &leaders {
            let (endpoint, events) = (endpoint.at(routes.nodes[node]), Arc::downgrade(&events));
            let section = if software.starts_with("logdrive") { "logdrive" } else { "persistence" };
            std::thread::spawn(move || {
                while watch(&endpoint, section, &events).is_err() && events.strong_count() > 0 {
                    std::thread::sleep(POLL);
                }
            });
        }
        let description =
            format!("{software} at {}, {}", endpoint.address, plural(leaders.len() as u64, "leading node"));
        // A unique prefix keeps this run from verifying or deleting another run's keys.
        let id = Random::new(clock::shared_nanos() ^ clock::unix_millis()).next_u64() as u32;
        let job =
            GeneratorJob { prefix: format!("{KEY_PREFIX}{id:08x}:"), ..sources::job(arguments, endpoint) };
        if dev.is_none() {
            let Workload { key_count, value, .. } = job.workload;
            let (keys, size) = (
                plural(key_count, "key"),
                bytes(key_count as f64 * f64::from(value.min.midpoint(value.max))),
            );
            progress.say(&format!("writing up to {keys} {}* ({size}), deleted at the end", job.prefix));
        }
        // Generators on several machines must not send in lockstep.
        let seed_offset = if arguments.start_at.is_some() { id.into() } else { 0 };
        let mut server = Server {
            arguments,
            description,
            job,
            events,
            totals: RunTotals::default(),
            seed_offset,
            dev,
            dev_log: None,
        };
        server.totals = sources::preload(&server.job, progress)?;
        Ok(server)
    }

    pub(super) fn start_dev(
        arguments: &'a RunArgs,
        program: &Path,
        directory: &Path,
        progress: &ProgressDisplay,
    ) -> Result<Server<'a>> {
        let (cluster, log) = (&arguments.cluster, directory.join("dev.log"));
        let mut command = Command::new(program);
        command.stderr(File::create(&log).with_context(|| format!("cannot create {}", log.display()))?);
        command.args(["dev", "--port", "0", "--dir"]).arg(directory.join("dev")).args([
            format!("--nodes={}", cluster.nodes),
            format!("--groups={}", cluster.groups),
            format!("--cores={}", cluster.cores_per_node),
            format!("--timing={}", crate::cli::timing_name(cluster.timing)),
        ]);
        let mut dev = Child::spawn("`logdrive dev`", &mut command, Signal::TERM)?;
        let address = wait_until_ready(&dev).inspect_err(|_| show_log_tail(&log))?;
        dev.ignore_output();
        let mut server =
            Server::connect(arguments, Endpoint { address, setup: Vec::new() }, Some(dev), progress)?;
        server.description = format!("{} dev, {}", program.display(), describe_cluster(cluster));
        server.dev_log = Some(log);
        Ok(server)
    }

    pub(super) fn measure(
        &mut self,
        workload: Workload,
        progress: &mut ProgressDisplay,
    ) -> Result<(Run, Details)> {
        let workload = Workload { seed: workload.seed.wrapping_add(self.seed_offset), ..workload };
        self.seed_offset += 1 << 32;
        let run = measure(Sources::generators(&self.job, workload, self.arguments)?, self, progress)
            .inspect_err(|_| self.dev_log.iter().for_each(|log| show_log_tail(log)))?;
        self.totals.add(&run.totals);
        let mut details = Details::default();
        details.facts.push(("generators", sources::placement(&self.job, self.arguments)));
        details
            .notes
            .push("requests are SET and GET, pipelined; redirects and retries count towards their latency");
        if self.dev.is_none() {
            details.notes.push("the environment is the generator's, not the server's");
        }
        if self.description.contains(NOT_DURABLE) {
            details.warnings.push("this Redis answers before a write is on disk; logdrive answers once it is durable on a majority".to_owned());
        }
        Ok((run, details))
    }

    pub(super) fn check(&self) -> Result<CheckReport> {
        let RunTotals { acknowledged, verified, wrong, .. } = self.totals;
        let read = plural(verified, "value");
        let message = match (verified, wrong) {
            (0, _) => bail!("the server stopped answering, so its data could not be checked"),
            (_, 0) => format!("{read} read back, each belonging to its key"),
            _ => format!(
                "{} of {read} read back were missing or wrong (does the server evict keys?)",
                count(wrong as f64)
            ),
        };
        Ok(CheckReport { ok: wrong == 0, message, acknowledged, found: Vec::new() })
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        let is_feasible = self.job.workload.key_count <= DELETED_KEYS_MAX.max(4 * self.totals.acknowledged);
        if self.dev.is_none() && !(is_feasible && generator::delete_keys(&self.job).unwrap_or(false)) {
            terminal::note(&format!(
                "warning: keys {}* are left on the server; delete them yourself",
                self.job.prefix
            ));
        }
    }
}

impl RunObserver for Server<'_> {
    fn counters(&mut self) -> Result<EventCounts> {
        let ServerCounters { snapshots, elections } = &*self.events;
        Ok(EventCounts {
            snapshots: snapshots.load(Ordering::Relaxed),
            elections: elections.load(Ordering::Relaxed),
        })
    }
}

/// Returns the client address that `logdrive dev` prints once it is ready.
fn wait_until_ready(dev: &Child) -> Result<String> {
    let start = clock::now_nanos();
    while clock::since(start) < START_MAX {
        signals::check()?;
        let line = dev.poll_line(POLL)?.unwrap_or_default();
        if let Some(address) = line.strip_prefix("ready: ").and_then(|rest| rest.split(' ').next()) {
            return Ok(address.to_owned());
        }
    }
    bail!("`logdrive dev` was not ready after {} s", START_MAX.as_secs())
}

fn show_log_tail(log: &Path) {
    if signals::interrupted() {
        return;
    }
    let text = std::fs::read_to_string(log).unwrap_or_default();
    text.lines().skip(text.lines().count().saturating_sub(LOG_TAIL_LINES)).for_each(terminal::note);
}

fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// The server's name and version and, for Redis, whether acknowledged writes are durable.
fn identify(connection: &mut BlockingConnection) -> Result<String> {
    let info = connection.text(&["INFO", "server"])?;
    let named = |name| Some(format!("{name} {}", field(&info, &format!("{name}_version"))?));
    if let Some(logdrive) = named("logdrive") {
        return Ok(logdrive);
    }
    let software = named("valkey").or(named("redis")).unwrap_or("a server".to_owned());
    let mut setting = |name| match connection.call(&["CONFIG", "GET", name])?.items() {
        [_, RespValue::Text(value)] => anyhow::Ok(String::from_utf8_lossy(value).into_owned()),
        _ => Ok(String::new()),
    };
    let durability = match (setting("appendonly")?.as_str(), setting("appendfsync")?.as_str()) {
        ("", _) => "durability unknown",
        ("yes", "always") => "durable on one node",
        _ => NOT_DURABLE,
    };
    Ok(format!("{software} ({durability})"))
}

/// Adds the increase in one node's counters to `events`, until `events` is dropped.
fn watch(endpoint: &Endpoint, section: &str, events: &Weak<ServerCounters>) -> Result<()> {
    let (mut connection, mut last) = (endpoint.connect()?, None);
    loop {
        let info = connection.text(&["INFO", section])? + "\n" + &connection.text(&["CLUSTER", "INFO"])?;
        let number =
            |name| field(&info, name).and_then(|value| value.parse::<u32>().ok()).map_or(0, u64::from);
        let snapshots = number("snapshots_written") + number("rdb_saves") + number("aof_rewrites");
        let now = EventCounts { snapshots, elections: number("cluster_current_epoch") };
        let before = last.replace(now).unwrap_or(now);
        match events.upgrade() {
            Some(events) => {
                events.snapshots.fetch_add(now.snapshots.saturating_sub(before.snapshots), Ordering::Relaxed);
                events.elections.fetch_add(now.elections.saturating_sub(before.elections), Ordering::Relaxed);
            }
            None => return Ok(()),
        }
        std::thread::sleep(POLL);
    }
}
