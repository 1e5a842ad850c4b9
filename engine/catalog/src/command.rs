//! The entries of the catalog's log, and their replies.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_api::levels;
use logdrive_formats::api::Error;
use serde::{Deserialize, Serialize};

use crate::doubt::CustodyStep;
use crate::operation::{Change, Operation, Outcome};
use crate::record::{GroupRecord, NodeRecord};
use crate::rule::Rule;

/// The start of every entry, ending with the format's version.
pub(crate) const PREFIX: &[u8; 8] = b"LDCATOP1";

/// An entry of the catalog's log.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Command {
    /// Accepted or refused as a whole.
    Request(Request),
    /// Drops the queued moves, splits and merges, and calls off the moves that are still copying.
    Stop,
    /// Proposed by the nodes.
    Update(Update),
    /// The last entry of a restored catalog: pass it as [`RestoreOptions::system_entry`](logdrive::runtime::RestoreOptions::system_entry).
    /// The catalog forgets the old nodes and their operations, and the rules, and indexes the groups again.
    Restored,
    /// The same, but the rules stay: see [`restore_rules`](crate::restore_rules). From feature level 8 on.
    #[doc(hidden)]
    RestoredWithRules,
}

impl Command {
    /// The payload to propose. The reply is a [`Reply`] in JSON.
    pub fn encode(&self) -> Vec<u8> {
        [&PREFIX[..], &crate::to_json(self)].concat()
    }

    /// The payload for a cluster whose level is known. Only this may have long keys.
    pub(crate) fn encode_at(&self, level: u16) -> Result<Vec<u8>, Error> {
        self.check_level(level)?;
        Ok(match self {
            Command::Request(request) if request.unmarked_long_key().is_some() => {
                Command::Request(Request { has_long_keys: true, ..request.clone() }).encode()
            }
            _ => self.encode(),
        })
    }

    /// Fails if a build of a cluster at this level could apply it differently.
    fn check_level(&self, present: u16) -> Result<(), Error> {
        let level = match self {
            Command::Request(request) if request.changes.iter().any(Change::needs_long_bounds) => {
                levels::LONG_BOUNDS
            }
            Command::Request(request) if !request.copies.is_empty() => crate::LEVEL_WITH_PROMPT_REPAIRS,
            Command::Request(request) if request.confirms_rules => levels::KEPT_RULES,
            Command::Request(request) if !request.rules.is_empty() => levels::REGIONS,
            Command::RestoredWithRules => levels::KEPT_RULES,
            Command::Request(request) if request.is_paused.is_some() => levels::HISTORIES,
            Command::Request(request) if request.needs_level_6() => levels::KEY_RANGES,
            _ => 0,
        };
        if present < level { Err(Error::NeedsLevel { level }) } else { Ok(()) }
    }

    pub(crate) fn decode(payload: &[u8]) -> Option<Command> {
        serde_json::from_slice(logdrive_formats::api::split_time(payload).0.strip_prefix(PREFIX)?).ok()
    }
}

/// What an operator asks for. Start from [`Catalog::request`](crate::Catalog::request). Repeating a request is safe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Request {
    pub(crate) token: u64,
    pub(crate) revision: u64,
    /// At most one for each group.
    pub changes: Vec<Change>,
    /// By group that `changes` moves: its copies afterwards. Other groups keep theirs. From feature level 8 on.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub copies: BTreeMap<u64, BTreeSet<u32>>,
    /// New weights, by node.
    pub weights: BTreeMap<u32, u16>,
    /// Whether to keep replicas off a node.
    pub draining: BTreeMap<u32, bool>,
    /// The number of voters that groups should have from now on.
    pub replicas: Option<u8>,
    /// How many moves, how many splits and how many merges may run at once from now on.
    pub moves_max: Option<u16>,
    /// Whether the catalog stops planning by itself from now on: for a policy, and to replace lost nodes. Operations that are under
    /// way go on, and so do those that are requested. From feature level 7 on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_paused: Option<bool>,
    /// Each replaces the earlier rules within its span. The catalog then splits and moves the ranges by itself. From feature level 7 on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<Rule>,
    /// Ends a [doubt](crate::Overview::doubt): the rules hold as they are, and ranges without one may go anywhere. From feature level 8 on.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub confirms_rules: bool,
    /// Groups that have no replica left after a recovery. Nodes stop routing to them. From feature level 6 on.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub lost_groups: BTreeSet<u64>,
    /// Nodes that a recovery has removed. Moves to them are called off. From feature level 6 on.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub lost_nodes: BTreeSet<u32>,
    /// Set by `Command::encode_at`. From feature level 8 on.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_long_keys: bool,
}

impl Request {
    /// The group of a change with a long key, unless `has_long_keys` is set. Builds before feature level 8 log such an entry and refuse it.
    pub(crate) fn unmarked_long_key(&self) -> Option<u64> {
        self.changes.iter().find(|change| !self.has_long_keys && change.needs_long_bounds())?.group()
    }

    /// Whether builds before feature level 6 would apply it differently.
    pub(crate) fn needs_level_6(&self) -> bool {
        let is_new = |change: &Change| {
            matches!(
                change,
                Change::Reclaim { .. }
                    | Change::ReclaimKeys { .. }
                    | Change::SplitAt { .. }
                    | Change::Merge { .. }
            )
        };
        self.changes.iter().any(is_new) || !self.lost_groups.is_empty() || !self.lost_nodes.is_empty()
    }
}

