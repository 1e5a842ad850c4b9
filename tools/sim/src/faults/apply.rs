//! What each kind of fault does when it begins and ends.
//!
//! Faults may overlap and end in any order, so network conditions and disk latencies are recomputed from all
//! active faults on every change.

use logdrive::core::Event as CoreEvent;
use logdrive_shard::{GroupId, MemberStep, MembershipChange, NodeId};

use super::clock::{MILLISECOND, Nanos};
use super::faults::{CutDirection, Fault, FaultKind, FaultTarget, Stop, TurnPoint};
use super::network::Route;
use super::node::CoreAt;
use super::observer::CheckResult;
use super::operators::change_token;
use super::placement::NO_GROUP;
use super::queue::WorldEvent;
use super::shape::DISK_BYTES;
use super::trace::TraceEvent;
use super::traps::TrapState;
use super::turn::UNTRACKED_TOKEN;
use super::world::World;

/// A fault that has been applied.
pub(super) struct ActiveFault {
    pub(super) fault: Fault,
    pub(super) is_over: bool,
    /// The resolved target node.
    pub(super) node: usize,
    /// The resolved group, if the fault has several steps in one.
    pub(super) group: GroupId,
    /// A trap's progress and lasting effects.
    pub(super) trap: TrapState,
}

impl World {
    pub(super) fn apply_listed_fault(&mut self, at: usize) -> CheckResult {
        let fault = self.faults[at].clone();
        self.apply_fault(fault)
    }

    /// Applies a fault now.
    pub fn apply_fault(&mut self, mut fault: Fault) -> CheckResult {
        self.choose_trap_group(&mut fault.what);
        let Some(node) = self.resolve_target(&fault.what) else { return Ok(()) };
        let name = fault.what.name();
        self.trace.record(self.now, NodeId::NONE, None, TraceEvent::Strikes(fault.id, name));
        self.clear_repaired_damage();
        if !fault.what.counts_on_hit() {
            // The other kinds are counted when they hit an operation or block.
            *self.injected.entry(name).or_default() += 1;
        }
        self.notify(|observer, world| observer.struck(world, &fault))?;
        let (span, what) = (fault.span, fault.what.clone());
        let active = self.active.len();
        let is_over = span == 0;
        let group = match what {
            FaultKind::Change { group, .. } | FaultKind::Trap { group, .. } => self.group(group),
            _ => NO_GROUP,
        };
        self.active.push(ActiveFault { fault, is_over, node, group, trap: TrapState::default() });
        if span > 0 {
            self.queue.put(self.now + span, WorldEvent::EndFault { active: active as u32 });
        }
        self.begin_fault(&what, node, span, active)
    }

