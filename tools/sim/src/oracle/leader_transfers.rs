//! Leadership moves only to nodes that have caught up; a lagging node would stall its groups.
//!
//! This applies to a core's whole log, not one group. The check counts lag in every group led by the
//! transferring core, because that core must know about it.

use std::collections::{BTreeMap, BTreeSet};

use logdrive::core::{GroupSummary, TransferStep};
use logdrive::wire::FrameView;
use logdrive_shard::{GroupId, HistoryEvent, LogIndex, NodeId};

use crate::check::{CheckResult, ensure};
use crate::clock::Nanos;
use crate::cluster::node::CoreAt;
use crate::plan::fault::{Fault, FaultKind};
use crate::world::state::{Observer, World};

/// Polls per election timeout.
const POLLS_PER_TIMEOUT: Nanos = 8;

/// An operator's transfer is exempt for this many election timeouts.
const ORDER_LASTS: Nanos = 4;

/// After this many election timeouts, appends and pulses must have revealed a node's lag.
const IS_KNOWN_AFTER: Nanos = 4;

/// Checks the targets of automatic leadership transfers.
#[derive(Default)]
pub struct LeaderTransfers {
    next_poll_at: Nanos,
    /// Each group's commit index at the last poll.
    committed: BTreeMap<GroupId, LogIndex>,
    /// By follower core and leader core: since when the follower has lacked entries committed at the previous
    /// poll.
    behind: BTreeMap<(CoreAt, CoreAt), Nanos>,
    /// Members that refused a snapshot, with their last index then. They stay exempt while the next offer waits in the queue.
    refused: BTreeMap<(usize, GroupId), LogIndex>,
    /// When an operator last requested a transfer of each group.
    ordered: BTreeMap<GroupId, Nanos>,
}

fn timeout(world: &World) -> Nanos {
    world.settings().shard.election_base.as_nanos() as Nanos
}

impl Observer for LeaderTransfers {
    fn name(&self) -> &'static str {
        "leader transfers"
    }

    fn struck(&mut self, world: &World, fault: &Fault) -> CheckResult {
        if let FaultKind::Transfer { group, .. } = fault.what {
            self.ordered.insert(world.cluster.group(group), world.now());
        }
        Ok(())
    }

    /// Used as a timer: pulses are sent even when the cluster is idle.
    fn frame_left(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        if world.now() >= self.next_poll_at || frame.timeout_nows().next().is_some() {
            self.next_poll_at = world.now() + timeout(world) / POLLS_PER_TIMEOUT;
            self.look(world);
        }
        for (address, _) in frame.timeout_nows() {
            let Some(group) = world.addressee(to, address) else { continue };
            let patience = timeout(world);
            let is_ordered =
                self.ordered.get(&group).is_some_and(|at| at + ORDER_LASTS * patience > world.now());
            let behind_for = self.behind.get(&(to, from)).map_or(0, |since| world.now() - since);
            let is_current = is_transferring(world, from, group);
            world.mark("orders to campaign after their transfer", !is_current);
            let is_free = !is_ordered && is_current && !must_go(world, from, group);
            ensure(
                !is_free || behind_for < IS_KNOWN_AFTER * patience,
                "leadership moves only to caught-up nodes",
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
            // A node cannot know that it lags without contact with a healthy leader.
            let is_told_by = |leader: usize| {
                world.is_healthy(leader, patience)
                    && world.route_is_clear(leader, node)
                    && world.route_is_clear(node, leader)
            };
            let lacks = |summary: &&GroupSummary| {
                let committed = self.committed.get(&summary.id).copied().unwrap_or_default();
                let member = (node, summary.id);
                if summary.last >= committed {
                    self.refused.remove(&member);
                    return false;
                }
                // A refusal can last as long as the member's disk is full, so transfers do not wait for it.
                if summary.leader.is_some() && has_transfer(world, node, summary, TransferStep::Refused) {
                    self.refused.insert(member, summary.last);
                } else if summary.leader.is_some() && self.refused.get(&member) == Some(&summary.last) {
                    world.mark(
                        "refused snapshots queued again",
                        has_transfer(world, node, summary, TransferStep::Waiting),
                    );
                }
                summary.leader.is_some()
                    && is_led_there(world, node, summary)
                    && is_told_by(summary.leader.0 as usize - 1)
                    && self.refused.get(&member) != Some(&summary.last)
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

/// Whether the leader that `node` follows still leads and counts it as a member. Otherwise that leader does
/// not track its lag.
fn is_led_there(world: &World, node: usize, summary: &GroupSummary) -> bool {
    let leader = world.replica(summary.leader.0 as usize - 1, summary.id);
    leader.is_some_and(|(core, slot)| {
        core.is_leader(slot) && core.membership(slot).0.contains(NodeId(node as u32 + 1))
    })
}

/// Whether the leader's snapshot for a member is at this step.
fn has_transfer(world: &World, node: usize, summary: &GroupSummary, step: TransferStep) -> bool {
    let leader = world.replica(summary.leader.0 as usize - 1, summary.id);
    let transfers = leader.map(|(core, slot)| core.transfer_status(slot)).unwrap_or_default();
    let to = NodeId(node as u32 + 1);
    transfers.iter().any(|transfer| transfer.peer == to && transfer.step == step)
}

/// Whether a transfer is in progress. Its order can wait behind a full socket until long after it has ended.
fn is_transferring(world: &World, from: CoreAt, group: GroupId) -> bool {
    let history = world
        .replica(world.node_of(from), group)
        .map(|(core, slot)| core.group_status(slot).history)
        .unwrap_or_default();
    let latest = history.iter().rev().find_map(|(_, entry)| match entry.event {
        HistoryEvent::TransferBegan { .. } => Some(true),
        HistoryEvent::TransferEnded { .. } => Some(false),
        _ => None,
    });
    latest.unwrap_or(true)
}

/// Whether the leader must hand over even to a lagging node.
fn must_go(world: &World, from: CoreAt, group: GroupId) -> bool {
    let Some((core, slot)) = world.replica(world.node_of(from), group) else { return true };
    let status = core.status();
    let unfit = core.group_status(slot);
    !core.membership(slot).0.is_voter(world.node_id(from))
        || core.health().making_way
        || core.health().slow.is_some()
        || status.draining
        || status.disk_failing
        || unfit.snapshot.failure.is_some()
        || unfit.unreadable.is_some()
        || core.apply_failure(slot).is_some()
}
