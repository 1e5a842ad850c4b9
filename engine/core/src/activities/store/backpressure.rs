//! The limits of the queues of a machine on disk.

use logdrive_shard::Group;

use super::damage::faults_of;
use crate::activities::snapshots::queries::{bytes_after, has_too_much_unsynced};
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::base::slot::SlotFlags;
use crate::owners::apply::Backend;
use crate::owners::groups::Groups;
use crate::owners::log::Log;
use crate::owners::requests::Requests;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;

/// Checks that the store has room for the requests that are already waiting.
#[inline]
pub(crate) fn admit_to_store(requests: &Requests, backend: &Backend) -> Result<(), Error> {
    match faults_of(backend) {
        Some(faults) if requests.bytes() > faults.pending_bytes_max => Err(busy(Busy::ApplyQueue)),
        _ => Ok(()),
    }
}

/// Fails the reads that wait for a group's next job.
pub(crate) fn fail_disk_reads(requests: &mut Requests, backend: &mut Backend, slot: u32, error: Error) {
    for read in std::mem::take(&mut backend.group(slot).reads) {
        requests.finish(read.from, read.request.len(), Err(error), &[]);
    }
}

/// Roughly the bytes of the committed entries that wait for a machine on disk.
#[inline]
pub(crate) fn backlog_bytes(
    rafts: &[Group],
    groups: &Groups,
    log: &Log,
    backend: &Backend,
    slot: u32,
) -> u64 {
    let (applied, applicable) = (groups[slot].applied, rafts[slot as usize].applicable());
    if backend.disk.is_none() || applicable <= applied.next() {
        return 0;
    }
    bytes_after(groups, log, slot, applied) - bytes_after(groups, log, slot, applicable)
}

/// Whether a group's queue for a machine on disk is full, or stands still for a load.
#[inline]
pub(crate) fn is_backlogged(parts: &Parts, rafts: &[Group], backend: &Backend, slot: u32) -> bool {
    backend.disk.as_ref().map(|disk| disk.store.settings()).is_some_and(|settings| {
        let entries = rafts[slot as usize].applicable().0.saturating_sub(parts.groups[slot].applied.0);
        let bytes_max = settings.queue_bytes_max.min(parts.settings.snapshots.group_log_bytes_max);
        parts.problems.is_restoring(slot)
            || entries >= settings.queue_entries_max.max(1)
            || backlog_bytes(rafts, &parts.groups, &parts.log, backend, slot) >= bytes_max.max(1)
    })
}

/// A full queue shares its flag with a full log, so that admitting an entry costs no extra check.
pub(crate) fn update_backpressure(
    parts: &mut Parts,
    rafts: &[Group],
    backend: &Backend,
    snapshots: &Snapshots,
    slot: u32,
) {
    if is_backlogged(parts, rafts, backend, slot) || has_too_much_unsynced(&parts.settings, snapshots, slot) {
        parts.groups[slot].flags.set(SlotFlags::LOG_FULL);
    } else {
        parts.groups[slot].flags.clear(SlotFlags::LOG_FULL);
    }
}
