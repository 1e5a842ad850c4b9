//! The replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use logdrive::api::BadSnapshot;
use logdrive::kv::slots::Split;
use logdrive_shard::VOTERS_MAX;
use serde::{Deserialize, Serialize};

use crate::command::{Command, Refusal, Reply, Request, Update};
use crate::operation::{Change, Operation, Outcome, Phase};
use crate::record::{GroupRecord, NodeRecord};
use crate::{CATALOG_GROUPS, to_json};

const MAGIC: [u8; 4] = *b"LDCA";
const VERSION: u32 = 1;
/// How many operations are remembered after they are done, and how many after they have failed.
const HISTORY_MAX: usize = 64;
/// How many accepted requests are recognised when they are repeated.
const REQUESTS_MAX: usize = 64;
const MOVES_DEFAULT: u16 = 4;

/// The nodes, groups and operations of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Catalog {
    /// The number of accepted requests.
    pub revision: u64,
    /// By id.
    pub nodes: BTreeMap<u32, NodeRecord>,
    /// By id, the catalog's own group included.
    pub groups: BTreeMap<u64, GroupRecord>,
    /// Those under way, and the latest that have ended, in the order of their ids.
    pub operations: Vec<Operation>,
    /// An operator has placed the catalog's group. Until then, it follows the voters of group 1.
    pub is_pinned: bool,
    replicas: Option<u8>,
    moves_max: Option<u16>,
    pub(crate) last_group: u64,
    last_operation: u64,
    /// By the revision that they named: the tokens of the latest requests, and the ids of their operations.
    #[serde(default)]
    requests: BTreeMap<u64, (u64, Range<u64>)>,
    /// A late report must not bring these back.
    removed: BTreeSet<u64>,
    /// The removed groups that a recovery has found without a replica. They may have had slots.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) lost: BTreeSet<u64>,
    /// Set by the first update at feature level 6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) queues_splits: bool,
}

impl Catalog {
    /// An empty request that is refused if any other is accepted first. A random `token` tells its repetitions from those others.
    pub fn request(&self, token: u64) -> Request {
        Request { token, revision: self.revision, ..Request::default() }
    }

    /// All groups except the catalog's own.
    pub fn data_groups(&self) -> impl Iterator<Item = (u64, &GroupRecord)> {
        self.groups.range(..CATALOG_GROUPS.start).map(|(id, group)| (*id, group))
    }

    /// The operations that have not ended.
    pub fn under_way(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter().filter(|operation| !operation.has_ended())
    }

    /// The number of voters that a group should have: as last requested, or else what most groups have.
    pub fn replicas(&self) -> u8 {
        let groups_with = |voters: &u8| {
            self.data_groups().filter(|(_, group)| group.voters.len() == usize::from(*voters)).count()
        };
        self.replicas.unwrap_or_else(|| {
            match (1..=VOTERS_MAX as u8).filter(|voters| groups_with(voters) > 0).max_by_key(groups_with) {
                // Two voters survive no failure, so they are what is left of three.
                Some(2) if self.nodes.len() > 2 => 3,
                most => most.unwrap_or(1),
            }
        })
    }

    /// The present phase of an operation. Once it has left the history, the index tells how it ended.
    pub fn phase_of(&self, operation: &Operation) -> Phase {
        match self.operations.binary_search_by_key(&operation.id, |known| known.id) {
            Ok(at) if self.operations[at].change == operation.change => self.operations[at].phase.clone(),
            _ if operation.shows_in(&self.groups) => Phase::Done,
            _ => Phase::Failed("it was called off".to_owned()),
        }
    }

    /// How many moves may run at once, and how many splits.
    pub fn moves_max(&self) -> u16 {
        self.moves_max.unwrap_or(MOVES_DEFAULT)
    }

    /// Applies an encoded [`Command`], and returns the [`Reply`] in JSON.
    pub fn apply(&mut self, payload: &[u8]) -> Vec<u8> {
        to_json(&Command::decode(payload).ok_or(Refusal::Malformed).and_then(|command| self.execute(command)))
    }

