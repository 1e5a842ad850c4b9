//! Keeping a restart within the node's memory.
//!
//! A restart loads each group's snapshot and replays its log, so the group passes through the largest state that it has had since the
//! snapshot. Other groups may have taken the memory that it freed, and they load theirs at the same time. So groups that have shrunk take
//! a snapshot before the difference exceeds the node's room.

use std::cmp::Reverse;
use std::time::Duration;

use logdrive_shard::LogIndex;

use super::queue::want_snapshot;
use crate::activities::dynamic::claims::room_per_core;
use crate::api::StateMachine;
use crate::base::erased_machine::ErasedMachine;
use crate::host::Host;
use crate::owners::apply::Backend;
use crate::owners::groups::Groups;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::snapshots::Snapshots;

/// The least time between two checks. Each group adds to it, so that measuring takes a small share of the core.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
const CHECK_INTERVAL_PER_GROUP: Duration = Duration::from_micros(50);
/// A group must have shrunk by its present size divided by this. That bounds the bytes written for each byte deleted.
const SHRINKAGE_DIVISOR: u64 = 16;
/// Less is not worth the syncs of a snapshot.
const SHRINKAGE_BYTES_MIN: u64 = 16 << 10;
/// The most groups that one check queues.
const SNAPSHOTS_MAX: usize = 256;

/// Records the sizes of the groups during recovery, by slot: as loaded from their snapshots, and at their largest.
pub(crate) fn note_sizes(
    groups: &Groups,
    machine: &ErasedMachine,
    backend: &Backend,
    snapshots: &mut Snapshots,
    loaded: &[Option<(LogIndex, u64)>],
    peaks: &[u64],
) {
    for (slot, group) in snapshots.groups.iter_mut().enumerate() {
        group.measured = loaded.get(slot).copied().flatten();
        if groups[slot as u32].applied > LogIndex(0) && backend.restarts_from_snapshots() {
            group.peak_bytes = machine.state_bytes(slot as u32).max(peaks.get(slot).copied().unwrap_or(0));
        }
    }
}

#[inline]
pub(crate) fn watch_shrinkage(
    host: &Host,
    machine: &ErasedMachine,
    guard: &PanicGuard,
    snapshots: &mut Snapshots,
) {
    let (next, applied) = snapshots.shrinkage_check;
    if host.parts.now >= next && host.parts.counters.applied != applied {
        check_shrinkage(host, machine, guard, snapshots);
    }
}

#[cold]
fn check_shrinkage(host: &Host, machine: &ErasedMachine, guard: &PanicGuard, snapshots: &mut Snapshots) {
    let interval = CHECK_INTERVAL + CHECK_INTERVAL_PER_GROUP * host.rafts.len() as u32;
    snapshots.shrinkage_check = (host.parts.now.after(interval), host.parts.counters.applied);
    if host.parts.settings.snapshots.are_on_order_only() {
        return;
    }
    let Some(room) = room_per_core(&host.dynamic) else { return };
    let (mut total, mut shrunk) = (0_u64, Vec::new());
    // All groups that have shrunk by less make up a quarter of the room at most.
    let by_min = (room / (4 * host.rafts.len().max(1) as u64)).max(SHRINKAGE_BYTES_MIN);
    for slot in 0..host.rafts.len() as u32 {
        let state = &mut snapshots.groups[slot as usize];
        if host.parts.groups[slot].applied <= state.index || guard.is_behind(slot) {
            continue;
        }
        let bytes = machine.state_bytes(slot);
        state.peak_bytes = state.peak_bytes.max(bytes);
        let by = state.peak_bytes - bytes;
        total = total.saturating_add(by);
        if by > by_min.max(bytes / SHRINKAGE_DIVISOR) && !state.is_busy && !state.is_due {
            shrunk.push((Reverse(by), slot));
        }
    }
    if total > room / 2 {
        shrunk.sort_unstable();
        shrunk.into_iter().take(SNAPSHOTS_MAX).for_each(|(_, slot)| want_snapshot(snapshots, slot, false));
    }
}
