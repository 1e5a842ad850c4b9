//! Known losses: damaged entries, their repairs, and streams whose losses cannot be determined. In an
//! undamaged log this is empty and costs one comparison per append.

use std::collections::{BTreeMap, BTreeSet};

use crate::disk::Disk;
use crate::format::{Kind, Lsn, RECORD_OVERHEAD_MAX, RecordHeader};
use crate::wal::space::{Segments, seal_bytes};
use crate::wal::{AppendError, EntryHeader, Health, StreamId, StreamSlot, Ticket, Wal};

/// Bit of a verdict's note: entries from its index on may be lost.
pub(crate) const VERDICT_TAINTED: u64 = 1;
/// Bit of a verdict's note: the newest state may be lost.
pub(crate) const VERDICT_STATE: u64 = 2;
/// The note of a judged record after which new streams are trusted again.
pub(crate) const JUDGED_FORGIVEN: u64 = 2;

/// Records that a stream may have lost data, where the disk cannot show exactly what.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::wal) struct Verdict {
    /// Entries from here on may be lost.
    pub(in crate::wal) tainted_from: Option<u64>,
    pub(in crate::wal) state: bool,
    /// The position of the verdict's record; `None` until it is written.
    pub(in crate::wal) at: Option<Lsn>,
}

/// One stream's losses.
#[derive(Debug, Default)]
struct Loss {
    /// Damaged entries, as inclusive, ascending, non-adjacent ranges.
    ranges: Vec<(u64, u64)>,
    /// Repaired entries and the positions of their repair records.
    repaired: BTreeMap<u64, Lsn>,
    /// Entries that were damaged again after they were repaired.
    failed_repairs: BTreeSet<u64>,
    verdict: Option<Verdict>,
}

impl Loss {
    fn is_empty(&self) -> bool {
        self.ranges.is_empty()
            && self.repaired.is_empty()
            && self.failed_repairs.is_empty()
            && self.verdict.is_none()
    }

    /// Takes `first ..= last` out of the ranges.
    fn cut(&mut self, first: u64, last: u64) {
        let mut kept = Vec::with_capacity(self.ranges.len() + 1);
        for &(from, to) in &self.ranges {
            if from < first {
                kept.push((from, to.min(first - 1)));
            }
            if to > last {
                kept.push((from.max(last + 1), to));
            }
        }
        self.ranges = kept;
    }
}

/// Where an entry is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::wal) enum Place {
    At(Lsn),
    Damaged,
    Nowhere,
}

/// All losses of a log, by stream.
#[derive(Debug, Default)]
pub(in crate::wal) struct Losses {
    streams: BTreeMap<u32, Loss>,
    /// Streams with no surviving record may have lost data too.
    pub(in crate::wal) unknown: bool,
    /// Streams whose verdict waits to be written.
    unwritten: Vec<u32>,
    /// The hole that caused those verdicts. It is recorded as judged after they are written.
    pub(in crate::wal) judged: Option<(Lsn, Lsn)>,
}

impl Losses {
    #[inline]
    pub(in crate::wal) fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    pub(in crate::wal) fn contains(&self, slot: StreamSlot) -> bool {
        self.streams.contains_key(&slot.0)
    }

    /// Whether a stream has unresolved losses.
    pub(in crate::wal) fn is_open(&self, slot: StreamSlot) -> bool {
        let loss = self.streams.get(&slot.0);
        loss.is_some_and(|loss| {
            !(loss.ranges.is_empty() && loss.failed_repairs.is_empty() && loss.verdict.is_none())
        })
    }

    /// Marks `first ..= last`, the stream's newest entries, as damaged.
    pub(in crate::wal) fn damage(&mut self, slot: StreamSlot, first: u64, last: u64) {
        self.replaced(slot, first);
        let ranges = &mut self.streams.entry(slot.0).or_default().ranges;
        match ranges.last_mut() {
            Some(range) if range.1 + 1 == first => range.1 = last,
            _ => ranges.push((first, last)),
        }
    }

    /// Whether an entry is missing.
    pub(in crate::wal) fn is_damaged(&self, slot: StreamSlot, index: u64) -> bool {
        self.damaged_to(slot, index).is_some()
    }

