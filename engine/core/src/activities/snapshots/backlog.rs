//! Refusing entries while a machine on disk is too far behind in applying or syncing them.

use logdrive_shard::Group;

use super::handler::SnapshotHandler;
use super::queries::{bytes_after, has_too_much_unsynced};
use crate::base::slot::SlotFlags;
use crate::owners::apply::Backend;
use crate::parts::Parts;

impl SnapshotHandler<'_> {
    /// A full queue shares its flag with a full log, so that admitting an entry costs no extra check.
    pub(crate) fn update_backpressure(&mut self, slot: u32) {
        if is_backlogged(self.parts, self.rafts, self.backend, slot)
            || has_too_much_unsynced(&self.parts.settings, self.snapshots, slot)
        {
            self.parts.groups[slot].flags.set(SlotFlags::LOG_FULL);
        } else {
            self.parts.groups[slot].flags.clear(SlotFlags::LOG_FULL);
        }
    }
}

/// Roughly the bytes of the committed entries that wait for a machine on disk.
#[inline]
pub(crate) fn backlog_bytes(parts: &Parts, rafts: &[Group], backend: &Backend, slot: u32) -> u64 {
    let (applied, applicable) = (parts.groups[slot].applied, rafts[slot as usize].applicable());
    if backend.disk.is_none() || applicable <= applied.next() {
        return 0;
    }
    bytes_after(&parts.groups, &parts.log, slot, applied)
        - bytes_after(&parts.groups, &parts.log, slot, applicable)
}

/// Whether a group's queue for a machine on disk is full, or stands still for a load.
#[inline]
pub(crate) fn is_backlogged(parts: &Parts, rafts: &[Group], backend: &Backend, slot: u32) -> bool {
    backend.disk.as_ref().map(|disk| disk.store.settings()).is_some_and(|settings| {
        let entries = rafts[slot as usize].applicable().0.saturating_sub(parts.groups[slot].applied.0);
        let bytes_max = settings.queue_bytes_max.min(parts.settings.snapshots.group_log_bytes_max);
        parts.problems.is_restoring(slot)
            || entries >= settings.queue_entries_max.max(1)
            || backlog_bytes(parts, rafts, backend, slot) >= bytes_max.max(1)
    })
}
