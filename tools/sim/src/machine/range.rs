//! A range of integer keys that can be split and merged. It replies like the key-value machine, so one linearizability check serves both.

use std::ops::Range;

use logdrive::api::{self, ApplyEntry, BadSnapshot, GroupState, exactly};
use logdrive::kv::Reply;
use logdrive::kv::slots::SLOTS;
use logdrive_shard::GroupId;

/// The keys of a group that has no parent.
pub(crate) const KEYS: usize = 16;

/// If the machine is the key-value one, each key stands for this many hash slots.
pub(crate) const SLOTS_PER_KEY: u16 = SLOTS / KEYS as u16;

/// A read, with room for an attempt number, whose reply has a bit for each key that the group owns.
pub(crate) const OWNED_KEYS_QUERY: [u8; 9] = [KEYS as u8; 9];

const SET: u8 = 0;

const INCREMENT: u8 = 1;

const DELETE: u8 = 2;

/// A key in a snapshot is a tag and a number.
const KEY_BYTES: usize = 9;

pub(super) const STATE_BYTES: usize = KEYS * KEY_BYTES;

/// A key as the catalog and the range client see it. It is also the argument of a split at that key.
pub(crate) fn ordered_name(key: u32) -> [u8; 2] {
    [key as u8, b'.']
}

/// Appends a command or query: the key, then for a command its kind and operand.
pub(crate) fn encode(key: u32, action: KeyAction, out: &mut Vec<u8>) {
    out.push(key as u8);
    let (kind, operand) = match action {
        KeyAction::Set(value) => (SET, value as i64),
        KeyAction::Increment(by) => (INCREMENT, by),
        KeyAction::Delete => (DELETE, 0),
        KeyAction::Get => return,
    };
    out.push(kind);
    out.extend_from_slice(&operand.to_le_bytes());
}

/// Runs a command on its key's value, and returns the new one.
pub(super) fn execute(before: Option<i64>, command: &[u8], reply: &mut Vec<u8>) -> Option<i64> {
    let [_, kind, operand @ ..] = *command.first_chunk::<10>().expect("`encode` wrote it");
    let operand = i64::from_le_bytes(operand);
    let sum = before.unwrap_or(0) + operand;
    let (after, answer) = match kind {
        SET => (Some(operand), Reply::Ok),
        INCREMENT => (Some(sum), Reply::Integer(sum)),
        _ => (None, Reply::Integer(before.is_some().into())),
    };
    answer.encode(reply);
    after
}

