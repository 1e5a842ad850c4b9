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

use logdrive_shard::{Group, Moment};

use super::time::{append_stamped, append_time_entry, time_of};
use crate::api::{CLOCK_TOLERANCE_MS, ClockStatus, CorrectTimeError, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::consensus::pulses::pulse_all;
use crate::levels;
use crate::owners::machine::clocks::Clocks;
use crate::parts::Parts;
use crate::rafts::Rafts;

/// How long after the operator's call a core corrects the groups that it leads. That covers a few elections.
const CORRECTION_PERIOD: Duration = Duration::from_secs(30);
/// How often it looks for them meanwhile.
const CORRECTION_INTERVAL: Duration = Duration::from_millis(200);
/// A core that has settled gives its replicas this long to catch up, and then logs those that are ahead.
const WARNING_DELAY: Duration = Duration::from_secs(2);

pub(crate) fn correct_time(
    parts: &mut Parts,
    rafts: &mut Rafts,
    machine: &ErasedMachine,
    now: Moment,
    may_advance: bool,
) -> Result<(), CorrectTimeError> {
    parts.advance_clock(now);
    let distance = parts.clocks.system_distance();
    if parts.level < levels::TIME_CORRECTIONS {
        return Err(CorrectTimeError::NeedsLevel);
    }
    if distance > 0 && !may_advance {
        return Err(CorrectTimeError::Behind { behind_ms: distance.unsigned_abs() });
    }
    if distance < 0 && !machine.time_entry().is_empty() && !supports_corrections(machine) {
        return Err(CorrectTimeError::Unsupported);
    }
    if distance != 0 {
        begin_generation(parts, rafts, machine, parts.clocks.generation().saturating_add(1));
    }
    parts.clocks.corrects_until = now.after(CORRECTION_PERIOD);
    parts.clocks.next_group_check = Some(now);
    Ok(())
}

/// The state of the clocks, without the groups that are ahead.
pub(crate) fn clock_status(clocks: &Clocks, now: Moment) -> ClockStatus {
    let (time_ms, system) = clocks.times(now);
    let mut status = ClockStatus::default();
    (status.time_ms, status.system_ahead_ms) = (time_ms, system as i64 - time_ms as i64);
    status
}

/// Adds the groups that are ahead to a status. The margin allows for leaders whose clocks merely agree with this one.
pub(crate) fn count_groups_ahead(
    parts: &Parts,
    rafts: &[Group],
    machine: &ErasedMachine,
    slots: Range<usize>,
    status: &mut ClockStatus,
) {
    let (now, _) = parts.clocks.times(parts.now);
    for (_, applied) in applied_times(rafts, machine, slots).filter(|_| now > 0) {
        if applied > now + 2 * CLOCK_TOLERANCE_MS {
            status.groups_ahead += 1;
            status.groups_ahead_ms = status.groups_ahead_ms.max(applied - now);
        }
    }
}

/// Takes the time in the pulse that has arrived on a link.
pub(crate) fn on_peer_clock(
    parts: &mut Parts,
    rafts: &mut Rafts,
    machine: &ErasedMachine,
    link: usize,
    time: u64,
) {
    let (node, state) = (parts.peers[link].node(), parts.peers[link].clock_state());
    if let Some(later) = state.filter(|state| state.generation > parts.clocks.generation()) {
        begin_generation(parts, rafts, machine, later.generation);
    }
    parts.clocks.on_peer_time(parts.now, node, time, state);
}

/// Compares the clocks, if a reading calls for that.
#[inline]
pub(crate) fn review_clock(parts: &mut Parts, rafts: &[Group], machine: &ErasedMachine) {
    if parts.clocks.take_review() {
        compare_clocks(parts, rafts, machine);
    }
}

#[cold]
fn compare_clocks(parts: &mut Parts, rafts: &[Group], machine: &ErasedMachine) {
    let (now, core) = (parts.now, parts.core_id.0);
    let node_count = parts.clocks.node_count.unwrap_or_else(|| {
        let members = rafts.first().map_or(0, |group| group.membership().members().count());
        members.max(parts.clocks.known_count())
    });
    if parts.clocks.settle(now, node_count) {
        parts.clocks.next_group_check.get_or_insert(now.after(WARNING_DELAY));
        pulse_all(parts);
    }
    let mut distance = parts.clocks.take_new_distance(now);
    let is_correctable = parts.level >= levels::TIME_CORRECTIONS && supports_corrections(machine);
    if (parts.clocks.take_lasting_step(now) && !is_correctable)
        || parts.clocks.peers_confirm_system(node_count)
        || (distance > Some(0) && groups_confirm_system(parts, rafts, machine))
    {
        let step_ms = parts.clocks.system_distance();
        tracing::warn!(
            core,
            step_ms,
            "following a step of the system clock, which the peers or the logs confirm, or which has lasted"
        );
        parts.clocks.follow_system(now);
        distance = parts.clocks.take_new_distance(now);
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
    pulse_all(parts);
}

/// Whether most groups have already covered half of a step forward. The node must then have started with a clock that was behind,
/// and nothing would expire until it follows.
fn groups_confirm_system(parts: &Parts, rafts: &[Group], machine: &ErasedMachine) -> bool {
    let (cluster, system) = parts.clocks.times(parts.now);
    let between = cluster.midpoint(system).max(cluster + 2 * CLOCK_TOLERANCE_MS)..system + CLOCK_TOLERANCE_MS;
    let votes = applied_times(rafts, machine, 0..rafts.len()).map(|(_, applied)| between.contains(&applied));
    votes.map(|confirms| if confirms { 1 } else { -1 }).sum::<i64>() > 0
}

#[cold]
fn begin_generation(parts: &mut Parts, rafts: &mut Rafts, machine: &ErasedMachine, generation: u32) {
    let step_ms = parts.clocks.system_distance();
    if step_ms < 0 && supports_corrections(machine) && !machine.time_entry().is_empty() {
        let (_, system) = parts.clocks.times(parts.now);
        let used_from = parts.clocks.set_at().min(system + CLOCK_TOLERANCE_MS);
        for (slot, time) in
            led_groups_where(parts, rafts, machine, |applied, time| (used_from..time).contains(&applied))
        {
            // Without room for the entry, the group's deadlines move later by the time since its last one.
            let _ = append_time_entry(parts, rafts, machine, slot, time);
        }
    }
    if step_ms != 0 {
        tracing::warn!(core = parts.core_id.0, step_ms, "setting the cluster's time to the system clock");
    }
    parts.clocks.begin_generation(parts.now, generation);
    pulse_all(parts);
}

/// Corrects the groups that are ahead if the operator has asked for it, and otherwise logs them.
pub(crate) fn check_group_times_when_due(parts: &mut Parts, rafts: &mut Rafts, machine: &ErasedMachine) {
    let now = parts.now;
    if parts.clocks.next_group_check.take_if(|due| *due <= now).is_none() {
        return;
    }
    if now < parts.clocks.corrects_until && supports_corrections(machine) {
        parts.clocks.next_group_check = Some(now.after(CORRECTION_INTERVAL));
        return correct_groups(parts, rafts, machine);
    }
    let mut status = ClockStatus::default();
    count_groups_ahead(parts, rafts, machine, 0..rafts.len(), &mut status);
    if status.groups_ahead > 0 {
        tracing::warn!(
            core = parts.core_id.0,
            groups = status.groups_ahead,
            ahead_ms = status.groups_ahead_ms,
            "groups are ahead of the cluster's time, and nothing expires in them: check the clocks, then run \
             `logdrive cluster correct-time`"
        );
    }
}

fn correct_groups(parts: &mut Parts, rafts: &mut Rafts, machine: &ErasedMachine) {
    let (_, system) = parts.clocks.times(parts.now);
    // Only the system clock has the operator's word.
    let is_ahead = |applied, time: u64| {
        applied > time + CLOCK_TOLERANCE_MS && time.abs_diff(system) <= CLOCK_TOLERANCE_MS
    };
    for (slot, time) in led_groups_where(parts, rafts, machine, is_ahead) {
        // Without room for the entry, the next check retries.
        let _ = append_stamped(parts, rafts, machine, slot, machine.correction_entry().to_vec(), time);
    }
}

fn supports_corrections(machine: &ErasedMachine) -> bool {
    !machine.correction_entry().is_empty()
}

/// The groups led here whose applied time and present time are `wanted`, with the latter.
fn led_groups_where(
    parts: &Parts,
    rafts: &[Group],
    machine: &ErasedMachine,
    wanted: impl Fn(u64, u64) -> bool,
) -> Vec<(u32, u64)> {
    let led =
        applied_times(rafts, machine, 0..rafts.len()).filter(|(slot, _)| rafts[*slot as usize].is_leader());
    let times =
        led.map(|(slot, applied)| (slot, applied, time_of(rafts, &parts.clocks, parts.me, parts.now, slot)));
    times.filter(|(_, applied, time)| wanted(*applied, *time)).map(|(slot, _, time)| (slot, time)).collect()
}

/// The replicas that have applied a time, with that time.
fn applied_times(
    rafts: &[Group],
    machine: &ErasedMachine,
    slots: Range<usize>,
) -> impl Iterator<Item = (u32, u64)> {
    let replicas = slots.filter(|&at| rafts[at].is_member()).map(|at| at as u32);
    replicas.map(|slot| (slot, machine.applied_time(slot))).filter(|(_, applied)| *applied > 0)
}
