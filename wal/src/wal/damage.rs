//! Damage found in a running log by a read or the scrubber: reporting each loss once, and deciding when the
//! disk is failing.

mod losses;
mod metadata_repair;
mod scrub;

use std::collections::VecDeque;

pub(super) use self::losses::{JUDGED_FORGIVEN, Losses, Place, VERDICT_STATE, VERDICT_TAINTED, Verdict};
pub(super) use self::metadata_repair::is_torn_seal;
pub(super) use self::scrub::Scrub;
use super::blocking_io::is_unreadable;
use super::{Damage, DamageKind, LostEntries, StreamSlot, Wal};
use crate::disk::Disk;

/// The disk counts as failing once more than this many entries are found damaged since open, even if each can
/// be repaired.
const ENTRIES_MAX: u64 = 4096;
/// The maximum number of queued reports of damage without entries. Further ones are only counted and logged.
const PLACES_MAX: usize = 256;

/// What the running log found.
#[derive(Debug, Default)]
pub(super) struct FoundDamage {
    /// Lost entries not yet reported to the owner.
    queue: VecDeque<LostEntries>,
    /// Damage without entries, not yet reported.
    places: VecDeque<Damage>,
    /// Entries found damaged since the log was opened.
    entries: u64,
    /// The damage that marked the disk as failing.
    failing: Option<Damage>,
}

impl FoundDamage {
    /// The number of losses that the owner has not collected.
    pub(super) fn unreported(&self) -> usize {
        self.queue.len()
    }

    fn report(&mut self, lost: LostEntries) {
        if let Some(last) = self.queue.back_mut()
            && (last.stream, last.last + 1, last.came_back) == (lost.stream, lost.first, lost.came_back)
            && (&last.place.segment, last.place.kind) == (&lost.place.segment, lost.place.kind)
        {
            last.last = lost.last;
            last.place.bytes = (lost.place.offset + lost.place.bytes)
                .saturating_sub(last.place.offset)
                .max(last.place.bytes);
            if let Some(range) = last.place.entries.last_mut() {
                range.2 = lost.last;
            }
            return;
        }
        self.queue.push_back(lost);
    }
}

impl<D: Disk> Wal<D> {
    /// Takes a range of entries that a read or the scrubber found damaged. [`Wal::poll`] returns true when
    /// one is waiting.
    ///
    /// The entries remain part of the log, but reads fail with [`ReadError::Damaged`](crate::ReadError) until
    /// [`Wal::repair`] restores them. Until then, every open reports them through
    /// [`Recovery::damaged`](crate::Recovery::damaged). Damaged states, compactions and verdicts are
    /// rewritten at once from memory.
    pub fn poll_damage(&mut self) -> Option<LostEntries> {
        self.damage.queue.pop_front()
    }

    /// Takes a report of damage that affects no live entry: a segment header, a seal, a mark, states or
    /// compactions. The log repairs these itself; the report is a warning about the disk. [`Wal::poll`]
    /// returns true when one is waiting.
    pub fn poll_damaged_place(&mut self) -> Option<Damage> {
        self.damage.places.pop_front()
    }

    pub(super) fn report_place(&mut self, place: Damage) {
        if self.damage.places.len() < PLACES_MAX {
            self.damage.places.push_back(place);
        }
        self.news = true;
    }

    /// Records that the disk does not retain its data.
    pub(super) fn mark_disk_failing(&mut self, place: &Damage) {
        if self.damage.failing.is_some() {
            return;
        }
        tracing::error!(
            damage = %place,
            disk = %self.disk.describe(),
            directory = %self.disk.root(),
            "the disk keeps losing data, so repairs have stopped. Replace it"
        );
        self.damage.failing = Some(place.clone());
        self.news = true;
    }

    /// The damage that shows this disk to be failing, if any: it recurred after a repair, or too many entries
    /// were damaged. The log keeps running, but the owner should move its data elsewhere.
    pub fn failing(&self) -> Option<&Damage> {
        self.damage.failing.as_ref()
    }

    /// How many entries were found damaged since the log was opened.
    pub fn damaged_entries(&self) -> u64 {
        self.damage.entries
    }

    /// Records an entry as lost after a read and its retry both failed.
    pub(super) fn lose_entry(&mut self, stream: StreamSlot, index: u64, mut place: Damage) {
        if !matches!(self.place_of(stream, index), Place::At(_)) {
            // Already replaced, compacted or known to be damaged.
            return;
        }
        let id = self.index.stream(stream).id.0;
        place.entries = vec![(id, index, index)];
        let came_back = self.losses.lose(stream, index);
        self.damage.entries += 1;
        tracing::error!(
            stream = id,
            index,
            damage = %place,
            came_back,
            disk = %self.disk.describe(),
            directory = %self.disk.root(),
            "an acknowledged entry is damaged"
        );
        if came_back || self.damage.entries > ENTRIES_MAX {
            self.mark_disk_failing(&place);
        }
        self.damage.report(LostEntries { stream, first: index, last: index, came_back, place });
        self.news = true;
    }
}

/// Classifies a block that has no valid header.
pub(super) fn classify_block(block: &[u8]) -> DamageKind {
    match () {
        () if block.iter().all(|&byte| byte == 0) => DamageKind::LostWrite,
        () if is_unreadable(block) => DamageKind::Unreadable,
        () => DamageKind::Checksum,
    }
}
