//! Lending a group's state to a job, and taking the group out of the queue for a while.

use logdrive_shard::{Group, LogIndex, Moment};

use super::backpressure::fail_disk_reads;
use super::handler::StoreHandler;
use crate::activities::snapshots::queries::next_store_work;
use crate::api::Error;
use crate::base::slot::SlotFlags;
use crate::consensus::refusals::not_leader;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::LENT_BYTES_MAX;
use crate::owners::apply::disk::worker::job::{DiskJob, Loan, Task};
use crate::owners::apply::disk::worker::record::Identity;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;

/// The most [heavy](Task::is_heavy) jobs in flight, so that threads remain for the others.
const HEAVY_JOBS_MAX: u32 = 2;

impl StoreHandler<'_> {
    /// Discards the state of a group whose life on this node has just ended.
    pub(crate) fn forget_on_disk(&mut self, slot: u32) {
        let Some(disk) = &mut self.backend.disk else { return };
        disk.discard_after(&mut self.parts.problems, slot, self.parts.log.wal().last_ticket());
        let group = &mut disk.groups[slot as usize];
        group.digests.drain(..).for_each(|(_, reply)| reply(Err(Error::NoSuchGroup)));
        let error = not_leader(self.parts, self.rafts, slot);
        fail_disk_reads(&mut self.parts.requests, self.backend, slot, error);
        self.snapshot_handler().cancel_store_work(slot);
        self.parts.groups[slot].flags.clear(SlotFlags::LOG_FULL);
    }
}

#[inline]
pub(crate) fn postpone(backend: &mut Backend, now: Moment, slot: u32) -> Option<Task> {
    backend.on_disk().postpone(now, slot);
    None
}

#[inline]
pub(crate) fn takes_heavy_job(backend: &mut Backend) -> bool {
    backend.on_disk().heavy_jobs < HEAVY_JOBS_MAX
}

pub(crate) fn lend(parts: &Parts, backend: &mut Backend, slot: u32) -> Loan {
    backend.on_disk().loans += 1;
    let (owner, probes) = (backend.on_disk().owner, backend.on_disk().probes);
    let id = Identity { owner, group: parts.groups.id(slot), life: parts.log.generation(slot).life };
    let group = backend.group(slot);
    assert!(!group.is_lent, "slot {slot}: a group has at most one job in flight");
    (group.is_lent, group.lent_at_probe, group.call_bytes) = (true, probes, None);
    Loan { slot, epoch: group.epoch, id, replica: group.replica.take(), run: group.run }
}

/// Appends the jobs for a machine on disk to `jobs`.
#[inline]
pub(crate) fn take_disk_jobs(backend: &mut Backend, jobs: &mut Vec<DiskJob>) {
    if let Some(disk) = &mut backend.disk {
        jobs.append(&mut disk.jobs);
    }
}

#[inline]
pub(crate) fn next_disk_work(parts: &Parts, backend: &Backend, snapshots: &Snapshots) -> Moment {
    match &backend.disk {
        None => Moment::NEVER,
        Some(disk) if !disk.ready.is_empty() && disk.lent_bytes < LENT_BYTES_MAX => parts.now,
        Some(disk) => disk
            .retry_at
            .min(disk.strides.next_end())
            .min(disk.reading.next_work(parts.now))
            .min(next_store_work(snapshots))
            .min(disk.faults.next_work(&parts.problems)),
    }
}

/// Whether an empty group is about to get its state from its parent.
pub(super) fn is_being_forked(rafts: &[Group], backend: &Backend, slot: u32) -> bool {
    let group = backend.disk.as_ref().map(|disk| &disk.groups[slot as usize]);
    rafts[slot as usize].last_index() == LogIndex(0)
        && group.is_some_and(|group| group.is_lent || group.forked.is_some())
}
