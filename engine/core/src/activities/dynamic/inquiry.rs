//! Asking nodes what they know about a group id, and having them bind it.
//!
//! The question is repeated for as long as some operation needs the answer. A report that an id is used stays true for ever, so late
//! reports do no harm, and all operations on one id can share them.
//!
//! A node's answer comes from the core on which the group belongs, and from any other that already has the id. If one of them stays
//! out of contact, the node is unreachable. On a node that moves replicas between its cores, any of them answers for a bound id.
//! Even a core with a stalled disk can say that an id is used, or which core has it.

use logdrive_shard::{GroupId, Moment, NodeId};

use super::handler::DynamicHandler;
use crate::api::{Error, StateMachine};
use crate::consensus::demand::{configured_core, home_on, link_or_ask};
use crate::consensus::identity::{id_status, is_beside_parent};
use crate::consensus::schedule::{after_elections, poll_dynamic_soon, poll_interval};
use crate::ids::CoreId;
use crate::owners::dynamic::{Dynamic, Inquiry, Question};
use crate::parts::Parts;
use crate::wire::groups::{GroupMessage, GroupOrigin, IdStatus, RoomAnswer, RoomRequest, Stage};

/// How many election timeouts a question waits for a core that is out of contact.
pub(super) const LINK_ELECTIONS: u32 = 2;

/// What is known so far about an id on some nodes.
#[derive(Default)]
pub(super) struct Findings {
    /// The nodes that have bound the id.
    pub(super) used: Vec<(NodeId, GroupOrigin, Stage)>,
    /// A node that has the id on a core where the group does not belong, and so for another group.
    pub(super) other_core: Option<NodeId>,
    /// A node knows no more than that the id's group has ended.
    has_ended: bool,
    pub(super) unable: Vec<NodeId>,
    pub(super) unreachable: Vec<NodeId>,
    /// A node in contact has yet to answer.
    pub(super) is_incomplete: bool,
}

