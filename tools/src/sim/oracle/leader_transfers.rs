//! Leaders go to nodes that are level: whoever still catches up would keep its groups waiting for what it has missed.
//!
//! A node is level with its whole log, not with one group of it. What it lacks of the groups that are led where the order comes from is seen from
//! outside: whoever leads them has to know it.

use std::collections::{BTreeMap, BTreeSet};

use logdrive::core::{GroupSummary, TransferStep};
use logdrive::wire::FrameView;
use logdrive_shard::{GroupId, LogIndex, NodeId};

use crate::sim::clock::Nanos;
use crate::sim::faults::{Fault, FaultKind};
use crate::sim::node::{CoreAt, SimCore};
use crate::sim::observer::{CheckResult, Observer, ensure};
use crate::sim::world::World;

/// Looks at the world in an election timeout.
const POLLS_PER_TIMEOUT: Nanos = 8;
/// An operator's order counts for so many election timeouts.
const ORDER_LASTS: Nanos = 4;
/// Whoever is behind for so many is known to be: appends that show it have come, and pulses that tell it.
const IS_KNOWN_AFTER: Nanos = 4;

/// The check.
#[derive(Default)]
pub struct LeaderTransfers {
    next_poll_at: Nanos,
    /// What was committed of each group at the last look.
    committed: BTreeMap<GroupId, LogIndex>,
    /// Since when a core lacks something that was committed a look ago, in a group that another core leads: by both.
    behind: BTreeMap<(CoreAt, CoreAt), Nanos>,
    /// When an operator ordered a transfer of a group last.
    ordered: BTreeMap<GroupId, Nanos>,
}

fn timeout(world: &World) -> Nanos {
    world.settings().shard.election_base.as_nanos() as Nanos
}

impl Observer for LeaderTransfers {
    fn name(&self) -> &'static str {
        "hand_overs"
    }

    fn struck(&mut self, world: &World, fault: &Fault) -> CheckResult {
        if let FaultKind::Transfer { group, .. } = fault.what {
            let group = GroupId(1 + u64::from(group % world.plan().groups));
            self.ordered.insert(group, world.now());
        }
        Ok(())
    }

    /// Pulses leave all the time, also when nothing else happens.
    fn frame_left(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        if world.now() >= self.next_poll_at || frame.timeout_nows().next().is_some() {
            self.next_poll_at = world.now() + timeout(world) / POLLS_PER_TIMEOUT;
            self.look(world);
        }
        for (address, _) in frame.timeout_nows() {
            let Some(group) = world.group_at(to, address.slot) else { continue };
            let patience = timeout(world);
            let is_ordered =
                self.ordered.get(&group).is_some_and(|at| at + ORDER_LASTS * patience > world.now());
            let behind_for = self.behind.get(&(to, from)).map_or(0, |since| world.now() - since);
            let is_free = !is_ordered && !must_go(world, from, group);
            ensure(
                !is_free || behind_for < IS_KNOWN_AFTER * patience,
                "leaders go to nodes that are level",
                || format!("node {} has been behind for {} ms", world.node_id(to), behind_for / 1_000_000),
            )
            .map_err(|broken| broken.in_group(group).on_node(world.node_id(from)))?;
        }
        Ok(())
    }
}

impl LeaderTransfers {
    fn look(&mut self, world: &World) {
        let patience = timeout(world) / POLLS_PER_TIMEOUT;
        for at in world.cores() {
            let node = world.node_of(at);
            // Whoever is not told what it lacks cannot know.
            let is_told_by = |leader: usize| {
                world.is_healthy(leader, patience)
                    && world.route_is_clear(leader, node)
                    && world.route_is_clear(node, leader)
            };
            let lacks = |summary: &&GroupSummary| {
                let committed = self.committed.get(&summary.id).copied().unwrap_or_default();
                summary.leader.is_some()
                    && summary.last < committed
                    && is_led_there(world, node, summary)
                    && is_told_by(summary.leader.0 as usize - 1)
                    && !refuses_snapshot(world, node, summary)
            };
            let lacking = world.summaries(at).iter().filter(lacks);
            let leaders: BTreeSet<CoreAt> =
                lacking.map(|summary| world.home(summary.leader.0 as usize - 1, summary.id).0).collect();
            self.behind.retain(|(core, leader), _| *core != at || leaders.contains(leader));
            for leader in leaders {
                self.behind.entry((at, leader)).or_insert(world.now());
            }
        }
        for summary in world.cores().flat_map(|at| world.summaries(at)) {
            let committed = self.committed.entry(summary.id).or_default();
            *committed = summary.commit.max(*committed);
        }
    }
}

/// Whether the node that a node takes for a group's leader leads it, and has it for a member. Leaders of the past, and those that have removed it,
/// know nothing of what it lacks.
fn is_led_there(world: &World, node: usize, summary: &GroupSummary) -> bool {
    let (at, slot) = world.home(summary.leader.0 as usize - 1, summary.id);
    let is_member = |core: &SimCore| core.membership(slot).0.contains(NodeId(node as u32 + 1));
    world.core(at).is_some_and(|core| core.is_leader(slot) && is_member(core))
}

/// Whether a member has refused the snapshot that it needs, which it may do for as long as its disk has no room: nobody waits for that.
fn refuses_snapshot(world: &World, node: usize, summary: &GroupSummary) -> bool {
    let (at, slot) = world.home(summary.leader.0 as usize - 1, summary.id);
    let transfers = world.core(at).map(|core| core.transfer_status(slot)).unwrap_or_default();
    let to = NodeId(node as u32 + 1);
    transfers.iter().any(|transfer| transfer.peer == to && transfer.step == TransferStep::Refused)
}

/// Whether a group cannot stay where it is led, or its node cannot be choosy.
fn must_go(world: &World, from: CoreAt, group: GroupId) -> bool {
    let Some(core) = world.core(from) else { return true };
    let status = core.status();
    let (_, slot) = world.home(world.node_of(from), group);
    let unfit = core.group_status(slot);
    status.making_way
        || status.draining
        || status.disk_failing
        || unfit.snapshot.failure.is_some()
        || unfit.unreadable.is_some()
        || unfit.stopped.is_some()
}
