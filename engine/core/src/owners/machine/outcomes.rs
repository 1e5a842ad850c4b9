//! What became of applied entries, for change feeds: which never reached the state machine and, if it asks for that, the replies.
//!
//! The log cannot say, because that depends on the state at the time. So outcomes are saved with the state, in a snapshot or in the
//! store's records, for as long as the log has their entries. An entry that just executes costs nothing here.
//!
//! ```text
//! known after (8)
//! per item   index (8), then  length (8) and a reply,  or  a number of skipped entries with the top bit set (8),
//!                             or  length with bit 62 set (8) and the changes carried up to this index (`carried.rs`)
//! ```
//!
//! Carried changes begin at feature level 7.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use logdrive_shard::LogIndex;
use logdrive_shard::bytes::Reader;

use super::carried::Carried;
use crate::api::{ApplyEntry, Replies};

/// The most bytes for one group. They must fit in the session table's part of a snapshot.
const GROUP_BYTES_MAX: u64 = 8 << 20;
/// Above this many bytes on a core, a group keeps only its share.
const CORE_BYTES_MAX: u64 = 128 << 20;
/// The size in memory of a block, and of an item in addition to its reply.
const ITEM_BYTES: u64 = 64;
/// Skipped entries are bits, in blocks of this many.
const BLOCK_ENTRIES: u64 = u128::BITS as u64;
const BLOCKS_MAX: u64 = GROUP_BYTES_MAX / ITEM_BYTES;
/// An item's encoded size, in addition to its reply.
const ENCODED_BYTES: u64 = 16;
const SKIPPED: u64 = 1 << 63;
const CARRIED: u64 = 1 << 62;

/// What is known of one applied entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome<'a> {
    Skipped,
    /// With its reply, if that was kept.
    Executed(Option<&'a [u8]>),
    Unknown,
}

#[derive(Debug)]
enum Item {
    Reply(Box<[u8]>),
    Carried(Box<Carried>),
}

impl Item {
    fn bytes(&self) -> u64 {
        ITEM_BYTES
            + match self {
                Item::Reply(bytes) => bytes.len() as u64,
                Item::Carried(carried) => carried.bytes.len() as u64,
            }
    }
}

/// The outcomes of one group.
#[derive(Debug, Default)]
pub(crate) struct GroupOutcomes {
    /// A later entry that is not skipped has executed.
    known_after: u64,
    /// By index.
    items: BTreeMap<u64, Item>,
    /// By the index of the lowest bit, a multiple of [`BLOCK_ENTRIES`]. Invariant: no block is zero.
    skipped: BTreeMap<u64, u128>,
    bytes: u64,
}

impl GroupOutcomes {
    /// Knows nothing of the entries up to `index`.
    pub(crate) fn after(index: u64) -> GroupOutcomes {
        GroupOutcomes { known_after: index, ..GroupOutcomes::default() }
    }

    /// The outcomes of a snapshot at `index` that carries changes. No item ever precedes them.
    pub(crate) fn carrying(index: LogIndex, carried: &[u8]) -> GroupOutcomes {
        let mut outcomes = GroupOutcomes::after(index.0 - 1);
        let carried = Carried::new(index, carried).expect("this core has encoded them");
        outcomes.insert(index.0, Item::Carried(carried.into()));
        outcomes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty() && self.skipped.is_empty()
    }

    /// Notes an entry with its reply, or as skipped. Entries that are applied again have the same outcome.
    pub(crate) fn note(&mut self, index: u64, reply: Option<&[u8]>) {
        match reply {
            None => self.skip(index, index),
            Some(reply) if !self.items.contains_key(&index) => self.insert(index, Item::Reply(reply.into())),
            Some(_) => {}
        }
    }

    fn skip(&mut self, first: u64, last: u64) {
        for base in (first - first % BLOCK_ENTRIES..=last).step_by(BLOCK_ENTRIES as usize) {
            let (low, high) = (first.saturating_sub(base), (last - base).min(BLOCK_ENTRIES - 1));
            let block = self.skipped.entry(base).or_default();
            self.bytes += if *block == 0 { ITEM_BYTES } else { 0 };
            *block |= (u128::MAX << low) & (u128::MAX >> (BLOCK_ENTRIES - 1 - high));
        }
    }

