//! Where a feed stands. `FORMAT.md` has the bytes.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use logdrive_formats::api::KeyRange;
use logdrive_shard::bytes::Reader;
use logdrive_shard::{GroupId, LogIndex};

use super::types::{FeedError, check};
use crate::keys::{Key, Keys};

const MAGIC: &[u8] = b"LDFT\x01";
/// No log reaches this index.
pub(super) const POSITION_MAX: LogIndex = LogIndex(1 << 62);
/// Among a token's ended groups, it says that ranges outside the span may have holds that no part follows. No group has this id.
pub(super) const STRAY_HOLDS: (GroupId, LogIndex) = (GroupId(0x7fff_feff), LogIndex(1));

/// A position in a [`Feed`](super::Feed), to resume from in any process. Save its [bytes](FeedToken::to_bytes) or its text, which
/// [`Display`](fmt::Display) and [`FromStr`] convert. It has 21 bytes and a key for each range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedToken {
    pub(super) name: String,
    pub(super) span: Keys,
    /// By first key. Each part ends where the next begins.
    ///
    /// Invariant: the first begins at the empty key and does not wait. Every other begins where its range does.
    pub(super) parts: Vec<(Key, Part)>,
    /// The merged groups that were read to their ends, and still have the hold.
    pub(super) ended: Vec<(GroupId, LogIndex)>,
}

/// The next change of some keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) group: GroupId,
    pub(super) position: LogIndex,
    /// Its range was merged into `group`, and the part below has yet to reach that merge.
    pub(super) is_waiting: bool,
}

impl Part {
    pub(super) fn new(group: GroupId, position: LogIndex) -> Part {
        Part { group, position, is_waiting: false }
    }
}

impl FeedToken {
    /// The name of its feed.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The keys of its feed.
    pub fn span(&self) -> &Keys {
        &self.span
    }

    /// The token as bytes, with a checksum.
    pub fn to_bytes(&self) -> Vec<u8> {
        fn put(out: &mut Vec<u8>, bytes: &[u8]) {
            out.extend((bytes.len() as u32).to_le_bytes());
            out.extend(bytes);
        }
        let mut out = MAGIC.to_vec();
        for field in [self.name.as_bytes(), &self.span.start, self.span.end.as_deref().unwrap_or_default()] {
            put(&mut out, field);
        }
        out.extend((self.parts.len() as u32).to_le_bytes());
        for (start, part) in &self.parts {
            put(&mut out, start);
            out.extend([part.group.0, part.position.0].map(u64::to_le_bytes).as_flattened());
            out.push(part.is_waiting.into());
        }
        out.extend(self.ended.iter().flat_map(|(group, end)| [group.0, end.0]).flat_map(u64::to_le_bytes));
        out.extend(crc32c::crc32c(&out).to_le_bytes());
        out
    }

    /// Reads what [`FeedToken::to_bytes`] wrote. Fails with [`FeedError::BadToken`].
    pub fn from_bytes(bytes: &[u8]) -> Result<FeedToken, FeedError> {
        FeedToken::decode(bytes).filter(FeedToken::is_valid).ok_or(FeedError::BadToken)
    }

    /// The index of the next change of `key`. It only rises, also through splits and merges.
    pub(super) fn position_of(&self, key: &Key) -> LogIndex {
        self.part_of(key).position
    }

    /// Whether the keys from `from` up to `end` have no change left at or before `index`.
    #[doc(hidden)]
    pub fn has_passed(&self, from: &[u8], end: Option<&[u8]>, index: LogIndex) -> bool {
        let parts = &self.parts[self.parts.partition_point(|(start, _)| **start <= *from) - 1..];
        parts
            .iter()
            .take_while(|(start, _)| end.is_none_or(|end| **start < *end))
            .all(|(_, part)| part.position > index)
    }

