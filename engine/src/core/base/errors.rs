//! Why a core fails to open, refuses a request, or has to stop.

use std::time::Duration;

use logdrive_shard::{NodeId, Refused};

use crate::api::{Busy, Error, LimitError};

/// Why a core did not open.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Its settings: a limit with which it could not work.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// Its log.
    #[error(transparent)]
    Log(#[from] logdrive_wal::OpenError),
    /// Its snapshots.
    #[error(transparent)]
    Snapshots(#[from] crate::snapshot::SnapshotOpenError),
    /// The process ended while a snapshot from another node took the place of a group's log, and the log has no room now to write that
    /// down.
    #[error(
        "the log has no room to begin group {group} anew behind its snapshot: {error}. Make room, then start again"
    )]
    NoRoom {
        /// Which group.
        group: u64,
        /// What the log said.
        error: logdrive_wal::AppendError,
    },
}

/// Why a core cannot go on. The process ends with this message; restart is recovery.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fatal {
    /// A write or sync failed.
    #[error(
        "core {core}: the log is poisoned, nothing more is acknowledged: {error}. Look at the disk, then restart this node"
    )]
    LogPoisoned {
        /// Which core.
        core: u16,
        /// What failed.
        error: logdrive_wal::DiskError,
    },
}

/// What a client is advised to wait after [`Error::Busy`].
const RETRY_AFTER: Duration = Duration::from_millis(5);

/// The error for a bound that was hit.
pub(crate) fn busy(why: Busy) -> Error {
    Error::Busy { why, retry_after: RETRY_AFTER }
}

/// What a group's refusal means to a client.
pub(crate) fn refusal_error(refused: Refused) -> Error {
    match refused {
        Refused::NotLeader { leader } => Error::NotLeader { leader },
        Refused::Transferring { .. } => busy(Busy::Transferring),
        Refused::TooMuchUncommitted { .. } => busy(Busy::GroupUncommitted),
        _ => Error::NotLeader { leader: NodeId::NONE },
    }
}
