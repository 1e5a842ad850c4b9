//! A leader whose words do not arrive in one group, while everything else does.
//!
//! Whether nodes are alive is one exchange per pair of cores, for all groups that they share. So a follower may be gone from the leader of
//! one group without anything between the two nodes telling of it but the number that pulses carry for that.

use logdrive_shard::GroupId;

use super::frame_filter::FrameFilter;
use crate::sim::observer::CheckResult;
use crate::sim::ops::ClientOpKind;
use crate::sim::world::World;

/// The step in which the follower leaves.
const LEAVES_AT: u64 = 8;

impl World {
    pub(super) fn unheard_leader(
        &mut self,
        active: usize,
        step: u64,
        group: GroupId,
        leader: usize,
    ) -> CheckResult {
        if step == 0 {
            let mut others = self.other_voters(group, leader);
            if others.len() < 2 {
                return Ok(());
            }
            // With the one that leaves, those who do not hear the leader at all are a quorum, and without it the leader has one.
            let deaf: Vec<usize> = others.drain(..others.len() / 2).collect();
            self.cut_off(active, leader, &deaf);
            self.active[active].trap.others = others;
        }
        let Some(&deserter) = self.active[active].trap.others.first() else { return Ok(()) };
        if step < LEAVES_AT {
            // Rounds are what a lease begins with.
            return self.ask_if_up(ClientOpKind::ReadLinearizable, group, leader);
        }
        if step == LEAVES_AT {
            self.active[active].trap.muted = Some(FrameFilter::Leader { from: leader, to: deserter, group });
            self.recompute_routes();
        }
        self.order_campaign(group, deserter);
        Ok(())
    }
}
