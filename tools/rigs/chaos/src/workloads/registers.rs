//! Reads and writes of single keys, alone or in a pipeline, transaction or script. Each key's history must be linearizable.

use std::fmt::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use fastrand::Rng;

use super::linearizability::{ABSENT, Action, INVALID, NEVER, Operation, evidence, is_violated};
use super::load::Workload;
use super::tags::tags;
use crate::client::{Client, Command, Outcome, Reply, command};
use crate::options::{Mode, Options};
use crate::report::{lock, now, seconds, violation};

/// Each value that is written is another multiple of this, so increments never make one out of another.
const UNIQUE_STEP: i64 = 1 << 20;

const WRITERS: usize = 8;
/// Of one node. Each has its own connection.
const READS_WAITING_MAX: usize = 40;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Register,
    Counter,
    /// It gets every command.
    Mixed,
}

struct Key {
    tag: String,
    name: String,
    kind: Kind,
    history: Mutex<Vec<Record>>,
}

struct Record {
    operation: Operation,
    node: Option<SocketAddr>,
    outcome: Outcome,
}

pub(crate) struct Registers {
    keys: Arc<Vec<Key>>,
    next_value: AtomicI64,
    /// By reader.
    reads_waiting: Vec<Arc<AtomicUsize>>,
    idle_readers: Arc<Mutex<Vec<Client>>>,
    /// Where the history of a key goes if it is not linearizable.
    directory: PathBuf,
}

impl Registers {
    pub(crate) fn new(options: &Options, directory: PathBuf) -> Registers {
        let kinds = [("register", Kind::Register), ("counter", Kind::Counter), ("mixed", Kind::Mixed)];
        let keys_of = |tag: String| {
            kinds.map(|(name, kind)| Key {
                name: format!("{tag}{name}"),
                tag: tag.clone(),
                kind,
                history: Mutex::default(),
            })
        };
        Registers {
            keys: Arc::new(tags(options).into_iter().flat_map(keys_of).collect()),
            next_value: AtomicI64::new(UNIQUE_STEP),
            reads_waiting: (0..options.nodes).map(|_| Arc::default()).collect(),
            idle_readers: Arc::default(),
            directory,
        }
    }

    /// Increments each counter, and then reads it from `node` with READONLY. Returns whether an answer was stale, which the
    /// check must notice.
    pub(crate) fn read_stale(&self, writer: &mut Client, reader: &mut Client, node: SocketAddr) -> bool {
        self.keys.iter().filter(|key| key.kind == Kind::Counter).any(|key| {
            let begun = now();
            let written = writer.call(&key.tag, key.command(Action::Increment(1)));
            key.record(Action::Increment(1), begun, writer.node, written.clone());
            let begun = now();
            let read = reader.ask_node(node, &[command!["READONLY"], key.command(Action::Get)]);
            let Some(Outcome::Done(read)) = read.and_then(|mut outcomes| outcomes.pop()) else {
                return false;
            };
            key.record(Action::Get, begun, Some(node), Outcome::Done(read.clone()));
            written.reply().is_some_and(|written| read.number() < written.number())
        })
    }

    /// One of the few keys that all clients prefer just now.
    fn hot_key(&self, rng: &mut Rng) -> usize {
        Rng::with_seed(now() / 400_000_000 * 3 + rng.u64(..3)).usize(..self.keys.len())
    }

    fn write(&self, client: &mut Client, number: usize) {
        // Half of the clients stick to one node, and all but the most patient give up on a slow one.
        let addresses = client.directory.addresses();
        client.home =
            addresses.get(number / 2 % addresses.len().max(1)).copied().filter(|_| number.is_multiple_of(2));
        if client.options.mode != Mode::Planned && number % 4 != 3 {
            client.timeout = Duration::from_millis(750 << (number % 4));
        }
        let any = client.rng.usize(..self.keys.len());
        let key = &self.keys[if client.rng.bool() { self.hot_key(&mut client.rng) } else { any }];
        let form = client.rng.u32(..10);
        let actions: Vec<Action> =
            (0..if form < 2 { 3 } else { 1 }).map(|_| self.draw(key, &mut client.rng)).collect();
        let commands: Vec<Command> = actions.iter().map(|action| key.command(*action)).collect();
        let begun = now();
        let outcomes = match form {
            0 => match client.transaction(&key.tag, &commands) {
                Outcome::Done(Reply::Array(replies)) => replies.into_iter().map(Outcome::Done).collect(),
                outcome => vec![outcome; commands.len()],
            },
            2 => {
                let script = command!["EVAL", "return redis.call(unpack(ARGV))", 1, key.name];
                vec![client.call(&key.tag, [script, commands[0].clone()].concat())]
            }
            _ => client.pipeline(&key.tag, &commands),
        };
        for (action, outcome) in actions.into_iter().zip(outcomes) {
            key.record(action, begun, client.node, outcome);
        }
    }

    fn draw(&self, key: &Key, rng: &mut Rng) -> Action {
        let unique = || self.next_value.fetch_add(UNIQUE_STEP, Ordering::Relaxed);
        match (key.kind, rng.u32(..100)) {
            (_, ..40) => Action::Get,
            (Kind::Counter, _) | (Kind::Mixed, ..68) => Action::Increment(1),
            (_, ..80) => Action::Set(unique()),
            (_, ..86) => Action::SetIfAbsent(unique()),
            (_, ..93) => Action::Delete,
            _ => Action::Swap(unique()),
        }
    }

