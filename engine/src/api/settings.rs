//! Settings of the engine's cores.

use std::time::Duration;

use logdrive_shard::{Config as ShardConfig, LogIndex, NodeId};

use crate::mutant;
use crate::snapshot::SnapshotFileSettings;

/// How a read may be answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadPolicy {
    /// Sees every write acknowledged before it began (ReadIndex, batched).
    Linearizable,
    /// From the leader's state: as fresh as `Linearizable`, and without asking anybody while the leader has a lease, which
    /// rests on clocks that go at nearly the same speed (`clock_drift_permille`). Without one it is confirmed as
    /// `Linearizable` is.
    LeaderLease,
    /// As fresh as `Linearizable`, from this node's state whoever leads: a follower asks its leader for a confirmed index, and
    /// waits until it has applied so far. Not for ever: if it gets no further (it was removed, and not told), the answer is
    /// [`crate::api::Error::NotLeader`].
    Follower,
    /// From this node's state, which may be stale, if it applied `min_index`; answers without a leader too. A client that
    /// asks for the highest index it has seen never sees time go back.
    Local {
        /// What must be applied here; 0 takes any state.
        min_index: LogIndex,
        /// How long to wait for that before the answer is [`crate::api::Error::CommitLagging`].
        max_wait: Duration,
    },
}

/// Named timing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum TimingPreset {
    /// 1 s + random(0, 1 s), heartbeat 100 ms.
    #[default]
    Default,
    /// 150 ms + random(0, 150 ms), heartbeat 30 ms.
    Lan,
    /// 500 ms + random(0, 500 ms), heartbeat 100 ms.
    CrossZone,
    /// 2 s + random(0, 2 s), heartbeat 100 ms.
    Wan,
}

impl TimingPreset {
    /// Sets the three times.
    pub fn apply_to(self, config: &mut ShardConfig) {
        let (base, heartbeat) = match self {
            TimingPreset::Default => (1000, 100),
            TimingPreset::Lan => (150, 30),
            TimingPreset::CrossZone => (500, 100),
            TimingPreset::Wan => (2000, 100),
        };
        config.election_base = Duration::from_millis(base);
        config.election_spread = Duration::from_millis(base);
        config.heartbeat_interval = Duration::from_millis(heartbeat);
    }
}

/// Settings of every core. Every bound has a counter that says when it was hit.
#[derive(Clone, Debug)]
pub struct CoreSettings {
    /// Raft timing and windows.
    pub shard: ShardConfig,
    /// The log.
    pub wal: logdrive_wal::Options,
    /// Largest proposal, bytes: [`PAYLOAD_BYTES_MAX`] at most. The log takes as much, unless `wal.payload_bytes_max` was set: one that is
    /// lower counts for proposals as well if this limit is the default, and contradicts it otherwise.
    pub payload_bytes_max: u32,
    /// Proposals and reads waiting on one core.
    pub requests_max: u32,
    /// Payload bytes of them.
    pub request_bytes_max: u64,
    /// Reads waiting on one group.
    pub group_reads_max: u32,
    /// Entry cache of a core, bytes.
    pub cache_bytes_max: u64,
    /// Payload bytes in flight to one peer core, over all groups.
    pub peer_inflight_bytes_max: u64,
    /// Bytes queued towards one peer core before appends to it are held back; at least 4 KiB count.
    pub outbox_bytes_max: u64,
    /// Payload bytes applied in one turn.
    pub apply_bytes_per_turn: u64,
    /// Bytes waiting for the log above which no input is taken.
    pub log_backlog_bytes_max: u64,
    /// A commit index that no append has carried is sent on its own after this time.
    pub commit_delay: Duration,
    /// Sessions that were not used for so long end, by the time of the log: the leader's entries carry it.
    pub session_expiry: Duration,
    /// Move leadership to the preferred node of each group when it is in contact and caught up.
    pub balance_leaders: bool,
    /// How much each node is wanted as the leader of any group; 0 for those not named. A member campaigns one election base later for
    /// each voter in contact that is wanted more (three at most), and leads all the same when those cannot; leaders are spread
    /// over those that are wanted most. All nodes should have the same.
    pub priorities: Vec<(NodeId, u8)>,
    /// Snapshots, and what of the logs goes with them.
    pub snapshots: SnapshotSettings,
    /// The disk counts as stuck when its oldest write is under way for so long: this core then says it is not alive.
    pub disk_stall: Duration,
}

/// The largest value of [`CoreSettings::payload_bytes_max`] and of `shard.append_bytes_max`: what a frame between two cores has room for.
pub const PAYLOAD_BYTES_MAX: u32 = crate::core::APPEND_BYTES_MAX;

