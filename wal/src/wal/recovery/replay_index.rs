//! Replays records during recovery, into the index and to the owner.
//!
//! An *opaque hole* is a damaged range that no directory fully describes. Its contents can only be inferred
//! from later records, and any remaining doubt becomes a verdict.

use std::collections::{BTreeMap, BTreeSet};

use super::hole::{Hole, HoleDirectory};
use super::rewrite_recovery::RewriteRecovery;
use crate::format::{
    BatchHeader, Directory, Effect, Effects, Kind, Lsn, MARK_SLOT_BYTES, RECORD_FIXED_BYTES, Record,
    RecordHeader, SegmentId,
};
use crate::index::Index;
use crate::mutant;
use crate::wal::damage::{JUDGED_FORGIVEN, Losses, VERDICT_STATE, VERDICT_TAINTED, Verdict};
use crate::wal::reclaim::LastRewrite;
use crate::wal::{Damage, EntryHeader, Recovery, StreamId, StreamSlot};

/// A longer gap is not made of lost entries: the index has jumped, and the record of that compaction is lost.
const GAP_MAX: u64 = 1 << 28;

/// The state built from the records replayed so far.
pub(super) struct ReplayIndex {
    pub(super) index: Index,
    pub(super) losses: Losses,
    pub(super) rewrites: RewriteRecovery,
    /// The newest moved record of each relocated stream.
    pub(super) newest_moved: BTreeMap<u32, Lsn>,
    /// Entries and copies of the segment that is being read.
    pub(super) entries: u32,
    /// The oldest needed segment, according to the newest trim record or header.
    pub(super) first_live: SegmentId,
    /// The first segments of the log are gone.
    pub(super) begins_late: bool,
    /// Wrapping counts of the states written and entries replaced since the log was created.
    pub(super) states: u32,
    pub(super) replaced: u32,
    /// The newest batch's directory.
    pub(super) directory: Directory,
    /// The start of that batch; `None` after damage.
    pub(super) last_batch: Option<Lsn>,
    /// Streams that lost a state in a hole and have not written one since.
    states_in_doubt: BTreeSet<u32>,
    /// Per stream, a range of entries that may have existed but has no record. Unless it turns out to be
    /// compacted or replaced, it taints the stream.
    unaccounted: BTreeMap<u32, (u64, u64)>,
    /// Per stream, the lowest index in the damaged batches, if the trim record is lost too. Replay may then
    /// miss a rewrite or replacement, and with it the start of the stream.
    lowest_in_holes: BTreeMap<u64, u64>,
    /// The opaque hole that has not been judged yet.
    unknown: Option<OpaqueHole>,
    /// There was an opaque hole, so streams may have gaps.
    pub(super) gaps: bool,
    /// The end of the last opaque hole.
    pub(super) unknown_until: Lsn,
    /// The size of all holes so far.
    hole_bytes: u64,
}

/// An opaque hole, and the evidence found after it.
#[derive(Debug)]
struct OpaqueHole {
    start: Lsn,
    end: Lsn,
    /// Whether it held states, and whether it held replacing entries. `None` until a later batch header shows
    /// it.
    held_states: Option<bool>,
    held_replacements: Option<bool>,
    /// Entries replaced before it.
    replaced: u32,
    /// Streams with an entry after the hole, and streams with a state after it.
    entries_after: BTreeSet<u32>,
    states_after: BTreeSet<u32>,
    /// Streams first seen after the hole, at an index above 1.
    begun: BTreeSet<u32>,
}

impl ReplayIndex {
    pub(super) fn new() -> ReplayIndex {
        ReplayIndex {
            index: Index::new(),
            losses: Losses::default(),
            first_live: SegmentId::NONE,
            begins_late: false,
            states: 0,
            replaced: 0,
            directory: Directory::new(MARK_SLOT_BYTES as usize / 2),
            last_batch: None,
            states_in_doubt: BTreeSet::new(),
            unaccounted: BTreeMap::new(),
            lowest_in_holes: BTreeMap::new(),
            unknown: None,
            gaps: false,
            unknown_until: Lsn(0),
            hole_bytes: 0,
            rewrites: RewriteRecovery::default(),
            newest_moved: BTreeMap::new(),
            entries: 0,
        }
    }