    /// The fault's target node (0 if it needs none), or `None` if the fault cannot apply now.
    fn resolve_target(&self, what: &FaultKind) -> Option<usize> {
        let nodes = self.nodes.len() as u32;
        let resolve = |whom: &FaultTarget| match *whom {
            FaultTarget::Node(node) => Some((node % nodes) as usize),
            FaultTarget::LeaderOf(group) => self.leader_of(self.group(group)),
        };
        match what {
            FaultKind::Crash { whom, .. }
            | FaultKind::CrashInTurn { whom, .. }
            | FaultKind::CrashInStart { whom, .. }
            | FaultKind::Aside { whom, .. }
            | FaultKind::Straggle { whom, .. }
            | FaultKind::Pause { whom } => resolve(whom).filter(|&node| self.nodes[node].is_up),
            FaultKind::CrashSlowLeader { group, .. } => self.leader_of(self.group(*group)),
            FaultKind::Restore { node } | FaultKind::Wipe { node } => {
                let node = (node % nodes) as usize;
                let is_wipe = matches!(what, FaultKind::Wipe { .. });
                let fits = self.can_do_without(node) && (!is_wipe || self.all_have_met(node));
                fits.then_some(node)
            }
            FaultKind::Bug { node, .. } | FaultKind::Retimed { node, .. } => Some((node % nodes) as usize)
                .filter(|&node| self.nodes[node].is_up && !self.nodes[node].has_lost_data),
            FaultKind::SlowCore { node, .. }
            | FaultKind::Bridge { node, .. }
            | FaultKind::ClockStep { node, .. }
            | FaultKind::ClockDrift { node, .. }
            | FaultKind::DiskSlow { node, .. }
            | FaultKind::DiskFull { node, .. }
            | FaultKind::DiskGone { node }
            | FaultKind::Rot { node, .. }
            | FaultKind::SnapshotRot { node, .. }
            | FaultKind::SnapshotDisk { node, .. }
            | FaultKind::Snapshots { node, .. }
            | FaultKind::Disk { node, .. } => Some((node % nodes) as usize),
            FaultKind::Transfer { group, .. }
            | FaultKind::Change { group, .. }
            | FaultKind::Trap { group, .. } => {
                self.leader_of(self.group(*group)).filter(|&node| self.nodes[node].responds(self.now))
            }
            FaultKind::Apart { one: from, other: to, .. }
            | FaultKind::Cut { from, to }
            | FaultKind::Link { from, to, .. }
            | FaultKind::Clog { from, to } => (from % nodes != to % nodes).then_some(0),
            FaultKind::Reset { .. } => (!self.connections.is_empty()).then_some(0),
            FaultKind::Blackout
            | FaultKind::Partition { .. }
            | FaultKind::FatalEntry { .. }
            | FaultKind::WallStep { .. } => Some(0),
        }
    }

    /// Maps a fault's group index to an existing group.
    pub(super) fn group(&self, group: u32) -> GroupId {
        self.directory.live()[(group % self.group_count()) as usize]
    }

    fn begin_fault(&mut self, what: &FaultKind, node: usize, span: Nanos, active: usize) -> CheckResult {
        match *what {
            FaultKind::Crash { how, .. } => {
                self.stop_node(node, how)?;
                self.start_later(node, span);
            }
            FaultKind::CrashInTurn { point, how, .. } => self.schedule_crash(node, point, how, span),
            FaultKind::CrashInStart { how, operations, times, .. } => {
                self.nodes[node].startup_crash = Some((operations, how, times));
                self.stop_node(node, how)?;
                self.start_later(node, span);
            }
            FaultKind::Trap { .. } => self.step_trap(active)?,
            FaultKind::CrashSlowLeader { slow, .. } => {
                self.slow_disks();
                let wait = self.random.fault_effects.below(2 * slow);
                self.queue.put(self.now + wait, WorldEvent::ContinueFault { active: active as u32 });
            }
            FaultKind::Blackout => {
                for node in 0..self.nodes.len() {
                    self.stop_node(node, Stop::PowerLoss)?;
                    let pause = self.random.fault_effects.below(span.max(1));
                    self.start_later(node, pause);
                }
            }
            FaultKind::Pause { .. } => self.pause(node, self.now + span),
            FaultKind::Aside { core, after_turn, .. } => self.stall_core(node, core, span, after_turn),
            FaultKind::Straggle { .. } => {
                self.stop_node(node, Stop::Kill)?;
                self.start_later(node, span / 2);
            }
            FaultKind::SlowCore { .. } => self.slow_cores(),
            FaultKind::Restore { .. } => self.back_up(node),
            FaultKind::Wipe { .. } => self.wipe(node)?,
            FaultKind::Bug { after, kind, .. } => self.begin_bug(node, after, kind),
            FaultKind::FatalEntry { after, .. } => self.begin_fatal_entry(active, after),
            FaultKind::Retimed { permille, .. } => self.restart_with_timeouts(node, permille)?,
            FaultKind::Partition { .. } | FaultKind::Bridge { .. } | FaultKind::Apart { .. } => {
                self.recompute_routes();
                let hangs = matches!(
                    what,
                    FaultKind::Partition { breaks: false, .. } | FaultKind::Apart { breaks: false, .. }
                );
                if !hangs {
                    self.reset_cut_connections();
                }
            }
            FaultKind::Cut { .. } | FaultKind::Link { .. } | FaultKind::Clog { .. } => {
                self.recompute_routes()
            }
            FaultKind::Reset { connection } => {
                let connection = connection as usize % self.connections.len();
                let notice = [(); 2].map(|()| self.random.fault_effects.below(50 * MILLISECOND));
                self.reset(connection, notice);
            }
            FaultKind::ClockStep { ahead, .. } => {
                self.nodes[node].clock.step(self.now, ahead);
                self.clock_changed(node);
            }
            FaultKind::ClockDrift { ppm, .. } => {
                self.nodes[node].clock.drift(self.now, ppm.into());
                self.clock_changed(node);
            }
            FaultKind::WallStep { nodes, reboots, .. } => self.begin_wall_step(nodes, reboots)?,
            FaultKind::Transfer { group, to } => self.transfer(self.group(group), node, to),
            FaultKind::Change { group, choice } => {
                if let Some(after) = self.order_change(self.group(group), node, choice) {
                    self.queue.put(self.now + after, WorldEvent::ContinueFault { active: active as u32 });
                }
            }
            FaultKind::DiskSlow { .. } => self.slow_disks(),
            FaultKind::DiskFull { left, .. } => self.fill_disks(node, left.into()),
            FaultKind::Disk { core, ref fault, .. } => {
                self.inject_disk_fault(node, core, fault);
            }
            FaultKind::DiskGone { .. } => self.lose_disk(node),
            FaultKind::Rot { core, place, what, .. } => self.rot(node, core, place, what),
            FaultKind::SnapshotDisk { core, ref fault, .. } => {
                self.inject_snapshot_disk_fault(node, core, fault);
            }
            FaultKind::SnapshotRot { core, place, what, .. } => self.rot_snapshot(node, core, place, what),
            FaultKind::Snapshots { group, count, .. } => self.order_snapshots(node, group, count),
        }
        Ok(())
    }

