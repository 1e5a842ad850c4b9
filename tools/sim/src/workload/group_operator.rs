//! The operator who creates, moves, splits and removes groups, at random and just before faults. Requests may go to the wrong node,
//! and are repeated or abandoned whatever their answers were.

use logdrive::api::{Error, GroupOperation};
use logdrive::core::Event as CoreEvent;
use logdrive_shard::{GroupId, Intent, NodeId, Random, Role};

use super::directory::Stage;
use crate::clock::{MILLISECOND, Nanos};
use crate::node::CoreAt;
use crate::observer::{ChangedSlot, CheckResult, ensure};
use crate::ops::ClientOpKind;
use crate::queue::WorldEvent;
use crate::random::{RandomPurpose, chance, stream};
use crate::trace::TraceEvent;
use crate::turn::UNTRACKED_TOKEN;
use crate::world::World;

/// Marks the token of an operation. The other bits hold the number of its request.
const OPERATION: u64 = 1 << 62;
/// The longest pause between two requests.
const PAUSE_MAX: Nanos = 200 * MILLISECOND;
/// About as long as an undisturbed operation takes.
const OPERATION_TAKES: Nanos = 40 * MILLISECOND;
/// With this many live dynamic groups, the operator only moves and removes.
const GROUPS_MAX: usize = 6;

/// Whether a token belongs to an operation on a group.
pub(crate) fn is_operation(token: u64) -> bool {
    token >> 62 == 1
}

/// The operator's state.
pub(crate) struct GroupOperator {
    random: Random,
    requests: Vec<(GroupId, GroupOperation)>,
}

impl GroupOperator {
    pub(crate) fn new(seed: u64) -> GroupOperator {
        GroupOperator { random: stream(seed, RandomPurpose::Clients, 1), requests: Vec::new() }
    }

    fn below(&mut self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }
}

impl World {
    /// Schedules all requests of the fault phase.
    pub(crate) fn start_group_operator(&mut self) {
        let random = &mut self.group_operator.random;
        let mut at = self.now + random.below(PAUSE_MAX);
        while at < self.plan.faults_end() {
            self.queue.put(at, WorldEvent::Operate);
            at += random.below(PAUSE_MAX);
        }
        for fault in &self.faults {
            if chance(random, 2) {
                self.queue.put(fault.at.saturating_sub(random.below(OPERATION_TAKES)), WorldEvent::Operate);
            }
        }
    }

    /// Makes a new request, or repeats an earlier one.
    pub(crate) fn operate(&mut self) {
        let (live, requests) = (self.directory.live(), self.group_operator.requests.len());
        let group = live[self.group_operator.below(live.len())];
        let is_crowded = live.len() >= self.plan.groups as usize + GROUPS_MAX;
        match self.group_operator.below(16) {
            0..3 if requests > 0 => {
                let request = self.group_operator.below(requests);
                self.send_request(request);
            }
            0..5 if !is_crowded => self.request_creation(),
            5..10 if !is_crowded => self.request_split(group),
            0..12 if self.is_dynamic(group) => {
                self.directory[group].is_removal_requested = true;
                self.request(group, GroupOperation::Remove);
            }
            _ => {
                let voters = self.choose_voters();
                self.request(group, GroupOperation::Move { voters });
            }
        }
    }

    fn request_creation(&mut self) {
        let (group, voters) = (self.directory.add(None), self.choose_voters());
        self.founders.push(voters.clone());
        let outsider = self.nodes.iter().map(|node| node.id).find(|node| !voters.contains(node));
        if let Some(outsider) = outsider.filter(|_| chance(&mut self.group_operator.random, 6)) {
            // With one more voter, each majority of the rival overlaps each of the original.
            self.directory[group].is_contested = true;
            self.reach("group ids contested");
            self.request(group, GroupOperation::Create { voters: [&voters[..], &[outsider]].concat() });
        }
        self.request(group, GroupOperation::Create { voters });
    }

    fn request_split(&mut self, group: GroupId) {
        let owned = self.directory[group].owned();
        let key = (owned.start as usize + self.group_operator.below(owned.len())) as u8;
        let child = self.directory.add(Some(group));
        self.founders.push(Vec::new());
        self.request(group, GroupOperation::Split { child, argument: vec![key] });
    }