    /// An intact batch begins.
    pub(super) fn begin(&mut self, batch: &BatchHeader) {
        self.directory.clear();
        self.last_batch = Some(batch.lsn);
        self.count(batch.states, batch.replaced);
    }

    /// Compares a batch header's counters with the replayed ones, to learn what a hole held.
    fn count(&mut self, states: u32, replaced: u32) {
        if let Some(unknown) = &mut self.unknown {
            unknown.held_states.get_or_insert(states != self.states);
            // Compare with the count before the hole. An entry salvaged from it may falsely look like the
            // replacement, if the real one was in the opaque part.
            let before = unknown.replaced;
            unknown.held_replacements.get_or_insert(replaced != before);
        }
        (self.states, self.replaced) = (states, replaced);
    }

    /// Replays one record. An error describes why it is invalid.
    pub(super) fn take(
        &mut self,
        recovery: &mut dyn Recovery,
        lsn: Lsn,
        record: &Record<'_>,
    ) -> Result<(), String> {
        let header = &record.header;
        let id = StreamId(header.stream);
        if header.kind != Kind::Directory {
            self.directory.push(header.kind, header.stream, header.index);
        }
        if matches!(header.kind, Kind::Entry | Kind::Copy | Kind::Moved) {
            self.entries += 1;
        }
        if self.is_scattered(header.kind, header.stream) {
            self.take_scattered(lsn, record);
            return Ok(());
        }
        let has_old_record = matches!(header.kind, Kind::Entry | Kind::Repair | Kind::Moved);
        if has_old_record && self.rewrites.skips(header.stream, lsn) {
            return Ok(());
        }
        match header.kind {
            Kind::RewriteBegin => self.rewrite_begins(header.stream, lsn..lsn.plus(1), header.index),
            Kind::Copy => self.copy(recovery, lsn, record)?,
            Kind::RewriteEnd => {
                self.rewrite_ends(recovery, header.stream, lsn, header.index, Some(header.tag));
            }
            Kind::Entry => self.entry(recovery, id, lsn, record)?,
            Kind::State | Kind::StateCopy => {
                let slot = self.index.slot(id);
                let stream = self.index.stream_mut(slot);
                stream.state.clear();
                stream.state.extend_from_slice(record.payload);
                let copied = stream.state_at.filter(|_| header.kind == Kind::StateCopy);
                (stream.state_copy_at, stream.state_at) = (copied, Some(lsn));
                self.states = self.states.wrapping_add(u32::from(header.kind == Kind::State));
                self.states_in_doubt.remove(&slot.0);
                if let Some(unknown) = &mut self.unknown {
                    unknown.states_after.insert(slot.0);
                }
                recovery.state(id, record.payload);
            }
            Kind::Compacted => self.compact(recovery, id, lsn, header.index),
            Kind::Trim => self.first_live = self.first_live.max(SegmentId(header.index)),
            Kind::Repair => self.repair(recovery, id, lsn, record)?,
            Kind::Moved => self.take_moved(recovery, lsn, record)?,
            Kind::Verdict => {
                let slot = self.index.slot(id);
                let tainted_from = (header.note & VERDICT_TAINTED != 0).then_some(header.index);
                let state = header.note & VERDICT_STATE != 0;
                self.losses.add_verdict(slot, Verdict { tainted_from, state, at: Some(lsn) });
            }
            Kind::Healed => {
                let slot = self.index.slot(id);
                self.losses.heal(slot);
                self.unaccounted.remove(&slot.0);
                self.lowest_in_holes.remove(&id.0);
                self.states_in_doubt.remove(&slot.0);
                if let Some(unknown) = &mut self.unknown {
                    unknown.begun.remove(&slot.0);
                }
            }
            // Damage up to there has already become verdicts, so later records are not evidence about it.
            Kind::Judged => {
                if self.unknown.as_ref().is_some_and(|unknown| unknown.end.0 <= header.tag) {
                    self.unknown = None;
                }
                self.losses.unknown =
                    header.note != JUDGED_FORGIVEN && (self.losses.unknown || header.note != 0);
                // The hole may be readable again, but later records were written without knowing its
                // contents.
                self.gaps = true;
            }
            Kind::Directory => {}
        }
        Ok(())
    }

