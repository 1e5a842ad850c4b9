//! Reading entries: from the cache if they are there, otherwise from the disk.

use std::time::Duration;

use logdrive_shard::{Fit, LogIndex, Moment};
use logdrive_wal::{ReadDone, ReadError};

use super::Log;
use super::cold_reads::{ColdRange, ReadPurpose};
use super::record::note_kind;
use super::repair::Repairs;
use crate::base::buggify::CACHE_EMPTIED;
use crate::base::flow::scale;
use crate::base::slot::{SlotFlags, SlotState};
use crate::owners::groups::Groups;
use crate::wire::{EntryKind, SharedPayload};

/// A group's entries are far apart if each came with another turn. Many entries probably came together.
const PREFETCH_ENTRIES: u64 = 4;

/// Payload bytes read back at once to be applied.
const APPLY_READ_BYTES_MAX: u32 = 1 << 20;
/// The first token of reads for change feeds, above all others.
const FIRST_FEED_TOKEN: u64 = 1 << 63;

/// A read that the disk has completed.
pub(crate) enum FinishedRead {
    /// For a group of this core. `entries` is the number that were read.
    Cold { want: ColdRange, entries: u64, result: Result<(), ReadError> },
    /// For a peer that is repairing its log.
    ForPeer(ReadDone),
    /// For a change feed or a backup. The token is the id of its request.
    ForFeed(ReadDone),
}

impl Log {
    pub(crate) fn is_cache_half_full(&self) -> bool {
        self.cache.bytes() > self.cache.bytes_max() / 2
    }

    /// The entry at `index`, if it is cached or was read for this purpose.
    #[inline(always)]
    pub(crate) fn entry(
        &self,
        hot: &SlotState,
        slot: u32,
        purpose: ReadPurpose,
        index: u64,
    ) -> Option<(EntryKind, &[u8])> {
        self.cache.get(&hot.window, index).or_else(|| {
            let (header, payload) = self.cold_reads.get(slot, purpose, index)?;
            Some((note_kind(header.note), payload.as_slice()))
        })
    }

    /// The payload of the entry at `index`, if it is cached and large.
    #[inline]
    pub(crate) fn shared_payload(&self, hot: &SlotState, index: u64) -> Option<&SharedPayload> {
        self.cache.shared(&hot.window, index)
    }

    /// The payload size of an entry that is available for applying. Does not touch the payload.
    #[inline(always)]
    pub(crate) fn entry_len(&self, hot: &SlotState, slot: u32, index: u64) -> Option<u64> {
        let cached = self.cache.len_of(&hot.window, index).map(u64::from);
        cached.or_else(|| Some(self.cold_reads.get(slot, ReadPurpose::Apply, index)?.1.len() as u64))
    }

    /// Prefetches the first few entries that a group applies next, up to `last`.
    #[inline(always)]
    pub(crate) fn prefetch_unapplied(&self, hot: &SlotState, last: LogIndex) {
        for index in hot.applied.0 + 1..last.0.min(hot.applied.0 + PREFETCH_ENTRIES) + 1 {
            self.cache.prefetch(&hot.window, index);
        }
    }

    /// How many cached entries from `first` on fit into one append. `None` if the first is not cached.
    #[inline(always)]
    pub(crate) fn fit_cached(
        &self,
        hot: &SlotState,
        first: LogIndex,
        last: LogIndex,
        bytes_max: u32,
    ) -> Option<Fit> {
        measure(first, last, bytes_max, |index| self.cache.len_of(&hot.window, index))
    }

    /// Like [`Log::fit_cached`], for entries that were read to be sent.
    pub(crate) fn fit_loaded(
        &self,
        slot: u32,
        first: LogIndex,
        last: LogIndex,
        bytes_max: u32,
    ) -> Option<Fit> {
        measure(first, last, bytes_max, |index| {
            Some(self.cold_reads.get(slot, ReadPurpose::Send, index)?.1.len() as u32)
        })
    }

    /// The size of this many of a group's entries, judged by their mean.
    pub(crate) fn estimate_bytes(&self, hot: &SlotState, entries: u64) -> u64 {
        let Some((first, last)) = self.wal.entries(hot.stream) else { return 0 };
        scale(self.wal.entry_bytes(hot.stream), entries, last + 1 - first)
    }

    /// Asks for uncached entries from `first` on, to send them. Returns false if the group must wait for another read or a pause first.
    pub(crate) fn read_to_send(
        &mut self,
        hot: &mut SlotState,
        slot: u32,
        first: LogIndex,
        last: LogIndex,
        bytes_max: u32,
    ) -> bool {
        let last = hot.window.first().map_or(last.0, |cached| last.0.min(cached - 1));
        let want = ColdRange { slot, purpose: ReadPurpose::Send, first: first.0, last, bytes_max };
        if hot.flags.set(SlotFlags::READING_TO_SEND) {
            self.cold_reads.want(want);
        } else if self.cold_reads.is_paused(slot) {
            self.cold_reads.asked_in_pause.push(want);
            return false;
        } else if self.cold_reads.next.is_none() {
            self.cold_reads.next = Some(want);
        } else {
            return false;
        }
        true
    }

    /// Call before the step in which a group sends the entries that were read for it.
    pub(crate) fn begin_cold_send(&mut self) {
        self.cold_reads.next = None;
    }

