//! Prefetching what the next steps read.

use logdrive_shard::Group;

use crate::owners::groups::Groups;
use crate::parts::Parts;
use crate::prefetch::{AHEAD, ahead_of, prefetch};

/// Prefetches what any step of a group reads. A slot that does not exist is ignored.
#[inline(always)]
pub(crate) fn prefetch_slot(rafts: &[Group], groups: &Groups, slot: u32) {
    if let (Some(group), Some(hot)) = (rafts.get(slot as usize), groups.states().get(slot as usize)) {
        prefetch(group);
        prefetch(hot);
    }
}

/// Like [`prefetch_slot`], for a leader. Unlike a follower, it has a deadline while it is busy.
#[inline(always)]
pub(crate) fn prefetch_leader(rafts: &[Group], groups: &Groups, slot: u32) {
    prefetch_slot(rafts, groups, slot);
    groups.prefetch_timer(slot);
}

/// Prefetches for the groups after the `n`th in a queue of writes. Each stage follows a pointer that the one before has loaded.
#[inline(always)]
pub(crate) fn prefetch_writes(
    parts: &Parts,
    rafts: &[Group],
    n: usize,
    slot_at: impl Fn(usize) -> Option<u32>,
) {
    let hot = |at| parts.groups.states().get(slot_at(at)? as usize);
    let wal = parts.log.wal();
    ahead_of(n, 2 * AHEAD).map_while(&slot_at).for_each(|next| prefetch_slot(rafts, &parts.groups, next));
    ahead_of(n, AHEAD).map_while(hot).for_each(|next| wal.prefetch(next.stream));
    if let Some(next) = hot(n + AHEAD / 2) {
        wal.prefetch_end(next.stream);
    }
}
