//! The state of syncs and snapshots for a machine on disk.
//!
//! Here a sync of the store takes the place of a snapshot: `GroupSnapshots::index` is the index that a restart is sure to find. Files
//! exist only while a peer needs them, or until the store has loaded them.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{LogIndex, Moment, NodeId, Term};

use crate::api::SnapshotStream;
use crate::base::generation::Generation;
use crate::snapshot::{ReadId, SnapshotHeader, SnapshotMeta, WriteId};

#[derive(Default)]
pub(crate) struct StoreWork {
    /// Groups with commits for the next sync, and when it is due.
    pub(crate) unsynced: BTreeSet<u32>,
    pub(crate) sync_due: Option<Moment>,
    /// A busy core may put that sync off until then, unless something waits for it.
    pub(crate) busy_sync_due: Moment,
    pub(crate) is_sync_awaited: bool,
    /// The end of the log when a sync was last due.
    pub(crate) log_end_bytes: u64,
    /// By slot: the applied index and the bytes of log that the sync in flight covers.
    pub(crate) syncing: Option<BTreeMap<u32, (LogIndex, u64)>>,
    pub(crate) exports: BTreeMap<u32, Export>,
    /// By a number that rises; at most `transfers_max`.
    pub(crate) streams: BTreeMap<u64, Stream>,
    pub(crate) last_stream: u64,
    /// Groups whose last stream did not arrive.
    pub(crate) wants_file: BTreeSet<u32>,
    /// Groups that wait for their turn to export the first snapshot of a new log.
    pub(crate) refoundings: BTreeSet<u32>,
    pub(crate) restores: BTreeMap<u32, Restore>,
    /// How many of the restores have a file open.
    pub(crate) restores_reading: usize,
    /// Groups that may have files, with the index of the latest.
    pub(crate) files: BTreeMap<u32, LogIndex>,
    pub(crate) next_sweep: Moment,
    /// The store's count at the last sweep.
    pub(crate) recoveries_without_room: u64,
    /// Until then, files that may be offered again stay, even if the store lacks room.
    pub(crate) keeps_offers_until: Moment,
    /// The end of the log at which to look for old trailing entries again.
    pub(crate) next_expiry_bytes: u64,
}

/// A snapshot on its way from the store to a file.
pub(crate) enum Export {
    Wanted,
    Freezing(SnapshotMeta),
    /// A job has the stream while it is `None`.
    Writing(WriteId, Option<SnapshotStream>),
}

/// A snapshot on its way from the store to a member.
pub(crate) struct Stream {
    /// The slot and the member.
    pub(crate) of: (u32, NodeId),
    pub(crate) asked_in: (Generation, Term),
    /// Set when the job that freezes the state begins.
    pub(crate) index: Option<LogIndex>,
    /// `None` while a job has it, and after its end.
    pub(crate) file: Option<SnapshotStream>,
    pub(crate) header: Option<SnapshotHeader>,
    /// Those that the member has not acknowledged, by number.
    pub(crate) chunks: BTreeMap<u64, Vec<u8>>,
    pub(crate) next_chunk: u64,
    pub(crate) is_offered: bool,
    pub(crate) has_failed: bool,
}

/// A snapshot on its way from a file to the store.
pub(crate) struct Restore {
    pub(crate) header: SnapshotHeader,
    pub(crate) read: Option<ReadId>,
    pub(crate) sessions: Vec<u8>,
    /// The file was read to its end.
    pub(crate) has_ended: bool,
}
