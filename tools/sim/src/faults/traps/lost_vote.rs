//! A trap in which a disk loses a vote. Random damage almost never hits one.

use logdrive_shard::{GroupId, MemberKind, MemberStep};

use super::blocks::{POLL_INTERVAL, TrapStep, cut_off, find_outsider};
use crate::check::CheckResult;
use crate::clock::{MILLISECOND, Nanos};
use crate::faults::disk::DiskFaults;
use crate::plan::fault::Stop;
use crate::workload::commands::{order_campaign, order_transfer};
use crate::world::start::start_node;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// Long enough after a transfer request for the follower to vote, and short enough for few later writes.
pub(super) const VOTES_WITHIN: Nanos = 10 * MILLISECOND;

/// The step at which the follower restarts, unaware of the new voter.
const COMES_BACK_AT: u64 = 10;

/// Transfers leadership to make a follower vote, then destroys that vote.
pub(super) fn lost_vote(world: &mut World, trap: TrapStep) -> CheckResult {
    let TrapStep { active, step, group, leader, choice, .. } = trap;
    if step == 0 {
        let others = world.cluster.other_voters(world.timeline.now(), group, leader);
        let outsider = find_outsider(world.timeline.now(), &world.cluster, group, leader)
            .filter(|_| !choice.is_multiple_of(3));
        if let [member, heir, ..] = others[..] {
            order_transfer(world.timeline.now(), &mut world.cluster, group, leader, heir as u32);
            world.faults[active].trap.others = [member, heir].into_iter().chain(outsider).collect();
        }
        return Ok(());
    }
    let caught = world.faults[active].trap.others.clone();
    let Some(&member) = caught.first() else { return Ok(()) };
    if step == 1 {
        return loses_its_vote(world, active, member, group);
    }
    match caught[..] {
        [member, heir] => match step {
            2 => {
                // It cannot reach the node it voted for, and another node requests its vote.
                cut_off(world, active, heir, &[member, leader]);
                world.cluster.start_later(&mut world.timeline, member, POLL_INTERVAL);
            }
            3.. => order_campaign(world.timeline.now(), &mut world.cluster, group, leader),
            _ => {}
        },
        [_, _, outsider] => match step {
            ..COMES_BACK_AT => {
                if let Some(leader) = world.cluster.leader_of(group) {
                    bring_in(world, group, leader, outsider);
                }
            }
            COMES_BACK_AT => {
                // Leave the group leaderless. Without these two nodes, no leader can be elected to
                // announce the new voter.
                let rest = |&node: &usize| node != outsider;
                let others: Vec<usize> = (0..world.cluster.nodes.len()).filter(rest).collect();
                cut_off(world, active, outsider, &others);
                for node in others {
                    stop_node(world, node, Stop::Kill)?;
                    world.cluster.start_later(&mut world.timeline, node, POLL_INTERVAL);
                }
            }
            _ => {}
        },
        _ => {}
    }
    Ok(())
}

/// Kills a node and makes its last writes unreadable, if the damage tracker allows it. A restart first
/// creates a segment that attests them. That process is killed at once, before it can rewrite the latest
/// votes.
fn loses_its_vote(world: &mut World, active: usize, node: usize, group: GroupId) -> CheckResult {
    stop_node(world, node, Stop::Kill)?;
    if !world.cluster.nodes[node].stays_down {
        start_node(world, node)?;
    }
    if !world.damage.may_damage(&world.setup, &world.cluster, node) {
        world.faults[active].trap.others.clear();
        return Ok(());
    }
    DiskFaults::of(world).damage_previous_boot(node, group);
    stop_node(world, node, Stop::Kill)
}

/// Takes the next step towards making a node a voter: add it as a learner, then promote it.
fn bring_in(world: &mut World, group: GroupId, leader: usize, node: usize) {
    let (now, cluster, operators) = (world.timeline.now(), &mut world.cluster, &mut world.operators);
    let id = cluster.nodes[node].id;
    let step = match cluster.replica(leader, group).map(|(core, slot)| core.membership(slot).0.kind(id)) {
        Some(MemberKind::Stranger) => MemberStep::AddLearner(id),
        Some(MemberKind::Learner) => MemberStep::Promote(id),
        _ => return,
    };
    operators.order_steps(now, cluster, group, leader, &[step]);
}
