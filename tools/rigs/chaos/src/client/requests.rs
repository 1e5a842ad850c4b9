//! Sends requests to the leader of their hash tag, and tells what became of them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, bail};
use fastrand::Rng;
use logdrive_testkit_processes::commands::Command;

use super::connection::{Connection, Reply};
use super::directory::Directory;
use crate::options::{Mode, Options};
use crate::report::{after, count, now, retry, sleep_ms, violation};

/// The errors that come from the state of the cluster, not from the command.
const REFUSALS: [&str; 7] = ["MOVED", "CLUSTERDOWN", "BUSY", "OOM", "OUTOFSPACE", "TRYAGAIN", "UNREACHABLE"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done(Reply),
    /// It was not executed, and never will be.
    Refused(String),
    /// It may take effect at any later time, or never.
    Unknown(String),
}

impl Outcome {
    fn of(reply: Reply) -> Outcome {
        match reply {
            Reply::Error(text) if text.starts_with("INDETERMINATE") => Outcome::Unknown(text),
            Reply::Error(text) => Outcome::Refused(text),
            reply => Outcome::Done(reply),
        }
    }

    pub(crate) fn reply(&self) -> Option<&Reply> {
        if let Outcome::Done(reply) = self { Some(reply) } else { None }
    }

    fn moved_to(&self) -> Option<SocketAddr> {
        let Outcome::Refused(text) = self else { return None };
        text.strip_prefix("MOVED ")?.split_once(' ')?.1.parse().ok()
    }
}

pub(crate) struct Client {
    pub(crate) rng: Rng,
    pub(crate) timeout: Duration,
    /// It asks this node first, whatever it has learnt.
    pub(crate) home: Option<SocketAddr>,
    /// Its commands may be wrong, so errors such as WRONGTYPE count as answers.
    pub(crate) sends_wrong_commands: bool,
    /// The node of the latest request.
    pub(crate) node: Option<SocketAddr>,
    pub(crate) directory: Directory,
    pub(crate) options: &'static Options,
    pub(super) name: &'static str,
    connections: BTreeMap<SocketAddr, Connection>,
    leaders: BTreeMap<String, SocketAddr>,
}

impl Client {
    /// Its outcomes are counted under `name`.
    pub(crate) fn new(
        name: &'static str,
        options: &'static Options,
        directory: &Directory,
        rng: Rng,
    ) -> Client {
        // Without faults, a request may take as long as the operation that holds it.
        let is_patient = options.mode == Mode::Planned || options.slow;
        Client {
            rng,
            timeout: match options.mode {
                Mode::Life => options.patience(),
                _ if is_patient => options.long_patience(),
                _ => Duration::from_secs(8),
            },
            home: None,
            sends_wrong_commands: false,
            node: None,
            directory: directory.clone(),
            options,
            name,
            connections: BTreeMap::new(),
            leaders: BTreeMap::new(),
        }
    }

    pub(crate) fn call(&mut self, tag: &str, command: Command) -> Outcome {
        self.pipeline(tag, &[command]).remove(0)
    }

    /// Follows MOVED as long as no command was executed.
    pub(crate) fn pipeline(&mut self, tag: &str, commands: &[Command]) -> Vec<Outcome> {
        self.route(tag, commands, |outcomes| outcomes)
    }

    /// Sends the commands between MULTI and EXEC, and returns the outcome of EXEC.
    pub(crate) fn transaction(&mut self, tag: &str, commands: &[Command]) -> Outcome {
        self.route(tag, &in_transaction(commands), outcome_of_exec).remove(0)
    }

    /// Runs a transaction on the connection of the latest request, which has its WATCH.
    pub(crate) fn watched_transaction(&mut self, commands: &[Command]) -> Outcome {
        let (commands, deadline) = (in_transaction(commands), after(self.timeout));
        let sent = self.node.and_then(|node| self.exchange(node, &commands, deadline));
        let Some(outcomes) = sent.map(outcome_of_exec) else { return unreachable() };
        self.record(&commands, outcomes).remove(0)
    }

    /// Asks one node, which may answer MOVED. `None` if nothing was sent.
    pub(crate) fn ask_node(&mut self, node: SocketAddr, commands: &[Command]) -> Option<Vec<Outcome>> {
        self.connect(node)?;
        let outcomes = self.exchange(node, commands, after(self.timeout))?;
        Some(self.record(commands, outcomes))
    }

    /// Repeats an idempotent transaction until it succeeds, and returns its replies.
    pub(crate) fn insist(&mut self, tag: &str, commands: &[Command]) -> Result<Vec<Reply>> {
        retry(self.options.long_patience(), || match self.transaction(tag, commands) {
            Outcome::Done(Reply::Array(replies)) => Ok(replies),
            outcome => bail!("{} on {tag}: {outcome:?}", commands[0][0]),
        })
    }

