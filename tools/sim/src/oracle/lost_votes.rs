//! A member that may have lost its term and vote acknowledges nothing until every node it might have voted
//! for has reported its term. That includes every voter named in any report.

use std::collections::{BTreeMap, BTreeSet};

use logdrive::core::Slot;
use logdrive::wire::{FrameView, ReplicaNews};
use logdrive_shard::{GroupId, Membership, NodeId, Term};

use super::promises::acknowledged;
use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::cluster::connection::parse_own_frame;
use crate::cluster::node::CoreAt;
use crate::world::state::{Observer, World};

/// The term reports that such a member has received.
#[derive(Clone, Debug, Default)]
struct TermReports {
    reported: BTreeSet<NodeId>,
    named: BTreeSet<NodeId>,
}

impl TermReports {
    fn take(&mut self, from: NodeId, voters: &[NodeId]) {
        self.reported.insert(from);
        self.named.extend(voters);
    }

    /// Checks that the member may participate again.
    fn settles(&self, me: NodeId) -> CheckResult {
        let missing: Vec<NodeId> =
            self.named.difference(&self.reported).copied().filter(|&node| node != me).collect();
        ensure(missing.is_empty(), "a member that lost its vote hears from every voter", || {
            format!("{missing:?} did not report; {self:?}")
        })
    }
}

/// Checks members that may have lost their vote.
#[derive(Default)]
pub struct LostVotes {
    /// Members that have been in doubt since startup.
    members: BTreeMap<(CoreAt, Slot), (GroupId, TermReports)>,
}

impl LostVotes {
    fn is_in_doubt(&self, world: &World, at: CoreAt, slot: Slot) -> bool {
        self.members.contains_key(&(at, slot))
            && world.core(at).is_some_and(|core| core.group_status(slot).raft.lost.state)
    }
}

/// The receiver's slot, the term and the configuration, if the news has them.
fn members_in<'a>(world: &World, to: CoreAt, news: &ReplicaNews<'a>) -> Option<(Slot, Term, &'a [u8])> {
    match *news {
        ReplicaNews::Members { slot, term, membership, .. } => Some((Slot(slot), term, membership)),
        // The group (8 bytes), a replica number (4), an index (8) and the term (8).
        ReplicaNews::Group([3, 0, message @ ..]) => {
            let number = |at: usize| message.get(at..)?.first_chunk().copied().map(u64::from_le_bytes);
            Some((world.core(to)?.slot_of(GroupId(number(0)?))?, Term(number(20)?), message.get(28..)?))
        }
        _ => None,
    }
}

impl Observer for LostVotes {
    fn name(&self) -> &'static str {
        "doubts"
    }

    fn opened(&mut self, world: &World, at: CoreAt) -> CheckResult {
        self.members.retain(|(core, _), _| *core != at);
        let Some(core) = world.core(at).filter(|_| !world.has_lost_data(world.node_of(at))) else {
            return Ok(());
        };
        for (slot, setup) in (0..).map(Slot).zip(world.groups_of(at)) {
            let raft = core.group_status(slot).raft;
            if raft.lost.state {
                let named =
                    raft.membership.members().filter(|&node| raft.membership.is_voter(node)).collect();
                self.members.insert((at, slot), (setup.id, TermReports { named, ..TermReports::default() }));
            }
        }
        Ok(())
    }

    fn frame_comes(&mut self, world: &World, from: CoreAt, to: CoreAt, bytes: &[u8]) -> CheckResult {
        if self.members.is_empty() {
            return Ok(());
        }
        let Ok(frame) = parse_own_frame(bytes) else { return Ok(()) };
        // Reports that arrive after the doubt has ended are ignored, and may name more voters.
        for (address, report) in frame.term_reports() {
            if let Some((_, reports)) = self.members.get(&(to, Slot(address.slot))) {
                let names_more = report.voters.iter().any(|voter| !reports.named.contains(voter));
                world.mark("term reports that name a new voter", names_more);
            }
            if self.is_in_doubt(world, to, Slot(address.slot))
                && let Some((group, reports)) = self.members.get_mut(&(to, Slot(address.slot)))
                && world.addressee(to, address) == Some(*group)
            {
                reports.take(world.node_id(from), &report.voters);
            }
        }
        // A node answers on behalf of its removed replica.
        for news in frame.replica_news() {
            let Some((slot, term, membership)) = members_in(world, to, &news) else { continue };
            if self.is_in_doubt(world, to, slot)
                && let Some((_, reports)) = self.members.get_mut(&(to, slot))
                && term > Term(0)
                && let Ok(membership) = Membership::decode(membership)
            {
                // A former member also sends this unasked. If no report names it, its voters are not in the chain from this member's.
                let is_asked = reports.named.is_empty() || reports.named.contains(&world.node_id(from));
                let voters = membership.members().filter(|&node| is_asked && membership.is_voter(node));
                reports.take(world.node_id(from), &Vec::from_iter(voters));
            }
        }
        Ok(())
    }

    fn turned(&mut self, world: &World, at: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        for changed in changed {
            let place = (at, changed.slot);
            if changed.before.term == Term(0)
                && self.members.get(&place).is_some_and(|(group, _)| *group != changed.now.id)
            {
                self.members.remove(&place);
            }
            if !self.members.contains_key(&place) || self.is_in_doubt(world, at, changed.slot) {
                continue;
            }
            let Some((group, reports)) = self.members.remove(&place) else { continue };
            if changed.now.last.0 > 0 {
                let me = world.node_id(at);
                reports.settles(me).map_err(|broken| broken.in_group(group).on_node(me))?;
            }
        }
        Ok(())
    }

    fn frame_left(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        if self.members.is_empty() {
            return Ok(());
        }
        for (group, slot, term, index) in acknowledged(world, (from, to), frame) {
            ensure(
                !self.is_in_doubt(world, from, slot),
                "a member that lost its vote acknowledges nothing",
                || format!("{index} is acknowledged in term {term}"),
            )
            .map_err(|broken| broken.in_group(group).on_node(world.node_id(from)))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_rejoin_before_all_voters_report() {
        let mut reports = TermReports::default();
        reports.take(NodeId(2), &[NodeId(1), NodeId(2), NodeId(4)]);
        let broken = reports.settles(NodeId(1)).unwrap_err();
        assert_eq!(broken.assertion, "a member that lost its vote hears from every voter");
        reports.take(NodeId(4), &[NodeId(1), NodeId(2), NodeId(4)]);
        reports.settles(NodeId(1)).unwrap();
    }
}
