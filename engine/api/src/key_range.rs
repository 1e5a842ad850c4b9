//! The keys that a group owns, for machines whose data is ordered by key.

use logdrive_shard::bytes::Reader;
use logdrive_shard::{GroupId, LONG_ARGUMENT_BYTES_MAX, SPLIT_ARGUMENT_BYTES_MAX};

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
    /// The longest key that [`KeyRange::accepts_split`] accepts. Other keys may have any length.
    pub const BOUND_BYTES_MAX: usize = SPLIT_ARGUMENT_BYTES_MAX - 16;
    /// The longest key at which a range of ordered rows can begin, from feature level 8 on.
    #[doc(hidden)]
    pub const LONG_BOUND_BYTES_MAX: usize = (LONG_ARGUMENT_BYTES_MAX - 8) / 2;

    /// Whether a split's argument has a form of [`KeyRange::reclaim_argument`]. No range begins at such a key.
    #[doc(hidden)]
    pub fn is_reclaim(argument: &[u8]) -> bool {
        argument.len() > KeyRange::LONG_BOUND_BYTES_MAX
            || (argument.len() == SPLIT_ARGUMENT_BYTES_MAX && argument.starts_with(&[0xff; 7]))
    }

    /// Whether a split's argument is a key at which a range can begin only from feature level 8 on.
    #[doc(hidden)]
    pub fn is_long_bound(argument: &[u8]) -> bool {
        argument.len() > KeyRange::BOUND_BYTES_MAX && !KeyRange::is_reclaim(argument)
    }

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
        !KeyRange::is_long_bound(key) && self.accepts_long_split(key)
    }

    /// The same for a machine that is prepared for long bounds.
    #[doc(hidden)]
    pub fn accepts_long_split(&self, key: &[u8]) -> bool {
        (!KeyRange::is_reclaim(key) && *key != *self.start && self.contains(key))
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
    /// It has 256 bytes: `0xff` bytes, the child's end, that key's length (u8), then `lost` and the next group (u32,
    /// little-endian). If a long bound rules that out, the `0xff` bytes are as many as the longest bound has, and the length is left out.
    #[doc(hidden)]
    pub fn reclaim_argument(from: &[u8], lost: GroupId, next: Option<(&[u8], GroupId)>) -> Option<Vec<u8>> {
        if next.is_some_and(|(end, _)| end <= from || end.len() > KeyRange::LONG_BOUND_BYTES_MAX) {
            return None;
        }
        let (end, next) = next.unwrap_or((&[], GroupId(0)));
        let [lost, next] = [u32::try_from(lost.0).ok()?, u32::try_from(next.0).ok()?].map(u32::to_le_bytes);
        let short = (end.len() <= KeyRange::BOUND_BYTES_MAX).then(|| {
            let tail = [end, &[end.len() as u8], &lost, &next].concat();
            [vec![0xff; SPLIT_ARGUMENT_BYTES_MAX - tail.len()], tail].concat()
        });
        let has_long_bound = from.len().max(end.len()) > KeyRange::BOUND_BYTES_MAX;
        let long = || [&[0xff; KeyRange::LONG_BOUND_BYTES_MAX][..], end, &lost, &next].concat();
        short.filter(|it| **it >= *from).or_else(|| has_long_bound.then(long))
    }

    /// The child's range, if `argument` reclaims the keys of this range's upper neighbour.
    fn reclaimed(&self, argument: &[u8]) -> Option<KeyRange> {
        let (from, lost) = self.next.as_ref().filter(|_| KeyRange::is_reclaim(argument))?;
        let (rest, &[_, _, _, _, next @ ..]) = argument.split_last_chunk::<8>()?;
        let end = rest.get(KeyRange::LONG_BOUND_BYTES_MAX..).or_else(|| {
            let (len, rest) = rest.split_last()?;
            rest.get(rest.len().checked_sub(usize::from(*len))?..)
        })?;
        let next = (!end.is_empty()).then_some((end, GroupId(u32::from_le_bytes(next).into())));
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
            KeyRange::reclaim_argument(&[0xff; 8], GroupId(2), Some((&[0xff; 4097], GroupId(4)))),
            None
        );
    }

    #[test]
    fn lost_neighbour_with_long_bounds_is_reclaimed() {
        for (from, end) in [(1, 241), (241, 0), (256, 1), (4096, 4096)] {
            let (from, end, mut lower) = (vec![b'g'; from], vec![0xff; end], KeyRange::default());
            assert!(lower.accepts_long_split(&from));
            assert_eq!(lower.accepts_split(&from), from.len() == 1);
            lower.split(GroupId(2), &from);
            let next = (!end.is_empty()).then_some((&end[..], GroupId(4)));
            let argument = KeyRange::reclaim_argument(&from, GroupId(2), next).unwrap();
            assert!(argument.len() <= LONG_ARGUMENT_BYTES_MAX && lower.accepts_long_split(&argument));
            // Release 0.1.3 wrote these too.
            assert_eq!(argument.len() == SPLIT_ARGUMENT_BYTES_MAX, end.len() <= KeyRange::BOUND_BYTES_MAX);
            let child = lower.split(GroupId(5), &argument);
            assert_eq!((child.start(), child.end().zip(child.next())), (&from[..], next));
            assert!(!lower.accepts_long_split(&argument));
        }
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
