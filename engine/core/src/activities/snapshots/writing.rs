//! Writing a frozen state to a durable file.

use std::time::Duration;

use logdrive_shard::{Group, Moment};

use super::compaction::{compact_log, kept_for_feeds};
use super::disk_space::next_file_bytes;
use super::lost_files::awaits_probe;
use super::queries::renumbered;
use super::queue::{answer_waiters, on_snapshot_failed, sync_store_by, want_snapshot};
use crate::activities::dynamic::identity::is_child_at_risk;
use crate::activities::store::backpressure::update_backpressure;
use crate::api::{Error, StateMachine};
use crate::base::buggify::CROWDED;
use crate::base::erased_machine::ErasedMachine;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::levels;
use crate::mutant;
use crate::owners::apply::Backend;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::jobs::{SliceProgress, Writing};
use crate::parts::Parts;
use crate::snapshot::{SnapshotMeta, WriteId};
use crate::states::States;

/// Small snapshots share bundles once this many groups are taking one or waiting for their turn.
const CROWD: usize = 8;
/// How long they keep doing so after the crowd has gone.
const CROWDED_FOR: Duration = Duration::from_secs(1);
/// How long a snapshot that nothing waits for lets its bundle fill.
const LINGER: Duration = Duration::from_millis(100);

impl Snapshots {
    pub(super) fn writing(&self, write: WriteId) -> Option<usize> {
        self.writings.iter().position(|writing| writing.write == write)
    }
}

/// Freezes a group's state and begins its file, if there is anything new.
pub(super) fn begin_snapshot(host: &mut Host, states: &mut States, slot: u32) {
    let at = slot as usize;
    let applied = host.parts.groups[slot].applied;
    let state = &states.snapshots.groups[at];
    if is_child_at_risk(
        &host.parts,
        &host.rafts,
        &host.dynamic,
        &states.machine,
        slot,
        state.membership_index,
        &state.membership,
    ) {
        states.snapshots.groups[at].awaits_split = true;
        return;
    }
    if state.is_busy || states.guard.is_behind(slot) {
        return;
    }
    let term = host.rafts[at].term_at(applied);
    let (Some(term), true) = (term, applied > state.index && !state.membership.is_empty()) else {
        if awaits_probe(&host.parts, &states.backend, &mut states.snapshots, slot) {
            return;
        }
        // There is nothing new, but the log may still need compacting.
        compact_log(host, &states.backend, &mut states.sessions, &mut states.snapshots, slot);
        let newest = states.snapshots.groups[at].index;
        let is_newest = newest >= applied;
        return answer_waiters(
            &mut host.parts.requests,
            &mut states.snapshots,
            slot,
            if is_newest { Ok(newest) } else { Err(Error::SnapshotFailed) },
        );
    };
    if !states.backend.restarts_from_snapshots() {
        return sync_store_by(&mut states.snapshots, slot, host.parts.now);
    }
    let meta = SnapshotMeta {
        group: host.parts.groups.id(slot),
        life: host.parts.log.generation(slot).number(),
        index: applied,
        term,
        membership_index: state.membership_index,
        membership: state.membership.encode(),
        sessions: match host.parts.level >= levels::SAVED_OUTCOMES {
            true => states.sessions.encoded_with_outcomes(slot, kept_for_feeds(host, &states.sessions, slot)),
            false => states.sessions.encoded(slot),
        },
    };
    let meta = renumbered(&host.rafts[at], meta);
    let (state_bytes, file_bytes) = (
        states.machine.state_bytes(slot),
        next_file_bytes(&host.parts.groups, &states.machine, &states.guard, &mut states.snapshots, slot),
    );
    let begun = match bundle_due(&mut host.parts, &mut states.snapshots, slot) {
        Some(due) => states.snapshots.store.begin_shared_write(meta, file_bytes.min(state_bytes), due),
        None => states.snapshots.store.begin_write(meta, file_bytes.min(state_bytes)),
    };
    let write = match begun {
        Ok(write) => write,
        Err(error) => {
            return on_snapshot_failed(
                &mut host.parts,
                &host.rafts,
                &mut states.snapshots,
                slot,
                &error.to_string(),
            );
        }
    };
    let state = &mut states.snapshots.groups[at];
    (state.is_busy, state.is_probed, state.frozen_bytes) = (true, false, state_bytes);
    let log_bytes = state.log_bytes;
    states.snapshots.writings.push(Writing {
        slot,
        view: Some(states.machine.freeze(slot)),
        overdraft_permille: Some(states.machine.memory_overdraft_permille()),
        is_streaming: false,
        awaits_log: applied > host.rafts[at].durable() && !mutant::SNAPSHOT_BEFORE_LOG.on(),
        write,
        index: applied,
        log_bytes,
        uncounted_bytes: u64::from(host.parts.groups[slot].uncounted_bytes),
        rest: Vec::new(),
        from: 0,
        is_stuck: false,
        is_finished: false,
    });
    states.snapshots.counters.begun += 1;
}