    fn is_skipped(&self, index: u64) -> bool {
        let bit = index % BLOCK_ENTRIES;
        self.skipped.get(&(index - bit)).is_some_and(|block| (block >> bit) & 1 == 1)
    }

    fn insert(&mut self, index: u64, item: Item) {
        self.bytes += item.bytes();
        self.bytes -= self.items.insert(index, item).map_or(0, |replaced| replaced.bytes());
    }

    /// The last index of the oldest item or block.
    fn oldest(&self) -> Option<u64> {
        let block = self.skipped.first_key_value().map(|(base, block)| base + u64::from(block.ilog2()));
        self.items.keys().next().copied().into_iter().chain(block).min()
    }

    fn drop_oldest(&mut self) {
        let Some(last) = self.oldest() else { return };
        self.known_after = self.known_after.max(last);
        self.bytes -= match self.items.remove(&last) {
            Some(item) => item.bytes(),
            None => self.skipped.pop_first().map_or(0, |_| ITEM_BYTES),
        };
    }

    /// The runs of skipped entries after `index`, as first and last index, newest first. It stops at more than can be encoded.
    fn runs_after(&self, index: u64) -> Vec<(u64, u64)> {
        let mut runs: Vec<(u64, u64)> = Vec::new();
        for (&base, &block) in self.skipped.iter().rev() {
            let mut rest = block;
            while let Some(high) = rest.checked_ilog2() {
                let low = high + 1 - (rest << rest.leading_zeros()).leading_ones();
                rest &= (1 << low) - 1;
                let last = base + u64::from(high);
                if last <= index || runs.len() as u64 > GROUP_BYTES_MAX / ENCODED_BYTES {
                    return runs;
                }
                let first = (base + u64::from(low)).max(index + 1);
                match runs.last_mut() {
                    Some(newer) if newer.0 == last + 1 => newer.0 = first,
                    _ => runs.push((first, last)),
                }
            }
        }
        runs
    }

    /// Appends what is known of the entries after `index`. If that is too much, it leaves out the oldest.
    pub(crate) fn encode(&self, index: u64, out: &mut Vec<u8>) {
        // Each is its first and last index, its second field, and its bytes.
        let runs = self.runs_after(index).into_iter();
        let runs = runs.map(|(first, last)| (first, last, (last - first + 1) | SKIPPED, &[][..]));
        let items =
            self.items.iter().rev().take_while(|(at, _)| **at > index).map(|(&at, item)| match item {
                Item::Reply(reply) => (at, at, reply.len() as u64, &reply[..]),
                Item::Carried(carried) => (at, at, carried.bytes.len() as u64 | CARRIED, &carried.bytes[..]),
            });
        let (mut all, mut bytes) = (Vec::from_iter(runs.chain(items)), size_of::<u64>() as u64);
        all.sort_by_key(|(first, ..)| Reverse(*first));
        let fitting = all.iter().take_while(|(.., content)| {
            bytes += ENCODED_BYTES + content.len() as u64;
            bytes <= GROUP_BYTES_MAX
        });
        let (kept, dropped) = all.split_at(fitting.count());
        let after = dropped.first().map_or(index, |(_, last, ..)| *last);
        out.extend_from_slice(&self.known_after.max(after).to_le_bytes());
        for &(first, _, length, content) in kept.iter().rev() {
            out.extend_from_slice([first, length].map(u64::to_le_bytes).as_flattened());
            out.extend_from_slice(content);
        }
    }

    /// Adds encoded outcomes. `None` if they are malformed.
    pub(crate) fn extend(&mut self, bytes: &[u8]) -> Option<()> {
        let mut reader = Reader::new(bytes);
        self.known_after = self.known_after.max(reader.u64()?);
        while reader.left() > 0 {
            let first = reader.u64().filter(|first| *first < SKIPPED)?;
            let item = match reader.u64()? {
                count if count > SKIPPED => {
                    self.extend_run(
                        first,
                        first.checked_add(count - SKIPPED - 1).filter(|last| *last < SKIPPED)?,
                    );
                    continue;
                }
                length if length > CARRIED => {
                    let bytes = reader.bytes(usize::try_from(length - CARRIED).ok()?)?;
                    Item::Carried(Carried::new(LogIndex(first), bytes)?.into())
                }
                length => Item::Reply(reader.bytes(usize::try_from(length).ok()?)?.into()),
            };
            self.insert(first, item);
        }
        Some(())
    }