    /// The end of the damaged range that contains `index`, if any.
    pub(in crate::wal) fn damaged_to(&self, slot: StreamSlot, index: u64) -> Option<u64> {
        let ranges = self.ranges(slot);
        ranges.iter().find(|&&(first, last)| (first..=last).contains(&index)).map(|&(_, last)| last)
    }

    /// Marks one entry as damaged. Returns whether it had been repaired before.
    pub(in crate::wal) fn lose(&mut self, slot: StreamSlot, index: u64) -> bool {
        let loss = self.streams.entry(slot.0).or_default();
        let came_back = loss.repaired.remove(&index).is_some();
        if came_back {
            loss.failed_repairs.insert(index);
        }
        loss.cut(index, index);
        let at = loss.ranges.partition_point(|range| range.1 < index);
        loss.ranges.insert(at, (index, index));
        loss.ranges.dedup_by(|next, range| {
            let joined = range.1 + 1 == next.0;
            if joined {
                range.1 = next.1;
            }
            joined
        });
        came_back
    }

    /// Entries whose repair lies between two positions.
    pub(super) fn repairs_between(&self, slot: StreamSlot, start: Lsn, end: Lsn) -> Vec<u64> {
        let repaired = self.streams.get(&slot.0).map(|loss| &loss.repaired);
        let repaired = repaired.into_iter().flatten();
        repaired.filter(|(_, lsn)| **lsn >= start && **lsn < end).map(|(index, _)| *index).collect()
    }

    fn has_failed_repair(&self, slot: StreamSlot, index: u64) -> bool {
        self.streams.get(&slot.0).is_some_and(|loss| loss.failed_repairs.contains(&index))
    }

    pub(in crate::wal) fn ranges(&self, slot: StreamSlot) -> &[(u64, u64)] {
        self.streams.get(&slot.0).map_or(&[], |loss| &loss.ranges)
    }

    /// Records that the entry was repaired at `lsn`.
    pub(in crate::wal) fn repaired(&mut self, slot: StreamSlot, index: u64, lsn: Lsn) {
        let loss = self.streams.entry(slot.0).or_default();
        loss.cut(index, index);
        loss.repaired.insert(index, lsn);
    }

    /// Entries `first ..= last` have another intact record now.
    pub(in crate::wal) fn rewritten(&mut self, slot: StreamSlot, first: u64, last: u64) {
        let Some(loss) = self.streams.get_mut(&slot.0) else { return };
        loss.cut(first, last);
        loss.repaired.retain(|index, _| !(first..=last).contains(index));
        self.forget_if_empty(slot);
    }

    /// Where the repair of an entry is.
    pub(super) fn repair_of(&self, slot: StreamSlot, index: u64) -> Option<Lsn> {
        self.streams.get(&slot.0)?.repaired.get(&index).copied()
    }

    /// The stream was replaced from `index` on.
    pub(in crate::wal) fn replaced(&mut self, slot: StreamSlot, index: u64) {
        let Some(loss) = self.streams.get_mut(&slot.0) else { return };
        loss.cut(index, u64::MAX - 1);
        loss.repaired.split_off(&index);
        loss.failed_repairs.split_off(&index);
        self.forget_if_empty(slot);
    }

    /// Entries up to `index` are gone.
    pub(in crate::wal) fn compacted(&mut self, slot: StreamSlot, index: u64) {
        let Some(loss) = self.streams.get_mut(&slot.0) else { return };
        loss.cut(0, index);
        loss.repaired = loss.repaired.split_off(&index.saturating_add(1));
        loss.failed_repairs = loss.failed_repairs.split_off(&index.saturating_add(1));
        self.forget_if_empty(slot);
    }

    fn forget_if_empty(&mut self, slot: StreamSlot) {
        if self.streams.get(&slot.0).is_some_and(Loss::is_empty) {
            self.streams.remove(&slot.0);
        }
    }

    pub(in crate::wal) fn verdict(&self, slot: StreamSlot) -> Option<Verdict> {
        self.streams.get(&slot.0)?.verdict
    }