    /// Runs the next step of a multi-step fault.
    pub(super) fn continue_fault(&mut self, active: usize) -> CheckResult {
        let ActiveFault { fault, node, is_over, .. } = &self.active[active];
        let (node, span) = (*node, fault.span);
        if let FaultKind::Change { choice, .. } = fault.what {
            self.change(self.active[active].group, node, choice / 3);
            return Ok(());
        }
        if let FaultKind::Trap { .. } = fault.what {
            return self.step_trap(active);
        }
        if let FaultKind::Restore { .. } = fault.what {
            return self.restart_refused_node(active, node);
        }
        let FaultKind::CrashSlowLeader { how, companion, .. } = fault.what else { return Ok(()) };
        if *is_over {
            return Ok(());
        }
        let companion = companion.map(|node| node as usize % self.nodes.len());
        for node in [Some(node), companion].into_iter().flatten() {
            if self.nodes[node].is_up {
                self.stop_node(node, how)?;
                self.start_later(node, span);
            }
        }
        Ok(())
    }

    pub(super) fn end_fault(&mut self, active: usize) -> CheckResult {
        let ended = &mut self.active[active];
        if std::mem::replace(&mut ended.is_over, true) {
            return Ok(());
        }
        let (id, what, node) = (ended.fault.id, ended.fault.what.clone(), ended.node);
        self.trace.record(self.now, NodeId::NONE, None, TraceEvent::Ends(id, what.name()));
        match what {
            FaultKind::Pause { .. } if self.nodes[node].paused_until <= self.now => self.resume(node),
            FaultKind::Aside { .. } => self.end_core_stalls(node),
            FaultKind::SlowCore { .. } => self.slow_cores(),
            FaultKind::Restore { .. }
                if self.can_do_without(node) && self.all_peers_detect_rollback(node) =>
            {
                self.restore(node)?;
                self.schedule_refused_restart(active);
            }
            FaultKind::Restore { .. } => self.nodes[node].backup = None,
            FaultKind::Bug { .. } => self.repair(node)?,
            FaultKind::FatalEntry { restarts, .. } => self.end_fatal_entry(restarts)?,
            FaultKind::Retimed { .. } => self.restart_with_timeouts(node, 1_000)?,
            FaultKind::Partition { .. }
            | FaultKind::Bridge { .. }
            | FaultKind::Apart { .. }
            | FaultKind::Cut { .. }
            | FaultKind::Clog { .. } => {
                self.recompute_routes();
                self.deliver_delayed();
            }
            FaultKind::Link { .. } => {
                self.recompute_routes();
                self.reset_disturbed_connections();
            }
            FaultKind::ClockDrift { .. } => {
                self.nodes[node].clock.drift(self.now, 0);
                self.clock_changed(node);
            }
            FaultKind::CrashSlowLeader { .. } | FaultKind::DiskSlow { .. } | FaultKind::Straggle { .. } => {
                self.slow_disks();
            }
            FaultKind::WallStep { .. } => self.end_wall_step()?,
            FaultKind::DiskFull { .. } => self.empty_disks(node),
            FaultKind::Trap { .. } => self.end_trap(active)?,
            _ => {}
        }
        Ok(())
    }

