//! The keys and values of a group's rows, as `engine/store/FORMAT.md` describes them.

use std::ops::Range;

use logdrive_api::{DiskResult, GroupClock};
use logdrive_shard::GroupId;

use super::Rows;
use super::outline::Outline;
use crate::expiry::NEVER;
use crate::keyspace::Size;
use crate::object::{Kind, Object, Value};
use crate::order::order_of;
use crate::pack::{Damaged, Pack, Root};
use crate::record::{Content, Record};
use crate::slots::Ownership;
use crate::table::Table;

const SUMMARIES: u8 = 1;
const DATA: u8 = 2;

/// The sections of a generation.
pub(super) const HEADS: u8 = 0;
pub(super) const PARTS: u8 = 1;
const EXPIRIES: u8 = 2;
pub(super) const PAGES: u8 = 3;
pub(super) const DEAD_TREES: u8 = 4;

/// The tag, group, generation and section in front of a data row's key.
const PREFIX_BYTES: usize = 18;
/// The order and the length in front of a name.
const NAME_HEADER_BYTES: usize = 5;
/// A key of at least this length is named by its hash.
const LONG_KEY_BYTES: u8 = u8::MAX;

/// The flag of a summary that has a clock offset.
const IS_CORRECTED: u8 = 4;
/// The flag of a summary whose group has marks.
const HAS_MARKS: u8 = 8;

const KIND_MASK: u8 = 0x0f;
const HAS_EXPIRY: u8 = 0x10;
const HAS_KEY: u8 = 0x20;
const HAS_PARTS: u8 = 0x40;
const HAS_TREES: u8 = 0x80;

/// Takes a big-endian u64 off the front of a row.
pub(super) fn take_number(bytes: &mut &[u8]) -> Result<u64, Damaged> {
    let (number, rest) = bytes.split_first_chunk().ok_or(Damaged("a row is too short"))?;
    *bytes = rest;
    Ok(u64::from_be_bytes(*number))
}

/// What follows the prefix in the key of a data row.
pub(super) fn suffix(key: &[u8]) -> &[u8] {
    key.get(PREFIX_BYTES..).unwrap_or_default()
}

fn is_head_key(key: &[u8]) -> bool {
    // The last generation holds marks.
    matches!(key.first_chunk::<PREFIX_BYTES>(), Some([DATA, .., HEADS])) && key[9..17] != [u8::MAX; 8]
}

/// A key's *name* in rows. Names sort by the key's order, and none is a prefix of another.
pub(super) fn name_of(rows: &dyn Rows, key: &[u8]) -> Vec<u8> {
    with_name(rows, key, |header, rest| [header, rest].concat())
}

/// Passes `join` the two parts of a key's name.
fn with_name(rows: &dyn Rows, key: &[u8], join: impl FnOnce(&[u8], &[u8]) -> Vec<u8>) -> Vec<u8> {
    let [a, b, c, d] = order_of(key).to_be_bytes();
    match u8::try_from(key.len()) {
        Ok(len) if len < LONG_KEY_BYTES => join(&[a, b, c, d, len], key),
        _ => join(&[a, b, c, d, LONG_KEY_BYTES], &rows.hash(key)),
    }
}

/// A group's state apart from its keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) group: GroupId,
    /// Only rows of this generation count.
    pub(super) generation: u64,
    /// The two parts of its [`GroupClock`].
    pub(super) clock: u64,
    pub(super) clock_offset: u64,
    /// The number of keys and their size, including expired keys that are still stored.
    pub(super) keys: u64,
    pub(super) bytes: u64,
    /// No stored key expires after `clock` and before this.
    pub(super) next_expiry: u64,
    /// No stored key expired before this. [`NEVER`] if none has expired.
    pub(super) expired_from: u64,
    pub(super) is_typed: bool,
    /// Earlier generations or dropped trees may still have rows.
    pub(super) has_garbage: bool,
    pub(super) has_marks: bool,
    pub(super) ownership: Option<Ownership>,
}

impl Summary {
    pub(super) fn new(group: GroupId) -> Summary {
        Summary {
            group,
            generation: 0,
            clock: 0,
            clock_offset: 0,
            keys: 0,
            bytes: 0,
            next_expiry: NEVER,
            expired_from: NEVER,
            is_typed: false,
            has_garbage: false,
            has_marks: false,
            ownership: None,
        }
    }

    pub(super) fn key(group: GroupId) -> Vec<u8> {
        [&[SUMMARIES][..], &group.0.to_be_bytes()].concat()
    }

