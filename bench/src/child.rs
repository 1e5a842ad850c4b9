//! Child processes that exit with this one and exchange JSON lines with it.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{clock, signals};

const LINES_MAX: usize = 256;
const POLL: Duration = Duration::from_millis(10);
/// A child that ignores its stop signal for this long is killed.
const STOP_MAX: Duration = Duration::from_secs(30);

pub(crate) struct Child {
    name: String,
    process: std::process::Child,
    stop: Signal,
    lines: Receiver<String>,
}

/// This program, even if a build has replaced its file meanwhile.
pub(crate) fn this_program() -> PathBuf {
    std::env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into())
}

impl Child {
    /// Starts a command; call this from the main thread. The child gets `stop` when it is dropped or this process dies. Ctrl-C
    /// does not reach it, so it can still report its results.
    pub(crate) fn spawn(name: &str, command: &mut Command, stop: Signal) -> Result<Child> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let prepare = move || {
            signals::unblock()?;
            Ok(rustix::process::set_parent_process_death_signal(Some(stop))?)
        };
        // SAFETY: the closure makes only async-signal-safe calls and does not allocate.
        unsafe { command.pre_exec(prepare) };
        let program = Path::new(command.get_program()).display().to_string();
        let mut process = command.spawn().with_context(|| format!("cannot start {program}"))?;
        let output = BufReader::new(process.stdout.take().context("the child has no output")?);
        let (sender, lines) = sync_channel(LINES_MAX);
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).for_each(|line| _ = sender.send(line))
        });
        Ok(Child { name: name.to_owned(), process, stop, lines })
    }

    pub(crate) fn send(&mut self, message: &impl Serialize) -> Result<()> {
        let line = serde_json::to_string(message)?;
        let input = self.process.stdin.as_mut().context("the child's input is closed")?;
        writeln!(input, "{line}").with_context(|| format!("{} ended unexpectedly", self.name))
    }

    pub(crate) fn close_input(&mut self) {
        self.process.stdin = None;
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
            Err(RecvTimeoutError::Disconnected) => bail!("{} ended unexpectedly", self.name),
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
        // Once it has been reaped, its id may belong to another process.
        if matches!(self.process.try_wait(), Ok(None)) {
            let _ = rustix::process::kill_process(Pid::from_child(&self.process), signal);
        }
    }

    /// Signals the child and the processes that it started.
    pub(crate) fn signal_group(&mut self, signal: Signal) {
        if matches!(self.process.try_wait(), Ok(None)) {
            let _ = rustix::process::kill_process_group(Pid::from_child(&self.process), signal);
        }
    }

    /// Returns whether the child exited in time.
    pub(crate) fn wait(&mut self, timeout: Duration) -> bool {
        self.ignore_output();
        let start = clock::now_nanos();
        while matches!(self.process.try_wait(), Ok(None)) {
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
            let _ = self.process.kill();
            let _ = self.process.wait();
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
