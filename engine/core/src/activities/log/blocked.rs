//! Ending the requests that wait for a log that cannot be written.
//!
//! A file system that copies on write can refuse a write into space that the log has allocated, so an entry may be admitted and then
//! find no room, here or on a quorum. A disk may also stall. No election need follow: a sole voter keeps leading, and so does a leader
//! whose followers are only full. The entry stays, and commits when the disks write again, so its request ends as `Indeterminate`.
//! So does one whose leader is damaged in the store, and cannot make the snapshot that its quorum lacks.

use std::time::Duration;

use logdrive_shard::{Group, Moment};
use logdrive_wal::Health;

use crate::activities::snapshots::queue::fail_waiters;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;

/// A group's requests end if it applies nothing between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Call once per turn. It visits the groups only while the store, this log or a peer's is in trouble.
#[inline]
pub(crate) fn watch_blocked_requests(parts: &mut Parts, rafts: &[Group], snapshots: &mut Snapshots) {
    let is_due = match parts.log.blocked_check_at {
        Moment::NEVER => parts.requests.count() > 0 && is_in_trouble(parts),
        at => at <= parts.now,
    };
    if is_due {
        end_blocked_requests(parts, rafts, snapshots);
    }
}

/// A core without peers has no pulses, so nothing else would wake it when a write stalls.
#[inline]
pub(crate) fn next_blocked_check(parts: &Parts) -> Moment {
    match (parts.log.blocked_check_at, parts.log.wal.oldest_write_nanos()) {
        (Moment::NEVER, Some(at)) if parts.requests.count() > 0 => {
            Moment(at).after(parts.settings.disk_stall)
        }
        (at, _) => at,
    }
}

#[inline]
fn is_in_trouble(parts: &Parts) -> bool {
    parts.peers.is_any_full()
        || is_log_blocked(parts)
        || parts.problems.has_damage()
        || parts.problems.has_hung_disk()
}

#[inline]
fn is_log_blocked(parts: &Parts) -> bool {
    matches!(parts.log.wal.health(), Health::OutOfSpace)
        || parts.log.has_unwritten()
        || parts.log.is_stalled(parts.now, parts.settings.disk_stall)
}

#[cold]
fn end_blocked_requests(parts: &mut Parts, rafts: &[Group], snapshots: &mut Snapshots) {
    let (before, is_blocked) = (std::mem::take(&mut parts.log.blocked), is_log_blocked(parts));
    if !is_in_trouble(parts) {
        parts.log.blocked_check_at = Moment::NEVER;
        return;
    }
    parts.log.blocked_check_at = parts.now.after(CHECK_INTERVAL);
    let is_hung = parts.is_disk_hung();
    let is_late =
        parts.log.wal.oldest_write_nanos().is_some_and(|at| parts.now.since(Moment(at)) >= CHECK_INTERVAL);
    let changing = parts.requests.changing_slots();
    for (slot, group) in (0..).zip(rafts.iter()) {
        if parts.groups.table().is_free(slot) {
            continue;
        }
        let applied = parts.groups[slot].applied;
        // No snapshot may be ahead of the log.
        if is_hung || (is_late && applied > group.applicable()) {
            fail_waiters(&mut parts.requests, snapshots, slot);
        }
        let has_requests = parts.requests.has_proposals(&parts.groups[slot]) || changing.contains(&slot);
        // Otherwise it is busy with a long entry.
        let waits_for_disk = is_hung || applied >= group.applicable();
        let has_cause = is_blocked
            || is_hung
            || parts.peers.has_full_member(group)
            || parts.problems.is_store_damaged(slot);
        if has_requests && waits_for_disk && has_cause {
            match before.binary_search(&(slot, applied)) {
                Ok(_) => parts.requests.abort_appended(&mut parts.groups[slot], slot),
                Err(_) => parts.log.blocked.push((slot, applied)),
            }
        }
    }
}