/// Answers the query for a key that has this value.
pub(super) fn reply_with(value: Option<i64>, reply: &mut Vec<u8>) {
    match value {
        Some(value) => Reply::Value(value.to_string().as_bytes()).encode(reply),
        None => Reply::Nil.encode(reply),
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Key {
    #[default]
    Unset,
    Value(i64),
    MovedTo(GroupId),
    /// The group has never had this key.
    Foreign,
}

impl Key {
    fn value(self) -> Option<i64> {
        if let Key::Value(value) = self { Some(value) } else { None }
    }

    fn is_owned(self) -> bool {
        matches!(self, Key::Unset | Key::Value(_))
    }
}

/// The state of one group: its keys, and the bounds that follow from them.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyRange([Key; KEYS], api::KeyRange);

impl KeyRange {
    fn of(keys: [Key; KEYS]) -> KeyRange {
        let mut range = KeyRange(keys, api::KeyRange::default());
        let owned = range.owned();
        if owned.start > 0 {
            range.1 = range.1.upper_part(&ordered_name(owned.start as u32));
        }
        if let Some(&above) = keys.get(owned.end) {
            let next = if let Key::MovedTo(next) = above { next } else { GroupId(0) };
            range.1.split(next, &ordered_name(owned.end as u32));
        }
        range
    }

    fn owned(&self) -> Range<usize> {
        let start = self.0.iter().take_while(|key| !key.is_owned()).count();
        start..start + self.0.iter().filter(|key| key.is_owned()).count()
    }
}

/// Whether a split gives the keys of a lost neighbour to an empty child.
fn is_reclaim(argument: &[u8]) -> bool {
    argument.len() > api::KeyRange::BOUND_BYTES_MAX
}

impl GroupState for KeyRange {
    const SPLITS: bool = true;
    const MERGES: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        let key = &mut self.0[usize::from(entry.payload[0])];
        *key = execute(key.value(), entry.payload, reply).map_or(Key::Unset, Key::Value);
    }

    fn query(&self, request: &[u8], reply: &mut Vec<u8>) {
        let owned = || self.0.iter().rev().fold(0_u16, |bits, key| bits << 1 | u16::from(key.is_owned()));
        match self.0.get(usize::from(request[0])) {
            Some(key) => reply_with(key.value(), reply),
            None => reply.extend_from_slice(&owned().to_le_bytes()),
        }
    }

    fn save(&self, out: &mut Vec<u8>) {
        for key in self.0 {
            let (tag, number) = match key {
                Key::Unset => (0, 0),
                Key::Value(value) => (1, value as u64),
                Key::MovedTo(group) => (2, group.0),
                Key::Foreign => (3, 0),
            };
            out.push(tag);
            out.extend_from_slice(&number.to_le_bytes());
        }
    }

    fn load(bytes: &[u8]) -> Result<KeyRange, BadSnapshot> {
        let bytes: [u8; STATE_BYTES] = exactly(bytes)?;
        let (keys, _) = bytes.as_chunks::<KEY_BYTES>();
        Ok(KeyRange::of(std::array::from_fn(|at| match keys[at] {
            [0, ..] => Key::Unset,
            [1, value @ ..] => Key::Value(i64::from_le_bytes(value)),
            [2, group @ ..] => Key::MovedTo(GroupId(u64::from_le_bytes(group))),
            _ => Key::Foreign,
        })))
    }

    fn key_range(&self) -> Option<&api::KeyRange> {
        Some(&self.1)
    }

    fn split_key(&self) -> Option<Vec<u8>> {
        let owned = self.owned();
        (owned.len() > 1).then(|| ordered_name(owned.start.midpoint(owned.end) as u32).into())
    }

    /// The argument is the child's first key, and in runs with merges the parent's id; or else an [`ordered_name`]. Each half must get a key.
    fn accepts_split(&self, argument: &[u8]) -> bool {
        if is_reclaim(argument) {
            return self.1.accepts_split(argument);
        }
        let first = usize::from(argument[0]);
        first > 0 && self.0[first - 1].is_owned() && self.0[first].is_owned()
    }

    fn split(&mut self, child: GroupId, argument: &[u8]) -> Option<KeyRange> {
        if is_reclaim(argument) {
            let (bounds, end) = (self.1.split(child, argument), self.owned().end);
            self.0[end..].fill(Key::MovedTo(child));
            let key = |at| bounds.moved(&ordered_name(at as u32)).map_or(Key::Unset, Key::MovedTo);
            return Some(KeyRange::of(std::array::from_fn(key)));
        }
        let mut upper = KeyRange([Key::Foreign; KEYS], api::KeyRange::default());
        if let [first, _] = *argument {
            upper = self.clone();
            upper.0[..first.into()].fill(Key::MovedTo(GroupId(1)));
            self.0[first.into()..].fill(Key::MovedTo(child));
        }
        if let Some(parent) = argument[1..].first_chunk() {
            // The child may absorb either neighbour, so it passes on all other keys.
            upper = self.clone();
            upper.0[..argument[0].into()].fill(Key::MovedTo(GroupId(u64::from_le_bytes(*parent))));
        }
        for (key, moved) in self.0.iter_mut().zip(&mut upper.0).skip(argument[0].into()) {
            if key.is_owned() {
                *moved = std::mem::replace(key, Key::MovedTo(child));
            }
        }
        *self = KeyRange::of(self.0);
        Some(KeyRange::of(upper.0))
    }

    /// A range with all keys is of another family, and may be on another core. A merge takes only its count and its sessions.
    fn accepts_merge(&self, right: &KeyRange) -> bool {
        let (own, other) = (self.owned(), right.owned());
        own.end == other.start || other.end == own.start || other.len() == KEYS
    }

    fn merge(&mut self, right: KeyRange, _: i64) {
        if right.owned().len() == KEYS {
            return;
        }
        // Each group knows the way to the keys on its own side.
        let (own, other) = (self.owned(), right.owned());
        let side = if other.start > own.start { other.start..KEYS } else { 0..other.end };
        self.0[side.clone()].copy_from_slice(&right.0[side]);
        *self = KeyRange::of(self.0);
    }

    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        if let Key::MovedTo(group) = *self.0.get(usize::from(payload[0]))? { Some(group) } else { None }
    }

    fn query_moved(&self, request: &[u8]) -> Option<GroupId> {
        self.entry_moved(request)
    }
}

/// An operation on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAction {
    /// SET to this value. On a lock, a key that is never read, the value is empty and the number selects a short TTL.
    Set(u64),
    /// INCRBY.
    Increment(i64),
    /// DEL.
    Delete,
    /// GET.
    Get,
}