    pub(super) fn entry(
        &mut self,
        recovery: &mut dyn Recovery,
        id: StreamId,
        lsn: Lsn,
        record: &Record<'_>,
    ) -> Result<(), String> {
        let header = &record.header;
        let slot = self.index.slot(id);
        if self.gaps {
            self.fill_gap(recovery, slot, lsn, header.index);
        }
        let stream = self.index.stream(slot);
        if !stream.accepts(header.index) {
            let (first, next, compacted) = (stream.first, stream.next, stream.compacted);
            return Err(format!(
                "entry {} of stream {} does not follow {first}..{next}, compacted up to {compacted}",
                header.index, id.0
            ));
        }
        let replaces = header.kind == Kind::Entry && header.index < stream.next;
        self.replaced = self.replaced.wrapping_add(u32::from(replaces));
        if replaces
            && header.index <= stream.first
            && let Some(last_at) = stream.lsn(stream.next.saturating_sub(1))
        {
            let dead_until = last_at.max(self.newest_moved.remove(&slot.0).unwrap_or(last_at));
            self.rewrites.found.insert(slot.0, LastRewrite { slot, begin: lsn, end: lsn, dead_until });
        }
        if header.kind == Kind::Entry
            && let Some((_, last)) = self.unaccounted.get_mut(&slot.0)
        {
            // It also replaces the entries that have no record.
            *last = header.index.saturating_sub(1).min(*last);
        }
        self.index.push(slot, header.index, lsn);
        self.index.stream_mut(slot).bytes += record.bytes as u64;
        self.note_after(slot);
        if !self.losses.is_empty() {
            self.losses.replaced(slot, header.index);
        }
        let header = EntryHeader { index: header.index, tag: header.tag, note: header.note };
        recovery.entry(id, header, record.payload);
        Ok(())
    }

    fn compact(&mut self, recovery: &mut dyn Recovery, id: StreamId, lsn: Lsn, index: u64) {
        let slot = self.index.slot(id);
        self.index.compact(slot, index);
        self.losses.compacted(slot, index);
        self.index.stream_mut(slot).compacted_at = Some(lsn);
        recovery.compacted(id, index);
    }

    /// Records that the stream was first seen after an opaque hole, so its start is lost too.
    pub(super) fn note_begun(&mut self, slot: StreamSlot) {
        if let Some(unknown) = &mut self.unknown {
            unknown.begun.insert(slot.0);
        }
    }

    /// Records that the stream has an entry after the opaque hole.
    pub(super) fn note_after(&mut self, slot: StreamSlot) {
        if let Some(unknown) = &mut self.unknown {
            unknown.entries_after.insert(slot.0);
        }
    }

    pub(super) fn note_unaccounted(&mut self, slot: StreamSlot, first: u64, last: u64) {
        let range = self.unaccounted.entry(slot.0).or_insert((first, last));
        *range = (range.0.min(first), range.1.max(last));
    }

    fn repair(
        &mut self,
        recovery: &mut dyn Recovery,
        id: StreamId,
        lsn: Lsn,
        record: &Record<'_>,
    ) -> Result<(), String> {
        let header = &record.header;
        let slot = self.index.slot(id);
        let stream = self.index.stream(slot);
        if stream.lsn(header.index).is_none() {
            // A later record compacts or replaces this entry, and its segment has been recycled.
            tracing::debug!(stream = id.0, index = header.index, "skipping the repair of a discarded entry");
            return Ok(());
        }
        self.losses.repaired(slot, header.index, lsn);
        let header = EntryHeader { index: header.index, tag: header.tag, note: header.note };
        recovery.repaired(id, header, record.payload);
        Ok(())
    }

    /// Marks the gap as lost when a stream resumes at `index` after an opaque hole.
    fn fill_gap(&mut self, recovery: &mut dyn Recovery, slot: StreamSlot, lsn: Lsn, index: u64) {
        let stream = self.index.stream(slot);
        if stream.next == 0 && stream.compacted == 0 {
            // A new stream has lost its start too, unless the hole was judged while that start was still
            // readable.
            if let Some(unknown) = self.unknown.as_mut().filter(|_| index > 1) {
                unknown.begun.insert(slot.0);
            }
        } else if index > stream.next {
            self.lose_entries(recovery, slot, lsn, stream.next, index - 1);
        }
    }

