//! The state of the snapshots that are being written or installed, and of the slices in which that work is done.

use std::time::Duration;

use logdrive_shard::{LogIndex, Moment, NodeId, Term};

use crate::core::base::erased_machine::Opaque;
use crate::core::base::generation::Generation;
use crate::core::machine::sessions::SavedSessions;
use crate::snapshot::{ReadId, Share, SnapshotHeader, SnapshotId, WriteId};

/// A snapshot that is being written.
pub(super) struct Writing {
    pub(super) slot: u32,
    /// `None` once the state machine has produced all its bytes.
    pub(super) view: Option<Opaque>,
    /// The machine's lowest memory overdraft since the freeze. `None` if the file must be completed whatever memory it takes.
    pub(super) overdraft_permille: Option<u32>,
    /// More bytes will come from a machine on disk.
    pub(super) is_streaming: bool,
    /// A leader froze a state that is ahead of its durable log. Nothing is written until the log has caught up.
    pub(super) awaits_log: bool,
    pub(super) write: WriteId,
    pub(super) index: LogIndex,
    /// The size of the group's log when the state was frozen.
    pub(super) log_bytes: u64,
    /// Bytes that were not yet counted in `log_bytes`.
    pub(super) uncounted_bytes: u64,
    /// Bytes from the state machine. The store has taken those before `from`.
    pub(super) rest: Vec<u8>,
    pub(super) from: usize,
    /// The store has no room at present.
    pub(super) is_stuck: bool,
    /// The store has all its bytes.
    pub(super) is_finished: bool,
}

impl Writing {
    pub(super) fn wants_slice(&self) -> bool {
        !self.is_stuck && !self.is_finished && !self.awaits_log && !self.awaits_stream()
    }

    pub(super) fn awaits_stream(&self) -> bool {
        self.is_streaming && self.from == self.rest.len()
    }
}

/// Who sent a snapshot, and for which group.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) slot: u32,
    pub(super) generation: Generation,
    pub(super) from: NodeId,
    pub(super) leader_term: Term,
}

/// A file that is being received.
#[derive(Clone, Copy, Debug)]
pub(super) struct Incoming {
    pub(super) write: WriteId,
    pub(super) origin: Origin,
}

/// A complete file whose state is being built.
pub(super) struct Install {
    pub(super) origin: Origin,
    pub(super) header: SnapshotHeader,
    pub(super) read: ReadId,
    pub(super) loading: Opaque,
    pub(super) sessions: SavedSessions,
    /// Bytes from the file. The state machine has taken those before `from`.
    pub(super) rest: Vec<u8>,
    pub(super) from: usize,
    pub(super) is_stuck: bool,
    /// The bytes of state that were read from the file.
    pub(super) loaded_bytes: u64,
    /// The whole file was loaded without error.
    pub(super) is_built: bool,
    /// When to retry after the log had no room.
    pub(super) not_before: Moment,
}

impl Install {
    pub(super) fn wants_slice(&self, now: Moment) -> bool {
        self.wants_slice_at().is_some_and(|at| at <= now)
    }

    /// When it can continue; `None` while it waits for the disk.
    pub(super) fn wants_slice_at(&self) -> Option<Moment> {
        (!self.is_stuck).then_some(self.not_before)
    }
}

/// The first pause after a snapshot that could not be loaded.
pub(super) const REFUSE_MIN: Duration = Duration::from_secs(1);
/// The longest backoff.
pub(super) const REFUSE_MAX: Duration = Duration::from_secs(600);

/// A snapshot that could not be loaded. It is refused for a long time, because it would most likely fail again. Other snapshots are
/// accepted after a backoff that doubles.
#[derive(Clone, Copy, Debug)]
pub(super) struct InstallRefusal {
    pub(super) snapshot: SnapshotId,
    pub(super) count: u32,
    pub(super) at: Moment,
    pub(super) until: Moment,
}

impl InstallRefusal {
    pub(super) fn applies_to(&self, snapshot: SnapshotId, now: Moment) -> bool {
        now < self.until || (snapshot == self.snapshot && now.since(self.at) < REFUSE_MAX)
    }
}

/// Reads a clock.
pub(super) type Stopwatch = Box<dyn FnMut() -> Moment>;

/// The schedule of a core's slices.
#[derive(Default)]
pub(super) struct Slices {
    /// The file that had the last slice.
    pub(super) turn: usize,
    /// Without a stopwatch: the earliest time for the next slice.
    pub(super) next: Moment,
    pub(super) timed: Option<SliceTimer>,
}

pub(super) struct SliceTimer {
    pub(super) stopwatch: Stopwatch,
    pub(super) share: Share,
}

/// The result of one step of a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SliceProgress {
    /// This many bytes were processed, and there may be more.
    Done(u64),
    /// There is nothing more to do on this file at present.
    Over,
}
