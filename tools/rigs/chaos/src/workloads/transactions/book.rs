//! Runs transactions on one set of keys, and records each attempt with its fate.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;

use anyhow::Result;
use fastrand::Rng;
use futures_lite::future::{or, poll_fn};
use logdrive_txn::{Database, Error, ErrorKind, Outcome, TransactionId};

use super::history::{Access, Attempt, Fate, History, State};
use super::programs::{Keys, Program, Recorder};
use super::victim::{self, Step, name_of};
use crate::client::Client;
use crate::report::{count, lock, now, retry, sleep_ms};

pub(super) const STEPS: [Step; 7] =
    [("lock", 0), ("lock", 1), ("number", 0), ("check", 0), ("decide", 0), ("unlock", 0), ("unlock", 1)];

/// After this long, others may abort a transaction.
pub(super) const EXPIRED_MS: u64 = 3500;

#[derive(Clone, Copy)]
pub(super) enum Mishap {
    None,
    Dies(Step),
    /// It goes on when its locks have expired.
    Freezes(Step),
    /// It dies at its wait with this number, with requests in flight.
    Vanishes(u32),
}

pub(super) struct Book {
    pub(super) keys: Keys,
    /// Each recovery begins a new one.
    pub(super) histories: Mutex<Vec<History>>,
    unsettled: Mutex<Vec<(TransactionId, Attempt)>>,
}

impl Mishap {
    pub(super) fn draw(rng: &mut Rng) -> Mishap {
        let step = STEPS[rng.usize(..STEPS.len())];
        match rng.u32(..40) {
            0 => Mishap::Freezes(step),
            1..16 => Mishap::Dies(step),
            16..24 => Mishap::Vanishes(rng.u32(2..8)),
            _ => Mishap::None,
        }
    }

    /// Returns `None` if the client has died.
    async fn befall(
        self,
        database: Database,
        work: impl AsyncFnOnce(Database) -> Result<(), Error>,
    ) -> Option<Result<(), Error>> {
        let (name, keys) = match self {
            Mishap::None => return Some(work(database).await),
            Mishap::Dies(step) | Mishap::Freezes(step) => step,
            Mishap::Vanishes(waits) => {
                let mut waits = 0..waits;
                let end = poll_fn(|_| waits.next().map_or(Poll::Ready(None), |_| Poll::Pending));
                let result = or(async { Some(work(database).await) }, end).await;
                if result.is_none() {
                    count("dead clients", "while waiting");
                }
                return result;
            }
        };
        let (dies, passed) = (matches!(self, Mishap::Dies(_)), Arc::new(AtomicU32::new(0)));
        let counter = passed.clone();
        let result = work(database.with_step_hook(move |step, _| {
            if step != name || counter.fetch_add(1, Ordering::Relaxed) != keys {
                return true;
            }
            count(if dies { "dead clients" } else { "frozen clients" }, &name_of((name, keys)));
            sleep_ms(if dies { 0 } else { EXPIRED_MS });
            !dies
        }))
        .await;
        (!dies || passed.load(Ordering::Relaxed) <= keys).then_some(result)
    }
}

impl Book {
    pub(super) fn new(keys: Keys) -> Book {
        Book { keys, histories: Mutex::new(vec![History::default()]), unsettled: Mutex::default() }
    }

