//! Settings of the engine's cores.

use std::time::Duration;

use logdrive_shard::{Config as ShardConfig, NodeId};

use super::snapshot_files::SnapshotFileSettings;
use crate::{levels, mutant};

/// Presets for the election timeout and heartbeat interval.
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
    /// Sets the election base, election spread and heartbeat interval.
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
    /// The maximum proposal size, up to [`PAYLOAD_BYTES_MAX`]. The log uses the same limit unless
    /// `wal.payload_bytes_max` is set. A lower log limit also caps proposals if this setting has its default
    /// value, and is an error otherwise.
    pub payload_bytes_max: u32,
    /// The maximum number of proposals and reads pending on one core.
    pub requests_max: u32,
    /// The maximum total payload of those requests.
    pub request_bytes_max: u64,
    /// The maximum number of reads pending on one group.
    pub group_reads_max: u32,
    /// The size of a core's entry cache. It uses at most 15 GiB.
    pub cache_bytes_max: u64,
    /// The most bytes in flight to one peer core, over all groups. The window is smaller if the network or the peer's log
    /// is slow. Small appends may exceed it by a quarter, or by 32 KiB.
    pub peer_inflight_bytes_max: u64,
    /// Appends to a peer core are held back once this many bytes are queued for it. Values below 4 KiB are
    /// raised to 4 KiB.
    pub outbox_bytes_max: u64,
    /// Payload bytes applied in one turn.
    pub apply_bytes_per_turn: u64,
    /// The core takes only small writes while more than this many bytes are waiting for the log. It stops earlier if the disk is slow.
    pub log_backlog_bytes_max: u64,
    /// A commit index that no append has carried is sent on its own after this time.
    pub commit_delay: Duration,
    /// Sessions expire after being idle this long, measured by the timestamps in the leader's entries.
    pub session_expiry: Duration,
    /// Move leadership to the preferred node of each group when it is in contact and caught up, and away from a core that is much slower
    /// than its peers.
    pub balance_leaders: bool,
    /// Each node's priority as a leader; unlisted nodes have priority 0. A member delays its campaign by one
    /// election base for each reachable voter with a higher priority (up to three), so it still leads if they
    /// cannot. Leaders are spread over the nodes with the highest priority. Use the same list on all nodes.
    pub priorities: Vec<(NodeId, u8)>,
    /// Snapshots and log compaction.
    pub snapshots: SnapshotSettings,
    /// The disk counts as stalled once a write has been in flight this long. The core then reports itself
    /// unhealthy.
    pub disk_stall: Duration,
}

/// The upper bound for [`CoreSettings::payload_bytes_max`] and `shard.append_bytes_max`: the most that fits
/// in a frame.
pub const PAYLOAD_BYTES_MAX: u32 = 14 << 20;

/// The catalog's record of a range must fit into one entry. It has up to three long bounds, in hexadecimal.
const LONG_BOUNDS_PAYLOAD_BYTES_MIN: u32 = 32 << 10;
/// Below this, liveness messages alone would fill the window to a peer.
const INFLIGHT_BYTES_MIN: u64 = 1 << 10;
/// More than a mostly idle core queues ahead of an append.
const OUTBOX_BYTES_MIN: u64 = 4 << 10;

/// A group's uncommitted entries may use 1/N of the log's entry space.
const UNCOMMITTED_PART: u64 = 8;
/// A group takes a snapshot when its log has grown by 1/N of that space.
const SNAPSHOT_PART: u64 = 4;
/// A group refuses proposals when entries not covered by a snapshot use 1/N of that space.
const GROUP_PART: u64 = 2;

/// Why a limit in the settings is unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LimitError {
    /// The value does not fit in a message.
    #[error(
        "{name} is {value} bytes, which does not fit in a message to another node: {max} is the largest \
         possible value"
    )]
    TooLarge {
        /// The setting.
        name: &'static str,
        /// The configured value.
        value: u64,
        /// The largest value.
        max: u64,
    },
    /// The value is too small to send anything.
    #[error("{name} is {value} bytes, too small to send anything: {min} is the smallest possible value")]
    TooSmall {
        /// The setting.
        name: &'static str,
        /// The configured value.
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
        /// The proposal limit.
        payload: u64,
        /// The log's limit.
        log: u64,
    },
}

