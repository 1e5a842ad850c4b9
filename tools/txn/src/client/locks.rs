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
/// Reading a range's time costs a write, which holds up the whole request. Even under load, most locks end sooner than this.
const AGE_CHECK_DELAY: Duration = Duration::from_millis(300);
/// Until then, an owner is more likely to unlock than to be dead, so its outcome is not worth a request.
const OUTCOME_DELAY: Duration = Duration::from_millis(20);
/// Well within the lifetime of a claim.
const CLAIM_RENEWAL: Duration = Duration::from_secs(1);
const PAUSE_MIN: Duration = Duration::from_millis(2);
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
    let check = |keys| on_keys(calls, keys, Waiter::Other, move |_, _| OnKey::CheckClaim { ticket });
    let (mut answers, mut renewal) = (vec![Answer::Unclaimed; keys.len()], began + CLAIM_RENEWAL);
    while !calls.is_late() && answers.iter().any(|answer| *answer != Answer::Done) {
        let taken = answers.iter().position(|answer| *answer == Answer::Conflict);
        if let Some(at) = taken.filter(|_| host.now() < renewal) {
            // It needs all keys, so it watches only one of those that lower tickets have.
            host.sleep(pause_after(host.now() - began)).await;
            if check(&keys[at..=at]).await? == [Answer::Conflict] {
                continue;
            }
        } else {
            let is_due = |it: &(_, &Answer)| taken.is_some() || *it.1 != Answer::Done;
            let due = Vec::from_iter(keys.iter().zip(&answers).filter(is_due).map(|(key, _)| key).cloned());
            on_keys(calls, &due, Waiter::Other, |_, _| OnKey::Claim { ticket }).await?;
            if due.len() == keys.len() {
                renewal = host.now() + CLAIM_RENEWAL;
            }
        }
        answers = check(keys).await?;
    }
    Ok(())
}

/// Repeats each key's action until it meets no lock, or until any key has a conflict.
pub(crate) async fn on_keys(
    calls: Calls<'_>,
    keys: &[Vec<u8>],
    waiter: Waiter,
    action: impl Fn(usize, Ended) -> OnKey,
) -> Result<Vec<Answer>, Error> {
    let on = |at: usize, action| Operation::Key { key: keys[at].clone(), action };
    let sent = calls.call_all(&mut (0..keys.len()).map(|at| on(at, action(at, None))));
    let (mut answers, mut blockers) = (sent.await?, BTreeMap::new());
    loop {
        let mut blocked = Vec::new();
        for (at, answer) in answers.iter_mut().enumerate() {
            if let Answer::Claimed(claim) = *answer {
                calls.link.on_claim(&keys[at], claim);
                *answer = Answer::Conflict;
            } else if let Answer::Locked { owner, time_ms } = *answer {
                blockers
                    .entry(owner.id)
                    .or_insert_with(|| Blocker::new(calls, owner, at, time_ms))
                    .is_blocking = true;
                blocked.push((at, owner.id));
            }
        }
        if blocked.is_empty() || answers.contains(&Answer::Conflict) {
            return Ok(answers);
        } else if calls.is_late() {
            let (key, id) = (keys[blocked[0].0].escape_ascii(), blocked[0].1);
            let text = format!("timed out: transaction {id} has locked \"{key}\"; try again");
            return Err(Error::new(ErrorKind::Unavailable, text));
        }
        blockers.retain(|_, blocker| std::mem::take(&mut blocker.is_blocking));
        let waits = Vec::from_iter(blockers.values_mut().map(|blocker| blocker.wait(calls, keys, waiter)));
        join_all(waits).await.into_iter().collect::<Result<(), Error>>()?;
        let ended = |id| Some((id, blockers[&id].outcome?));
        let unlock = |(at, id)| ended(id).map(|(id, outcome)| on(at, OnKey::Unlock { id, outcome }));
        let unlocked = calls.call_all(&mut blocked.iter().copied().filter_map(unlock));
        match waiter {
            Waiter::Reader { .. } => drop(unlocked),
            _ => _ = unlocked.await?,
        }
        let sent = calls.call_all(&mut blocked.iter().map(|&(at, id)| on(at, action(at, ended(id)))));
        sent.await?.into_iter().zip(blocked).for_each(|(answer, (at, _))| answers[at] = answer);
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
                    calls.link.in_background([key.clone()], OnKey::Help { start })
                }
                (outcome, _) => return outcome.map(|outcome| self.outcome = Some(outcome)),
            }
        }
        if now >= self.met + OUTCOME_DELAY
            && let Answer::Outcome(outcome) = calls.call(Operation::Outcome(id)).await?
        {
            self.outcome = Some(outcome);
        } else {
            calls.link.host.sleep(pause_after(now - self.met)).await;
        }
        Ok(())
    }
}
