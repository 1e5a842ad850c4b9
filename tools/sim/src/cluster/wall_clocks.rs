//! The nodes' system clocks, their steps, and the operator who corrects the cluster's time afterwards.

use logdrive::api::{CLOCK_TOLERANCE_MS, StateMachine};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive_shard::Moment;

use super::clock::{MILLISECOND, Nanos, SECOND};
use super::faults::{Fault, FaultId, FaultKind, Stop};
use super::observer::{CheckResult, Violation, ensure};
use super::plan::{MachineKind, Plan, START};
use super::random::{RandomPurpose, chance, stream, within};
use super::world::World;

/// Initial wall-clock time, in Unix milliseconds.
const BEGINNING_MS: u64 = 1_767_225_600_000;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: i64 = 86_400_000;
/// No clock is further ahead than this, except by a step of a day.
pub(super) const USUAL_ERROR_MS: u64 = 3 * HOUR_MS;

/// What the world knows about the system clocks.
#[derive(Default)]
pub(super) struct WallClocks {
    /// All clocks show the true time from here on.
    are_right: bool,
    /// Nodes that have started with a stepped clock may keep its time.
    pub(super) may_be_wrong: bool,
    /// How often a node has started with a stepped clock.
    pub(super) wrong_starts: u32,
    /// How often the operator has asked for a correction.
    pub(super) corrections: u32,
}

/// A third of the runs have one step, on one node, on some or on all. It has its own stream, and leaves the other faults as they are.
pub(super) fn draw_step(plan: &Plan, id: FaultId) -> Option<Fault> {
    let random = &mut stream(plan.seed, RandomPurpose::Faults, u32::MAX.into());
    if plan.faults_end() <= START || !chance(random, 3) {
        return None;
    }
    let at = within(random, START..plan.faults_end());
    let one = 1 << random.below(plan.nodes.clamp(1, u32::BITS).into());
    let nodes = [one, !one, u32::MAX, u32::MAX][random.below(4) as usize];
    let size = if chance(random, 4) { 600 + random.below(20_000) as i64 } else { DAY_MS };
    let by_ms = if chance(random, 3) { -size } else { size };
    let what = FaultKind::WallStep { nodes, by_ms, reboots: chance(random, 3) };
    Some(Fault { id, at, span: within(random, SECOND / 10..5 * SECOND), what })
}

impl World {
    /// The true time of day in Unix milliseconds.
    pub(super) fn true_time(&self) -> u64 {
        BEGINNING_MS + self.now / MILLISECOND
    }

    /// A node's system clock. Of every three nodes, one is an hour ahead and one stands still between jumps every four seconds.
    pub(super) fn system_time(&self, node: usize) -> u64 {
        let time = match self.nodes[node].id.0 % 3 {
            _ if self.wall_clocks.are_right => self.true_time(),
            0 => self.true_time() + HOUR_MS,
            1 => self.true_time() - self.now / MILLISECOND % 4_000,
            _ => self.true_time(),
        };
        time.saturating_add_signed(self.nodes[node].wall_step_ms)
    }

    /// Recomputes the nodes' steps from the active faults.
    pub(super) fn step_wall_clocks(&mut self) {
        for node in 0..self.nodes.len() {
            let steps = self.active_kinds().map(|(what, _)| match *what {
                FaultKind::WallStep { nodes, by_ms, .. } if is_among(nodes, node) => by_ms,
                _ => 0,
            });
            self.nodes[node].wall_step_ms = steps.fold(0, i64::saturating_add);
            self.clock_changed(node);
        }
    }

    pub(super) fn begin_wall_step(&mut self, nodes: u32, reboots: bool) -> CheckResult {
        self.step_wall_clocks();
        for node in (0..self.nodes.len()).filter(|&node| reboots && is_among(nodes, node)) {
            if self.nodes[node].is_up {
                self.stop_node(node, Stop::Kill)?;
                self.start_later(node, 20 * MILLISECOND);
            }
        }
        Ok(())
    }