    /// Marks entries `first ..= last` as damaged. They stay in the index, without their bytes.
    pub(super) fn lose_entries(
        &mut self,
        recovery: &mut dyn Recovery,
        slot: StreamSlot,
        lsn: Lsn,
        first: u64,
        last: u64,
    ) {
        let stream = self.index.stream(slot);
        let id = stream.id;
        let mut first = first.max(stream.compacted + 1);
        if !stream.is_empty() {
            // Any gap before them is lost too.
            first = first.min(stream.next);
        }
        if first > last {
            return;
        }
        let first = self.skip_jump(recovery, id, lsn, (first, last));
        for index in first..=last {
            let replaces = index < self.index.stream(slot).next;
            self.replaced = self.replaced.wrapping_add(u32::from(replaces && index == first));
            self.index.push(slot, index, lsn);
        }
        self.losses.damage(slot, first, last);
        recovery.damaged(id, first, last);
    }

    /// Returns the first entry of a gap that counts as lost. If the index has jumped, it compacts those before.
    pub(super) fn skip_jump(
        &mut self,
        recovery: &mut dyn Recovery,
        id: StreamId,
        lsn: Lsn,
        (first, last): (u64, u64),
    ) -> u64 {
        if last - first < GAP_MAX {
            return first;
        }
        // Only as many as fit into the holes can have come after that compaction.
        let first = last - (self.hole_bytes / RECORD_FIXED_BYTES as u64).min(GAP_MAX - 1);
        self.compact(recovery, id, lsn, first - 1);
        first
    }

    /// Replays a hole: its intact records, and the effects that the next directory lists.
    pub(super) fn take_hole(&mut self, recovery: &mut dyn Recovery, hole: &Hole, damage: &mut Damage) {
        self.last_batch = None;
        self.directory.clear();
        self.hole_bytes += hole.end.0.saturating_sub(hole.start.0);
        if let Some(head) = &hole.head {
            self.count(head.states, head.replaced);
        }
        let counted = (self.states, self.replaced);
        let mut saved = hole.salvage().into_iter().peekable();
        let (effects, whole) = match &hole.directory {
            HoleDirectory::Whole(bytes) => (Effects::new(bytes), true),
            HoleDirectory::Last(bytes) => (Effects::new(bytes), false),
            HoleDirectory::Lost => (Effects::new(&[]), false),
        };
        damage.is_exact = whole;
        if !whole {
            self.begin_opaque_hole(recovery, hole, counted.1);
            // Without a full directory the intact records cannot be ordered among the lost ones, so replay
            // them first.
            for (lsn, record) in saved.by_ref() {
                let _ = self.take(recovery, lsn, &record);
            }
            // They lie inside the hole, so newer records of their streams may still be lost.
            if let Some(unknown) = &mut self.unknown {
                unknown.entries_after.clear();
                unknown.states_after.clear();
            }
        }
        let salvaged_states = std::mem::replace(&mut self.states, counted.0).wrapping_sub(counted.0);
        for effect in effects {
            if self.rewrites.is_surveyed && matches!(effect.kind, Kind::Entry | Kind::Copy | Kind::RewriteEnd)
            {
                let lowest = self.lowest_in_holes.entry(effect.stream).or_insert(effect.first);
                *lowest = effect.first.min(*lowest);
            }
            let mut lost: Option<(u64, u64)> = None;
            for index in effect.first..=effect.last {
                let of =
                    |r: &RecordHeader| (r.kind, r.stream, r.index) == (effect.kind, effect.stream, index);
                match saved.next_if(|(_, record)| of(&record.header)) {
                    Some((lsn, record)) => {
                        self.lose(recovery, hole, damage, &effect, lost.take());
                        let _ = self.take(recovery, lsn, &record);
                    }
                    None => lost = Some((lost.map_or(index, |(first, _)| first), index)),
                }
            }
            self.lose(recovery, hole, damage, &effect, lost);
        }
        if !whole {
            // A state may be both salvaged and listed. Counting it twice would hide the loss of another.
            self.states = counted.0.wrapping_add(self.states.wrapping_sub(counted.0).max(salvaged_states));
            return;
        }
        if saved.peek().is_some() {
            // The directory belongs to another batch and is useless.
            damage.is_exact = false;
            self.states = counted.0;
            self.begin_opaque_hole(recovery, hole, counted.1);
        } else if let HoleDirectory::Whole(bytes) = &hole.directory {
            // If this is the last batch, the next one must repeat its directory. The current source may be
            // overwritten.
            self.directory.set(bytes);
            self.last_batch = Some(hole.start);
        }
    }

