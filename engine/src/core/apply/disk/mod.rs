//! Driving a [`DiskMachine`](crate::api::DiskMachine): jobs go out, and come back done. `docs/state-machines.md` has the design.
//!
//! A group has at most one job in flight, and its open state travels with that job. Entries wait in the log until then. A group's applied
//! index moves when its job is back, so the rest of the core sees nothing but a slow machine.
//!
//! | file | |
//! |---|---|
//! | `open` | matching the store's records with the log at a start |
//! | `dispatch`, `complete` | choosing a group's next job, and taking its results |
//! | `requests` | reads, digests and backpressure |
//! | `faults` | resuming after a full disk, scrubbing, and refilling damaged groups |
//! | `split` | forking a child before its parent applies the split |
//! | `front` | what the core knows of the machine without a job |
//! | `worker` | running the jobs |
//!
//! Syncs and snapshots are in `snapshots::procedures`: `store_sync`, `export` and `restore`.

#[path = "procedures/complete.rs"]
mod complete;
#[path = "procedures/dispatch.rs"]
mod dispatch;
#[path = "procedures/faults.rs"]
mod faults;
pub(super) mod front;
#[path = "procedures/open.rs"]
mod open;
#[path = "procedures/requests.rs"]
mod requests;
#[path = "procedures/split.rs"]
mod split;
pub(super) mod worker;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use logdrive_shard::{LogIndex, Moment, SnapshotMeta};
use logdrive_wal::{Disk, Ticket};

use self::faults::Faults;
use self::front::DiskFront;
use self::worker::job::{Batch, DigestReply, DiskJob, Read, Summary, Work};
use self::worker::record::Owner;
use self::worker::replica::Replica;
use self::worker::store::DiskStore;
use super::base::slot::{SlotFlags, put};
use super::state::Core;
use crate::api::{Error, StateMachine};

/// How soon a postponed group is looked at again.
const RETRY: Duration = Duration::from_millis(5);
/// The most bytes of entries in a core's jobs.
const LENT_BYTES_MAX: u64 = 64 << 20;
/// The most batches that are kept for reuse, and the largest.
const SPARE_BATCHES_MAX: usize = 1024;
const SPARE_BATCH_BYTES_MAX: usize = 4 << 10;

/// A core's side of a machine on disk.
pub(super) struct OnDisk {
    store: DiskStore,
    owner: Owner,
    front: DiskFront,
    /// By slot.
    groups: Vec<DiskGroup>,
    /// Groups that may have work for a job. Each is here once.
    ready: VecDeque<u32>,
    /// Groups that wait for something rare, until `retry_at`.
    postponed: BTreeSet<u32>,
    retry_at: Moment,
    jobs: Vec<DiskJob>,
    /// Empty, for the next jobs.
    spare_batches: Vec<Batch>,
    lent_bytes: u64,
    heavy_jobs: u32,
    faults: Faults,
}

#[derive(Default)]
struct DiskGroup {
    /// Counts the times that the state was discarded or replaced. A job from an earlier epoch changes nothing in the core.
    epoch: u64,
    replica: Option<Box<Replica>>,
    /// The run of the store in which the group was last found at its applied index.
    run: u64,
    is_lent: bool,
    is_ready: bool,
    /// The data of an ended life is deleted once this write, which records the end, is durable.
    wipe_after: Option<Ticket>,
    needs_summary: bool,
    needs_tidying: bool,
    /// The last task applied entries, so other work may go first.
    has_applied: bool,
    /// Entries up to here have failed once, and go one at a time.
    isolated_until: LogIndex,
    reads: Vec<Read>,
    digests: Vec<DigestReply>,
    /// Arguments of splits, and whether the machine accepts them.
    verdicts: Vec<(Vec<u8>, Option<bool>)>,
    /// The store has this forked state, and the log does not know yet.
    forked: Option<Box<SnapshotMeta>>,
}