    /// Runs one transaction, with its retries. Returns whether its client has died.
    pub(super) fn run(&self, client: &mut Client, program: Program, is_alone: bool, mishap: Mishap) -> bool {
        let (seed, begun, latest) =
            (client.rng.u64(..), now(), &Mutex::new(None::<(TransactionId, Attempt)>));
        let body = |transaction| async move {
            let mut recorder = Recorder { transaction, accesses: Vec::new() };
            let result = recorder.run(program, &self.keys, Rng::with_seed(seed)).await;
            let earlier = lock(latest).take().map(|(_, attempt)| attempt);
            let during = earlier.as_ref().map_or(begun, |it| it.during.end)..now();
            earlier.into_iter().for_each(|attempt| self.record(attempt));
            let attempt = Attempt { during, accesses: recorder.accesses, fate: Fate::Aborted };
            *lock(latest) = Some((recorder.transaction.id(), attempt));
            result
        };
        let result = client.transact(async |shared| {
            let database = if is_alone { client.own_database()? } else { shared };
            mishap.befall(database, async |database| database.run(body).await).await.transpose()
        });
        let Some((id, attempt)) = lock(latest).take() else { return false };
        match &result {
            Ok(Some(())) => self.end(attempt, Fate::Committed),
            Err(error) if error.kind() != ErrorKind::Unknown => self.record(attempt),
            _ => lock(&self.unsettled).push((id, attempt)),
        }
        matches!(result, Ok(None))
    }

    /// The same in another process, which is [killed](victim::kill).
    pub(super) fn run_victim(
        &self,
        client: &mut Client,
        program: Program,
        when: (Step, Option<u64>),
    ) -> Result<bool> {
        let (begun, mut latest) = (now(), None);
        let fate = victim::kill(client, (&self.keys, program), when, |id, accesses| {
            let attempt = Attempt { during: begun..now(), accesses, fate: Fate::Aborted };
            latest.replace((id, attempt)).into_iter().for_each(|(_, earlier)| self.record(earlier));
        })?;
        match (latest, fate) {
            (latest, None | Some(Fate::Unknown)) => lock(&self.unsettled).extend(latest),
            (latest, Some(fate)) => latest.into_iter().for_each(|(_, attempt)| self.end(attempt, fate)),
        }
        Ok(fate.is_none())
    }

    /// Reads all keys in one snapshot, and does not record that.
    pub(super) fn audit(&self, client: &mut Client) -> Result<(Attempt, State), Error> {
        let (begun, rng, mut state) = (now(), client.rng.fork(), State::new());
        let accesses = client.transact(async |database| {
            let mut recorder = Recorder { transaction: database.begin().await?, accesses: Vec::new() };
            recorder.run(Program::Audit, &self.keys, rng).await.map(|()| recorder.accesses)
        })?;
        for access in accesses.clone() {
            match access {
                Access::Get(key, Some(value)) => _ = state.insert(key, value),
                Access::Scan { rows, .. } => state.extend(rows),
                _ => {}
            }
        }
        Ok((Attempt { during: begun..now(), accesses, fate: Fate::Committed }, state))
    }

    pub(super) fn unsettled(&self) -> usize {
        lock(&self.unsettled).len()
    }

    /// Finds out the fates that clients have not learnt.
    pub(super) fn settle(&self, client: &Client) -> Result<()> {
        loop {
            let Some((id, attempt)) = lock(&self.unsettled).pop() else { return Ok(()) };
            let fate = match client.transact(async |database| database.settle(id).await) {
                Ok(Outcome::Committed(_)) => Fate::Committed,
                Ok(Outcome::Aborted) => Fate::Aborted,
                Ok(_) => Fate::Unknown,
                Err(error) => {
                    lock(&self.unsettled).push((id, attempt));
                    return Err(error.into());
                }
            };
            count("settled", &format!("{fate:?}"));
            self.end(attempt, fate);
        }
    }

    /// Checks the latest history. No client may be running.
    pub(super) fn verify(&self, client: &Client) -> Result<()> {
        retry(client.options.long_patience(), || self.settle(client))?;
        lock(&self.histories).last().map_or(Ok(()), History::verify)
    }

    fn end(&self, attempt: Attempt, fate: Fate) {
        self.record(Attempt { during: attempt.during.start..now(), fate, ..attempt });
    }

    pub(super) fn record(&self, attempt: Attempt) {
        count("attempts", &format!("{:?}", attempt.fate));
        lock(&self.histories).last_mut().expect("it begins with one").attempts.push(attempt);
    }
}
