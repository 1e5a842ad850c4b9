//! The benchmark's agent on a host. It starts nodes and generators, and relays their lines through its standard input and output.
//!
//! It listens on no port. When its input ends or falls silent, it kills those processes and removes their data.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, ToSocketAddrs};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::messages::{FromAgent, HostFacts, LEASE, Question, ToAgent};
use crate::child::{self, Process};
use crate::directory::DataDir;
use crate::environment::Environment;
use crate::{clock, disk_probe, signals};

const POLL: Duration = Duration::from_millis(10);

struct Agent {
    /// Unbounded, so that a dead connection blocks only the thread that writes.
    output: Sender<FromAgent>,
    processes: BTreeMap<u32, std::process::Child>,
    /// Those whose output has been relayed to its end.
    drained: (Sender<u32>, std::sync::mpsc::Receiver<u32>),
    directory: Option<DataDir>,
}

/// `logdrive-bench agent`.
pub(crate) fn run(remove_program: bool) -> Result<()> {
    if remove_program {
        std::fs::remove_file(child::this_program()).context("cannot remove the copy of this program")?;
    }
    signals::keep_results();
    let ((output, outgoing), (incoming, input)) = (channel::<FromAgent>(), channel());
    std::thread::spawn(move || outgoing.iter().try_for_each(|message| child::to_parent(&message)));
    let pongs = output.clone();
    std::thread::spawn(move || {
        while let Ok(Some(message)) = child::from_parent() {
            if let ToAgent::Ping(sent) = message {
                let _ = pongs.send(FromAgent::Pong { sent, now: clock::shared_nanos() });
            }
            let _ = incoming.send(message);
        }
    });
    let mut agent = Agent { output, processes: BTreeMap::new(), drained: channel(), directory: None };
    let mut heard_at = clock::now_nanos();
    while clock::since(heard_at) < LEASE && !signals::interrupted() {
        match input.recv_timeout(POLL) {
            Ok(message) => {
                agent.handle(message)?;
                heard_at = clock::now_nanos();
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        agent.reap();
    }
    Ok(())
}

impl Agent {
    fn handle(&mut self, message: ToAgent) -> Result<()> {
        match message {
            ToAgent::Ping(_) => {}
            ToAgent::Spawn { id, arguments } => self.spawn(id, &arguments)?,
            // If the process has ended, that is reported.
            ToAgent::Line { id, line } => self.with(id, |process| _ = process.write_line(&line)),
            ToAgent::CloseInput { id } => self.with(id, Process::close_input),
            ToAgent::Signal { id, signal } => {
                let signal = Signal::from_named_raw(signal).context("an unknown signal")?;
                self.with(id, |process| process.signal(signal, false));
            }
            ToAgent::Ask(question) => {
                let answer = self.answer(question).map_err(|error| format!("{error:#}"));
                let _ = self.output.send(FromAgent::Answer(answer));
            }
        }
        Ok(())
    }

    fn with(&mut self, id: u32, act: impl FnOnce(&mut std::process::Child)) {
        self.processes.get_mut(&id).map(act);
    }

    fn spawn(&mut self, id: u32, arguments: &[String]) -> Result<()> {
        let mut process =
            child::spawn_piped(Command::new(child::this_program()).args(arguments), Signal::KILL)?;
        let lines = BufReader::new(process.stdout.take().context("the child has no output")?).lines();
        let (output, drained) = (self.output.clone(), self.drained.0.clone());
        std::thread::spawn(move || {
            lines.map_while(Result::ok).for_each(|line| _ = output.send(FromAgent::Line { id, line }));
            drained.send(id)
        });
        self.processes.insert(id, process);
        Ok(())
    }

    fn reap(&mut self) {
        for id in self.drained.1.try_iter() {
            self.processes.remove(&id).into_iter().for_each(end);
            let _ = self.output.send(FromAgent::Ended { id });
        }
    }

    fn answer(&mut self, question: Question) -> Result<Value> {
        Ok(match question {
            Question::Identify(name) => {
                let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
                json!(HostFacts { address: own_address(&name), boot_id })
            }
            Question::Prepare(parent) => {
                let create = || parent.as_deref().map_or_else(|| DataDir::prepare(None), DataDir::within);
                let directory = self.directory.take().map_or_else(create, Ok)?;
                let directory = self.directory.insert(directory);
                directory.clear()?;
                json!(Environment::collect(
                    directory.path(),
                    &disk_probe::describe(directory.path(), logdrive_wal::DiskBackend::Auto)?
                ))
            }
            Question::Probe => {
                let directory = self.directory.as_ref().context("no directory was prepared")?;
                json!(disk_probe::brief(directory.path())?)
            }
        })
    }
}

impl Drop for Agent {
    /// The processes end first, or they would write into the directory while it is removed.
    fn drop(&mut self) {
        std::mem::take(&mut self.processes).into_values().for_each(end);
    }
}

fn end(mut process: std::process::Child) {
    process.signal(Signal::KILL, false);
    let _ = process.wait();
}

fn own_address(name: &str) -> Option<IpAddr> {
    let arrived_at =
        std::env::var("SSH_CONNECTION").ok().and_then(|text| text.split(' ').nth(2)?.parse().ok());
    arrived_at
        .or_else(|| Some((name, 0).to_socket_addrs().ok()?.min_by_key(|address| address.is_ipv6())?.ip()))
}
