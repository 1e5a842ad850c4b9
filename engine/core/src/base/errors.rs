//! Why a core fails to open, refuses a request, or has to stop.

use std::time::Duration;

use logdrive_shard::{NodeId, Refused};

use crate::api::{Busy, Error, LimitError};

/// Why a core did not open.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A limit in the settings is unusable.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// The log could not be opened.
    #[error(transparent)]
    Log(#[from] logdrive_wal::OpenError),
    /// The snapshots could not be opened.
    #[error(transparent)]
    Snapshots(#[from] crate::snapshot::SnapshotOpenError),
    /// The process ended while installing a snapshot from another node, and the log now has no room to complete the installation.
    #[error(
        "the log has no room to restart group {group} after its snapshot: {error}. Make room, then start again"
    )]
    NoRoom {
        /// The group.
        group: u64,
        /// The log's error.
        error: logdrive_wal::AppendError,
    },
    /// The store of a machine on disk cannot be read, or does not belong to this log.
    #[error("the state machine's store cannot be used with it: {why}")]
    Store {
        /// The store's error, or what does not match.
        why: String,
    },
    /// The core has a dynamic group, and the state machine does not support those.
    #[error(
        "group {group} was created at run time, which this state machine does not support: run the program that created it"
    )]
    DynamicGroup {
        /// The group.
        group: u64,
    },
}

/// Why a core cannot continue. The process exits with this message, and recovers when it is restarted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fatal {
    /// A write or sync failed.
    #[error(
        "core {core}: the log is poisoned, nothing more is acknowledged: {error}. Look at the disk, then restart this node"
    )]
    LogPoisoned {
        /// The core.
        core: u16,
        /// What failed.
        error: logdrive_wal::DiskError,
    },
    /// Shutdown gave up waiting for a core. Ending the process now is as safe as a crash.
    #[error(
        "core {core} did not stop in time: its thread is blocked. Look at the disk and the state machine"
    )]
    CoreStuck {
        /// The core.
        core: u16,
    },
    /// A call of a machine on disk did not return during shutdown. The logs are closed, and have every acknowledged write.
    #[error(
        "the store did not stop in time: a call is blocked. Look at its disk; the next start applies the latest entries again"
    )]
    StoreStuck,
    /// A file or directory that the node writes to has disappeared under it.
    #[error("{} was {how} while the node was running, so nothing more is acknowledged. {}", path.display(), match is_put_back {
        true => "The log has been written again from its open files: find the cause, then restart this node",
        false => "Put it back and restart, or replace this node",
    })]
    #[non_exhaustive]
    FileLost {
        /// The first that was missed.
        path: std::path::PathBuf,
        /// What happened to it.
        how: String,
        /// The log is whole again, so a restart is enough.
        is_put_back: bool,
    },
}

#[doc(hidden)]
impl Fatal {
    #[inline]
    pub fn file_lost(path: std::path::PathBuf, how: String, is_put_back: bool) -> Fatal {
        Fatal::FileLost { path, how, is_put_back }
    }
}

/// How long a client should wait after [`Error::Busy`].
const RETRY_AFTER: Duration = Duration::from_millis(5);

/// The error for a limit that was reached.
pub(crate) fn busy(why: Busy) -> Error {
    Error::Busy { why, retry_after: RETRY_AFTER }
}

/// Converts a refusal into the error for the client.
pub(crate) fn refusal_error(refused: Refused) -> Error {
    match refused {
        Refused::NotLeader { leader } => Error::NotLeader { leader },
        Refused::Transferring { .. } => busy(Busy::Transferring),
        Refused::TooMuchUncommitted { .. } => busy(Busy::GroupUncommitted),
        _ => Error::NotLeader { leader: NodeId::NONE },
    }
}