    /// The summaries of all groups.
    pub(super) fn all(rows: &dyn Rows) -> DiskResult<impl Iterator<Item = DiskResult<Summary>>> {
        Ok(rows.range(vec![SUMMARIES]..vec![SUMMARIES + 1])?.map(|row| {
            let (key, row) = row?;
            Summary::decode(GroupId(take_number(&mut &key[1..])?), &row)
        }))
    }

    pub(super) fn read(rows: &dyn Rows, group: GroupId) -> DiskResult<Summary> {
        rows.get(&Summary::key(group))?.map_or(Ok(Summary::new(group)), |row| Summary::decode(group, &row))
    }

    fn decode(group: GroupId, row: &[u8]) -> DiskResult<Summary> {
        let (flags, mut rest) = row.split_first().ok_or(Damaged("a summary is empty"))?;
        Ok(Summary {
            group,
            is_typed: flags & 1 != 0,
            has_garbage: flags & 2 != 0,
            has_marks: flags & HAS_MARKS != 0,
            generation: take_number(&mut rest)?,
            clock: take_number(&mut rest)?,
            keys: take_number(&mut rest)?,
            bytes: take_number(&mut rest)?,
            next_expiry: take_number(&mut rest)?,
            expired_from: take_number(&mut rest)?,
            clock_offset: if flags & IS_CORRECTED != 0 { take_number(&mut rest)? } else { 0 },
            ownership: match rest {
                [] => None,
                slots => Some(Ownership::decode(slots).ok_or(Damaged("a summary has invalid slots"))?),
            },
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(size_of::<Summary>());
        row.push(u8::from(self.is_typed) | u8::from(self.has_garbage) << 1);
        row[0] |= if self.has_marks { HAS_MARKS } else { 0 };
        for number in
            [self.generation, self.clock, self.keys, self.bytes, self.next_expiry, self.expired_from]
        {
            row.extend_from_slice(&number.to_be_bytes());
        }
        if self.clock_offset > 0 {
            row[0] |= IS_CORRECTED;
            row.extend_from_slice(&self.clock_offset.to_be_bytes());
        }
        row.extend(self.ownership.iter().flat_map(|slots| slots.encode()));
        row
    }

    pub(super) fn group_clock(&self) -> GroupClock {
        GroupClock::new(self.clock, self.clock_offset)
    }

    /// The group as a table without its keys.
    pub(super) fn empty_table(&self) -> Table {
        let mut table = Table::default();
        table.set_clock(self.group_clock());
        table.ownership = self.ownership;
        if self.is_typed {
            table.set_typed();
        }
        table
    }

    /// The reverse of [`Summary::empty_table`].
    pub(super) fn update_from(&mut self, table: &Table) {
        (self.clock, self.is_typed, self.ownership) = (table.clock(), table.is_typed(), table.ownership);
        self.clock_offset = table.group_clock().offset();
    }

    pub(super) fn head_key(&self, name: &[u8]) -> Vec<u8> {
        self.row_key(HEADS, name, &[])
    }

    /// The same for a key instead of its name.
    pub(super) fn head_key_of(&self, rows: &dyn Rows, key: &[u8]) -> Vec<u8> {
        with_name(rows, key, |header, rest| self.row_key(HEADS, header, rest))
    }

    pub(super) fn part_key(&self, name: &[u8], part: u64) -> Vec<u8> {
        self.row_key(PARTS, name, &part.to_be_bytes())
    }

    /// What the keys of a tree's pages begin with. A tree is known by its key's name and its number.
    pub(super) fn pages_prefix(&self, tree: &[u8]) -> Vec<u8> {
        self.row_key(PAGES, tree, &[])
    }

    pub(super) fn dead_tree_key(&self, tree: &[u8]) -> Vec<u8> {
        self.row_key(DEAD_TREES, tree, &[])
    }

    pub(super) fn expiry_key(&self, time: u64, name: &[u8]) -> Vec<u8> {
        self.row_key(EXPIRIES, &time.to_be_bytes(), name)
    }

    /// The rows of the marks from this hash on. They outlast FLUSHALL, so they are in a generation that is never reached.
    pub(super) fn marks_from(&self, hash: u64) -> Range<Vec<u8>> {
        Summary { generation: u64::MAX, ..*self }.section(HEADS, &hash.to_be_bytes())
    }

    /// The rows of a section whose suffix is at least `from`.
    pub(super) fn section(&self, section: u8, from: &[u8]) -> Range<Vec<u8>> {
        self.row_key(section, from, &[])..self.row_key(section + 1, &[], &[])
    }

    /// All rows of these generations.
    pub(super) fn generations(&self, generations: Range<u64>) -> Range<Vec<u8>> {
        let start = |generation| Summary { generation, ..*self }.head_key(&[]);
        start(generations.start)..start(generations.end)
    }

    fn row_key(&self, section: u8, first: &[u8], second: &[u8]) -> Vec<u8> {
        let mut key = Vec::with_capacity(PREFIX_BYTES + first.len() + second.len());
        key.push(DATA);
        key.extend_from_slice(&self.group.0.to_be_bytes());
        key.extend_from_slice(&self.generation.to_be_bytes());
        key.push(section);
        key.extend_from_slice(first);
        key.extend_from_slice(second);
        key
    }
}

/// The main row of a key.
pub(super) struct Head<'a> {
    pub(super) key: &'a [u8],
    pub(super) end: u64,
    /// `None` for a string.
    pub(super) kind: Option<Kind>,
    pub(super) changed: u64,
    /// The id of the first part of a chain, or 0.
    pub(super) first_part: u64,
    part_bytes: u64,
    /// The roots of the value's [packs](Value::packs), if they are stored as trees.
    pub(super) trees: Vec<Root>,
    pub(super) inline: &'a [u8],
}

impl<'a> Head<'a> {
    pub(super) fn new(record: &'a Record, first_part: u64, trees: Vec<Root>) -> Head<'a> {
        let (kind, changed, part_bytes, inline) = match record.content() {
            Content::String(value) => (None, 0, 0, value),
            Content::Object(object) if !trees.is_empty() => {
                (Some(object.value.kind()), object.changed, 0, &[][..])
            }
            Content::Object(Object { value, changed, .. }) => {
                let inline = value.pack().piece(0).filter(|_| first_part == 0).unwrap_or_default();
                (Some(value.kind()), *changed, (value.pack().bytes() - inline.len()) as u64, inline)
            }
        };
        Head { key: record.key(), end: record.end(), kind, changed, first_part, part_bytes, trees, inline }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(self.inline.len() + 17);
        row.push(self.kind.map_or(0, |kind| kind as u8));
        let mut put = |is_present: bool, flag: u8, number: u64, bytes: &[u8]| {
            if is_present {
                row[0] |= flag;
                row.extend_from_slice(&number.to_be_bytes());
                row.extend_from_slice(bytes);
            }
        };
        put(self.end != NEVER, HAS_EXPIRY, self.end, &[]);
        put(self.kind.is_some(), 0, self.changed, &[]);
        put(self.first_part != 0, HAS_PARTS, self.first_part, &self.part_bytes.to_be_bytes());
        for Root { bytes, ids, height, links } in &self.trees {
            [*bytes, ids.start, ids.end, u64::from(*height)]
                .into_iter()
                .for_each(|number| put(true, 0, number, &[]));
            put(true, HAS_TREES, links.len() as u64, links);
        }
        put(self.key.len() >= LONG_KEY_BYTES.into(), HAS_KEY, self.key.len() as u64, self.key);
        row.extend_from_slice(self.inline);
        row
    }

    pub(super) fn decode(name: &'a [u8], row: &'a [u8]) -> Result<Head<'a>, Damaged> {
        let (flags, mut rest) = row.split_first().ok_or(Damaged("the row of a key is empty"))?;
        let kind = match flags & KIND_MASK {
            0 => None,
            number => Some(Kind::numbered(number.into()).ok_or(Damaged("a key has an unknown type"))?),
        };
        let mut field = |flag, default| if flags & flag != 0 { take_number(&mut rest) } else { Ok(default) };
        let (end, changed) = (field(HAS_EXPIRY, NEVER)?, field(KIND_MASK, 0)?);
        let (first_part, part_bytes) = (field(HAS_PARTS, 0)?, field(HAS_PARTS, 0)?);
        let count = if flags & HAS_TREES == 0 { 0 } else { 1 + usize::from(kind == Some(Kind::Sorted)) };
        let trees = (0..count).map(|_| take_root(&mut rest)).collect::<Result<_, _>>()?;
        let halves = match if flags & HAS_KEY != 0 { take_number(&mut rest)? } else { 0 } {
            0 => name.get(NAME_HEADER_BYTES..).map(|key| (key, rest)),
            len => rest.split_at_checked(len as usize),
        };
        let (key, inline) = halves.ok_or(Damaged("a key is truncated"))?;
        Ok(Head { key, end, kind, changed, first_part, part_bytes, trees, inline })
    }

