//! The state of the snapshots that are being written or installed, and of the slices in which that work is done.

use std::time::Duration;

use logdrive_shard::{LogIndex, Moment, NodeId, Term};

use crate::base::erased_machine::Opaque;
use crate::base::generation::Generation;
use crate::owners::machine::sessions::SavedSessions;
use crate::snapshot::{ReadId, Share, SnapshotHeader, SnapshotId, WriteId};

/// A snapshot that is being written.
pub(crate) struct Writing {
    pub(crate) slot: u32,
    /// `None` once the state machine has produced all its bytes.
    pub(crate) view: Option<Opaque>,
    /// The machine's lowest memory overdraft since the freeze. `None` if the file must be completed whatever memory it takes.
    pub(crate) overdraft_permille: Option<u32>,
    /// More bytes will come from a machine on disk.
    pub(crate) is_streaming: bool,
    /// A leader froze a state that is ahead of its durable log. Nothing is written until the log has caught up.
    pub(crate) awaits_log: bool,
    /// It keeps a quarantined state, and no start will load it.
    pub(crate) is_evidence: bool,
    pub(crate) write: WriteId,
    pub(crate) index: LogIndex,
    /// The size of the group's log when the state was frozen.
    pub(crate) log_bytes: u64,
    /// Bytes that were not yet counted in `log_bytes`.
    pub(crate) uncounted_bytes: u64,
    /// Bytes from the state machine. The store has taken those before `from`.
    pub(crate) rest: Vec<u8>,
    pub(crate) from: usize,
    /// All that the store has taken so far.
    pub(crate) taken_bytes: u64,
    /// The store has no room at present.
    pub(crate) is_stuck: bool,
    /// The store has all its bytes.
    pub(crate) is_finished: bool,
}

impl Writing {
    pub(crate) fn wants_slice(&self) -> bool {
        !self.is_stuck && !self.is_finished && !self.awaits_log && !self.awaits_stream()
    }

    pub(crate) fn awaits_stream(&self) -> bool {
        self.is_streaming && self.from == self.rest.len()
    }
}

/// Who sent a snapshot, and for which group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub(crate) slot: u32,
    pub(crate) generation: Generation,
    pub(crate) from: NodeId,
    pub(crate) leader_term: Term,
}

/// A file that is being received.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Incoming {
    pub(crate) write: WriteId,
    pub(crate) origin: Origin,
}

/// A complete file whose state is being built.
pub(crate) struct Install {
    pub(crate) origin: Origin,
    pub(crate) header: SnapshotHeader,
    pub(crate) read: ReadId,
    pub(crate) loading: Opaque,
    pub(crate) sessions: SavedSessions,
    /// Bytes from the file. The state machine has taken those before `from`.
    pub(crate) rest: Vec<u8>,
    pub(crate) from: usize,
    pub(crate) is_stuck: bool,
    /// The bytes of state that were read from the file.
    pub(crate) loaded_bytes: u64,
    /// The whole file was loaded without error.
    pub(crate) is_built: bool,
    /// When to retry after the log had no room.
    pub(crate) not_before: Moment,
}

impl Install {
    pub(crate) fn wants_slice(&self, now: Moment) -> bool {
        self.wants_slice_at().is_some_and(|at| at <= now)
    }

    /// When it can continue; `None` while it waits for the disk.
    pub(crate) fn wants_slice_at(&self) -> Option<Moment> {
        (!self.is_stuck).then_some(self.not_before)
    }
}

/// The first pause after a snapshot that could not be loaded.
pub(crate) const REFUSE_MIN: Duration = Duration::from_secs(1);
/// The longest backoff.
pub(crate) const REFUSE_MAX: Duration = Duration::from_secs(600);

/// A snapshot that could not be loaded. It is refused for a long time, because it would most likely fail again. Other snapshots are
/// accepted after a backoff that doubles.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InstallRefusal {
    pub(crate) snapshot: SnapshotId,
    pub(crate) count: u32,
    pub(crate) at: Moment,
    pub(crate) until: Moment,
}

impl InstallRefusal {
    pub(crate) fn applies_to(&self, snapshot: SnapshotId, now: Moment) -> bool {
        now < self.until || (snapshot == self.snapshot && now.since(self.at) < REFUSE_MAX)
    }
}

/// Reads a clock.
pub(super) type Stopwatch = Box<dyn FnMut() -> Moment>;

/// The schedule of a core's slices.
#[derive(Default)]
pub(crate) struct Slices {
    /// The file that had the last slice. The position after all files stands for the digests.
    pub(crate) turn: usize,
    /// The digest that had the last of theirs.
    pub(crate) digest_turn: usize,
    /// Without a stopwatch: the earliest time for the next slice.
    pub(crate) next: Moment,
    pub(crate) timed: Option<SliceTimer>,
    /// When the work of the latest turn began, with its first input.
    pub(crate) busy_since: Moment,
    /// The time of the latest turn, or the end of the slice after it.
    pub(crate) last_work: Moment,
}

impl Slices {
    /// `input_at` is the time of the latest input, which may have belonged to an earlier turn.
    #[inline]
    pub(crate) fn on_turn(&mut self, now: Moment, input_at: Moment) {
        self.busy_since = if input_at > self.last_work { input_at } else { now };
        self.last_work = now;
    }
}

pub(crate) struct SliceTimer {
    pub(crate) stopwatch: Stopwatch,
    pub(crate) share: Share,
}

/// The result of one step of a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SliceProgress {
    /// This many bytes were processed, and there may be more.
    Done(u64),
    /// There is nothing more to do on this file at present.
    Over,
}
