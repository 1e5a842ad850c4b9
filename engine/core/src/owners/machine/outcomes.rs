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

use std::collections::BTreeMap;

use logdrive_shard::LogIndex;
use logdrive_shard::bytes::Reader;

use super::carried::Carried;
use crate::api::{ApplyEntry, Replies};

/// The most bytes for one group. They must fit in the session table's part of a snapshot.
const GROUP_BYTES_MAX: u64 = 8 << 20;
/// Above this many bytes on a core, a group keeps only its share.
const CORE_BYTES_MAX: u64 = 128 << 20;
/// An item's size in memory, in addition to its reply.
const ITEM_BYTES: u64 = 64;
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
    /// This many consecutive entries.
    Skipped(u64),
    Reply(Box<[u8]>),
    Carried(Box<Carried>),
}

impl Item {
    fn bytes(&self) -> u64 {
        ITEM_BYTES
            + match self {
                Item::Skipped(_) => 0,
                Item::Reply(bytes) => bytes.len() as u64,
                Item::Carried(carried) => carried.bytes.len() as u64,
            }
    }

    /// Its last index, if it begins at `first`.
    fn last(&self, first: u64) -> u64 {
        if let Item::Skipped(count) = self { first.saturating_add(count - 1) } else { first }
    }
}

/// The outcomes of one group.
#[derive(Debug, Default)]
pub(crate) struct GroupOutcomes {
    /// A later entry without an item has executed.
    known_after: u64,
    /// By first index.
    items: BTreeMap<u64, Item>,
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
        self.items.is_empty()
    }

    /// Notes an entry with its reply, or as skipped. Entries that are applied again have the same outcome.
    pub(crate) fn note(&mut self, index: u64, reply: Option<&[u8]>) {
        match (self.items.range_mut(..=index).next_back(), reply) {
            (Some((&first, item)), _) if item.last(first) >= index => {}
            (Some((&first, Item::Skipped(count))), None) if first + *count == index => *count += 1,
            _ => self.insert(index, reply.map_or(Item::Skipped(1), |reply| Item::Reply(reply.into()))),
        }
    }

    fn insert(&mut self, index: u64, item: Item) {
        self.bytes += item.bytes();
        self.bytes -= self.items.insert(index, item).map_or(0, |replaced| replaced.bytes());
    }

    fn drop_oldest(&mut self) {
        if let Some((first, item)) = self.items.pop_first() {
            (self.known_after, self.bytes) =
                (self.known_after.max(item.last(first)), self.bytes - item.bytes());
        }
    }

    /// Appends what is known of the entries after `index`, unless that is too much.
    pub(crate) fn encode(&self, mut index: u64, out: &mut Vec<u8>) {
        if let Some((&first, item)) = self.items.last_key_value().filter(|_| self.bytes > GROUP_BYTES_MAX) {
            index = index.max(item.last(first));
        }
        out.extend_from_slice(&self.known_after.max(index).to_le_bytes());
        for (&first, item) in self.items.iter().filter(|(first, item)| item.last(**first) > index) {
            let (length, reply) = match item {
                Item::Skipped(count) => (count | SKIPPED, &[][..]),
                Item::Reply(reply) => (reply.len() as u64, &reply[..]),
                Item::Carried(carried) => (carried.bytes.len() as u64 | CARRIED, &carried.bytes[..]),
            };
            out.extend_from_slice([first, length].map(u64::to_le_bytes).as_flattened());
            out.extend_from_slice(reply);
        }
    }

    /// Adds encoded outcomes. `None` if they are malformed.
    pub(crate) fn extend(&mut self, bytes: &[u8]) -> Option<()> {
        let mut reader = Reader::new(bytes);
        self.known_after = self.known_after.max(reader.u64()?);
        while reader.left() > 0 {
            let first = reader.u64().filter(|first| *first < SKIPPED)?;
            let item = match reader.u64()? {
                count if count > SKIPPED => Item::Skipped(count - SKIPPED),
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
            while group.bytes > bytes_max && group.items.len() > 1 {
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
        let item = self.groups.get(&slot).and_then(|group| group.items.range(..=index).next_back());
        match item.filter(|(first, item)| item.last(**first) >= index) {
            Some((_, Item::Skipped(_))) => Outcome::Skipped,
            Some((_, Item::Reply(reply))) => Outcome::Executed(Some(reply)),
            None if index > self.known_after(slot) => Outcome::Executed(None),
            Some((_, Item::Carried(_))) | None => Outcome::Unknown,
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
            while group.items.first_key_value().is_some_and(|(&first, item)| item.last(first) <= index) {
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