impl Findings {
    /// The furthest stage that any node reports for the group.
    pub(super) fn stage(&self, is_ours: impl Fn(&GroupOrigin) -> bool) -> Option<Stage> {
        let stages = self.used.iter().filter(|used| is_ours(&used.1)).map(|used| used.2);
        stages.chain(self.has_ended.then_some(Stage::Removed)).max()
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

/// A core's answer to a question.
trait Answer: Sized {
    fn latest(inquiry: &Inquiry, at: usize) -> Option<Self>;

    /// Whether it holds whatever the state of the node and its cores.
    fn is_final(&self) -> bool;
}

impl Answer for IdStatus {
    fn latest(inquiry: &Inquiry, at: usize) -> Option<IdStatus> {
        inquiry.reports.get(&at).cloned()
    }

    fn is_final(&self) -> bool {
        matches!(self, IdStatus::Used(..) | IdStatus::Ended)
    }
}

impl Answer for RoomAnswer {
    fn latest(inquiry: &Inquiry, at: usize) -> Option<RoomAnswer> {
        inquiry.room.get(&at).copied()
    }

    fn is_final(&self) -> bool {
        false
    }
}

impl DynamicHandler<'_> {
    /// Asks `nodes` about the id of a group that has or would have this root, and returns their answers so far. With an origin, those that
    /// have the id free bind it.
    pub(super) fn inquire(
        &mut self,
        (group, root): (GroupId, GroupId),
        nodes: &[NodeId],
        bind: Option<&GroupOrigin>,
    ) -> Findings {
        let mut findings = Findings::default();
        for &node in nodes {
            let reports = if node == self.parts.me {
                findings.other_core = self
                    .parts
                    .dynamic
                    .registry
                    .get(group)
                    .filter(|known| {
                        known.core != self.parts.core_id && !self.parts.dynamic.registry.has_moves()
                    })
                    .map(|_| node)
                    .or(findings.other_core);
                vec![self.answer_inquiry(group, bind)]
            } else {
                let question = match bind {
                    Some(origin) => (Question::Bind, GroupMessage::Create(origin.clone())),
                    None => (Question::Status, GroupMessage::Query),
                };
                ask_node(self.parts, (group, root), node, question)
            };
            let used = reports.iter().rev().flatten().max_by_key(|status| match status {
                IdStatus::Used(_, stage) => Some(*stage),
                _ => None,
            });
            match used {
                Some(IdStatus::Used(origin, stage)) => findings.used.push((node, origin.clone(), *stage)),
                _ if reports.contains(&Some(IdStatus::Ended)) => findings.has_ended = true,
                _ if reports.is_empty() => {
                    findings.unreachable.push(node);
                    if is_on_other_core(self.parts, (group, root), node) {
                        findings.other_core.get_or_insert(node);
                    }
                }
                _ if reports.contains(&None) => findings.is_incomplete = true,
                _ if reports.contains(&Some(IdStatus::Unable)) => findings.unable.push(node),
                _ => findings.is_incomplete |= bind.is_some(),
            }
        }
        findings
    }

    pub(super) fn send_report(&mut self, at: usize, group: GroupId, bind: Option<&GroupOrigin>) {
        let status = self.answer_inquiry(group, bind);
        let peers = &mut self.parts.peers;
        let Some(status) = status.filter(|_| peers[at].has_room()) else { return };
        if let Some(known) = self.parts.dynamic.registry.get(group)
            && known.core != self.parts.core_id
            && !self.parts.dynamic.registry.has_moves()
            && peers.demand.cores_of(peers[at].node()).is_some()
        {
            peers[at].send_group_message(group, &GroupMessage::Elsewhere(known.core));
        }
        peers[at].send_group_message(group, &GroupMessage::Report(status));
    }

    pub(super) fn on_elsewhere(&mut self, at: usize, group: GroupId, core: CoreId) {
        let node = self.parts.peers[at].node();
        if let Some(inquiry) = self.parts.dynamic.inquiries.get_mut(&group)
            && self.parts.peers.demand.cores_of(node).is_some_and(|cores| core.0 < cores)
        {
            inquiry.owners.insert(node, core);
        }
    }

    fn answer_inquiry(&mut self, group: GroupId, bind: Option<&GroupOrigin>) -> Option<IdStatus> {
        match (id_status(self.parts, self.rafts, self.machine, group)?, bind) {
            (IdStatus::Free, Some(origin)) if origin.parent.is_some() && !self.machine.supports_splits() => {
                Some(IdStatus::Unable)
            }
            (IdStatus::Free, Some(origin)) if is_beside_parent(self.parts, origin) => {
                self.lifecycle_handler().slot_for(group, origin, true);
                id_status(self.parts, self.rafts, self.machine, group)
            }
            (status, _) => Some(status),
        }
    }
}

/// Whether a peer has named another core than the root's. On the root's core, the id may belong to the very group in question.
fn is_on_other_core(parts: &Parts, (group, root): (GroupId, GroupId), node: NodeId) -> bool {
    let owner = parts.dynamic.inquiries.get(&group).and_then(|inquiry| inquiry.owners.get(&node));
    owner.zip(parts.peers.demand.cores_of(node)).is_some_and(|(owner, cores)| {
        *owner != home_on(&parts.groups, &parts.peers, node, root).unwrap_or(configured_core(root, cores))
    })
}

pub(super) fn ask_for_room(
    parts: &mut Parts,
    group: GroupId,
    node: NodeId,
    request: RoomRequest,
) -> Vec<Option<RoomAnswer>> {
    let question = (Question::Room, GroupMessage::AskRoom(request));
    ask_node(parts, (group, request.root), node, question)
}

/// Asks the cores of a node, and returns their latest answers, with `None` for each that is awaited. An unreachable node has none.
fn ask_node<A: Answer>(
    parts: &mut Parts,
    (group, root): (GroupId, GroupId),
    node: NodeId,
    (question, message): (Question, GroupMessage),
) -> Vec<Option<A>> {
    let (now, interval, peers) = (parts.now, poll_interval(&parts.config), &mut parts.peers);
    let (is_on_demand, due) =
        (peers.demand.cores_of(node).is_some(), after_elections(&parts.config, now, LINK_ELECTIONS));
    let inquiry = parts.dynamic.inquiries.entry(group).or_default();
    inquiry.is_needed = true;
    let mut reports = Vec::new();
    for at in 0..peers.len() {
        let link = &mut peers[at];
        let (question, message) = if link.node() != node {
            continue;
        } else if link.in_contact() {
            inquiry.deadlines.remove(&(node, link.core()));
            reports.push(A::latest(inquiry, at));
            (question, &message)
        } else if is_on_demand && question != Question::Room && link.is_heard(now) {
            match A::latest(inquiry, at) {
                None if now < *inquiry.deadlines.entry((node, link.core())).or_insert(due) => {
                    reports.push(None)
                }
                Some(answer) if answer.is_final() => reports.push(Some(answer)),
                _ => {}
            }
            (Question::Status, &GroupMessage::Query)
        } else {
            continue;
        };
        let ask_at = inquiry.ask_at.entry((at, question)).or_insert(now);
        if *ask_at <= now && link.has_room() {
            *ask_at = now.after(interval);
            link.send_group_message(group, message);
        }
    }
    if !is_on_demand {
        // The question reopens the links to the node's other cores, and one of those may have the id.
        if !reports.is_empty() && peers.iter().any(|link| link.node() == node && link.is_parked()) {
            reports.push(None);
        }
        return reports;
    }
    let Some(via) = peers.iter().position(|link| link.node() == node && link.is_heard(now)) else {
        return reports;
    };
    let owner = inquiry.owners.get(&node).copied().filter(|_| question != Question::Room);
    let mut lacks_core = false;
    for core in [home_on(&parts.groups, peers, node, root), owner].into_iter().flatten() {
        let link = link_or_ask(peers, via, core);
        if link.is_some_and(|at| peers[at].in_contact()) {
            continue;
        }
        lacks_core = true;
        if link.is_none_or(|at| peers[at].is_opening()) {
            let due = peers.demand.deadline(node, core, due);
            if now < *inquiry.deadlines.entry((node, core)).or_insert(due) {
                reports.push(None);
            }
        }
    }
    // The other cores cannot speak for one that is missing.
    reports.retain(|report| !lacks_core || report.as_ref().is_none_or(A::is_final));
    reports
}

/// Drops the inquiries that nothing has needed since the last call.
pub(super) fn end_inquiries(dynamic: &mut Dynamic) {
    dynamic.inquiries.retain(|_, inquiry| std::mem::take(&mut inquiry.is_needed));
}

pub(super) fn on_report(dynamic: &mut Dynamic, now: Moment, at: usize, group: GroupId, status: IdStatus) {
    let Some(inquiry) = dynamic.inquiries.get_mut(&group) else { return };
    if inquiry.reports.insert(at, status.clone()) != Some(status) {
        poll_dynamic_soon(dynamic, now);
    }
}

pub(super) fn on_room_answer(
    dynamic: &mut Dynamic,
    now: Moment,
    at: usize,
    group: GroupId,
    answer: RoomAnswer,
) {
    let Some(inquiry) = dynamic.inquiries.get_mut(&group) else { return };
    if inquiry.room.insert(at, answer) != Some(answer) {
        poll_dynamic_soon(dynamic, now);
    }
}

/// Names the nodes that have left the cluster for good.
pub(crate) fn set_removed_nodes(dynamic: &Dynamic, nodes: Vec<NodeId>) {
    dynamic.registry.set_removed_nodes(nodes);
}
