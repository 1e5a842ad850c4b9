//! Updating a group after its entries were applied, in memory or on disk.

use logdrive_shard::{Group, LogIndex};

use crate::activities::snapshots::triggers::count_applied;
use crate::base::slot::SlotFlags;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::scratch::ApplyRange;

/// An entry's cost against the turn's budget, in addition to its payload.
pub(crate) const ENTRY_COST_BYTES: u64 = 64;

/// Updates a group after a range of its entries was applied.
#[inline(always)]
pub(super) fn end_range(parts: &mut Parts, rafts: &[Group], snapshots: &mut Snapshots, range: ApplyRange) {
    let ApplyRange { slot, first, last, bytes } = range;
    let commit = rafts[slot as usize].commit();
    assert!(last <= commit.0, "slot {slot}: applied {last}, but the commit index is {commit}");
    parts.groups[slot].applied = LogIndex(last);
    if first <= rafts[slot as usize].last_term_start().0 {
        parts.terms.touch(slot);
    }
    count_applied(parts, rafts, snapshots, slot, first, last, bytes);
    if let Some(counters) = parts.dynamic.counters(slot) {
        let entries = last - first + 1;
        counters.writes += entries;
        counters.write_bytes += bytes - entries * ENTRY_COST_BYTES;
    }
    parts.requests.on_applied(&mut parts.groups, rafts, slot, LogIndex(last));
    parts.log.on_applied(slot, last);
    release_cache(parts, rafts, slot);
    if parts.groups[slot].flags.has(SlotFlags::HAS_READS) {
        parts.groups.queue_reads(slot);
    }
}

/// Releases cached entries that are applied here and known to every voter.
#[inline(always)]
pub(crate) fn release_cache(parts: &mut Parts, rafts: &[Group], slot: u32) {
    let hot = &mut parts.groups[slot];
    if hot.window.first().is_some_and(|first| first <= hot.applied.0) {
        let done = hot.applied.next().min(rafts[slot as usize].needed_from());
        parts.log.release_cached(hot, done);
    }
}
