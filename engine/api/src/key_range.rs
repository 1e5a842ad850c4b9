//! The keys that a group owns, for machines whose data is ordered by key.

use logdrive_shard::bytes::Reader;
use logdrive_shard::{GroupId, SPLIT_ARGUMENT_BYTES_MAX};

use super::BadSnapshot;

/// The byte-string keys that one group owns. A machine keeps one in each group's state, and saves it with that state. The default has
/// all keys. `docs/build/ranges.md` is the manual.
///
/// A split leaves the lower keys with the parent, and a merge gives all keys to the lower group. So a group's first key never changes,
/// and a request that was routed by an outdated map can only be too far left. Each group knows its upper neighbour, and passes it on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    start: Vec<u8>,
    /// The first key of the upper neighbour, and that group.
    next: Option<(Vec<u8>, GroupId)>,
}

impl KeyRange {
    /// The longest key at which a range can be split. Other keys may have any length.
    pub const BOUND_BYTES_MAX: usize = SPLIT_ARGUMENT_BYTES_MAX - 16;

    /// The lowest key.
    pub fn start(&self) -> &[u8] {
        &self.start
    }

    /// The lowest key above the range; `None` for the last range.
    pub fn end(&self) -> Option<&[u8]> {
        self.next.as_ref().map(|(end, _)| &end[..])
    }

    /// The group that begins where this range ends.
    pub fn next(&self) -> Option<GroupId> {
        self.next.as_ref().map(|(_, group)| *group)
    }

