//! What the consumers of feeds hold.

use logdrive_shard::{Consumer, GroupId, Intent, LogIndex};

use crate::activities::feeds::moves::notes_of;
use crate::activities::feeds::reach::{first_fed, held_bytes};
use crate::inner::Inner;

/// A consumer's hold on one replica.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HoldStatus {
    /// The group.
    pub group: GroupId,
    /// The consumer.
    pub consumer: Consumer,
    /// This replica leads.
    pub is_leader: bool,
    /// The group was merged into another, and stays only for its feeds.
    pub is_merged: bool,
    /// The applied entries in the log, from the consumer's position on.
    pub entries: u64,
    /// About their size.
    pub bytes: u64,
    /// Beyond this, the hold keeps nothing.
    pub bytes_max: u64,
    /// This replica no longer has the consumer's next change.
    pub is_overtaken: bool,
    /// A move of the group waits for it.
    pub delays_move: bool,
}

/// It leaves out the consumers that have read a merged group to its end.
pub(super) fn holds_of(inner: &Inner, slot: u32) -> impl Iterator<Item = HoldStatus> {
    let (parts, raft) = (&inner.parts, &inner.rafts[slot as usize]);
    inner.sessions.consumers(slot).iter().filter_map(move |consumer| {
        let is_merged = match raft.committed_membership().1.intent() {
            Some(&Intent::Merged { frozen_at, .. }) if consumer.position >= frozen_at => return None,
            intent => matches!(intent, Some(Intent::Merged { .. })),
        };
        let (bytes, bytes_max) = held_bytes(parts, slot, raft.first_index(), consumer);
        let awaited = notes_of(parts, raft, slot).and_then(|held| held.waits_for.as_deref());
        Some(HoldStatus {
            group: parts.groups.id(slot),
            consumer: consumer.clone(),
            is_leader: raft.is_leader(),
            is_merged,
            entries: parts.groups[slot]
                .applied
                .next()
                .0
                .saturating_sub(consumer.position.max(raft.first_index()).0),
            bytes,
            bytes_max,
            is_overtaken: consumer.position.max(LogIndex(1)) < first_fed(parts, raft, &inner.sessions, slot),
            delays_move: awaited == Some(&consumer.name[..]),
        })
    })
}
