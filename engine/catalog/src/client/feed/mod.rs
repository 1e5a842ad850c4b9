//! One feed over a span of keys.
//!
//! The keys are divided into *parts*, and each follows the log of one range. A split divides a part. At a merge, both parts wait for
//! each other, and go on as one. The parts at the edges may lie outside the span: their ranges have inherited the hold, and are followed
//! until it is released there.
//!
//! `walk` takes and releases the holds, `holds` advances them, `parts` reads, and `token` saves the position. `calls` talks to one range.
//! `quiet` advances the holds while the consumer waits, and `bookmark` lets its token resume all the same.

mod bookmark;
mod calls;
mod holds;
mod parts;
mod quiet;
mod token;
mod types;
mod walk;

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::Poll;
use std::time::Instant;

use futures_lite::FutureExt;
use logdrive_formats::api::{CallError, Error};

use self::holds::Cursor;
use self::parts::Parts;
use self::quiet::Progress;
pub use self::token::FeedToken;
use self::types::check;
pub use self::types::{FeedChange, FeedError, FeedOptions};
use super::RangeClient;
use crate::keys::Keys;
use crate::lock;

/// The writes to a span of keys, from [`RangeClient::feed_by`]. It delivers each key's writes once and in order, whatever is split, merged
/// or moved. Writes to different ranges have no order. It works from any thread and any async runtime.
///
/// Dropping it leaves its holds in place, so that it can resume.
pub struct Feed {
    client: RangeClient,
    options: FeedOptions,
    state: State,
}

enum State {
    Reading(Box<Progress>),
    /// It reads or saves its bookmark, at this token. That work outlives a call that is dropped.
    Tending(FeedToken, Option<Mutex<Tending>>),
}

type Tending = Pin<Box<dyn Future<Output = (Box<Progress>, Result<(), FeedError>)> + Send>>;

impl RangeClient {
    /// Resumes a feed from its `token`. Without one, it begins now: it holds the logs of its ranges, and has every write that begins after
    /// this call has returned. This needs feature level 7, and fails with `NeedsLevel` below it.
    ///
    /// If it cannot begin, it spends the last quarter of its time, or five seconds, on releasing the holds that it has taken. Dropping the
    /// future leaves them to [`RangeClient::release_feed_by`].
    ///
    /// A range may reach beyond the span, so `filter` gets each payload and the span, and says whether to deliver it. If it tests
    /// nothing but the keys, set [`FeedOptions::filters_only_by_key`].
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
            Some(token) => Parts::at(token),
            None => {
                let mut parts =
                    Parts::new(options.span.clone(), self.hold_span(&options, deadline).await?, &[]);
                parts.readers.values_mut().for_each(|reader| reader.held_at = reader.part.position);
                parts
            }
        };
        let cursor = Cursor {
            client: self.clone(),
            options: options.clone(),
            filter: Box::new(filter),
            parts,
            pruning_failures: 0,
        };
        Ok(Feed {
            client: self.clone(),
            options,
            state: State::Reading(Box::new(Progress::new(cursor, token.is_some()))),
        })
    }
}

impl Feed {
    /// Waits for the next write. Dropping the future loses nothing. After an error, another call tries the same position again, and goes
    /// on with the other ranges.
    ///
    /// While every write that it has returned is acknowledged, it [can advance](FeedOptions::filters_only_by_key) the holds over writes outside the span.
    #[allow(clippy::should_implement_trait, reason = "it is asynchronous")]
    pub async fn next(&mut self) -> Result<FeedChange, FeedError> {
        loop {
            let progress = self.state.finish().await?;
            let needs_bookmark = progress.needs_bookmark;
            let change = poll_fn(|context| {
                if progress.needs_bookmark && !progress.has_looked {
                    return Poll::Ready(None);
                }
                let Cursor { client, filter, parts, .. } = &mut progress.cursor;
                match parts.poll_change(context, client, filter) {
                    Poll::Pending if progress.is_due() => Poll::Ready(None),
                    polled => polled.map(Some),
                }
            });
            match change.await {
                Some(Err(failure)) if needs_bookmark => self.state.begin_tending(Some(failure)),
                Some(change) => return change,
                None => self.state.begin_tending(None),
            }
        }
    }

    /// The position after the last write that [`Feed::next`] has returned. It makes no call, but it has an entry for each range, so take
    /// one when you save it rather than after every write.
    pub fn token(&self) -> FeedToken {
        self.state.token()
    }

    /// Lets the ranges discard the changes before `token`. Call it once the token is saved: an earlier one may no longer resume. It writes
    /// an entry in each range that has had changes, so call it every few seconds at most.
    ///
    /// If a range fails, the others still advance, and the next call tries it again. The feed itself goes on.
    pub async fn ack_by(&mut self, token: &FeedToken, deadline: Instant) -> Result<(), FeedError> {
        if (&token.name, &token.span) != (&self.options.name, &self.options.span) {
            return Err(FeedError::OtherFeed);
        }
        self.progress_by(deadline).await?.acknowledge(token, deadline).await
    }

    /// Ends the feed and its holds. After an error, [`RangeClient::release_feed_by`](crate::RangeClient::release_feed_by) finishes that.
    pub async fn release_by(mut self, deadline: Instant) -> Result<(), FeedError> {
        self.progress_by(deadline).await?.cursor.release(deadline).await
    }

    /// Whether it has resumed beyond its token.
    #[doc(hidden)]
    pub fn has_used_bookmark(&self) -> bool {
        matches!(&self.state, State::Reading(progress) if progress.has_used_bookmark)
    }

    /// Finishes what a dropped call of `next` has begun. If that has failed, it is repeated where it is needed.
    async fn progress_by(&mut self, deadline: Instant) -> Result<&mut Progress, FeedError> {
        if let State::Tending(token, _) = &self.state {
            let (client, group) = (&self.client, token.parts[0].1.group);
            let time_out = async {
                client.sleep(deadline.saturating_duration_since(client.now())).await;
                Err(CallError::new(group, Error::Unavailable))
            };
            _ = async { Ok(self.state.finish().await.is_ok()) }.or(time_out).await?;
        }
        self.state.finish().await
    }
}

impl State {
    fn token(&self) -> FeedToken {
        match self {
            State::Reading(progress) => progress.cursor.token(),
            State::Tending(token, _) => token.clone(),
        }
    }

    fn begin_tending(&mut self, failure: Option<FeedError>) {
        let token = self.token();
        *self = match std::mem::replace(self, State::Tending(token.clone(), None)) {
            State::Reading(mut progress) => {
                let work = async move {
                    let result = progress.tend(failure).await;
                    (progress, result)
                };
                State::Tending(token, Some(Mutex::new(Box::pin(work))))
            }
            tending => tending,
        };
    }

    async fn finish(&mut self) -> Result<&mut Progress, FeedError> {
        if let State::Tending(_, Some(work)) = self {
            let (progress, result) = poll_fn(|context| lock(work).as_mut().poll(context)).await;
            *self = State::Reading(progress);
            result?;
        }
        let State::Reading(progress) = self else {
            unreachable!("the work is missing only while it is made")
        };
        Ok(progress)
    }
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").field("options", &self.options).finish_non_exhaustive()
    }
}