    /// `replaced` is the count of replaced entries at the start of the hole.
    fn begin_opaque_hole(&mut self, recovery: &mut dyn Recovery, hole: &Hole, replaced: u32) {
        recovery.unknown_lost_here();
        let before = self.unknown.take();
        self.gaps = true;
        self.unknown_until = hole.end;
        if let Some(rewritten) = self.rewrites.interrupt(&mut self.index, hole.start) {
            self.newest_moved.remove(&rewritten.0);
        }
        self.unknown = Some(OpaqueHole {
            start: before.as_ref().map_or(hole.start, |b| b.start),
            end: hole.end,
            held_states: before.as_ref().and_then(|b| b.held_states).filter(|&held| held),
            held_replacements: before.as_ref().and_then(|b| b.held_replacements).filter(|&held| held),
            replaced: before
                .as_ref()
                .filter(|b| b.held_replacements.is_none())
                .map_or(replaced, |b| b.replaced),
            entries_after: BTreeSet::new(),
            states_after: BTreeSet::new(),
            begun: before.map(|b| b.begun).unwrap_or_default(),
        });
    }

    /// Handles the lost records of one effect.
    fn lose(
        &mut self,
        recovery: &mut dyn Recovery,
        hole: &Hole,
        damage: &mut Damage,
        effect: &Effect,
        lost: Option<(u64, u64)>,
    ) {
        let Some((first, last)) = lost else { return };
        let id = StreamId(effect.stream);
        if self.is_scattered(effect.kind, effect.stream) {
            return self.lose_scattered(hole.start, damage, effect, (first, last));
        }
        let superseded = self.rewrites.supersedes(effect.stream, hole.end);
        match effect.kind {
            Kind::Entry | Kind::Repair | Kind::Moved if superseded => {}
            Kind::RewriteBegin => self.rewrite_begins(id.0, hole.start..hole.end, last),
            Kind::Copy => {
                damage.entries.push((id.0, first, last));
                self.lose_copies(recovery, id.0, hole.start, first, last);
            }
            Kind::RewriteEnd => self.rewrite_ends(recovery, id.0, hole.end, last, None),
            Kind::Entry => {
                let slot = self.index.slot(id);
                damage.entries.push((id.0, first, last));
                if self.unknown.is_some() && self.index.stream(slot).is_empty() && first > 1 {
                    // The stream's earlier entries may have been in the opaque hole.
                    self.note_unaccounted(slot, 1, first - 1);
                }
                self.lose_entries(recovery, slot, hole.start, first, last);
            }
            Kind::State => {
                let slot = self.index.slot(id);
                self.states = self.states.wrapping_add(1);
                damage.states.push(id.0);
                self.states_in_doubt.insert(slot.0);
            }
            // Normally the original survives. If not, this hole may have held both records.
            Kind::StateCopy => {
                let slot = self.index.slot(id);
                if self.index.stream(slot).state_at.is_none() && !mutant::LOST_COPY_UNREPORTED.on() {
                    damage.states.push(id.0);
                    self.states_in_doubt.insert(slot.0);
                }
            }
            // The directory holds the whole meaning of these records.
            Kind::Compacted => self.compact(recovery, id, hole.start, last),
            Kind::Trim => self.first_live = self.first_live.max(SegmentId(last)),
            // Still damaged.
            Kind::Repair => damage.entries.push((id.0, first, last)),
            Kind::Verdict => {
                let slot = self.index.slot(id);
                let verdict = Verdict { tainted_from: Some(first), state: true, at: Some(hole.start) };
                self.losses.add_verdict(slot, verdict);
            }
            // The original normally exists. It may be gone if the trim record that listed the stream is lost
            // too.
            Kind::Moved => {
                let slot = self.index.slot(id);
                self.newest_moved.insert(slot.0, hole.start);
                if self.index.stream(slot).lsn(first).is_none() {
                    self.note_unaccounted(slot, first, last);
                }
            }
            // The verdict stands.
            Kind::Healed | Kind::Judged | Kind::Directory => {}
        }
    }

