//! What the catalog records about each node and group.

use std::borrow::Cow;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::account::Replicas;
use crate::keys::{Key, Keys};

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct NodeRecord {
    /// Where clients reach it.
    pub address: String,
    /// Its failure domain, as the node last reported it.
    pub zone: Option<String>,
    /// Its region, likewise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Its share of the replicas, relative to the other nodes. Default: 100.
    pub weight: u16,
    /// It should hold no replicas.
    pub draining: bool,
}

impl Default for NodeRecord {
    fn default() -> NodeRecord {
        NodeRecord { address: String::new(), zone: None, region: None, weight: 100, draining: false }
    }
}

/// A group, as its leader reported it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct GroupRecord {
    /// Its hash slots; possibly none.
    pub slots: Range<u16>,
    /// Ascending.
    pub voters: Vec<u32>,
    /// The members that its configuration marks as copies, ascending. During a move, some may be voters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<u32>,
    /// The leader's term and the index of the configuration. A later report has a higher pair.
    pub version: (u64, u64),
    /// Its keys, in a cluster of key ranges.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<Keys>,
    /// The leader that its configuration names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) preferred_leader: Option<u32>,
    /// A merge can leave its data in place, so its size is no obstacle.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub merges_in_place: bool,
    /// Only under a policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) usage: Option<Usage>,
}

/// What a leader has measured.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Usage {
    pub(crate) leader: u32,
    pub(crate) bytes: u64,
    /// Reads and writes per second.
    pub(crate) load: u64,
    pub(crate) stage: Stage,
    /// Only while the range is too large or too busy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) split_key: Option<Key>,
    /// Likewise, and from feature level 8 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) hindrance: Option<Hindrance>,
}

/// Why a split cannot happen, or may not help.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Hindrance {
    /// The machine has named no key for several intervals.
    NoKey,
    /// The middle of the range keeps moving in one direction, as it does when keys are appended.
    OneEnd,
    /// It is too early to rule that out.
    Watched,
}

/// What the figures of a range are good for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    /// It has just been split or merged, or has a new leader. Its load is a guess, and the policy leaves it alone.
    #[default]
    New,
    Measured,
    /// It has been small and cold for long enough to be merged.
    Quiet,
}

impl GroupRecord {
    /// The length of its long keys.
    pub(crate) fn long_bytes(&self) -> usize {
        let split_key = self.usage.as_ref().and_then(|usage| usage.split_key.as_ref());
        self.keys.as_ref().map_or(0, Keys::long_bytes) + split_key.map_or(0, Key::long_bytes)
    }

    /// Its voters and copies.
    pub fn replicas(&self) -> Replicas {
        let copies = self.members().skip(self.voters.len()).collect();
        Replicas { voters: self.voters.clone(), copies, learners: Vec::new() }
    }

    /// Its keys, or its slots as keys.
    pub(crate) fn range(&self) -> Option<Cow<'_, Keys>> {
        self.keys.as_ref().map(Cow::Borrowed).or_else(|| Keys::of_slots(&self.slots).map(Cow::Owned))
    }

    /// The nodes with a replica.
    pub(crate) fn members(&self) -> impl Iterator<Item = u32> + Clone {
        self.voters.iter().chain(self.copies.iter().filter(|node| !self.voters.contains(node))).copied()
    }

    pub(crate) fn has_range_of(&self, other: &GroupRecord) -> bool {
        self.slots == other.slots && self.keys == other.keys
    }

    /// Whether `upper` begins where this range ends.
    pub(crate) fn adjoins(&self, upper: &GroupRecord) -> bool {
        self.range().zip(upper.range()).is_some_and(|(own, upper)| own.end.as_ref() == Some(&upper.start))
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.usage.as_ref().map_or(0, |usage| usage.bytes)
    }

    /// How much a merge copies at least, if it ends this group.
    pub(crate) fn copied_bytes(&self) -> u64 {
        if self.merges_in_place { 0 } else { self.bytes() }
    }

    pub(crate) fn load(&self) -> u64 {
        self.usage.as_ref().map_or(0, |usage| usage.load)
    }

    pub(crate) fn stage(&self) -> Stage {
        self.usage.as_ref().map_or(Stage::New, |usage| usage.stage)
    }

    /// The node that its load is counted at. A preference counts at once, so that the load is not shifted twice.
    pub(crate) fn leader(&self) -> Option<u32> {
        self.preferred_leader.or(self.usage.as_ref().map(|usage| usage.leader))
    }
}
