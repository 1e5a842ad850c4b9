//! The snapshot state of one group.

use logdrive_shard::{LogIndex, Membership, Moment};

use super::jobs::InstallRefusal;
use crate::ids::PortId;

/// A request that waits for a snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct SnapshotWaiter {
    pub(super) port: PortId,
    pub(super) token: u64,
    /// The applied index when it arrived.
    pub(super) index: LogIndex,
}

/// What is known of one group's snapshots.
#[derive(Debug, Default)]
pub(super) struct GroupSnapshots {
    /// The last index that the newest durable snapshot covers; 0 if there is none.
    pub(super) index: LogIndex,
    /// The file of a newer one was lost, and none has been written since.
    pub(super) has_lost_file: bool,
    /// Its file has just been found, for the requests that wait.
    pub(super) is_probed: bool,
    /// Bytes of its file.
    pub(super) file_bytes: u64,
    /// The index of a snapshot, and the size that the state machine reported for that state.
    pub(super) measured: Option<(LogIndex, u64)>,
    /// The same size for the snapshot being written.
    pub(super) frozen_bytes: u64,
    /// The largest size that was seen since the newest snapshot.
    pub(super) peak_bytes: u64,
    /// When it became durable; 0 if that was before the core opened.
    pub(super) at: Moment,
    /// Approximate bytes of the entries applied after it.
    pub(super) log_bytes: u64,
    /// About how many bytes an entry took between the last two snapshots.
    pub(super) entry_bytes: u64,
    /// The configuration that was applied last, and the index of its entry.
    pub(super) membership_index: LogIndex,
    pub(super) membership: Membership,
    /// The founding configuration, once another has replaced it. A rebuilt state may start from it.
    pub(super) founding: Option<Box<Membership>>,
    /// Waits for its turn.
    pub(super) is_due: bool,
    /// Is being written, or installed.
    pub(super) is_busy: bool,
    /// Is in `Snapshots::uncompacted`.
    pub(super) is_uncompacted: bool,
    /// A snapshot was due during a split.
    pub(super) awaits_split: bool,
    /// The log has asked for old entries, so none are kept for slow followers.
    pub(super) under_pressure: bool,
    /// The requests that wait for a snapshot.
    pub(super) waiters: Vec<SnapshotWaiter>,
    /// Set if the state machine could not load a snapshot from another node.
    pub(super) refusal: Option<Box<InstallRefusal>>,
}