    /// Adds as much of the end of a run as fits.
    fn extend_run(&mut self, first: u64, last: u64) {
        let excess = last.saturating_sub(BLOCKS_MAX * BLOCK_ENTRIES);
        if excess > first {
            self.known_after = self.known_after.max(excess);
        }
        self.skip(first.max(excess), last);
        while self.skipped.len() as u64 > BLOCKS_MAX {
            self.drop_oldest();
        }
    }
}

/// The outcomes of a core's groups.
#[derive(Debug, Default)]
pub(crate) struct Outcomes {
    /// By slot.
    known_after: Vec<u64>,
    /// The slots that have items.
    groups: BTreeMap<u32, GroupOutcomes>,
    bytes: u64,
}

impl Outcomes {
    /// Notes an entry with its reply, or as skipped.
    #[cold]
    pub(crate) fn note(&mut self, slot: u32, index: u64, reply: Option<&[u8]>) {
        let share = CORE_BYTES_MAX / self.groups.len().max(1) as u64;
        let bytes_max =
            if self.bytes > CORE_BYTES_MAX { share.min(GROUP_BYTES_MAX) } else { GROUP_BYTES_MAX };
        self.change(slot, |group| {
            group.note(index, reply);
            while group.bytes > bytes_max && group.items.len() + group.skipped.len() > 1 {
                group.drop_oldest();
            }
        });
    }

    /// Notes entries that have executed.
    #[cold]
    pub(crate) fn note_replies(&mut self, entries: &[ApplyEntry<'_>], replies: &Replies) {
        for (n, entry) in entries.iter().enumerate() {
            self.note(entry.slot, entry.index.0, Some(replies.get(n)));
        }
    }

    pub(crate) fn get(&self, slot: u32, index: u64) -> Outcome<'_> {
        let group = self.groups.get(&slot);
        match group.and_then(|group| group.items.get(&index)) {
            Some(Item::Reply(reply)) => Outcome::Executed(Some(reply)),
            None if group.is_some_and(|group| group.is_skipped(index)) => Outcome::Skipped,
            None if index > self.known_after(slot) => Outcome::Executed(None),
            Some(Item::Carried(_)) | None => Outcome::Unknown,
        }
    }

    /// The carried changes, if they reach a log that starts at `first`.
    pub(crate) fn carried(&self, slot: u32, first: LogIndex) -> Option<&Carried> {
        match self.groups.get(&slot)?.items.first_key_value()? {
            (_, Item::Carried(carried)) if carried.to.next() >= first => Some(carried),
            _ => None,
        }
    }

    /// All outcomes after this index are known.
    pub(crate) fn known_after(&self, slot: u32) -> u64 {
        self.known_after.get(slot as usize).copied().unwrap_or(0)
    }

    /// The entries up to `index` were compacted.
    pub(crate) fn forget_until(&mut self, slot: u32, index: u64) {
        self.change(slot, |group| {
            while group.oldest().is_some_and(|last| last <= index) {
                group.drop_oldest();
            }
            group.known_after = group.known_after.max(index);
        });
    }

    /// The group's state was loaded or discarded.
    pub(crate) fn replace(&mut self, slot: u32, outcomes: GroupOutcomes) {
        self.change(slot, |group| *group = outcomes);
    }

    /// See [`GroupOutcomes::encode`].
    pub(crate) fn encode(&self, slot: u32, index: u64, out: &mut Vec<u8>) {
        self.groups.get(&slot).unwrap_or(&GroupOutcomes::after(self.known_after(slot))).encode(index, out);
    }