    /// The expiry time and the value in the row of a string whose name holds its key.
    fn split_string(row: &[u8]) -> Option<(u64, &[u8])> {
        match row.split_first()? {
            (0, value) => Some((NEVER, value)),
            (&HAS_EXPIRY, mut rest) => Some((take_number(&mut rest).ok()?, rest)),
            _ => None,
        }
    }

    /// The row of such a string, up to its value.
    pub(super) fn string_prefix(end: u64) -> Vec<u8> {
        if end == NEVER { vec![0] } else { [&[HAS_EXPIRY][..], &end.to_be_bytes()].concat() }
    }

    /// The size of the key and its value.
    pub(super) fn bytes(&self) -> u64 {
        self.trees.iter().map(|root| root.bytes).fold(self.untreed_bytes(), u64::saturating_add)
    }

    /// What [`Head::record`] reads.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.untreed_bytes() + self.trees.iter().map(|root| root.links.len() as u64).sum::<u64>()
    }

    fn untreed_bytes(&self) -> u64 {
        self.part_bytes.saturating_add((self.key.len() + self.inline.len()) as u64)
    }

    pub(super) fn size(&self) -> Size {
        let bytes = self.trees.first().map_or(self.part_bytes + self.inline.len() as u64, |root| root.bytes);
        if self.kind.is_some() {
            Size { string: 0, collection: bytes }
        } else {
            Size { string: bytes, collection: 0 }
        }
    }

