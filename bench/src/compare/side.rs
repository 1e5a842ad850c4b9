//! One side of a comparison: a binary with its options, measured round by round.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use crate::child::{self, Child};
use crate::cli::RunArgs;
use crate::report::CheckFailed;
use crate::results::{self, Point, Run};
use crate::run::worker::{RoundRequest, WorkerReply};
use crate::{clock, signals};

const POLL: Duration = Duration::from_millis(50);
/// A start may include loading a database, and settling.
const START_MAX: Duration = Duration::from_secs(86_400);
/// The timeout for draining or checking.
const TIMEOUT: Duration = Duration::from_secs(600);
const HELP_MAX: Duration = Duration::from_secs(30);
/// The log that a restarted binary prepares, per second of load.
const RESTART_MIB_PER_S: f64 = 96.0;

/// How a binary can be measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LaunchMode {
    /// A `logdrive-bench` that stays up between rounds.
    Worker,
    /// A `logdrive-bench` that is started for each round, which is all that the first release can do.
    Restart,
    /// A `logdrive`, loaded through its frontend by this program.
    Dev,
    /// A `logdrive-db` program, whose nodes this program starts.
    Database,
}

impl LaunchMode {
    /// `None` if the file is not a program.
    pub(super) fn detect(path: &Path, has_workload: bool) -> Result<Option<LaunchMode>> {
        let (name, mut start) = (path.display(), Vec::new());
        std::fs::File::open(path)
            .and_then(|file| file.take(4).read_to_end(&mut start))
            .with_context(|| format!("cannot read {name}"))?;
        if start != b"\x7fELF" && !start.starts_with(b"#!") {
            return Ok(None);
        }
        let first_line = |arguments: &[&str]| {
            let mut command = Command::new(std::path::absolute(path)?);
            let child =
                Child::spawn("", command.args(arguments).stderr(std::process::Stdio::null()), Signal::KILL)?;
            anyhow::Ok(child.poll_line(HELP_MAX).ok().flatten())
        };
        Ok(Some(match first_line(&["--version"])?.unwrap_or_default().split(' ').next() {
            Some("logdrive") => LaunchMode::Dev,
            Some("logdrive-bench") if first_line(&["worker", "--help"])?.is_some() => LaunchMode::Worker,
            Some("logdrive-bench") => LaunchMode::Restart,
            _ if has_workload => LaunchMode::Database,
            _ => bail!(
                "{name} is neither logdrive-bench nor logdrive, according to its --version; for a logdrive-db program, add `-- --workload FILE`"
            ),
        }))
    }
}

pub(crate) struct Side {
    binary: PathBuf,
    options: Vec<String>,
    directory: PathBuf,
    worker: Option<Child>,
    pub(crate) build: String,
    /// The rounds that count.
    pub(crate) point: Point,
}

/// Parses options for `run` and refuses those that make no sense when another command decides the rounds.
pub(crate) fn parse_options(options: &[String]) -> Result<RunArgs> {
    const FOREIGN: [&str; 12] = [
        "--restart",
        "--seconds",
        "--minutes",
        "--warmup",
        "--repeat",
        "--soak",
        "--limit",
        "--start-at",
        "--extras",
        "--dir",
        "--json",
        "--html",
    ];
    if let Some(name) =
        options.iter().filter_map(|option| option.split('=').next()).find(|name| FOREIGN.contains(name))
    {
        bail!(
            "{name} cannot follow `--`, which takes the load and the cluster; --help lists this command's own options"
        );
    }
    let arguments = RunArgs::from_options(options)?;
    ensure!(arguments.load.on != "core", "only `run` supports --on core; you can compare its --json results");
    Ok(arguments)
}

