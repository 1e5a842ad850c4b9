//! Why a restore fails.

use std::io;
use std::path::{Path, PathBuf};

use logdrive_shard::GroupId;

use crate::maintenance::archive::ArchiveError;
use crate::node::{LEVEL_MAX, NodeError};
use crate::runtime::base::start_error::StartError;

/// A restore failed. If it had begun to write, the node refuses to start until it is repeated with success.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup is missing or damaged.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The settings, the machine or the data directory cannot be used.
    #[error(transparent)]
    Node(#[from] StartError),
    /// The new cluster has the id of the old one.
    #[error(
        "the backup is of cluster {cluster}, and a restore creates a new cluster: configure a cluster id that \
         was never used, so that the old nodes are refused"
    )]
    SameCluster {
        /// The id.
        cluster: u64,
    },
    /// The number of configured groups differs.
    #[error(
        "the backup has {backup} configured groups, but this node is configured for {configured}: set \
         groups = {backup}"
    )]
    OtherGroups {
        /// The number in the backup.
        backup: u64,
        /// The number in the settings.
        configured: u64,
    },
    /// There are too few nodes for the replicas, or no replicas.
    #[error("cannot put {replicas} replicas of each group on {nodes} nodes: choose 1 to {nodes}")]
    Replicas {
        /// The number that was asked for.
        replicas: usize,
        /// The number of nodes in the settings.
        nodes: usize,
    },
    /// A later build's cluster was backed up.
    #[error(
        "the backup has feature level {level}, but this build supports levels up to {LEVEL_MAX}: use a later build"
    )]
    LaterLevel {
        /// The backup's level.
        level: u16,
    },
    /// An entry exceeds this node's limit.
    #[error(
        "group {group} has an entry of {bytes} bytes, but this node's log takes at most {limit}: raise \
         payload_bytes_max to the old cluster's value"
    )]
    EntryTooLarge {
        /// Its group.
        group: GroupId,
        /// Its size.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// The state does not fit in [`RestoreOptions::memory_bytes`](super::RestoreOptions::memory_bytes). Nothing was written.
    #[error(
        "the snapshots of this node's groups have {bytes} bytes, but it has {memory_bytes} bytes of memory: add \
         memory or nodes, or keep the state on disk"
    )]
    TooLarge {
        /// The size of the snapshots.
        bytes: u64,
        /// The node's memory.
        memory_bytes: u64,
    },
    /// The disk is full, or fails.
    #[error("cannot write {}: {error}. Check the disk and its free space, then repeat the restore", path.display())]
    Write {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
}

impl From<NodeError> for RestoreError {
    fn from(error: NodeError) -> RestoreError {
        RestoreError::Node(error.into())
    }
}

pub(super) fn cannot_write(
    path: &Path,
    error: impl std::error::Error + Send + Sync + 'static,
) -> RestoreError {
    RestoreError::Write { path: path.to_owned(), error: io::Error::other(error) }
}
