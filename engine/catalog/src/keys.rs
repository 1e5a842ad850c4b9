//! Keys and their ranges. A hash slot counts as a key of two bytes, so the index and the planner know only keys.

use std::fmt;
use std::ops::{Bound, Deref, Range};

use logdrive_formats::api::KeyRange;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A byte string. It is displayed in quotes, with escapes for all but printable ASCII, and is hexadecimal in JSON.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(Box<[u8]>);

impl Key {
    pub(crate) fn of_slot(slot: u16) -> Key {
        Key(slot.to_be_bytes().into())
    }

    /// Its length, or 0 if it is short enough for a bound below feature level 8.
    pub(crate) fn long_bytes(&self) -> usize {
        if self.len() > KeyRange::BOUND_BYTES_MAX { self.len() } else { 0 }
    }

    pub(crate) fn slot(&self) -> Option<u16> {
        self.0[..].try_into().ok().map(u16::from_be_bytes)
    }
}

impl From<&[u8]> for Key {
    fn from(bytes: &[u8]) -> Key {
        Key(bytes.into())
    }
}

impl Deref for Key {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl std::borrow::Borrow<[u8]> for Key {
    #[inline]
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let digit = |nibble: u8| char::from(b"0123456789abcdef"[usize::from(nibble)]);
        let hex: String = self.0.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect();
        serializer.serialize_str(&hex)
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Key, D::Error> {
        let hex = String::deserialize(deserializer)?;
        let digit = |digit: &u8| char::from(*digit).to_digit(16);
        let byte = |pair: &[u8]| Some((digit(pair.first()?)? << 4 | digit(pair.get(1)?)?) as u8);
        let bytes: Option<Box<[u8]>> = hex.as_bytes().chunks(2).map(byte).collect();
        bytes.map(Key).ok_or_else(|| serde::de::Error::custom("a key must be pairs of hexadecimal digits"))
    }
}

/// The keys from `start` up to `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Keys {
    /// The lowest key.
    pub start: Key,
    /// The lowest key above the range; `None` for the last range.
    pub end: Option<Key>,
}

impl Keys {
    /// Whether the key is in the range.
    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.start && self.end.as_ref().is_none_or(|end| *key < **end)
    }

    pub(crate) fn of(range: &KeyRange) -> Keys {
        Keys { start: range.start().into(), end: range.end().map(Key::from) }
    }

    pub(crate) fn of_slots(slots: &Range<u16>) -> Option<Keys> {
        (!slots.is_empty())
            .then(|| Keys { start: Key::of_slot(slots.start), end: Some(Key::of_slot(slots.end)) })
    }

    /// Whether a split at `key` leaves keys on both sides.
    pub(crate) fn splits_at(&self, key: &[u8]) -> bool {
        !KeyRange::is_reclaim(key) && *key != *self.start && self.contains(key)
    }

    /// The length of its long bounds. A limit on the number of ranges does not keep a message with those small.
    pub(crate) fn long_bytes(&self) -> usize {
        self.start.long_bytes() + self.end.as_ref().map_or(0, Key::long_bytes)
    }

    /// For `BTreeMap::range`, which panics at an end before the start.
    pub(crate) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        let end = self.end.as_ref().map(|end| &**end.max(&self.start));
        (Bound::Included(&self.start), end.map_or(Bound::Unbounded, Bound::Excluded))
    }
}

/// The alternate form, `{:#}`, is for tables: it leaves out the middle of a bound of over 240 bytes.
impl fmt::Display for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_bound(f, &self.start)?;
        f.write_str("..")?;
        self.end.iter().try_for_each(|end| write_bound(f, end))
    }
}

fn write_bound(f: &mut fmt::Formatter<'_>, key: &Key) -> fmt::Result {
    const END_BYTES: usize = 20;
    if !f.alternate() || key.long_bytes() == 0 {
        return write!(f, "{key}");
    }
    let (head, rest) = key.0.split_at(END_BYTES);
    let (middle, tail) = rest.split_at(rest.len() - END_BYTES);
    write!(f, "\"{}\"<{} bytes>\"{}\"", head.escape_ascii(), middle.len(), tail.escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tables_shorten_long_bounds() {
        let (start, head, tail) = ("a".repeat(240), "b".repeat(20), "d".repeat(20));
        let end = format!("{head}{}{tail}", "c".repeat(201));
        let keys = Keys { start: start.as_bytes().into(), end: Some(end.as_bytes().into()) };
        assert_eq!(keys.to_string(), format!("{start:?}..{end:?}"));
        assert_eq!(format!("{keys:#}"), format!("{start:?}..{head:?}<201 bytes>{tail:?}"));
    }
}