impl Side {
    pub(crate) fn start(
        label: &str,
        binary: &Path,
        mode: LaunchMode,
        options: &[String],
        directory: PathBuf,
    ) -> Result<Side> {
        let workload = Some(parse_options(options)?.workload());
        let point = Point { label: label.to_owned(), series: label.to_owned(), workload, ..Point::default() };
        let (binary, options) = (std::path::absolute(binary)?, options.to_vec());
        let mut side = Side { binary, options, directory, worker: None, build: String::new(), point };
        if mode == LaunchMode::Restart {
            return Ok(side);
        }
        let mut command = Command::new(if mode != LaunchMode::Worker {
            child::this_program()
        } else {
            side.binary.clone()
        });
        command.args(["worker", "--dir"]).arg(&side.directory).arg("--").args(&side.options);
        if mode == LaunchMode::Dev {
            command.args(["--on", "dev", "--logdrive"]).arg(&side.binary);
        } else if mode == LaunchMode::Database {
            command.arg("--program").arg(&side.binary);
        }
        side.worker = Some(Child::spawn(label, &mut command, Signal::KILL)?);
        let WorkerReply::Ready { target, build } = side.answer(START_MAX)? else {
            bail!("{label} did not become ready")
        };
        side.point.target = target;
        side.build = match mode {
            LaunchMode::Dev => "through the Redis frontend".to_owned(),
            LaunchMode::Database => String::new(),
            _ => build,
        };
        Ok(side)
    }

    fn answer(&self, timeout: Duration) -> Result<WorkerReply> {
        let (worker, label) = (self.worker.as_ref().context("no worker is running")?, &self.point.label);
        let start = clock::now_nanos();
        loop {
            match worker.poll(POLL)? {
                Some(WorkerReply::Failed(reason)) => bail!("{label}: {reason}"),
                Some(answer) => return Ok(answer),
                None => signals::check()?,
            }
            ensure!(clock::since(start) < timeout, "{label} did not answer within {} s", timeout.as_secs());
        }
    }

    pub(crate) fn measure(&mut self, seconds: f64, clients: Option<u32>) -> Result<Run> {
        let Some(worker) = &mut self.worker else { return self.restart(seconds) };
        worker.send(&RoundRequest { warmup: seconds / 10.0, seconds, clients })?;
        match self.answer(TIMEOUT + Duration::from_secs_f64(2.0 * seconds))? {
            WorkerReply::Measured(run) => Ok(*run),
            _ => bail!("{} did not measure its round", self.point.label),
        }
    }

    /// Executes a complete `run`, adding only options that every release supports.
    fn restart(&mut self, seconds: f64) -> Result<Run> {
        let (warmup, json) = (seconds / 3.0, self.directory.with_extension("json"));
        let mut command = Command::new(&self.binary);
        command
            .args(["run", "--no-probe"])
            .args([format!("--seconds={seconds}"), format!("--warmup={warmup}")]);
        command.arg("--dir").arg(&self.directory).arg("--json").arg(&json);
        command.args(self.options.iter().filter(|option| *option != "--no-probe"));
        // With a given number of segments, all versions prepare their logs alike.
        let log = RunArgs::from_options(&self.options)?.cluster.log;
        if log.segments.is_none() {
            let bytes = (RESTART_MIB_PER_S * (seconds + warmup)) as u64 * (1 << 20);
            command.arg(format!("--segments={}", crate::space::segments(bytes, log.segment_mib << 20)));
        }
        let errors = self.directory.with_extension("log");
        let mut child = Child::spawn("", command.stderr(std::fs::File::create(&errors)?), Signal::KILL)?;
        let (start, name) = (clock::now_nanos(), self.binary.display());
        while !child.wait(POLL) {
            signals::check()?;
            ensure!(
                clock::since(start) < TIMEOUT + Duration::from_secs_f64(2.0 * seconds),
                "{name} timed out"
            );
        }
        if !json.exists() {
            let errors = std::fs::read_to_string(errors)?;
            let reason = errors.lines().find(|line| line.starts_with("error")).or(errors.lines().last());
            bail!(
                "{name} failed (use only options that it supports, and numbers without units): {}",
                reason.unwrap_or_default()
            );
        }
        let mut results = results::load(&json)?;
        std::fs::remove_file(&json)?;
        if let Some(reason) = results.failed_check() {
            bail!(CheckFailed(format!("{name}: {reason}")));
        }
        self.build = results.environment.describe_build();
        Ok(results.points.swap_remove(0).runs.swap_remove(0))
    }

    /// Checks the data and stops the cluster.
    pub(crate) fn finish(&mut self) -> Result<()> {
        let Some(worker) = &mut self.worker else { return Ok(()) };
        worker.close_input();
        let answer = self.answer(TIMEOUT)?;
        self.worker = None;
        match answer {
            WorkerReply::Checked { ok: true, .. } => Ok(()),
            WorkerReply::Checked { message, .. } => {
                bail!(CheckFailed(format!("{}: {message}", self.point.label)))
            }
            _ => bail!("{} did not check its data", self.point.label),
        }
    }
}
