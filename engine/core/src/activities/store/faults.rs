//! Getting past a [`DiskFault`] without a restart.
//!
//! **A store that takes no writes.** Groups stop as they meet the failure, and *wait*. The core asks the machine to recover until it has.
//! That begins a new *run* of the store, which may lack the commits since the last good sync. So a sync counts for a group only once
//! the group was opened in the same run, and a group that is found at an earlier index goes back there. Its log still has the entries.
//! If only a read or background work has met the failure, the group goes on, and is opened anew after one attempt to recover.
//!
//! **Damage.** The replica keeps serving what it can read, because it may be the best copy left. But it does not lead if another member
//! can, and asks its leader for a snapshot. It may have applied more by the time that arrives, so it keeps its log, and goes back too.
//!
//! **A hang.** The core hands over its leaders, ends the requests that wait, and counts as hung until the sync is back.
//!
//! A follower that waits for space asks as well, for a snapshot that is smaller than its own state: the deletes that would make room may
//! be behind the entry that does not fit.

use std::time::Duration;

use logdrive_shard::{Group, GroupId, LogIndex, Moment};

use super::backpressure::fail_disk_reads;
use super::damage::{faults_of, note_damage, reopen};
use crate::activities::apply::stops::lift_stop;
use crate::activities::leadership::fitness::shed_leaders;
use crate::activities::snapshots::cancel::{forget_syncs_after, reset_applied_membership};
use crate::activities::snapshots::queries::is_getting_snapshot;
use crate::activities::snapshots::restore::begin_restore;
use crate::api::{Busy, DiskFault, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::base::errors::busy;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::levels;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::worker::failure::{Failure, Remainder};
use crate::owners::apply::disk::worker::job::{Task, Work};
use crate::owners::snapshots::Snapshots;
use crate::parts::{Parts, SnapshotOrder};
use crate::snapshot::SnapshotHeader;
use crate::states::States;
use crate::wire::NUMBER_LIMIT;

const RECOVERY_INTERVAL: Duration = Duration::from_millis(500);
const HANG_INTERVAL: Duration = Duration::from_secs(5);
/// How often groups ask for a snapshot, and how many do at once.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
const ASKING_MAX: usize = 64;
/// A follower without room wants a snapshot that is smaller than its state by at least that divided by this.
const SHRINKAGE_DIVISOR: u64 = 8;
/// A core's waiting requests may take the store's headroom divided by this, since other cores and nodes add theirs.
const HEADROOM_DIVISOR: u64 = 8;
const PENDING_BYTES_MIN: u64 = 64 << 10;

/// Starts the recoveries, scrubs and requests for snapshots that are due.
pub(super) fn poll_faults(
    host: &mut Host,
    machine: &ErasedMachine,
    backend: &mut Backend,
    snapshots: &Snapshots,
) {
    let (now, disk) = (host.parts.now, backend.on_disk());
    let headroom = disk.store.machine().headroom_bytes();
    disk.faults.pending_bytes_max = (headroom / HEADROOM_DIVISOR).max(PENDING_BYTES_MIN);
    if now < disk.faults.next_work(&host.parts.problems) {
        return;
    }
    if disk.faults.next_scrub <= now {
        disk.faults.next_scrub = Moment::NEVER;
        disk.submit(Work::Scrub(Vec::new()));
    }
    if disk.faults.next_recovery <= now && disk.faults.wants_recovery() {
        disk.faults.next_recovery = Moment::NEVER;
        disk.submit(Work::Recover(disk.faults.failed_in, None));
    }
    if disk.faults.next_ask <= now {
        disk.faults.next_ask = now.after(ASK_INTERVAL);
        ask_for_snapshots(host, machine, backend, snapshots);
    }
    if backend.on_disk().faults.next_hang_check <= now {
        on_sync_hung(host, backend);
    }
}

#[cold]
fn on_sync_hung(host: &mut Host, backend: &mut Backend) {
    let faults = &mut backend.on_disk().faults;
    faults.next_hang_check = host.parts.now.after(HANG_INTERVAL);
    if host.parts.problems.hung_sync.replace(faults.sync_began).is_none() {
        tracing::error!(
            core = host.parts.core_id.0,
            waited = ?host.parts.now.since(faults.sync_began),
            "a sync of the store hangs; other nodes take over leadership where they can. Check the store's disk"
        );
        shed_leaders(&mut host.parts, &host.rafts, &host.promises, &host.clocks);
    }
    for slot in 0..backend.on_disk().groups.len() as u32 {
        fail_disk_reads(&mut host.parts.requests, backend, slot, busy(Busy::ApplyQueue));
    }
}

/// Reacts to the fault of a job or of one of its reads. Returns whether the group has gone back to an earlier index.
#[cold]
pub(super) fn on_job_failed(
    parts: &mut Parts,
    rafts: &[Group],
    states: &mut States,
    slot: u32,
    task: &Task,
    failure: &Failure,
) -> bool {
    if parts.problems.is_restoring(slot) || matches!(task, Task::Wipe) {
        return false;
    }
    if failure.remainder.as_ref().is_some_and(|remainder| {
        rewind(parts, rafts, &mut states.machine, &mut states.backend, &mut states.snapshots, slot, remainder)
    }) {
        return true;
    }
    // An entry gets another attempt, alone: it may be a delete that shared its batch with one that does not fit.
    if failure.is_of_store() && !matches!(task, Task::Apply(_)) {
        let faults = &mut states.backend.on_disk().faults;
        faults.hindered.insert(slot);
        faults.failed_in = faults.run;
    } else if !parts.groups[slot].flags.has(SlotFlags::STOPPED) {
        note_damage(parts, rafts, slot, failure);
    }
    false
}

pub(super) fn on_recovery(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    run: Option<u64>,
) {
    let (now, faults) = (parts.now, &mut backend.on_disk().faults);
    faults.next_recovery = now.after(RECOVERY_INTERVAL);
    for slot in std::mem::take(&mut faults.hindered) {
        if !parts.groups[slot].flags.has(SlotFlags::STOPPED) {
            reopen(&mut parts.groups, backend, snapshots, parts.now, slot);
        }
    }
    let (Some(run), faults) = (run, &mut backend.on_disk().faults) else { return };
    faults.note_run(run);
    let waiting = std::mem::take(&mut faults.waiting);
    tracing::info!(
        core = parts.core_id.0,
        groups = waiting.len(),
        "the store takes writes again; its groups resume"
    );
    for (slot, file) in waiting {
        lift_stop(parts, slot);
        match file {
            Some(file) => begin_restore(parts, rafts, machine, backend, snapshots, slot, file),
            None => reopen(&mut parts.groups, backend, snapshots, parts.now, slot),
        }
    }
}

/// Takes a group back to what a recovery has left of it, if its log reaches there.
fn rewind(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
    remainder: &Remainder,
) -> bool {
    let base = if let Remainder::At(base) = remainder { Some((**base).clone()) } else { None };
    let index = base.as_ref().map_or(LogIndex(0), |base| base.index);
    if backend.on_disk().faults.run == 0 || rafts[slot as usize].first_index() > index.next() {
        return false;
    }
    tracing::info!(group = %parts.groups.id(slot), %index, "applying again what the store has lost");
    parts.groups[slot].applied = index;
    reset_applied_membership(snapshots, slot, base);
    forget_syncs_after(machine, backend, snapshots, slot, index);
    fail_disk_reads(&mut parts.requests, backend, slot, busy(Busy::ApplyQueue));
    reopen(&mut parts.groups, backend, snapshots, parts.now, slot);
    true
}

pub(super) fn on_scrubbed(parts: &mut Parts, rafts: &[Group], backend: &mut Backend, damaged: &[GroupId]) {
    let (now, disk) = (parts.now, backend.on_disk());
    disk.faults.next_scrub = now.after(disk.store.settings().scrub_interval);
    for group in damaged {
        // The store may have been asked before a load that has replaced the group since. That costs one more snapshot.
        let has_data = |slot: &u32| rafts[*slot as usize].is_member() && !parts.problems.is_restoring(*slot);
        if let Some(slot) = parts.groups.slot_of(*group).filter(has_data) {
            note_damage(
                parts,
                rafts,
                slot,
                &Failure::new(DiskFault::Damaged, "the scrub has found it".to_owned()),
            );
        }
    }
}

fn ask_for_snapshots(host: &mut Host, machine: &ErasedMachine, backend: &mut Backend, snapshots: &Snapshots) {
    let faults = &mut backend.on_disk().faults;
    let mut slots: Vec<u32> = host.parts.problems.damaged().chain(faults.waiting.keys().copied()).collect();
    slots.sort_unstable_by_key(|slot| slot.wrapping_sub(faults.ask_cursor));
    slots.dedup();
    slots.truncate(ASKING_MAX);
    faults.ask_cursor = slots.last().map_or(0, |last| last.wrapping_add(1));
    slots.into_iter().for_each(|slot| ask_for_snapshot(host, machine, backend, snapshots, slot));
}

/// A fetch from index 0 asks for a snapshot of at most as many bytes as its last index says. Earlier levels know only the fetch of a
/// compacted entry, so a group there is refilled once its leader has cut its log.
fn ask_for_snapshot(
    host: &mut Host,
    machine: &ErasedMachine,
    backend: &Backend,
    snapshots: &Snapshots,
    slot: u32,
) {
    if is_getting_snapshot(&host.config, &host.parts.peers, snapshots, host.parts.now, slot) {
        return;
    }
    let file = faults_of(backend).and_then(|faults| faults.waiting.get(&slot)?.as_ref());
    let own_bytes = file.map_or(machine.state_bytes(slot), SnapshotHeader::file_bytes);
    let lacks_room =
        host.parts.stops.failure(slot).and_then(|failure| failure.disk_fault()) == Some(DiskFault::Full);
    let (first, last) =
        match (host.parts.problems.is_store_damaged(slot), host.parts.level >= levels::REFILLS) {
            (true, true) => (0, NUMBER_LIMIT - 1),
            (true, false) => (1, 1),
            (false, true) if lacks_room && own_bytes > 1 => {
                (0, own_bytes - own_bytes.div_ceil(SHRINKAGE_DIVISOR))
            }
            (false, _) => return,
        };
    let (leader, links) = (host.rafts[slot as usize].leader(), &host.parts.peers);
    let reaches = |at: &usize| links[*at].node() == leader && links[*at].is_up() && links[*at].has_room();
    if let Some((at, remote)) =
        (0..links.len()).filter(reaches).find_map(|at| Some((at, links[at].remote(slot)?)))
    {
        let to = host.parts.address(slot, at, remote);
        host.parts.peers[at].frame().fetch(to, LogIndex(first), LogIndex(last));
    }
}

/// Handles a member's request for a snapshot of at most `bytes_max`.
pub(crate) fn on_snapshot_asked(
    parts: &mut Parts,
    machine: &ErasedMachine,
    link: usize,
    slot: u32,
    bytes_max: u64,
) {
    if machine.state_bytes(slot) <= bytes_max && !parts.problems.is_store_damaged(slot) {
        // The member's log may no longer reach back to an older file.
        let at_least = parts.groups[slot].applied;
        parts.snapshot_orders.push(SnapshotOrder::Missed { slot, link, at_least });
    }
}