    /// Merges a verdict into the stream's existing one.
    pub(in crate::wal) fn add_verdict(&mut self, slot: StreamSlot, new: Verdict) {
        let loss = self.streams.entry(slot.0).or_default();
        let old = loss.verdict.unwrap_or(Verdict { tainted_from: None, state: false, at: None });
        let tainted_from = match (old.tainted_from, new.tainted_from) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
        loss.verdict = Some(Verdict { tainted_from, state: old.state || new.state, at: new.at });
        if new.at.is_none() {
            self.unwritten.push(slot.0);
        }
    }

    /// Like [`Losses::add_verdict`], unless a written verdict already covers it.
    pub(in crate::wal) fn add_verdict_once(&mut self, slot: StreamSlot, new: Verdict) {
        let known = self.verdict(slot).is_some_and(|old| {
            let tainted = new.tainted_from.is_none_or(|n| old.tainted_from.is_some_and(|o| o <= n));
            old.at.is_some() && tainted && (old.state || !new.state)
        });
        if !known {
            self.add_verdict(slot, new);
        }
    }

    /// Clears a verdict that the owner has resolved.
    pub(in crate::wal) fn heal(&mut self, slot: StreamSlot) {
        if let Some(loss) = self.streams.get_mut(&slot.0) {
            loss.verdict = None;
            self.forget_if_empty(slot);
        }
    }

    /// All streams with a verdict.
    pub(in crate::wal) fn verdicts(&self) -> impl Iterator<Item = (StreamSlot, Verdict)> {
        self.streams.iter().filter_map(|(slot, loss)| Some((StreamSlot(*slot), loss.verdict?)))
    }

    /// The position of the oldest verdict record, which is needed until the owner resolves it.
    pub(in crate::wal) fn oldest_verdict(&self) -> Option<Lsn> {
        self.verdicts().filter_map(|(_, verdict)| verdict.at).min()
    }
}

impl<D: Disk> Wal<D> {
    /// Restores one entry of a damaged range ([`Recovery::damaged`](crate::Recovery::damaged)) from a peer's
    /// or a backup's copy. Later entries are unaffected, and entries may be repaired in any order. Once the
    /// ticket is durable, reads return the entry and recovery reports it through
    /// [`Recovery::repaired`](crate::Recovery::repaired).
    ///
    /// To discard damaged entries instead, compact past them, or append at the first one to replace the rest
    /// of the stream.
    pub fn repair(
        &mut self,
        stream: StreamSlot,
        header: EntryHeader,
        payload: &[u8],
    ) -> Result<Ticket, AppendError> {
        let bytes = (payload.len() + RECORD_OVERHEAD_MAX) as u64;
        let has_room = bytes <= self.append_room || self.admit_repair(stream, bytes);
        if !has_room || payload.len() > self.options.payload_bytes_max as usize {
            return Err(self.refuse(payload.len() as u64, true));
        }
        let id = self.index.stream(stream).id;
        let EntryHeader { index, tag, note } = header;
        if !self.losses.is_damaged(stream, index) {
            return Err(AppendError::NotDamaged { stream: id.0, index });
        }
        if self.losses.has_failed_repair(stream, index) {
            return Err(AppendError::RepairInVain { stream: id.0, index });
        }
        let record = RecordHeader { kind: Kind::Repair, stream: id.0, index, tag, note };
        let (lsn, ticket) = self.put(&record, payload);
        self.losses.repaired(stream, index, lsn);
        Ok(ticket)
    }

    /// Whether a stream with losses may use reclaim's reserve for records totalling `bytes` (payloads plus 64
    /// each). If so, the log accepts them until the next [`Wal::submit`].
    ///
    /// A lost entry cannot be moved. If one pins the oldest segment of a full log, no space is freed until
    /// the owner repairs, replaces or compacts it.
    #[cold]
    pub fn admit_repair(&mut self, stream: StreamSlot, bytes: u64) -> bool {
        self.losses.is_open(stream) && self.lend_reclaim_room(stream, bytes)
    }

    /// Like [`Wal::admit_repair`], for the records that let the owner discard a stream's entries.
    /// They are also admitted for an intact stream that the log cannot move.
    #[cold]
    #[doc(hidden)]
    pub fn admit_discard(&mut self, stream: StreamSlot, bytes: u64) -> bool {
        (self.losses.is_open(stream) || self.is_unmovable(stream)) && self.lend_reclaim_room(stream, bytes)
    }

