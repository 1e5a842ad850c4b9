//! A system that is reached over the Redis protocol: a logdrive cluster, Redis, or a `logdrive dev` started for the run.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use logdrive_shard::Random;
use rustix::process::Signal;

use super::details::{Details, describe_cluster};
use super::measure::{RunObserver, measure};
use super::sample::NodeSample;
use super::server_watch::{ServerWatch, field};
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
const POLL: Duration = Duration::from_millis(250);

pub(super) struct Server<'a> {
    arguments: &'a RunArgs,
    pub(super) description: String,
    job: GeneratorJob,
    watch: ServerWatch,
    totals: RunTotals,
    /// Changes with every run, so that each gets a different key sequence.
    seed_offset: u64,
    dev: Option<Child>,
    /// Where `dev` logs; shown only after a failure.
    dev_log: Option<PathBuf>,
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
        let watch = ServerWatch::start(&endpoint, &routes)?;
        let (nodes, tls) =
            (plural(leaders.len() as u64, "leading node"), if endpoint.has_tls() { " with TLS" } else { "" });
        let description = format!("{software} at {}{tls}, {nodes}", endpoint.address);
        // A unique prefix keeps this run from verifying or deleting another run's keys.
        let id = Random::new(clock::shared_nanos() ^ clock::unix_millis()).next_u64() as u32;
        let job = GeneratorJob {
            prefix: format!("{KEY_PREFIX}{id:08x}:"),
            ..GeneratorJob::new(arguments, endpoint)
        };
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
            watch,
            totals: RunTotals::default(),
            seed_offset,
            dev,
            dev_log: None,
        };
        server.totals = sources::preload(&server.job, arguments, progress)?;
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
            format!("--timing={}", cluster.timing),
        ]);
        // Older builds do not have these keys.
        if cluster.disk_backend != logdrive_wal::DiskBackend::Auto {
            command.arg(format!("--set=disk_backend={}", cluster.disk_backend));
        }
        if cluster.executor != logdrive_config::Executor::default() {
            command.arg(format!("--set=executor={}", cluster.executor));
        }
        command.args(cluster.set.iter().map(|setting| format!("--set={setting}")));
        let mut dev = Child::spawn("`logdrive dev`", &mut command, Signal::TERM)?;
        let address = wait_until_ready(&dev).inspect_err(|_| show_log_tail(&log))?;
        dev.ignore_output();
        let mut server = Server::connect(arguments, Endpoint::plain(address), Some(dev), progress)?;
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
        let mut run = measure(Sources::generators(&self.job, workload, self.arguments)?, self, progress)
            .inspect_err(|_| self.dev_log.iter().for_each(|log| show_log_tail(log)))?;
        self.totals.add(&run.totals);
        let cpus = run.nodes.iter().map(|node| node.cpus).sum::<Option<f64>>();
        run.cpu_us_per_request = cpus.filter(|_| run.per_s > 0.0).map(|cpus| cpus * 1e6 / run.per_s);
        let mut details = Details::default();
        details.facts.push(("generators", sources::placement(&self.job, self.arguments)));
        details
            .notes
            .push("requests are SET and GET, pipelined; redirects and retries count towards their latency");
        if self.dev.is_none() {
            details.notes.push("the environment is this machine's; the table of the nodes is from their INFO, and includes other clients");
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
        let end = self.job.workload.key_count.max(self.totals.keys_end);
        let is_feasible = end <= DELETED_KEYS_MAX.max(4 * self.totals.acknowledged);
        if self.dev.is_none() && !(is_feasible && generator::delete_keys(&self.job, end).unwrap_or(false)) {
            terminal::note(&format!(
                "warning: keys {}* are left on the server; delete them yourself",
                self.job.prefix
            ));
        }
    }
}

impl RunObserver for Server<'_> {
    fn samples(&mut self) -> Result<Vec<NodeSample>> {
        Ok(self.watch.samples())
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
