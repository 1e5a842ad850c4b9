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
//! A follower that waits for space asks as well, for a snapshot that is smaller than its own state: the deletes that would make room may
//! be behind the entry that does not fit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, Moment};
use logdrive_wal::Disk;

use super::worker::failure::{Failure, Remainder};
use super::worker::job::{Task, Work};
use crate::api::{Busy, DiskFault, DiskSettings, Error, StateMachine};
use crate::core::base::errors::busy;
use crate::core::base::slot::SlotFlags;
use crate::core::parts::SnapshotOrder;
use crate::core::state::Core;
use crate::node::LEVEL_WITH_LIMITS;
use crate::snapshot::SnapshotHeader;
use crate::wire::NUMBER_LIMIT;

const RECOVERY_INTERVAL: Duration = Duration::from_millis(500);
/// How often groups ask for a snapshot, and how many do at once.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
const ASKING_MAX: usize = 64;
/// For this long after damage is found, a read that fails is told to try again, because another node is about to lead.
const HAND_OVER: Duration = Duration::from_secs(3);
/// A follower without room wants a snapshot that is smaller than its state by at least that divided by this.
const SHRINKAGE_DIVISOR: u64 = 8;
/// A core's waiting requests may take the store's headroom divided by this, since other cores and nodes add theirs.
const HEADROOM_DIVISOR: u64 = 8;
const PENDING_BYTES_MIN: u64 = 64 << 10;
/// The most damaged groups that a core's status names.
const LISTED_MAX: usize = 8;

/// The groups of a core that a fault of the store has hit.
pub(super) struct Faults {
    /// Those that wait for a recovery, each with the snapshot that it was loading.
    waiting: BTreeMap<u32, Option<SnapshotHeader>>,
    /// Those that go on, although a call has failed.
    hindered: BTreeSet<u32>,
    /// Those that need a snapshot, each with the time at which that was found.
    damaged: BTreeMap<u32, Moment>,
    /// The latest run of the store that a job has reported, and the one that groups last began to wait in.
    run: u64,
    failed_in: u64,
    /// These two are `NEVER` while their job is in flight.
    next_recovery: Moment,
    next_scrub: Moment,
    next_ask: Moment,
    /// The slot that asks next.
    ask_cursor: u32,
    pending_bytes_max: u64,
}

impl Faults {
    pub(super) fn new(now: Moment, settings: &DiskSettings) -> Faults {
        let interval = settings.scrub_interval;
        Faults {
            waiting: BTreeMap::new(),
            hindered: BTreeSet::new(),
            damaged: BTreeMap::new(),
            run: 0,
            failed_in: 0,
            next_recovery: now,
            next_scrub: if interval.is_zero() { Moment::NEVER } else { now.after(interval) },
            next_ask: now,
            ask_cursor: 0,
            pending_bytes_max: u64::MAX,
        }
    }

    /// The group's state is discarded or replaced.
    pub(super) fn forget(&mut self, slot: u32) {
        self.waiting.remove(&slot);
        self.hindered.remove(&slot);
        self.damaged.remove(&slot);
    }

    pub(super) fn note_run(&mut self, run: u64) {
        self.run = self.run.max(run);
    }

    #[inline]
    fn wants_recovery(&self) -> bool {
        !self.waiting.is_empty() || !self.hindered.is_empty()
    }

