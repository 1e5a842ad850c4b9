//! Advancing the holds of a feed whose span is quiet, while other keys of its ranges are written.
//!
//! Its consumer waits in `next`, and saves no token. If it has acknowledged all that it got, the feed saves a bookmark from that token to
//! its position. Only then does it move the holds there, as an acknowledgement would.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use logdrive_api::levels;
use logdrive_formats::api::{CallError, Change, Error, Request};
use logdrive_shard::LogIndex;

use super::bookmark::Bookmark;
use super::calls::{PATIENCE, RANGES_AT_ONCE, call_by, decode};
use super::holds::{Cursor, IDLE_ENTRIES_MAX};
use super::parts::Skipped;
use super::token::{FeedToken, Part, STRAY_HOLDS};
use super::types::FeedError;
use crate::keys::Keys;

/// How long a few skipped changes may stay held.
const INTERVAL: Duration = Duration::from_secs(10);
/// Nothing is delivered while the holds advance. So the feed then reads for this many times as long.
const REST_FACTOR: u32 = 4;
/// The least rest after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A cursor, and what its consumer may resume from.
pub(super) struct Progress {
    pub(super) cursor: Cursor,
    /// The newest token that the feed was given or began with. It has read everything since.
    base: FeedToken,
    /// No token before `base` has to resume. One that a feed resumes from need not even be saved.
    is_acknowledged: bool,
    /// The latest that is known to be saved.
    bookmark: Option<Bookmark>,
    /// It has resumed, and has yet to read its bookmark.
    pub(super) needs_bookmark: bool,
    /// It has tried that, and reads on without it.
    pub(super) has_looked: bool,
    /// A bookmark has taken it beyond its token.
    pub(super) has_used_bookmark: bool,
    advanced_at: Instant,
    rests_until: Instant,
}

impl Progress {
    pub(super) fn new(cursor: Cursor, is_resumed: bool) -> Progress {
        let (now, level) = (cursor.client.now(), cursor.client.0.service.level());
        Progress {
            base: cursor.token(),
            is_acknowledged: !is_resumed,
            bookmark: None,
            // Until this node's service runs, the level is 0.
            needs_bookmark: is_resumed && may_skip(&cursor) && !(1..levels::BOOKMARKS).contains(&level),
            has_looked: false,
            has_used_bookmark: false,
            advanced_at: now,
            rests_until: now,
            cursor,
        }
    }

    pub(super) async fn acknowledge(
        &mut self,
        token: &FeedToken,
        deadline: Instant,
    ) -> Result<(), FeedError> {
        if self.go_to_bookmark(self.cursor.glance(deadline)).await.is_err() {
            self.raise_holds(token, deadline).await;
            self.go_to_bookmark(deadline).await?;
        }
        if token.has_reached(&self.base) {
            (self.base, self.is_acknowledged) = (token.clone(), true);
            let unacknowledged = &mut self.cursor.parts.unacknowledged;
            unacknowledged.retain(|start, index| token.position_of(start.max(&token.span.start)) <= *index);
        }
        // A hold that went back to discarded entries would keep nothing.
        let ahead =
            self.bookmark.as_ref().and_then(|it| it.forward(token)).filter(|it| !token.has_reached(it));
        self.cursor.hold_at(ahead.as_ref().unwrap_or(token), deadline).await?;
        if *token == self.cursor.token() {
            self.cursor.parts.left.clear();
            self.on_advanced();
        }
        Ok(())
    }

    /// Moves the holds that are behind `token`, in the ranges that answer. An unread bookmark may have taken others beyond it.
    async fn raise_holds(&self, token: &FeedToken, deadline: Instant) {
        let parts = Vec::from_iter(token.parts.iter().map(|it| it.1).filter(|part| !part.is_waiting));
        let writes = stream::iter(parts).map(|part| async move {
            if matches!(self.hold_in(part, deadline).await, Ok(Some(hold)) if hold < part.position) {
                self.cursor.advance(vec![(part, None)], deadline).await;
            }
        });
        writes.buffer_unordered(RANGES_AT_ONCE).count().await;
    }

