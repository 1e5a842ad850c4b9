//! A sequence of items, packed into copy-on-write parts.
//!
//! Hashes, sets, lists, sorted sets and streams are built on it. An item is two byte strings, a name and a value:
//!
//! ```text
//! name length (varint), value length (varint), name, value
//! ```
//!
//! A part holds a few kibibytes of items back to back. A million short items therefore need little more
//! memory than their bytes, and freeing them takes a few thousand steps. A clone shares all parts, at a few
//! bytes each, and a write copies only the part that it touches. This lets a view keep a large collection
//! frozen while the live one changes.
//!
//! The parts of a collection on disk are [`pages`], which are read as commands reach them.
//!
//! An entry below feature level 6 can search names that are not in order. What it finds depends on where the parts end, and even on
//! where their `VecDeque` wraps around. So both must stay as in 5fc7dd0; `released_tests` checks that.

mod blocks;
mod builder;
mod counted;
mod equal;
mod memory;
mod pages;
mod part;
mod parts;
mod source;
mod walks;

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

pub(super) use self::blocks::Sweeper;
pub(super) use self::builder::PackBuilder;
pub(super) use self::memory::RELOCATED_BYTES_MAX;
pub(super) use self::pages::{Root, Walk, page_key};
use self::part::Part;
use self::parts::Parts;
pub use self::source::with_load_limit;
pub(super) use self::source::{Damaged, reading_from, unless_read_fails};
pub(super) use self::walks::put_item;

/// A part that grows beyond this is split, unless it is a single item.
pub(super) const PART_BYTES_MAX: usize = 2 << 10;

/// A part that shrinks below this merges with a neighbour that has room.
const PART_BYTES_MIN: usize = PART_BYTES_MAX / 4;

/// The approximate memory overhead per part.
const PART_OVERHEAD_BYTES: usize = 80;

/// One item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Item<'a> {
    pub(super) name: &'a [u8],
    pub(super) value: &'a [u8],
}

/// A sequence of items. The caller maintains their order.
#[derive(Clone, Debug, Default)]
pub(super) struct Pack {
    /// Invariant: none is empty.
    parts: Parts,
    len: usize,
    bytes: usize,
}

/// Where an item is, or would be.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    part: usize,
    /// Bytes before it in its part.
    at: usize,
    /// Items before it in its part.
    nth: usize,
    /// Bytes of the item there; 0 at the end of a part.
    len: usize,
}

impl Pack {
    /// The number of items.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The packed size of all items, which is independent of their history.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The approximate memory used.
    pub(super) fn footprint(&self) -> usize {
        self.bytes + self.parts.len() * PART_OVERHEAD_BYTES
    }

    /// The packed items in pieces. Their concatenation does not depend on the part boundaries.
    pub(super) fn pieces(&self) -> impl Iterator<Item = &[u8]> {
        self.parts.iter().map(|part| &part.items[..])
    }

    /// The number of [`Pack::pieces`].
    pub(super) fn piece_count(&self) -> usize {
        self.parts.len()
    }

    /// Piece `n` of [`Pack::pieces`].
    pub(super) fn piece(&self, n: usize) -> Option<&[u8]> {
        self.parts.get(n).map(|part| &part.items[..])
    }

    /// Appends one of the [`Pack::pieces`] as a part of its own. `None` unless it consists of items whose names are long enough.
    pub(super) fn push_piece(&mut self, piece: &[u8], name_bytes_min: usize) -> Option<()> {
        let part = Part::checked(piece.to_vec(), name_bytes_min)?;
        self.len += part.count as usize;
        self.bytes += piece.len();
        self.parts.push(part);
        Some(())
    }

    /// For each piece, its position in an earlier clone if it is known to be unchanged since. The positions ascend.
    pub(super) fn shared_with(&self, earlier: &Pack) -> Vec<Option<usize>> {
        let mut candidates = earlier.parts.iter().enumerate();
        let origin = |part: &Part| match Arc::strong_count(&part.items) {
            1 => None,
            _ => candidates.find(|(_, old)| Arc::ptr_eq(&old.items, &part.items)).map(|(at, _)| at),
        };
        self.parts.iter().map(origin).collect()
    }

    /// Finds the first item for which `order` is not `Less`, and whether it is `Equal`. The items must be
    /// sorted accordingly.
    pub(super) fn search(&self, order: impl Fn(&[u8]) -> Ordering) -> (Place, bool) {
        let after = self.parts.partition_point(|name| order(name) != Ordering::Greater);
        let index = after.saturating_sub(1);
        let mut place = Place { part: index, at: 0, nth: 0, len: 0 };
        let Some(part) = self.parts.get(index) else { return (place, false) };
        while place.at < part.items.len() {
            let (item, len) = read(&part.items[place.at..]);
            place.len = len;
            match order(item.name) {
                Ordering::Less => {
                    place.at += len;
                    place.nth += 1;
                }
                found => return (place, found == Ordering::Equal),
            }
        }
        place.len = 0;
        (place, false)
    }