impl CoreSettings {
    /// Validates the settings and reconciles the proposal limit with the log's limit.
    ///
    /// # Errors
    /// [`LimitError`] if a limit would prevent all commits or would have no effect.
    #[doc(hidden)]
    pub fn checked(mut self) -> Result<CoreSettings, LimitError> {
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

    /// Whether a range of ordered rows may begin at a key of more than 240 bytes.
    #[doc(hidden)]
    pub fn allows_long_bounds(&self, level: u16) -> bool {
        let payload_bytes_max = self.payload_bytes_max.min(self.wal.payload_bytes_max);
        level >= levels::LONG_BOUNDS && payload_bytes_max >= LONG_BOUNDS_PAYLOAD_BYTES_MIN
    }

    /// Limits each group to a fraction of the core's entry space. A group that cannot commit, or whose
    /// snapshots fail, stops there and leaves the rest to the others.
    #[doc(hidden)]
    pub fn bound_groups(&mut self, entry_bytes_max: u64) {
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

    /// The voters with the highest priority, in their original order.
    #[doc(hidden)]
    pub fn most_wanted(&self, voters: &[NodeId]) -> Vec<NodeId> {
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
    /// A group takes a snapshot after applying this many entries; 0 disables this trigger. Groups are
    /// staggered over the last quarter of the interval. At the default of 10,000, a large group waits longer,
    /// until its log is four times the size of its last snapshot.
    pub every_entries: u64,
    /// The same trigger in log bytes; 0 disables it. A group also takes a snapshot when it has used a quarter
    /// of the log's entry space. There, and at the default of 64 MiB, a large group waits in the same way. If
    /// both triggers are 0, snapshots are taken only on request.
    pub every_bytes: u64,
    /// How many entries covered by a snapshot stay in the log, for followers that are slightly behind.
    pub keep_trailing_entries: u64,
    /// An approximate size limit for those entries, based on the group's average entry size since its
    /// previous snapshot.
    pub keep_trailing_bytes: u64,
    /// How many snapshots a core writes concurrently. While the log is half full, snapshots that are only
    /// waiting for the disk do not count. Nor do small ones that wait for a file that they share.
    pub at_once: u32,
    /// A group refuses proposals while more than this many bytes of its log are not covered by a snapshot.
    /// Capped at half of the log's entry space, unless snapshots are taken only on request. The default of
    /// 256 MiB grows to about five times the size of a large group's last snapshot.
    pub group_log_bytes_max: u64,
    /// The maximum amount of state written or loaded in one uninterrupted piece of work (a "slice").
    pub slice_bytes: u32,
    /// The maximum duration of a slice. Enforcing it needs a real clock; in a simulation, only `slice_bytes`
    /// applies.
    pub slice_time: Duration,
    /// Slices get `slice_time` of each such interval, and up to nine tenths of the time as the log fills. After
    /// a long turn, several run in a row. The effective interval is at least twice `slice_time`. A core that
    /// has been otherwise idle for an interval runs slices four times as long, with only short pauses.
    pub slice_interval: Duration,
    /// Snapshots loaded at the same time when a core opens.
    pub loads_at_once: u32,
    /// How many snapshots a core sends concurrently. Further transfers wait.
    pub transfers_max: u32,
    /// A core's total snapshot send rate. With 0, only the windows limit it.
    pub transfer_bytes_per_s: u64,
    /// The maximum unacknowledged bytes per transfer. It also limits what a receiver buffers when its disk is
    /// slow.
    pub transfer_window_bytes: u32,
    /// The maximum snapshot bytes sent per turn, after all other messages.
    pub transfer_bytes_per_turn: u32,
    /// Snapshot file settings.
    pub files: SnapshotFileSettings,
}

impl SnapshotSettings {
    /// Whether snapshots are taken only on request.
    #[doc(hidden)]
    pub fn are_on_order_only(&self) -> bool {
        self.every_entries == 0 && self.every_bytes == 0
    }
}

impl Default for SnapshotSettings {
    fn default() -> SnapshotSettings {
        SnapshotSettings {
            every_entries: 10_000,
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
