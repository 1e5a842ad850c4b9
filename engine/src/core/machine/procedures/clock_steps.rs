//! Clocks that step, and groups whose time has run ahead.
//!
//! A core keeps its time through a step of its system clock (`machine/clocks.rs`), and reports the distance. Nodes that all start
//! with wrong clocks cannot know that, and their groups apply a time that is ahead. Applied time never goes back, so the operator's
//! correction has three steps:
//!
//! 1. A leader appends the old time once more to the groups that have used it, so that their deadlines keep their distance.
//! 2. The core starts a new generation from its system clock. Its pulses carry that to the peers, which do the same. They reach a peer
//!    before any correction does, so no later leader stamps an entry with the old time.
//! 3. A leader appends a correction to each group that is ahead. The offset belongs to the group, because one for the whole cluster
//!    would expire everything in the groups that never saw the wrong time.
//!
//! These are rare events, and each looks at all groups of the core.

use std::ops::Range;
use std::time::Duration;

use logdrive_shard::Moment;
use logdrive_wal::Disk;

use crate::api::{CLOCK_TOLERANCE_MS, ClockStatus, CorrectTimeError, StateMachine};
use crate::core::state::Core;
use crate::node::LEVEL_WITH_LIMITS;

/// How long after the operator's call a core corrects the groups that it leads. That covers a few elections.
const CORRECTION_PERIOD: Duration = Duration::from_secs(30);
/// How often it looks for them meanwhile.
const CORRECTION_INTERVAL: Duration = Duration::from_millis(200);
/// A core that has settled gives its replicas this long to catch up, and then logs those that are ahead.
const WARNING_DELAY: Duration = Duration::from_secs(2);

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Sets the number of nodes in the cluster, of which a majority decides between clocks that disagree. The default is the number
    /// of members of the first group, or of nodes heard if that is higher.
    pub fn set_node_count(&mut self, nodes: usize) {
        self.clocks.node_count = Some(nodes);
    }

    /// This core's part of [`Engine::correct_time`](crate::runtime::Engine::correct_time). Call it on every core of every running
    /// node, after [`Core::set_clock`].
    pub fn correct_time(&mut self, now: Moment, may_advance: bool) -> Result<(), CorrectTimeError> {
        self.advance_clock(now);
        let distance = self.clocks.system_distance();
        if self.level < LEVEL_WITH_LIMITS {
            return Err(CorrectTimeError::NeedsLevel);
        }
        if distance > 0 && !may_advance {
            return Err(CorrectTimeError::Behind { behind_ms: distance.unsigned_abs() });
        }
        if distance < 0 && !self.machine.time_entry().is_empty() && !self.supports_corrections() {
            return Err(CorrectTimeError::Unsupported);
        }
        if distance != 0 {
            self.begin_generation(self.clocks.generation().saturating_add(1));
        }
        self.clocks.corrects_until = now.after(CORRECTION_PERIOD);
        self.clocks.next_group_check = Some(now);
        Ok(())
    }

    /// The state of the clocks, without the groups that are ahead.
    pub(crate) fn clock_status(&self) -> ClockStatus {
        let (time_ms, system) = self.clocks.times(self.parts.now);
        ClockStatus { time_ms, system_ahead_ms: system as i64 - time_ms as i64, ..ClockStatus::default() }
    }

    /// Adds the groups that are ahead to a status. The margin allows for leaders whose clocks merely agree with this one.
    pub(in crate::core) fn count_groups_ahead(&self, slots: Range<usize>, status: &mut ClockStatus) {
        let (now, _) = self.clocks.times(self.parts.now);
        for (_, applied) in self.applied_times(slots).filter(|_| now > 0) {
            if applied > now + 2 * CLOCK_TOLERANCE_MS {
                status.groups_ahead += 1;
                status.groups_ahead_ms = status.groups_ahead_ms.max(applied - now);
            }
        }
    }

    /// Takes the time in the pulse that has arrived on a link.
    pub(super) fn on_peer_clock(&mut self, link: usize, time: u64) {
        let (node, state) = (self.parts.peers[link].node(), self.parts.peers[link].clock_state());
        if let Some(later) = state.filter(|state| state.generation > self.clocks.generation()) {
            self.begin_generation(later.generation);
        }
        self.clocks.on_peer_time(self.parts.now, node, time, state);
    }

    /// Compares the clocks, if a reading calls for that.
    #[inline]
    pub(in crate::core) fn review_clock(&mut self) {
        if self.clocks.take_review() {
            self.compare_clocks();
        }
    }

    #[cold]
    fn compare_clocks(&mut self) {
        let (now, core) = (self.parts.now, self.id.0);
        let node_count = self.clocks.node_count.unwrap_or_else(|| {
            let members = self.raft.first().map_or(0, |group| group.membership().members().count());
            members.max(self.clocks.known_count())
        });
        if self.clocks.settle(now, node_count) {
            self.clocks.next_group_check.get_or_insert(now.after(WARNING_DELAY));
            self.pulse_all();
        }
        let mut distance = self.clocks.take_new_distance(now);
        let is_correctable = self.level >= LEVEL_WITH_LIMITS && self.supports_corrections();
        if (self.clocks.take_lasting_step(now) && !is_correctable)
            || self.clocks.peers_confirm_system(node_count)
            || (distance > Some(0) && self.groups_confirm_system())
        {
            let step_ms = self.clocks.system_distance();
            tracing::warn!(
                core,
                step_ms,
                "following a step of the system clock, which the peers or the logs confirm, or which has lasted"
            );
            self.clocks.follow_system(now);
            distance = self.clocks.take_new_distance(now);
        }
        match distance {
            None => return,
            Some(0) => tracing::info!(core, "the system clock agrees with the cluster's time again"),
            Some(system_ahead_ms) => tracing::warn!(
                core,
                system_ahead_ms,
                "the system clock differs from the cluster's time and is not followed: set the clock right, or run \
                 `logdrive cluster correct-time` if it is right"
            ),
        }
        self.pulse_all();
    }

    /// Whether most groups have already covered half of a step forward. The node must then have started with a clock that was behind,
    /// and nothing would expire until it follows.
    fn groups_confirm_system(&self) -> bool {
        let (cluster, system) = self.clocks.times(self.parts.now);
        let between =
            cluster.midpoint(system).max(cluster + 2 * CLOCK_TOLERANCE_MS)..system + CLOCK_TOLERANCE_MS;
        let votes = self.applied_times(0..self.raft.len()).map(|(_, applied)| between.contains(&applied));
        votes.map(|confirms| if confirms { 1 } else { -1 }).sum::<i64>() > 0
    }

    #[cold]
    fn begin_generation(&mut self, generation: u32) {
        let step_ms = self.clocks.system_distance();
        if step_ms < 0 && self.supports_corrections() && !self.machine.time_entry().is_empty() {
            let (_, system) = self.clocks.times(self.parts.now);
            let used_from = self.clocks.set_at().min(system + CLOCK_TOLERANCE_MS);
            for (slot, time) in self.led_groups_where(|applied, time| (used_from..time).contains(&applied)) {
                // Without room for the entry, the group's deadlines move later by the time since its last one.
                let _ = self.append_time_entry(slot, time);
            }
        }
        if step_ms != 0 {
            tracing::warn!(core = self.id.0, step_ms, "setting the cluster's time to the system clock");
        }
        self.clocks.begin_generation(self.parts.now, generation);
        self.pulse_all();
    }

    /// Corrects the groups that are ahead if the operator has asked for it, and otherwise logs them.
    pub(in crate::core) fn check_group_times_when_due(&mut self) {
        let now = self.parts.now;
        if self.clocks.next_group_check.take_if(|due| *due <= now).is_none() {
            return;
        }
        if now < self.clocks.corrects_until && self.supports_corrections() {
            self.clocks.next_group_check = Some(now.after(CORRECTION_INTERVAL));
            return self.correct_groups();
        }
        let mut status = ClockStatus::default();
        self.count_groups_ahead(0..self.raft.len(), &mut status);
        if status.groups_ahead > 0 {
            tracing::warn!(
                core = self.id.0,
                groups = status.groups_ahead,
                ahead_ms = status.groups_ahead_ms,
                "groups are ahead of the cluster's time, and nothing expires in them: check the clocks, then run \
                 `logdrive cluster correct-time`"
            );
        }
    }

    fn correct_groups(&mut self) {
        let (_, system) = self.clocks.times(self.parts.now);
        // Only the system clock has the operator's word.
        let is_ahead = |applied, time: u64| {
            applied > time + CLOCK_TOLERANCE_MS && time.abs_diff(system) <= CLOCK_TOLERANCE_MS
        };
        for (slot, time) in self.led_groups_where(is_ahead) {
            // Without room for the entry, the next check retries.
            let _ = self.append_stamped(slot, self.machine.correction_entry().to_vec(), time);
        }
    }

    fn supports_corrections(&self) -> bool {
        !self.machine.correction_entry().is_empty()
    }

    /// The groups led here whose applied time and present time are `wanted`, with the latter.
    fn led_groups_where(&self, wanted: impl Fn(u64, u64) -> bool) -> Vec<(u32, u64)> {
        let led =
            self.applied_times(0..self.raft.len()).filter(|(slot, _)| self.raft[*slot as usize].is_leader());
        let times = led.map(|(slot, applied)| (slot, applied, self.time_of(slot)));
        times
            .filter(|(_, applied, time)| wanted(*applied, *time))
            .map(|(slot, _, time)| (slot, time))
            .collect()
    }

    /// The replicas that have applied a time, with that time.
    fn applied_times(&self, slots: Range<usize>) -> impl Iterator<Item = (u32, u64)> {
        let replicas = slots.filter(|&at| self.raft[at].is_member()).map(|at| at as u32);
        replicas.map(|slot| (slot, self.machine.applied_time(slot))).filter(|(_, applied)| *applied > 0)
    }
}
