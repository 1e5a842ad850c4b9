//! A trap that drops one group's leader messages and nothing else.
//!
//! Liveness is one exchange per pair of cores, for all their groups. When a follower abandons one group's
//! leader, the only sign is a counter in its pulses.

use logdrive_shard::GroupId;

use super::frame_filter::FrameFilter;
use crate::observer::CheckResult;
use crate::ops::ClientOpKind;
use crate::world::World;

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
            // The isolated voters plus the deserter form a quorum. Until it deserts, the leader has one.
            let deaf: Vec<usize> = others.drain(..others.len() / 2).collect();
            self.cut_off(active, leader, &deaf);
            self.active[active].trap.others = others;
        }
        let Some(&deserter) = self.active[active].trap.others.first() else { return Ok(()) };
        if step < LEAVES_AT {
            // A read's heartbeat round starts a lease.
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
