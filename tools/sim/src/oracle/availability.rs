//! Availability: a connected quorum whose members can write has a leader that makes progress, whatever the
//! other nodes do.
//!
//! Health is determined from the injected faults ([`World::is_healthy`]), not from a node's own view. A node
//! also counts as unhealthy while it reports a problem that it cannot fix alone: a full log, lost entries or
//! a stopped state machine. A member that needs a snapshot counts only once it has one, because that time
//! depends on the state's size.

use std::collections::BTreeMap;

use logdrive::wire::FrameView;
use logdrive_shard::{GroupId, LogIndex, NodeId, Role, Term};

use super::promises::is_quorum;
use crate::check::{ChangedSlot, CheckResult, Violation};
use crate::clock::Nanos;
use crate::cluster::node::{CoreAt, SimCore};
use crate::world::state::{Observer, World};

/// A group must recover within this many maximum election timeouts.
const ELECTIONS: Nanos = 10;

/// More unapplied entries than this are the rest of a burst.
const BACKLOG_MIN: u64 = 50;

/// Polls per election timeout.
const POLLS_PER_TIMEOUT: Nanos = 8;

/// A leader's last entry at a poll. Applying it counts as progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ProgressTarget {
    term: Term,
    last: LogIndex,
}

#[derive(Clone, Copy, Debug)]
struct GroupAvailability {
    /// When the group last made progress.
    at: Nanos,
    task: Option<ProgressTarget>,
    /// The most that a leader had applied at any poll.
    applied: LogIndex,
}

/// Checks that groups with a healthy quorum make progress.
#[derive(Default)]
pub struct Availability {
    next_poll_at: Nanos,
    /// Since when each node has been healthy; `None` if it is not.
    healthy: Vec<Option<Nanos>>,
    /// Since when each route has been clear, indexed by `from * nodes + to`.
    route_is_clear: Vec<Option<Nanos>>,
    groups: BTreeMap<GroupId, GroupAvailability>,
    /// When each node was last seen lacking a group's data. Updated only while the group makes no progress.
    lacked: BTreeMap<(GroupId, usize), Nanos>,
    /// Whether the log of a core has room.
    takes_writes: BTreeMap<CoreAt, bool>,
}

/// Tracks since when a condition has held.
fn keep(since: &mut Option<Nanos>, holds: bool, now: Nanos) {
    *since = if holds { since.or(Some(now)) } else { None };
}

impl Observer for Availability {
    fn name(&self) -> &'static str {
        "availability"
    }

    fn opened(&mut self, world: &World, at: CoreAt) -> CheckResult {
        // The downtime may have fallen between two polls.
        if let Some(since) = self.healthy.get_mut(world.node_of(at)) {
            *since = None;
        }
        Ok(())
    }

    fn turned(&mut self, world: &World, _: CoreAt, _: &[ChangedSlot]) -> CheckResult {
        self.maybe_poll(world)
    }

    fn frame_left(&mut self, world: &World, _: CoreAt, _: CoreAt, _: &FrameView<'_>) -> CheckResult {
        self.maybe_poll(world)
    }
}

impl Availability {
    fn maybe_poll(&mut self, world: &World) -> CheckResult {
        if world.now() < self.next_poll_at {
            return Ok(());
        }
        let timeout = world.setup.election_max();
        let was_idle = self.next_poll_at > 0 && world.now() - self.next_poll_at > ELECTIONS * timeout;
        world.mark("lone nodes idle for ten timeouts", was_idle && world.nodes() == 1);
        self.next_poll_at = world.now() + timeout / POLLS_PER_TIMEOUT;
        self.look_at_nodes(world, timeout);
        for group in world.groups() {
            self.look_at(world, group, ELECTIONS * timeout)?;
        }
        Ok(())
    }

    fn look_at_nodes(&mut self, world: &World, timeout: Nanos) {
        let (nodes, now) = (world.nodes(), world.now());
        self.healthy.resize(nodes, None);
        self.route_is_clear.resize(nodes * nodes, None);
        for node in 0..nodes {
            let mut can_write = true;
            for at in world.cores_of(node) {
                let status = world.core(at).map(|core| core.status());
                let takes = status.as_ref().is_some_and(|it| !it.log_out_of_space);
                self.takes_writes.insert(at, takes);
                can_write &= takes
                    && status.is_some_and(|it| !it.disk_failing)
                    && world.core(at).is_some_and(|core| !core.health().making_way);
            }
            let healthy = world.is_healthy(node, timeout / POLLS_PER_TIMEOUT) && can_write;
            keep(&mut self.healthy[node], healthy, now);
            for to in (0..nodes).filter(|&to| to != node) {
                keep(&mut self.route_is_clear[node * nodes + to], world.route_is_clear(node, to), now);
            }
        }
    }

