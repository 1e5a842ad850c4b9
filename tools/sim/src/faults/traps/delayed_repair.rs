//! A trap that delays the repair of lost entries.
//!
//! Peers normally restore an unreadable entry within milliseconds, too soon to test how the member behaves in
//! the meantime.

use logdrive_shard::GroupId;

use super::POLL_INTERVAL;
use super::frame_filter::FrameFilter;
use crate::clock::Nanos;
use crate::faults::Stop;
use crate::observer::CheckResult;
use crate::ops::ClientOpKind;
use crate::world::World;

/// Number of writes before the follower is killed.
const WRITES: u64 = 3;
/// Maximum number of groups per core written to during the delay.
const WRITTEN_MAX: usize = 4;

impl World {
    pub(super) fn delayed_repair(
        &mut self,
        active: usize,
        step: u64,
        group: GroupId,
        leader: usize,
    ) -> CheckResult {
        if step < WRITES {
            return self.ask_if_up(ClientOpKind::Propose, group, leader);
        }
        if step == WRITES {
            let others = self.other_voters(group, leader);
            let Some(&follower) = others.first() else { return Ok(()) };
            self.active[active].trap.others = vec![follower];
            // After the restart it must read back the entries that it did not know were committed.
            self.stop_node(follower, Stop::Kill)?;
            self.start_later(follower, POLL_INTERVAL);
            return Ok(());
        }
        let [follower] = self.active[active].trap.others[..] else { return Ok(()) };
        if self.active[active].trap.muted.is_none() {
            if self.nodes[follower].is_up {
                self.damage_previous_boot(follower, group);
                self.active[active].trap.cacheless_cores = self.core_range_of(follower, group);
                self.empty_caches();
                self.active[active].trap.muted = Some(FrameFilter::Repairs { to: follower });
                self.recompute_routes();
            }
            return Ok(());
        }
        for group in self.unreadable_groups(follower) {
            let leader = self.leader_of(group).filter(|&leader| self.nodes[leader].responds(self.now));
            if let Some(leader) = leader {
                self.ask_if_up(ClientOpKind::Propose, group, leader)?;
            }
        }
        Ok(())
    }

    /// Delay before the next step.
    pub(super) fn delayed_repair_pause(&self, active: usize, step: u64) -> Nanos {
        match step {
            WRITES.. if self.active[active].trap.muted.is_none() => POLL_INTERVAL,
            ..WRITES => 2 * POLL_INTERVAL,
            _ => self.election_base() / 8,
        }
    }

    /// Some of the groups with unreadable entries on a node.
    fn unreadable_groups(&self, node: usize) -> Vec<GroupId> {
        let on_core = |at| {
            let cannot_read = move |slot| self.core(at).is_some_and(|core| core.unreadable(slot).is_some());
            let slots = (0..).map(logdrive::core::Slot).zip(self.groups_of(at));
            slots
                .filter(move |(slot, _)| cannot_read(*slot))
                .map(|(_, setup)| setup.id)
                .filter(|group| self.directory.live().contains(group))
                .take(WRITTEN_MAX)
        };
        self.cores_of(node).flat_map(on_core).collect()
    }
}
