//! The liveness phase: faults stop for a random quorum, and all groups must converge in bounded time. Then
//! the remaining node returns.

use logdrive_shard::{GroupId, NodeId};

use super::clock::{MILLISECOND, Nanos, SECOND};
use super::dynamic::directory::Stage;
use super::faults::Stop;
use super::node::CoreAt;
use super::observer::{CheckResult, Violation, ensure};
use super::ops::ClientOpKind;
use super::random::chance;
use super::world::World;

/// How often convergence is checked.
const POLL_INTERVAL: Nanos = 20 * MILLISECOND;

impl World {
    /// Ends all faults and restarts stopped nodes, except that one node may stay down or paused.
    pub fn heal_a_quorum(&mut self) -> CheckResult {
        self.end_all_faults()?;
        self.buggify.end();
        let broken = self.choose_broken();
        for node in 0..self.nodes.len() {
            if broken == Some(node) {
                self.keep_unavailable(node)?;
            } else if !self.nodes[node].is_up && !self.nodes[node].stays_down {
                self.nodes[node].disk_is_suspect = self.disk_lied(node);
                self.start_node(node)?;
            }
        }
        self.replace_failing_disks()?;
        self.note(None, || format!("troubles stop; stays broken: {broken:?} (from 0)"));
        if self.shape.is_heavy { self.flood_orphans() } else { Ok(()) }
    }

    /// Ends all faults and restarts stopped nodes.
    pub fn heal(&mut self) -> CheckResult {
        self.end_all_faults()?;
        self.buggify.end();
        self.heal_the_rest()
    }

    /// Picks the node that stays unavailable. There is none in a third of the runs, with fewer than three
    /// nodes, or if a node has lost its data.
    fn choose_broken(&mut self) -> Option<usize> {
        let nodes = self.nodes.len();
        let random = &mut self.random.heal;
        if nodes < 3 || self.shape.has_small_groups || chance(random, 3) {
            return None;
        }
        let mut node = random.below(nodes as u64) as usize;
        self.clear_repaired_damage();
        if let Some(damaged) = (0..nodes).find(|&node| self.holds_damage(node)) {
            // A group tolerates one failure, and the damaged node already counts as one.
            node = damaged;
        }
        self.nodes.iter().all(|node| !node.has_lost_data).then_some(node)
    }

    fn keep_unavailable(&mut self, node: usize) -> CheckResult {
        if self.nodes[node].is_up && chance(&mut self.random.heal, 2) {
            self.reach("healed with a node frozen");
            self.pause(node, Nanos::MAX);
            return Ok(());
        }
        self.reach("healed with a node down");
        self.nodes[node].stays_down = true;
        self.stop_node(node, Stop::Kill)
    }

    /// Brings back the unavailable nodes, except those that lost their data.
    pub fn heal_the_rest(&mut self) -> CheckResult {
        self.note(None, || "everybody comes back".to_owned());
        for node in 0..self.nodes.len() {
            self.nodes[node].stays_down = self.nodes[node].has_lost_data && !self.nodes[node].is_up;
            if self.nodes[node].stays_down {
                continue;
            }
            if !self.nodes[node].is_up {
                self.nodes[node].disk_is_suspect = self.disk_lied(node);
                self.start_node(node)?;
            } else if self.nodes[node].paused_until > self.now {
                self.resume(node);
            }
        }
        self.replace_failing_disks()
    }

    /// Restarts nodes that report a failing disk, as their operator would after replacing it. Such a node
    /// makes no repairs until then.
    fn replace_failing_disks(&mut self) -> CheckResult {
        for node in 0..self.nodes.len() {
            let gave_up = |at| self.core(CoreAt(at)).is_some_and(|core| core.status().disk_failing);
            if self.is_participating(node) && self.nodes[node].cores.clone().any(gave_up) {
                self.reach("disks given up and replaced");
                self.stop_node(node, Stop::Clean)?;
                self.nodes[node].disk_is_suspect = self.disk_lied(node);
                self.start_node(node)?;
            }
        }
        Ok(())
    }

