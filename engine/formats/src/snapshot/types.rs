//! The store's settings, events and other public types.

use logdrive_shard::{GroupId, LogIndex, Term};

use super::error::{ReadFailure, WriteFailure};
use super::names::SnapshotId;

/// A file that is being written or received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub(super) u64);

/// A file that is being read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub(super) u64);

/// Everything in a snapshot except the state itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The group.
    pub group: GroupId,
    /// The group's generation on this node. Each generation has its own stream in the log.
    pub life: u32,
    /// The last entry that the snapshot covers.
    pub index: LogIndex,
    /// That entry's term.
    pub term: Term,
    /// The index of the configuration's entry; 0 for a group's initial configuration.
    pub membership_index: LogIndex,
    /// The configuration at `index`, as [`logdrive_shard::Membership::encode`] writes it.
    pub membership: Vec<u8>,
    /// The encoded session table at `index`.
    pub sessions: Vec<u8>,
}

/// What opening found and did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Opened {
    /// The number of snapshots with a valid header, across all groups.
    pub snapshots: u64,
    /// Files that were being written when the process ended, and are removed.
    pub half_written: Vec<String>,
    /// Partly received files, which are resumed if offered again.
    pub half_received: Vec<String>,
    /// Unusable files. They are kept until a newer snapshot of their group is durable.
    pub damaged: Vec<ReadFailure>,
}

/// Progress of a write, reception or read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreEvent {
    /// The file is durable under its final name. A received file has also been verified.
    Durable {
        /// The write or reception.
        write: WriteId,
        /// The snapshot.
        snapshot: SnapshotId,
    },
    /// The write failed and its temporary file was removed. Nothing else changed.
    WriteFailed {
        /// The write or reception.
        write: WriteId,
        /// The cause.
        failure: WriteFailure,
    },
    /// A write or reception that was full has room again.
    Writable {
        /// The write or reception.
        write: WriteId,
    },
    /// A part is ready for [`super::SnapshotStore::read_part`].
    Readable {
        /// The read.
        read: ReadId,
    },
    /// A verified raw chunk.
    Chunk {
        /// The read.
        read: ReadId,
        /// Its number.
        number: u64,
        /// The whole chunk, including header and padding.
        bytes: Vec<u8>,
    },
    /// The file is unreadable and is no longer offered. The read has ended.
    ReadFailed {
        /// The read.
        read: ReadId,
        /// The snapshot.
        snapshot: SnapshotId,
        /// The cause.
        failure: ReadFailure,
    },
}

/// The next part of a snapshot's content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadPart {
    /// The session table, which comes first and only once.
    Sessions(Vec<u8>),
    /// The next bytes of the state.
    State(Vec<u8>),
    /// The snapshot is complete and intact.
    End,
}

/// The outcome of receiving a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Received {
    /// The chunk was accepted.
    Taken,
    /// The chunk had already arrived.
    Duplicate,
    /// There is no room; retry after [`StoreEvent::Writable`].
    Full,
}

/// The progress of a reception.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The first missing chunk, or the chunk count if none is missing.
    pub next: u64,
    /// The number of chunks received.
    pub here: u64,
    /// The number of chunks in the file.
    pub chunks: u64,
}

/// Counters since the store was opened, and its current usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Bytes written to disk.
    pub written_bytes: u64,
    /// Bytes read from disk.
    pub read_bytes: u64,
    /// Snapshots that became durable.
    pub durable: u64,
    /// Writes and receptions that failed.
    pub failed: u64,
    /// Files removed because newer ones are durable.
    pub removed: u64,
    /// Files found damaged, at open or while they were read.
    pub damaged: u64,
    /// Chunks refused because they were damaged, or belonged to another snapshot or to no file.
    pub chunks_refused: u64,
    /// How often `writes_max`, `receives_max` or `reads_max` was hit.
    pub too_many: u64,
    /// How often a write or reception had no room for more data.
    pub full: u64,
    /// Receptions resumed from an earlier process.
    pub resumed: u64,
    /// Chunks that waited for `snapshot_bytes_per_s`.
    pub paced: u64,
    /// The number of valid snapshots.
    pub files: u64,
    /// The total size of all files.
    pub file_bytes: u64,
}
