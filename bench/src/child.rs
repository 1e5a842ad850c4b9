//! Child processes that exit with this one and exchange JSON lines with it.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{clock, signals};

const LINES_MAX: usize = 256;
const POLL: Duration = Duration::from_millis(10);
/// A child that ignores its stop signal for this long is killed.
const STOP_MAX: Duration = Duration::from_secs(30);

/// A process on this machine or another.
pub(crate) trait Process {
    fn write_line(&mut self, line: &str) -> std::io::Result<()>;
    fn close_input(&mut self);
    /// With `to_group`, also signals the processes that it started.
    fn signal(&mut self, signal: Signal, to_group: bool);
    fn is_running(&mut self) -> bool;

    /// Its id, if it is on this machine.
    fn local_id(&self) -> Option<u32> {
        None
    }

    /// How it has ended, if it was on this machine.
    fn status(&mut self) -> Option<ExitStatus> {
        None
    }

    /// How far its [`clock::shared_nanos`] is ahead of ours.
    fn clock_offset(&self) -> i64 {
        0
    }

    /// Why it cannot be reached, if its host was lost.
    fn loss(&self) -> Option<String> {
        None
    }
}

impl Process for std::process::Child {
    fn write_line(&mut self, line: &str) -> std::io::Result<()> {
        writeln!(self.stdin.as_mut().ok_or(std::io::ErrorKind::BrokenPipe)?, "{line}")
    }

    fn close_input(&mut self) {
        self.stdin = None;
    }

    fn signal(&mut self, signal: Signal, to_group: bool) {
        // Once it has been reaped, its id may belong to another process.
        if self.is_running() {
            let kill = if to_group { kill_process_group } else { kill_process };
            let _ = kill(Pid::from_child(self), signal);
        }
    }

    fn is_running(&mut self) -> bool {
        matches!(self.try_wait(), Ok(None))
    }

    fn local_id(&self) -> Option<u32> {
        Some(self.id())
    }

    fn status(&mut self) -> Option<ExitStatus> {
        self.try_wait().ok().flatten()
    }
}

pub(crate) struct Child {
    name: String,
    process: Box<dyn Process>,
    stop: Signal,
    lines: Receiver<String>,
}

/// This program, even if a build has replaced its file meanwhile.
pub(crate) fn this_program() -> PathBuf {
    std::env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into())
}

/// Starts a command with piped input and output; call this from the main thread. It gets `stop` when this process dies. Ctrl-C
/// does not reach it, so it can still report its results.
pub(crate) fn spawn_piped(command: &mut Command, stop: Signal) -> Result<std::process::Child> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
    let prepare = move || {
        signals::unblock()?;
        Ok(rustix::process::set_parent_process_death_signal(Some(stop))?)
    };
    // SAFETY: the closure makes only async-signal-safe calls and does not allocate.
    unsafe { command.pre_exec(prepare) };
    let program = Path::new(command.get_program()).display().to_string();
    command.spawn().with_context(|| format!("cannot start {program}"))
}

impl Child {
    /// As [`spawn_piped`]. The child also gets `stop` when it is dropped.
    pub(crate) fn spawn(name: &str, command: &mut Command, stop: Signal) -> Result<Child> {
        let mut process = spawn_piped(command, stop)?;
        let output = BufReader::new(process.stdout.take().context("the child has no output")?);
        let (sender, lines) = sync_channel(LINES_MAX);
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).for_each(|line| _ = sender.send(line))
        });
        Ok(Child::new(name, Box::new(process), stop, lines))
    }

    pub(crate) fn new(name: &str, process: Box<dyn Process>, stop: Signal, lines: Receiver<String>) -> Child {
        Child { name: name.to_owned(), process, stop, lines }
    }

    pub(crate) fn send(&mut self, message: &impl Serialize) -> Result<()> {
        self.process.write_line(&serde_json::to_string(message)?).map_err(|_| self.ended())
    }

    fn ended(&self) -> anyhow::Error {
        anyhow!(self.process.loss().unwrap_or_else(|| format!("{} ended unexpectedly", self.name)))
    }

    /// 0 on another machine.
    pub(crate) fn id(&self) -> u32 {
        self.process.local_id().unwrap_or(0)
    }

    /// `None` while the child runs.
    pub(crate) fn status(&mut self) -> Option<ExitStatus> {
        self.process.status()
    }

    pub(crate) fn close_input(&mut self) {
        self.process.close_input();
    }

    /// How far its [`clock::shared_nanos`] is ahead of ours.
    pub(crate) fn clock_offset(&self) -> i64 {
        self.process.clock_offset()
    }

    /// Discards all further output.
    pub(crate) fn ignore_output(&mut self) {
        self.lines = sync_channel(0).1;
    }

    /// The next line, if one comes in time.
    pub(crate) fn poll_line(&self, wait: Duration) -> Result<Option<String>> {
        match self.lines.recv_timeout(wait) {
            Ok(line) => Ok(Some(line)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => Err(self.ended()),
        }
    }

    pub(crate) fn poll<T: DeserializeOwned>(&self, wait: Duration) -> Result<Option<T>> {
        let message = self.poll_line(wait)?.map(|line| serde_json::from_str(&line)).transpose();
        message.with_context(|| format!("invalid message from {}", self.name))
    }

    pub(crate) fn receive<T: DeserializeOwned>(&self, wait: Duration) -> Result<T> {
        self.poll(wait)?.with_context(|| format!("{} did not answer within {} s", self.name, wait.as_secs()))
    }

    pub(crate) fn signal(&mut self, signal: Signal) {
        self.process.signal(signal, false);
    }

    /// Signals the child and the processes that it started.
    pub(crate) fn signal_group(&mut self, signal: Signal) {
        self.process.signal(signal, true);
    }

    /// Returns whether the child exited in time.
    pub(crate) fn wait(&mut self, timeout: Duration) -> bool {
        self.ignore_output();
        let start = clock::now_nanos();
        while self.process.is_running() {
            if clock::since(start) > timeout {
                return false;
            }
            std::thread::sleep(POLL);
        }
        true
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        self.signal(self.stop);
        if !self.wait(STOP_MAX) {
            self.signal(Signal::KILL);
            self.wait(STOP_MAX);
        }
    }
}

/// In a child: the parent's next message, or `None` when it has closed the pipe.
pub(crate) fn from_parent<T: DeserializeOwned>() -> Result<Option<T>> {
    let Some(line) = std::io::stdin().lines().next() else { return Ok(None) };
    serde_json::from_str(&line?).context("this command is internal to logdrive-bench")
}

/// In a child: sends a message to the parent.
pub(crate) fn to_parent(message: &impl Serialize) -> Result<()> {
    writeln!(std::io::stdout(), "{}", serde_json::to_string(message)?).context("the parent process is gone")
}