impl OnDisk {
    /// Has the next turn look for work in a group.
    pub(super) fn wake(&mut self, slot: u32) {
        let group = &mut self.groups[slot as usize];
        if !group.is_lent && !std::mem::replace(&mut group.is_ready, true) {
            self.ready.push_back(slot);
        }
    }

    pub(super) fn postpone(&mut self, now: Moment, slot: u32) {
        self.postponed.insert(slot);
        self.retry_at = self.retry_at.min(now.after(RETRY));
    }

    pub(super) fn submit(&mut self, work: Work) {
        self.jobs.push(DiskJob(work));
    }

    fn recycle(&mut self, batch: Batch) {
        if self.spare_batches.len() < SPARE_BATCHES_MAX && batch.capacity_bytes() <= SPARE_BATCH_BYTES_MAX {
            self.spare_batches.push(batch.cleared());
        }
    }

    pub(super) fn trailing_log_bytes(&self) -> u64 {
        self.store.settings().trailing_log_bytes
    }

    pub(super) fn set_level(&self, level: u16) {
        self.store.machine().set_level(level);
    }

    pub(super) fn sync_interval(&self) -> Duration {
        self.store.settings().sync_interval
    }

    /// Starts the slot of a dynamic group.
    pub(super) fn add_slot(&mut self, slot: u32) {
        put(&mut self.groups, slot, DiskGroup::default());
        self.faults.forget(slot);
    }

    pub(super) fn uses_slot(&self, slot: u32) -> bool {
        let group = &self.groups[slot as usize];
        group.is_lent || group.is_ready || self.postponed.contains(&slot)
    }

    /// Deletes a group's data once `ticket` is durable. The group has no other job before that.
    pub(super) fn discard_after(&mut self, slot: u32, ticket: Ticket) {
        self.begin_epoch(slot);
        self.groups[slot as usize].wipe_after = Some(ticket);
    }

    /// Disowns a group's state, and the job that may be changing it. A wipe or a load must follow.
    pub(super) fn begin_epoch(&mut self, slot: u32) {
        let group = &mut self.groups[slot as usize];
        group.epoch += 1;
        (group.needs_summary, group.needs_tidying, group.forked) = (false, false, None);
        group.isolated_until = LogIndex(0);
        group.verdicts.clear();
        self.faults.forget(slot);
        self.front.update(slot, Summary::default());
        self.wake(slot);
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Appends the jobs for a machine on disk to `jobs`. Call it after every turn.
    pub fn take_disk_jobs(&mut self, jobs: &mut Vec<DiskJob>) {
        if let Some(disk) = &mut self.disk {
            jobs.append(&mut disk.jobs);
        }
    }

    pub(super) fn on_disk(&mut self) -> &mut OnDisk {
        self.disk.as_mut().expect("only a core with a machine on disk gets here")
    }

    fn disk_group(&mut self, slot: u32) -> &mut DiskGroup {
        &mut self.on_disk().groups[slot as usize]
    }

    #[inline]
    pub(super) fn next_disk_work(&self) -> Moment {
        match &self.disk {
            None => Moment::NEVER,
            Some(disk) if !disk.ready.is_empty() && disk.lent_bytes < LENT_BYTES_MAX => self.parts.now,
            Some(disk) => disk.retry_at.min(self.next_store_work()).min(disk.faults.next_work()),
        }
    }

    /// Discards the state of a group whose life on this node has just ended.
    pub(super) fn forget_on_disk(&mut self, slot: u32) {
        let Some(disk) = &mut self.disk else { return };
        disk.discard_after(slot, self.parts.log.wal().last_ticket());
        let group = &mut disk.groups[slot as usize];
        group.digests.drain(..).for_each(|reply| reply(Err(Error::NoSuchGroup)));
        self.fail_disk_reads(slot, self.not_leader(slot));
        self.cancel_store_work(slot);
        self.parts.groups[slot].flags.clear(SlotFlags::LOG_FULL);
    }
}