    /// Follows the chain of parts, which `read` returns by id, and passes each one's id and items to `visit`.
    pub(super) fn walk_parts(
        &self,
        mut read: impl FnMut(u64) -> DiskResult<Option<Vec<u8>>>,
        mut visit: impl FnMut(u64, &[u8]) -> Result<(), Damaged>,
    ) -> DiskResult<()> {
        let (mut part, mut bytes) = (self.first_part, 0);
        // The size ends the walk even if the chain has a cycle.
        while bytes < self.part_bytes {
            let row = read(part)?.ok_or(Damaged("a part of a collection is missing"))?;
            let mut items = &row[..];
            let next = take_number(&mut items)?;
            visit(part, items)?;
            (part, bytes) = (next, bytes + items.len().max(1) as u64);
        }
        if (part, bytes) != (0, self.part_bytes) {
            return Err(Damaged("a collection has the wrong size").into());
        }
        Ok(())
    }

    /// The key with its value, and the ids of the parts in its chain. The pages of trees are not read yet.
    pub(super) fn record(
        &self,
        summary: &Summary,
        name: &[u8],
        read: impl FnMut(u64) -> DiskResult<Option<Vec<u8>>>,
    ) -> DiskResult<(Record, Vec<u64>)> {
        const INVALID: Damaged = Damaged("a collection has an invalid item");
        let (order, mut pack, mut parts) = (order_of(self.key), Pack::default(), Vec::new());
        let Some(kind) = self.kind else {
            return Ok((Record::new(self.key, self.inline, self.end, 0, order), parts));
        };
        if self.first_part == 0 && self.trees.is_empty() {
            pack.push_piece(self.inline, kind.name_bytes_min()).ok_or(INVALID)?;
        }
        self.walk_parts(read, |part, items| {
            parts.push(part);
            pack.push_piece(items, kind.name_bytes_min()).ok_or(INVALID)
        })?;
        let open = |number: u8, kind: Kind| {
            let prefix = summary.pages_prefix(&[name, &[number]].concat());
            self.trees
                .get(usize::from(number))
                .map(|root| root.open(prefix, kind.name_bytes_min()).ok_or(INVALID))
        };
        let value =
            Value::from_packs(kind, open(0, kind).unwrap_or(Ok(pack))?, open(1, Kind::Hash).transpose()?);
        let object = Object { key: self.key.into(), end: self.end, changed: self.changed, value };
        Ok((Record::with_object(object, 0, order), parts))
    }
}

fn take_root(row: &mut &[u8]) -> Result<Root, Damaged> {
    let (bytes, ids, height) = (take_number(row)?, take_number(row)?..take_number(row)?, take_number(row)?);
    let len = take_number(row)? as usize;
    let root = row.split_off(..len).zip(u8::try_from(height).ok());
    let (links, height) = root.ok_or(Damaged("the root of a collection is invalid"))?;
    Ok(Root { bytes, ids, height, links: links.to_vec() })
}

impl Outline {
    /// Whether a row with this key may have an outline.
    pub fn applies_to(key: &[u8]) -> bool {
        is_head_key(key)
    }

    /// The outline of such a row. Collections have none, and neither have keys that are named by their hash.
    pub fn of(row: &[u8]) -> Option<Outline> {
        Head::split_string(row).map(|(end, value)| Outline { end, value_bytes: value.len() })
    }
}
