//! A span of a user's keys.

use logdrive_api::KeyRange;

/// The keys from `from` up to but not including `end`.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds<'a> {
    pub from: &'a [u8],
    /// `None` for no end.
    pub end: Option<&'a [u8]>,
}

impl<'a> Bounds<'a> {
    pub(crate) fn of(keys: &'a KeyRange) -> Bounds<'a> {
        Bounds { from: keys.start(), end: keys.end() }
    }

    pub fn contains(self, key: &[u8]) -> bool {
        key >= self.from && self.end.is_none_or(|end| key < end)
    }

    pub fn is_empty(self) -> bool {
        !self.contains(self.from)
    }

    /// The keys that both have, if any.
    pub fn overlap(self, other: Bounds<'a>) -> Option<Bounds<'a>> {
        let end = self.end.into_iter().chain(other.end).min();
        Some(Bounds { from: self.from.max(other.from), end }).filter(|both| !both.is_empty())
    }

    /// A key of the range that has the highest keys of the span, wherever ranges begin.
    pub fn key_of_last_range(self) -> Vec<u8> {
        self.last_key(KeyRange::LONG_BOUND_BYTES_MAX)
    }

    /// The same unless that range begins at a long bound. It then belongs to an earlier one.
    pub fn short_key_of_last_range(self) -> Vec<u8> {
        self.last_key(KeyRange::BOUND_BYTES_MAX)
    }

    fn last_key(self, bound_bytes: usize) -> Vec<u8> {
        let mut key = match self.end {
            Some(end) if end.len() > bound_bytes => {
                return end[..bound_bytes].to_vec();
            }
            Some([rest @ .., 0] | rest @ []) => return rest.to_vec(),
            Some([rest @ .., last]) => [rest, &[last - 1]].concat(),
            None => Vec::new(),
        };
        key.resize(bound_bytes, u8::MAX);
        key
    }
}

/// The lowest key above all that start with `prefix`.
pub(crate) fn end_of(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}