    /// Whether a node is running, is not paused and has not lost its data.
    pub(super) fn is_participating(&self, node: usize) -> bool {
        self.nodes[node].responds(self.now) && !self.nodes[node].has_lost_data
    }

    fn groups_with_quorum(&self) -> impl Iterator<Item = GroupId> {
        self.groups().filter(|&group| !self.is_orphaned(group))
    }

    /// The leader of a group, and the participating members of its configuration.
    fn participating_members(&self, group: GroupId) -> Result<(usize, Vec<usize>), String> {
        let Some(leader) = self.leader_of(group).filter(|&leader| self.is_participating(leader)) else {
            return Err(format!("group {group} has no leader"));
        };
        let Some((at, slot)) = self.live_home(leader, group) else {
            return Err(format!("group {group}: the leader is down"));
        };
        let Some(core) = self.core(at) else { return Err(format!("group {group}: the leader is down")) };
        let status = core.group_status(slot);
        let members = status.raft.membership.members().map(|node| node.0 as usize - 1);
        let members =
            members.filter(|&node| self.is_participating(node) && !self.waits_for_lost_voter(node, group));
        Ok((leader, members.collect()))
    }

    /// Whether a member may have lost its vote while another voter has lost its data. It needs a report from
    /// every voter, so it waits until the operator replaces that one.
    pub fn waits_for_lost_voter(&self, node: usize, group: GroupId) -> bool {
        let Some(leader) = self.leader_of(group) else { return false };
        let Some((core, slot)) = self.replica(leader, group) else { return false };
        let membership = core.group_status(slot).raft.membership;
        let is_gone = |voter: NodeId| membership.is_voter(voter) && self.has_lost_data(voter.0 as usize - 1);
        membership.members().any(is_gone)
            && self.replica(node, group).is_some_and(|(core, slot)| core.group_status(slot).raft.lost.state)
    }

    /// Why the cluster has not converged, and in which group; `None` if it has.
    pub fn why_unsettled(&self) -> Option<(Option<GroupId>, String)> {
        let down = self.nodes.iter().find(|node| !node.is_up && !node.stays_down);
        if let Some(node) = down {
            return Some((None, format!("node {} is down", node.id)));
        }
        let why_unsettled = self
            .groups_with_quorum()
            .find_map(|group| self.why_group_unsettled(group).map(|why| (Some(group), why)));
        let why_unsettled = why_unsettled.or_else(|| self.unfinished_operation());
        let why_unsettled = why_unsettled.or_else(|| self.waiting_requests().map(|why| (None, why)));
        let mut well = (0..self.nodes.len()).filter(|&node| self.is_participating(node));
        why_unsettled.or_else(|| well.find_map(|node| self.why_mesh_unsettled(node)))
    }

    fn why_group_unsettled(&self, group: GroupId) -> Option<String> {
        let (leader, members) = match self.participating_members(group) {
            Ok(found) => found,
            Err(why) => return Some(why),
        };
        let mut first = None;
        for node in members {
            let (at, slot) = self.home(node, group);
            let Some(core) = self.core(at).filter(|_| (slot.0 as usize) < self.summaries(at).len()) else {
                return Some(format!("node {} has no running replica", self.nodes[node].id));
            };
            let id = self.nodes[node].id;
            // A summary is renewed only when a group steps, which hearing a late pulse need not cause.
            let followed = Some(core.leader_of(slot)).filter(|&known| known == id || core.hears(known));
            if followed != Some(self.nodes[leader].id) {
                return Some(format!("node {id} follows {}", followed.unwrap_or(NodeId::NONE)));
            }
            let status = core.group_status(slot);
            let state =
                (status.applied, status.raft.last, self.digest_of(at, slot), self.counter_of(at, slot).count);
            if state.0 != state.1 {
                return Some(format!("node {id} applied {} of {}", state.0, state.1));
            }
            match first {
                None => first = Some((id, state)),
                Some((other, expected)) if expected != state => {
                    return Some(format!("node {other} has {expected:?}, node {id} has {state:?}"));
                }
                Some(_) => {}
            }
        }
        None
    }