    /// Applies a command. On a copy, this previews its effect.
    pub fn execute(&mut self, command: Command) -> Reply {
        let mut started = Vec::new();
        match command {
            Command::Request(request) => started = self.accept(request)?,
            Command::Stop => {
                self.operations.iter_mut().for_each(|operation| operation.cancel("an operator stopped it"))
            }
            Command::Update(update) => self.update(update),
            Command::Restored => self.forget_cluster(),
        }
        self.advance();
        Ok(started)
    }

    /// The bytes of a snapshot, which are also the reply to every query.
    pub fn encode(&self) -> Vec<u8> {
        let json = to_json(self);
        [&MAGIC[..], &VERSION.to_le_bytes(), &crc32c::crc32c(&json).to_le_bytes(), &json].concat()
    }

    /// Reads what [`Catalog::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Result<Catalog, BadSnapshot> {
        let (header, json) =
            bytes.split_first_chunk::<12>().ok_or(BadSnapshot::Truncated { bytes: bytes.len() as u64 })?;
        let [magic, version, crc] = [0, 1, 2].map(|at| u32::from_le_bytes(header.as_chunks().0[at]));
        if magic.to_le_bytes() != MAGIC {
            return Err(BadSnapshot::Malformed { at: 0, what: "the wrong magic", found: magic.into() });
        }
        if version != VERSION {
            return Err(BadSnapshot::Version { found: version, known: VERSION });
        }
        if crc != crc32c::crc32c(json) {
            return Err(BadSnapshot::Digest { expected: crc.into(), found: crc32c::crc32c(json).into() });
        }
        serde_json::from_slice(json).map_err(|error| BadSnapshot::Malformed {
            at: 12,
            what: "invalid JSON in column",
            found: error.column() as u64,
        })
    }

    /// Equal for equal states.
    pub fn digest(&self) -> u64 {
        crc32c::crc32c(&to_json(self)).into()
    }

    /// Whether a report would change the index.
    pub(crate) fn lacks(&self, group: u64, report: &GroupRecord) -> bool {
        let is_behind = |known: &GroupRecord| {
            known.version <= report.version && (known.slots != report.slots || known.voters != report.voters)
        };
        !self.removed.contains(&group) && self.groups.get(&group).is_none_or(is_behind)
    }

    fn accept(&mut self, request: Request) -> Reply {
        let (token, revision) = (request.token, request.revision);
        if revision == self.revision {
            let first = self.last_operation + 1;
            *self = self.clone().with_request(request)?;
            self.requests.insert(revision, (token, first..self.last_operation + 1));
            if self.requests.len() > REQUESTS_MAX {
                self.requests.pop_first();
            }
        }
        let (_, started) = self
            .requests
            .get(&revision)
            .filter(|(known, _)| *known == token)
            .ok_or(Refusal::Outdated { expected: revision, actual: self.revision })?;
        Ok(self.operations.iter().filter(|operation| started.contains(&operation.id)).cloned().collect())
    }

    fn with_request(mut self, request: Request) -> Result<Catalog, Refusal> {
        if request.moves_max == Some(0) || request.weights.values().any(|weight| *weight == 0) {
            return Err(Refusal::Zero);
        }
        if request.replicas.is_some_and(|replicas| !(1..=VOTERS_MAX).contains(&replicas.into())) {
            return Err(Refusal::BadVoters);
        }
        self.revision += 1;
        self.replicas = request.replicas.or(self.replicas);
        self.moves_max = request.moves_max.or(self.moves_max);
        for (node, weight) in request.weights {
            self.nodes.get_mut(&node).ok_or(Refusal::NoSuchNode { node })?.weight = weight;
        }
        for (node, draining) in request.draining {
            self.nodes.get_mut(&node).ok_or(Refusal::NoSuchNode { node })?.draining = draining;
        }
        self.forget(&request.lost_groups, &request.lost_nodes);
        let mut busy = BTreeMap::new();
        for operation in self.under_way() {
            busy.extend(
                operation
                    .change
                    .group()
                    .into_iter()
                    .chain(operation.new_group)
                    .map(|group| (group, operation.id)),
            );
        }
        for change in request.changes {
            if let Some(group) = change.group()
                && let Some(operation) = busy.insert(group, self.last_operation + 1)
            {
                return Err(Refusal::InProgress { group, operation });
            }
            self.begin(change)?;
        }
        Ok(self)
    }

    /// Drops the groups that a recovery has given up, and ends the operations that need them or the lost nodes.
    fn forget(&mut self, groups: &BTreeSet<u64>, nodes: &BTreeSet<u32>) {
        for &group in groups.range(..CATALOG_GROUPS.start) {
            self.groups.remove(&group);
            self.removed.insert(group);
            self.lost.insert(group);
            self.last_group = self.last_group.max(group);
        }
        for operation in self.operations.iter_mut().filter(|operation| !operation.has_ended()) {
            let mut needed = operation.change.group().into_iter().chain(operation.new_group);
            if let Some(group) = needed.find(|group| groups.contains(group)) {
                operation.phase = Phase::Failed(format!("group {group} was lost"));
            } else if let Change::Create { voters } | Change::Move { voters, .. } = &operation.change
                && let Some(node) = voters.iter().find(|node| nodes.contains(node))
            {
                operation.cancel(&format!("node {node} was lost"));
            }
        }
    }

    /// Keeps what does not depend on the nodes. The leaders report the groups again, with their new voters.
    fn forget_cluster(&mut self) {
        self.revision += 1;
        self.nodes.clear();
        self.groups.clear();
        self.requests.clear();
        (self.is_pinned, self.replicas) = (false, None);
        // The slots of a lost group need an owner in the new cluster too.
        self.operations
            .retain(|operation| !operation.has_ended() && matches!(operation.change, Change::Reclaim { .. }));
    }

    fn begin(&mut self, mut change: Change) -> Result<(), Refusal> {
        let before = match change.group() {
            Some(group) => self.groups.get(&group).ok_or(Refusal::NoSuchGroup { group })?.clone(),
            None => GroupRecord::default(),
        };
        let (slots, is_catalog) = (before.slots.clone(), change.group() >= Some(CATALOG_GROUPS.start));
        match change {
            Change::Create { ref mut voters } | Change::Move { ref mut voters, .. } => {
                voters.sort_unstable();
                self.check_voters(voters, &before.voters)?;
            }
            Change::Split { group, .. } if slots.len() < 2 => {
                return Err(Refusal::TooSmall { group, slots: slots.len() as u16 });
            }
            Change::Split { group, at } if Split::new(slots.clone(), at).is_none() => {
                return Err(Refusal::BadSlot { group, at, lowest: slots.start + 1, highest: slots.end - 1 });
            }
            Change::Remove { group } if is_catalog || !slots.is_empty() => {
                return Err(Refusal::Needed { group });
            }
            Change::Reclaim { lost, .. } if !self.lost.contains(&lost) => {
                return Err(Refusal::Needed { group: lost });
            }
            Change::Reclaim { end, .. } if Split::new(slots.start..end, slots.end).is_none() => {
                return Err(Refusal::Malformed);
            }
            Change::Split { .. } | Change::Remove { .. } | Change::Reclaim { .. } => {}
        }
        let new_group =
            matches!(change, Change::Create { .. } | Change::Split { .. } | Change::Reclaim { .. })
                .then_some(self.last_group.saturating_add(1));
        if new_group >= Some(CATALOG_GROUPS.start) {
            return Err(Refusal::OutOfIds);
        }
        self.last_group = new_group.unwrap_or(self.last_group);
        self.last_operation += 1;
        self.is_pinned |= is_catalog;
        let is_queued = matches!(change, Change::Move { .. })
            || (self.queues_splits && matches!(change, Change::Split { .. }));
        let phase = if is_queued { Phase::Queued } else { Phase::Running };
        self.operations.push(Operation { id: self.last_operation, change, new_group, before, phase });
        Ok(())
    }

    fn check_voters(&self, voters: &[u32], before: &[u32]) -> Result<(), Refusal> {
        if !(1..=VOTERS_MAX).contains(&voters.len()) || !voters.is_sorted_by(|a, b| a < b) {
            return Err(Refusal::BadVoters);
        }
        for &node in voters.iter().filter(|node| !before.contains(node)) {
            if self.nodes.get(&node).ok_or(Refusal::NoSuchNode { node })?.draining {
                return Err(Refusal::Draining { node });
            }
        }
        Ok(())
    }

    /// Remembers the number of replicas before a recovery shrinks the groups, so that the next plan restores it. Only a recovery
    /// removes a node that still votes. `queues_splits` stands for feature level 6.
    fn keep_replicas(&mut self, Update { nodes, queues_splits, .. }: &Update) {
        let is_removed = |node: &u32| matches!(nodes.get(node), Some(None));
        let shrinks = |group: &GroupRecord| group.voters.iter().any(is_removed);
        if (self.queues_splits || *queues_splits)
            && nodes.values().any(Option::is_none)
            && self.data_groups().any(|(_, group)| shrinks(group))
        {
            self.replicas = Some(self.replicas());
        }
    }

    fn update(&mut self, update: Update) {
        self.keep_replicas(&update);
        for (node, record) in update.nodes {
            if let Some(NodeRecord { address, zone, .. }) = record {
                let known = self.nodes.entry(node).or_default();
                (known.address, known.zone) = (address, zone);
            } else {
                self.nodes.remove(&node);
            }
        }
        for (group, record) in update.groups {
            if self.lacks(group, &record) {
                self.groups.insert(group, record);
            }
        }
        let indexed = self.groups.range(..CATALOG_GROUPS.start).next_back().map_or(0, |(id, _)| *id);
        self.last_group = self.last_group.max(update.last_group).max(indexed);
        self.queues_splits |= update.queues_splits;
        self.end_indexed_operations();
        for operation in self.operations.iter_mut().filter(|operation| !operation.has_ended()) {
            match (update.outcomes.get(&operation.id), &operation.phase, &operation.change) {
                (Some(Outcome::Refused(reason)), ..)
                | (Some(Outcome::Cancelled), Phase::Cancelling(reason), _) => {
                    operation.phase = Phase::Failed(reason.clone());
                }
                (Some(Outcome::Arrived), ..) => operation.phase = Phase::Done,
                (Some(Outcome::Removed), _, Change::Remove { group }) => {
                    self.groups.remove(group);
                    self.removed.insert(*group);
                    operation.phase = Phase::Done;
                }
                _ => {}
            }
            if let Some(reason) = update.stalled.get(&operation.id) {
                operation.cancel(reason);
            }
            if let Some(reason) = update.abandoned.get(&operation.id).filter(|_| !operation.has_ended()) {
                operation.phase = Phase::Failed(reason.clone());
            }
        }
    }

    /// A cancellation that comes too late takes the group back, so only the group's leader can tell how it ends.
    fn end_indexed_operations(&mut self) {
        for operation in &mut self.operations {
            if matches!(operation.phase, Phase::Queued | Phase::Running) && operation.shows_in(&self.groups) {
                operation.phase = Phase::Done;
            }
        }
    }

    /// Starts as many moves and splits as may run, and trims the history.
    fn advance(&mut self) {
        self.end_indexed_operations();
        for is_of_kind in [Operation::is_move, Operation::is_split] {
            let is_in = |operation: &Operation, phase| is_of_kind(operation) && operation.phase == phase;
            let running = self.operations.iter().filter(|operation| is_in(operation, Phase::Running)).count();
            let room = usize::from(self.moves_max()).saturating_sub(running);
            let queued = self.operations.iter_mut().filter(|operation| is_in(operation, Phase::Queued));
            queued.take(room).for_each(|operation| operation.phase = Phase::Running);
        }
        for is_done in [true, false] {
            let counts =
                |operation: &Operation| operation.has_ended() && (operation.phase == Phase::Done) == is_done;
            let first_kept = self
                .operations
                .iter()
                .filter(|operation| counts(operation))
                .nth_back(HISTORY_MAX - 1)
                .map_or(0, |operation| operation.id);
            self.operations.retain(|operation| operation.id >= first_kept || !counts(operation));
        }
    }
}
