//! Reads of entries that have left the cache, either to send them to a lagging peer or to apply them.
//!
//! A group has at most one read for each purpose. A bounded number are in flight and the rest are queued. Entries that were read for sending
//! are offered to their group once and then dropped: the group copies what it can into its peers' frames.

use std::collections::VecDeque;
use std::time::Duration;

use logdrive_shard::Moment;
use logdrive_wal::{EntryHeader, ReadDone, ReadError};

/// The most reads that are in flight or held in memory.
const COLD_READS_MAX: usize = 32;

/// Why entries are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadPurpose {
    Send,
    Apply,
}

/// A range of a group's entries to read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ColdRange {
    pub(crate) slot: u32,
    pub(crate) purpose: ReadPurpose,
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) bytes_max: u32,
}

#[derive(Debug)]
struct ColdRead {
    want: ColdRange,
    /// The entries were replaced during the read, so its result is invalid.
    void: bool,
    entries: Option<Vec<(EntryHeader, Vec<u8>)>>,
}

/// The queued, running and completed cold reads of a core.
#[derive(Debug, Default)]
pub(super) struct ColdReads {
    slab: Vec<Option<ColdRead>>,
    queue: VecDeque<ColdRange>,
    failed: VecDeque<(Moment, u32, ReadPurpose)>,
    /// Groups that have used up their bandwidth, and when each may read again; ascending.
    paused: VecDeque<(Moment, u32)>,
    /// What paused groups have asked for since the last turn. It may be exempt from the limit.
    pub(super) asked_in_pause: Vec<ColdRange>,
    /// The range that a group asked for while it was sending the previous one.
    pub(super) next: Option<ColdRange>,
    errors: u64,
}

impl ColdReads {
    /// The number of reads that are in flight or held in memory.
    pub(super) fn in_flight(&self) -> u64 {
        self.slab.iter().flatten().count() as u64
    }

    /// The limit of that number.
    pub(super) fn at_most(&self) -> u64 {
        COLD_READS_MAX as u64
    }

    /// Queues a range. The caller ensures that a group has at most one per purpose.
    pub(super) fn want(&mut self, want: ColdRange) {
        self.queue.push_back(want);
    }

    /// The next range to begin reading, with its token.
    pub(super) fn begin(&mut self) -> Option<(u64, ColdRange)> {
        self.queue.front()?;
        let at = match self.slab.iter().position(Option::is_none) {
            Some(at) => at,
            None if self.slab.len() < COLD_READS_MAX => {
                self.slab.push(None);
                self.slab.len() - 1
            }
            None => return None,
        };
        let want = self.queue.pop_front()?;
        self.slab[at] = Some(ColdRead { want, void: false, entries: None });
        Some((at as u64, want))
    }

    /// Takes a completed read. Returns its range and its outcome.
    pub(super) fn on_read(&mut self, done: ReadDone) -> (ColdRange, Result<(), ReadError>) {
        let at = done.token as usize;
        let load = self.slab[at].as_mut().expect("a cold read keeps its place until it completes");
        let want = load.want;
        match done.result {
            Ok(entries) if !load.void => {
                load.entries = Some(entries);
                return (want, Ok(()));
            }
            Ok(_) => {}
            Err(ReadError::NotFound { .. }) if load.void => {}
            Err(error) => {
                self.errors += u64::from(!matches!(error, ReadError::NotFound { .. }));
                self.slab[at] = None;
                return (want, Err(error));
            }
        }
        self.slab[at] = None;
        (want, Ok(()))
    }

    /// The loaded entry at `index`.
    pub(super) fn get(&self, slot: u32, purpose: ReadPurpose, index: u64) -> Option<&(EntryHeader, Vec<u8>)> {
        let load = self.slab.iter().flatten().find(|load| load.is(slot, purpose))?;
        let entries = load.entries.as_ref()?;
        entries.get(index.checked_sub(load.want.first)? as usize)
    }

    /// Drops a group's completed read.
    pub(super) fn discard(&mut self, slot: u32, purpose: ReadPurpose) {
        for load in &mut self.slab {
            if load.as_ref().is_some_and(|load| load.is(slot, purpose) && load.entries.is_some()) {
                *load = None;
            }
        }
    }

    /// Drops a group's read once all its entries are applied, even if `last` is beyond them. Otherwise it would block a place that
    /// other groups need.
    #[inline]
    pub(super) fn drop_applied(&mut self, slot: u32, last: u64) {
        for place in &mut self.slab {
            let Some(load) = place.as_ref().filter(|load| load.is(slot, ReadPurpose::Apply)) else {
                continue;
            };
            if load.entries.as_ref().is_some_and(|entries| load.want.first + entries.len() as u64 <= last + 1)
            {
                *place = None;
            }
        }
    }

