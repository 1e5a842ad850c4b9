//! What each node tells all others. A bulletin describes the present, so missing one does no harm.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

#[cfg(feature = "node")]
use logdrive::core::GroupStatus;
#[cfg(feature = "node")]
use logdrive::kv::slots::{Ownership, initial_slots};
use logdrive_shard::{Intent, Role};
use serde::{Deserialize, Serialize};

use crate::account::Wait;
use crate::doubt::{DoubtOverview, Heritage, Testimony, mark};
use crate::operation::{Operation, Outcome};
#[cfg(feature = "node")]
use crate::options::Options;
use crate::record::{GroupRecord, NodeRecord};
use crate::rule::RuleOverview;
use crate::summary::RangesOverview;

const PREFIX: &[u8] = b"LDCATBU1";

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Bulletin {
    pub(crate) zone: Option<String>,
    /// From feature level 7 on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) region: Option<String>,
    pub(crate) transfer_bytes_per_s: u64,
    /// Roughly how much more the node can hold. Only if that is limited, and the catalog plans by itself or the node has been full.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) room_bytes: Option<u64>,
    /// It has been full lately. Only with a region, and without a policy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) was_full: bool,
    /// Its leader priority. Only under a policy.
    #[serde(skip_serializing_if = "crate::is_zero")]
    pub(crate) priority: u64,
    /// Its replicas store nothing, so it counts as down.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_disk_hung: bool,
    /// It is drained, or unfit to lead. Only under a policy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) refuses_leaders: bool,
    /// The newest catalog group that the node has or has heard of.
    pub(crate) catalog: Option<u64>,
    /// Until then: the highest claim to found one that it yields to. That is a version of group 1, and a round. Builds before 0.1.4 ignore it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) founder: Option<((u64, u64), u8)>,
    /// The groups that it leads. With key ranges, only group 1, the catalog and the groups that are changing.
    pub(crate) leads: BTreeMap<u64, GroupReport>,
    /// By operation of that catalog.
    pub(crate) outcomes: BTreeMap<u64, Outcome>,
    /// By operation of that catalog: why its group has put it off.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) obstacles: BTreeMap<u64, String>,
    /// Only while the catalog is in doubt, and has older rules than these.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) heritage: Option<Heritage>,
    /// Only while the catalog is in doubt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) testimony: Option<Testimony>,
    /// Only from the catalog's leader.
    pub(crate) overview: Option<Overview>,
}

impl Bulletin {
    pub(crate) fn encode(&self) -> Vec<u8> {
        [PREFIX, &crate::to_json(self)].concat()
    }

    /// Leaves out what begins at feature level 6.
    pub(crate) fn for_level_5(mut self) -> Bulletin {
        self.obstacles.clear();
        self.priority = 0;
        self.leads.values_mut().for_each(|report| report.underway = None);
        self.overview.iter_mut().for_each(|overview| overview.stalls.clear());
        self
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Bulletin> {
        serde_json::from_slice(bytes.strip_prefix(PREFIX)?).ok()
    }
}

/// What a leader says about its group.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct GroupReport {
    pub(crate) record: GroupRecord,
    /// The group that was split off where its slots end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) next: Option<u64>,
    /// The configuration is applied, and no change is in progress.
    pub(crate) is_settled: bool,
    /// What its configuration declares, once that is applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) underway: Option<Underway>,
    /// Its machine can merge. Only its own node knows.
    #[serde(skip)]
    pub(crate) merges: bool,
}

/// A change during which a group keeps its voters.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Underway {
    Move { voters: Vec<u32> },
    Split { child: u64 },
}

impl GroupReport {
    /// Its part in a [`Testimony`]. A range that is changing may be on its way to another home.
    pub(crate) fn mark(&self, group: u64) -> u64 {
        if self.is_settled { mark(group, &self.record) } else { 0 }
    }