    /// Whether to advance the holds without the consumer.
    pub(super) fn is_due(&self) -> bool {
        let Cursor { client, options, parts, .. } = &self.cursor;
        if !options.filters_only_by_key || !parts.unacknowledged.is_empty() || !may_skip(&self.cursor) {
            return false;
        }
        let (Skipped { bytes, entries }, now) = (&parts.skipped, client.now());
        let is_worthwhile = *bytes > options.skipped_bytes_max.min(options.held_bytes_max / 8)
            || *entries > IDLE_ENTRIES_MAX + parts.readers.len() as u64
            || ((*bytes > 0 || parts.strays_from.is_some()) && now >= self.advanced_at + INTERVAL);
        is_worthwhile && now >= self.rests_until && client.0.service.level() >= levels::BOOKMARKS
    }

    /// Looks for the bookmark, at first and after a read's `failure`, or else saves one.
    pub(super) async fn tend(&mut self, failure: Option<FeedError>) -> Result<(), FeedError> {
        let began = self.cursor.client.now();
        if let Some(failure) = failure {
            let result = self.get_past(failure, began + PATIENCE).await;
            // If the time has run out while nobody polled the feed, it tries again.
            return if self.cursor.client.now() > began + PATIENCE + RETRY_PAUSE { Ok(()) } else { result };
        }
        if self.needs_bookmark && !self.has_looked {
            self.has_looked = true;
            _ = self.go_to_bookmark(self.cursor.glance(began + PATIENCE)).await;
            return Ok(());
        }
        let advanced = self.advance(began + PATIENCE).await;
        let now = self.cursor.client.now();
        self.rests_until = now + REST_FACTOR * PATIENCE.min(now - began);
        if advanced == Ok(true) {
            self.on_advanced();
        } else {
            tracing::debug!(feed = ?self.cursor.options.name, error = ?advanced.err(), "a quiet feed's holds stay behind for now");
            self.rests_until += RETRY_PAUSE;
        }
        Ok(())
    }

    fn on_advanced(&mut self) {
        (self.cursor.parts.skipped, self.advanced_at) = (Skipped::default(), self.cursor.client.now());
    }

    /// A read may have failed because a bookmark has let its entries go, or its group. Only the latest one can tell that it is lost.
    async fn get_past(&mut self, failure: FeedError, deadline: Instant) -> Result<(), FeedError> {
        let glance = self.cursor.glance(deadline);
        let has_moved = if let FeedError::Lost { group, position } = failure {
            let copy = self.cursor.read_copy(Part::new(group, position), glance).await;
            copy.is_some_and(|copy| self.follow(&copy)) || self.go_to_bookmark(deadline).await?
        } else {
            self.go_to_bookmark(glance).await == Ok(true)
        };
        if has_moved { Ok(()) } else { Err(failure) }
    }

    /// Reads and follows the bookmark, unless that is done. Returns whether the cursor has moved.
    async fn go_to_bookmark(&mut self, deadline: Instant) -> Result<bool, FeedError> {
        if !self.needs_bookmark {
            return Ok(false);
        }
        let bookmark = self.cursor.read_bookmark(deadline).await?;
        let has_moved = bookmark.as_ref().is_some_and(|it| self.follow(it));
        (self.bookmark, self.needs_bookmark) = (bookmark, false);
        Ok(has_moved)
    }

    fn follow(&mut self, bookmark: &Bookmark) -> bool {
        let token = self.cursor.token();
        let Some(ahead) = bookmark.forward(&token) else { return false };
        if ahead != token {
            self.cursor.parts.skip_to(&ahead);
        }
        for &(group, position) in &bookmark.from.ended {
            self.cursor.parts.on_left(group, position);
        }
        let has_moved = !token.has_reached(&ahead);
        self.has_used_bookmark |= has_moved;
        has_moved
    }

