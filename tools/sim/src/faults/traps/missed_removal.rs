//! A trap in which a member misses another's removal, and can then reach only the removed node.
//!
//! If the removed node still voted after discarding its log, the two could elect a leader under the old
//! configuration and lose acknowledged writes.

use logdrive_shard::{GroupId, MemberKind, MemberStep};

use super::{POLL_INTERVAL, STEPS};
use crate::faults::Stop;
use crate::observer::CheckResult;
use crate::ops::ClientOpKind;
use crate::world::World;

/// The step at which the member restarts. By then the removed member has discarded its log.
const WAKES_AT: u64 = STEPS - 6;

impl World {
    pub(super) fn missed_removal(
        &mut self,
        active: usize,
        step: u64,
        group: GroupId,
        leader: usize,
        choice: u32,
    ) -> CheckResult {
        if step == 0 {
            let mut others = self.other_voters(group, leader);
            let first = choice as usize % others.len().max(1);
            others.rotate_left(first);
            let successor = self.outsider(group, leader);
            let [sleeper, gone, ..] = others[..] else { return Ok(()) };
            if others.len() > 2 || successor.is_some() {
                self.active[active].trap.others = [sleeper, gone].into_iter().chain(successor).collect();
                return self.stop_node(sleeper, Stop::Kill);
            }
        }
        let [sleeper, gone, ref rest @ ..] = self.active[active].trap.others[..] else { return Ok(()) };
        let successor = rest.first().copied();
        if step < WAKES_AT {
            let Some(leader) = self.leader_of(group) else { return Ok(()) };
            self.replace_in_steps(group, leader, gone, successor);
            return self.ask_if_up(ClientOpKind::Propose, group, leader);
        }
        if step == WAKES_AT {
            let rest: Vec<usize> =
                (0..self.nodes.len()).filter(|&node| ![sleeper, gone].contains(&node)).collect();
            self.cut_off(active, sleeper, &rest);
            self.start_later(sleeper, POLL_INTERVAL);
        }
        self.order_campaign(group, sleeper);
        Ok(())
    }

    /// Requests the next change needed to remove `gone` and add `successor`, if any.
    fn replace_in_steps(&mut self, group: GroupId, leader: usize, gone: usize, successor: Option<usize>) {
        let Some(membership) =
            self.replica(leader, group).map(|(core, slot)| core.membership(slot).0.clone())
        else {
            return;
        };
        let gone = self.nodes[gone].id;
        if !membership.contains(gone) {
            return;
        }
        let remove = MemberStep::Remove(gone);
        match successor.map(|node| (self.nodes[node].id, membership.kind(self.nodes[node].id))) {
            Some((id, MemberKind::Stranger)) => {
                self.order_steps(group, leader, &[MemberStep::AddLearner(id)]);
            }
            Some((id, MemberKind::Learner)) => {
                self.order_steps(group, leader, &[remove, MemberStep::Promote(id)]);
            }
            // A move may have shrunk the group meanwhile, and two voters would tolerate no damage.
            _ if membership.voters().len() <= 3 => {}
            _ => self.order_steps(group, leader, &[remove]),
        }
    }
}
