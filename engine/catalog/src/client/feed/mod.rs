//! One feed over a span of keys.
//!
//! The keys are divided into *parts*, and each follows the log of one range. A split divides a part. At a merge, both parts wait for
//! each other, and go on as one. The parts at the edges may lie outside the span: their ranges have inherited the hold, and are followed
//! until it is released there.
//!
//! `parts` reads, `holds` keeps the logs, and `token` saves the position.

mod holds;
mod parts;
mod token;

use std::fmt;
use std::future::poll_fn;
use std::time::Instant;

use logdrive::api::CallError;
use logdrive::{GroupId, LogIndex};
use logdrive_shard::CONSUMER_NAME_BYTES_MAX;

use self::parts::Parts;
pub use self::token::FeedToken;
use super::RangeClient;
use crate::keys::{Key, Keys};

/// What a [`Feed`] reads, and how far it may lag.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FeedOptions {
    /// The name of its holds, of 1 to 64 bytes. Each feed of a cluster needs its own, and a range has room for 16.
    pub name: String,
    /// Its keys.
    pub span: Keys,
    /// How much log each range keeps for it, at most. The default is 1 GiB. With 0, it has no holds.
    pub held_bytes_max: u64,
}

impl FeedOptions {
    /// A feed of the keys from `start` up to `end`, or of all from `start` on.
    pub fn new(name: &str, start: &[u8], end: Option<&[u8]>) -> FeedOptions {
        let span = Keys { start: start.into(), end: end.map(Key::from) };
        FeedOptions { name: name.to_owned(), span, held_bytes_max: 1 << 30 }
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
        "no replica has the changes of group {group} from index {position} on: the feed's hold was exceeded or released, or the cluster \
         was recovered or restored. Begin a new feed, and read the keys again"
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

type Filter = Box<dyn Fn(&[u8], &Keys) -> bool + Send + Sync>;

/// The writes to a span of keys, from [`RangeClient::feed_by`]. It delivers each key's writes once and in order, whatever is split, merged
/// or moved. Writes to different ranges have no order. It works from any thread and any async runtime.
///
/// Dropping it leaves its holds in place, so that it can resume.
pub struct Feed {
    client: RangeClient,
    options: FeedOptions,
    filter: Filter,
    parts: Parts,
}

impl RangeClient {
    /// Resumes a feed from its `token`. Without one, it begins now: it holds the logs of its ranges, and has every write that begins after
    /// this call has returned. This needs feature level 7.
    ///
    /// A range may reach beyond the span, so `filter` gets each payload and the span, and says whether to deliver it.
    pub async fn feed_by(
        &self,
        options: FeedOptions,
        filter: impl Fn(&[u8], &Keys) -> bool + Send + Sync + 'static,
        token: Option<&FeedToken>,
        deadline: Instant,
    ) -> Result<Feed, FeedError> {
        check(&options.name, &options.span)?;
        let parts = match token {
            Some(token) if (&token.name, &token.span) != (&options.name, &options.span) => {
                return Err(FeedError::OtherFeed);
            }
            Some(token) => Parts::new(options.span.clone(), &token.parts, &token.ended),
            None => {
                let mut parts =
                    Parts::new(options.span.clone(), &self.hold_span(&options, deadline).await?, &[]);
                parts.readers.values_mut().for_each(|reader| reader.held_at = reader.part.position);
                parts
            }
        };
        Ok(Feed { client: self.clone(), options, filter: Box::new(filter), parts })
    }
}

impl Feed {
    /// Waits for the next write. Dropping the future loses nothing. After an error, another call tries the same position again, and goes
    /// on with the other ranges.
    #[allow(clippy::should_implement_trait, reason = "it is asynchronous")]
    pub async fn next(&mut self) -> Result<FeedChange, FeedError> {
        poll_fn(|context| self.parts.poll_change(context, &self.client, &self.filter)).await
    }

    /// The position after the last write that [`Feed::next`] has returned. Making it visits all ranges of the span.
    pub fn token(&self) -> FeedToken {
        FeedToken {
            name: self.options.name.clone(),
            span: self.options.span.clone(),
            parts: self.parts.readers.iter().map(|(start, reader)| (start.clone(), reader.part)).collect(),
            ended: self.parts.ended.iter().copied().collect(),
        }
    }
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").field("options", &self.options).finish_non_exhaustive()
    }
}

fn check(name: &str, span: &Keys) -> Result<(), FeedError> {
    let is_valid = (1..=CONSUMER_NAME_BYTES_MAX).contains(&name.len()) && span.contains(&span.start);
    is_valid.then_some(()).ok_or(FeedError::BadOptions)
}
