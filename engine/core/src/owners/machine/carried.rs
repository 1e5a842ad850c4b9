//! Changes that a replica keeps for its feeds without their entries, because its log began after them: with a jump, or with the snapshot
//! of a move. They travel with the group's [outcomes](super::outcomes).
//!
//! They are encoded as the first index that they cover (8), and then each change as in `wire/requests/changes.rs`.

use logdrive_shard::LogIndex;
use logdrive_shard::bytes::Reader;

use crate::api::Change;
use crate::wire::requests::decode_change;

/// The most bytes that a snapshot carries. They must fit among a group's outcomes.
pub(crate) const CARRIED_BYTES_MAX: u64 = 6 << 20;
/// A batch decodes about this much before its first change, at most.
const BOOKMARK_BYTES: usize = 16 << 10;

/// All changes from `from` up to and including `to`, the index of the snapshot.
#[derive(Debug)]
pub(crate) struct Carried {
    pub(crate) from: LogIndex,
    pub(crate) to: LogIndex,
    pub(crate) bytes: Box<[u8]>,
    /// The indexes and offsets of some changes, in order.
    bookmarks: Vec<(LogIndex, usize)>,
}

impl Carried {
    /// `None` if they are malformed.
    pub(crate) fn new(to: LogIndex, bytes: &[u8]) -> Option<Carried> {
        let mut reader = Reader::new(bytes);
        let from = LogIndex(reader.u64()?);
        let mut bookmarks = vec![(LogIndex(0), size_of::<u64>())];
        while reader.left() > 0 {
            let (offset, index) = (bytes.len() - reader.left(), decode_change(&mut reader)?.index());
            if bookmarks.last().is_some_and(|last| offset >= last.1 + BOOKMARK_BYTES) {
                bookmarks.push((index, offset));
            }
        }
        Some(Carried { from, to, bytes: bytes.into(), bookmarks })
    }

    /// The changes from `wanted` on, until they have `bytes_max`, and the index after them.
    pub(crate) fn batch(&self, wanted: LogIndex, bytes_max: usize) -> (Vec<Change>, LogIndex) {
        let (_, offset) = self.bookmarks[self.bookmarks.partition_point(|(index, _)| *index <= wanted) - 1];
        let (mut reader, mut changes, mut bytes) = (Reader::new(&self.bytes[offset..]), Vec::new(), 0);
        while let (left, Some(change)) = (reader.left(), decode_change(&mut reader)) {
            if bytes >= bytes_max {
                return (changes, change.index());
            } else if change.index() >= wanted {
                bytes += left - reader.left();
                changes.push(change);
            }
        }
        (changes, self.to.next())
    }
}

#[cfg(test)]
mod tests {
    use logdrive_shard::Term;

    use super::*;
    use crate::wire::requests::encode_change;

    #[test]
    fn carried_changes_return_in_batches_from_any_index() {
        let write = |n: u64| Change::write(LogIndex(2 * n), Term(2), vec![1; 1_000], None, None, None, true);
        let changes: Vec<Change> = (1..=60).map(write).collect();
        let bytes: Vec<u8> =
            1u64.to_le_bytes().into_iter().chain(changes.iter().flat_map(encode_change)).collect();
        let carried = Carried::new(LogIndex(130), &bytes).unwrap();
        assert!(carried.bookmarks.len() > 2);
        for wanted in 1..=130 {
            let mut rest = changes.iter().filter(|change| change.index().0 >= wanted).cloned();
            let batch = Vec::from_iter(rest.by_ref().take(2));
            let next = rest.next().map_or(LogIndex(131), |change| change.index());
            assert_eq!(carried.batch(LogIndex(wanted), 1_500), (batch, next));
        }
        assert!(Carried::new(LogIndex(130), &bytes[..bytes.len() - 1]).is_none());
    }
}