    /// Makes the node crash when it next reaches `point`.
    pub(super) fn schedule_crash(&mut self, node: usize, point: TurnPoint, how: Stop, span: Nanos) {
        self.nodes[node].pending_crash = Some((point, how, span));
        let (TurnPoint::InDisk(operations) | TurnPoint::InSnapshotDisk(operations)) = point else { return };
        let cores = self.nodes[node].cores.clone();
        let at = cores.start + operations as usize % cores.len();
        match point {
            TurnPoint::InSnapshotDisk(_) => self.cores[at].snapshots.halt_after(operations.into()),
            _ => self.cores[at].platter.halt_after(operations.into()),
        }
    }

    /// Wakes the node's cores so that they recompute their deadlines.
    pub(super) fn clock_changed(&mut self, node: usize) {
        for at in self.cores_of(node) {
            if self.cores[at.0].live.is_some() {
                self.wake(at);
            }
        }
    }

    // -- combined effect of active faults -------------------------------------------------------------------

    pub(super) fn active_kinds(&self) -> impl Iterator<Item = (&FaultKind, usize)> {
        self.active.iter().filter(|active| !active.is_over).map(|active| (&active.fault.what, active.node))
    }

    pub(super) fn recompute_routes(&mut self) {
        let nodes = self.nodes.len();
        let mut ways = vec![Route::default(); nodes * nodes];
        let is_inside = |inside: u16, node: usize| inside >> (node % 16) & 1 == 1;
        for (what, node) in self.active_kinds() {
            for (at, route) in ways.iter_mut().enumerate() {
                let (from, to) = (at / nodes, at % nodes);
                let is = |f: u32, t: u32| (f as usize % nodes, t as usize % nodes) == (from, to);
                match *what {
                    FaultKind::Partition { inside, ways, .. } => {
                        let (out, inward) = match (is_inside(inside, from), is_inside(inside, to)) {
                            (true, false) => (true, false),
                            (false, true) => (false, true),
                            _ => (false, false),
                        };
                        route.is_cut |= match ways {
                            CutDirection::Both => out || inward,
                            CutDirection::Outward => out,
                            CutDirection::Inward => inward,
                        };
                    }
                    FaultKind::Bridge { inside, .. } => {
                        let apart = is_inside(inside, from) != is_inside(inside, to);
                        route.is_cut |= apart && from != node && to != node;
                    }
                    FaultKind::Apart { one, other, .. } => route.is_cut |= is(one, other) || is(other, one),
                    FaultKind::Cut { from, to } => route.is_cut |= is(from, to),
                    FaultKind::Clog { from, to } => route.is_clogged |= is(from, to),
                    FaultKind::Link { from, to, trouble } if is(from, to) => route.trouble = trouble,
                    _ => {}
                }
            }
        }
        for &(from, to) in self.active.iter().filter(|active| !active.is_over).flat_map(|a| &a.trap.cuts) {
            ways[from * nodes + to].is_cut = true;
        }
        self.routes = ways;
        let trapped = self.active.iter().filter(|active| !active.is_over);
        self.muted = trapped.filter_map(|active| active.trap.muted).collect();
    }