    /// A stream that cannot be moved may need a new term before it can discard. Elections must not take the room of the discard.
    #[cold]
    pub(in crate::wal) fn admit_state(&mut self, stream: StreamSlot, bytes: u64) -> bool {
        let Segments { budget_bytes, segment_bytes, .. } = self.segments;
        match self.segments.used_bytes() + 2 * segment_bytes <= budget_bytes + self.segments.reserve_bytes() {
            true => self.admit_discard(stream, bytes),
            false => self.admit_repair(stream, bytes),
        }
    }

    fn lend_reclaim_room(&mut self, stream: StreamSlot, bytes: u64) -> bool {
        if matches!(self.health, Health::Poisoned(_)) {
            return false;
        }
        let is_needed = self.segments.front().is_some_and(|oldest| self.pins(stream, oldest.end));
        // Each batch begins with a directory.
        let batches = bytes / u64::from(self.options.batch_bytes_max) + 2;
        let bytes = bytes + batches * seal_bytes(self.segments.segment_bytes);
        // Leave room to move the oldest segment's live data too.
        let kept = self.segments.segment_bytes / 4;
        let is_admitted = is_needed && bytes + kept <= self.reclaim.room;
        if is_admitted {
            self.append_room = self.append_room.max(bytes);
            self.reserve_room = self.reserve_room.max(bytes);
        }
        is_admitted
    }

    /// Clears a stream's verdict, so that later opens no longer report it as tainted
    /// ([`Recovery::damaged`](crate::Recovery::damaged) with `last == u64::MAX`) or in doubt
    /// ([`Recovery::state_in_doubt`](crate::Recovery::state_in_doubt)). Write the state that resolves the
    /// loss first. Bounded damaged ranges are unaffected; they need [`Wal::repair`].
    pub fn heal(&mut self, stream: StreamSlot) -> Result<Ticket, AppendError> {
        if self.losses.verdict(stream).is_none() {
            return Ok(self.last_ticket());
        }
        self.admit_to_reserve(stream, 0, Wal::admit_repair)?;
        let id = self.index.stream(stream).id;
        let record = RecordHeader { kind: Kind::Healed, stream: id.0, index: 0, tag: 0, note: 0 };
        let (_, ticket) = self.put(&record, &[]);
        self.losses.heal(stream);
        self.reclaim.wanted = true;
        Ok(ticket)
    }

    /// Trusts new streams again after [`Recovery::streams_unknown`](crate::Recovery::streams_unknown). The owner must know that nothing
    /// relies on a stream that it has not opened. Returns false if the log has no room for that now.
    #[doc(hidden)]
    pub fn forgive_unknown_streams(&mut self) -> bool {
        let has_room = self.reserve_room >= RECORD_OVERHEAD_MAX as u64 && !self.has_unwritten_verdicts();
        if self.losses.unknown && has_room {
            self.put(
                &RecordHeader { kind: Kind::Judged, stream: 0, index: 0, tag: 0, note: JUDGED_FORGIVEN },
                &[],
            );
            self.losses.unknown = false;
        }
        !self.losses.unknown
    }

    /// Damaged entries of a stream that are not repaired yet: inclusive ranges, ascending.
    pub fn damaged_ranges(&self, stream: StreamSlot) -> &[(u64, u64)] {
        self.losses.ranges(stream)
    }

    /// The index from which the stream may have lost an unknown number of entries; see
    /// [`Recovery::damaged`](crate::Recovery::damaged).
    pub fn is_tainted(&self, stream: StreamSlot) -> Option<u64> {
        self.losses.verdict(stream)?.tainted_from
    }

    /// Whether the newest state of the stream may be lost; see
    /// [`Recovery::state_in_doubt`](crate::Recovery::state_in_doubt).
    pub fn is_state_in_doubt(&self, stream: StreamSlot) -> bool {
        self.losses.verdict(stream).is_some_and(|verdict| verdict.state)
    }

