//! A published message, and the names that clients subscribe to. `tools/redis/FORMAT.md` gives their encoding.

use std::borrow::Borrow;
use std::sync::Arc;

use logdrive::kv::{PATTERN_BYTES_MAX, glob_matches};
use logdrive_shard::bytes::Reader;

use crate::slots::slot_of;

/// The longest name of a channel. It bounds the time that one pattern takes to match.
const CHANNEL_BYTES_MAX: usize = 16 << 10;

/// The cost of matching the longest pattern with the longest name, which takes no backtracking.
const LONG_MATCH_WORK: usize = 1 << 19;

/// A topic's kind and slot.
const TOPIC_HEADER_BYTES: usize = 3;
/// The lengths of a publication's topic and message.
const HEADER_BYTES: usize = 8;

/// What a client subscribes to. Patterns sort last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Channel = 0,
    Shard = 1,
    Pattern = 2,
}

impl Kind {
    /// The error for a name that is too long.
    pub(crate) fn refusal_of(self, name: &[u8]) -> Option<String> {
        let (what, limit) = match self {
            Kind::Pattern => ("pattern", PATTERN_BYTES_MAX),
            Kind::Channel | Kind::Shard => ("channel name", CHANNEL_BYTES_MAX),
        };
        (name.len() > limit).then(|| format!("ERR the {what} is over the limit of {limit} bytes"))
    }

    /// Sorts just before the topics of this kind in `slot`, which is 0 except for shard channels.
    pub(crate) fn prefix(self, slot: u16) -> [u8; TOPIC_HEADER_BYTES] {
        let [high, low] = slot.to_be_bytes();
        [self as u8, high, low]
    }

    fn prefix_of(self, name: &[u8]) -> [u8; TOPIC_HEADER_BYTES] {
        self.prefix(if self == Kind::Shard { slot_of(name) } else { 0 })
    }
}

/// A channel, shard channel or pattern. Topics sort by kind, then slot, then name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Topic(Arc<[u8]>);

impl Topic {
    pub(crate) fn new(kind: Kind, name: &[u8]) -> Topic {
        Topic([&kind.prefix_of(name), name].concat().into())
    }

    pub(crate) fn kind(&self) -> Kind {
        match self.0[0] {
            0 => Kind::Channel,
            1 => Kind::Shard,
            _ => Kind::Pattern,
        }
    }

    pub(crate) fn slot(&self) -> u16 {
        u16::from_be_bytes([self.0[1], self.0[2]])
    }

    pub(crate) fn name(&self) -> &[u8] {
        &self.0[TOPIC_HEADER_BYTES..]
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl Borrow<[u8]> for Topic {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

/// A message with its channel, encoded. Clones share the bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Publication {
    encoded: Arc<[u8]>,
    message_at: usize,
}

impl Publication {
    pub(crate) fn new(is_shard: bool, channel: &[u8], message: &[u8]) -> Publication {
        let prefix = if is_shard { Kind::Shard } else { Kind::Channel }.prefix_of(channel);
        let topic_bytes = TOPIC_HEADER_BYTES + channel.len();
        let [topic_len, message_len] = [topic_bytes, message.len()].map(|len| (len as u32).to_le_bytes());
        let encoded = [&topic_len[..], &message_len, &prefix, channel, message].concat().into();
        Publication { encoded, message_at: HEADER_BYTES + topic_bytes }
    }

    /// Takes the first publication off `bytes`. Returns `None` at their end, or if they are invalid.
    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Publication> {
        let mut reader = Reader::new(bytes);
        let (topic_len, message_len) = (reader.u32()?, reader.u32()?);
        let topic = reader.bytes(topic_len as usize)?;
        let (prefix, channel) = topic.split_first_chunk()?;
        [Kind::Channel, Kind::Shard].into_iter().find(|kind| kind.prefix_of(channel) == *prefix)?;
        let message_at = HEADER_BYTES + topic.len();
        let encoded = bytes.split_off(..message_at + message_len as usize)?;
        Some(Publication { encoded: encoded.into(), message_at })
    }

    pub(crate) fn encoded(&self) -> &[u8] {
        &self.encoded
    }

    /// The size of its encoding.
    pub(crate) fn bytes(&self) -> usize {
        self.encoded.len()
    }

    /// The bytes of its channel's [`Topic`].
    pub(crate) fn topic(&self) -> &[u8] {
        &self.encoded[HEADER_BYTES..self.message_at]
    }

    /// The slot of a shard channel; `None` for a plain one.
    pub(crate) fn slot(&self) -> Option<u16> {
        let topic = self.topic();
        (topic[0] == Kind::Shard as u8).then(|| u16::from_be_bytes([topic[1], topic[2]]))
    }

    pub(crate) fn channel(&self) -> &[u8] {
        &self.topic()[TOPIC_HEADER_BYTES..]
    }

    pub(crate) fn message(&self) -> &[u8] {
        &self.encoded[self.message_at..]
    }
}

/// Whether a pattern matches a channel. As in Redis, not even `*` matches the empty name.
pub(crate) fn matches(pattern: &[u8], channel: &[u8]) -> bool {
    if channel.is_empty() { pattern.is_empty() } else { glob_matches(pattern, channel) }
}

/// The most that matching a pattern can cost. A unit of work is a nanosecond or two.
pub(crate) fn match_work(pattern: &[u8], channel: &[u8]) -> u64 {
    let retried = match memchr::memchr(b'*', pattern) {
        None => 0,
        Some(_) if pattern.len() * channel.len() > LONG_MATCH_WORK / 2 => LONG_MATCH_WORK,
        // What follows the first star may be tried at each byte.
        Some(star) => (pattern.len() - star) * channel.len(),
    };
    (32 + pattern.len() + retried) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publications_have_the_documented_layout_and_invalid_ones_are_refused() {
        let (plain, shard) = (Publication::new(false, b"ch", b"m"), Publication::new(true, b"foo", b""));
        assert_eq!(plain.encoded(), b"\x05\0\0\0\x01\0\0\0\0\0\0chm");
        assert_eq!((shard.slot(), shard.topic()), (Some(12_182), &b"\x01\x2f\x96foo"[..]));
        let both = [plain.encoded(), shard.encoded()].concat();
        let mut rest = &both[..];
        assert_eq!(
            [(); 3].map(|()| Publication::decode(&mut rest)),
            [Some(plain.clone()), Some(shard), None]
        );
        for len in 0..plain.bytes() {
            assert_eq!(Publication::decode(&mut &plain.encoded()[..len]), None);
        }
        assert_eq!(Publication::decode(&mut &b"\x05\0\0\0\x01\0\0\0\x02\0\0chm"[..]), None);
    }
}
