//! Noticing that the disk of the snapshots hangs. Its groups cannot shorten their logs, so the core reacts as to a hung store.

use logdrive_shard::{Group, Moment};

use crate::consensus::fitness::shed_leaders;
use crate::owners::apply::disk::SYNC_HUNG_AFTER;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;

/// Call it after the disk's completions are handled, so that a pause of the process is no hang.
#[inline]
pub(super) fn watch_snapshot_disk(parts: &mut Parts, rafts: &[Group], snapshots: &mut Snapshots) {
    let oldest = snapshots.store.oldest_operation();
    if oldest != snapshots.oldest_operation.map(|(number, _)| number) {
        snapshots.oldest_operation = oldest.map(|number| (number, parts.now));
        if parts.problems.hung_snapshots.take().is_some() {
            tracing::info!(core = parts.core_id.0, "the disk of the snapshots answers again");
        }
    } else if next_hang_check(parts, snapshots) <= parts.now {
        parts.problems.hung_snapshots = snapshots.oldest_operation.map(|(_, since)| since);
        tracing::error!(
            core = parts.core_id.0,
            "the disk of the snapshots hangs; other nodes take over leadership where they can. Check that disk"
        );
        shed_leaders(parts, rafts);
    }
}

#[inline]
pub(super) fn next_hang_check(parts: &Parts, snapshots: &Snapshots) -> Moment {
    match (snapshots.oldest_operation, parts.problems.hung_snapshots) {
        (Some((_, since)), None) => since.after(parts.settings.disk_stall.max(SYNC_HUNG_AFTER)),
        _ => Moment::NEVER,
    }
}
