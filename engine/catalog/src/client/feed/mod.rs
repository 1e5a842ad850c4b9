//! One feed over a span of keys.
//!
//! The keys are divided into *parts*, and each follows the log of one range. A split divides a part. At a merge, both parts wait for
//! each other, and go on as one. The parts at the edges may lie outside the span: their ranges have inherited the hold, and are followed
//! until it is released there.
//!
//! `walk` takes and releases the holds, `holds` advances them, `parts` reads, and `token` saves the position. `calls` talks to one range.

mod calls;
mod holds;
mod parts;
mod token;
mod types;
mod walk;

use std::fmt;
use std::future::poll_fn;
use std::time::Instant;

use self::parts::Parts;
pub use self::token::FeedToken;
pub use self::types::{FeedChange, FeedError, FeedOptions};
use self::types::{Filter, check};
use super::RangeClient;
use crate::keys::Keys;

/// The writes to a span of keys, from [`RangeClient::feed_by`]. It delivers each key's writes once and in order, whatever is split, merged
/// or moved. Writes to different ranges have no order. It works from any thread and any async runtime.
///
/// Dropping it leaves its holds in place, so that it can resume.
pub struct Feed {
    client: RangeClient,
    options: FeedOptions,
    filter: Filter,
    parts: Parts,
    /// How many acknowledgements in a row could not release a range outside the span.
    pruning_failures: u32,
}

impl RangeClient {
    /// Resumes a feed from its `token`. Without one, it begins now: it holds the logs of its ranges, and has every write that begins after
    /// this call has returned. This needs feature level 7, and fails with `NeedsLevel` below it.
    ///
    /// If it cannot begin, it spends the last quarter of its time, or five seconds, on releasing the holds that it has taken. Dropping the
    /// future leaves them to [`RangeClient::release_feed_by`].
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
            Some(token) => {
                let parts = token.parts.iter().map(|(start, part)| (start.clone(), *part, None)).collect();
                Parts::new(options.span.clone(), parts, &token.ended)
            }
            None => {
                let mut parts =
                    Parts::new(options.span.clone(), self.hold_span(&options, deadline).await?, &[]);
                parts.readers.values_mut().for_each(|reader| reader.held_at = reader.part.position);
                parts
            }
        };
        Ok(Feed { client: self.clone(), options, filter: Box::new(filter), parts, pruning_failures: 0 })
    }
}

impl Feed {
    /// Waits for the next write. Dropping the future loses nothing. After an error, another call tries the same position again, and goes
    /// on with the other ranges.
    #[allow(clippy::should_implement_trait, reason = "it is asynchronous")]
    pub async fn next(&mut self) -> Result<FeedChange, FeedError> {
        poll_fn(|context| self.parts.poll_change(context, &self.client, &self.filter)).await
    }

    /// The position after the last write that [`Feed::next`] has returned. It makes no call, but it has an entry for each range, so take
    /// one when you save it rather than after every write.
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
