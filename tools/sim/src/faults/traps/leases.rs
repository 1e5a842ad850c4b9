//! Traps in which a leader may outlive its lease.

use logdrive_shard::GroupId;

use super::{STEPS, Trap};
use crate::clock::{MILLISECOND, Nanos};
use crate::faults::{FaultKind, Stop};
use crate::observer::CheckResult;
use crate::ops::ClientOpKind;
use crate::world::World;

impl World {
    pub(super) fn supporter(
        &mut self,
        active: usize,
        step: u64,
        at: u64,
        (group, leader): (GroupId, usize),
    ) -> CheckResult {
        if step == 0 {
            let others = self.other_voters(group, leader);
            self.cut_off(active, leader, &others[..others.len().min(1)]);
            self.active[active].trap.others = others;
        }
        let [candidate, supporter, ..] = self.active[active].trap.others[..] else { return Ok(()) };
        if step < at {
            // A read's heartbeat round starts a lease.
            return self.ask_if_up(ClientOpKind::ReadLinearizable, group, leader);
        }
        let restarts =
            matches!(self.active[active].fault.what, FaultKind::Trap { what: Trap::SupporterRestarts, .. });
        if step > at {
            self.order_campaign(group, candidate);
        } else if restarts {
            self.slow_to_notice = Some(leader);
            let stopped = self.stop_node(supporter, Stop::PowerLoss);
            self.slow_to_notice = None;
            stopped?;
            if at.is_multiple_of(2) {
                // What it promised under its former settings still binds it.
                self.nodes[supporter].timeouts_permille = 100;
                self.active[active].trap.retimed = Some(supporter);
            }
            self.start_later(supporter, MILLISECOND);
        } else {
            self.cut_off(active, leader, &[supporter]);
            for connection in 0..self.connections.len() {
                let nodes = self.nodes_of(connection);
                let notice = nodes.map(|end| if end == leader { 3 * self.election_base() } else { 0 });
                if nodes.contains(&leader) && nodes.contains(&supporter) {
                    self.reset(connection, notice);
                }
            }
        }
        Ok(())
    }

    pub(super) fn leader_stalls(
        &mut self,
        active: usize,
        step: u64,
        group: GroupId,
        node: usize,
        choice: u32,
    ) -> CheckResult {
        match step {
            2 => {
                self.slow_down(active, node, self.election_base() * Nanos::from(20 + choice % 30));
                self.active[active].trap.others = self.other_voters(group, node);
            }
            // All followers campaign. Each can be elected once its lease promise expires.
            10 => {
                for other in self.active[active].trap.others.clone() {
                    self.order_campaign(group, other);
                }
            }
            11.. => {
                if let Some(&first) = self.active[active].trap.others.first() {
                    self.order_campaign(group, first);
                }
            }
            _ => {}
        }
        self.ask_if_up(ClientOpKind::ReadLinearizable, group, node)?;
        self.ask_if_up(ClientOpKind::Propose, group, node)
    }

    pub(super) fn sleeper(&mut self, step: u64, group: GroupId, node: usize, span: Nanos) -> CheckResult {
        match step {
            0 | 1 => self.ask_if_up(ClientOpKind::ReadLinearizable, group, node),
            2 if self.nodes[node].responds(self.now) => {
                self.pause(node, self.now + span - 2 * (span / STEPS));
                Ok(())
            }
            16..23 => match self.leader_of(group).filter(|&leader| leader != node) {
                Some(leader) => self.ask_if_up(ClientOpKind::Propose, group, leader),
                None => Ok(()),
            },
            23 if self.shape.leases_hold => self.ask_if_up(ClientOpKind::ReadLease, group, node),
            _ => Ok(()),
        }
    }
}