    /// Invalidates a group's reads that reach `index`, from where its log was replaced.
    #[inline]
    pub(super) fn void(&mut self, slot: u32, index: u64) {
        for load in self.slab.iter_mut().flatten() {
            load.void |= load.want.slot == slot && load.want.last >= index;
        }
    }

    /// Schedules a failed read to be retried at `at`.
    pub(super) fn retry_at(&mut self, at: Moment, slot: u32, purpose: ReadPurpose) {
        self.failed.push_back((at, slot, purpose));
    }

    /// Makes a group's retries due at once.
    pub(super) fn expedite_retries(&mut self, slot: u32) {
        self.failed.iter_mut().filter(|failed| failed.1 == slot).for_each(|failed| failed.0 = Moment(0));
        self.failed.make_contiguous().sort_by_key(|failed| failed.0);
    }

    pub(super) fn pause(&mut self, now: Moment, slot: u32, pause: Duration) {
        let from = self.paused.back().map_or(now, |last| last.0.max(now));
        self.paused.push_back((from.after(pause), slot));
        self.asked_in_pause.extend(self.next.take());
    }

    pub(super) fn is_paused(&self, slot: u32) -> bool {
        self.paused.iter().any(|paused| paused.1 == slot)
    }

    /// The rate that they follow from may have changed.
    pub(super) fn end_pauses(&mut self, now: Moment) {
        self.paused.iter_mut().for_each(|(end, _)| *end = now);
    }

    /// Returns whether the group was paused.
    pub(super) fn end_pause(&mut self, slot: u32) -> bool {
        let at = self.paused.iter().position(|paused| paused.1 == slot);
        at.and_then(|at| self.paused.remove(at)).is_some()
    }

    /// The next paused or failed read that is due for a retry.
    pub(super) fn pop_retry(&mut self, now: Moment) -> Option<(u32, ReadPurpose)> {
        if let Some((_, slot)) = self.paused.pop_front_if(|first| first.0 <= now) {
            return Some((slot, ReadPurpose::Send));
        }
        if self.failed.front()?.0 > now {
            return None;
        }
        self.failed.pop_front().map(|(_, slot, purpose)| (slot, purpose))
    }

    /// When the next retry is due.
    pub(super) fn next_retry(&self) -> Moment {
        if !self.asked_in_pause.is_empty() {
            return Moment(0);
        }
        let failed = self.failed.front().map_or(Moment::NEVER, |first| first.0);
        self.paused.front().map_or(failed, |first| failed.min(first.0))
    }

    /// Reads that failed.
    pub(super) fn errors(&self) -> u64 {
        self.errors
    }
}

impl ColdRead {
    fn is(&self, slot: u32, purpose: ReadPurpose) -> bool {
        (self.want.slot, self.want.purpose) == (slot, purpose)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loaded(cold_reads: &mut ColdReads, slot: u32, first: u64, count: u64) {
        let (purpose, last) = (ReadPurpose::Apply, first + count - 1);
        cold_reads.want(ColdRange { slot, purpose, first, last, bytes_max: 1 << 20 });
        let (token, _) = cold_reads.begin().expect("there is a place");
        let entry = |index| (EntryHeader { index, tag: 1, note: 0 }, Vec::new());
        let result = Ok((first..=last).map(entry).collect());
        assert_eq!(cold_reads.on_read(ReadDone { token, result }).1, Ok(()));
    }

    #[test]
    fn applying_past_loaded_range_releases_cold_read() {
        let mut cold_reads = ColdReads::default();
        for slot in 0..10 * COLD_READS_MAX as u32 {
            loaded(&mut cold_reads, slot, 4, 3);
            cold_reads.drop_applied(slot, 5);
            assert!(cold_reads.get(slot, ReadPurpose::Apply, 6).is_some(), "one is left to apply");
            // Up to 6 was loaded, and what follows was in the cache.
            cold_reads.drop_applied(slot, 9);
            assert_eq!(cold_reads.in_flight(), 0);
        }
    }

    #[test]
    fn missing_entry_fails_cold_read_unless_replaced() {
        for replaced in [false, true] {
            let mut cold_reads = ColdReads::default();
            cold_reads.want(ColdRange {
                slot: 1,
                purpose: ReadPurpose::Send,
                first: 3,
                last: 3,
                bytes_max: 1 << 20,
            });
            let (token, _) = cold_reads.begin().expect("there is a place");
            if replaced {
                cold_reads.void(1, 2);
            }
            let missing = ReadError::NotFound { index: 3 };
            let expected = if replaced { Ok(()) } else { Err(missing.clone()) };
            assert_eq!(cold_reads.on_read(ReadDone { token, result: Err(missing) }).1, expected);
            assert_eq!((cold_reads.in_flight(), cold_reads.errors()), (0, 0));
        }
    }
}