    /// Describes a core with unanswered requests. Requests must complete on removed members too.
    fn waiting_requests(&self) -> Option<String> {
        self.cores().find_map(|at| {
            let node = self.cores[at.0].node;
            let waiting = self.core(at).filter(|_| self.is_participating(node))?.requests_waiting();
            (waiting > 0).then(|| format!("node {}: {waiting} requests are unanswered", self.nodes[node].id))
        })
    }

    /// Runs until all groups are idle and their members agree.
    pub fn settle(&mut self, limit: Nanos) -> CheckResult {
        let end = self.now + limit;
        while let Some((group, why)) = self.why_unsettled() {
            if self.now >= end {
                let limit = limit / MILLISECOND;
                let mut broken = Violation::new(
                    "the cluster converges",
                    format!("still unsettled {limit} ms after the faults ended: {why}"),
                );
                broken.group = group;
                return Err(broken);
            }
            self.run_for(POLL_INTERVAL)?;
            if let Some(group) = group {
                self.restart_after_failed_loads(group)?;
            }
        }
        Ok(())
    }

    /// Restarts the nodes whose store could not load a snapshot because their disk had damaged the file, as an operator would.
    fn restart_after_failed_loads(&mut self, group: GroupId) -> CheckResult {
        for node in 0..self.nodes.len() {
            let failure = self.replica(node, group).and_then(|(core, slot)| core.apply_failure(slot));
            let has_failed =
                failure.is_some_and(|failure| failure.to_string().contains("cannot load the snapshot"));
            if has_failed && self.is_participating(node) && self.disk_lied(node) {
                self.stop_node(node, Stop::Clean)?;
                self.nodes[node].disk_is_suspect = true;
                self.start_node(node)?;
            }
        }
        Ok(())
    }

    /// Checks that every group with a quorum commits a write within `limit`.
    pub fn every_group_takes_a_write(&mut self, limit: Nanos) -> CheckResult {
        let end = self.now + limit;
        let mut open: Vec<(GroupId, Option<u64>)> =
            self.groups_with_quorum().map(|group| (group, None)).collect();
        loop {
            let mut left = Vec::new();
            open.retain(|(group, _)| self.directory[*group].stage != Stage::Removed);
            for (group, attempt) in open {
                match attempt.map(|attempt| self.answer(attempt)) {
                    Some(Some(Ok(_))) => continue,
                    Some(None) => left.push((group, attempt)),
                    Some(Some(Err(_))) | None => left.push((group, self.write_at_leader(group)?)),
                }
            }
            let Some(&(group, _)) = left.first() else { return Ok(()) };
            let waiting = left.len();
            if self.now >= end {
                let what = format!(
                    "{waiting} groups, including this one, accepted no write within {} ms",
                    limit / MILLISECOND
                );
                return Err(Violation::new("every group accepts a write", what).in_group(group));
            }
            open = left;
            self.run_for(POLL_INTERVAL / 4)?;
        }
    }

    fn write_at_leader(&mut self, group: GroupId) -> Result<Option<u64>, Box<Violation>> {
        match self.leader_of(group).filter(|&leader| self.is_participating(leader)) {
            Some(leader) => {
                self.ask_somewhere(ClientOpKind::Propose, group, NodeId(leader as u32 + 1)).map(Some)
            }
            None => Ok(None),
        }
    }

    /// Stops new client requests. Those in flight still complete.
    pub fn stop_clients(&mut self) {
        self.clients_run = false;
    }

    /// Runs the workload without faults for a while, then requires convergence.
    pub(super) fn load_then_settle(&mut self) -> CheckResult {
        self.clients_run = true;
        for client in 0..self.clients.len() {
            let pause = self.random.clients.below(100 * MILLISECOND);
            self.client_acts_later(client, pause);
        }
        self.run_for(2 * self.election_base() + if self.shape.is_dynamic { 0 } else { SECOND })?;
        let limit = self.longest_heal();
        if self.shape.is_heavy {
            self.catch_up_under_load(limit)?;
        }
        self.stop_clients();
        self.settle(limit)?;
        self.every_group_takes_a_write(limit)?;
        self.settle(limit)?;
        ensure(
            self.groups_with_quorum().all(|group| self.leader_of(group).is_some()),
            "every group has a leader",
            String::new,
        )
    }
}
