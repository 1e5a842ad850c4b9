//! Queuing a group for a snapshot, and answering the requests that wait for one.

use logdrive_shard::{Group, LogIndex, Moment};

use crate::api::Error;
use crate::base::slot::SlotFlags;
use crate::consensus::fitness::maybe_misplaced;
use crate::owners::apply::Backend;
use crate::owners::groups::Groups;
use crate::owners::requests::Requests;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::group::SnapshotWaiter;
use crate::parts::Parts;

/// Requests a snapshot that an installation or rebuild had displaced. Requests may be waiting for it. Or the group's log has
/// reached its limit meanwhile, so that no proposal would ever trigger one.
pub(crate) fn resume_postponed_snapshot(groups: &Groups, snapshots: &mut Snapshots, slot: u32) {
    let at = slot as usize;
    if groups[slot].flags.has(SlotFlags::LOG_FULL) || !snapshots.groups[at].waiters.is_empty() {
        want_snapshot(snapshots, slot, true);
    }
}

/// Stops relying on a group's snapshot if the store has found it unusable.
pub(crate) fn forget_unusable_snapshot(
    parts: &Parts,
    backend: &Backend,
    snapshots: &mut Snapshots,
    slot: u32,
) {
    let newest = snapshots.store.newest(parts.groups.id(slot), parts.log.generation(slot).number());
    rely_on_snapshot_up_to(
        backend,
        snapshots,
        slot,
        newest.ok().flatten().map_or(LogIndex(0), |header| header.index),
    );
}

/// If the group relied on a snapshot after `usable`, asks for another while the state is still there.
pub(crate) fn rely_on_snapshot_up_to(
    backend: &Backend,
    snapshots: &mut Snapshots,
    slot: u32,
    usable: LogIndex,
) {
    let state = &mut snapshots.groups[slot as usize];
    // A machine on disk relies on its store instead.
    if usable < state.index && backend.restarts_from_snapshots() {
        state.index = usable;
        want_snapshot(snapshots, slot, true);
    }
}

/// Asks for the snapshot that ends a parent's split. It begins once the child is safe.
pub(super) fn want_snapshot_after_split(snapshots: &mut Snapshots, slot: u32) {
    if !snapshots.groups[slot as usize].awaits_split {
        want_snapshot(snapshots, slot, true);
    }
}

/// Retries the snapshot that a parent had to put off.
pub(crate) fn resume_snapshot_after_split(snapshots: &mut Snapshots, slot: u32) {
    if std::mem::take(&mut snapshots.groups[slot as usize].awaits_split) {
        want_snapshot(snapshots, slot, true);
    }
}

/// Includes a group in a sync that begins by `due`, or after the one in flight.
pub(crate) fn sync_store_by(snapshots: &mut Snapshots, slot: u32, due: Moment) {
    snapshots.stored.is_sync_awaited = true;
    note_unsynced(snapshots, slot, due);
}

/// The same if nothing waits for the sync, so that a busy core may put it off.
#[inline]
pub(crate) fn note_unsynced(snapshots: &mut Snapshots, slot: u32, due: Moment) {
    let stored = &mut snapshots.stored;
    stored.unsynced.insert(slot);
    stored.sync_due = Some(stored.sync_due.map_or(due, |known| known.min(due)));
}

/// Queues a group for a snapshot; at the front if it is `urgent`.
pub(crate) fn want_snapshot(snapshots: &mut Snapshots, slot: u32, urgent: bool) {
    let Snapshots { groups, due, .. } = snapshots;
    let state = &mut groups[slot as usize];
    if state.is_busy || std::mem::replace(&mut state.is_due, true) {
        return;
    }
    if urgent { due.push_front(slot) } else { due.push_back(slot) }
}

/// Takes a snapshot to cover applied entries that the disk lost and no other member has.
pub(crate) fn snapshot_over_damage(snapshots: &mut Snapshots, slot: u32) {
    snapshots.groups[slot as usize].under_pressure = true;
    want_snapshot(snapshots, slot, true);
}

pub(super) fn answer_snapshot(
    requests: &mut Requests,
    waiter: SnapshotWaiter,
    result: Result<LogIndex, Error>,
) {
    let SnapshotWaiter { port, token, .. } = waiter;

    let index = result.unwrap_or_default();
    requests.finish((port, token), 0, result, &index.0.to_le_bytes());
}

/// Schedules a failed snapshot to be retried. Consensus is not affected.
pub(crate) fn on_snapshot_failed(
    parts: &mut Parts,
    rafts: &[Group],
    snapshots: &mut Snapshots,
    slot: u32,
    why: &str,
) {
    tracing::error!(
        group = %parts.groups.id(slot),
        why,
        "could not write a snapshot; will retry after a pause. The group continues, and its log grows up to the per-group \
         limit"
    );
    if !snapshots.awaits_refill(slot) {
        snapshots.refills.remove(&slot).into_iter().for_each(|refill| refill.end(Err(Error::SnapshotFailed)));
    }
    // A stream needs no room, so it may still move the group off a full disk.
    snapshots.stored.wants_file.remove(&slot);
    snapshots.counters.failed += 1;
    snapshots.failures.add(parts.now);
    parts.problems.set_snapshot_failure(slot, Some(why.into()));
    answer_waiters(&mut parts.requests, snapshots, slot, Err(Error::SnapshotFailed));
    want_snapshot(snapshots, slot, false);
    maybe_misplaced(parts, rafts, slot);
}

/// Answers the requests that wait for a snapshot of the group. Those that need a later one keep waiting.
pub(crate) fn answer_waiters(
    requests: &mut Requests,
    snapshots: &mut Snapshots,
    slot: u32,
    result: Result<LogIndex, Error>,
) {
    for waiter in std::mem::take(&mut snapshots.groups[slot as usize].waiters) {
        if result.is_ok_and(|index| index < waiter.index) {
            snapshots.groups[slot as usize].waiters.push(waiter);
        } else {
            answer_snapshot(requests, waiter, result);
        }
    }
    if !snapshots.groups[slot as usize].waiters.is_empty() {
        want_snapshot(snapshots, slot, true);
    }
}

/// Ends the requests for a group's snapshot, which may still be written later.
pub(crate) fn fail_waiters(requests: &mut Requests, snapshots: &mut Snapshots, slot: u32) {
    answer_waiters(requests, snapshots, slot, Err(Error::SnapshotFailed));
}