    fn choose_voters(&mut self) -> Vec<NodeId> {
        let counts = if self.shape.has_small_groups { [1, 1, 2, 3] } else { [3, 3, 3, 4] };
        let count = counts[self.group_operator.below(counts.len())];
        let mut voters: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        while voters.len() > count {
            voters.remove(self.group_operator.below(voters.len()));
        }
        voters
    }

    fn request(&mut self, group: GroupId, operation: GroupOperation) {
        self.group_operator.requests.push((group, operation));
        self.send_request(self.group_operator.requests.len() - 1);
    }

    fn send_request(&mut self, request: usize) {
        let (group, operation) = self.group_operator.requests[request].clone();
        let leader = self.leader_of(group).filter(|_| !chance(&mut self.group_operator.random, 10));
        let node = leader.unwrap_or(self.group_operator.below(self.nodes.len()));
        let (at, _) = self.home(node, group);
        let state = &mut self.cores[at.0];
        let Some(live) = &mut state.live else { return };
        self.trace.record(
            self.now,
            self.nodes[node].id,
            Some(group),
            TraceEvent::Note(format!("{operation:?}")),
        );
        live.core.operate(state.read_clock, live.port, OPERATION | request as u64, group, operation);
        self.wake(at);
    }

    /// Sends requests to leaders that have just appended or committed a cut or a removal.
    pub(crate) fn race_with_intents(&mut self, at: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        if !self.shape.is_dynamic {
            return Ok(());
        }
        for &ChangedSlot { slot, before, now } in changed.iter().filter(|it| it.now.role == Role::Leader) {
            let Some(live) = &self.cores[at.0].live else { break };
            let (port, (membership, index)) = (live.port, live.core.membership(slot));
            if !matches!(membership.intent(), Some(Intent::Split { .. } | Intent::Remove)) {
                continue;
            }
            if before.commit < index && index <= now.commit && chance(&mut self.group_operator.random, 8) {
                let choice = self.group_operator.random.next_u64() as u32;
                self.change(now.id, self.node_of(at), choice);
            }
            if index <= before.last {
                continue;
            }
            for kind in [ClientOpKind::Propose, ClientOpKind::Propose, ClientOpKind::ReadLinearizable] {
                if chance(&mut self.group_operator.random, 2) {
                    self.ask(kind, now.id, self.node_id(at))?;
                }
            }
            if chance(&mut self.group_operator.random, 4) {
                self.input(at, CoreEvent::Snapshot { port, token: UNTRACKED_TOKEN, slot });
            }
        }
        Ok(())
    }

    /// Checks that the answer to an operation is true.
    pub(crate) fn operation_answered(
        &mut self,
        at: CoreAt,
        token: u64,
        result: Result<(), Error>,
    ) -> CheckResult {
        let (group, operation) = self.group_operator.requests[(token & !OPERATION) as usize].clone();
        let (node, text) = (self.node_id(at), format!("{operation:?}: {result:?}"));
        self.trace.record(self.now, node, Some(group), TraceEvent::Note(text.clone()));
        let is_born = |group| self.directory[group].stage >= Stage::Established;
        let (path, is_true) = match (&operation, result) {
            (GroupOperation::Create { .. }, Ok(())) => ("operations: created", is_born(group)),
            (GroupOperation::Split { child, .. }, Ok(())) => ("operations: split", is_born(*child)),
            (GroupOperation::Remove, Ok(())) => {
                let record = &mut self.directory[group];
                record.removed_after_ops.get_or_insert(self.client_history.ops.len() as u64);
                ("operations: removed", record.stage == Stage::Removed)
            }
            (GroupOperation::Move { voters }, Ok(())) => {
                ("operations: moved", self.directory[group].voter_sets.contains(voters))
            }
            (GroupOperation::Split { child, .. }, Err(Error::SplitCancelled { .. })) => {
                ("operations: splits cancelled", self.directory[*child].cut.is_none())
            }
            (_, Err(Error::GroupExists { group, .. } | Error::GroupContested { group })) => {
                ("operations: refused", self.directory[group].is_contested)
            }
            (_, Err(Error::Indeterminate)) => ("operations: indeterminate", true),
            _ => ("operations: refused", true),
        };
        self.reach(path);
        ensure(is_true, "the answer to an operation is true", || text)
            .map_err(|broken| broken.in_group(group).on_node(node))
    }
}
