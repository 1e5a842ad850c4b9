//! One read of a machine on disk, and what a group's job does for reads.

use std::sync::Arc;
use std::time::Duration;

use logdrive_api::stopwatch;
use logdrive_api::views::ReadView;
use logdrive_shard::{GroupId, LogIndex};

use super::failure::Failure;
use super::store::{DiskStore, Handle, attempt};
use crate::api::{Busy, DiskResult, Error, Holdings, Replies};
use crate::base::context::RequestContext;
use crate::base::errors::busy;
use crate::base::queries::{self, Scope};
use crate::base::stages::Stamps;
use crate::ids::PortId;

/// No larger reply is cached.
pub(crate) const CACHED_BYTES_MAX: usize = 16 << 10;
/// A job that changes more than this drops its group's cached rows instead.
const CHANGED_BYTES_MAX: usize = 4 << 20;
/// Once a job's replies have this size, its other reads are refused. Thousands of small requests could otherwise ask for gigabytes.
/// Hash slots are exempt: their frontend reserves the memory for each reply.
const REPLY_BYTES_MAX: usize = 32 << 20;
/// After this long, a job leaves its other reads to the next, so that the replies leave and the group's writes get their turn.
const READING_MAX: Duration = Duration::from_millis(5);

/// A read whose index is applied.
pub(crate) struct Read {
    pub(crate) from: (PortId, u64),
    pub(crate) request: Vec<u8>,
    pub(crate) context: RequestContext,
    pub(crate) time: u64,
    pub(crate) kind: ReadKind,
    /// Whether the reply depends on an expiry that no entry has reached.
    pub(crate) result: Result<bool, Error>,
    pub(crate) reply: Vec<u8>,
    pub(crate) stamps: Stamps,
    /// Its time in the user's code.
    pub(crate) code_nanos: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadKind {
    /// A bounded read has the age of the state.
    Local {
        age: Option<Duration>,
    },
    Linearizable,
    /// It has waited for a time entry.
    Repeated,
}

/// A group's state at one index. Dropping it may delete files, so a core only passes it on.
pub(crate) struct View {
    pub(crate) index: LogIndex,
    pub(crate) state: Box<dyn ReadView>,
}

/// What a group's job does for concurrent reads.
#[derive(Default)]
pub(crate) struct Refresh {
    /// The group's index after the job; `None` if the job replaces its state.
    pub(crate) index: Option<LogIndex>,
    pub(crate) wants_view: bool,
    pub(crate) view: Option<Arc<View>>,
    /// The key and the reply of each changed row, if they are wanted and known.
    pub(crate) changes: Option<Replies>,
    /// Views of any groups, to drop.
    pub(crate) retired: Vec<Arc<View>>,
}

impl Refresh {
    /// Call it between `apply` and `commit`.
    pub(super) fn note_changes(&mut self, store: &DiskStore, handle: &Handle) {
        let Some(changes) = &mut self.changes else { return };
        let mut total = 0;
        let are_all = store.machine().changed_rows(handle, &mut |key, pieces| {
            let bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
            let (pieces, bytes) = if bytes > CACHED_BYTES_MAX { (&[][..], 0) } else { (pieces, bytes) };
            total += key.len() + bytes;
            if total <= CHANGED_BYTES_MAX {
                changes.push(key);
                changes.push_with(|out| pieces.iter().for_each(|piece| out.extend_from_slice(piece)));
            }
        });
        self.changes.take_if(|_| !are_all || total > CHANGED_BYTES_MAX);
    }

    /// Call it after the commit.
    pub(super) fn take_view(&mut self, store: &DiskStore, handle: &Handle) {
        if let Some(index) = self.index.filter(|_| self.wants_view) {
            self.view = store.machine().view(handle).map(|state| Arc::new(View { index, state }));
        }
    }
}

/// Runs the first reads of a job. Returns how many are left, and a fault that one has met.
pub(super) fn run_in_order(
    store: &DiskStore,
    (group, handle): (GroupId, &Handle),
    reads: &mut [Read],
) -> (usize, Option<Failure>) {
    let (machine, clock) = (store.machine(), store.read_host().now);
    let (began, mut took, mut reply_bytes, mut fault) = (clock(), Duration::ZERO, 0, None);
    let mut now = began;
    for (left, read) in (1..=reads.len()).rev().zip(reads) {
        if let Err(error) = read.context.check(now, took) {
            read.result = Err(error);
        } else if now.since(began) >= READING_MAX {
            return (left, fault);
        } else if reply_bytes >= REPLY_BYTES_MAX
            && !matches!(machine.holdings(handle), Holdings::Slots { .. })
        {
            read.result = Err(busy(Busy::GroupReads));
        } else {
            let query = |time, request: &[u8], reply: &mut _| machine.query_at(time, handle, request, reply);
            let scope = Some(Scope::of(group, machine.supports_splits()));
            fault = read.run((group, scope), |request| machine.query_moved(handle, request), query).or(fault);
            reply_bytes += read.reply.len();
            let before = std::mem::replace(&mut now, clock());
            took = now.since(before);
        }
    }
    (0, fault)
}

impl Read {
    /// Returns a fault of the store that it has met. Only a query runs the user's code, and has a scope.
    pub(super) fn run(
        &mut self,
        (group, scope): (GroupId, Option<Scope>),
        moved: impl FnOnce(&[u8]) -> Option<GroupId>,
        query: impl FnOnce(u64, &[u8], &mut Vec<u8>) -> DiskResult<bool>,
    ) -> Option<Failure> {
        let work = || {
            attempt(|| match moved(&self.request) {
                Some(group) => Ok(Err(Error::Moved { group })),
                None => {
                    let (answered, nanos) =
                        stopwatch::Work::Code.nanos_in(|| query(self.time, &self.request, &mut self.reply));
                    self.code_nanos = nanos;
                    answered.map(Ok)
                }
            })
        };
        let answered = match scope {
            Some(scope) => queries::run(scope, &self.request, work),
            None => Ok(work()),
        };
        let answered = answered.unwrap_or_else(|refusal| Ok(Err(refusal)));
        let failure = answered.map(|result| self.result = result).err()?;
        tracing::error!(%group, why = %failure, "the state machine failed during a read");
        self.reply.clear();
        self.result = Err(Error::QueryFailed);
        failure.fault.map(|_| failure)
    }
}