    /// How many items come before a place.
    pub(super) fn position(&self, place: Place) -> usize {
        self.parts.items_before(place.part, self.len) + place.nth
    }

    /// The place of the item at `position`, or the end if that is out of range.
    pub(super) fn place(&self, position: usize) -> Place {
        let Some(last) = self.parts.len().checked_sub(1) else {
            return Place { part: 0, at: 0, nth: 0, len: 0 };
        };
        let (part, nth) = if position >= self.len {
            (last, self.parts[last].count as usize)
        } else {
            self.parts.locate(position, self.len)
        };
        let items = &self.parts[part].items;
        let mut place = Place { part, at: 0, nth, len: 0 };
        for _ in 0..nth {
            place.at += read(&items[place.at..]).1;
        }
        place.len = if place.at < items.len() { read(&items[place.at..]).1 } else { 0 };
        place
    }

    /// The item at a place; `None` at the end of a part.
    pub(super) fn item(&self, place: Place) -> Option<Item<'_>> {
        let part = self.parts.get(place.part).filter(|_| place.len > 0)?;
        Some(read(&part.items[place.at..]).0)
    }

    /// The item at `position`.
    pub(super) fn get(&self, position: usize) -> Option<Item<'_>> {
        if position < self.len { self.item(self.place(position)) } else { None }
    }

    /// All items.
    pub(super) fn iter(&self) -> Items<'_> {
        self.iter_from(0)
    }

    /// The items from `position` onwards.
    pub(super) fn iter_from(&self, position: usize) -> Items<'_> {
        self.iter_at(self.place(position))
    }

    /// The items from `place` onwards.
    pub(super) fn iter_at(&self, place: Place) -> Items<'_> {
        let rest = self.parts.get(place.part).map_or(&[][..], |part| &part.items[place.at..]);
        Items { pack: self, part: place.part, rest }
    }

    /// Appends an item. Its name is given in two pieces.
    pub(super) fn push_back(&mut self, name: [&[u8]; 2], value: &[u8]) {
        self.insert(self.end(), name, value);
    }

    /// The place after the last item.
    pub(super) fn end(&self) -> Place {
        let part = self.parts.len().saturating_sub(1);
        let (at, nth) = self.parts.get(part).map_or((0, 0), |part| (part.items.len(), part.count as usize));
        Place { part, at, nth, len: 0 }
    }

    /// Inserts an item before the one at `place`.
    pub(super) fn insert(&mut self, place: Place, name: [&[u8]; 2], value: &[u8]) {
        let (header, header_len) = header(name[0].len() + name[1].len(), value.len());
        let pieces = [&header[..header_len], name[0], name[1], value];
        let added: usize = pieces.iter().map(|piece| piece.len()).sum();
        self.len += 1;
        self.bytes += added;
        self.parts.adapt_to(self.bytes);
        let has_room =
            |part: Option<&Part>| part.is_some_and(|part| part.items.len() + added <= PART_BYTES_MAX);
        let here = self.parts.get(place.part);
        let here_len = here.map_or(0, |part| part.items.len());
        let Place { part, at, .. } = place;
        // At the edge of a full part, use a neighbour or a new part. Pushing at one end then fills parts
        // completely.
        let (part, at) = match (at == 0, at == here_len) {
            _ if has_room(here) => (part, at),
            (true, _) if part > 0 && has_room(self.parts.get(part - 1)) => {
                (part - 1, self.parts[part - 1].items.len())
            }
            (_, true) if has_room(self.parts.get(part + 1)) => (part + 1, 0),
            (true, _) | (_, true) => {
                let part = if at == 0 { part } else { part + 1 };
                let mut items = Vec::new();
                splice(&mut items, 0, 0, &pieces);
                return self.parts.insert(part, Part { items: Arc::new(items), count: 1 });
            }
            _ => (part, at),
        };
        let is_too_large = self.parts.update(part, |target| {
            splice(unshared(&mut target.items), at, 0, &pieces);
            target.count += 1;
            is_too_large(target)
        });
        if is_too_large {
            self.split(part);
        }
    }

    /// Replaces the item at `place`. This must preserve the order.
    pub(super) fn replace(&mut self, place: Place, name: [&[u8]; 2], value: &[u8]) {
        let (header, header_len) = header(name[0].len() + name[1].len(), value.len());
        let pieces = [&header[..header_len], name[0], name[1], value];
        let added: usize = pieces.iter().map(|piece| piece.len()).sum();
        self.bytes = self.bytes - place.len + added;
        self.parts.adapt_to(self.bytes);
        let is_too_large = self.parts.update(place.part, |part| {
            splice(unshared(&mut part.items), place.at, place.len, &pieces);
            is_too_large(part)
        });
        if is_too_large {
            self.split(place.part);
        }
    }

    /// Removes the item at a place.
    pub(super) fn remove(&mut self, place: Place) {
        self.cut(place.part, place.at..place.at + place.len, 1);
        self.join(place.part);
    }

    /// Removes the items at these positions.
    pub(super) fn remove_range(&mut self, positions: Range<usize>) {
        let mut left = positions.end.min(self.len).saturating_sub(positions.start);
        let Place { mut part, mut at, mut nth, .. } = self.place(positions.start);
        while left > 0 {
            if at == 0
                && let Some((items, bytes)) = self.parts.remove_run(part, left)
            {
                (self.len, self.bytes, left) = (self.len - items, self.bytes - bytes, left - items);
                continue;
            }
            let Part { items, count } = &self.parts[part];
            let there = *count as usize - nth;
            let taken = there.min(left);
            let end = if taken == there {
                items.len()
            } else {
                (0..taken).fold(at, |end, _| end + read(&items[end..]).1)
            };
            left -= taken;
            let parts = self.parts.len();
            self.cut(part, at..end, taken);
            // If the part was removed, the next one now has its index.
            part += usize::from(self.parts.len() == parts);
            (at, nth) = (0, 0);
        }
        self.join(part.saturating_sub(1));
        self.join(part);
    }

    fn cut(&mut self, part: usize, bytes: Range<usize>, items: usize) {
        self.len -= items;
        self.bytes -= bytes.len();
        if self.parts[part].count as usize == items {
            return self.parts.remove(part);
        }
        self.parts.update(part, |here| {
            here.count -= items as u32;
            splice(unshared(&mut here.items), bytes.start, bytes.len(), &[]);
        });
    }

    /// Splits a part at the item nearest its middle.
    fn split(&mut self, index: usize) {
        let behind = self.parts.update(index, |part| {
            let (mut at, mut nth) = (0, 0);
            while nth + 1 < part.count {
                let next = at + read(&part.items[at..]).1;
                if nth > 0 && next > part.items.len() / 2 {
                    break;
                }
                (at, nth) = (next, nth + 1);
            }
            // Blocks of one size can take each other's place. Halves that grew step by step would leave sparse pages of each size.
            let half = |items| Arc::new(copy_with_capacity(items, PART_BYTES_MAX));
            let behind = Part { items: half(&part.items[at..]), count: part.count - nth };
            *part = Part { items: half(&part.items[..at]), count: nth };
            behind
        });
        self.parts.insert(index + 1, behind);
        // A long item may leave either half too large.
        for half in [index + 1, index] {
            if is_too_large(&self.parts[half]) {
                self.split(half);
            }
        }
    }

    /// Merges a short part with a neighbour that has room.
    fn join(&mut self, index: usize) {
        let len = |index: usize| self.parts.get(index).map(|part| part.items.len());
        let Some(here) = len(index).filter(|len| *len < PART_BYTES_MIN) else { return };
        let fits = |other: Option<usize>| other.is_some_and(|other| here + other <= PART_BYTES_MAX / 2);
        let first = match index.checked_sub(1) {
            Some(before) if fits(len(before)) => before,
            _ if fits(len(index + 1)) => index,
            _ => return,
        };
        self.merge_with_next(first);
    }

    fn merge_with_next(&mut self, first: usize) {
        let behind = self.parts[first + 1].clone();
        self.parts.remove(first + 1);
        self.parts.update(first, |part| {
            unshared(&mut part.items).extend_from_slice(&behind.items);
            part.count += behind.count;
        });
    }
}

