//! Driving a [`DiskMachine`](crate::api::DiskMachine): jobs go out, and come back done. `docs/internals/design.md` has the design.
//!
//! A group has at most one job in flight, and its open state travels with that job. Entries wait in the log until then. A group's applied
//! index moves when its job is back, so the rest of the core sees nothing but a slow machine.
//!
//! | file | |
//! |---|---|
//! | `front` | what the core knows of the machine without a job |
//! | `pace` | how long a new entry would wait |
//! | `reading` | the views and the cache of concurrent reads |
//! | `strides` | when followers apply |
//! | `worker` | running the jobs |
//!
//! `activities::apply` makes the jobs and takes their results. Syncs, exports and restores are in `activities::store`.

pub(crate) mod front;
mod pace;
pub(crate) mod reading;
pub(crate) mod strides;
pub(crate) mod worker;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use logdrive_shard::{LogIndex, Moment, SnapshotMeta};
use logdrive_wal::Ticket;

use self::front::DiskFront;
use self::pace::Pace;
use self::reading::Reading;
use self::strides::{Stride, Strides};
use self::worker::batch::{Batch, Summary};
use self::worker::job::{DigestReply, DiskJob, Work};
use self::worker::read::Read;
use self::worker::record::Owner;
use self::worker::replica::Replica;
use self::worker::spares::Spares;
use self::worker::store::DiskStore;
use crate::api::DiskSettings;
use crate::base::slot::put;
use crate::owners::leadership::problems::StateProblems;
use crate::owners::machine::merge::{Errand, ErrandResult};
use crate::snapshot::SnapshotHeader;

/// How soon a postponed group is looked at again.
const RETRY: Duration = Duration::from_millis(5);
/// A store hangs if a sync takes this long. A busy one may wait several seconds for a flush.
pub(crate) const SYNC_HUNG_AFTER: Duration = Duration::from_secs(30);
/// Jobs that are back within this time cause no extra sync.
pub(crate) const PROBE_AFTER: Duration = Duration::from_secs(5);
/// The most bytes of entries in a core's jobs.
pub(crate) const LENT_BYTES_MAX: u64 = 64 << 20;

/// A core's side of a machine on disk.
pub(crate) struct OnDisk {
    pub(crate) store: DiskStore,
    pub(crate) owner: Owner,
    pub(crate) front: DiskFront,
    /// By slot.
    pub(crate) groups: Vec<DiskGroup>,
    /// Groups that may have work for a job. Each is here once.
    pub(crate) ready: VecDeque<u32>,
    /// Groups that wait for something rare, until `retry_at`.
    pub(crate) postponed: BTreeSet<u32>,
    pub(crate) retry_at: Moment,
    pub(crate) jobs: Vec<DiskJob>,
    /// Empty, for the next jobs.
    pub(crate) spare_batches: Spares<Box<Batch>>,
    pub(crate) lent_bytes: u64,
    pub(crate) loans: u32,
    /// The number of probes so far, and of the loans from before the latest.
    pub(crate) probes: u32,
    pub(crate) old_loans: u32,
    pub(crate) heavy_jobs: u32,
    pub(crate) faults: Faults,
    pub(crate) strides: Strides,
    pub(crate) reading: Reading,
    /// By slot. Such a group has no other jobs, because its record may be at either index.
    pub(crate) jumps: BTreeMap<u32, Jump>,
}

/// A jump that moves only the group's record.
pub(crate) struct Jump {
    pub(crate) to: LogIndex,
    /// The record is durable at `to`.
    pub(crate) is_stored: bool,
    /// The log stays as it is until then.
    pub(crate) not_before: Moment,
    /// How often the store has had no room for the record.
    pub(crate) refusals: u32,
}

