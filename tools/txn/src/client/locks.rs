//! Getting past the locks of others.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;

use super::link::Calls;
use crate::error::{Error, ErrorKind};
use crate::format::id::{Outcome, TransactionId};
use crate::format::requests::{Answer, OnKey, Operation};
use crate::format::rows::{Owner, Version};

pub(super) const LIFETIME_MS_MAX: u64 = 12_000;
/// Reading a range's time costs a write, and most locks end sooner than this.
const AGE_CHECK_DELAY: Duration = Duration::from_millis(50);
/// Well within the lifetime of a claim.
const CLAIM_RENEWAL: Duration = Duration::from_secs(1);
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Anybody aborts the owner of an expired lock.
#[derive(Clone, Copy)]
pub(crate) enum Waiter {
    /// It may lack the right to write.
    Reader {
        start: u64,
    },
    /// It holds locks. So it waits only for lower tickets, and aborts the others.
    Committer {
        ticket: TransactionId,
    },
    Other,
}

type Ended = Option<(TransactionId, Outcome)>;

/// A transaction whose locks are in the way.
struct Blocker {
    owner: Owner,
    /// The place of one of its keys in the waiter's list, and the time of that lock.
    key: usize,
    locked_ms: u64,
    met: Duration,
    expiry: Option<Duration>,
    outcome: Option<Outcome>,
    is_blocking: bool,
}

/// The pause before the next look. It grows with the time waited.
fn pause_after(waited: Duration) -> Duration {
    (waited / 4).clamp(PAUSE_MIN, PAUSE_MAX)
}

pub(crate) async fn read(calls: Calls<'_>, keys: &[Vec<u8>], start: u64) -> Result<Vec<Version>, Error> {
    let answers =
        on_keys(calls, keys, Waiter::Reader { start }, |_, ended| OnKey::Get { start, ended }).await?;
    let version =
        |answer| if let Answer::Version(version) = answer { Ok(version) } else { Err(Error::bad_reply()) };
    answers.into_iter().map(version).collect()
}

/// Waits until all keys are claimed and free of locks, or until the deadline. It polls with queries, which cost no log entries.
pub(super) async fn claim(calls: Calls<'_>, keys: &[Vec<u8>], ticket: TransactionId) -> Result<(), Error> {
    let (host, began) = (&calls.link.host, calls.link.host.now());
    let (mut due, mut renewal) = (Vec::new(), began);
    while !calls.is_late() {
        if host.now() >= renewal {
            (due, renewal) = (keys.to_vec(), host.now() + CLAIM_RENEWAL);
        }
        on_keys(calls, &std::mem::take(&mut due), Waiter::Other, |_, _| OnKey::Claim { ticket }).await?;
        let answers = on_keys(calls, keys, Waiter::Other, |_, _| OnKey::CheckClaim { ticket }).await?;
        if answers.iter().all(|answer| *answer == Answer::Done) {
            break;
        }
        due.extend(
            keys.iter().zip(answers).filter(|(_, it)| *it == Answer::Unclaimed).map(|(key, _)| key.clone()),
        );
        if due.is_empty() {
            host.sleep(pause_after(host.now() - began)).await;
        }
    }
    Ok(())
}

