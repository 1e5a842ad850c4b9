//! What the disks must hold of dynamic groups, and what they must no longer hold.

use logdrive_shard::{Intent, NodeId, Role};

use super::durable_core::{DurableCore, sees};
use super::durable_member::{DurableMember, Mark};
use super::promises::is_quorum;
use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::cluster::node::CoreAt;
use crate::world::state::World;

/// Checks that each replica on a core's disk has a slot. So a restart finds all groups, and a slot is free only once the tombstone is
/// durable, after which no earlier write can complete for the slot's next group.
pub(super) fn check_slots(cores: &[DurableCore], world: &World, at: CoreAt) -> CheckResult {
    let Some(core) = world.core(at).filter(|_| world.setup.shape.is_dynamic) else { return Ok(()) };
    cores[at.0].members.iter().filter(|(_, member)| member.has_replica).try_for_each(|(group, member)| {
        ensure(
            core.slot_of(*group).is_some() || core.is_moving(*group),
            "a replica keeps its slot until its tombstone is durable",
            || format!("{member:?}"),
        )
        .map_err(|broken| broken.in_group(*group).on_node(world.node_id(at)))
    })
}

/// Checks that no node has a replica of a group whose records this one has dropped.
pub(super) fn check_forgotten(cores: &[DurableCore], world: &World, at: CoreAt) -> CheckResult {
    if !world.setup.plan.has_forgetting() {
        return Ok(());
    }
    let registry = &world.cluster.nodes[world.node_of(at)].registry;
    let forgotten =
        cores[at.0].members.keys().filter(|it| registry.has_ended(**it) && registry.get(**it).is_none());
    forgotten.into_iter().try_for_each(|group| {
        world.mark("tombstones dropped", true);
        let has_replica = |at: &CoreAt| {
            world
                .core(*at)
                .is_some_and(|core| core.slot_of(*group).is_some_and(|slot| core.replica(slot).0.is_some()))
        };
        let host = world.cores().find(has_replica);
        ensure(host.is_none(), "a forgotten group has no replica", || format!("{host:?}"))
            .map_err(|broken| broken.in_group(*group).on_node(world.node_id(at)))
    })
}

/// Checks that a power loss would leave each replica that has moved in exactly one of its node's logs.
pub(super) fn check_moves(cores: &[DurableCore], world: &World, at: CoreAt) -> CheckResult {
    if !world.setup.plan.has_core_moves() {
        return Ok(());
    }
    let node = world.node_of(at);
    let member_on = |at: CoreAt, group| cores.get(at.0)?.members.get(group);
    cores[at.0].members.iter().try_for_each(|(group, member)| {
        let verdict = match member.mark {
            Some(Mark::Away(core, life)) => {
                let (there, life) =
                    (member_on(world.cluster.core_at(node, core.into()), group), u32::from(life));
                let is_whole =
                    |it: &DurableMember| (it.life() >> 16, it.mark != Some(Mark::Copying)) > (life, false);
                ensure(
                    there.is_some_and(is_whole),
                    "a core gives a replica up only to a durable copy",
                    || format!("{member:?} names {there:?}"),
                )
            }
            _ => {
                let mut others = world.cores_of(node).filter(|other| *other != at);
                let rival = others.find_map(|other| member_on(other, group).filter(|it| it.has_replica));
                ensure(!member.has_replica || rival.is_none(), "one log of a node has a replica", || {
                    format!("{member:?} and {rival:?}")
                })
            }
        };
        verdict.map_err(|broken| broken.in_group(*group).on_node(world.node_id(at)))
    })
}

/// Checks that a leader appends a cut only when a majority has stored the child's id.
pub(super) fn check_reservation(
    cores: &[DurableCore],
    world: &World,
    at: CoreAt,
    changed: &ChangedSlot,
) -> CheckResult {
    let Some(core) = world.core(at).filter(|_| changed.now.role == Role::Leader) else { return Ok(()) };
    let (membership, _) = core.membership(changed.slot);
    let Some(&Intent::Split { child, .. }) = membership.intent() else { return Ok(()) };
    let has_stored = |voter: NodeId| {
        let (at, _) = world.home(voter.0 as usize - 1, child);
        !sees(world, at)
            || cores[at.0].members.get(&child).is_some_and(|member| member.needs_from().is_some())
    };
    ensure(is_quorum(membership, has_stored), "a child's id is reserved before the cut", || {
        format!("group {child}")
    })
}
