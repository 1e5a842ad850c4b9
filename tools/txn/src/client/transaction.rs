//! One attempt: its reads and buffered writes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::commit::{Commit, Footprint, KEYS_MAX, StepHook, WRITTEN_BYTES_MAX};
use super::link::{Calls, Link};
use super::locks;
use super::queues::Queues;
use crate::error::{Error, ErrorKind};
use crate::format::id::TransactionId;
use crate::format::keys::{Span, after};
use crate::format::requests::{Filter, OnCounter, Operation, Scan};
use crate::format::rows::{KEY_BYTES_MAX, LIFETIME_MS, Owner, VALUE_BYTES_MAX};

type Pair = (Vec<u8>, Vec<u8>);
type Change = (Vec<u8>, Option<Vec<u8>>);

/// Reads a snapshot of all ranges, with its own writes on top. It takes no lock and sends no write before its commit.
///
/// Clones are the same transaction. After a call has failed, all later ones do, and so does the commit.
#[derive(Clone)]
pub struct Transaction(Arc<Attempt>);

struct Attempt {
    session: Session,
    id: TransactionId,
    is_in_closure: bool,
    state: Mutex<State>,
}

enum State {
    Open(Footprint),
    Failed(Error),
    Ended,
}

/// The settings of one `Database`.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) shared: Arc<Shared>,
    pub(super) timeout: Duration,
    pub(super) hook: Option<Arc<StepHook>>,
}

/// What the clones of a `Database` share.
pub(super) struct Shared {
    pub(super) link: Link,
    pub(super) queues: Queues,
    pub(super) client: u64,
    pub(super) sequence: AtomicU64,
    pub(super) commits: AtomicU64,
    pub(super) conflicts: AtomicU64,
}

impl Transaction {
    /// The id of this attempt.
    pub fn id(&self) -> TransactionId {
        self.0.id
    }

    /// The snapshot has exactly the commits with a number up to this.
    pub fn start(&self) -> u64 {
        self.0.id.start
    }

