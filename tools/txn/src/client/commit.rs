//! The five steps of a commit.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;

use super::link::Calls;
use super::locks::{self, LIFETIME_MS_MAX, Waiter};
use crate::error::{Error, ErrorKind};
use crate::format::id::{Outcome, TransactionId};
use crate::format::keys::Span;
use crate::format::requests::{Answer, Filter, OnCounter, OnKey, Operation, Scan};
use crate::format::rows::{Owner, Write};

pub(super) const KEYS_MAX: usize = 10_000;
pub(super) const WRITTEN_BYTES_MAX: usize = 8 << 20;
/// Above the size of a lock without its key, and of an outcome.
const ROW_OVERHEAD_BYTES: u64 = 128;

pub(super) type StepHook = dyn Fn(&'static str, TransactionId) -> bool + Send + Sync;

/// What a transaction has read and written.
#[derive(Default)]
pub(super) struct Footprint {
    /// These two stop growing above [`KEYS_MAX`], which only a read-only transaction may exceed.
    pub(super) reads: BTreeSet<Vec<u8>>,
    pub(super) spans: BTreeSet<Span>,
    pub(super) writes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    pub(super) written_bytes: usize,
}

pub(super) struct Commit<'a> {
    pub(super) calls: Calls<'a>,
    pub(super) owner: Owner,
    pub(super) footprint: &'a Footprint,
    pub(super) hook: Option<&'a StepHook>,
    /// Gains the keys that have a conflict.
    pub(super) contended: &'a mut BTreeSet<Vec<u8>>,
}

pub(super) fn conflict(cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Conflict, format!("conflict: {cause}; run the transaction again"))
}

impl Commit<'_> {
    pub(super) async fn run(mut self) -> Result<u64, Error> {
        let (Footprint { reads, spans, writes, written_bytes }, id) = (self.footprint, self.owner.id);
        if writes.is_empty() {
            return Ok(id.start);
        }
        // A lock checks its own key.
        let only_read = Vec::from_iter(reads.iter().filter(|key| !writes.contains_key(*key)).cloned());
        let (keys, count) =
            (Vec::from_iter(writes.keys().cloned()), writes.len() + only_read.len() + spans.len());
        Error::check_limit("keys and spans in a transaction that writes", count, KEYS_MAX)?;
        // A large commit takes longer.
        self.owner.lifetime_ms =
            LIFETIME_MS_MAX.min(self.owner.lifetime_ms + (count / 2 + written_bytes / 2_048) as u64);

        let result = self.decide(&keys, only_read).await;
        let outcome = match &result {
            Ok(number) => Outcome::Committed(*number),
            Err(error) if error.kind == ErrorKind::Unknown => return result,
            // Only this client could commit, so it need not store that.
            Err(_) => Outcome::Aborted,
        };
        let mut death = Ok(());
        let keys = keys.into_iter().take_while(|_| {
            death = if result.is_ok() { self.reach("unlock") } else { Ok(()) };
            death.is_ok()
        });
        self.calls.link.in_background(keys, OnKey::Unlock { id, outcome });
        death.and(result)
    }

    /// The first four steps.
    async fn decide(&mut self, keys: &[Vec<u8>], only_read: Vec<Vec<u8>>) -> Result<u64, Error> {
        let id = self.owner.id;
        for at in 0..keys.len() {
            if let Err(death) = self.reach("lock") {
                let _ = self.lock(&keys[..at], Write::Delete).await;
                return Err(death);
            }
        }
        match self.lock(keys, Write::Delete).await {
            Err(error)
                if error.kind == ErrorKind::Full && self.footprint.writes.values().all(Option::is_none) =>
            {
                let bytes = keys
                    .iter()
                    .fold(ROW_OVERHEAD_BYTES, |sum, key| sum + 2 * key.len() as u64 + ROW_OVERHEAD_BYTES);
                self.calls.call(Operation::Counter(OnCounter::Borrow { bytes })).await?;
                self.lock(keys, Write::Purge).await?
            }
            result => result?,
        }
        self.reach("number")?;
        let number = self.calls.number(Operation::Counter(OnCounter::Increment { start: id.start })).await?;
        self.reach("check")?;
        self.check(only_read, number).await?;
        self.reach("decide")?;
        // Even a refusal may follow a request that has run.
        match self.calls.decide(id, Some(number)).await.map_err(|error| Error::unknown(id, error))? {
            Outcome::Committed(number) => Ok(number),
            Outcome::Aborted => Err(conflict("another client has aborted this one")),
            Outcome::Unknown => Err(Error::unknown(id, "it is too old to have a record")),
        }
    }

    async fn lock(&mut self, keys: &[Vec<u8>], delete: Write) -> Result<(), Error> {
        let (owner, writes) = (self.owner, &self.footprint.writes);
        self.on_keys(keys, |at| OnKey::Lock {
            owner,
            write: writes[&keys[at]].clone().map_or(delete.clone(), Write::Put),
        })
        .await
    }

    async fn check(&mut self, mut keys: Vec<Vec<u8>>, number: u64) -> Result<(), Error> {
        let (id, calls, mut spans) =
            (self.owner.id, self.calls, Vec::from_iter(self.footprint.spans.iter().cloned()));
        while !keys.is_empty() || !spans.is_empty() {
            let scan = |span| Scan {
                span,
                is_descending: false,
                limit: u64::MAX,
                filter: Filter::Check { id, number },
            };
            let pages = Vec::from_iter(spans.drain(..).map(|span| calls.page(scan(span))));
            for page in try_join_all(pages).await? {
                keys.extend(page.keys.into_iter().map(|(key, _)| key));
                spans.extend(page.rest);
            }
            self.on_keys(&std::mem::take(&mut keys), |_| OnKey::Check { id, number }).await?;
            if calls.is_late() {
                return Err(Error::new(
                    ErrorKind::Unavailable,
                    "timed out while checking the reads; read less, or raise the timeout",
                ));
            }
        }
        Ok(())
    }

    async fn on_keys(&mut self, keys: &[Vec<u8>], action: impl Fn(usize) -> OnKey) -> Result<(), Error> {
        let waiter = Waiter::Committer { ticket: self.owner.ticket };
        let answers = locks::on_keys(self.calls, keys, waiter, move |at, _| action(at)).await?;
        let mut refused = keys
            .iter()
            .zip(answers)
            .filter(|(_, answer)| *answer != Answer::Done)
            .map(|(key, _)| key)
            .peekable();
        let Some(first) = refused.peek().copied() else { return Ok(()) };
        self.contended.extend(refused.take(KEYS_MAX.saturating_sub(self.contended.len())).cloned());
        Err(conflict(format_args!("another transaction came first at \"{}\"", first.escape_ascii())))
    }

    fn reach(&self, step: &'static str) -> Result<(), Error> {
        match self.hook.is_none_or(|hook| hook(step, self.owner.id)) {
            true => Ok(()),
            false => {
                Err(Error::unknown(self.owner.id, format_args!("the hook has stopped it before \"{step}\"")))
            }
        }
    }
}
