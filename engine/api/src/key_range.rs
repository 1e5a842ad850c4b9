//! The keys that a group owns, for machines whose data is ordered by key.

use logdrive_shard::{GroupId, SPLIT_ARGUMENT_BYTES_MAX};

use super::BadSnapshot;

/// The byte-string keys that one group owns. A machine keeps one in each group's state, and saves it with that state. The default has
/// all keys. `docs/ranges.md` is the manual.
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
    pub const BOUND_BYTES_MAX: usize = SPLIT_ARGUMENT_BYTES_MAX;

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
    pub fn accepts_split(&self, key: &[u8]) -> bool {
        key.len() <= KeyRange::BOUND_BYTES_MAX && *key != *self.start && self.contains(key)
    }

    /// The child's range after a split at `key`.
    pub fn upper_part(&self, key: &[u8]) -> KeyRange {
        KeyRange { start: key.to_vec(), next: self.next.clone() }
    }

    /// Gives the keys from `key` on to `child`, and returns the child's range.
    pub fn split(&mut self, child: GroupId, key: &[u8]) -> KeyRange {
        KeyRange { start: key.to_vec(), next: self.next.replace((key.to_vec(), child)) }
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
        fn key(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
            let (len, rest) = bytes.split_first_chunk()?;
            rest.split_at_checked(u16::from_le_bytes(*len).into())
        }
        let truncated = || BadSnapshot::Truncated { bytes: bytes.len() as u64 };
        let (start, rest) = key(bytes).ok_or_else(truncated)?;
        let (end, rest) = key(rest).ok_or_else(truncated)?;
        if end.is_empty() {
            return Ok((KeyRange { start: start.to_vec(), next: None }, rest));
        }
        let (group, rest) = rest.split_first_chunk().ok_or_else(truncated)?;
        let group = GroupId(u64::from_le_bytes(*group));
        if end <= start {
            return Err(BadSnapshot::Malformed {
                at: 0,
                what: "an empty key range before group",
                found: group.0,
            });
        }
        Ok((KeyRange { start: start.to_vec(), next: Some((end.to_vec(), group)) }, rest))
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
