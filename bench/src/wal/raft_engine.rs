//! Runs raft-engine, TiKV's log, under the same load in a child process.
//!
//! The program is built outside the workspace (see bench/peers). If it is missing, the report says how to build it.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, bail};

use super::driver::LoadShape;
use crate::programs::PEERS_SOURCE;

/// Name of the program.
const PROGRAM: &str = "logdrive-bench-raft-engine";
/// Thread counts to try in batched mode, where each thread writes its share of the appends as one batch. The fastest is used.
const THREADS: [u32; 4] = [1, 2, 4, 16];
/// The maximum thread count when each append in flight has its own thread.
const CALLERS_MAX: u32 = 1024;

/// raft-engine's figures for one load.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RaftEngineFigures {
    pub(super) appends_per_s: f64,
    pub(super) p50_us: f64,
    pub(super) p99_us: f64,
}

/// The running child process.
pub(super) struct RaftEngine {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    budget_bytes: u64,
}

/// Looks for the program next to this one, then in its own target directory.
pub(super) fn find() -> Option<PathBuf> {
    let beside = std::env::current_exe().ok().and_then(|path| Some(path.parent()?.join(PROGRAM)));
    let built = Path::new(PEERS_SOURCE).join("target/release").join(PROGRAM);
    [beside, Some(built)].into_iter().flatten().find(|path| path.is_file())
}

/// Explains how to build the program.
pub(super) fn advice() -> String {
    format!(
        "raft-engine was skipped; build it with: cargo build --release --manifest-path {PEERS_SOURCE}/Cargo.toml"
    )
}

impl RaftEngine {
    /// Starts the program in an empty directory, with a log of at most `budget_bytes`.
    pub(super) fn start(program: &Path, directory: &Path, budget_bytes: u64) -> Result<RaftEngine> {
        let mut child = Command::new(program)
            .arg(directory)
            .arg(budget_bytes.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        let (Some(input), Some(output)) = (child.stdin.take(), child.stdout.take()) else {
            bail!("{} has no pipes", program.display())
        };
        let mut raft_engine = RaftEngine { child, input, output: BufReader::new(output), budget_bytes };
        let line = raft_engine.line()?;
        if line != "ready" {
            bail!("{} printed `{line}` instead of `ready`", program.display());
        }
        Ok(raft_engine)
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.output.read_line(&mut line).context("cannot read from raft-engine")?;
        if line.is_empty() {
            let status = self.child.wait().context("cannot wait for raft-engine")?;
            bail!("raft-engine exited: {status}");
        }
        Ok(line.trim_end().to_owned())
    }

    /// One blocking thread per append in flight, so that raft-engine does its own group commit like our log.
    pub(super) fn callers(load: LoadShape) -> u32 {
        load.in_flight.min(CALLERS_MAX)
    }

    /// Tries each thread count for `seconds` and returns the fastest.
    pub(super) fn fastest_threads(&mut self, load: LoadShape, seconds: f64) -> Result<u32> {
        let mut best = (0.0, 1);
        for threads in
            THREADS.into_iter().filter(|&t| t == 1 || (t <= load.in_flight && u64::from(t) <= load.streams))
        {
            let answer = self.measure(load, threads, seconds / 4.0, seconds)?;
            if answer.appends_per_s > best.0 {
                best = (answer.appends_per_s, threads);
            }
        }
        Ok(best.1)
    }

    /// Measures the load for `seconds`, after a warm-up.
    pub(super) fn measure(
        &mut self,
        load: LoadShape,
        threads: u32,
        warmup: f64,
        seconds: f64,
    ) -> Result<RaftEngineFigures> {
        let LoadShape { streams, payload, in_flight } = load;
        let compactions = load.compactions_per_append(self.budget_bytes);
        writeln!(self.input, "{threads} {in_flight} {payload} {streams} {compactions} {warmup} {seconds}")
            .and_then(|()| self.input.flush())
            .context("cannot write to raft-engine")?;
        let line = self.line()?;
        let numbers: Vec<f64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        let [appends_per_s, p50_us, p99_us] = numbers[..] else {
            bail!("unexpected output from raft-engine: `{line}`")
        };
        Ok(RaftEngineFigures { appends_per_s, p50_us, p99_us })
    }
}

impl Drop for RaftEngine {
    fn drop(&mut self) {
        // No clean shutdown is needed: its data is discarded.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
