//! The ranges by size and load, in a form whose length does not depend on their number.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::index::{Ranking, Share};
use crate::keys::Keys;
use crate::operation::Operation;
use crate::state::Catalog;

/// The length of each list.
const LISTED_MAX: usize = 8;

/// The ranges as their leaders last reported them, and what the policy did about them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RangesOverview {
    /// The number of ranges.
    pub count: u64,
    /// Their size, counting one replica of each.
    pub bytes: u64,
    /// Their reads and writes per second.
    pub load: u64,
    /// By node.
    pub nodes: BTreeMap<u32, NodeUsage>,
    /// Up to eight ranges, the largest first.
    pub largest: Vec<RangeOverview>,
    /// Up to eight ranges that have any load, the busiest first.
    pub busiest: Vec<RangeOverview>,
    /// The policy's latest eight operations, the newest first. Each has its [`Operation::reason`].
    pub decisions: Vec<Operation>,
}

/// A node's share of the ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeUsage {
    /// The number of its replicas.
    pub replicas: u64,
    /// How many of them are copies.
    #[serde(skip_serializing_if = "crate::is_zero")]
    pub copies: u64,
    /// The size of all its replicas.
    pub bytes: u64,
    /// The number of groups that it leads.
    pub leaders: u64,
    /// Their reads and writes per second.
    pub load: u64,
}

/// One range. Without a policy, its size, load and leader are not reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RangeOverview {
    /// Its group.
    pub group: u64,
    /// Its keys, in a cluster of key ranges.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<Keys>,
    /// Its hash slots, in a cluster of those.
    pub slots: Range<u16>,
    /// Ascending.
    pub voters: Vec<u32>,
    /// The nodes with a read-only copy, ascending.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<u32>,
    /// The node that its load is counted at.
    pub leader: Option<u32>,
    /// The size of one replica.
    pub bytes: u64,
    /// Reads and writes per second.
    pub load: u64,
}

impl Catalog {
    pub(crate) fn range_overview(&self, group: u64) -> Option<RangeOverview> {
        self.groups.get(&group).map(|record| RangeOverview {
            group,
            keys: record.keys.clone(),
            slots: record.slots.clone(),
            voters: record.voters.clone(),
            copies: record.replicas().copies,
            leader: record.leader(),
            bytes: record.bytes(),
            load: record.load(),
        })
    }

    pub(crate) fn ranges_overview(&self) -> RangesOverview {
        let index = self.index();
        let shares = || index.nodes.iter().filter(|(node, _)| self.nodes.contains_key(node));
        let top = |ranking: fn(&Share) -> &Ranking, least| {
            let tops = shares().flat_map(|(_, share)| ranking(share).groups.iter().rev().take(LISTED_MAX));
            let all: BTreeSet<_> = tops.filter(|(figure, _)| *figure >= least).collect();
            all.into_iter()
                .rev()
                .take(LISTED_MAX)
                .filter_map(|(_, group)| self.range_overview(*group))
                .collect()
        };
        let usage = |Share { bytes, load, copies }: &Share| NodeUsage {
            copies: *copies,
            replicas: bytes.groups.len() as u64,
            bytes: bytes.total,
            leaders: load.groups.len() as u64,
            load: load.total,
        };
        let decided = self.operations.iter().rev().filter(|operation| operation.reason.is_some());
        RangesOverview {
            count: index.starts.len() as u64,
            bytes: index.bytes,
            load: shares().fold(0, |sum, (_, share)| share.load.total.saturating_add(sum)),
            nodes: shares().map(|(node, share)| (*node, usage(share))).collect(),
            largest: top(|share| &share.bytes, 0),
            busiest: top(|share| &share.load, 1),
            decisions: decided.take(LISTED_MAX).cloned().collect(),
        }
    }
}