/// What the catalog's leader has learned from the nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Update {
    /// Ids up to this one are taken.
    pub(crate) last_group: u64,
    /// `None` for a node that was removed. Only the address, the zone and the region count.
    pub(crate) nodes: BTreeMap<u32, Option<NodeRecord>>,
    pub(crate) groups: BTreeMap<u64, GroupRecord>,
    pub(crate) outcomes: BTreeMap<u64, Outcome>,
    /// Operations to call off, with the reasons.
    pub(crate) stalled: BTreeMap<u64, String>,
    /// Operations that cannot be called off, and that the catalog stops waiting for. From feature level 6 on.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) abandoned: BTreeMap<u64, String>,
    /// Later splits wait for their turn. From feature level 6 on.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) queues_splits: bool,
    /// The groups have key ranges. This and the rest begin at feature level 6.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_keys: bool,
    /// It comes from the leader of its groups. The reply lists those that it has to report again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_report: bool,
    /// From feature level 8 on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) custody: Option<CustodyStep>,
    /// The ids of removed groups are joined into runs. From feature level 8 on.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) packs_removed: bool,
    /// From here on, a split is done only if its new group begins at its key or slot. From feature level 8 on.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) checks_splits: bool,
    /// What the policy has decided.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) steps: Vec<Step>,
}

/// A decision of the policy. It is skipped if its group has changed since, or is part of another operation.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Step {
    pub(crate) change: Change,
    pub(crate) version: (u64, u64),
    /// See [`Operation::leader`].
    pub(crate) leader: Option<u32>,
    /// See [`Operation::copies`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) copies: Option<Vec<u32>>,
    /// It passes the queue, since the planner has counted the moves itself. From feature level 8 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) starts_now: bool,
    pub(crate) reason: String,
}

/// The operations that a command started, or why it changed nothing.
pub type Reply = Result<Vec<Operation>, Refusal>;

/// Why the catalog refused a command.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Refusal {
    #[error(
        "another operator came first: the catalog is at revision {actual}, not {expected}; check the cluster and try again"
    )]
    Outdated { expected: u64, actual: u64 },
    #[error("group {group} is already part of operation {operation}: wait until that has ended")]
    InProgress { group: u64, operation: u64 },
    #[error("the catalog has no group {group}: check the id")]
    NoSuchGroup { group: u64 },
    #[error("the catalog has no node {node}: add the node first")]
    NoSuchNode { node: u32 },
    #[error("node {node} is being drained of its replicas: choose another, or undo that")]
    Draining { node: u32 },
    #[error("a group needs 1 to 9 voters, all different")]
    BadVoters,
    #[error("weights and the number of moves at once must be at least 1")]
    Zero,
    #[error("group {group} is too small to split: it needs two hash slots and has {slots}")]
    TooSmall { group: u64, slots: u16 },
    #[error("group {group} cannot be split at slot {at}: choose a slot from {lowest} to {highest}")]
    BadSlot { group: u64, at: u16, lowest: u16, highest: u16 },
    #[error(
        "group {group} holds hash slots, keys or the catalog: move it, or merge it into its lower neighbour"
    )]
    Needed { group: u64 },
    #[error("no group ids are left: use the existing groups")]
    OutOfIds,
    #[error("not a catalog command of a known version")]
    Malformed,
    #[error(
        "group {group} cannot be split at that key: choose one in its range, after the first, of at most 240 bytes (4 KiB for ordered rows)"
    )]
    BadKey { group: u64 },
    #[error("group {upper} does not begin where group {group} ends: only neighbours can be merged")]
    NotNeighbours { group: u64, upper: u64 },
    #[error(
        "group {group} has {bytes} bytes, and a merge can take over at most 16 MiB: delete data, or split it first"
    )]
    TooLarge { group: u64, bytes: u64 },
    #[error("the rule is invalid: {why}")]
    BadRule { why: String },
    #[error("no node has reported the region {region:?}: set `region` in the nodes' files, and start them")]
    NoSuchRegion { region: String },
    #[error("a rule begins or ends between groups {group} and {upper}: give both one rule first")]
    AcrossRules { group: u64, upper: u64 },
    #[error(
        "groups {group} and {upper} are in different regions, and the rules are in doubt: set or confirm those first"
    )]
    AcrossHomes { group: u64, upper: u64 },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_key_is_marked_only_at_a_known_level_8() {
        let changes = vec![Change::SplitAt { group: 1, key: [b'k'; 241][..].into() }];
        let request = Request { changes, ..Request::default() };
        let marked = Command::Request(Request { has_long_keys: true, ..request.clone() });
        let command = Command::Request(request);
        assert_eq!(Command::decode(&command.encode()).as_ref(), Some(&command));
        assert_eq!(command.encode_at(7), Err(Error::NeedsLevel { level: 8 }));
        assert_eq!(command.encode_at(8), Ok(marked.encode()));
    }

    #[test]
    fn released_reclaim_from_a_long_key_needs_no_mark() {
        let reclaim = Change::ReclaimKeys { group: 1, from: [b'k'; 250][..].into(), lost: 2, next: None };
        let command = Command::Request(Request { changes: vec![reclaim], ..Request::default() });
        assert_eq!(command.encode_at(7), Ok(command.encode()));
    }
}