    #[inline]
    pub(super) fn next_work(&self) -> Moment {
        match (!self.wants_recovery(), self.damaged.is_empty()) {
            (true, true) => self.next_scrub,
            (true, false) => self.next_scrub.min(self.next_ask),
            (false, _) => self.next_scrub.min(self.next_ask).min(self.next_recovery),
        }
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    fn faults(&self) -> Option<&Faults> {
        self.disk.as_ref().map(|disk| &disk.faults)
    }

    /// Starts the recoveries, scrubs and requests for snapshots that are due.
    pub(super) fn poll_faults(&mut self) {
        let (now, disk) = (self.parts.now, self.on_disk());
        let headroom = disk.store.machine().headroom_bytes();
        disk.faults.pending_bytes_max = (headroom / HEADROOM_DIVISOR).max(PENDING_BYTES_MIN);
        if now < disk.faults.next_work() {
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
    }

    /// Checks that the store has room for the requests that are already waiting.
    #[inline]
    pub(in crate::core) fn admit_to_store(&self) -> Result<(), Error> {
        match self.faults() {
            Some(faults) if self.parts.requests.bytes() > faults.pending_bytes_max => {
                Err(busy(Busy::ApplyQueue))
            }
            _ => Ok(()),
        }
    }

    /// Reacts to the fault of a job or of one of its reads. Returns whether the group has gone back to an earlier index.
    #[cold]
    pub(super) fn on_job_failed(&mut self, slot: u32, task: &Task, failure: &Failure) -> bool {
        if self.is_restoring(slot) || matches!(task, Task::Wipe) {
            return false;
        }
        if failure.remainder.as_ref().is_some_and(|remainder| self.rewind(slot, remainder)) {
            return true;
        }
        // An entry gets another attempt, alone: it may be a delete that shared its batch with one that does not fit.
        if failure.is_of_store() && !matches!(task, Task::Apply(_)) {
            let faults = &mut self.on_disk().faults;
            faults.hindered.insert(slot);
            faults.failed_in = faults.run;
        } else if !self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
            self.note_damage(slot, failure);
        }
        false
    }

    /// A group has just stopped.
    pub(super) fn on_stopped(&mut self, slot: u32, failure: &Failure) {
        if failure.is_of_store() {
            self.await_recovery(slot, None);
        }
        self.note_damage(slot, failure);
    }

    /// Has a stopped group resume once the store has recovered, by loading `file` if it is given.
    pub(in crate::core) fn await_recovery(&mut self, slot: u32, file: Option<SnapshotHeader>) {
        let faults = &mut self.on_disk().faults;
        faults.waiting.insert(slot, file);
        faults.failed_in = faults.run;
    }

    pub(super) fn on_recovery(&mut self, run: Option<u64>) {
        let (now, faults) = (self.parts.now, &mut self.on_disk().faults);
        faults.next_recovery = now.after(RECOVERY_INTERVAL);
        for slot in std::mem::take(&mut faults.hindered) {
            if !self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
                self.reopen(slot);
            }
        }
        let (Some(run), faults) = (run, &mut self.on_disk().faults) else { return };
        faults.note_run(run);
        let waiting = std::mem::take(&mut faults.waiting);
        tracing::info!(
            core = self.id.0,
            groups = waiting.len(),
            "the store takes writes again; its groups resume"
        );
        for (slot, file) in waiting {
            self.lift_stop(slot);
            match file {
                Some(file) => self.begin_restore(slot, file),
                None => self.reopen(slot),
            }
        }
    }

    /// Opens a group in the present run of the store, and has the next sync cover it.
    fn reopen(&mut self, slot: u32) {
        self.disk_group(slot).needs_summary = true;
        self.parts.groups.queue_apply(slot);
        self.on_disk().wake(slot);
        let due = self.parts.now.after(self.on_disk().sync_interval());
        self.sync_store_by(slot, due);
    }