    /// Taints a newly seen stream, because the log may have lost all of its earlier records.
    #[cold]
    pub(in crate::wal) fn taint_new_stream(&mut self, slot: StreamSlot) {
        self.losses.add_verdict(slot, Verdict { tainted_from: Some(0), state: true, at: None });
        self.write_verdicts();
    }

    /// Writes pending verdicts, so that later writes to their streams do not hide the loss.
    pub(in crate::wal) fn write_verdicts(&mut self) {
        // No segment is freed until they are written, so they may use reclaim's reserve.
        let has_room = |wal: &Wal<D>| wal.reserve_room.max(wal.reclaim.room) >= RECORD_OVERHEAD_MAX as u64;
        while let Some(&slot) = self.losses.unwritten.last() {
            if !has_room(self) {
                return;
            }
            self.losses.unwritten.pop();
            let slot = StreamSlot(slot);
            let Some(verdict) = self.losses.verdict(slot) else { continue };
            let at = self.put_verdict(self.index.stream(slot).id, verdict);
            self.losses.add_verdict(slot, Verdict { at: Some(at), ..verdict });
        }
        if has_room(self)
            && let Some((start, end)) = self.losses.judged.take()
        {
            let record = RecordHeader { kind: Kind::Judged, stream: 0, index: start.0, tag: end.0, note: 1 };
            self.put(&record, &[]);
        }
    }

    fn put_verdict(&mut self, id: StreamId, verdict: Verdict) -> Lsn {
        let tainted = if verdict.tainted_from.is_some() { VERDICT_TAINTED } else { 0 };
        let note = tainted | if verdict.state { VERDICT_STATE } else { 0 };
        let index = verdict.tainted_from.unwrap_or(0);
        let record = RecordHeader { kind: Kind::Verdict, stream: id.0, index, tag: 0, note };
        self.put(&record, &[]).0
    }

    pub(in crate::wal) fn has_unwritten_verdicts(&self) -> bool {
        !self.losses.unwritten.is_empty() || self.losses.judged.is_some()
    }

    /// Where the record of an entry is.
    pub(in crate::wal) fn place_of(&self, slot: StreamSlot, index: u64) -> Place {
        let Some(lsn) = self.index.stream(slot).lsn(index) else { return Place::Nowhere };
        if self.losses.is_empty() {
            return Place::At(lsn);
        }
        match self.losses.repair_of(slot, index) {
            Some(lsn) => Place::At(lsn),
            None if self.losses.is_damaged(slot, index) => Place::Damaged,
            None => Place::At(lsn),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_shrink_by_repair_replacement_and_compaction() {
        let mut losses = Losses::default();
        let slot = StreamSlot(3);
        losses.damage(slot, 10, 14);
        losses.damage(slot, 15, 16);
        losses.damage(slot, 20, 22);
        assert_eq!(losses.ranges(slot), [(10, 16), (20, 22)]);
        losses.repaired(slot, 12, Lsn(8));
        assert_eq!(losses.ranges(slot), [(10, 11), (13, 16), (20, 22)]);
        assert_eq!((losses.repair_of(slot, 12), losses.is_damaged(slot, 12)), (Some(Lsn(8)), false));
        losses.compacted(slot, 10);
        assert_eq!(losses.ranges(slot), [(11, 11), (13, 16), (20, 22)]);
        losses.replaced(slot, 21);
        assert_eq!(losses.ranges(slot), [(11, 11), (13, 16), (20, 20)]);
        losses.compacted(slot, 20);
        assert!(losses.is_empty());
    }

    #[test]
    fn verdicts_accumulate_until_healed() {
        let mut losses = Losses::default();
        let slot = StreamSlot(0);
        losses.add_verdict(slot, Verdict { tainted_from: Some(9), state: false, at: Some(Lsn(8)) });
        losses.add_verdict(slot, Verdict { tainted_from: None, state: true, at: Some(Lsn(64)) });
        let both = Verdict { tainted_from: Some(9), state: true, at: Some(Lsn(64)) };
        assert_eq!(losses.verdict(slot), Some(both));
        assert_eq!(losses.oldest_verdict(), Some(Lsn(64)));
        losses.heal(slot);
        assert!(losses.is_empty());
    }
}