    fn change(&mut self, slot: u32, change: impl FnOnce(&mut GroupOutcomes)) {
        self.known_after.resize(self.known_after.len().max(slot as usize + 1), 0);
        let known_after = &mut self.known_after[slot as usize];
        let group = self.groups.entry(slot).or_insert_with(|| GroupOutcomes::after(*known_after));
        self.bytes -= group.bytes;
        change(group);
        (self.bytes, *known_after) = (self.bytes + group.bytes, group.known_after);
        if group.is_empty() {
            self.groups.remove(&slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Executed, Skipped, Unknown};
    use super::*;

    fn reloaded(outcomes: &Outcomes, after: u64) -> Outcomes {
        let (mut bytes, mut group, mut loaded) = (Vec::new(), GroupOutcomes::default(), Outcomes::default());
        outcomes.encode(0, after, &mut bytes);
        assert!(bytes.len() as u64 <= GROUP_BYTES_MAX);
        assert_eq!(GroupOutcomes::default().extend(&bytes[..bytes.len() - 1]), None);
        group.extend(&bytes).unwrap();
        loaded.replace(0, group);
        loaded
    }

    #[test]
    fn saved_outcomes_cover_the_entries_that_stay() {
        let mut outcomes = Outcomes::default();
        for (index, reply) in
            [(2, None), (5, None), (6, None), (8, Some(&b"eight"[..])), (7, Some(b"")), (5, None)]
        {
            outcomes.note(0, index, reply);
        }
        let loaded = reloaded(&outcomes, 3);
        assert_eq!(
            [2, 3, 4, 5, 6, 7, 8, 9].map(|index| loaded.get(0, index)),
            [
                Unknown,
                Unknown,
                Executed(None),
                Skipped,
                Skipped,
                Executed(Some(b"")),
                Executed(Some(b"eight")),
                Executed(None)
            ]
        );
    }

    #[test]
    #[ignore = "long"]
    fn scattered_skips_of_a_long_hold_are_kept() {
        let (mut outcomes, end) = (Outcomes::default(), 1_200_000);
        (2..=end).step_by(2).for_each(|index| outcomes.note(0, index, None));
        assert_eq!([1, 2, 3].map(|index| outcomes.get(0, index)), [Executed(None), Skipped, Executed(None)]);
        let loaded = reloaded(&outcomes, 0);
        let after = loaded.known_after(0);
        assert_eq!(after, end - 2 * (GROUP_BYTES_MAX / ENCODED_BYTES - 1));
        assert_eq!([0, 1, 2].map(|n| loaded.get(0, after + n)), [Unknown, Executed(None), Skipped]);
    }

    #[test]
    fn run_across_blocks_is_encoded_as_one() {
        let (mut outcomes, mut bytes) = (Outcomes::default(), Vec::new());
        (100..400).for_each(|index| outcomes.note(0, index, None));
        outcomes.encode(0, 0, &mut bytes);
        assert_eq!(bytes, [0, 100, 300 | SKIPPED].map(u64::to_le_bytes).as_flattened());
        let loaded = reloaded(&outcomes, 0);
        assert!((1..500).all(|index| (loaded.get(0, index) == Skipped) == (100..400).contains(&index)));
    }

    #[test]
    fn run_beyond_the_last_index_is_malformed() {
        let bytes = [0, SKIPPED - 1, u64::MAX].map(u64::to_le_bytes);
        assert_eq!(GroupOutcomes::default().extend(bytes.as_flattened()), None);
    }

    #[test]
    fn dropped_outcome_is_unknown_rather_than_executed() {
        let (mut outcomes, large) = (Outcomes::default(), vec![7; GROUP_BYTES_MAX as usize]);
        outcomes.note(0, 1, None);
        outcomes.note(0, 3, Some(&large));
        assert_eq!(
            [1, 2, 3].map(|index| outcomes.get(0, index)),
            [Unknown, Executed(None), Executed(Some(&large))]
        );
        assert_eq!(reloaded(&outcomes, 0).get(0, 3), Unknown);
        outcomes.forget_until(0, 3);
        assert_eq!((outcomes.bytes, outcomes.get(0, 3)), (0, Unknown));
    }
}
