//! The account of a group's replicas, and of what holds them where they are. The planner and the operator's commands share it.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The nodes that have a group's data. Each is in one list, and the lists are ascending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Replicas {
    /// They elect the leader and commit writes.
    pub voters: Vec<u32>,
    /// They serve reads, and stay with the keys through splits, merges and moves.
    pub copies: Vec<u32>,
    /// The other members. They are on their way to a vote, or were added by hand. Only the group's leader knows them.
    pub learners: Vec<u32>,
}

/// The list of [`Replicas`] that a node is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
#[allow(missing_docs, reason = "`Replicas` describes them")]
pub enum ReplicaRole {
    Voter,
    Copy,
    Learner,
}

impl Replicas {
    /// `None` if the node has no replica.
    pub fn role_of(&self, node: u32) -> Option<ReplicaRole> {
        let lists = [&self.voters, &self.copies, &self.learners];
        let at = lists.iter().position(|nodes| nodes.contains(&node))?;
        Some([ReplicaRole::Voter, ReplicaRole::Copy, ReplicaRole::Learner][at])
    }

    /// The same with `new` in the role of `old`. `None` if `old` has none, or if the group would lose a voter or a copy.
    pub fn replaced(mut self, old: u32, new: u32) -> Option<Replicas> {
        self.learners.retain(|node| *node != new);
        let nodes = match self.role_of(old).filter(|_| self.role_of(new).is_none())? {
            ReplicaRole::Voter => &mut self.voters,
            ReplicaRole::Copy => &mut self.copies,
            ReplicaRole::Learner => &mut self.learners,
        };
        nodes.retain(|node| *node != old);
        nodes.insert(nodes.partition_point(|node| *node < new), new);
        Some(self)
    }
}

/// Groups that are not as they should be, all for one reason. Each group counts once, with its most urgent lack.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Wait {
    /// What is missing.
    pub lack: Lack,
    /// What they wait for.
    pub hold: Hold,
    /// How many they are. The catalog's own group counts too.
    pub groups: u64,
    /// Their nodes that are down, removed, draining or full. With [`Hold::NodeDown`] and [`Hold::Outage`], only those that they wait for.
    pub nodes: BTreeSet<u32>,
    /// Up to three of them, in words.
    pub examples: Vec<String>,
}

/// What a group lacks, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Lack {
    /// Too few of its voters are up.
    Voters,
    /// It has a replica on a node that is draining, given up or removed.
    Drain,
    /// It has a replica on a full node.
    Room,
    /// It does not meet its rule.
    Rule,
    /// It is over the policy's limit on bytes.
    Split,
    /// It is over the policy's limit on load.
    Load,
    /// It is changing for any other reason.
    #[serde(other)]
    Balance,
}

/// What keeps a group as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Hold {
    /// A majority of its voters is down.
    NoQuorum,
    /// A node is down, and is not given up yet.
    NodeDown,
    /// So many nodes are down that none is given up.
    Outage,
    /// No node can take the replica.
    NoNode,
    /// The catalog makes this change only on request.
    Command,
    /// The rules are in doubt, so it stays in its regions.
    Doubt,
    /// An operator has paused the planning.
    Paused,
    /// Its machine names no key to split at.
    NoKey,
    /// Its writes go to one end of its keys, so a split would spread no load.
    OneEnd,
    /// Its last operation has failed, and the next follows after a pause.
    Failure,
    /// An operation is at work on it.
    Operation,
    /// Other operations come first, or it is being measured.
    #[serde(other)]
    Turn,
}

impl Hold {
    /// Whether the catalog goes on without an operator, and without a change in the nodes or the data.
    pub fn ends_by_itself(self) -> bool {
        matches!(self, Hold::Failure | Hold::Operation | Hold::Turn)
    }
}

impl Wait {
    pub(crate) const EXAMPLES_MAX: usize = 3;

    /// The entry of this kind in an ordered list. A new one has no groups.
    pub(crate) fn entry(waits: &mut Vec<Wait>, lack: Lack, hold: Hold) -> &mut Wait {
        let at = waits.binary_search_by_key(&(lack, hold), |it| (it.lack, it.hold)).unwrap_or_else(|at| {
            waits.insert(at, Wait { lack, hold, groups: 0, nodes: BTreeSet::new(), examples: Vec::new() });
            at
        });
        &mut waits[at]
    }

    pub(crate) fn add_to(&self, waits: &mut Vec<Wait>) {
        let sum = Wait::entry(waits, self.lack, self.hold);
        sum.groups += self.groups;
        sum.nodes.extend(&self.nodes);
        sum.examples.extend_from_slice(&self.examples);
        sum.examples.truncate(Wait::EXAMPLES_MAX);
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lack = match self.lack {
            Lack::Voters => "with too few reachable voters",
            Lack::Drain => "on a node that is draining or gone",
            Lack::Room => "on a full node",
            Lack::Rule => "against a rule",
            Lack::Split => "over the limit on bytes",
            Lack::Load => "over the limit on load",
            Lack::Balance => "to be changed",
        };
        let hold = match self.hold {
            Hold::NoQuorum => "a majority of the voters is down",
            Hold::NodeDown => "a node is down, and is not given up yet",
            Hold::Outage => "so many nodes are down that none is given up",
            Hold::NoNode => "no node in a fitting region and zone is up, not draining and has room",
            Hold::Command => "the catalog changes that only on request",
            Hold::Doubt => "the rules are not confirmed",
            Hold::Paused => "placement is paused",
            Hold::NoKey => "there is no key to split at",
            Hold::OneEnd => "the writes go to one end of the keys",
            Hold::Failure => "the last attempt has failed, and another follows",
            Hold::Operation => "under way",
            Hold::Turn => "next in turn",
        };
        let noun = if self.groups == 1 { "group" } else { "groups" };
        // The examples come from another node.
        let examples = self.examples.join("; ").replace(char::is_control, "?");
        write!(f, "{} {noun} {lack}: {hold} ({examples})", self.groups)
    }
}
