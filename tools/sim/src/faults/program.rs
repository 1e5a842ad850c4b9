//! Faults that change a node's program or settings: panicking state machines and shorter timeouts.

use std::rc::Rc;

use super::clock::MILLISECOND;
use super::faults::{BugKind, Stop};
use super::machine::Bug;
use super::observer::CheckResult;
use super::world::World;

impl World {
    /// Injects a state machine bug into one node or all nodes.
    pub(super) fn begin_bug(&mut self, node: usize, after: u16, kind: BugKind) {
        if self.nodes.iter().any(|node| node.program.borrow().is_there()) {
            // One bug at a time: a group has only enough replicas to tolerate one.
            return;
        }
        let bug = Rc::new(Bug::new(after, kind != BugKind::Once));
        for of in 0..self.nodes.len() {
            if of == node || kind == BugKind::Everywhere {
                self.nodes[of].program.replace(Rc::clone(&bug));
            }
        }
    }

    /// Removes the bug from every node, restarting them if it triggered.
    pub(super) fn repair(&mut self, node: usize) -> CheckResult {
        let bug = Rc::clone(&self.nodes[node].program.borrow());
        let was_met = bug.has_struck();
        for of in 0..self.nodes.len() {
            if !Rc::ptr_eq(&self.nodes[of].program.borrow(), &bug) {
                continue;
            }
            self.nodes[of].program.replace(Rc::default());
            if was_met && self.nodes[of].is_up {
                self.reach("programs repaired");
                self.stop_node(of, Stop::Kill)?;
                let pause = 20 * MILLISECOND + self.random.fault_effects.below(100 * MILLISECOND);
                self.start_later(of, pause);
            }
        }
        Ok(())
    }

    /// Restarts a node with its timeouts scaled by `permille` thousandths.
    pub(super) fn restart_with_timeouts(&mut self, node: usize, permille: u16) -> CheckResult {
        self.nodes[node].timeouts_permille = permille;
        if self.nodes[node].is_up && !self.nodes[node].has_lost_data {
            let how = if self.random.fault_effects.below(2) == 0 { Stop::Kill } else { Stop::Clean };
            self.stop_node(node, how)?;
            self.start_later(node, MILLISECOND);
        }
        Ok(())
    }
}