    fn look_at(&mut self, world: &World, group: GroupId, limit: Nanos) -> CheckResult {
        let now = world.now();
        let task = self.task_of(world, group);
        let service = self.groups.entry(group).or_insert(GroupAvailability {
            at: now,
            task: None,
            applied: LogIndex(0),
        });
        if task.is_some_and(|(task, applied)| {
            // A lone, idle node is polled rarely, so there may be no earlier target.
            applied >= task.last
                || service.task.is_some_and(|before| before.term == task.term && applied >= before.last)
                // Under tight limits, a burst takes seconds. The group must keep working it off.
                || (world.plan().has_bursts() && applied > service.applied && task.last.0 > applied.0 + BACKLOG_MIN)
        }) {
            service.at = now;
        }
        service.task = task.map(|(task, _)| task);
        service.applied = task.map_or(service.applied, |(_, applied)| applied.max(service.applied));
        let (at, begin) = (service.at, now.saturating_sub(limit));
        if at == now {
            return Ok(());
        }
        for node in (0..world.nodes()).filter(|&node| !is_whole(world, node, group)) {
            self.lacked.insert((group, node), now);
        }
        if at > begin {
            return Ok(());
        }
        let Some(quorum) = self.find_quorum(world, group, begin) else { return Ok(()) };
        let who: Vec<NodeId> = quorum.iter().map(|&node| NodeId(node as u32 + 1)).collect();
        let what = format!("nodes {who:?} have been healthy for {} ms without progress", limit / 1_000_000);
        Err(Violation::new("a healthy, connected quorum makes progress", what).in_group(group))
    }

    /// The leader's progress target and applied index; `None` without a working leader.
    fn task_of(&self, world: &World, group: GroupId) -> Option<(ProgressTarget, LogIndex)> {
        let leader = world.leader_of(group)?;
        let (at, slot) = world.home(leader, group);
        let summary = world.summaries(at).get(slot.0 as usize)?;
        let takes_writes = self.takes_writes.get(&at).is_some_and(|takes| *takes);
        let works = summary.role == Role::Leader && takes_writes && world.responds(leader);
        works.then_some((ProgressTarget { term: summary.term, last: summary.last }, summary.applied))
    }

    /// Finds members that have been healthy, complete and connected since `begin`, and form a quorum of every
    /// configuration they know.
    fn find_quorum(&self, world: &World, group: GroupId, begin: Nanos) -> Option<Vec<usize>> {
        let nodes = world.nodes();
        let is_old = |since: Option<Nanos>| since.is_some_and(|since| since <= begin);
        let is_whole = |node: usize| self.lacked.get(&(group, node)).is_none_or(|lacked| *lacked < begin);
        let healthy: Vec<usize> =
            (0..nodes).filter(|&node| is_old(self.healthy[node]) && is_whole(node)).collect();
        let is_voter = |node: &usize| healthy.iter().any(|&other| counts_on(world, group, other, *node));
        let healthy: Vec<usize> = healthy.iter().copied().filter(is_voter).collect();
        let hears = |from: usize, to: usize| from == to || is_old(self.route_is_clear[from * nodes + to]);
        (1..1_u32 << healthy.len()).rev().find_map(|choice| {
            let chosen: Vec<usize> =
                (0..healthy.len()).filter(|at| choice >> at & 1 == 1).map(|at| healthy[at]).collect();
            let in_contact = chosen.iter().all(|&from| chosen.iter().all(|&to| hears(from, to)));
            (in_contact && are_quorum(world, group, &chosen)).then_some(chosen)
        })
    }
}

/// Whether a node has lost none of a group's data and needs no snapshot.
fn is_whole(world: &World, node: usize, group: GroupId) -> bool {
    let needs_snapshot = world.leader_of(group).is_some_and(|leader| {
        let ((at, slot), node) = (world.home(leader, group), NodeId(node as u32 + 1));
        let is_brought_up = |core: &SimCore| {
            let peers = core.group_status(slot).raft.peers;
            peers.iter().any(|peer| peer.node == node && peer.state == "snapshot")
        };
        world.core(at).is_some_and(is_brought_up)
    });
    !needs_snapshot
        && world.replica(node, group).map_or(world.is_up(node), |(core, slot)| {
            let status = core.group_status(slot);
            !status.raft.lost.is_any() && status.unreadable.is_none() && core.apply_failure(slot).is_none()
        })
}

/// Whether `voter` votes in the configuration that `node` knows.
fn counts_on(world: &World, group: GroupId, node: usize, voter: usize) -> bool {
    world
        .replica(node, group)
        .is_some_and(|(core, slot)| core.membership(slot).0.is_voter(NodeId(voter as u32 + 1)))
}

/// Whether these nodes are a quorum of each configuration that one of them knows.
fn are_quorum(world: &World, group: GroupId, nodes: &[usize]) -> bool {
    let mut known = 0;
    let agrees = nodes.iter().all(|&node| {
        let Some((core, slot)) = world.replica(node, group) else { return world.is_up(node) };
        let membership = core.membership(slot).0;
        known += usize::from(!membership.is_empty());
        membership.is_empty() || is_quorum(membership, |voter| nodes.contains(&(voter.0 as usize - 1)))
    });
    agrees && known > 0
}
