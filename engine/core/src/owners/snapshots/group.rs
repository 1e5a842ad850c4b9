//! The snapshot state of one group.

use logdrive_shard::{LogIndex, Membership, Moment};

use super::jobs::InstallRefusal;
use crate::ids::PortId;

/// A request that waits for a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SnapshotWaiter {
    pub(crate) port: PortId,
    pub(crate) token: u64,
    /// The applied index when it arrived.
    pub(crate) index: LogIndex,
}

/// What is known of one group's snapshots.
#[derive(Debug, Default)]
pub(crate) struct GroupSnapshots {
    /// The last index that the newest durable snapshot covers; 0 if there is none.
    pub(crate) index: LogIndex,
    /// The file of a newer one was lost, and none has been written since.
    pub(crate) has_lost_file: bool,
    /// Its file has just been found, for the requests that wait.
    pub(crate) is_probed: bool,
    /// Bytes of its file.
    pub(crate) file_bytes: u64,
    /// The index of a snapshot, and the size that the state machine reported for that state.
    pub(crate) measured: Option<(LogIndex, u64)>,
    /// The same size for the snapshot being written.
    pub(crate) frozen_bytes: u64,
    /// The largest size that was seen since the newest snapshot.
    pub(crate) peak_bytes: u64,
    /// When it became durable; 0 if that was before the core opened.
    pub(crate) at: Moment,
    /// Approximate bytes of the entries applied after it.
    pub(crate) log_bytes: u64,
    /// About how many bytes an entry took between the last two snapshots.
    pub(crate) entry_bytes: u64,
    /// The configuration that was applied last, and the index of its entry.
    pub(crate) membership_index: LogIndex,
    pub(crate) membership: Membership,
    /// The founding configuration, once another has replaced it. A rebuilt state may start from it.
    pub(crate) founding: Option<Box<Membership>>,
    /// Waits for its turn.
    pub(crate) is_due: bool,
    /// Is being written, or installed.
    pub(crate) is_busy: bool,
    /// Is in `Snapshots::uncompacted`.
    pub(crate) is_uncompacted: bool,
    /// A snapshot was due during a split.
    pub(crate) awaits_split: bool,
    /// The log has asked for old entries, so none are kept for slow followers.
    pub(crate) under_pressure: bool,
    /// The requests that wait for a snapshot.
    pub(crate) waiters: Vec<SnapshotWaiter>,
    /// Set if the state machine could not load a snapshot from another node.
    pub(crate) refusal: Option<Box<InstallRefusal>>,
}
