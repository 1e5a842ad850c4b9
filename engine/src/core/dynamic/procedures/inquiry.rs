//! Asking nodes what they know about a group id, and having them bind it.
//!
//! The question is repeated for as long as some operation needs the answer. A report that an id is used stays true for ever, so late
//! reports do no harm, and all operations on one id can share them.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, Intent, LogIndex, Membership, Moment, NodeId, Term};
use logdrive_wal::Disk;

use crate::api::{Error, StateMachine};
use crate::core::base::replica::LocalReplica;
use crate::core::log::record::{decode_origin, decode_state};
use crate::core::machine::split::SEED_TERM;
use crate::core::state::Core;
use crate::mutant;
use crate::node::LEVEL_WITH_LIMITS;
use crate::wire::groups::{GroupMessage, GroupOrigin, IdStatus, RoomAnswer, RoomRequest, Stage};

/// The index of the removal of a group that never had a leader. A real one follows at least a leader's no-op.
const UNBORN: LogIndex = LogIndex(1);

/// The open questions about one id.
#[derive(Default)]
pub(super) struct Inquiry {
    /// When to ask again, by link and by the kind of question.
    ask_at: BTreeMap<(usize, Question), Moment>,
    /// By link.
    reports: BTreeMap<usize, IdStatus>,
    room: BTreeMap<usize, RoomAnswer>,
    is_needed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Question {
    Status,
    Bind,
    Room,
}

/// What is known so far about an id on some nodes.
#[derive(Default)]
pub(super) struct Findings {
    /// The nodes that have bound the id.
    pub(super) used: Vec<(NodeId, GroupOrigin, Stage)>,
    /// This node, if another of its cores has the id.
    other_core: Option<NodeId>,
    pub(super) unable: Vec<NodeId>,
    pub(super) unreachable: Vec<NodeId>,
    /// A node in contact has yet to answer.
    pub(super) is_incomplete: bool,
}

impl Findings {
    /// The furthest stage that any node reports for the group.
    pub(super) fn stage(&self, is_ours: impl Fn(&GroupOrigin) -> bool) -> Option<Stage> {
        self.used.iter().filter(|used| is_ours(&used.1)).map(|used| used.2).max()
    }

    /// Checks that the id belongs to neither another group nor a removed one.
    pub(super) fn check(&self, group: GroupId, is_ours: impl Fn(&GroupOrigin) -> bool) -> Result<(), Error> {
        let other = self.used.iter().find(|used| !is_ours(&used.1) && used.2 != Stage::Removed);
        match other.map(|used| used.0).or(self.other_core) {
            Some(node) => Err(Error::GroupExists { group, node }),
            None if self.stage(|_| true) == Some(Stage::Removed) => Err(Error::GroupRemoved { group }),
            None => Ok(()),
        }
    }