impl Part {
    /// `None` unless the bytes are items whose names are long enough.
    fn checked(items: Vec<u8>, name_bytes_min: usize) -> Option<Part> {
        let (mut rest, mut count) = (&items[..], 0);
        while count == 0 || !rest.is_empty() {
            match unpack(rest) {
                Unpacked::Item(item, len) if item.name.len() >= name_bytes_min => rest = &rest[len..],
                _ => return None,
            }
            count += 1;
        }
        Some(Part { items: Arc::new(items), count })
    }

    fn first_name(&self) -> &[u8] {
        read(&self.items).0.name
    }
}

/// A part's items for writing. A copy has the size of the original, whose block the next copy can then reuse.
#[inline]
fn unshared(items: &mut Arc<Vec<u8>>) -> &mut Vec<u8> {
    if Arc::strong_count(items) > 1 {
        *items = Arc::new(copy_with_capacity(items, items.capacity().min(PART_BYTES_MAX)));
    }
    Arc::make_mut(items)
}

fn copy_with_capacity(items: &[u8], capacity: usize) -> Vec<u8> {
    let mut copy = Vec::with_capacity(capacity.max(items.len()));
    copy.extend_from_slice(items);
    copy
}

fn is_too_large(part: &Part) -> bool {
    part.items.len() > PART_BYTES_MAX && part.count > 1
}