    /// Whether the key is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.moved(key).is_none()
    }

    /// The result for `entry_moved` and `query_moved`: the group to ask for a key outside the range. For a lower key, that is group 1,
    /// which has the first range. So no route leads to the wrong data, even if the group's id once belonged to another.
    #[inline]
    pub fn moved(&self, key: &[u8]) -> Option<GroupId> {
        if *key < *self.start {
            return Some(GroupId(1));
        }
        self.next.as_ref().filter(|(end, _)| *key >= **end).map(|(_, group)| *group)
    }

    /// The result for `accepts_split`. The argument of a split is the child's first key.
    ///
    /// After a recovery, a split may give the keys of a lost neighbour to an empty child. Its argument is 256 arbitrary bytes that sort
    /// above all keys of this range. So a machine needs no code for it, if it only compares the argument with its keys.
    pub fn accepts_split(&self, key: &[u8]) -> bool {
        (key.len() <= KeyRange::BOUND_BYTES_MAX && *key != *self.start && self.contains(key))
            || self.reclaimed(key).is_some()
    }

    /// The child's range after a split at `key`.
    pub fn upper_part(&self, key: &[u8]) -> KeyRange {
        self.reclaimed(key).unwrap_or_else(|| KeyRange { start: key.to_vec(), next: self.next.clone() })
    }

    /// Gives the keys from `key` on to `child`, and returns the child's range.
    pub fn split(&mut self, child: GroupId, key: &[u8]) -> KeyRange {
        let upper = self.upper_part(key);
        self.next = Some((upper.start.clone(), child));
        upper
    }

    /// The argument of a split that moves no keys. Its child gets those from `from`, where the parent ends and `lost` began, up to the
    /// first key of `next`. `None` if there are no such keys, or if no argument sorts above `from`.
    ///
    /// It is longer than any bound: `0xff` bytes, the child's end, that key's length (u8), then `lost` and the next group (u32,
    /// little-endian).
    #[doc(hidden)]
    pub fn reclaim_argument(from: &[u8], lost: GroupId, next: Option<(&[u8], GroupId)>) -> Option<Vec<u8>> {
        if next.is_some_and(|(end, _)| end <= from || end.len() > KeyRange::BOUND_BYTES_MAX) {
            return None;
        }
        let (end, next) = next.unwrap_or((&[], GroupId(0)));
        let [lost, next] = [u32::try_from(lost.0).ok()?, u32::try_from(next.0).ok()?].map(u32::to_le_bytes);
        let tail = [end, &[end.len() as u8], &lost, &next].concat();
        Some([vec![0xff; SPLIT_ARGUMENT_BYTES_MAX - tail.len()], tail].concat()).filter(|it| **it >= *from)
    }

    /// The child's range, if `argument` reclaims the keys of this range's upper neighbour.
    fn reclaimed(&self, argument: &[u8]) -> Option<KeyRange> {
        let (from, lost) = self.next.as_ref().filter(|_| argument.len() == SPLIT_ARGUMENT_BYTES_MAX)?;
        let (rest, &[len, _, _, _, _, next @ ..]) = argument.split_last_chunk::<9>()?;
        let end = &rest[rest.len().checked_sub(len.into())?..];
        let next = (len > 0).then_some((end, GroupId(u32::from_le_bytes(next).into())));
        (KeyRange::reclaim_argument(from, *lost, next)? == argument)
            .then(|| KeyRange { start: from.clone(), next: next.map(|(end, group)| (end.to_vec(), group)) })
    }

    /// The result for `accepts_merge`: whether `upper` begins where this range ends.
    pub fn accepts_merge(&self, upper: &KeyRange) -> bool {
        self.end() == Some(upper.start())
    }

    /// Takes over the keys of the upper neighbour.
    pub fn merge(&mut self, upper: KeyRange) {
        self.next = upper.next;
    }

    /// Appends the first key, then the end and the next group (u64) if there is one. Each key follows its length (u16), and an end of
    /// length 0 stands for none. Integers are little-endian.
    pub fn save(&self, out: &mut Vec<u8>) {
        for key in [self.start(), self.end().unwrap_or_default()] {
            out.extend_from_slice(&(key.len() as u16).to_le_bytes());
            out.extend_from_slice(key);
        }
        out.extend(self.next().into_iter().flat_map(|group| group.0.to_le_bytes()));
    }

    /// Reads what [`KeyRange::save`] wrote, and returns the bytes after it too.
    pub fn load(bytes: &[u8]) -> Result<(KeyRange, &[u8]), BadSnapshot> {
        let truncated = || BadSnapshot::Truncated { bytes: bytes.len() as u64 };
        let mut reader = Reader::new(bytes);
        let mut key = || reader.u16().and_then(|len| reader.bytes(len.into())).ok_or_else(truncated);
        let (start, end) = (key()?, key()?);
        if end.is_empty() {
            return Ok((KeyRange { start: start.to_vec(), next: None }, reader.rest()));
        }
        let group = GroupId(reader.u64().ok_or_else(truncated)?);
        if end <= start {
            return Err(BadSnapshot::Malformed {
                at: 0,
                what: "an empty key range before group",
                found: group.0,
            });
        }
        Ok((KeyRange { start: start.to_vec(), next: Some((end.to_vec(), group)) }, reader.rest()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_stay_linked_through_splits_and_merges() {
        let mut first = KeyRange::default();
        let last = first.split(GroupId(2), b"t");
        let middle = first.split(GroupId(3), b"g");
        assert_eq!(
            [b"a", b"g", b"z"].map(|key| first.moved(key)),
            [None, Some(GroupId(3)), Some(GroupId(3))]
        );
        assert_eq!((middle.moved(b"t"), last.moved(b"z")), (Some(GroupId(2)), None));
        assert_eq!(
            [b"a", b"g", b"h", b"t"].map(|key| middle.accepts_split(key)),
            [false, false, true, false]
        );
        assert_eq!(last.moved(b"h"), Some(GroupId(1)));
        assert!(first.accepts_merge(&middle) && !first.accepts_merge(&last) && !middle.accepts_merge(&first));
        first.merge(middle);
        assert_eq!((first.moved(b"s"), first.moved(b"t")), (None, Some(GroupId(2))));
    }

    #[test]
    fn lost_neighbour_is_reclaimed_once() {
        let longest = [b't'; KeyRange::BOUND_BYTES_MAX];
        for next in [None, Some((&longest[..], GroupId(4)))] {
            let mut lower = KeyRange::default();
            lower.split(GroupId(2), b"g");
            let argument = |lost| KeyRange::reclaim_argument(b"g", GroupId(lost), next).unwrap();
            assert!(lower.accepts_split(&argument(2)) && !lower.accepts_split(&argument(3)));
            let child = lower.split(GroupId(5), &argument(2));
            assert_eq!((child.start(), child.end().zip(child.next())), (&b"g"[..], next));
            assert_eq!((lower.end(), lower.next()), (Some(&b"g"[..]), Some(GroupId(5))));
            assert!(!lower.accepts_split(&argument(2)) && !lower.accepts_split(&[0xff; 256]));
        }
        assert_eq!(KeyRange::reclaim_argument(b"g", GroupId(2), Some((b"g", GroupId(4)))), None);
        assert_eq!(
            KeyRange::reclaim_argument(&[0xff; 8], GroupId(2), Some((&[0xff; 241], GroupId(4)))),
            None
        );
    }

    #[test]
    fn saved_range_loads_and_truncated_one_does_not() {
        let mut lower = KeyRange::default();
        for range in [lower.split(GroupId(9), b"\xff\0"), lower] {
            let mut bytes = Vec::new();
            range.save(&mut bytes);
            assert!((0..bytes.len()).all(|len| KeyRange::load(&bytes[..len]).is_err()));
            bytes.push(7);
            assert_eq!(KeyRange::load(&bytes), Ok((range, &[7][..])));
        }
    }
}
