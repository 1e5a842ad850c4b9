//! Data directory errors. Each message says what happened, where, and what to do.

use std::io;
use std::path::PathBuf;

use logdrive_shard::NodeId;
use logdrive_wal::DiskError;

/// Why a data directory cannot be used. Nothing was changed in it, unless the disk failed in the middle of a change.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The disk failed.
    #[error("{dir}: {error}. {}", match error.is_out_of_space() {
        true => "The file system is full, and this node has not reserved space yet: free 1 MiB and restart. After \
         that, the node can start even on a full disk",
        false => "Check the disk, then restart",
    })]
    Disk {
        /// The directory.
        dir: String,
        /// What failed.
        error: DiskError,
    },
    /// The directory is empty, and bootstrap was not requested.
    #[error(
        "{dir} is empty: a node that has run before must not start without its data. Check the path and the \
         mount, or replace the node. Only if this is its first start, start it with bootstrap"
    )]
    NotBootstrapped {
        /// The directory.
        dir: String,
    },
    /// The directory holds unrelated files, or its identity file is lost.
    #[error(
        "{dir} contains `{found}` but no node identity: put the file `identity` back if this was a node's \
         directory, or else choose an empty one"
    )]
    NotANode {
        /// The directory.
        dir: String,
        /// The first thing found.
        found: String,
    },
    /// A restore into the directory was interrupted, or failed.
    #[error("the restore into {dir} has not finished: repeat it, or empty the directory")]
    RestoreUnfinished {
        /// The directory.
        dir: String,
    },
    /// A restore found data in the directory.
    #[error("{dir} contains {found}, and a restore never overwrites data: choose an empty directory")]
    NotEmpty {
        /// The directory.
        dir: String,
        /// The first thing found.
        found: String,
    },
    /// The directory belongs to another cluster.
    #[error(
        "{dir} belongs to cluster {found}, but this node is configured for cluster {expected}: correct \
         the cluster id or the directory in the configuration"
    )]
    ForeignCluster {
        /// The directory.
        dir: String,
        /// Its cluster.
        found: u64,
        /// The configured one.
        expected: u64,
    },
    /// The directory belongs to another node.
    #[error(
        "{dir} belongs to node {found}, but this node is configured as node {expected}: correct the node \
         id or the directory in the configuration"
    )]
    OtherNode {
        /// The directory.
        dir: String,
        /// Its node.
        found: NodeId,
        /// The configured one.
        expected: NodeId,
    },
    /// The directory belongs to another program, or needs a later version of this one.
    #[error("{dir} {mismatch}")]
    OtherProgram {
        /// The directory.
        dir: String,
        /// What differs.
        mismatch: crate::wire::program::Mismatch,
    },
    /// The number of cores changed, below feature level 6.
    #[error(
        "{dir} was created for {found} cores and cannot be opened with {expected}: changing that needs feature \
         level 6. Set cores = {found}, upgrade the cluster, and then try again"
    )]
    CoresChanged {
        /// The directory.
        dir: String,
        /// The number of cores it was created for.
        found: u16,
        /// Cores configured.
        expected: u16,
    },
    /// The number of groups changed.
    #[error(
        "{dir} was created for {found} groups and cannot be opened with {expected}: the number of groups \
         is fixed when the cluster is created. Set groups = {found}"
    )]
    GroupsChanged {
        /// The directory.
        dir: String,
        /// The number of groups it was created for.
        found: u64,
        /// Groups configured.
        expected: u64,
    },
    /// A file has a newer format version.
    #[error(
        "{dir}/{file} has format version {found}, but this build reads up to {supported}: run the version \
         that wrote it, or a newer one"
    )]
    Version {
        /// The directory.
        dir: String,
        /// The file.
        file: &'static str,
        /// Its version.
        found: u16,
        /// The highest that this build supports.
        supported: u16,
    },
    /// A newer build upgraded the cluster.
    #[error(
        "{dir} belongs to a cluster at level {found}, but this build supports levels up to {supported}: \
         run the same version as the other nodes"
    )]
    LaterLevel {
        /// The directory.
        dir: String,
        /// The cluster's level.
        found: u16,
        /// The highest that this build supports.
        supported: u16,
    },
    /// A file is missing or damaged.
    #[error("{dir}/{file} is damaged ({what}): restore this file, or rejoin as a new member with a new id")]
    Damaged {
        /// The directory.
        dir: String,
        /// The file.
        file: &'static str,
        /// What is wrong with it.
        what: &'static str,
    },
    /// Another process is using the directory.
    #[error("{} is in use by another process: stop it first, or choose another directory", dir.display())]
    Locked {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory could not be created, opened or locked.
    #[error("{doing} {}: {error}. Check the path and its permissions", dir.display())]
    Io {
        /// What was tried.
        doing: &'static str,
        /// The directory.
        dir: PathBuf,
        /// How it failed.
        error: io::Error,
    },
}