    /// The value of a key.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// The values of several keys, in their order. They are read at the same time.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Vec<u8>>>, Error> {
        let keys = Vec::from_iter(keys.into_iter().map(|key| key.as_ref().to_vec()));
        self.read(keys).await
    }

    /// The first `limit` keys and values from `from` up to but not including `end`. The span counts as read as far as the scan got.
    pub async fn scan(
        &self,
        from: impl AsRef<[u8]>,
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, Error> {
        self.scan_values(from.as_ref(), end, false, limit).await
    }

    /// Like [`scan`](Transaction::scan) over the same span, but in descending order.
    pub async fn scan_back(
        &self,
        from: impl AsRef<[u8]>,
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, Error> {
        self.scan_values(from.as_ref(), end, true, limit).await
    }

    /// The first `limit` keys of a span that others have written after `since`, with their values in this snapshot. `since` is the
    /// [start](Transaction::start) of an earlier transaction, and may be [too old](ErrorKind::TooOld).
    pub async fn changes(
        &self,
        from: impl AsRef<[u8]>,
        end: Option<&[u8]>,
        since: u64,
        limit: usize,
    ) -> Result<Vec<Change>, Error> {
        let Some(span) = self.span(from.as_ref(), end)?.filter(|_| limit > 0) else { return Ok(Vec::new()) };
        let changes = self.note(self.fetch(span.clone(), false, Some(since), limit).await)?;
        self.note_span(span, false, changes.get(limit - 1).map(|(key, _)| &key[..])).map(|()| changes)
    }

    /// Writes a key of up to 1 KiB, with a value of up to 256 KiB.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        self.write(key.as_ref(), Some(value.as_ref()))
    }

    /// Deletes a key, if it exists.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        self.write(key.as_ref(), None)
    }

    /// Commits a transaction from [`begin`](crate::Database::begin). Returns its number, which is its place in the serial order, or its
    /// start if it wrote nothing. If you drop the future, the outcome is unknown.
    pub async fn commit(self) -> Result<u64, Error> {
        if self.0.is_in_closure {
            return self.note(Err(Error::new(
                ErrorKind::Invalid,
                "`run` commits its transaction; just return from the closure",
            )));
        }
        let owner = Owner { id: self.id(), ticket: self.id(), lifetime_ms: LIFETIME_MS };
        self.0.session.commit(owner, &self.end()?, &mut BTreeSet::new()).await
    }

    /// Fails if any call has.
    pub(super) fn end(&self) -> Result<Footprint, Error> {
        let mut state = self.state();
        let footprint = std::mem::take(state.footprint()?);
        *state = State::Ended;
        Ok(footprint)
    }

    async fn read(&self, keys: Vec<Vec<u8>>) -> Result<Vec<Option<Vec<u8>>>, Error> {
        let (mut own, mut missing) = (Vec::with_capacity(keys.len()), Vec::new());
        self.with(|footprint| {
            for key in keys {
                Error::check_limit("bytes in a key", key.len(), KEY_BYTES_MAX)?;
                let written = footprint.writes.get(&key).cloned();
                if written.is_none() {
                    footprint.reads.extend((footprint.reads.len() <= KEYS_MAX).then(|| key.clone()));
                    missing.push(key);
                }
                own.push(written);
            }
            Ok(())
        })?;
        let mut stored =
            self.note(locks::read(self.0.session.calls(), &missing, self.start()).await)?.into_iter();
        Ok(own.into_iter().map(|written| written.unwrap_or_else(|| stored.next()?.value)).collect())
    }

    fn write(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), Error> {
        let len = |value: Option<&[u8]>| value.map_or(0, <[u8]>::len);
        self.with(|footprint| {
            Error::check_limit("bytes in a key", key.len(), KEY_BYTES_MAX)?;
            Error::check_limit("bytes in a value", len(value), VALUE_BYTES_MAX)?;
            let old = footprint.writes.insert(key.into(), value.map(Vec::from));
            footprint.written_bytes += key.len() + len(value);
            footprint.written_bytes -= old.map_or(0, |old| key.len() + len(old.as_deref()));
            Error::check_limit("keys written in a transaction", footprint.writes.len(), KEYS_MAX)?;
            Error::check_limit("bytes written in a transaction", footprint.written_bytes, WRITTEN_BYTES_MAX)
        })
    }

    async fn scan_values(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        is_descending: bool,
        limit: usize,
    ) -> Result<Vec<Pair>, Error> {
        let Some(span) = self.span(from, end)?.filter(|_| limit > 0) else { return Ok(Vec::new()) };
        let own = self.with(|footprint| {
            let mut writes = footprint
                .writes
                .range::<[u8], _>((Bound::Included(from), end.map_or(Bound::Unbounded, Bound::Excluded)));
            let (mut own, mut puts) = (Vec::new(), 0);
            while puts < limit
                && let Some((key, value)) = if is_descending { writes.next_back() } else { writes.next() }
            {
                puts += usize::from(value.is_some());
                own.push((key.clone(), value.clone()));
            }
            Ok(own)
        })?;
        // Each delete may hide one stored key.
        let wanted = limit.saturating_add(own.iter().filter(|(_, value)| value.is_none()).count());
        let mut merged =
            BTreeMap::from_iter(self.note(self.fetch(span.clone(), is_descending, None, wanted).await)?);
        merged.extend(own);
        let pairs = merged.into_iter().filter_map(|(key, value)| Some((key, value?)));
        let pairs: Vec<Pair> =
            if is_descending { pairs.rev().take(limit).collect() } else { pairs.take(limit).collect() };
        self.note_span(span, is_descending, pairs.get(limit - 1).map(|(key, _)| &key[..])).map(|()| pairs)
    }

    async fn fetch(
        &self,
        span: Span,
        is_descending: bool,
        since: Option<u64>,
        limit: usize,
    ) -> Result<Vec<Change>, Error> {
        let (mut found, mut rest, start) = (Vec::new(), Some(span), self.start());
        while let Some(span) = rest.filter(|_| found.len() < limit) {
            let (calls, limit) = (self.0.session.calls(), (limit - found.len()) as u64);
            let page = calls
                .page(Scan { span, is_descending, limit, filter: Filter::Read { start, since } })
                .await?;
            let locked = Vec::from_iter(
                page.keys.iter().filter(|(_, version)| version.is_none()).map(|(key, _)| key.clone()),
            );
            let mut unlocked = locks::read(calls, &locked, start).await?.into_iter();
            for (key, version) in page.keys {
                found.extend(
                    version
                        .or_else(|| unlocked.next())
                        .filter(|it| it.is_wanted(since))
                        .map(|it| (key, it.value)),
                );
            }
            rest = page.rest;
        }
        Ok(found)
    }

    /// A bound may be one byte longer than a key, to name the place right after it.
    fn span(&self, from: &[u8], end: Option<&[u8]>) -> Result<Option<Span>, Error> {
        self.with(|_| {
            Error::check_limit(
                "bytes in a bound",
                from.len().max(end.map_or(0, <[u8]>::len)),
                KEY_BYTES_MAX + 1,
            )
        })?;
        Ok(self.0.session.shared.link.domain.keys(from, end).non_empty())
    }

    /// `last` is the key at which the scan has reached its limit.
    fn note_span(&self, mut span: Span, is_descending: bool, last: Option<&[u8]>) -> Result<(), Error> {
        match last.map(|key| self.0.session.shared.link.domain.head(key)) {
            Some(head) if is_descending => span.from = head,
            Some(head) => span.end = after(&head),
            None => {}
        }
        self.with(|footprint| {
            footprint.spans.extend((footprint.spans.len() <= KEYS_MAX).then_some(span));
            Ok(())
        })
    }

    fn with<T>(&self, work: impl FnOnce(&mut Footprint) -> Result<T, Error>) -> Result<T, Error> {
        let mut state = self.state();
        work(state.footprint()?).inspect_err(|error| *state = State::Failed(error.clone()))
    }

    fn note<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.or_else(|error| self.with(|_| Err(error)))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn footprint(&mut self) -> Result<&mut Footprint, Error> {
        match self {
            State::Open(footprint) => Ok(footprint),
            State::Failed(error) => Err(error.clone()),
            State::Ended => {
                Err(Error::new(ErrorKind::Invalid, "the transaction has already ended; begin a new one"))
            }
        }
    }
}

