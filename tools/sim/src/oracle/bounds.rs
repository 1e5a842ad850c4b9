//! Every queue and budget of a core and its mesh endpoint stays within its bound. Checked every sixteenth
//! turn and at the end.

use logdrive::core::ResourceUsage;

use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::cluster::node::CoreAt;
use crate::world::state::{Observer, World};

/// Sampling interval in turns. An exceeded bound stays exceeded long enough to be seen.
const ONE_IN: u64 = 16;

/// Checks queue and budget bounds.
#[derive(Default)]
pub struct Bounds {
    turns: u64,
}

fn check(held: &[ResourceUsage]) -> CheckResult {
    held.iter().try_for_each(|held| {
        ensure(held.held <= held.at_most, "queues and budgets are within their bounds", || {
            format!("{}: {} of {}", held.what, held.held, held.at_most)
        })
    })
}

impl Bounds {
    fn look(&self, world: &World, at: CoreAt) -> CheckResult {
        let Some(core) = world.core(at) else { return Ok(()) };
        check(&core.resource_usage())
            .and_then(|()| check(&world.mesh_held(at)))
            .map_err(|broken| broken.on_node(world.node_id(at)))
    }
}

impl Observer for Bounds {
    fn name(&self) -> &'static str {
        "bounds"
    }

    fn outlasts_recovery(&self) -> bool {
        true
    }

    fn turned(&mut self, world: &World, core: CoreAt, _changed: &[ChangedSlot]) -> CheckResult {
        self.turns += 1;
        if !self.turns.is_multiple_of(ONE_IN) {
            return Ok(());
        }
        self.look(world, core)
    }

    fn finished(&mut self, world: &World) -> CheckResult {
        world.cores().try_for_each(|at| self.look(world, at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_exceeded_bound() {
        let held = |held| [ResourceUsage { what: "requests", held, at_most: 3 }];
        check(&held(3)).unwrap();
        assert_eq!(check(&held(4)).unwrap_err().what, "requests: 4 of 3");
    }
}
