//! Increments with request ids, which any client repeats later, and reads. Each counter's history must be linearizable, with one
//! increment for each id.

use std::sync::Mutex;

use anyhow::{Context, Result, bail, ensure};
use logdrive_db::{ReadPolicy, RequestId};

use crate::client::{Client, has_not_run, text};
use crate::options::Options;
use crate::report::{lock, now};
use crate::workloads::linearizability::{ABSENT, Action, NEVER, Operation, evidence, is_violated};
use crate::workloads::load::{Kept, Workload};
use crate::workloads::tags::tags;

/// How many of a counter's latest ids are repeated.
const IDS_MAX: usize = 32;

pub(super) struct Counters(Vec<Counter>);

struct Counter {
    key: String,
    history: Mutex<History>,
}

/// Since the last recovery.
#[derive(Default)]
struct History {
    /// The value at its beginning. The results in `operations` count from here.
    base: i64,
    operations: Vec<Operation>,
    /// Each with the index of its operation.
    ids: Vec<(RequestId, usize)>,
}

impl Counters {
    pub(super) fn new(options: &Options) -> Counters {
        let counter = |tag| Counter { key: format!("{tag}counter"), history: Mutex::default() };
        Counters(tags(options).into_iter().map(counter).collect())
    }
}

impl Workload for Counters {
    fn name(&self) -> &'static str {
        "counters"
    }

    fn pace(&self) -> (usize, u64) {
        (4, 10)
    }

    fn step(&self, client: &mut Client, _: usize) -> Result<()> {
        // Half of the time, all clients want the same counter.
        let at = if client.rng.bool() { (now() >> 29) as usize } else { client.rng.usize(..) };
        let counter = &self.0[at % self.0.len()];
        match client.rng.u32(..10) {
            ..4 => counter.add(client),
            4..6 => counter.repeat(client),
            _ => {
                let policies = [ReadPolicy::Linearizable, ReadPolicy::LeaderLease, ReadPolicy::Follower];
                let (policy, begun) = (policies[client.rng.usize(..policies.len())], now());
                let read =
                    client.rows(async |remote| remote.with_reads(policy).read(&counter.key, "get").await);
                if let Ok(reply) = read {
                    lock(&counter.history).record_read(begun, number(&text(reply))?);
                }
                Ok(())
            }
        }
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        self.0.iter().try_for_each(|counter| {
            let (begun, value, mut history) = (now(), counter.value(client)?, lock(&counter.history));
            history.record_read(begun, value);
            history.check(&counter.key, value, NEVER)
        })
    }

    fn resume(&self, client: &mut Client, kept: Kept<'_>) -> Result<()> {
        for counter @ Counter { key, history } in &self.0 {
            let (value, mut history) = (counter.value(client)?, lock(history));
            history.check(key, value, kept(key))?;
            // An id is kept with its write. One whose write is lost must not run again.
            let answered = history.ids.iter().rfind(|(_, at)| history.operations[*at].ended != NEVER);
            if let Some(&(id, at)) = answered {
                let (first, repeat) =
                    (history.base + history.operations[at].result, || client.write_with_id(id, key, "add"));
                let reply = if first <= value { Some(client.persist(key, repeat)?) } else { repeat().ok() };
                let expected = (first <= value).then(|| first.to_string());
                ensure!(reply == expected, "{key} is {value}, and id {id} gave {first} and now {reply:?}");
            }
            *history = History { base: value, ..History::default() };
        }
        Ok(())
    }

    /// As if an id had run twice.
    fn sabotage(&self, client: &mut Client) -> Result<()> {
        Ok(client.write(&self.0[0].key, "add").map(drop)?)
    }
}

impl Counter {
    fn add(&self, client: &Client) -> Result<()> {
        let Ok(id) = client.request_id(&self.key) else { return Ok(()) };
        let (begun, outcome) = (now(), client.write_with_id(id, &self.key, "add"));
        if outcome.as_ref().is_err_and(has_not_run) {
            return Ok(());
        }
        let mut history = lock(&self.history);
        let at = history.operations.len();
        history.operations.push(Operation { action: Action::Increment(1), result: 0, begun, ended: NEVER });
        history.ids.push((id, at));
        outcome.map_or(Ok(()), |reply| history.record_reply(at, &reply))
    }

    fn repeat(&self, client: &mut Client) -> Result<()> {
        let chosen = client.rng.choice(lock(&self.history).ids.iter().rev().take(IDS_MAX)).copied();
        let Some((id, at)) = chosen else { return Ok(()) };
        let Ok(reply) = client.write_with_id(id, &self.key, "add") else { return Ok(()) };
        lock(&self.history).record_reply(at, &reply).with_context(|| format!("id {id} of {}", self.key))
    }

    fn value(&self, client: &Client) -> Result<i64> {
        number(&client.persist(&self.key, || client.read(&self.key, "get"))?)
    }
}

impl History {
    fn record_read(&mut self, begun: u64, value: i64) {
        let result = if value == self.base { ABSENT } else { value - self.base };
        self.operations.push(Operation { action: Action::Get, result, begun, ended: now() });
    }

    fn record_reply(&mut self, at: usize, reply: &str) -> Result<()> {
        let (result, operation) = (number(reply)? - self.base, &mut self.operations[at]);
        if operation.ended == NEVER {
            (operation.result, operation.ended) = (result, now());
        }
        ensure!(operation.result == result, "it gave {}, and then {reply}", self.base + operation.result);
        Ok(())
    }

    /// The counter has `value` now, which must include what was answered before `kept`.
    fn check(&self, key: &str, value: i64, kept: u64) -> Result<()> {
        let seen =
            self.operations.iter().filter(|it| it.ended < kept).fold(0, |seen, it| it.result.max(seen));
        let allowed = if kept == 0 { 0 } else { self.base + seen }..=self.base + self.ids.len() as i64;
        ensure!(allowed.contains(&value), "{key} is {value}, and not in {allowed:?}");
        if is_violated(key, &self.operations) {
            let core = evidence(&self.operations);
            bail!("no order explains these operations on {key}, counted from {}:{core}", self.base);
        }
        Ok(())
    }
}

fn number(reply: &str) -> Result<i64> {
    if reply.is_empty() { Ok(0) } else { reply.parse().with_context(|| format!("a counter is {reply:?}")) }
}