/// An iterator over items.
#[derive(Clone)]
pub(super) struct Items<'a> {
    pack: &'a Pack,
    part: usize,
    /// The items that are left in that part.
    rest: &'a [u8],
}

impl<'a> Iterator for Items<'a> {
    type Item = Item<'a>;

    #[inline]
    fn next(&mut self) -> Option<Item<'a>> {
        if self.rest.is_empty() {
            self.rest = &self.pack.parts.get(self.part + 1)?.items;
            self.part += 1;
        }
        let (item, len) = read(self.rest);
        self.rest = &self.rest[len..];
        Some(item)
    }
}

/// The first packed item and its encoded length.
#[inline]
fn read(bytes: &[u8]) -> (Item<'_>, usize) {
    let (name_len, value_len, start) = match *bytes {
        [name @ ..0x80, value @ ..0x80, ..] => (usize::from(name), usize::from(value), 2),
        _ => lengths(bytes).expect("items were packed here"),
    };
    let (name_end, end) = (start + name_len, start + name_len + value_len);
    (Item { name: &bytes[start..name_end], value: &bytes[name_end..end] }, end)
}

/// An item's name length, value length and data offset, or `None` if its header is invalid or incomplete.
fn lengths(bytes: &[u8]) -> Option<(usize, usize, usize)> {
    let (name, first) = varint(bytes)?;
    let (value, second) = varint(&bytes[first..])?;
    Some((name, value, first + second))
}

/// Decodes a canonical varint of up to 28 bits, and returns its value and length.
fn varint(bytes: &[u8]) -> Option<(usize, usize)> {
    let mut number = 0;
    for (n, byte) in bytes.iter().take(4).enumerate() {
        number |= usize::from(byte & 0x7f) << (7 * n);
        if byte & 0x80 == 0 {
            return (n == 0 || *byte != 0).then_some((number, n + 1));
        }
    }
    None
}

/// The result of decoding an item from untrusted bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unpacked<'a> {
    /// An item, and its length.
    Item(Item<'a>, usize),
    /// More bytes are needed.
    Incomplete,
    /// The bytes are invalid.
    Malformed,
}

/// Decodes an item from a snapshot, which may be damaged.
pub(super) fn unpack(bytes: &[u8]) -> Unpacked<'_> {
    let Some((name_len, value_len, start)) = lengths(bytes) else {
        // Two lengths have at most eight bytes.
        return if bytes.len() < 8 { Unpacked::Incomplete } else { Unpacked::Malformed };
    };
    let end = start + name_len + value_len;
    match bytes.get(start..end) {
        Some(both) => {
            let (name, value) = both.split_at(name_len);
            Unpacked::Item(Item { name, value }, end)
        }
        None => Unpacked::Incomplete,
    }
}

/// The packed size of an item.
pub(super) fn packed_len(name_len: usize, value_len: usize) -> usize {
    header(name_len, value_len).1 + name_len + value_len
}

/// Encodes an item's lengths.
#[inline]
fn header(name_len: usize, value_len: usize) -> ([u8; 8], usize) {
    let (mut header, mut at) = ([0; 8], 0);
    for mut left in [name_len, value_len] {
        assert!(left < 1 << 28, "an item has at most 2^28 bytes: no payload of the log is longer");
        while left >= 0x80 {
            header[at] = left as u8 | 0x80;
            left >>= 7;
            at += 1;
        }
        header[at] = left as u8;
        at += 1;
    }
    (header, at)
}

/// Replaces `removed` bytes at `at` with `pieces`.
fn splice(bytes: &mut Vec<u8>, at: usize, removed: usize, pieces: &[&[u8]]) {
    let added: usize = pieces.iter().map(|piece| piece.len()).sum();
    let (len, tail) = (bytes.len(), at + removed);
    if added > removed {
        let grown = len + added - removed;
        if grown > bytes.capacity() {
            // Reserve an extra eighth: small values stay small, and large ones are not moved on every write.
            let ceiling = if grown <= PART_BYTES_MAX { PART_BYTES_MAX } else { usize::MAX };
            bytes.reserve_exact((grown + grown / 8).min(ceiling) - len);
        }
        bytes.resize(grown, 0);
    }
    bytes.copy_within(tail..len, at + added);
    bytes.truncate(len - removed + added);
    let mut at = at;
    for piece in pieces {
        bytes[at..at + piece.len()].copy_from_slice(piece);
        at += piece.len();
    }
    if bytes.capacity() > PART_BYTES_MAX + 2 * bytes.len() {
        // A long item shrank or was removed.
        bytes.shrink_to_fit();
    }
}

#[cfg(test)]
#[path = "pack_tests.rs"]
mod tests;