/// Below this the messages by which cores know that they live fill the way to a peer.
const INFLIGHT_BYTES_MIN: u64 = 1 << 10;
/// What is queued before an append, in a core that has little to say, is shorter.
const OUTBOX_BYTES_MIN: u64 = 4 << 10;

/// One group may have this part of what entries may use of a log proposed and not committed.
const UNCOMMITTED_PART: u64 = 8;
/// It takes a snapshot when its log has grown by this part.
const SNAPSHOT_PART: u64 = 4;
/// It takes no proposals when no snapshot stands for this part.
const GROUP_PART: u64 = 2;

/// Why a core cannot work with a limit of its settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LimitError {
    /// No message has room for it.
    #[error(
        "{name} is {value} bytes, which does not fit in a message to another node: {max} is the largest \
         possible value"
    )]
    TooLarge {
        /// The setting.
        name: &'static str,
        /// As set.
        value: u64,
        /// The largest value.
        max: u64,
    },
    /// Nothing could ever be sent.
    #[error("{name} is {value} bytes, too small to send anything: {min} is the smallest possible value")]
    TooSmall {
        /// The setting.
        name: &'static str,
        /// As set.
        value: u64,
        /// The smallest value.
        min: u64,
    },
    /// Two limits contradict each other.
    #[error(
        "payload_bytes_max is {payload} bytes, but wal.payload_bytes_max is only {log}: {log} is the \
         largest possible value unless you raise both"
    )]
    OverLog {
        /// Of proposals.
        payload: u64,
        /// Of the log.
        log: u64,
    },
}

impl CoreSettings {
    /// Settings with which a core can work: the limits of proposals and of the log go together.
    ///
    /// # Errors
    /// [`LimitError`]: a limit with which nothing would ever be committed, or that would not count.
    pub(crate) fn checked(mut self) -> Result<CoreSettings, LimitError> {
        let appends = [
            ("payload_bytes_max", self.payload_bytes_max),
            ("append_bytes_max", self.shard.append_bytes_max),
        ];
        for (name, value) in appends {
            if value > PAYLOAD_BYTES_MAX {
                let (value, max) = (value.into(), PAYLOAD_BYTES_MAX.into());
                return Err(LimitError::TooLarge { name, value, max });
            }
        }
        if self.peer_inflight_bytes_max < INFLIGHT_BYTES_MIN {
            let (name, value) = ("peer_inflight_bytes_max", self.peer_inflight_bytes_max);
            return Err(LimitError::TooSmall { name, value, min: INFLIGHT_BYTES_MIN });
        }
        let (payload, log) = (self.payload_bytes_max, self.wal.payload_bytes_max);
        if payload > log {
            if log == logdrive_wal::Options::default().payload_bytes_max {
                self.wal.payload_bytes_max = payload;
            } else if payload == CoreSettings::default().payload_bytes_max {
                self.payload_bytes_max = log;
            } else {
                return Err(LimitError::OverLog { payload: payload.into(), log: log.into() });
            }
        }
        self.outbox_bytes_max = self.outbox_bytes_max.max(OUTBOX_BYTES_MIN);
        Ok(self)
    }

    /// Bounds each group's log by a part of what all entries of the core may use. A group that cannot commit, or whose snapshots fail, is
    /// refused there, and leaves the rest to the others.
    pub(crate) fn bound_groups(&mut self, entry_bytes_max: u64) {
        if mutant::GROUPS_UNBOUNDED.on() || mutant::PRESSURE_SILENT.on() {
            return;
        }
        let uncommitted = u32::try_from(entry_bytes_max / UNCOMMITTED_PART).unwrap_or(u32::MAX);
        self.shard.uncommitted_bytes_max = self.shard.uncommitted_bytes_max.min(uncommitted);
        let snapshots = &mut self.snapshots;
        if snapshots.are_on_order_only() {
            return;
        }
        let every = if snapshots.every_bytes == 0 { u64::MAX } else { snapshots.every_bytes };
        snapshots.every_bytes = every.min(entry_bytes_max / SNAPSHOT_PART);
        snapshots.group_log_bytes_max = snapshots.group_log_bytes_max.min(entry_bytes_max / GROUP_PART);
    }

    /// Those of the voters that are wanted most as leaders, in their order.
    pub(crate) fn most_wanted(&self, voters: &[NodeId]) -> Vec<NodeId> {
        let priority = |node: &NodeId| {
            self.priorities.iter().find(|(named, _)| named == node).map_or(0, |&(_, priority)| priority)
        };
        let most = voters.iter().map(priority).max();
        voters.iter().copied().filter(|node| Some(priority(node)) == most).collect()
    }
}