    /// Whether a sync in this run of the store vouches for what a group has applied. If not, a later one will.
    pub(in crate::core) fn is_covered_by_sync(&mut self, slot: u32, run: u64) -> bool {
        let is_covered = self.disk_group(slot).run == run;
        if !is_covered && !self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
            self.reopen(slot);
        }
        is_covered
    }

    /// A sync in this run of the store has ended.
    pub(in crate::core) fn note_store_run(&mut self, run: u64) {
        self.on_disk().faults.note_run(run);
    }

    /// Takes a group back to what a recovery has left of it, if its log reaches there.
    fn rewind(&mut self, slot: u32, remainder: &Remainder) -> bool {
        let base = if let Remainder::At(base) = remainder { Some((**base).clone()) } else { None };
        let index = base.as_ref().map_or(LogIndex(0), |base| base.index);
        if self.on_disk().faults.run == 0 || self.raft[slot as usize].first_index() > index.next() {
            return false;
        }
        tracing::info!(group = %self.parts.groups.id(slot), %index, "applying again what the store has lost");
        self.parts.groups[slot].applied = index;
        self.reset_applied_membership(slot, base);
        self.forget_syncs_after(slot, index);
        self.fail_disk_reads(slot, busy(Busy::ApplyQueue));
        self.reopen(slot);
        true
    }

    pub(super) fn on_scrubbed(&mut self, damaged: &[GroupId]) {
        let (now, disk) = (self.parts.now, self.on_disk());
        disk.faults.next_scrub = now.after(disk.store.settings().scrub_interval);
        for group in damaged {
            // The store may have been asked before a load that has replaced the group since. That costs one more snapshot.
            let has_data = |slot: &u32| self.raft[*slot as usize].is_member() && !self.is_restoring(*slot);
            if let Some(slot) = self.parts.groups.slot_of(*group).filter(has_data) {
                self.note_damage(
                    slot,
                    &Failure::new(DiskFault::Damaged, "the scrub has found it".to_owned()),
                );
            }
        }
    }

    /// Marks a group as damaged if that is what the failure says.
    pub(in crate::core) fn note_damage(&mut self, slot: u32, failure: &Failure) {
        if failure.fault != Some(DiskFault::Damaged) || self.is_store_damaged(slot) {
            return;
        }
        let now = self.parts.now;
        self.on_disk().faults.damaged.insert(slot, now);
        tracing::error!(
            group = %self.parts.groups.id(slot),
            why = failure.why,
            "the group is damaged in this node's store. It hands over its leadership, and keeps its data until a peer has sent a \
             replacement. Check the disk"
        );
        self.maybe_misplaced(slot);
    }

    #[inline]
    pub(in crate::core) fn is_store_damaged(&self, slot: u32) -> bool {
        self.faults().is_some_and(|faults| faults.damaged.contains_key(&slot))
    }

    /// The number of damaged groups, and the first few.
    pub(in crate::core) fn damaged_in_store(&self) -> (u32, Vec<GroupId>) {
        let slots = || self.faults().into_iter().flat_map(|faults| faults.damaged.keys());
        (slots().count() as u32, slots().take(LISTED_MAX).map(|slot| self.parts.groups.id(*slot)).collect())
    }

    /// Whether a read that has failed may soon succeed on another node.
    pub(super) fn is_handing_over_for_fault(&self, slot: u32) -> bool {
        let Some(faults) = self.faults() else { return false };
        let is_recent = |since: &Moment| self.parts.now.since(*since) < HAND_OVER;
        let has_peers =
            self.raft[slot as usize].membership().voters().iter().any(|voter| *voter != self.parts.me);
        faults.waiting.contains_key(&slot) || (has_peers && faults.damaged.get(&slot).is_some_and(is_recent))
    }

    /// Whether a snapshot can replace a group's state while its log stays as it is. The group may have applied more, but no later
    /// configuration: it must not go back across a split, or to members that leave it out.
    pub(in crate::core) fn is_refill(&self, slot: u32, snapshot: &SnapshotHeader) -> bool {
        let group = &self.raft[slot as usize];
        self.faults()
            .is_some_and(|faults| faults.damaged.contains_key(&slot) || faults.waiting.contains_key(&slot))
            && (group.first_index().0 - 1..=group.applicable().0).contains(&snapshot.index.0)
            && group.term_at(snapshot.index) == Some(snapshot.term)
            && snapshot.membership_index >= self.applied_membership_index(slot)
    }

    fn ask_for_snapshots(&mut self) {
        let faults = &mut self.on_disk().faults;
        let mut slots: Vec<u32> = faults.damaged.keys().chain(faults.waiting.keys()).copied().collect();
        slots.sort_unstable_by_key(|slot| slot.wrapping_sub(faults.ask_cursor));
        slots.dedup();
        slots.truncate(ASKING_MAX);
        faults.ask_cursor = slots.last().map_or(0, |last| last.wrapping_add(1));
        slots.into_iter().for_each(|slot| self.ask_for_snapshot(slot));
    }

    /// A fetch from index 0 asks for a snapshot of at most as many bytes as its last index says. Earlier levels know only the fetch of a
    /// compacted entry, so a group there is refilled once its leader has cut its log.
    fn ask_for_snapshot(&mut self, slot: u32) {
        if self.is_getting_snapshot(slot) {
            return;
        }
        let file = self.faults().and_then(|faults| faults.waiting.get(&slot)?.as_ref());
        let own_bytes = file.map_or(self.machine.state_bytes(slot), SnapshotHeader::file_bytes);
        let lacks_room =
            self.guard.failure(slot).and_then(|failure| failure.disk_fault()) == Some(DiskFault::Full);
        let (first, last) = match (self.is_store_damaged(slot), self.level >= LEVEL_WITH_LIMITS) {
            (true, true) => (0, NUMBER_LIMIT - 1),
            (true, false) => (1, 1),
            (false, true) if lacks_room && own_bytes > 1 => {
                (0, own_bytes - own_bytes.div_ceil(SHRINKAGE_DIVISOR))
            }
            (false, _) => return,
        };
        let (leader, links) = (self.raft[slot as usize].leader(), &self.parts.peers);
        let reaches = |at: &usize| links[*at].node() == leader && links[*at].is_up() && links[*at].has_room();
        if let Some((at, remote)) =
            (0..links.len()).filter(reaches).find_map(|at| Some((at, links[at].remote(slot)?)))
        {
            let to = self.parts.address(slot, at, remote);
            self.parts.peers[at].frame().fetch(to, LogIndex(first), LogIndex(last));
        }
    }

    /// Handles a member's request for a snapshot of at most `bytes_max`.
    pub(in crate::core) fn on_snapshot_asked(&mut self, link: usize, slot: u32, bytes_max: u64) {
        if self.machine.state_bytes(slot) <= bytes_max && !self.is_store_damaged(slot) {
            // The member's log may no longer reach back to an older file.
            let at_least = self.parts.groups[slot].applied;
            self.parts.snapshot_orders.push(SnapshotOrder::Missed { slot, link, at_least });
        }
    }
}
