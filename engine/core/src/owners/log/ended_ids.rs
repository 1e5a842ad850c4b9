//! The ids of the groups that have ended, recorded in a core's log. `activities/lifecycle/forget.rs` says when one is added.
//!
//! Each block of 4,096 ids is the state of a stream of group 0. The upper half of the stream's id is the block's number plus 2. The state
//! is the version (1 byte, 1) and 512 bytes, with a bit for each id.
//! Logs have these from feature level 8 on (0.1.4, not released yet). Commit 774596b9 first wrote version 1.

use std::collections::BTreeMap;

use logdrive_shard::GroupId;
use logdrive_wal::StreamId;

use crate::wire::bytes::Reader;
use crate::wire::ended::{BLOCK_IDS, IdBits, block_of};

const VERSION: u8 = 1;
/// The stream before it has the promise.
const FIRST_STREAM: u64 = 2;

/// By block.
#[derive(Clone, Debug, Default)]
pub(crate) struct EndedIds(pub(crate) BTreeMap<GroupId, IdBits>);

impl EndedIds {
    /// The block that a stream holds, if it holds one.
    pub(crate) fn block_in(stream: StreamId) -> Option<GroupId> {
        let number = (stream.0 >> 32).checked_sub(FIRST_STREAM).filter(|_| stream.0 as u32 == 0)?;
        Some(GroupId(number * BLOCK_IDS))
    }

    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.0.get(&block_of(group)).is_some_and(|bits| bits.contains(group))
    }

    /// Returns whether any id was new.
    pub(crate) fn add(&mut self, block: GroupId, bits: &IdBits) -> bool {
        *bits != IdBits::default() && self.0.entry(block).or_default().add(bits)
    }

    /// Adds the ids in a record. Returns false if its format is unknown.
    pub(crate) fn read(&mut self, block: GroupId, state: &[u8]) -> bool {
        let bits = state.strip_prefix(&[VERSION]).and_then(|bits| IdBits::decode(&mut Reader::new(bits)));
        bits.map(|bits| self.add(block, &bits)).is_some()
    }

    /// The stream and the state for a block.
    pub(super) fn record(block: GroupId, bits: &IdBits) -> (StreamId, Vec<u8>) {
        let mut state = vec![VERSION];
        bits.encode(&mut state);
        (StreamId((block.0 / BLOCK_IDS + FIRST_STREAM) << 32), state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_ids_v1_encoding_is_stable() {
        let (stream, state) = EndedIds::record(GroupId(8192), &IdBits::from_iter([GroupId(8201)]));
        assert_eq!((stream, &state[..4], state.len()), (StreamId(4 << 32), &[1, 0, 2, 0][..], 513));
        let (mut ids, block) = (EndedIds::default(), EndedIds::block_in(stream).unwrap());
        assert!(ids.read(block, &state) && !ids.read(block, &state[..512]) && !ids.read(block, &[2; 513]));
        assert_eq!([8201, 8200, 9].map(|id| ids.contains(GroupId(id))), [true, false, false]);
        assert_eq!([1 << 32, 4 << 32 | 7].map(|id| EndedIds::block_in(StreamId(id))), [None, None]);
    }
}