impl Session {
    pub(super) fn calls(&self) -> Calls<'_> {
        self.shared.link.within(self.timeout)
    }

    pub(super) async fn begin(&self, is_in_closure: bool) -> Result<Transaction, Error> {
        let (start, shared) =
            (self.calls().number(Operation::Counter(OnCounter::Start)).await?, &self.shared);
        let sequence = shared.sequence.fetch_add(1, Ordering::Relaxed);
        let id =
            TransactionId { domain: shared.link.domain.0.into(), start, client: shared.client, sequence };
        let state = Mutex::new(State::Open(Footprint::default()));
        Ok(Transaction(Arc::new(Attempt { session: self.clone(), id, is_in_closure, state })))
    }

    pub(super) async fn commit(
        &self,
        owner: Owner,
        footprint: &Footprint,
        contended: &mut BTreeSet<Vec<u8>>,
    ) -> Result<u64, Error> {
        self.count(
            Commit { calls: self.calls(), owner, footprint, hook: self.hook.as_deref(), contended }
                .run()
                .await,
        )
    }

    pub(super) fn count(&self, result: Result<u64, Error>) -> Result<u64, Error> {
        let counter = match &result {
            Ok(_) => &self.shared.commits,
            Err(error) if error.kind == ErrorKind::Conflict => &self.shared.conflicts,
            Err(_) => return result,
        };
        counter.fetch_add(1, Ordering::Relaxed);
        result
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Transaction({})", self.id())
    }
}