    /// Closes the connection of the latest request, which ends its WATCH.
    pub(crate) fn disconnect(&mut self) {
        self.node.and_then(|node| self.connections.remove(&node));
    }

    fn route(
        &mut self,
        tag: &str,
        commands: &[Command],
        sum_up: fn(Vec<Outcome>) -> Vec<Outcome>,
    ) -> Vec<Outcome> {
        let deadline = after(self.timeout);
        let mut next = self.home.or(self.leaders.get(tag).copied());
        let mut outcomes = sum_up(vec![unreachable(); commands.len()]);
        for hop in 0.. {
            if now() >= deadline {
                break;
            }
            sleep_ms(if hop < 3 { 0 } else { (hop * 3).min(50) });
            let Some(node) = next.take().or_else(|| self.rng.choice(self.directory.addresses())) else {
                continue;
            };
            let Some(sent) = self.connect(node).and_then(|()| self.exchange(node, commands, deadline)) else {
                continue;
            };
            outcomes = sum_up(sent);
            if outcomes.iter().any(|outcome| outcome.moved_to().is_none()) {
                match outcomes.iter().any(|outcome| outcome.reply().is_some()) {
                    true => self.leaders.insert(tag.to_owned(), node),
                    false => self.leaders.remove(tag),
                };
                return self.record(commands, outcomes);
            }
            next = outcomes[0].moved_to();
        }
        let text = format!("UNREACHABLE no node took it in time; the last outcome was {:?}", outcomes[0]);
        self.record(commands, vec![Outcome::Refused(text); outcomes.len()])
    }

    fn connect(&mut self, node: SocketAddr) -> Option<()> {
        self.directory.enter(node)?;
        if self.connections.get(&node).is_some_and(Connection::is_closed) {
            self.connections.remove(&node);
        }
        if let Entry::Vacant(entry) = self.connections.entry(node) {
            entry.insert(Connection::open(node).ok()?);
        }
        Some(())
    }

    /// Uses the existing connection. `None` if nothing was sent.
    fn exchange(&mut self, node: SocketAddr, commands: &[Command], deadline: u64) -> Option<Vec<Outcome>> {
        let mut connection = self.connections.remove(&node)?;
        let _ticket = self.directory.enter(node).filter(|_| !connection.is_closed())?;
        self.node = Some(node);
        // A request that is sent just before the deadline still gets time for its answer.
        let (replies, error) = connection.exchange(commands, deadline.max(after(self.timeout / 2)));
        let mut outcomes: Vec<Outcome> = replies.into_iter().map(Outcome::of).collect();
        match error {
            None => drop(self.connections.insert(node, connection)),
            Some(error) => {
                if error.kind() == ErrorKind::InvalidData {
                    violation("the protocol", format_args!("{node}: {error}"));
                }
                let code = if error.kind() == ErrorKind::WouldBlock { "TIMEOUT" } else { "DISCONNECTED" };
                outcomes.resize(commands.len(), Outcome::Unknown(format!("{code} {error}")));
            }
        }
        Some(outcomes)
    }

    fn record(&self, commands: &[Command], outcomes: Vec<Outcome>) -> Vec<Outcome> {
        for outcome in &outcomes {
            let (check, text) = match outcome {
                Outcome::Done(_) => ("", "done"),
                Outcome::Refused(text) => ("no error", text.as_str()),
                Outcome::Unknown(text) => ("no unknown outcome", text.as_str()),
            };
            let code = text.split(' ').next().unwrap_or_default();
            let is_own_fault = self.sends_wrong_commands && check == "no error" && !REFUSALS.contains(&code);
            count(self.name, if is_own_fault { "wrong" } else { code });
            if self.options.mode == Mode::Planned && !is_own_fault && !["done", "MOVED"].contains(&code) {
                let names: Vec<&str> = commands.iter().map(|command| command[0].as_str()).collect();
                violation(
                    check,
                    format_args!("{} of {} at {:?}: {text}", names.join(", "), self.name, self.node),
                );
            }
        }
        outcomes
    }
}

fn unreachable() -> Outcome {
    Outcome::Refused("UNREACHABLE it was not sent".to_owned())
}

fn in_transaction(commands: &[Command]) -> Vec<Command> {
    [&[vec!["MULTI".to_owned()]], commands, &[vec!["EXEC".to_owned()]]].concat()
}

/// The outcome of EXEC, or of the command that has aborted it.
fn outcome_of_exec(mut outcomes: Vec<Outcome>) -> Vec<Outcome> {
    let exec = outcomes.pop().expect("a transaction ends with EXEC");
    let is_aborted = matches!(&exec, Outcome::Refused(text) if text.starts_with("EXECABORT"));
    let cause = outcomes.into_iter().find(|outcome| is_aborted && outcome.reply().is_none());
    vec![cause.unwrap_or(exec)]
}