#[derive(Default)]
pub(crate) struct DiskGroup {
    /// Counts the times that the state was discarded or replaced. A job from an earlier epoch changes nothing in the core.
    pub(crate) epoch: u64,
    pub(crate) replica: Option<Box<Replica>>,
    /// The run of the store in which the group was last found at its applied index.
    pub(crate) run: u64,
    pub(crate) is_lent: bool,
    /// While it is lent: the number of probes before that, and what for.
    pub(crate) lent_at_probe: u32,
    pub(crate) call: &'static str,
    /// The data that the call may have to go through. `None` for the child of a split, whose parent answers for the call.
    pub(crate) call_bytes: Option<u64>,
    pub(crate) is_ready: bool,
    pub(crate) stride: Stride,
    pub(crate) pace: Pace,
    /// The data of an ended life is deleted once this write, which records the end, is durable.
    pub(crate) wipe_after: Option<Ticket>,
    /// The end of its log when the replica started.
    pub(crate) replays_until: LogIndex,
    pub(crate) needs_summary: bool,
    pub(crate) needs_tidying: bool,
    /// The last task applied entries, so other work may go first.
    pub(crate) has_applied: bool,
    /// Entries up to here have failed once, and go one at a time.
    pub(crate) isolated_until: LogIndex,
    pub(crate) reads: Vec<Read>,
    pub(crate) digests: Vec<DigestReply>,
    /// Arguments of splits, and whether the machine accepts them.
    pub(crate) verdicts: Vec<(Vec<u8>, Option<bool>)>,
    /// The store has this forked state, and the log does not know yet.
    pub(crate) forked: Option<Box<SnapshotMeta>>,
    /// `forked` was made in place, and may not be durable or even committed.
    pub(crate) is_fork_unconfirmed: bool,
    pub(crate) errand: Option<Box<MergeErrand>>,
    pub(crate) wants_holdings: bool,
    /// As of this applied index. The inner `None` is for a call that has failed.
    pub(crate) holdings: Option<Box<(LogIndex, Option<crate::api::Holdings>)>>,
}

pub(crate) struct MergeErrand {
    /// The configuration that it belongs to.
    pub(crate) index: LogIndex,
    pub(crate) state: ErrandState,
}

pub(crate) enum ErrandState {
    Wanted(Errand),
    Running,
    Done(ErrandResult),
}

impl OnDisk {
    #[inline]
    pub(crate) fn group(&mut self, slot: u32) -> &mut DiskGroup {
        &mut self.groups[slot as usize]
    }

    /// Has the next turn look for work in a group.
    pub(crate) fn wake(&mut self, slot: u32) {
        let group = &mut self.groups[slot as usize];
        if !group.is_lent && !std::mem::replace(&mut group.is_ready, true) {
            self.ready.push_back(slot);
        }
    }

    pub(crate) fn postpone(&mut self, now: Moment, slot: u32) {
        self.postponed.insert(slot);
        self.retry_at = self.retry_at.min(now.after(RETRY));
    }

    pub(crate) fn submit(&mut self, work: Work) {
        self.jobs.push(DiskJob(work));
    }

    /// Call after each dispatch. Returns whether jobs have been out for so long that the store should be probed.
    pub(crate) fn wants_probe(&mut self, now: Moment) -> bool {
        let is_busy = self.loans > 0 || self.reading.has_long_read;
        let is_due = is_busy && self.faults.next_probe <= now;
        if !is_busy {
            self.faults.next_probe = Moment::NEVER;
        } else if is_due || self.faults.next_probe == Moment::NEVER {
            self.faults.next_probe = now.after(PROBE_AFTER);
        }
        is_due
    }

    /// Submits a sync. `stall` is how long the settings let a disk stall.
    pub(crate) fn begin_sync(&mut self, now: Moment, stall: Duration) {
        (self.faults.sync_began, self.faults.next_hang_check) = (now, now.after(stall.max(SYNC_HUNG_AFTER)));
        self.submit(Work::Sync(0, Ok(())));
    }

    pub(crate) fn end_sync(&mut self, problems: &mut StateProblems, run: u64) {
        self.faults.note_run(run);
        self.faults.next_hang_check = Moment::NEVER;
        if problems.hung_sync.take().is_some() {
            tracing::info!("the store's disk answers again");
        }
    }

    pub(crate) fn trailing_log_bytes(&self) -> u64 {
        self.store.settings().trailing_log_bytes
    }

    pub(super) fn stamp(&self, payload: &mut [u8]) {
        self.store.machine().stamp(payload);
    }

    pub(super) fn set_level(&self, level: u16) {
        self.store.machine().set_level(level);
    }

    pub(crate) fn sync_interval(&self) -> Duration {
        self.store.settings().sync_interval
    }

    /// Starts the slot of a dynamic group.
    pub(super) fn add_slot(&mut self, slot: u32) {
        put(&mut self.groups, slot, DiskGroup::default());
        self.front.set_router(slot, None);
        self.faults.forget(slot);
        self.reading.forget(slot);
        self.jumps.remove(&slot);
    }

