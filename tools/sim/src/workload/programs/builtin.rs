//! The programs of `--programs`. Their payloads only name a command: the simulator draws its key and action, as for any client.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use logdrive::api::{CallOutcome, Caller, Error, Pipeline, ReadPolicy, Request};
use logdrive_shard::{GroupId, LogIndex, Random, Term};

use super::client::SimClient;
use super::task::{ClientResult, Logic, logic};
use crate::random::chance;

/// The patience of a program that must succeed.
pub(crate) const LONG: Duration = Duration::from_secs(30);

/// A command of a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Piped {
    pub(crate) pipeline: u32,
    pub(crate) number: u32,
}

impl Piped {
    fn encode(self) -> Vec<u8> {
        [self.pipeline.to_le_bytes(), self.number.to_le_bytes()].concat()
    }

    pub(crate) fn decode(payload: &[u8]) -> Option<Piped> {
        let ([pipeline, number], []) = payload.as_chunks() else { return None };
        Some(Piped { pipeline: u32::from_le_bytes(*pipeline), number: u32::from_le_bytes(*number) })
    }
}

/// What the programs know.
#[derive(Default)]
pub(crate) struct Ledger {
    /// The term of each group's latest ready leader.
    pub(crate) terms: BTreeMap<GroupId, Term>,
    /// What pipelines reported of their commands.
    pub(crate) reports: BTreeMap<Piped, Result<(), (CallOutcome, Error)>>,
    pipelines: u32,
}

type SharedLedger = Rc<RefCell<Ledger>>;

pub(super) fn programs(ledger: &SharedLedger) -> Vec<Logic> {
    let [pipes, fences] = [ledger, ledger].map(Rc::clone);
    let pipes = logic(move |client| pipe(client, Rc::clone(&pipes)));
    let fences = logic(move |client| write_in_terms(client, Rc::clone(&fences)));
    vec![Rc::clone(&pipes), pipes, fences, logic(read_bounded), logic(hold_changes)]
}

/// A pipeline and a bounded read must work in a healed cluster.
pub(super) fn finally(ledger: &SharedLedger) -> Logic {
    let ledger = Rc::clone(ledger);
    logic(move |client| {
        let pipeline = next_pipeline(&ledger);
        async move {
            let open = Pipeline::open(client.clone(), LONG).await?;
            for proposal in [0, 1, 2].map(|number| open.propose(Piped { pipeline, number }.encode())) {
                proposal.await?;
            }
            let policy = ReadPolicy::Bounded { max_age: Duration::from_secs(1) };
            client.call(Request::read(policy, Vec::new()), LONG).await?;
            Ok(())
        }
    })
}

fn next_pipeline(ledger: &SharedLedger) -> u32 {
    let mut ledger = ledger.borrow_mut();
    ledger.pipelines += 1;
    ledger.pipelines
}

/// Mostly long enough for an election, and sometimes too short for any answer.
pub(crate) fn patience(random: &mut Random) -> Duration {
    Duration::from_millis([2, 30, 500, 2_000, 2_000, 5_000][random.below(6) as usize])
}

pub(crate) async fn pause(client: &SimClient, random: &mut Random, millis_max: u64) {
    client.sleep(Duration::from_micros(random.below(millis_max * 1_000))).await;
}

/// Sends bursts of commands through a pipeline, and abandons a few of them.
async fn pipe(client: SimClient, ledger: SharedLedger) -> ClientResult {
    let mut random = client.random();
    let Ok(open) = Pipeline::open(client.clone(), patience(&mut random)).await else { return Ok(()) };
    let (pipeline, mut numbers) = (next_pipeline(&ledger), 0..);
    for _ in 0..8 {
        let mut burst = Vec::new();
        for number in numbers.by_ref().take(1 + random.below(8) as usize) {
            let command = Piped { pipeline, number };
            burst.push((command, open.propose(command.encode())));
            if chance(&mut random, 4) {
                pause(&client, &mut random, 10).await;
            }
            if chance(&mut random, 60) {
                burst.pop();
            }
        }
        let mut has_failed = false;
        for (command, proposal) in burst {
            let report = proposal.await.map(drop).map_err(|failure| (failure.outcome, failure.error));
            has_failed |= report.is_err();
            ledger.borrow_mut().reports.insert(command, report);
        }
        if has_failed && chance(&mut random, 2) {
            break;
        }
        pause(&client, &mut random, 100).await;
    }
    Ok(())
}

/// Writes in the term of a ready leader until it learns that this term has ended.
async fn write_in_terms(client: SimClient, ledger: SharedLedger) -> ClientResult {
    let mut random = client.random();
    let Some(term) = ledger.borrow().terms.get(&client.id()).copied() else { return Ok(()) };
    // Some programs have slept through an election.
    let term = Term(term.0 - u64::from(chance(&mut random, 8)));
    for _ in 0..12 {
        let written = client.call(Request::write_in_term(term, Vec::new()), patience(&mut random)).await;
        if written.is_err_and(|failure| matches!(failure.error, Error::TermEnded { .. })) {
            break;
        }
        pause(&client, &mut random, 100).await;
    }
    Ok(())
}

/// Reads at its own node while writes are in flight, so that the replica lags.
async fn read_bounded(client: SimClient) -> ClientResult {
    let (mut random, mut calls) = (client.random(), Vec::new());
    let gap_ms = [2, 10, 100][random.below(3) as usize];
    for _ in 0..24 {
        let max_age = Duration::from_millis([0, 3, 20, 200, 5_000][random.below(5) as usize]);
        let request = match chance(&mut random, 3) {
            true => Request::write(Vec::new()),
            false => Request::read(ReadPolicy::Bounded { max_age }, Vec::new()),
        };
        calls.push(client.call(request, patience(&mut random)));
        pause(&client, &mut random, gap_ms).await;
    }
    pause(&client, &mut random, 400).await;
    Ok(())
}

/// Holds a group's log for one of two consumers.
async fn hold_changes(client: SimClient) -> ClientResult {
    let mut random = client.random();
    let written = client.call(Request::write(Vec::new()), patience(&mut random)).await;
    let position = LogIndex(written.map_or(0, |answer| answer.index.0).saturating_sub(random.below(20)));
    let name = ["first", "second"][random.below(2) as usize];
    let bytes_max = [0, 1 << 10, 64 << 10, 1 << 30][random.below(4) as usize];
    let _ = client.call(Request::hold_changes(name, position, bytes_max), patience(&mut random)).await;
    pause(&client, &mut random, 1_000).await;
    Ok(())
}
