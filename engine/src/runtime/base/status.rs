//! Status reports of a running node.

use std::time::Duration;

use logdrive_shard::GroupId;

use super::stages::StageReading;
use crate::core::{CoreMetrics, Survey};

/// The connection status of another node.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct PeerStatus {
    /// The node.
    pub node: u32,
    /// Its number of cores, from the last handshake; 0 before the first.
    pub cores: u16,
    /// Connections that are up between its cores and the cores of this node.
    pub links: u32,
    /// Why the last handshake was refused, by either side; cleared by one that succeeds.
    pub refused: Option<String>,
}

/// A node's connection counters since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct RuntimeCounters {
    /// Connections accepted at the peer address.
    pub connections_accepted: u64,
    /// Accepted connections whose handshake failed: unknown callers, refusals and timeouts.
    pub handshakes_failed: u64,
    /// Connections closed because too many handshakes were in progress.
    pub handshakes_over_limit: u64,
    /// Connections closed because the peer sent invalid data.
    pub frames_refused: u64,
    /// Dials that did not produce a link.
    pub dials_failed: u64,
    /// How often frames had to wait for a full socket.
    pub writes_blocked: u64,
    /// How often an overloaded core paused reading from its links.
    pub reads_paused: u64,
    /// How often the watchdog woke an overdue core, which had either parked with work to do or been starved
    /// of CPU. While no core uses glommio, it looks only once a second. A node that was started without glommio has no
    /// watchdog.
    pub executors_roused: u64,
}

/// How much to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    /// Elections, links and disks: no work per group. Surveys are empty.
    Cores,
    /// A survey of all groups as well.
    Groups,
}

/// Measurements of one core.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct CoreReading {
    /// Elections, links and the disk.
    pub metrics: CoreMetrics,
    /// Its groups.
    pub survey: Survey,
    /// The longest that the survey kept the core from other work.
    pub longest_slice: Duration,
    /// The bytes of entries that its log has moved to free their segments. [`CoreStatus::log_write_bytes`](crate::core::CoreStatus::log_write_bytes) includes them.
    pub reclaim_written_bytes: u64,
    /// The bytes that it has written to snapshot files, also for snapshots that it received.
    pub snapshot_written_bytes: u64,
    /// Where the time of requests went.
    #[doc(hidden)]
    pub stages: Box<StageReading>,
}

/// The groups that this node leads, and the groups that include a given other node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LedGroups {
    /// All groups that this node leads.
    pub led: Vec<GroupId>,
    /// Those in which the other node is or will be a member.
    pub with_member: Vec<GroupId>,
    /// All local groups that include the other node, regardless of leader. This may be stale for groups led
    /// elsewhere.
    pub shared: Vec<GroupId>,
}

impl LedGroups {
    /// Merges another core's answer.
    pub(crate) fn add(&mut self, more: LedGroups) {
        for (list, more) in [
            (&mut self.led, more.led),
            (&mut self.with_member, more.with_member),
            (&mut self.shared, more.shared),
        ] {
            list.extend(more);
            list.sort_unstable();
        }
    }
}
