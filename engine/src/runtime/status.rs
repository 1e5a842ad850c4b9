//! Status reports of a running node.

use std::time::Duration;

use logdrive_shard::GroupId;

use crate::core::{CoreMetrics, Survey};

/// How the connections to another node are.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct PeerStatus {
    /// The node.
    pub node: u32,
    /// Cores of that node, as it said in the last handshake; 0 before the first.
    pub cores: u16,
    /// Connections that are up between its cores and the cores of this node.
    pub links: u32,
    /// Why the last handshake was refused, by either side; cleared by one that succeeds.
    pub refused: Option<String>,
}

/// Counts of a node's connections since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct RuntimeCounters {
    /// Connections that came in at the address for peers.
    pub connections_accepted: u64,
    /// Of those, the ones whose handshake did not end in a link: strangers, refusals, timeouts.
    pub handshakes_failed: u64,
    /// Connections closed at once because too many handshakes were under way.
    pub handshakes_over_limit: u64,
    /// Connections closed because the peer sent garbage.
    pub frames_refused: u64,
    /// Dials that did not end in a link.
    pub dials_failed: u64,
    /// Times that a link's socket was full: its frames waited.
    pub writes_blocked: u64,
    /// Times that a core over its bounds kept the links from being read.
    pub reads_paused: u64,
    /// Times that a core was not awake when it was to be, and was woken from outside: it had gone to sleep with work to do, or the
    /// machine did not let it run.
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
}

/// The groups that a node leads, as far as another node is concerned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LedGroups {
    /// All of them.
    pub led: Vec<GroupId>,
    /// Those of which the other node is a member, or will be.
    pub with_member: Vec<GroupId>,
    /// The same of all groups that have a replica here, whoever leads them. Those that others lead may have got rid of it since.
    pub shared: Vec<GroupId>,
}

impl LedGroups {
    /// What another core says as well.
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
