//! Getting past a [`DiskFault`] without a restart.
//!
//! **A store that takes no writes.** Groups stop as they meet the failure, and *wait*. The core asks the machine to recover until it has.
//! That begins a new *run* of the store, which may lack the commits since the last good sync. So a sync counts for a group only once
//! the group was opened in the same run, and a group that is found at an earlier index goes back there. Its log still has the entries.
//! A load that lacked room is also tried again without a recovery, which needs more room than a load does.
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
use super::damage::{awaits_load, faults_of, note_damage, resumes_from_store};
use super::handler::StoreHandler;
use crate::activities::snapshots::cancel::{forget_syncs_after, reset_applied_membership};
use crate::activities::snapshots::queries::is_getting_snapshot;
use crate::api::{Busy, DiskFault, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::base::errors::busy;
use crate::base::slot::SlotFlags;
use crate::consensus::fitness::shed_leaders;
use crate::consensus::stops::lift_stop;
use crate::levels;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::worker::failure::{Failure, Remainder};
use crate::owners::apply::disk::worker::job::{Task, Work};
use crate::parts::{Parts, SnapshotOrder};
use crate::snapshot::SnapshotHeader;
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

impl StoreHandler<'_> {
    /// Starts the recoveries, scrubs and requests for snapshots that are due.
    pub(crate) fn poll_faults(&mut self) {
        let (now, disk) = (self.parts.now, self.backend.on_disk());
        let headroom = disk.store.machine().headroom_bytes();
        disk.faults.pending_bytes_max = (headroom / HEADROOM_DIVISOR).max(PENDING_BYTES_MIN);
        if now < disk.faults.next_work(&self.parts.problems) {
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
            self.ask_for_snapshots();
        }
        if self.backend.on_disk().faults.next_hang_check <= now {
            self.on_sync_hung();
        }
    }

    #[cold]
    fn on_sync_hung(&mut self) {
        let faults = &mut self.backend.on_disk().faults;
        faults.next_hang_check = self.parts.now.after(HANG_INTERVAL);
        if self.parts.problems.hung_sync.replace(faults.sync_began).is_none() {
            tracing::error!(
                core = self.parts.core_id.0,
                waited = ?self.parts.now.since(faults.sync_began),
                "a sync of the store hangs; other nodes take over leadership where they can. Check the store's disk"
            );
            shed_leaders(self.parts, self.rafts);
        }
        for slot in 0..self.backend.on_disk().groups.len() as u32 {
            fail_disk_reads(&mut self.parts.requests, self.backend, slot, busy(Busy::ApplyQueue));
        }
    }

    /// Reacts to the fault of a job or of one of its reads. Returns whether the group has gone back to an earlier index.
    #[cold]
    pub(crate) fn on_job_failed(&mut self, slot: u32, task: &Task, failure: &Failure) -> bool {
        // A wipe may have failed too, and left an older state.
        let is_loading = self.parts.problems.is_restoring(slot) || awaits_load(self.backend, slot);
        if is_loading || matches!(task, Task::Wipe) {
            return false;
        }
        if failure.remainder.as_ref().is_some_and(|remainder| self.rewind(slot, remainder)) {
            return true;
        }
        // An entry gets another attempt, alone: it may be a delete that shared its batch with one that does not fit.
        if failure.is_of_store() && !matches!(task, Task::Apply(_)) {
            let faults = &mut self.backend.on_disk().faults;
            faults.hindered.insert(slot);
            faults.failed_in = faults.run;
        } else if !self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
            note_damage(self.parts, self.rafts, slot, failure);
        }
        false
    }

    pub(crate) fn on_recovery(&mut self, run: Option<u64>) {
        let (now, faults) = (self.parts.now, &mut self.backend.on_disk().faults);
        faults.next_recovery = now.after(RECOVERY_INTERVAL);
        for slot in std::mem::take(&mut faults.hindered) {
            if !self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
                self.reopen(slot);
            }
        }
        let Some(run) = run else { return self.retry_loads() };
        let faults = &mut self.backend.on_disk().faults;
        faults.note_run(run);
        let waiting = std::mem::take(&mut faults.waiting);
        tracing::info!(
            core = self.parts.core_id.0,
            groups = waiting.len(),
            "the store takes writes again; its groups resume"
        );
        for (slot, file) in waiting {
            lift_stop(self.parts, slot);
            match file {
                Some(file) => self.begin_restore(slot, file),
                None => self.reopen(slot),
            }
        }
    }

    fn retry_loads(&mut self) {
        let faults = &self.backend.on_disk().faults;
        if self.parts.now < faults.next_load {
            return;
        }
        // A snapshot on its way is smaller, and a load would make the group drop it.
        let is_due =
            |slot| lacks_room(self.parts, slot) && !is_getting_snapshot(self.parts, self.snapshots, slot);
        let files = faults.waiting.iter().filter(|(slot, _)| is_due(**slot));
        for (slot, file) in Vec::from_iter(files.filter_map(|(slot, file)| Some((*slot, file.clone()?)))) {
            lift_stop(self.parts, slot);
            self.begin_restore(slot, file);
        }
    }

    /// Takes a group back to what a recovery has left of it, if its log reaches there.
    fn rewind(&mut self, slot: u32, remainder: &Remainder) -> bool {
        let base = if let Remainder::At(base) = remainder { Some((**base).clone()) } else { None };
        let index = base.as_ref().map_or(LogIndex(0), |base| base.index);
        // A failed load leaves the store without the group, whose state is in the file.
        if base.is_none()
            && self.parts.stops.failure(slot).is_some()
            && !resumes_from_store(self.backend, slot)
        {
            return false;
        }
        if self.backend.on_disk().faults.run == 0 || self.rafts[slot as usize].first_index() > index.next() {
            return false;
        }
        tracing::info!(group = %self.parts.groups.id(slot), %index, "applying again what the store has lost");
        self.parts.groups[slot].applied = index;
        self.backend.on_disk().jumps.remove(&slot);
        reset_applied_membership(self.snapshots, slot, base);
        forget_syncs_after(self.machine, self.backend, self.snapshots, slot, index);
        fail_disk_reads(&mut self.parts.requests, self.backend, slot, busy(Busy::ApplyQueue));
        self.reopen(slot);
        true
    }

    fn ask_for_snapshots(&mut self) {
        let faults = &mut self.backend.on_disk().faults;
        let mut slots: Vec<u32> =
            self.parts.problems.damaged().chain(faults.waiting.keys().copied()).collect();
        slots.sort_unstable_by_key(|slot| slot.wrapping_sub(faults.ask_cursor));
        slots.dedup();
        slots.truncate(ASKING_MAX);
        faults.ask_cursor = slots.last().map_or(0, |last| last.wrapping_add(1));
        slots.into_iter().for_each(|slot| self.ask_for_snapshot(slot));
    }

    /// A fetch from index 0 asks for a snapshot of at most as many bytes as its last index says. Earlier levels know only the fetch of a
    /// compacted entry, so a group there is refilled once its leader has cut its log.
    fn ask_for_snapshot(&mut self, slot: u32) {
        if is_getting_snapshot(self.parts, self.snapshots, slot) {
            return;
        }
        let file = faults_of(self.backend).and_then(|faults| faults.waiting.get(&slot)?.as_ref());
        let own_bytes = file.map_or(self.machine.state_bytes(slot), state_bytes_in);
        let (first, last) =
            match (self.parts.problems.is_store_damaged(slot), self.parts.level >= levels::REFILLS) {
                (true, true) => (0, NUMBER_LIMIT - 1),
                (true, false) => (1, 1),
                (false, true) if lacks_room(self.parts, slot) && own_bytes > 1 => {
                    (0, own_bytes - own_bytes.div_ceil(SHRINKAGE_DIVISOR))
                }
                (false, _) => return,
            };
        let (leader, links) = (self.rafts[slot as usize].leader(), &self.parts.peers);
        let reaches = |at: &usize| links[*at].node() == leader && links[*at].is_up() && links[*at].has_room();
        if let Some((at, remote)) =
            (0..links.len()).filter(reaches).find_map(|at| Some((at, links[at].remote(slot)?)))
        {
            let to = self.parts.address(slot, at, remote);
            self.parts.peers[at].frame().fetch(to, LogIndex(first), LogIndex(last));
        }
    }
}

fn lacks_room(parts: &Parts, slot: u32) -> bool {
    parts.stops.failure(slot).and_then(|failure| failure.disk_fault()) == Some(DiskFault::Full)
}

/// The part of a snapshot that is comparable with [`StateMachine::state_bytes`].
pub(crate) fn state_bytes_in(header: &SnapshotHeader) -> u64 {
    header.content_bytes.saturating_sub(header.sessions_bytes)
}

pub(crate) fn on_scrubbed(parts: &mut Parts, rafts: &[Group], backend: &mut Backend, damaged: &[GroupId]) {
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
