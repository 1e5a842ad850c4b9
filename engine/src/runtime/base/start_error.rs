//! Startup errors. Each message says what happened, where, and what to do.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use logdrive_shard::NodeId;
use logdrive_wal::RingError;

use super::cores_error::CoresError;
use super::drive_error::DriveError;
use crate::api::LimitError;
use crate::core::OpenError;
use crate::node::NodeError;

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The settings are invalid.
    #[error("invalid settings: {0}")]
    Settings(#[from] SettingsError),
    /// The limit on locked memory is too low for io_uring, and the options forbid threads.
    #[error(
        "the limit on locked memory (RLIMIT_MEMLOCK) is {limit} bytes, but this node needs {needed}: \
         raise it with `ulimit -l {}`, LimitMEMLOCK= in the systemd unit, or --ulimit memlock= in a \
         container", needed.div_ceil(1024)
    )]
    Memlock {
        /// The soft limit.
        limit: u64,
        /// What the executors of this node register.
        needed: u64,
    },
    /// An executor could not be created.
    #[error("the executor of core {core} did not start: {error}")]
    Executor {
        /// Which core.
        core: u16,
        /// The cause.
        error: io::Error,
    },
    /// The data directory belongs to another node or cluster, or is empty, in use or damaged.
    #[error("the data directory was refused: {0}")]
    Node(Box<NodeError>),
    /// A directory could not be used.
    #[error("{}: {error}", dir.display())]
    Directory {
        /// The directory.
        dir: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A service used glommio on a node that runs without io_uring.
    #[error(
        "a service uses glommio, which needs io_uring, but this node runs without it. Allow io_uring (the log says why it was refused, \
         unless `disk_backend` is `Threads`), or use `CoreClient::spawn`, `sleep` and `socket` instead"
    )]
    NeedsGlommio,
    /// The kernel has no io_uring, or does not let this process use it, and the options forbid threads.
    #[error("core {core}: {error}")]
    IoUring {
        /// Which core.
        core: u16,
        /// What the kernel said, and what to do about it.
        error: RingError,
    },
    /// A core's log directory could not be used, for example because another process holds it.
    #[error("core {core}: {error}")]
    Disk {
        /// Which core.
        core: u16,
        /// Why, and what to do.
        error: RingError,
    },
    /// A core's log or snapshots could not be opened.
    #[error("cannot open {} of core {core} in {}: {error}", match error {
        OpenError::Snapshots(_) => "the snapshots",
        _ => "the log",
    }, dir.display())]
    Log {
        /// Which core.
        core: u16,
        /// Its directory.
        dir: PathBuf,
        /// The cause.
        error: OpenError,
    },
    /// The number of cores could not be changed. The node still starts with the old one.
    #[error(
        "cannot change {} from {found} to {wanted} cores: {error}. The data is unchanged, and the node still starts with \
         cores = {found}", dir.display()
    )]
    Cores {
        /// The data directory.
        dir: PathBuf,
        /// Its number of cores.
        found: u16,
        /// The configured number.
        wanted: u16,
        /// The cause.
        error: Box<CoresError>,
    },
    /// Another drive than the data directory's was refused.
    #[error(transparent)]
    Drive(#[from] DriveError),
    /// Files could not be moved to their drives. The node still starts with the old directories.
    #[error(
        "cannot move parts of {} to other drives: {error}. The data is unchanged, and the node still starts with the old \
         directories", dir.display()
    )]
    Move {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        error: Box<CoresError>,
    },
    /// A change of the number of cores, or of the drives, failed in its last steps. The next start continues it.
    #[error(
        "the change of {} to {cores} cores, or to other drives, is not finished: {error}. Nothing is lost: remove the cause, and \
         start the node again", dir.display()
    )]
    CoresUnfinished {
        /// The data directory.
        dir: PathBuf,
        /// The new number.
        cores: u16,
        /// The cause.
        error: Box<CoresError>,
    },
    /// The peer address could not be bound.
    #[error("cannot listen for peers on {address}: {error}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        error: io::Error,
    },
}

impl StartError {
    /// If a change of the number of cores was refused: the number with which the node still starts.
    pub fn recorded_cores(&self) -> Option<u16> {
        match self {
            StartError::Cores { found, wanted, .. } if found != wanted => Some(*found),
            StartError::Drive(DriveError::CopyMoves { cores, .. }) => *cores,
            StartError::Node(error) => match **error {
                NodeError::CoresChanged { found, .. } => Some(found),
                _ => None,
            },
            _ => None,
        }
    }

    /// Classifies a ring setup failure as a problem with the machine or with the directory.
    pub(crate) fn ring(core: u16, error: RingError) -> StartError {
        match error {
            RingError::Missing { .. } | RingError::Forbidden { .. } | RingError::LockedMemory { .. } => {
                StartError::IoUring { core, error }
            }
            error => StartError::Disk { core, error },
        }
    }
}

impl From<NodeError> for StartError {
    fn from(error: NodeError) -> StartError {
        StartError::Node(Box::new(error))
    }
}

/// What is wrong with the settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SettingsError {
    /// Node ids start at 1.
    #[error("0 is not a node id: ids start at 1")]
    NodeZero,
    /// Cluster ids start at 1.
    #[error("0 is not a cluster id")]
    ClusterZero,
    /// The list of nodes does not contain this node.
    #[error("node {node} is not in the list of nodes")]
    SelfMissing {
        /// This node.
        node: NodeId,
    },
    /// A node is listed twice.
    #[error("node {node} is listed twice")]
    DuplicateNode {
        /// The duplicate id.
        node: NodeId,
    },
    /// More nodes than a group can have voters.
    #[error("{nodes} nodes are listed, but a group can have at most {max} voters")]
    TooManyNodes {
        /// Nodes listed.
        nodes: usize,
        /// The limit.
        max: usize,
    },
    /// No cores.
    #[error("a node needs at least one core")]
    NoCores,
    /// The number of groups is out of range.
    #[error("the number of groups must be between 1 and {max}, not {groups}")]
    Groups {
        /// The configured value.
        groups: u64,
        /// The limit.
        max: u64,
    },
    /// A limit in the core settings is unusable.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// Too few of the CPUs that this process may use are numbered `first` or higher.
    #[error(
        "cannot pin {cores} cores starting at CPU {first}: this process may use {cpus} CPUs, and too few of them have that number or a \
         higher one"
    )]
    Pinning {
        /// First CPU.
        first: usize,
        /// Cores of the node.
        cores: u16,
        /// The number of CPUs in the affinity mask.
        cpus: usize,
    },
}