impl Default for CoreSettings {
    fn default() -> CoreSettings {
        CoreSettings {
            shard: ShardConfig::default(),
            wal: logdrive_wal::Options::default(),
            payload_bytes_max: 1 << 20,
            requests_max: 65_536,
            request_bytes_max: 64 << 20,
            group_reads_max: 4_096,
            cache_bytes_max: 64 << 20,
            peer_inflight_bytes_max: 32 << 20,
            outbox_bytes_max: 8 << 20,
            apply_bytes_per_turn: 4 << 20,
            log_backlog_bytes_max: 8 << 20,
            commit_delay: Duration::from_millis(5),
            session_expiry: Duration::from_secs(3600),
            balance_leaders: true,
            priorities: Vec::new(),
            snapshots: SnapshotSettings::default(),
            disk_stall: Duration::from_secs(1),
        }
    }
}

/// When snapshots are taken, and how fast.
#[derive(Clone, Debug)]
pub struct SnapshotSettings {
    /// Entries applied since the last one after which a group takes another; 0: they do not count. Groups are spread over the last
    /// quarter of this. At the default of 10,000 a large group waits longer, until its log is twice the size of its last snapshot.
    pub every_entries: u64,
    /// The same in bytes of the log; 0: they do not count. A quarter of what entries may use of the log is enough whatever is set, unless both
    /// are 0: then snapshots are taken on order only.
    pub every_bytes: u64,
    /// Entries that a snapshot stands for and that stay in the log, for followers that are a little behind.
    pub keep_trailing_entries: u64,
    /// About so many bytes of them at most, going by what the group's entries took on average since its snapshot before.
    pub keep_trailing_bytes: u64,
    /// Snapshots that one core writes at the same time. While the log is half full, those that only wait for the disk are not counted.
    pub at_once: u32,
    /// Bytes of entries that no snapshot stands for, above which a group takes no proposals until one does. At most half of what entries may
    /// use of the log, unless snapshots are taken on order only.
    pub group_log_bytes_max: u64,
    /// Bytes of a state that are written, or built from a snapshot, in one go (a "slice"), at most.
    pub slice_bytes: u32,
    /// Time of a core that a slice takes, at most: it ends when that is used, however far it came. Only a runtime with a clock can see
    /// to it; in a simulation slices are bounded by their bytes alone.
    pub slice_time: Duration,
    /// Slices take at most `slice_time` of each such interval of a core; if it is shorter than two of them, of two. A core that has had
    /// nothing else to do for an interval takes slices of four times as long one after the other, with short rests.
    pub slice_interval: Duration,
    /// Snapshots loaded at the same time when a core opens.
    pub loads_at_once: u32,
    /// Snapshots that are sent to other nodes at the same time, for each core. Others wait for their turn.
    pub transfers_max: u32,
    /// Bytes of snapshots that a core sends per second, to all nodes together; 0: no limit but the windows.
    pub transfer_bytes_per_s: u64,
    /// Bytes of one snapshot that are sent and not known to have arrived; also what a receiver holds of one that its disk is too slow
    /// for.
    pub transfer_window_bytes: u32,
    /// Bytes of snapshots that leave in one turn, behind everything else.
    pub transfer_bytes_per_turn: u32,
    /// The files.
    pub files: SnapshotFileSettings,
}

impl SnapshotSettings {
    /// Nothing but an order makes a group take a snapshot.
    pub(crate) fn are_on_order_only(&self) -> bool {
        self.every_entries == 0 && self.every_bytes == 0
    }
}

/// See [`SnapshotSettings::every_entries`].
pub(crate) const EVERY_ENTRIES_DEFAULT: u64 = 10_000;

impl Default for SnapshotSettings {
    fn default() -> SnapshotSettings {
        SnapshotSettings {
            every_entries: EVERY_ENTRIES_DEFAULT,
            every_bytes: 64 << 20,
            keep_trailing_entries: 1_000,
            keep_trailing_bytes: 8 << 20,
            at_once: 2,
            group_log_bytes_max: 256 << 20,
            slice_bytes: 64 << 10,
            slice_time: Duration::from_micros(10),
            slice_interval: Duration::from_micros(50),
            loads_at_once: 4,
            transfers_max: 4,
            transfer_bytes_per_s: 64 << 20,
            transfer_window_bytes: 1 << 20,
            transfer_bytes_per_turn: 256 << 10,
            files: SnapshotFileSettings::default(),
        }
    }
}
