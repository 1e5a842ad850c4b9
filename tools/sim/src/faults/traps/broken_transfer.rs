//! A trap that interrupts the transfer of a snapshot.

use logdrive::core::TransferStep;
use logdrive_shard::GroupId;

use super::{POLL_INTERVAL, STEPS};
use crate::faults::Stop;
use crate::node::CoreAt;
use crate::observer::CheckResult;
use crate::world::World;

/// Maximum number of interrupted transfers per trap.
const BREAKS_MAX: u32 = 3;

impl World {
    pub(super) fn break_transfer(
        &mut self,
        active: usize,
        step: u64,
        group: GroupId,
        leader: usize,
        choice: u32,
    ) -> CheckResult {
        if step == 0 {
            self.choose_follower(active, group, leader, choice);
        }
        let [away] = self.active[active].trap.others[..] else { return Ok(()) };
        if step == 0 {
            return self.stop_node(away, Stop::Kill);
        }
        if step < STEPS / 2 {
            self.write_everywhere(3, choice.wrapping_add(step as u32))?;
            if step + 4 == STEPS / 2 {
                let groups = self.group_count();
                for node in (0..self.nodes.len()).filter(|&node| node != away) {
                    self.order_snapshots(node, 0, groups);
                }
            }
            return Ok(());
        }
        if step == STEPS / 2 {
            self.start_later(away, POLL_INTERVAL);
        }
        match self.active[active].trap.broken {
            ..BREAKS_MAX => self.interrupt_transfer(active, away, choice),
            _ => Ok(()),
        }
    }

    /// Interrupts a transfer to the node if one has just made progress.
    fn interrupt_transfer(&mut self, active: usize, away: usize, choice: u32) -> CheckResult {
        let mut parts = std::mem::take(&mut self.active[active].trap.parts);
        let cores = self.nodes[away].cores.clone();
        parts.resize(cores.len(), 0);
        let mut moving = None;
        for (seen, at) in parts.iter_mut().zip(cores) {
            let Some(live) = &self.cores[at].live else { continue };
            let taken = live.core.transfer_counters().parts_taken;
            if std::mem::replace(seen, taken) != taken && moving.is_none() {
                moving = self.reception_of(CoreAt(at));
            }
        }
        let trap = &mut self.active[active].trap;
        trap.parts = parts;
        let Some((at, group, sender)) = moving else { return Ok(()) };
        let how = (choice >> 8).wrapping_add(trap.broken) % 3;
        trap.broken += 1;
        match how {
            0 => {
                let ends = |connection: &crate::network::SimConnection| {
                    connection.ends.contains(&at)
                        && connection.ends.iter().any(|end| self.cores[end.0].node == sender)
                };
                if let Some(connection) = self.connections.iter().position(ends) {
                    self.reset(connection, [0, 0]);
                }
            }
            1 => {
                self.stop_node(away, Stop::Kill)?;
                self.start_later(away, POLL_INTERVAL);
            }
            _ => {
                let third = self.other_voters(group, sender).into_iter().find(|&node| node != away);
                if let Some(third) = third {
                    self.transfer(group, sender, third as u32);
                }
            }
        }
        Ok(())
    }

    /// An incomplete incoming snapshot: the core, group and sender.
    fn reception_of(&self, at: CoreAt) -> Option<(CoreAt, GroupId, usize)> {
        let core = self.core(at)?;
        let slots = (0..self.cores[at.0].groups.len() as u32).map(logdrive::core::Slot);
        slots.into_iter().find_map(|slot| {
            let all = core.transfer_status(slot);
            let coming = all.into_iter().find(|transfer| {
                !transfer.outgoing && transfer.step == TransferStep::Moving && transfer.bytes > 0
            });
            let group = self.cores[at.0].groups[slot.0 as usize].id;
            coming.map(|transfer| (at, group, transfer.peer.0 as usize - 1))
        })
    }
}
