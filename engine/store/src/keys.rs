//! What the store reads from a row's key: its kind and its group.

use logdrive_rows::layout;
pub(crate) use logdrive_rows::layout::Span;
use logdrive_shard::GroupId;

// The first byte of each kind of row.
pub(crate) const SUMMARIES: u8 = 1;
pub(crate) const DATA: u8 = 2;
pub(crate) const RECORDS: u8 = 3;
pub(crate) const LOST: u8 = 4;
/// Only in an ordered store. These rows have a space in place of a group, and the group's one row of `DATA` says which are its own.
pub(crate) const SPACES: u8 = layout::SPACES;
const _: () = assert!(layout::SUMMARIES == SUMMARIES && layout::EXTENTS == DATA && SPACES > LOST);
/// The tag, the space and the lane in front of an ordered row's key.
pub(crate) const LANE_PREFIX_BYTES: usize = 10;
/// The tag and the core in front of the group in a record's key.
pub(crate) const RECORD_PREFIX_BYTES: usize = 3;

pub(crate) fn key_of(tag: u8, group: GroupId) -> Vec<u8> {
    [&[tag][..], &group.0.to_be_bytes()].concat()
}

pub(crate) fn group_of(key: &[u8]) -> Option<GroupId> {
    Some(GroupId(u64::from_be_bytes(*group_prefix(key)?.last_chunk()?)))
}

/// A key up to the end of its group's id.
pub(crate) fn group_prefix(key: &[u8]) -> Option<&[u8]> {
    key.get(..size_of::<u64>() + if key.first() == Some(&RECORDS) { RECORD_PREFIX_BYTES } else { 1 })
}

/// `Less` if `a` is read before `b`.
pub(crate) fn compare(a: &[u8], b: &[u8], is_descending: bool) -> std::cmp::Ordering {
    if is_descending { b.cmp(a) } else { a.cmp(b) }
}