/// If the group's snapshot may join a bundle: when to write that, at the latest.
fn bundle_due(parts: &mut Parts, snapshots: &mut Snapshots, slot: u32) -> Option<Moment> {
    if parts.level < levels::BUNDLES {
        return None;
    }
    if 1 + snapshots.writings.len() + snapshots.due.len() >= CROWD || parts.log.strikes(CROWDED) {
        snapshots.crowded_until = parts.now.after(CROWDED_FOR);
    }
    let state = &snapshots.groups[slot as usize];
    let is_urgent = state.under_pressure
        || !state.waiters.is_empty()
        || parts.groups[slot].flags.has(SlotFlags::LOG_FULL);
    (parts.now < snapshots.crowded_until).then(|| if is_urgent { parts.now } else { parts.now.after(LINGER) })
}

/// Lets the snapshots go on whose entries have become durable in the log.
#[inline]
pub(super) fn resume_after_log(rafts: &[Group], snapshots: &mut Snapshots) {
    for writing in snapshots.writings.iter_mut().filter(|writing| writing.awaits_log) {
        writing.awaits_log = writing.index > rafts[writing.slot as usize].durable();
        snapshots.more |= !writing.awaits_log;
    }
}

/// Hands the next bytes of a frozen state to the store.
pub(super) fn write_step(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &mut ErasedMachine,
    guard: &PanicGuard,
    snapshots: &mut Snapshots,
    at: usize,
    bytes_max: usize,
) -> SliceProgress {
    let writing = &mut snapshots.writings[at];
    if writing.from == writing.rest.len()
        && let Some(mut view) = writing.view.take()
    {
        writing.rest.clear();
        writing.from = 0;
        let rest = &mut writing.rest;
        match guard.call_read_only(|| machine.write_view(&mut view, bytes_max, rest)) {
            Ok(true) => machine.release(view),
            Ok(false) => writing.view = Some(view),
            Err(message) => {
                machine.release(view);
                let write = writing.write;
                on_write_failed(
                    parts,
                    rafts,
                    machine,
                    snapshots,
                    at,
                    &format!("the state machine panicked: {message}"),
                );
                // The write was aborted, and nothing waits for its result.
                let _ = snapshots.store.abort(write);
                return SliceProgress::Over;
            }
        }
    }
    snapshots.more = true;
    let written = snapshots.store.write(writing.write, &writing.rest[writing.from..]);
    // If it failed, the store says so with an event.
    let Ok(taken) = written else {
        writing.is_finished = true;
        return SliceProgress::Over;
    };
    writing.from += taken;
    writing.is_stuck = writing.from < writing.rest.len();
    if !writing.is_stuck && writing.view.is_none() && !writing.is_streaming {
        writing.is_finished = true;
        // As above.
        let _ = snapshots.store.finish(writing.write);
    }
    if writing.wants_slice() { SliceProgress::Done(taken as u64) } else { SliceProgress::Over }
}

/// The file is durable under its name.
pub(super) fn on_written(
    host: &mut Host,
    backend: &Backend,
    sessions: &mut Sessions,
    snapshots: &mut Snapshots,
    at: usize,
) {
    let writing = snapshots.writings.swap_remove(at);
    let (slot, index) = (writing.slot, writing.index);
    let at = slot as usize;
    let newest = snapshots.store.newest(host.parts.groups.id(slot), host.parts.log.generation(slot).number());
    let file_bytes = newest.ok().flatten().map_or(0, |header| header.file_bytes());
    snapshots.counters.written += 1;
    snapshots.failures.clear();
    let state = &mut snapshots.groups[at];
    assert!(state.is_busy, "slot {slot}: a group is busy until its snapshot at {index} is written");
    state.is_busy = false;
    host.parts.problems.set_snapshot_failure(slot, None);
    if index > state.index {
        let entries = index.0 - state.index.0;
        state.entry_bytes = (writing.log_bytes + writing.uncounted_bytes) / entries;
        (state.index, state.file_bytes, state.at) = (index, file_bytes, host.parts.now);
        state.log_bytes = state.log_bytes.saturating_sub(writing.log_bytes);
        state.measured = Some((index, state.frozen_bytes));
        state.has_lost_file = false;
        state.peak_bytes = state.frozen_bytes;
    }
    compact_log(host, backend, sessions, snapshots, slot);
    maybe_log_full(&mut host.parts, &host.rafts, backend, snapshots, slot);
    answer_waiters(&mut host.parts.requests, snapshots, slot, Ok(index));
}

/// Lets the group accept proposals again if its log is below the limit. Otherwise requests another snapshot.
fn maybe_log_full(
    parts: &mut Parts,
    rafts: &[Group],
    backend: &Backend,
    snapshots: &mut Snapshots,
    slot: u32,
) {
    if !backend.restarts_from_snapshots() {
        return update_backpressure(parts, rafts, backend, snapshots, slot);
    }
    let at = slot as usize;
    if snapshots.groups[at].log_bytes < parts.settings.snapshots.group_log_bytes_max {
        parts.groups[slot].flags.clear(SlotFlags::LOG_FULL);
    } else {
        want_snapshot(snapshots, slot, true);
    }
}

pub(super) fn on_write_failed(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &mut ErasedMachine,
    snapshots: &mut Snapshots,
    at: usize,
    why: &str,
) {
    let writing = snapshots.writings.swap_remove(at);
    writing.view.into_iter().for_each(|view| machine.release(view));
    snapshots.groups[writing.slot as usize].is_busy = false;
    on_snapshot_failed(parts, rafts, snapshots, writing.slot, why);
}
