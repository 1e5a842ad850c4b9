//! What can keep a start from changing the number of cores, or from moving files to other drives.

use std::io;
use std::path::PathBuf;

use logdrive_shard::GroupId;
use logdrive_wal::{AppendError, OpenError, RingError};

use crate::node::NodeError;

/// Why the groups could not be dealt out to another number of cores, or files could not be moved to another drive.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CoresError {
    /// The new logs do not fit beside the old ones.
    #[error(
        "the new logs need {} MiB beside the old ones, but only {} MiB are free: free space, take snapshots to shorten the \
         logs, or lower the size of a segment", needed_bytes.div_ceil(1 << 20), free_bytes >> 20
    )]
    NoSpace {
        /// An estimate.
        needed_bytes: u64,
        /// On the data directory's file system.
        free_bytes: u64,
    },
    /// A drive has no room for what should go there.
    #[error(
        "{} needs {} MiB, but only {} MiB are free: free space there, or name other directories",
        drive.display(), needed_bytes.div_ceil(1 << 20), free_bytes >> 20
    )]
    DriveFull {
        /// The directory.
        drive: PathBuf,
        /// An estimate.
        needed_bytes: u64,
        /// On its file system.
        free_bytes: u64,
    },
    /// The program has opened files that should move.
    #[error("{} is open in this process: call `Engine::move_files` before the state machine opens it", path.display())]
    Open {
        /// One of them.
        path: PathBuf,
    },
    /// A log or a snapshot is damaged.
    #[error(
        "{} is damaged: let the node repair it and take new snapshots first. If the damage stays, replace the node",
        path.display()
    )]
    Damaged {
        /// The log's directory, or the snapshot's file.
        path: PathBuf,
    },
    /// A group has data here, but the logs do not tell which core it belongs on.
    #[error(
        "the logs do not tell how group {group} began, which decides its core: let its other members restore it first"
    )]
    UnknownOrigin {
        /// The group.
        group: GroupId,
    },
    /// A group's log is compacted, but neither a snapshot nor the store has its state.
    #[error("the snapshot of group {group} is missing: let the node take or fetch a new one first")]
    MissingState {
        /// The group.
        group: GroupId,
    },
    /// The node stopped while a replica was moving between two cores.
    #[error(
        "group {group} was moving between two cores: start the node once with its old number of cores first"
    )]
    Moving {
        /// The group.
        group: GroupId,
    },
    /// A core's directory is not part of the data directory's file system.
    #[error(
        "{} is a link or a mount point: move its files into the data directory first. A core's link can stay if the settings name \
         directories for the logs and snapshots", path.display()
    )]
    Elsewhere {
        /// The core's directory.
        path: PathBuf,
    },
    /// A log could not be read or created.
    #[error("{}: {error}", dir.display())]
    Log {
        /// The log's directory.
        dir: PathBuf,
        /// The cause.
        error: OpenError,
    },
    /// A new log refused a record.
    #[error("{}: {error}", dir.display())]
    Write {
        /// The log's directory.
        dir: PathBuf,
        /// The cause.
        error: AppendError,
    },
    /// A log's directory could not be opened.
    #[error(transparent)]
    Disk(RingError),
    /// A file or directory could not be used.
    #[error("{}: {error}", path.display())]
    Io {
        /// Which one.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The state machine on disk failed.
    #[error("the store: {why}")]
    Store {
        /// What it said.
        why: String,
    },
    /// One of the data directory's own files could not be written.
    #[error(transparent)]
    Node(NodeError),
}
