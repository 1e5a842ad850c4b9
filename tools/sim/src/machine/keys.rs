//! The keys that the checks count in, and what clients do with them.

use logdrive::kv::slots::SLOTS;
use logdrive_shard::GroupId;

/// The keys of a group that has no parent.
pub(crate) const KEYS: usize = 16;

/// If the machine is the key-value one, each key stands for this many hash slots.
pub(crate) const SLOTS_PER_KEY: u16 = SLOTS / KEYS as u16;

/// A key as the catalog and the range client see it. It is also the argument of a split at that key.
pub(crate) fn ordered_name(key: u32) -> [u8; 2] {
    [key as u8, b'.']
}

/// The argument of a split at a key. A child that may absorb its lower neighbour must know its `parent`.
/// At key 0 it is empty, and refused: each half must get a key.
pub(crate) fn encode_split(key: u32, parent: Option<GroupId>) -> Vec<u8> {
    let parent = parent.into_iter().flat_map(|parent| parent.0.to_le_bytes());
    if key == 0 { Vec::new() } else { ordered_name(key).into_iter().chain(parent).collect() }
}

/// The argument for the rows, and the parent.
pub(super) fn decode_split(argument: &[u8]) -> (&[u8], Option<GroupId>) {
    match argument.split_last_chunk() {
        Some((key @ [_, _], parent)) => (key, Some(GroupId(u64::from_le_bytes(*parent)))),
        _ => (argument, None),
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