    pub(super) fn uses_slot(&self, slot: u32) -> bool {
        let group = &self.groups[slot as usize];
        group.is_lent
            || group.is_ready
            || group.stride.is_resting
            || self.postponed.contains(&slot)
            || self.reading.waiting(slot) > 0
    }

    /// Deletes a group's data once `ticket` is durable. The group has no other job before that.
    pub(crate) fn discard_after(&mut self, problems: &mut StateProblems, slot: u32, ticket: Ticket) {
        self.begin_epoch(problems, slot);
        self.groups[slot as usize].wipe_after = Some(ticket);
    }

    /// Disowns a group's state, and the job that may be changing it. A wipe or a load must follow.
    pub(crate) fn begin_epoch(&mut self, problems: &mut StateProblems, slot: u32) {
        let group = &mut self.groups[slot as usize];
        group.epoch += 1;
        (group.needs_summary, group.needs_tidying, group.forked) = (false, false, None);
        group.isolated_until = LogIndex(0);
        group.verdicts.clear();
        (group.errand, group.wants_holdings, group.holdings) = (None, false, None);
        self.faults.forget(slot);
        self.reading.forget(slot);
        self.jumps.remove(&slot);
        problems.clear_damage(slot);
        self.front.update(slot, Summary::default());
        self.front.set_router(slot, None);
        self.wake(slot);
    }
}

/// The groups of a core that a fault of the store has hit.
pub(crate) struct Faults {
    /// Those that wait for a recovery, each with the snapshot that it was loading.
    pub(crate) waiting: BTreeMap<u32, Option<SnapshotHeader>>,
    /// Those that go on, although a call has failed.
    pub(crate) hindered: BTreeSet<u32>,
    /// The latest run of the store that a job has reported, and the one that groups last began to wait in.
    pub(crate) run: u64,
    pub(crate) failed_in: u64,
    /// These two are `NEVER` while their job is in flight.
    pub(crate) next_recovery: Moment,
    pub(crate) next_scrub: Moment,
    pub(crate) next_ask: Moment,
    pub(crate) next_load: Moment,
    /// A store that takes no writes fails call after call. Until then, those are not logged.
    next_warning: Moment,
    /// `NEVER` unless a sync is in flight.
    pub(crate) next_hang_check: Moment,
    pub(crate) sync_began: Moment,
    /// When to sync if jobs are still out, because only a sync shows that the store hangs.
    next_probe: Moment,
    /// The slot that asks next.
    pub(crate) ask_cursor: u32,
    pub(crate) pending_bytes_max: u64,
}

impl Faults {
    pub(crate) fn new(now: Moment, settings: &DiskSettings) -> Faults {
        let interval = settings.scrub_interval;
        Faults {
            waiting: BTreeMap::new(),
            hindered: BTreeSet::new(),
            run: 0,
            failed_in: 0,
            next_recovery: now,
            next_scrub: if interval.is_zero() { Moment::NEVER } else { now.after(interval) },
            next_ask: now,
            next_load: now,
            next_warning: now,
            next_hang_check: Moment::NEVER,
            sync_began: now,
            next_probe: Moment::NEVER,
            ask_cursor: 0,
            pending_bytes_max: u64::MAX,
        }
    }

    /// The group's state is discarded or replaced.
    fn forget(&mut self, slot: u32) {
        self.waiting.remove(&slot);
        self.hindered.remove(&slot);
    }

    /// Whether to log a call that the store has failed.
    pub(crate) fn admit_warning(&mut self, now: Moment) -> bool {
        let is_due = self.next_warning <= now;
        if is_due {
            self.next_warning = now.after(Duration::from_secs(10));
        }
        is_due
    }

    pub(crate) fn note_run(&mut self, run: u64) {
        self.run = self.run.max(run);
    }

    #[inline]
    pub(crate) fn wants_recovery(&self) -> bool {
        !self.waiting.is_empty() || !self.hindered.is_empty()
    }

    #[inline]
    pub(crate) fn next_work(&self, problems: &StateProblems) -> Moment {
        let next = self.next_scrub.min(self.next_hang_check).min(self.next_probe);
        match (self.wants_recovery(), problems.has_damage()) {
            (false, false) => next,
            (false, true) => next.min(self.next_ask),
            (true, _) => next.min(self.next_ask).min(self.next_recovery),
        }
    }
}
