//! A node reports damage only if one of its disks has had a fault. Otherwise its operator would replace a sound disk.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::Moment;

use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::clock::{MILLISECOND, Nanos};
use crate::cluster::node::CoreAt;
use crate::world::state::{Observer, World};

/// Interval between polls of a core.
const POLL_INTERVAL: Nanos = 50 * MILLISECOND;

#[derive(Default)]
pub(super) struct FalseDamage {
    /// The nodes whose disks have ever had a fault.
    suspects: BTreeSet<usize>,
    next_poll_at: BTreeMap<CoreAt, Nanos>,
}

impl Observer for FalseDamage {
    fn name(&self) -> &'static str {
        "false damage"
    }

    fn outlasts_recovery(&self) -> bool {
        true
    }

    fn turned(&mut self, world: &World, at: CoreAt, _: &[ChangedSlot]) -> CheckResult {
        let nodes = world.cluster.nodes.iter().enumerate();
        self.suspects.extend(nodes.filter(|(_, node)| node.disk_is_suspect).map(|(node, _)| node));
        let next_poll_at = self.next_poll_at.entry(at).or_default();
        let is_due = world.now() >= *next_poll_at && !self.suspects.contains(&world.node_of(at));
        // The process has crashed within this turn. It only seems to go on, with a disk that fails everything.
        let is_dead = world.cluster.cores[at.0].snapshots.halted();
        let Some(core) = world.core(at).filter(|_| is_due && !is_dead) else { return Ok(()) };
        *next_poll_at = world.now() + POLL_INTERVAL;
        let metrics = core.metrics(Moment(0));
        let found = metrics.damage_found + metrics.harmless_damage;
        ensure(found == 0, "a sound disk is not called damaged", || {
            format!("it reports {found} damaged places")
        })
    }
}