    /// A key in each of its ranges.
    #[doc(hidden)]
    pub fn range_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.parts.iter().map(|(start, _)| &start.max(&self.span.start)[..])
    }

    pub(super) fn part_of(&self, key: &Key) -> Part {
        self.parts[self.parts.partition_point(|(start, _)| start <= key) - 1].1
    }

    /// The part that begins at `key`.
    pub(super) fn part_at(&self, key: &Key) -> Option<Part> {
        self.parts.binary_search_by(|(start, _)| start.cmp(key)).ok().map(|at| self.parts[at].1)
    }

    /// Whether no key of the span is further in `other`.
    pub(super) fn has_reached(&self, other: &FeedToken) -> bool {
        let starts = self.parts.iter().chain(&other.parts).map(|(start, _)| start.max(&self.span.start));
        starts
            .filter(|key| self.span.contains(key))
            .all(|key| self.position_of(key) >= other.position_of(key))
    }

    fn decode(bytes: &[u8]) -> Option<FeedToken> {
        let (body, _) = bytes
            .split_last_chunk()
            .filter(|(body, crc)| crc32c::crc32c(body) == u32::from_le_bytes(**crc))?;
        let mut reader = Reader::new(body.strip_prefix(MAGIC)?);
        let name = str::from_utf8(reader.prefixed()?).ok()?.to_owned();
        let (start, end) = (reader.prefixed()?, reader.prefixed()?);
        let span = Keys { start: start.into(), end: (!end.is_empty()).then(|| end.into()) };
        let place = |reader: &mut Reader<'_>| {
            let (group, position) = (GroupId(reader.u64()?), LogIndex(reader.u64()?));
            (group.0 > 0 && (LogIndex(1)..POSITION_MAX).contains(&position)).then_some((group, position))
        };
        let (mut parts, mut ended) = (Vec::new(), Vec::new());
        for _ in 0..reader.u32()? {
            let (start, (group, position)) = (reader.prefixed()?.into(), place(&mut reader)?);
            parts.push((start, Part { group, position, is_waiting: reader.u8()?.try_into().ok()? }));
        }
        while reader.left() > 0 {
            ended.push(place(&mut reader)?);
        }
        Some(FeedToken { name, span, parts, ended })
    }

    fn is_valid(&self) -> bool {
        self.parts.first().is_some_and(|(start, part)| start.is_empty() && !part.is_waiting)
            && self.parts.is_sorted_by(|a, b| a.0 < b.0)
            && self.parts.iter().all(|(start, _)| start.len() <= KeyRange::LONG_BOUND_BYTES_MAX)
            && check(&self.name, &self.span).is_ok()
    }
}

impl fmt::Display for FeedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64_URL_SAFE_NO_PAD.encode(self.to_bytes()))
    }
}

impl FromStr for FeedToken {
    type Err = FeedError;

    fn from_str(text: &str) -> Result<FeedToken, FeedError> {
        FeedToken::from_bytes(&BASE64_URL_SAFE_NO_PAD.decode(text.trim()).map_err(|_| FeedError::BadToken)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_returns_from_its_text_and_a_damaged_or_impossible_one_is_refused() {
        let waiting = Part { is_waiting: true, ..Part::new(GroupId(1), LogIndex(40)) };
        let token = FeedToken {
            name: "index".into(),
            span: Keys { start: b"c"[..].into(), end: None },
            parts: vec![(Key::default(), Part::new(GroupId(1), LogIndex(7))), (b"m"[..].into(), waiting)],
            ended: vec![(GroupId(2), LogIndex(30))],
        };
        assert_eq!(format!("{token}\n").parse(), Ok(token.clone()));
        let bytes = token.to_bytes();
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(FeedToken::from_bytes(&damaged), Err(FeedError::BadToken));
            assert_eq!(FeedToken::from_bytes(&bytes[..at]), Err(FeedError::BadToken));
        }
        let edits: [fn(&mut FeedToken); 6] = [
            |token| token.parts.clear(),
            |token| token.parts[1].0 = Key::default(),
            |token| token.parts[0].1.is_waiting = true,
            |token| token.parts[0].1.position = LogIndex(u64::MAX),
            |token| token.span.end = Some(b"a"[..].into()),
            |token| token.name.clear(),
        ];
        for edit in edits {
            let mut impossible = token.clone();
            edit(&mut impossible);
            assert_eq!(impossible.to_string().parse::<FeedToken>(), Err(FeedError::BadToken));
        }
    }
}