    /// After the last record, turns the remaining doubts into verdicts and reports them. Returns the opaque
    /// hole, to be recorded as judged once the verdicts are written.
    pub(super) fn finish(&mut self, recovery: &mut dyn Recovery) -> Option<(Lsn, Lsn)> {
        let mut new: Vec<(StreamSlot, Verdict)> = self.lost_starts().collect();
        for &slot in &self.states_in_doubt {
            new.push((StreamSlot(slot), Verdict { tainted_from: None, state: true, at: None }));
        }
        for (&slot, &(first, last)) in &self.unaccounted {
            let stream = self.index.stream(StreamSlot(slot));
            let first = first.max(stream.compacted + 1);
            if first <= last && (stream.is_empty() || first < stream.first) {
                new.push((StreamSlot(slot), Verdict { tainted_from: Some(first), state: false, at: None }));
            }
        }
        let judged = self.unknown.take().map(|unknown| {
            for &slot in &unknown.begun {
                new.push((StreamSlot(slot), Verdict { tainted_from: Some(1), state: true, at: None }));
            }
            for slot in 0..self.index.streams.len() as u32 {
                let stream = self.index.stream(StreamSlot(slot));
                let tainted_from = if unknown.held_replacements != Some(false) {
                    Some(stream.first.max(stream.compacted + 1))
                } else {
                    let next = stream.next.max(stream.compacted + 1);
                    (!unknown.entries_after.contains(&slot)).then_some(next)
                };
                // If the start of the log was reclaimed, the hole may have held the last copies of an older
                // state.
                let held_copies = self.begins_late && stream.state_at.is_none();
                let state = !unknown.states_after.contains(&slot)
                    && (unknown.held_states != Some(false) || held_copies);
                if tainted_from.is_some() || state {
                    new.push((StreamSlot(slot), Verdict { tainted_from, state, at: None }));
                }
            }
            self.losses.unknown = true;
            (unknown.start, unknown.end)
        });
        new.into_iter().for_each(|(slot, verdict)| self.losses.add_verdict_once(slot, verdict));
        self.report_verdicts(recovery);
        judged
    }

    /// Verdicts for streams whose first entries may have been in a hole. Reclaim copies old entries forward,
    /// so that hole may lie after the entries that were replayed.
    fn lost_starts(&self) -> impl Iterator<Item = (StreamSlot, Verdict)> {
        let may_hide_copies = self.begins_late && self.unknown.is_some();
        (0..).map(StreamSlot).zip(&self.index.streams).filter_map(move |(slot, stream)| {
            let lowest = if may_hide_copies { 0 } else { *self.lowest_in_holes.get(&stream.id.0)? };
            let first = lowest.max(stream.compacted + 1);
            (first < stream.first)
                .then_some((slot, Verdict { tainted_from: Some(first), state: false, at: None }))
        })
    }

    /// Entries that are damaged and not repaired, and those that may be lost: stream, first and last index.
    pub(super) fn missing(&self) -> Vec<(u64, u64, u64)> {
        let slots = (0..self.index.streams.len() as u32).map(StreamSlot);
        slots
            .flat_map(|slot| {
                let id = self.index.stream(slot).id.0;
                let tainted = self.losses.verdict(slot).and_then(|verdict| verdict.tainted_from);
                let ranges = self.losses.ranges(slot).iter().map(move |&(first, last)| (id, first, last));
                ranges.chain(tainted.map(|first| (id, first, u64::MAX)))
            })
            .collect()
    }

    /// Reports all verdicts to the owner.
    fn report_verdicts(&self, recovery: &mut dyn Recovery) {
        for (slot, verdict) in self.losses.verdicts() {
            let id = self.index.stream(slot).id;
            if let Some(first) = verdict.tainted_from {
                recovery.damaged(id, first, u64::MAX);
            }
            if verdict.state {
                recovery.state_in_doubt(id);
            }
        }
        if self.losses.unknown {
            recovery.streams_unknown();
        }
    }
}