/// Repeats each key's action until it meets no lock, or until any key has a conflict.
///
/// It awaits all answers even after a failure, so that the caller's unlocking does not overtake its locking.
pub(crate) async fn on_keys(
    calls: Calls<'_>,
    keys: &[Vec<u8>],
    waiter: Waiter,
    action: impl Fn(usize, Ended) -> OnKey,
) -> Result<Vec<Answer>, Error> {
    let (mut answers, mut blockers) = (vec![Answer::Again; keys.len()], BTreeMap::new());
    let send = |at: usize, action| calls.call(Operation::Key { key: keys[at].clone(), action });
    let mut sent = Vec::from_iter((0..keys.len()).map(|at| (at, send(at, action(at, None)))));
    loop {
        let (mut blocked, mut result) = (Vec::new(), Ok(()));
        for (at, answer) in sent {
            let outcome = answer.await.map(|answer| answers[at] = answer);
            result = result.and(outcome);
            if let Answer::Claimed(claim) = answers[at] {
                calls.link.on_claim(&keys[at], claim);
                answers[at] = Answer::Conflict;
            } else if let Answer::Locked { owner, time_ms } = answers[at] {
                blockers
                    .entry(owner.id)
                    .or_insert_with(|| Blocker::new(calls, owner, at, time_ms))
                    .is_blocking = true;
                blocked.push((at, owner.id));
            }
        }
        if result.is_err() || blocked.is_empty() || answers.contains(&Answer::Conflict) {
            return result.map(|()| answers);
        } else if calls.is_late() {
            let (key, id) = (keys[blocked[0].0].escape_ascii(), blocked[0].1);
            let text = format!("timed out: transaction {id} has locked \"{key}\"; try again");
            return Err(Error::new(ErrorKind::Unavailable, text));
        }
        blockers.retain(|_, blocker| std::mem::take(&mut blocker.is_blocking));
        let waits = Vec::from_iter(blockers.values_mut().map(|blocker| blocker.wait(calls, keys, waiter)));
        join_all(waits).await.into_iter().collect::<Result<(), Error>>()?;
        let (mut unlocks, ended) = (Vec::new(), |id| Some((id, blockers[&id].outcome?)));
        for &(at, id) in &blocked {
            unlocks.extend(ended(id).map(|(id, outcome)| send(at, OnKey::Unlock { id, outcome })));
        }
        if !matches!(waiter, Waiter::Reader { .. }) {
            for unlock in unlocks {
                unlock.await?;
            }
        }
        sent = blocked.into_iter().map(|(at, id)| (at, send(at, action(at, ended(id))))).collect();
    }
}

impl Blocker {
    fn new(calls: Calls<'_>, owner: Owner, key: usize, locked_ms: u64) -> Blocker {
        calls.link.lock_waits.fetch_add(1, Ordering::Relaxed);
        Blocker {
            owner,
            key,
            locked_ms,
            met: calls.link.host.now(),
            expiry: None,
            outcome: None,
            is_blocking: true,
        }
    }

    /// Learns the outcome, or pauses once. An owner that gives up removes its locks without storing one.
    async fn wait(&mut self, calls: Calls<'_>, keys: &[Vec<u8>], waiter: Waiter) -> Result<(), Error> {
        let (now, id, key) = (calls.link.host.now(), self.owner.id, &keys[self.key]);
        if self.expiry.is_none() && now >= self.met + AGE_CHECK_DELAY {
            // From here on, the waiter's own clock counts: the range's may stand still.
            let time_ms = calls.number(Operation::Key { key: key.clone(), action: OnKey::Time }).await?;
            let left_ms = self
                .owner
                .lifetime_ms
                .min(LIFETIME_MS_MAX)
                .saturating_sub(time_ms.saturating_sub(self.locked_ms));
            self.expiry = Some(now + Duration::from_millis(left_ms));
        }
        let goes_first = matches!(waiter, Waiter::Committer { ticket } if ticket <= self.owner.ticket);
        if goes_first || self.expiry.is_some_and(|expiry| now >= expiry) {
            match (calls.decide(id, None).await, waiter) {
                (Err(error), Waiter::Reader { start }) if error.kind == ErrorKind::Denied => {
                    calls.link.in_background(key.clone(), OnKey::Help { start })
                }
                (outcome, _) => return outcome.map(|outcome| self.outcome = Some(outcome)),
            }
        }
        match calls.call(Operation::Outcome(id)).await? {
            Answer::Outcome(outcome) => self.outcome = Some(outcome),
            _ => calls.link.host.sleep(pause_after(now - self.met)).await,
        }
        Ok(())
    }
}