    /// Asks one node only, and goes on over new connections while it does not answer. So a node that wakes up finds reads
    /// that were sent long after another took over.
    fn read(&self, client: &mut Client, number: usize) {
        let Some(&node) = client.directory.addresses().get(number) else { return };
        let waiting = Arc::clone(&self.reads_waiting[number]);
        if waiting.load(Ordering::Relaxed) >= READS_WAITING_MAX {
            return;
        }
        waiting.fetch_add(1, Ordering::Relaxed);
        let (hot, all) = (self.hot_key(&mut client.rng), self.keys.len());
        let chosen = [hot, client.rng.usize(..all), client.rng.usize(..all), client.rng.usize(..all)];
        let idle = lock(&self.idle_readers).pop();
        let mut reader = idle
            .unwrap_or_else(|| Client::new("readers", client.options, &client.directory, client.rng.fork()));
        let (keys, idle_readers) = (Arc::clone(&self.keys), Arc::clone(&self.idle_readers));
        std::thread::spawn(move || {
            read_at(&mut reader, node, &chosen.map(|at| &keys[at]));
            lock(&idle_readers).push(reader);
            waiting.fetch_sub(1, Ordering::Relaxed);
        });
    }

    fn report(&self, key: &Key, operations: &[Operation]) -> Result<()> {
        let (mut history, path) = (String::new(), self.directory.join(format!("history-{}", key.name)));
        for Record { operation, node, outcome } in lock(&key.history).iter() {
            writeln!(
                history,
                "{:.4} {:?} at {node:?}: {outcome:?}",
                seconds(operation.begun),
                operation.action
            )?;
        }
        std::fs::write(&path, history).with_context(|| format!("cannot write {}", path.display()))?;
        let core = evidence(operations);
        let all = path.display();
        violation(
            self.name(),
            format_args!("no order explains these operations on {}, out of {all}:{core}", key.name),
        );
        Ok(())
    }
}

fn read_at(client: &mut Client, node: SocketAddr, keys: &[&Key]) {
    let (commands, begun) = (keys.iter().map(|key| key.command(Action::Get)).collect::<Vec<_>>(), now());
    for (key, outcome) in keys.iter().zip(client.ask_node(node, &commands).unwrap_or_default()) {
        key.record(Action::Get, begun, Some(node), outcome);
    }
}

impl Workload for Registers {
    fn name(&self) -> &'static str {
        "registers"
    }

    fn pace(&self) -> (usize, u64) {
        (WRITERS + self.reads_waiting.len(), 5)
    }

    fn step(&self, client: &mut Client, number: usize) -> Result<()> {
        match number.checked_sub(WRITERS) {
            None => self.write(client, number),
            Some(reader) => self.read(client, reader),
        }
        Ok(())
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        let mut is_reported = false;
        for key in self.keys.iter() {
            let begun = now();
            let last = client.insist(&key.tag, &[key.command(Action::Get)])?.remove(0);
            key.record(Action::Get, begun, client.node, Outcome::Done(last.clone()));
            let operations = key.operations();
            if key.kind == Kind::Counter {
                check_counter(key, &operations, &last);
            }
            if is_violated(&key.name, &operations) {
                // Reducing a history takes long, and one is enough to look at.
                match std::mem::replace(&mut is_reported, true) {
                    true => violation(self.name(), format_args!("{} too", key.name)),
                    false => self.report(key, &operations)?,
                }
            }
        }
        Ok(())
    }
}

/// This holds even if the search gives up.
fn check_counter(key: &Key, operations: &[Operation], last: &Reply) {
    let increments = || operations.iter().filter(|operation| operation.action == Action::Increment(1));
    let (acknowledged, sent) = (increments().filter(|it| it.ended != NEVER).count(), increments().count());
    if !(acknowledged as i64..=sent as i64).contains(&last.number().unwrap_or(0)) {
        violation(
            "registers",
            format_args!("{} is {last:?} after {acknowledged} to {sent} increments", key.name),
        );
    }
}

impl Key {
    fn command(&self, action: Action) -> Command {
        match action {
            Action::Get => command!["GET", self.name],
            Action::Set(value) => command!["SET", self.name, value],
            Action::SetIfAbsent(value) => command!["SETNX", self.name, value],
            Action::Swap(value) => command!["SET", self.name, value, "GET"],
            Action::Delete => command!["DEL", self.name],
            Action::Increment(_) => command!["INCR", self.name],
        }
    }

    fn record(&self, action: Action, begun: u64, node: Option<SocketAddr>, outcome: Outcome) {
        let (result, ended) = match &outcome {
            Outcome::Done(Reply::Nil) => (ABSENT, now()),
            Outcome::Done(Reply::Text(text)) if text == "OK" && matches!(action, Action::Set(_)) => {
                (0, now())
            }
            Outcome::Done(reply) => (reply.number().unwrap_or(INVALID), now()),
            _ if action == Action::Get => return,
            _ => (0, NEVER),
        };
        lock(&self.history).push(Record {
            operation: Operation { action, result, begun, ended },
            node,
            outcome,
        });
    }

    /// Without the refused writes, so that their values must never be seen.
    fn operations(&self) -> Vec<Operation> {
        let history = lock(&self.history);
        history
            .iter()
            .filter(|record| !matches!(record.outcome, Outcome::Refused(_)))
            .map(|it| it.operation)
            .collect()
    }
}