    async fn advance(&mut self, deadline: Instant) -> Result<bool, FeedError> {
        self.go_to_bookmark(self.cursor.glance(deadline)).await?;
        if !self.is_acknowledged {
            let Some(held) = self.held_before_base(deadline).await? else { return Ok(false) };
            self.base = self.bookmark.as_ref().map(|it| it.rewind(&held)).unwrap_or(held);
            self.is_acknowledged = true;
        }
        let bookmark = self.cursor.bookmark_from(&self.base, self.bookmark.as_ref());
        if !self.cursor.token().has_reached(&self.base)
            || !self.cursor.save_bookmark(&bookmark, deadline).await?
        {
            return Ok(false);
        }
        let bookmark = self.bookmark.insert(bookmark);
        self.cursor.hold_at(&bookmark.to, deadline).await?;
        // A range that was to be released may just have taken the first key, and then has dropped the bookmark.
        let parts = &self.cursor.parts;
        let has_outside =
            parts.strays_from.is_some() || parts.readers.keys().any(|start| parts.is_outside(start));
        Ok(!has_outside || self.cursor.save_bookmark(bookmark, deadline).await?)
    }

    /// Where the holds are, if the feed has no change between there and `base`. The acknowledged token then lies between the two.
    async fn held_before_base(&self, deadline: Instant) -> Result<Option<FeedToken>, FeedError> {
        let bookmark = self.bookmark.as_ref();
        let mut held = bookmark.and_then(|it| it.forward(&self.base)).unwrap_or_else(|| self.base.clone());
        for &(group, end) in held.ended.iter().filter(|it| **it != STRAY_HOLDS) {
            if bookmark.is_none_or(|it| !it.to.ended.contains(&(group, end)))
                && self.hold_in(Part::new(group, end), deadline).await?.is_some_and(|hold| hold < end)
            {
                return Ok(None);
            }
        }
        let checks = stream::iter(held.parts.clone()).map(|(start, part)| async move {
            if part.is_waiting || bookmark.is_some_and(|it| it.to.part_at(&start) == Some(part)) {
                return Ok(Some(part.position));
            }
            self.held_before(part, deadline).await
        });
        let holds = checks.buffered(RANGES_AT_ONCE).collect::<Vec<_>>().await;
        for ((_, part), hold) in held.parts.iter_mut().zip(holds) {
            let Some(hold) = hold? else { return Ok(None) };
            part.position = hold;
        }
        Ok(Some(held))
    }

    /// The same for one part.
    async fn held_before(&self, part: Part, deadline: Instant) -> Result<Option<LogIndex>, FeedError> {
        let hold = self.hold_in(part, deadline).await?.unwrap_or(part.position);
        let is_quiet = hold <= part.position
            && !self.has_change(Part::new(part.group, hold), part.position, deadline).await?;
        Ok(is_quiet.then_some(hold))
    }

    async fn hold_in(&self, part: Part, deadline: Instant) -> Result<Option<LogIndex>, CallError> {
        let range = self.cursor.client.range(part.group, None);
        match self.cursor.read_hold(&range, LogIndex(part.position.0 - 1), deadline).await {
            Err(CallError { error: Error::NoSuchGroup | Error::Compacted | Error::Moved { .. }, .. }) => {
                Ok(None)
            }
            hold => Ok(hold?.map(|hold| hold.position.max(LogIndex(1)))),
        }
    }

    /// Whether a split, a merge or a write to the span lies between `at` and `end`.
    async fn has_change(&self, mut at: Part, end: LogIndex, deadline: Instant) -> Result<bool, FeedError> {
        let Cursor { client, options, filter, .. } = &self.cursor;
        let range = client.range(at.group, None);
        while at.position < end {
            let request = Request::read_changes(at.position, u32::MAX, Duration::ZERO);
            let (_, reply) = decode(at, call_by(&range, request, deadline).await)?;
            let counts = |change: &Change| match change {
                Change::Write { payload, .. } => filter(payload, &options.span),
                _ => true,
            };
            if reply.next == at.position || reply.changes.iter().filter(|it| it.index() < end).any(counts) {
                return Ok(true);
            }
            at.position = reply.next;
        }
        Ok(false)
    }
}

/// Whether it has holds, and there are keys outside its span.
fn may_skip(Cursor { options, .. }: &Cursor) -> bool {
    options.held_bytes_max > 0 && options.span != Keys::default()
}
