//! Deciding which group needs a snapshot: because its log has grown, or an operator asks.
//!
//! Growth is checked now and then as entries are applied, so an idle group costs nothing. Groups that grow at the same rate would all be due
//! at once, so each has its own thresholds, somewhat below the configured ones. Due groups are queued, and a few are written at a time.

use logdrive_shard::{Group, LogIndex};

use super::disk_space::count_growth;
use super::handler::SnapshotHandler;
use super::queue::want_snapshot;
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::base::slot::SlotFlags;
use crate::consensus::fitness::maybe_misplaced;
use crate::consensus::refusals::refuse;
use crate::ids::{PortId, Slot};
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::group::SnapshotWaiter;
use crate::owners::snapshots::jobs::Writing;
use crate::owners::snapshots::schedule::{OVERLAPPING_MAX, spread_out};
use crate::parts::Parts;

/// The most requests that wait for a snapshot of one group.
const WAITERS_MAX: usize = 16;
/// Bytes that accumulate in a group's hot state before its growth is checked.
const CHECK_BYTES: u64 = 1 << 16;

impl SnapshotHandler<'_> {
    pub(crate) fn on_snapshot_order(&mut self, port: PortId, token: u64, slot: Slot) {
        if !self.parts.requests.is_open(port) {
            return;
        }
        let at = slot.0 as usize;
        if at >= self.rafts.len() {
            return refuse(
                &mut self.parts.requests,
                &mut self.parts.counters,
                port,
                token,
                Error::NoSuchGroup,
            );
        }
        if self.snapshots.groups[at].waiters.len() >= WAITERS_MAX {
            return refuse(
                &mut self.parts.requests,
                &mut self.parts.counters,
                port,
                token,
                busy(Busy::CoreRequests),
            );
        }
        if let Err(error) = self.parts.requests.check_limits(0) {
            return refuse(&mut self.parts.requests, &mut self.parts.counters, port, token, error);
        }
        self.parts.requests.begin(port, 0);
        let index = self.parts.groups[slot.0].applied;
        self.snapshots.groups[at].waiters.push(SnapshotWaiter { port, token, index });
        want_snapshot(self.snapshots, slot.0, true);
    }

    /// Begins the snapshots that are due, as capacity allows.
    pub(crate) fn begin_due_snapshots(&mut self) {
        while self.snapshots.failures.pause_until <= self.parts.now
            && !self.snapshots.due.is_empty()
            && may_begin_snapshot(self.parts, self.snapshots)
        {
            let Some(slot) = self.snapshots.due.pop_front() else { return };
            self.snapshots.groups[slot as usize].is_due = false;
            self.begin_snapshot(slot);
        }
    }
}

/// Counts the applied entries `first ..= last`, of `bytes` in total, towards a group's next snapshot.
#[inline]
pub(crate) fn count_applied(
    parts: &mut Parts,
    rafts: &[Group],
    snapshots: &mut Snapshots,
    slot: u32,
    first: u64,
    last: u64,
    bytes: u64,
) {
    count_growth(snapshots, bytes);
    let hot = &mut parts.groups[slot];
    let bytes = u64::from(hot.uncounted_bytes) + bytes;
    hot.uncounted_bytes = (bytes % CHECK_BYTES) as u16;
    let shift = snapshots.check_shift;
    if bytes >= CHECK_BYTES || (first - 1) >> shift != last >> shift {
        check_growth(parts, rafts, snapshots, slot, bytes - bytes % CHECK_BYTES);
    }
}

#[cold]
fn check_growth(parts: &mut Parts, rafts: &[Group], snapshots: &mut Snapshots, slot: u32, bytes: u64) {
    let at = slot as usize;
    snapshots.groups[at].log_bytes += bytes;
    let state = &snapshots.groups[at];
    let is_full = state.log_bytes >= snapshots.triggers.log_bytes_max(state.file_bytes);
    // The first snapshots of groups that were created together are spread the most.
    let spread = if state.index == LogIndex(0) { 768 } else { 256 };
    let threshold = |threshold| spread_out(threshold, snapshots.seed, parts.groups.id(slot).0, spread);
    let entries = parts.groups[slot].applied.0 - state.index.0;
    let is_due = is_full || snapshots.triggers.are_due(entries, state.log_bytes, state.file_bytes, threshold);
    if is_full && parts.groups[slot].flags.set(SlotFlags::LOG_FULL) {
        snapshots.counters.logs_full += 1;
        maybe_misplaced(parts, rafts, slot);
    }
    if is_due {
        want_snapshot(snapshots, slot, is_full);
    }
}

/// Whether another snapshot may begin.
///
/// A small snapshot spends nearly all its time waiting for two syncs, and one old segment can hold entries of thousands of groups. So
/// while the log is half full, snapshots that only wait for the disk do not count against `at_once`: their syncs overlap.
/// Those that wait in a bundle never count; the store bounds them.
pub(crate) fn may_begin_snapshot(parts: &Parts, snapshots: &Snapshots) -> bool {
    let writings = &snapshots.writings;
    // A tight disk has room for one second copy of the largest group.
    let at_once = if snapshots.store.is_tight() { 1 } else { parts.settings.snapshots.at_once };
    // On a file system that copies on write, any write of the log may find the disk full. Other snapshots must then free it.
    let is_held_up = |writing: &&Writing| writing.awaits_log && parts.log.wal().is_disk_full();
    let at_once = at_once.max(1) as usize + writings.iter().filter(is_held_up).count();
    let active = writings.len().saturating_sub(snapshots.store.bundled_writes());
    active < at_once
        || (active < OVERLAPPING_MAX as usize
            && writings.iter().filter(|writing| !writing.is_finished).count() < at_once
            && parts.log.wal().space().used_bytes >= parts.log.wal().entry_bytes_max() / 2)
}