    pub(super) fn reset_disturbed_connections(&mut self) {
        for connection in 0..self.connections.len() {
            if self.connections[connection].is_disturbed {
                let notice = [(); 2].map(|()| self.random.fault_effects.below(50 * MILLISECOND));
                self.reset(connection, notice);
            }
        }
    }

    fn slow_cores(&mut self) {
        self.cores.iter_mut().for_each(|core| core.turn_takes = 0);
        let slow: Vec<_> = self
            .active_kinds()
            .filter_map(|(what, node)| match *what {
                FaultKind::SlowCore { core, turn, .. } => Some((node, core, turn)),
                _ => None,
            })
            .collect();
        for (node, core, turn) in slow {
            let cores = self.nodes[node].cores.clone();
            self.cores[cores.start + core as usize % cores.len()].turn_takes = turn;
        }
    }

    pub(super) fn slow_disks(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.update_disk_latency(node));
    }

    /// Sets the latency of a node's disks, from the faults that are active.
    pub(super) fn update_disk_latency(&mut self, node: usize) {
        let slowest =
            self.active_kinds().filter(|(_, hit)| *hit == node).filter_map(|(what, _)| match *what {
                FaultKind::DiskSlow { up_to, .. } => Some(up_to),
                FaultKind::CrashSlowLeader { slow, .. } | FaultKind::Straggle { slow, .. } => Some(slow),
                _ => None,
            });
        let trapped = self.active.iter().filter(|active| !active.is_over).filter_map(|a| a.trap.slow);
        let trapped = trapped.filter(|(hit, _)| *hit == node).map(|(_, slow)| slow);
        let takes = match slowest.chain(trapped).max() {
            Some(slowest) => slowest / 10..slowest,
            None => self.shape.disk_takes.clone(),
        };
        for at in self.nodes[node].cores.clone() {
            if let Some(live) = &mut self.cores[at].live {
                live.core.wal().disk().inner.set_latency(takes.clone());
                live.core.snapshot_disk().inner.set_latency(takes.clone());
                // Operations in flight may now be due earlier.
                self.wake(CoreAt(at));
            }
        }
    }

    /// Leaves `left` free bytes on each of a node's disks.
    pub(super) fn fill_disks(&mut self, node: usize, left: u64) {
        self.nodes[node].disk_is_suspect = true;
        for at in self.nodes[node].cores.clone() {
            for platter in [&self.cores[at].platter, &self.cores[at].snapshots] {
                let used: u64 = platter.list().iter().map(|file| file.1).sum();
                platter.set_capacity(used + left);
            }
        }
    }

    pub(super) fn empty_disks(&mut self, node: usize) {
        for at in self.nodes[node].cores.clone() {
            self.cores[at].platter.set_capacity(DISK_BYTES);
            self.cores[at].snapshots.set_capacity(self.shape.snapshot_disk_bytes);
        }
    }

    // -- operator commands ----------------------------------------------------------------------------------

    pub(super) fn transfer(&mut self, group: GroupId, leader: usize, to: u32) {
        let to = self.nodes[to as usize % self.nodes.len()].id;
        let (at, slot) = self.request_target(leader, group);
        if let Some(port) = self.cores[at.0].live.as_ref().map(|live| live.port) {
            self.input(at, CoreEvent::Transfer { port, token: UNTRACKED_TOKEN, slot, to });
        }
    }

    /// Requests one of the membership changes that leave at least three voters, or all nodes in a smaller
    /// cluster.
    pub(super) fn change(&mut self, group: GroupId, leader: usize, choice: u32) {
        let Some((at, slot)) = self.live_home(leader, group) else { return };
        let Some(live) = &self.cores[at.0].live else { return };
        let (port, status) = (live.port, live.core.group_status(slot));
        let membership = &status.raft.membership;
        let change = if membership.is_joint() {
            MembershipChange::leave()
        } else {
            let voters = membership.voters();
            let outsiders = self.nodes.iter().filter(|node| !node.has_lost_data).map(|node| node.id);
            let mut changes: Vec<Vec<MemberStep>> = Vec::new();
            for outsider in outsiders.filter(|&node| !membership.contains(node)) {
                changes.push(vec![MemberStep::AddLearner(outsider)]);
                changes.push(vec![MemberStep::AddVoter(outsider)]);
                changes.extend(
                    voters.iter().map(|&out| vec![MemberStep::AddVoter(outsider), MemberStep::Remove(out)]),
                );
            }
            for &learner in membership.learners() {
                changes.push(vec![MemberStep::Promote(learner)]);
                // A joint change; it is refused if the new voter's log is behind.
                changes.extend(
                    voters.iter().map(|&out| vec![MemberStep::Promote(learner), MemberStep::Remove(out)]),
                );
                changes.push(vec![MemberStep::Remove(learner)]);
            }
            if voters.len() > 3 {
                changes.extend(voters.iter().map(|&voter| vec![MemberStep::Remove(voter)]));
                changes.extend(voters.iter().map(|&voter| vec![MemberStep::Demote(voter)]));
            }
            if changes.is_empty() {
                return;
            }
            MembershipChange::of(&changes[choice as usize % changes.len()])
        };
        let (_, slot) = self.request_target(leader, group);
        self.change_asked(at, group);
        self.input(at, CoreEvent::Change { port, token: change_token(group), slot, change: &change });
    }

    /// Requests a specific membership change.
    pub(super) fn order_steps(&mut self, group: GroupId, leader: usize, steps: &[MemberStep]) {
        let (at, slot) = self.request_target(leader, group);
        let Some(port) = self.cores[at.0].live.as_ref().map(|live| live.port) else { return };
        let change = MembershipChange::of(steps);
        self.change_asked(at, group);
        self.input(at, CoreEvent::Change { port, token: change_token(group), slot, change: &change });
    }

    /// Whether every group keeps an intact quorum if this node is lost permanently.
    fn can_do_without(&self, node: usize) -> bool {
        let spoiled = self.nodes.iter().filter(|node| node.has_lost_data).count();
        // Groups of three voters tolerate one loss, however their membership changes.
        let others_are_whole = (0..self.nodes.len()).all(|other| other == node || !self.holds_damage(other));
        self.nodes.len() >= 3
            && spoiled == 0
            && !self.nodes[node].has_lost_data
            && others_are_whole
            && !self.shape.has_small_groups
    }

    /// Whether all peers have met a node. One that has not cannot detect that it lost data.
    fn all_have_met(&self, node: usize) -> bool {
        let others = self.nodes.iter().filter(|other| other.id != self.nodes[node].id);
        others.map(|other| other.memory.of(self.nodes[node].id)).all(|known| known.is_some())
    }

    /// Ends all faults that are active, at once.
    pub(super) fn end_all_faults(&mut self) -> CheckResult {
        for active in 0..self.active.len() {
            match self.active[active].fault.what {
                FaultKind::Restore { .. } => self.active[active].is_over = true,
                _ => self.end_fault(active)?,
            }
        }
        for node in 0..self.nodes.len() {
            // A process whose disk has halted counts as dead, even if only a removal has failed so far.
            if self.nodes[node].is_up
                && self.nodes[node].cores.clone().any(|at| self.cores[at].snapshots.halted())
            {
                self.stop_node(node, Stop::Kill)?;
            }
            (self.nodes[node].pending_crash, self.nodes[node].startup_crash) = (None, None);
            for at in self.nodes[node].cores.clone() {
                for platter in [&self.cores[at].platter, &self.cores[at].snapshots] {
                    platter.clear_faults();
                    platter.revive();
                }
                if let Some(live) = &mut self.cores[at].live {
                    live.core.wal().disk().inner.end_delays();
                    live.core.snapshot_disk().inner.end_delays();
                    self.wake(CoreAt(at));
                }
            }
            if self.nodes[node].is_up && self.nodes[node].paused_until > 0 {
                self.resume(node);
            }
        }
        self.reset_disturbed_connections();
        Ok(())
    }
}
