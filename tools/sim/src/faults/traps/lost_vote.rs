//! A trap in which a disk loses a vote. Random damage almost never hits one.

use logdrive_shard::{GroupId, MemberKind, MemberStep};

use super::POLL_INTERVAL;
use crate::clock::{MILLISECOND, Nanos};
use crate::faults::Stop;
use crate::observer::CheckResult;
use crate::world::World;

/// Long enough after a transfer request for the follower to vote, and short enough for few later writes.
pub(super) const VOTES_WITHIN: Nanos = 10 * MILLISECOND;
/// The step at which the follower restarts, unaware of the new voter.
const COMES_BACK_AT: u64 = 10;

impl World {
    /// Transfers leadership to make a follower vote, then destroys that vote.
    pub(super) fn lost_vote(
        &mut self,
        active: usize,
        step: u64,
        group: GroupId,
        leader: usize,
        choice: u32,
    ) -> CheckResult {
        if step == 0 {
            let others = self.other_voters(group, leader);
            let outsider = self.outsider(group, leader).filter(|_| !choice.is_multiple_of(3));
            if let [member, heir, ..] = others[..] {
                self.transfer(group, leader, heir as u32);
                self.active[active].trap.others = [member, heir].into_iter().chain(outsider).collect();
            }
            return Ok(());
        }
        let caught = self.active[active].trap.others.clone();
        let Some(&member) = caught.first() else { return Ok(()) };
        if step == 1 {
            return self.loses_its_vote(active, member, group);
        }
        match caught[..] {
            [member, heir] => match step {
                2 => {
                    // It cannot reach the node it voted for, and another node requests its vote.
                    self.cut_off(active, heir, &[member, leader]);
                    self.start_later(member, POLL_INTERVAL);
                }
                3.. => self.order_campaign(group, leader),
                _ => {}
            },
            [_, _, outsider] => match step {
                ..COMES_BACK_AT => {
                    if let Some(leader) = self.leader_of(group) {
                        self.bring_in(group, leader, outsider);
                    }
                }
                COMES_BACK_AT => {
                    // Leave the group leaderless. Without these two nodes, no leader can be elected to
                    // announce the new voter.
                    let rest = |&node: &usize| node != outsider;
                    let others: Vec<usize> = (0..self.nodes.len()).filter(rest).collect();
                    self.cut_off(active, outsider, &others);
                    for node in others {
                        self.stop_node(node, Stop::Kill)?;
                        self.start_later(node, POLL_INTERVAL);
                    }
                }
                _ => {}
            },
            _ => {}
        }
        Ok(())
    }

    /// Kills a node and makes its last writes unreadable, if the damage tracker allows it. A restart first
    /// creates a segment that attests them. That process is killed at once, before it can rewrite the latest
    /// votes.
    fn loses_its_vote(&mut self, active: usize, node: usize, group: GroupId) -> CheckResult {
        self.stop_node(node, Stop::Kill)?;
        if !self.nodes[node].stays_down {
            self.start_node(node)?;
        }
        if !self.may_damage(node) {
            self.active[active].trap.others.clear();
            return Ok(());
        }
        self.damage_previous_boot(node, group);
        self.stop_node(node, Stop::Kill)
    }

    /// A running node outside the leader's configuration.
    pub(super) fn outsider(&self, group: GroupId, leader: usize) -> Option<usize> {
        let (core, slot) = self.replica(leader, group)?;
        let membership = core.membership(slot).0;
        (0..self.nodes.len()).find(|&node| {
            let state = &self.nodes[node];
            state.responds(self.now) && !state.has_lost_data && !membership.contains(state.id)
        })
    }

    /// Takes the next step towards making a node a voter: add it as a learner, then promote it.
    fn bring_in(&mut self, group: GroupId, leader: usize, node: usize) {
        let id = self.nodes[node].id;
        let step = match self.replica(leader, group).map(|(core, slot)| core.membership(slot).0.kind(id)) {
            Some(MemberKind::Stranger) => MemberStep::AddLearner(id),
            Some(MemberKind::Learner) => MemberStep::Promote(id),
            _ => return,
        };
        self.order_steps(group, leader, &[step]);
    }
}