    /// The clocks return. Half the time the operator corrects the cluster at once, whatever else is going on.
    pub(super) fn end_wall_step(&mut self) -> CheckResult {
        self.step_wall_clocks();
        let have_returned = self.nodes.iter().all(|node| node.wall_step_ms == 0);
        if have_returned && chance(&mut self.random.fault_effects, 2) { self.correct_time() } else { Ok(()) }
    }

    /// The reading from which a starting core takes its time.
    pub(super) fn starting_time(&mut self, node: usize) -> u64 {
        if self.nodes[node].wall_step_ms != 0 {
            self.reach("starts with a stepped clock");
            self.wall_clocks.may_be_wrong = true;
            self.wall_clocks.wrong_starts += 1;
        }
        self.system_time(node)
    }

    /// Upgrades the cluster, and corrects the time on every running core.
    fn correct_time(&mut self) -> CheckResult {
        self.note(None, || "the operator corrects the time".to_owned());
        self.wall_clocks.may_be_wrong = false;
        self.wall_clocks.corrections += 1;
        for node in 0..self.nodes.len() {
            self.set_level(node, LEVEL_WITH_LIMITS);
            let (now, time) = (Moment(self.nodes[node].clock.shows(self.now)), self.system_time(node));
            for at in self.nodes[node].cores.clone() {
                let state = &mut self.cores[at];
                let Some(live) = &mut state.live else { continue };
                state.read_clock = now;
                live.core.set_clock(now, time);
                let corrected = live.core.correct_time(now, true);
                corrected.map_err(|error| Violation::new("the time can be corrected", error.to_string()))?;
            }
            self.clock_changed(node);
        }
        Ok(())
    }

    /// After a step, one correction with right clocks must give every core and every group the true time, and it must keep running.
    pub(super) fn time_returns(&mut self) -> CheckResult {
        if !self.active.iter().any(|active| matches!(active.fault.what, FaultKind::WallStep { .. })) {
            return Ok(());
        }
        self.wall_clocks.are_right = true;
        if self.cores().filter_map(|at| self.core(at)).any(|core| core.health().clock.groups_ahead > 0) {
            self.reach("groups ahead in time");
        }
        self.correct_time()?;
        let limit = self.longest_heal();
        // Two rounds show the rate.
        for _ in 0..2 {
            self.run_for(3 * SECOND / 2)?;
            self.check_times(limit)?;
        }
        self.settle(limit)
    }

    fn check_times(&mut self, limit: Nanos) -> CheckResult {
        // A correction leaves a group alone that is within the tolerance, and a leader's time may lag by as much.
        let slack = 2 * CLOCK_TOLERANCE_MS;
        let earliest = self.true_time() - slack;
        self.every_group_takes_a_write(limit)?;
        let true_times = earliest..=self.true_time() + slack;
        for at in self.cores().filter(|&at| self.is_participating(self.node_of(at))) {
            let clock = self.core(at).map(|core| core.health().clock).unwrap_or_default();
            ensure(clock.agrees_with_system(), "the cores return to the true time", || format!("{clock:?}"))
                .map_err(|broken| broken.on_node(self.node_id(at)))?;
        }
        let has_time = self.plan.machine == MachineKind::Kv && !self.shape.is_dynamic && self.user.is_none();
        for group in self.groups().filter(|&group| has_time && !self.is_orphaned(group)) {
            let replicas = (0..self.nodes.len()).filter(|&node| self.is_participating(node));
            let replicas = replicas.filter_map(|node| self.replica(node, group));
            let newest = replicas.max_by_key(|(core, slot)| core.applied(*slot));
            let time = newest.map_or(0, |(core, slot)| core.machine().applied_time(slot.0));
            ensure(true_times.contains(&time), "the groups return to the true time", || {
                format!("a write has the time {time}, and the true time is within {true_times:?}")
            })
            .map_err(|broken| broken.in_group(group))?;
        }
        Ok(())
    }
}

fn is_among(nodes: u32, node: usize) -> bool {
    nodes.rotate_right(node as u32) & 1 != 0
}
