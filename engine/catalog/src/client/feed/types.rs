//! The options, items and errors of a feed.

use logdrive_formats::api::CallError;
use logdrive_shard::CONSUMER_NAME_BYTES_MAX;
use logdrive_shard::{GroupId, LogIndex};

use crate::keys::{Key, Keys};

/// What a [`Feed`](crate::Feed) reads, and how far it may lag.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FeedOptions {
    /// The name of its holds, of 1 to 64 bytes. Each feed of a cluster needs its own, and a range has room for 16.
    pub name: String,
    /// Its keys.
    pub span: Keys,
    /// How much log each range keeps for it, at most. The default is 1 GiB. With 0, it has no holds.
    pub held_bytes_max: u64,
    /// Your promise that the filter accepts every write that has a key of the span. The holds then pass the others by themselves, from
    /// feature level 8 on. Without it they wait for an acknowledgement, since the feed may resume with a filter that wants those writes.
    pub filters_only_by_key: bool,
    /// A quiet feed saves a bookmark once it has skipped this much, or an eighth of its hold.
    #[doc(hidden)]
    pub skipped_bytes_max: u64,
}

impl FeedOptions {
    /// A feed of the keys from `start` up to `end`, or of all from `start` on.
    pub fn new(name: &str, start: &[u8], end: Option<&[u8]>) -> FeedOptions {
        let span = Keys { start: start.into(), end: end.map(Key::from) };
        FeedOptions {
            name: name.to_owned(),
            span,
            held_bytes_max: 1 << 30,
            filters_only_by_key: false,
            skipped_bytes_max: 1 << 20,
        }
    }
}

/// A write that has executed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FeedChange {
    /// The range that executed it.
    pub group: GroupId,
    /// The index of its entry. Those of one key only rise, also through splits and merges.
    pub index: LogIndex,
    /// As proposed, with the timestamp filled in if it has a field for one.
    pub payload: Vec<u8>,
    /// The timestamp, if the leader has appended one instead.
    pub time: Option<u64>,
    /// Set if the machine [asks for that](logdrive::api::StateMachine::feeds_replies).
    pub reply: Option<Vec<u8>>,
}

/// Why a feed cannot begin or go on. No error skips a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FeedError {
    /// No replica that answers has the next changes of a range.
    #[error(
        "no replica has the changes of group {group} from index {position} on: the feed's hold was exceeded or released, the group \
         was removed, or the cluster was recovered or restored. Begin a new feed, and read the keys again"
    )]
    #[non_exhaustive]
    Lost {
        /// The range.
        group: GroupId,
        /// The first index that is missing.
        position: LogIndex,
    },
    /// A range could not be reached, or has refused a hold. The call can be repeated.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The bytes or the text are no token.
    #[error("the feed's token is damaged, or is no token: pass exactly what was saved")]
    BadToken,
    /// The token has another name or span.
    #[error("the token belongs to a feed with another name or other keys: use those, or begin a new feed")]
    OtherFeed,
    /// The name or the span is invalid.
    #[error(
        "a feed needs a name of 1 to {CONSUMER_NAME_BYTES_MAX} bytes, and a span that ends above its start"
    )]
    BadOptions,
}

pub(super) type Filter = Box<dyn Fn(&[u8], &Keys) -> bool + Send + Sync>;

pub(super) fn check(name: &str, span: &Keys) -> Result<(), FeedError> {
    let is_valid = (1..=CONSUMER_NAME_BYTES_MAX).contains(&name.len()) && span.contains(&span.start);
    is_valid.then_some(()).ok_or(FeedError::BadOptions)
}