    /// `None` unless this node leads the group. Read `ownership` after `status`.
    #[cfg(feature = "node")]
    pub fn new(status: &GroupStatus, ownership: Option<Ownership>, options: &Options) -> Option<GroupReport> {
        let (raft, members) = (&status.raft, &status.raft.membership);
        let initial = if options.has_slots { initial_slots(status.id, options.groups) } else { 0..0 };
        let is_applied = status.applied.0 >= raft.membership_index.0.max(1) && !members.is_joint();
        let underway = members.intent().filter(|_| is_applied).and_then(|intent| match intent {
            Intent::Move { voters } => {
                Some(Underway::Move { voters: voters.iter().map(|node| node.0).collect() })
            }
            _ => intent.split().map(|(child, _)| Underway::Split { child: child.0 }),
        });
        let mut copies = Vec::from_iter(members.copies().map(|node| node.0));
        copies.sort_unstable();
        (raft.role == Role::Leader).then(|| GroupReport {
            record: GroupRecord {
                slots: ownership.map_or(initial, Ownership::slots),
                voters: members.voters().iter().map(|node| node.0).collect(),
                copies,
                version: (raft.term.0, raft.membership_index.0),
                preferred_leader: Some(members.preferred_leader())
                    .filter(|node| node.is_some() && members.learning_copies().all(|copy| copy != *node))
                    .map(|node| node.0),
                ..GroupRecord::default()
            },
            next: ownership.and_then(Ownership::next).map(|group| group.0),
            is_settled: is_applied && members.intent().is_none(),
            underway,
            merges: options.has_slots,
        })
    }
}

/// The catalog in brief, as its leader tells every node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Overview {
    /// The catalog's leader.
    pub leader: u32,
    /// The catalog's voters.
    pub voters: Vec<u32>,
    /// The index has all that the groups have reported, and the catalog's group is where it belongs.
    pub is_current: bool,
    /// By id.
    pub nodes: BTreeMap<u32, NodeOverview>,
    /// The slots of the groups that were created or split off. Empty with key ranges.
    pub dynamic_groups: BTreeMap<u64, Range<u16>>,
    /// The number of voters that a group should have.
    pub replicas: u8,
    /// The groups with fewer reachable voters than that. Empty with key ranges.
    pub under_replicated: Vec<u64>,
    /// The groups that are not as they should be, the most urgent first. `None` until the leader has examined them all, and from a leader
    /// before 0.1.4.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits: Option<Vec<Wait>>,
    /// The operations that have begun and not ended.
    pub running: Vec<Operation>,
    /// The number of moves, splits and merges that wait for their turn.
    pub queued: u64,
    /// By group: why its creation, move, split or removal makes no progress. At most 64 are listed.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub stalls: BTreeMap<u64, String>,
    /// The groups that a recovery has found without a replica.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub lost: BTreeSet<u64>,
    /// Up to eight spans of keys or slots that no group has, in words.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unowned: Vec<String>,
    /// An operator has paused the catalog's own planning.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// The ranges by size and load. Only with key ranges or a policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ranges: Option<RangesOverview>,
    /// Set while ranges stay in their regions, because the catalog was rebuilt or recovered and may lack their rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub doubt: Option<DoubtOverview>,
    /// The catalog's revision, if the nodes are to remember its rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) revision: Option<u64>,
    /// The rules, in the order of their spans.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<RuleOverview>,
    /// When this changes, leaders report all their ranges again.
    #[serde(skip_serializing_if = "crate::is_zero")]
    pub(crate) recalls: u64,
}

/// A node and its share of the groups.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct NodeOverview {
    /// Its entry in the catalog.
    #[serde(flatten)]
    pub record: NodeRecord,
    /// Whether the catalog's leader hears it, and its disk does not hang.
    pub is_up: bool,
    /// The number of groups that it votes in, or has a copy of.
    pub replicas: u64,
    /// How many of those are copies.
    #[serde(default, skip_serializing_if = "crate::is_zero")]
    pub copies: u64,
    /// It has no room left.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_full: bool,
    /// The number of groups that it leads.
    pub leaders: u64,
    /// The limit on each core's snapshot traffic; 0 if unlimited or unknown.
    pub transfer_bytes_per_s: u64,
}