    pub(super) fn check_able(&self) -> Result<(), Error> {
        self.unable.first().map_or(Ok(()), |&node| Err(Error::NodeRefusesGroups { node }))
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Asks `nodes` about an id, and returns their answers so far. With an origin, those that have the id free bind it.
    pub(super) fn inquire(
        &mut self,
        group: GroupId,
        nodes: &[NodeId],
        bind: Option<&GroupOrigin>,
    ) -> Findings {
        let mut findings = Findings::default();
        for &node in nodes {
            let reports = if node == self.parts.me {
                findings.other_core =
                    self.dynamic.registry.get(group).filter(|known| known.core != self.id).map(|_| node);
                vec![self.answer_inquiry(group, bind)]
            } else {
                let question = match bind {
                    Some(origin) => (Question::Bind, GroupMessage::Create(origin.clone())),
                    None => (Question::Status, GroupMessage::Query),
                };
                self.ask_node(group, node, question, |inquiry, at| inquiry.reports.get(&at).cloned())
            };
            let used = reports.iter().flatten().find(|status| matches!(status, IdStatus::Used(..)));
            match used {
                Some(IdStatus::Used(origin, stage)) => findings.used.push((node, origin.clone(), *stage)),
                _ if reports.is_empty() => findings.unreachable.push(node),
                _ if reports.contains(&None) => findings.is_incomplete = true,
                _ if reports.contains(&Some(IdStatus::Unable)) => findings.unable.push(node),
                _ => findings.is_incomplete |= bind.is_some(),
            }
        }
        findings
    }

    pub(super) fn ask_for_room(
        &mut self,
        group: GroupId,
        node: NodeId,
        request: RoomRequest,
    ) -> Vec<Option<RoomAnswer>> {
        let question = (Question::Room, GroupMessage::AskRoom(request));
        self.ask_node(group, node, question, |inquiry, at| inquiry.room.get(&at).copied())
    }

    /// Asks the cores of a node that are in contact, and returns the latest answer of each.
    fn ask_node<A>(
        &mut self,
        group: GroupId,
        node: NodeId,
        (question, message): (Question, GroupMessage),
        answer_of: impl Fn(&Inquiry, usize) -> Option<A>,
    ) -> Vec<Option<A>> {
        let (now, interval) = (self.parts.now, self.poll_interval());
        let inquiry = self.dynamic.inquiries.entry(group).or_default();
        inquiry.is_needed = true;
        let mut reports = Vec::new();
        for at in 0..self.parts.peers.len() {
            let link = &mut self.parts.peers[at];
            if link.node() != node || !link.in_contact() {
                continue;
            }
            let ask_at = inquiry.ask_at.entry((at, question)).or_insert(now);
            if *ask_at <= now && link.has_room() {
                *ask_at = now.after(interval);
                link.send_group_message(group, &message);
            }
            reports.push(answer_of(inquiry, at));
        }
        // The question reopens the links to the node's other cores, and one of those may have the id.
        if !reports.is_empty() && self.parts.peers.iter().any(|link| link.node() == node && link.is_parked())
        {
            reports.push(None);
        }
        reports
    }

    /// Drops the inquiries that nothing has needed since the last call.
    pub(super) fn end_inquiries(&mut self) {
        self.dynamic.inquiries.retain(|_, inquiry| std::mem::take(&mut inquiry.is_needed));
    }

    pub(super) fn send_report(&mut self, at: usize, group: GroupId, bind: Option<&GroupOrigin>) {
        if let Some(status) = self.answer_inquiry(group, bind).filter(|_| self.parts.peers[at].has_room()) {
            self.parts.peers[at].send_group_message(group, &GroupMessage::Report(status));
        }
    }

    pub(super) fn on_report(&mut self, at: usize, group: GroupId, status: IdStatus) {
        let Some(inquiry) = self.dynamic.inquiries.get_mut(&group) else { return };
        if inquiry.reports.insert(at, status.clone()) != Some(status) {
            self.poll_dynamic_soon();
        }
    }

    pub(super) fn on_room_answer(&mut self, at: usize, group: GroupId, answer: RoomAnswer) {
        let Some(inquiry) = self.dynamic.inquiries.get_mut(&group) else { return };
        if inquiry.room.insert(at, answer) != Some(answer) {
            self.poll_dynamic_soon();
        }
    }

    fn answer_inquiry(&mut self, group: GroupId, bind: Option<&GroupOrigin>) -> Option<IdStatus> {
        match (self.id_status(group)?, bind) {
            (IdStatus::Free, Some(origin)) if origin.parent.is_some() && !self.machine.supports_splits() => {
                Some(IdStatus::Unable)
            }
            (IdStatus::Free, Some(origin)) => {
                self.slot_for(group, origin, true);
                self.id_status(group)
            }
            (status, _) => Some(status),
        }
    }

    /// Whether this core's replica ended with the group's removal. A discarded creation does not count: its rival may be alive.
    pub(in crate::core) fn has_committed_removal(&self, group: GroupId) -> bool {
        let groups = &self.parts.groups;
        let replica = groups
            .slot_of(group)
            .map(|slot| groups.replica(slot).clone())
            .or_else(|| Some(decode_state(&groups.table().tombstones().get(&group)?.state)?.2));
        replica.and_then(|replica| replica.retired_by).is_some_and(|by| by.0 > UNBORN && by.1.is_removal())
    }

    /// What this core knows about an id; `None` while its binding is not durable.
    pub(super) fn id_status(&self, group: GroupId) -> Option<IdStatus> {
        let stage_of = |replica: &LocalReplica| match replica.retired_by.as_deref() {
            Some((_, membership)) if membership.is_removal() => Stage::Removed,
            Some(_) => Stage::Established,
            None => Stage::Bound,
        };
        let table = self.parts.groups.table();
        if let Some(slot) = table.slot_of(group) {
            let origin = table
                .origin(slot)
                .filter(|_| !self.dynamic.binding.contains_key(&slot) || mutant::BINDING_TOLD_EARLY.on())?;
            let raft = &self.raft[slot as usize];
            let initial_term = if origin.parent.is_some() { SEED_TERM } else { Term(0) };
            let stage = if raft.committed_membership().1.is_removal() {
                Stage::Removed
            } else if raft.term_at(raft.commit()) > Some(initial_term) {
                Stage::Established
            } else {
                stage_of(self.parts.groups.replica(slot))
            };
            return Some(IdStatus::Used(origin.clone(), stage));
        }
        let tombstone = table.tombstones().get(&group);
        if let Some((origin, state)) = tombstone.and_then(|tombstone| decode_origin(&tombstone.state)) {
            return Some(IdStatus::Used(origin, stage_of(&decode_state(state)?.2)));
        }
        let is_able = self.machine.supports_dynamic_groups()
            && !self.parts.log.is_full()
            && !self.dynamic.has_unknown_losses;
        Some(if is_able { IdStatus::Free } else { IdStatus::Unable })
    }

    /// [`Core::discard_unborn`] here, and on the founders that are connected.
    pub(super) fn discard_unborn_everywhere(&mut self, group: GroupId, origin: &GroupOrigin) {
        self.discard_unborn(group, origin);
        for at in 0..self.parts.peers.len() {
            let link = &mut self.parts.peers[at];
            if origin.founders.contains(&link.node()) {
                link.send_group_message(group, &GroupMessage::Discard(origin.clone()));
            }
        }
    }

    /// Names the nodes that have left the cluster for good. It holds for all cores that share this one's registry.
    pub fn set_removed_nodes(&self, nodes: Vec<NodeId>) {
        self.dynamic.registry.set_removed_nodes(nodes);
    }

    /// Removes a group whose other members have all left the cluster, so that this replica can never commit the removal.
    pub(super) fn remove_if_left_behind(&mut self, slot: u32) -> bool {
        let (raft, me) = (&self.raft[slot as usize], self.parts.me);
        let Some(founding) = self.parts.groups.table().origin(slot).map(GroupOrigin::founding) else {
            return false;
        };
        let known = if raft.membership().is_empty() { &founding } else { raft.membership() };
        let is_left_behind = self.level >= LEVEL_WITH_LIMITS
            && known.voters() != [me]
            && !self.hears(raft.leader())
            && known.members().all(|node| node == me || self.dynamic.registry.is_removed(node));
        if is_left_behind {
            // If the group lives on elsewhere, it has a later configuration, and its replicas ignore this removal.
            let index = raft.committed_membership().0.max(UNBORN).next();
            self.on_removal_reported(slot, (index, founding.with_intent(Some(Intent::Remove))));
        }
        is_left_behind
    }

    /// Whether this is the removal of a replica that the group has left behind, and not of the group.
    pub(in crate::core) fn is_outdated_removal(&self, slot: u32, heard: &(LogIndex, Membership)) -> bool {
        let (index, own) = self.raft[slot as usize].committed_membership();
        heard.1.is_removal() && !own.is_removal() && UNBORN < heard.0 && heard.0 <= index
    }

    /// Removes a group that can never have a leader, and so cannot commit its own removal.
    pub(super) fn discard_unborn(&mut self, group: GroupId, origin: &GroupOrigin) {
        let Some(slot) = self.hosted_slot(group) else { return };
        if self.parts.groups.table().origin(slot) == Some(origin)
            && self.raft[slot as usize].last_index() == LogIndex(0)
        {
            self.on_removal_reported(slot, (UNBORN, origin.founding().with_intent(Some(Intent::Remove))));
        }
    }
}
