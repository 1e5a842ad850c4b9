//! Other programs that a benchmark runs: servers, and commands that it waits for. Their messages go to a file, which an error quotes.

use std::fs::File;
use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::process::Signal;
use serde_json::Value;

use crate::child::{self, Child};
use crate::load::endpoint::{BlockingConnection, Endpoint};
use crate::report::CheckFailed;
use crate::{clock, signals};

const POLL: Duration = Duration::from_millis(20);
const WAIT_MAX: Duration = Duration::from_secs(180);
/// A command that has not ended this long after its measured time is stuck.
const GRACE: Duration = Duration::from_secs(900);
const LOG_TAIL_LINES: usize = 16;
/// Above the ports of the Rust tests, and below the ephemeral range, where any outgoing connection could take one.
const PORTS: Range<u16> = 32_400..32_768;

/// Ends, with all that it started, when it is dropped or this process dies.
pub(crate) struct Process {
    name: String,
    child: Child,
    log: PathBuf,
    stop: Signal,
}

impl Process {
    /// Starts a command in `directory`. It gets `stop` at the end, so a program that cleans up after itself needs `TERM`.
    pub(crate) fn start(
        name: &str,
        command: &mut Command,
        directory: &Path,
        stop: Signal,
    ) -> Result<Process> {
        let log = directory.join(format!("{}.log", name.replace(' ', "-")));
        let file = File::create(&log).with_context(|| format!("cannot create {}", log.display()))?;
        let child = Child::spawn(name, command.current_dir(directory).stderr(file), stop)?;
        Ok(Process { name: name.to_owned(), child, log, stop })
    }

    /// Starts a program that runs until it is killed.
    pub(crate) fn serve(name: &str, command: &mut Command, directory: &Path) -> Result<Process> {
        let mut process = Process::start(name, command, directory, Signal::KILL)?;
        process.child.ignore_output();
        Ok(process)
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn signal(&mut self, signal: Signal) {
        self.child.signal_group(signal);
    }

    pub(crate) fn ensure_running(&mut self) -> Result<()> {
        self.child.status().map_or(Ok(()), |status| Err(self.failure(status)))
    }

    /// Waits for the end of a command that should take `expected`, and returns its status and last line. Fails if a server ends first.
    pub(crate) fn wait(
        &mut self,
        expected: Duration,
        servers: &mut [Process],
    ) -> Result<(ExitStatus, String)> {
        let (start, mut last) = (clock::now_nanos(), String::new());
        loop {
            signals::check()?;
            servers.iter_mut().try_for_each(Process::ensure_running)?;
            ensure!(clock::since(start) < expected + GRACE, "{} did not end{}", self.name, self.log_tail());
            // Polling fails once the output is closed.
            match (self.child.poll_line(POLL), self.child.status()) {
                (Ok(line), _) => last = line.unwrap_or(last),
                (Err(_), Some(status)) => return Ok((status, last)),
                (Err(_), None) => std::thread::sleep(POLL),
            }
        }
    }

    /// Like [`Process::wait`], for a command that must succeed.
    pub(crate) fn succeed(mut self, servers: &mut [Process]) -> Result<()> {
        let (status, _) = self.wait(Duration::ZERO, servers)?;
        if status.success() { Ok(()) } else { Err(self.failure(status)) }
    }

    /// Waits for a benchmark's result, which is in `file` or else its last line, and fails if its data check did.
    pub(crate) fn result(
        mut self,
        file: Option<&Path>,
        seconds: f64,
        servers: &mut [Process],
    ) -> Result<Value> {
        let (status, line) = self.wait(Duration::from_secs_f64(seconds), servers)?;
        let text = file.map_or(line, |file| std::fs::read_to_string(file).unwrap_or_default());
        let result: Value = serde_json::from_str(&text).unwrap_or_default();
        if result["check"]["ok"] == false {
            bail!(CheckFailed(result["check"]["message"].as_str().unwrap_or_default().to_owned()));
        }
        ensure!(status.success(), self.failure(status));
        ensure!(result.is_object(), "{} printed `{text:.200}` instead of a result in JSON", self.name);
        Ok(result)
    }

    fn failure(&self, status: ExitStatus) -> anyhow::Error {
        anyhow!("{} ended with {status}{}", self.name, self.log_tail())
    }

    fn log_tail(&self) -> String {
        let log = std::fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        // The frames of a backtrace would push out the message before them.
        let mut is_frame = false;
        let lines = Vec::from_iter(log.lines().filter(|line| {
            is_frame = line.eq_ignore_ascii_case("stack backtrace:") || (is_frame && line.starts_with(' '));
            !is_frame
        }));
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].iter().map(|line| format!("\n  {line}")).collect()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.signal_group(self.stop);
    }
}

/// Runs `logdrive-bench run` with these options in a child process, and returns its JSON.
pub(crate) fn run_load(
    options: &str,
    logdrive: Option<&Path>,
    directory: &Path,
    seconds: f64,
    servers: &mut [Process],
) -> Result<Value> {
    let (mut command, file) = (Command::new(child::this_program()), directory.join("result.json"));
    let _ = std::fs::remove_file(&file);
    command.args("run --extras off --no-probe --no-build --dir data --json result.json".split(' '));
    command.args(options.split_whitespace());
    command.args(logdrive.iter().flat_map(|path| ["--logdrive".as_ref(), path.as_os_str()]));
    Process::start("logdrive-bench run", &mut command, directory, Signal::TERM)?.result(
        Some(&file),
        seconds,
        servers,
    )
}

/// Polls until `holds` succeeds with true. Fails if a server ends first.
pub(crate) fn wait_for(
    what: &str,
    servers: &mut [Process],
    mut holds: impl FnMut() -> Result<bool>,
) -> Result<()> {
    let start = clock::now_nanos();
    while !holds().unwrap_or(false) {
        servers.iter_mut().try_for_each(Process::ensure_running)?;
        ensure!(clock::since(start) < WAIT_MAX, "waited {} s in vain for {what}", WAIT_MAX.as_secs());
        sleep(Duration::from_millis(100))?;
    }
    Ok(())
}

/// Fails after an interrupt.
pub(crate) fn sleep(duration: Duration) -> Result<()> {
    let start = clock::now_nanos();
    while let Some(left) = duration.checked_sub(clock::since(start)) {
        signals::check()?;
        std::thread::sleep(left.min(Duration::from_millis(100)));
    }
    Ok(())
}

/// Connects to a server on loopback that speaks the Redis protocol.
pub(crate) fn connect(port: u16) -> Result<BlockingConnection> {
    Endpoint::plain(format!("127.0.0.1:{port}")).connect()
}

/// Ports on loopback that are free now.
pub(crate) fn free_ports(count: usize) -> Result<Vec<u16>> {
    // Benchmarks that run at the same time start at different places.
    let candidates = PORTS.cycle().skip(std::process::id() as usize * 16 % PORTS.len()).take(PORTS.len());
    let ports: Vec<u16> =
        candidates.filter(|&port| TcpListener::bind(("127.0.0.1", port)).is_ok()).take(count).collect();
    ensure!(ports.len() == count, "fewer than {count} of the ports {PORTS:?} are free: stop what uses them");
    Ok(ports)
}
