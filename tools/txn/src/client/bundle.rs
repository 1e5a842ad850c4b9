//! Hands operations to the batcher, and their answers back. Those that are sent together share their memory, and wake their caller once.

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_channel::oneshot;

use crate::error::{Error, ErrorKind};
use crate::format::codec::Codec;
use crate::format::keys::Domain;
use crate::format::requests::{Answer, Class, Operation};

/// A round of the batcher ends when its last clone is dropped.
pub(super) type Round = Option<Arc<oneshot::Sender<()>>>;

/// Operations that a caller awaits together.
pub(super) struct Bundle {
    /// For each operation: its class, and then its row and its encoding, each behind the offset of its end.
    bytes: Vec<u8>,
    deadline: Duration,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// Empty if nobody waits.
    answers: Vec<Answer>,
    missing: usize,
    error: Option<Box<Error>>,
    caller: Option<Waker>,
    /// Held from the last answer until the caller has seen it.
    round: Round,
}

/// One operation of a bundle.
pub(super) struct Call {
    bundle: Arc<Bundle>,
    index: usize,
    pub(super) class: Class,
    row: Range<usize>,
    operation: Range<usize>,
    is_finished: bool,
    /// Why the last request with this operation has failed.
    pub(super) failure: Option<Arc<Error>>,
}

impl Bundle {
    pub(super) fn new(
        operations: impl Iterator<Item = Operation>,
        domain: Domain,
        deadline: Duration,
        is_awaited: bool,
    ) -> Arc<Bundle> {
        let (mut bytes, mut missing) = (Vec::with_capacity(256), 0);
        for operation in operations {
            operation.class().put(&mut bytes);
            put_field(&mut bytes, |out| operation.put_row(domain, out));
            put_field(&mut bytes, |out| operation.put(out));
            missing += usize::from(is_awaited);
        }
        let progress = Progress { answers: vec![Answer::Again; missing], missing, ..Progress::default() };
        Arc::new(Bundle { bytes, deadline, progress: Mutex::new(progress) })
    }

    /// It waits for all answers even after a failure, so that the caller's unlocking does not overtake its locking.
    pub(super) fn poll(&self, context: &Context<'_>) -> Poll<Result<Vec<Answer>, Error>> {
        let mut progress = self.progress();
        if progress.missing > 0 {
            progress.caller = Some(context.waker().clone());
            return Poll::Pending;
        }
        let Progress { answers, error, .. } = std::mem::take(&mut *progress);
        Poll::Ready(error.map_or(Ok(answers), |error| Err(*error)))
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn field(&self, offset: usize) -> Option<Range<usize>> {
        Some(offset + size_of::<usize>()..usize::from_ne_bytes(*self.bytes[offset..].first_chunk()?))
    }
}

fn put_field(out: &mut Vec<u8>, put: impl FnOnce(&mut Vec<u8>)) {
    let offset = out.len();
    out.extend_from_slice(&[0; size_of::<usize>()]);
    put(out);
    let end = out.len().to_ne_bytes();
    out[offset..][..end.len()].copy_from_slice(&end);
}

impl Call {
    pub(super) fn first(bundle: &Arc<Bundle>) -> Option<Call> {
        Call::at(bundle, 0, 0)
    }

    pub(super) fn following(&self) -> Option<Call> {
        Call::at(&self.bundle, self.index + 1, self.operation.end)
    }

    fn at(bundle: &Arc<Bundle>, index: usize, offset: usize) -> Option<Call> {
        let (class, row) = (Class::take(&mut &bundle.bytes[offset..])?, bundle.field(offset + 1)?);
        let operation = bundle.field(row.end)?;
        Some(Call { bundle: bundle.clone(), index, class, row, operation, is_finished: false, failure: None })
    }

    pub(super) fn row(&self) -> &[u8] {
        &self.bundle.bytes[self.row.clone()]
    }

    pub(super) fn operation(&self) -> &[u8] {
        &self.bundle.bytes[self.operation.clone()]
    }

    /// Returns the caller to wake, if this was its last answer.
    #[must_use]
    pub(super) fn finish(&mut self, result: Result<Answer, Error>, round: &Round) -> Option<Waker> {
        let mut progress = self.bundle.progress();
        if std::mem::replace(&mut self.is_finished, true) || progress.missing == 0 {
            return None;
        }
        match result {
            Ok(answer) => progress.answers[self.index] = answer,
            Err(error) => _ = progress.error.get_or_insert_with(|| error.into()),
        }
        progress.missing -= 1;
        if progress.missing > 0 {
            return None;
        }
        progress.round.clone_from(round);
        progress.caller.take()
    }

    pub(super) fn fail(&mut self, error: Error) {
        self.finish(Err(error), &None).into_iter().for_each(Waker::wake);
    }

    /// Returns whether its time is up.
    pub(super) fn expire(&mut self, now: Duration) -> bool {
        if now >= self.bundle.deadline && !self.is_finished {
            let cause = self.failure.as_ref().map_or("see `logdrive status`".into(), ToString::to_string);
            let row = self.row()[..self.row.len().min(64)].escape_ascii();
            let text = format!("timed out at the range of \"{row}\": {cause}");
            self.fail(Error::new(ErrorKind::Unavailable, text));
        }
        now >= self.bundle.deadline
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.is_finished {
            // No further answer will come.
            let mut progress = self.bundle.progress();
            progress.missing = progress.missing.min(1);
            drop(progress);
            self.fail(Error::new(ErrorKind::Failed, "the client's thread has ended; make a new `Database`"));
        }
    }
}

/// Turns a refusal into its error.
pub(crate) fn accept(answer: Answer, domain: Domain) -> Result<Answer, Error> {
    let (kind, text) = match answer {
        Answer::TooOld => (
            ErrorKind::TooOld,
            "the transaction is too old: the versions that it needs are gone. Begin a new one, and keep it shorter",
        ),
        Answer::InDoubt => (
            ErrorKind::InDoubt,
            "closed after a restore or recovery, until you run `logdrive-txn reopen HOST:PORT`. A complete backup needs nothing else. After a recovery or a partial backup, check your data too",
        ),
        Answer::Full => (
            ErrorKind::Full,
            "the disks are nearly full, and deletes have used their share of `store.reserve_bytes`. Try again in half a minute, or with fewer keys",
        ),
        Answer::Unreadable => {
            (ErrorKind::Failed, "a row has an unknown format. Upgrade the nodes to the version that wrote it")
        }
        answer => return Ok(answer),
    };
    Err(Error::new(kind, format!("domain {}: {text}", domain.0)))
}
