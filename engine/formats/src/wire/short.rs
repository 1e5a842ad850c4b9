//! Short records for the three messages that every write needs: an append, its reply and the commit notice.
//!
//! They leave out what is the same in a steady term, and narrow the rest. A frame has all messages of a kind either here or in its
//! archive, so they keep their order.

use logdrive_shard::{Append, AppendOutcome, AppendReply, Heartbeat, LogIndex, Term};

use super::records::{Address, Body, OUTCOME_MATCHED};

/// An index has this many bits, and the term has the rest of their word.
const INDEX_BITS: u32 = 40;
/// The three counts that end the records.
const COUNTS_BYTES: usize = 12;

/// An address, an index and a term.
pub(super) type Position = [u8; 16];
/// A position, a count, and the commit index relative to the position.
pub(super) type ShortAppend = [u8; 20];

/// The short records of a received frame.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Short<'a> {
    pub(super) appends: &'a [ShortAppend],
    pub(super) replies: &'a [Position],
    pub(super) notices: &'a [Position],
}

/// Moves the kinds of messages that fit from `body` to `out`. Returns whether there were any.
pub(super) fn write(body: &mut Body, out: &mut Vec<u8>) -> bool {
    let counts = [
        take_all(&mut body.appends, out, |m| {
            let count =
                u16::try_from(m.count).ok().filter(|_| m.prev_term == m.term && m.entry_term_gap == 0)?;
            let commit = i16::try_from(m.commit.checked_signed_diff(m.prev_index)?).ok()?;
            let mut record: ShortAppend = [0; _];
            record[..16].copy_from_slice(&position(m.slot, m.history, m.prev_index, m.term)?);
            record[16..].copy_from_slice([count.to_le_bytes(), commit.to_le_bytes()].as_flattened());
            Some(record)
        }),
        take_all(&mut body.append_replies, out, |m| {
            position(m.slot, m.history, m.index, m.term).filter(|_| m.outcome == OUTCOME_MATCHED)
        }),
        take_all(&mut body.heartbeats, out, |m| {
            position(m.slot, m.history, m.commit, m.term).filter(|_| m.round == 0)
        }),
    ];
    let has_any = counts != [0; 3];
    if has_any {
        out.extend_from_slice(counts.map(u32::to_le_bytes).as_flattened());
    }
    has_any
}

/// Moves all records or none, and returns how many.
#[inline]
fn take_all<T, const N: usize>(
    records: &mut Vec<T>,
    out: &mut Vec<u8>,
    shorten: impl Fn(&T) -> Option<[u8; N]>,
) -> u32 {
    let start = out.len();
    for record in &*records {
        let Some(short) = shorten(record) else {
            out.truncate(start);
            return 0;
        };
        out.extend_from_slice(&short);
    }
    records.drain(..).len() as u32
}

#[inline]
fn position(slot: u32, history: u32, index: u64, term: u64) -> Option<Position> {
    let fits = index >> INDEX_BITS == 0 && term >> (u64::BITS - INDEX_BITS) == 0;
    let (address, numbers) = (u64::from(slot) | u64::from(history) << 32, index | term << INDEX_BITS);
    fits.then(|| (u128::from(address) | u128::from(numbers) << 64).to_le_bytes())
}

impl<'a> Short<'a> {
    /// Splits the records off the end of `area`; `None` if their counts exceed it. Any bytes are valid records.
    pub(super) fn split_off(area: &mut &'a [u8]) -> Option<Short<'a>> {
        fn last<'a, const N: usize>(area: &mut &'a [u8], count: [u8; 4]) -> Option<&'a [[u8; N]]> {
            let start = area.len().checked_sub((u32::from_le_bytes(count) as usize).checked_mul(N)?)?;
            Some(area.split_off(start..)?.as_chunks().0)
        }
        let counts = area.split_off(area.len().checked_sub(COUNTS_BYTES)?..)?.as_chunks().0;
        let (notices, replies) = (last(area, counts[2])?, last(area, counts[1])?);
        Some(Short { appends: last(area, counts[0])?, replies, notices })
    }

    /// The entries that the appends take.
    pub(super) fn entry_count(&self) -> u64 {
        self.appends.iter().map(|record| u64::from(append(record).1.count)).sum()
    }
}

#[inline(always)]
pub(super) fn slot<const N: usize>(record: &[u8; N]) -> u32 {
    u32::from_le_bytes(*record.first_chunk().expect("a record begins with a position"))
}

#[inline(always)]
fn read<const N: usize>(record: &[u8; N]) -> (Address, LogIndex, Term) {
    let word = u128::from_le_bytes(*record.first_chunk().expect("a record begins with a position"));
    let (to, numbers) = (Address { slot: word as u32, history: (word >> 32) as u32 }, (word >> 64) as u64);
    (to, LogIndex(numbers & ((1 << INDEX_BITS) - 1)), Term(numbers >> INDEX_BITS))
}

#[inline(always)]
pub(super) fn append(record: &ShortAppend) -> (Address, Append) {
    let ((to, prev_index, term), [.., a, b, c, d]) = (read(record), *record);
    let commit = LogIndex(prev_index.0.saturating_add_signed(i16::from_le_bytes([c, d]).into()));
    let count = u16::from_le_bytes([a, b]).into();
    (to, Append { term, prev_index, prev_term: term, entry_term: term, count, commit })
}

#[inline(always)]
pub(super) fn reply(record: &Position) -> (Address, AppendReply) {
    let (to, index, term) = read(record);
    (to, AppendReply { term, outcome: AppendOutcome::Matched(index) })
}

#[inline(always)]
pub(super) fn notice(record: &Position) -> (Address, Heartbeat) {
    let (to, commit, term) = read(record);
    (to, Heartbeat { term, commit, round: 0 })
}