    /// Call after that step. Drops the entries, and queues the next read if the group asked for one.
    pub(crate) fn end_cold_send(&mut self, hot: &mut SlotState, slot: u32) {
        self.cold_reads.discard(slot, ReadPurpose::Send);
        match self.cold_reads.next.take() {
            Some(want) => self.cold_reads.want(want),
            None => hot.flags.clear(SlotFlags::READING_TO_SEND),
        }
    }

    /// Instead of [`Log::end_cold_send`]: the group asks for more only after `pause`, which follows the pauses of other groups.
    pub(crate) fn pause_cold_send(&mut self, now: Moment, slot: u32, pause: Duration) {
        self.cold_reads.discard(slot, ReadPurpose::Send);
        self.cold_reads.pause(now, slot, pause);
    }

    /// The next range that a group asked for during its pause.
    #[inline]
    pub(crate) fn pop_asked_in_pause(&mut self) -> Option<ColdRange> {
        self.cold_reads.asked_in_pause.pop()
    }

    /// Ends a group's pause early. Returns whether it was paused; it must then be told to ask again.
    pub(crate) fn end_pause(&mut self, slot: u32) -> bool {
        self.cold_reads.end_pause(slot)
    }

    /// Queues a read of the uncached entries in `first..=limit`, to apply them in a later turn.
    pub(crate) fn read_for_apply(&mut self, hot: &mut SlotState, slot: u32, first: u64, limit: u64) {
        self.cold_reads.discard(slot, ReadPurpose::Apply);
        let last = hot.window.first().map_or(limit, |cached| limit.min(cached.max(first + 1) - 1));
        if hot.flags.set(SlotFlags::READING_TO_APPLY) {
            self.cold_reads.want(ColdRange {
                slot,
                purpose: ReadPurpose::Apply,
                first,
                last,
                bytes_max: APPLY_READ_BYTES_MAX,
            });
        }
    }

    /// The entry at `index`, if it is cached.
    pub(crate) fn cached(&self, hot: &SlotState, index: u64) -> Option<(EntryKind, &[u8])> {
        self.cache.get(&hot.window, index)
    }

    /// Starts reading `first..=last` for a change feed or a backup.
    pub(crate) fn read_for_feed(&mut self, id: u64, slot: u32, first: u64, last: u64, bytes_max: u32) {
        self.wal.read(FIRST_FEED_TOKEN + id, self.streams[slot as usize], first, last, bytes_max);
        // This turn may have submitted already, so ask for another.
        self.has_completions = true;
    }

    pub(crate) fn poll_read(&mut self) -> Option<FinishedRead> {
        let done = self.wal.poll_read()?;
        if let Some(token) = done.token.checked_sub(FIRST_FEED_TOKEN) {
            return Some(FinishedRead::ForFeed(ReadDone { token, ..done }));
        }
        if Repairs::is_token(done.token) {
            return Some(FinishedRead::ForPeer(done));
        }
        let entries = done.result.as_ref().map_or(0, Vec::len) as u64;
        let (want, result) = self.cold_reads.on_read(done);
        Some(FinishedRead::Cold { want, entries, result })
    }

    /// Schedules a failed read to be retried.
    pub(crate) fn retry_read_at(&mut self, at: Moment, slot: u32, purpose: ReadPurpose) {
        self.cold_reads.retry_at(at, slot, purpose);
    }

    /// Retries a group's failed reads at once, because its entries are repaired.
    pub(crate) fn expedite_read_retries(&mut self, slot: u32) {
        self.cold_reads.expedite_retries(slot);
    }

    pub(crate) fn pop_read_retry(&mut self, now: Moment) -> Option<(u32, ReadPurpose)> {
        self.cold_reads.pop_retry(now)
    }

    pub(crate) fn next_read_retry(&self) -> Moment {
        self.cold_reads.next_retry()
    }

    /// Drops the entries that were read for applying, once all of them are applied.
    #[inline]
    pub(crate) fn on_applied(&mut self, slot: u32, last: u64) {
        self.cold_reads.drop_applied(slot, last);
    }

    /// Releases a group's cached entries before `index`.
    #[inline]
    pub(crate) fn release_cached(&mut self, hot: &mut SlotState, index: LogIndex) {
        self.cache.release(&mut hot.window, index.0);
    }

    /// Evicts the oldest chunk of the cache if the simulator asks for it.
    #[inline]
    pub(crate) fn buggify_cache(&mut self, groups: &mut Groups) {
        if self.strikes(CACHE_EMPTIED) {
            self.cache.evict_oldest(groups.states_mut());
        }
    }
}

/// Adds up entries from `first` on while they fit; `None` if the first is not there.
fn measure(
    first: LogIndex,
    last: LogIndex,
    bytes_max: u32,
    len_of: impl Fn(u64) -> Option<u32>,
) -> Option<Fit> {
    let mut bytes = len_of(first.0)?;
    let mut count = 1;
    for index in first.0 + 1..=last.0 {
        let Some(len) = len_of(index) else { break };
        if bytes.saturating_add(len) > bytes_max {
            break;
        }
        bytes += len;
        count += 1;
    }
    Some(Fit::Ready { count, bytes })
}
