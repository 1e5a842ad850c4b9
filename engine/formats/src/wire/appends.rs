//! Iterators over the appends, entries and append replies of a validated frame.

use logdrive_shard::{Append, AppendOutcome, AppendReply, LogIndex, Term};
use rkyv::primitive::{ArchivedU32, ArchivedU64};

use super::frame::{Address, COUNT_FETCHED, EntryKind, KIND_SHIFT, LENGTH_MASK};
use super::records::{
    ArchivedWireAppend, ArchivedWireAppendReply, ArchivedWireHint, OUTCOME_FETCH, OUTCOME_MATCHED,
    TERM_ELSEWHERE,
};
use super::short::{self, Position, ShortAppend};

pub(super) fn address(slot: ArchivedU32, history: ArchivedU32) -> Address {
    Address { slot: slot.to_native(), history: history.to_native() }
}

/// See [`FrameView::appends`](super::FrameView::appends).
#[derive(Clone, Debug)]
pub struct Appends<'a> {
    /// Yield fetched entries instead of appends.
    pub(super) fetched: bool,
    pub(super) short: std::slice::Iter<'a, ShortAppend>,
    pub(super) appends: std::slice::Iter<'a, ArchivedWireAppend>,
    /// The entries of the remaining appends.
    pub(super) entries: &'a [ArchivedU32],
    pub(super) terms: std::slice::Iter<'a, ArchivedU64>,
    pub(super) payloads: &'a [u8],
}

impl<'a> Iterator for Appends<'a> {
    type Item = (Address, Append, Entries<'a>);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let (is_fetched, item) = self.step()?;
            if is_fetched == self.fetched {
                return Some(item);
            }
        }
    }
}

impl<'a> Appends<'a> {
    /// The next record with its entries, and whether it answers a fetch.
    #[inline(always)]
    fn step(&mut self) -> Option<(bool, (Address, Append, Entries<'a>))> {
        let (is_fetched, (to, append)) = match self.short.next() {
            Some(record) => (false, short::append(record)),
            None => self.next_archived()?,
        };
        let (words, later) = self.entries.split_at(append.count as usize);
        let bytes = words.iter().map(|word| (word.to_native() & LENGTH_MASK) as usize).sum();
        let (payloads, later_payloads) = self.payloads.split_at(bytes);
        (self.entries, self.payloads) = (later, later_payloads);
        Some((is_fetched, (to, append, Entries { words: words.iter(), payloads })))
    }

    #[inline(always)]
    fn next_archived(&mut self) -> Option<(bool, (Address, Append))> {
        let m = self.appends.next()?;
        let term = m.term.to_native();
        let entry_term = match m.entry_term_gap.to_native() {
            TERM_ELSEWHERE => self.terms.next().map_or(0, |term| term.to_native()),
            gap => term - u64::from(gap),
        };
        let append = Append {
            term: Term(term),
            prev_index: LogIndex(m.prev_index.to_native()),
            prev_term: Term(m.prev_term.to_native()),
            entry_term: Term(entry_term),
            count: m.count.to_native() & !COUNT_FETCHED,
            commit: LogIndex(m.commit.to_native()),
        };
        Some((m.count.to_native() & COUNT_FETCHED != 0, (address(m.slot, m.history), append)))
    }
}

/// The entries of one append, in order.
#[derive(Clone, Debug)]
pub struct Entries<'a> {
    words: std::slice::Iter<'a, ArchivedU32>,
    payloads: &'a [u8],
}

impl Entries<'_> {
    /// The first `count` remaining entries.
    #[inline]
    pub fn first(&self, count: usize) -> Self {
        let words = self.words.as_slice();
        let words = &words[..count.min(words.len())];
        let bytes = words.iter().map(|word| (word.to_native() & LENGTH_MASK) as usize).sum::<usize>();
        Entries { words: words.iter(), payloads: &self.payloads[..bytes] }
    }

    /// The total payload size of the remaining entries.
    #[inline]
    pub fn payload_bytes(&self) -> usize {
        self.payloads.len()
    }

    /// Whether any remaining entry has this kind.
    #[inline]
    pub fn has(&self, kind: EntryKind) -> bool {
        self.words.clone().any(|word| word.to_native() >> KIND_SHIFT == kind as u32)
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = (EntryKind, &'a [u8]);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        let word = self.words.next()?.to_native();
        let (payload, later) = self.payloads.split_at((word & LENGTH_MASK) as usize);
        self.payloads = later;
        let kind = EntryKind::from_number((word >> KIND_SHIFT) as u8);
        Some((kind.expect("checked when the frame was parsed"), payload))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.words.size_hint()
    }
}

impl ExactSizeIterator for Entries<'_> {}

/// See [`FrameView::append_replies`](super::FrameView::append_replies).
#[derive(Clone, Debug)]
pub struct AppendReplies<'a> {
    pub(super) short: std::slice::Iter<'a, Position>,
    pub(super) replies: std::slice::Iter<'a, ArchivedWireAppendReply>,
    pub(super) hints: std::slice::Iter<'a, ArchivedWireHint>,
}

impl Iterator for AppendReplies<'_> {
    type Item = (Address, AppendReply);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if let Some(record) = self.short.next() {
            return Some(short::reply(record));
        }
        let m = loop {
            let m = self.replies.next()?;
            if m.outcome.to_native() != OUTCOME_FETCH {
                break m;
            }
            self.hints.next()?;
        };
        let index = LogIndex(m.index.to_native());
        let outcome = if m.outcome.to_native() == OUTCOME_MATCHED {
            AppendOutcome::Matched(index)
        } else {
            let hint = self.hints.next()?;
            AppendOutcome::Rejected {
                prev_index: index,
                hint_index: LogIndex(hint.index.to_native()),
                hint_term: Term(hint.term.to_native()),
            }
        };
        Some((address(m.slot, m.history), AppendReply { term: Term(m.term.to_native()), outcome }))
    }
}
