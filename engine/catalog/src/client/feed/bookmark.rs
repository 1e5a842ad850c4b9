//! A *bookmark* says that a span has no write between two tokens, so that any token between them resumes at the later one. That holds for
//! each key by itself, so it leaves out the inner ranges in which nothing has happened.
//!
//! It is saved with the hold in the range of the span's first key, and so is found whatever has become of the ranges in those tokens.
//! The last range has a copy, to go on while the first is down.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use logdrive_api::levels;
use logdrive_formats::api::{CallError, Consumer, Error, Request};
use logdrive_formats::wire::requests::ChangesReply;
use logdrive_net::GroupClient;
use logdrive_shard::bytes::Reader;
use logdrive_shard::{GroupId, LogIndex};

use super::calls::call_by;
use super::holds::Cursor;
use super::token::{FeedToken, Part};
use super::walk::locate;
use crate::client::position::LEAP_MIN;
use crate::keys::Key;

/// The pause before a range is sought again, after a split or a merge.
const PAUSE: Duration = Duration::from_millis(20);
/// How long the other ranges wait for a call that they can do without.
const GLANCE: Duration = Duration::from_secs(1);
/// Stands for ranges that are left out. No token is behind it, and a waiting part moves no hold.
const OMITTED: Part = Part { group: GroupId(1), position: LogIndex(1), is_waiting: true };

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Bookmark {
    /// Its `ended` has the groups that the keys have left on their way.
    pub(super) from: FeedToken,
    pub(super) to: FeedToken,
}

impl Bookmark {
    /// Moves `token` to the bookmark's end wherever it is behind that. `None` if that could skip a write.
    pub(super) fn forward(&self, token: &FeedToken) -> Option<FeedToken> {
        // Between two bounds that both tokens have, the parts depend on each other, and move together.
        let is_bound = |key: &Key| {
            let parts = token.part_at(key).zip(self.to.part_at(key));
            parts.is_some_and(|(own, to)| own.group == to.group || own.is_waiting || to.is_waiting)
        };
        let keys = self.keys_with(token);
        let mut stretches = keys.chunk_by(|_, next| !is_bound(next)).peekable();
        let (mut parts, mut ended, mut start) = (Vec::new(), BTreeSet::new(), Key::default());
        while let Some(stretch) = stretches.next() {
            let source = if stretch.iter().all(|key| self.covers(key, token.part_of(key))) {
                ended.extend(self.to.ended.iter().copied());
                &self.to
            } else if stretch.iter().all(|key| token.position_of(key) >= self.to.position_of(key)) {
                token
            } else {
                return None;
            };
            let end = stretches.peek().map(|next| next[0].clone());
            let below = |key: &Key| source.parts.partition_point(|part| part.0 < *key);
            parts.extend_from_slice(
                &source.parts[below(&start)..end.as_ref().map_or(source.parts.len(), below)],
            );
            start = end.unwrap_or_default();
        }
        ended.retain(|it| !token.ended.contains(it));
        let ended = token.ended.iter().copied().chain(ended).collect();
        Some(FeedToken { name: token.name.clone(), span: token.span.clone(), parts, ended })
    }

    /// Moves the keys that it covers back to its beginning. The result can begin a bookmark, but no feed.
    pub(super) fn rewind(&self, token: &FeedToken) -> FeedToken {
        let mut parts = Vec::from_iter(self.keys_with(token).into_iter().map(|key| {
            let source = if self.covers(&key, token.part_of(&key)) { &self.from } else { token };
            let part = Part { is_waiting: false, ..source.part_of(&key) };
            (if key == token.span.start { Key::default() } else { key }, part)
        }));
        parts.dedup_by_key(|it| it.1);
        FeedToken { parts, ..token.clone() }
    }

    /// Whether `key` has passed `part` on its way. In another history, the index is in another group, or a leap away.
    fn covers(&self, key: &Key, part: Part) -> bool {
        let (from, to) = (self.from.part_of(key), self.to.part_of(key));
        let ends = [(from.group, from.position), (to.group, to.position)];
        let is_near = |(group, at): &(GroupId, LogIndex)| {
            *group == part.group && at.0.abs_diff(part.position.0) < LEAP_MIN
        };
        to != OMITTED
            && (from.position..=to.position).contains(&part.position)
            && ends.iter().chain(&self.from.ended).any(is_near)
    }

    /// The span's first key, and those at which a part begins here or in `token`, in order.
    fn keys_with(&self, token: &FeedToken) -> Vec<Key> {
        let parts = token.parts.iter().chain(&self.from.parts).chain(&self.to.parts);
        let starts = BTreeSet::from_iter(parts.map(|(start, _)| start.max(&token.span.start)));
        starts.into_iter().filter(|key| token.span.contains(key)).cloned().collect()
    }

    fn encode(&self) -> Vec<u8> {
        let from = self.from.to_bytes();
        [&(from.len() as u32).to_le_bytes()[..], &from, &self.to.to_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Bookmark> {
        let mut reader = Reader::new(bytes);
        let from = FeedToken::from_bytes(reader.prefixed()?).ok()?;
        Some(Bookmark { from, to: FeedToken::from_bytes(reader.rest()).ok()? })
    }
}

impl Cursor {
    /// The bookmark from `base` to here. It replaces `earlier`, so it keeps the ranges whose holds that has taken beyond `base`.
    pub(super) fn bookmark_from(&self, base: &FeedToken, earlier: Option<&Bookmark>) -> Bookmark {
        let (span, readers) = (&self.options.span, &self.parts.readers);
        let (mut from, mut to) = (base.clone(), self.token());
        for (at, ((start, reader), end)) in readers.iter().zip(readers.keys().skip(1)).enumerate() {
            let is_idle = base.part_at(start).is_some_and(|old| {
                (old.group, false) == (reader.part.group, reader.part.is_waiting)
                    && reader.changed_at < old.position
                    && earlier.is_none_or(|it| it.to.position_of(start) <= old.position)
            });
            if is_idle && *start > span.start && span.contains(end) && base.part_at(end).is_some() {
                to.parts[at].1 = OMITTED;
            }
        }
        to.parts.dedup_by(|a, b| a.1 == OMITTED && b.1 == OMITTED);
        from.parts.retain(|(start, _)| to.part_of(start) != OMITTED);
        from.ended = self.parts.left.iter().copied().collect();
        Bookmark { from, to }
    }

    /// The deadline of a call that the other ranges can do without.
    pub(super) fn glance(&self, deadline: Instant) -> Instant {
        self.client.share_of(deadline, self.client.patience(GLANCE))
    }

    /// The latest bookmark. This needs the leader of the span's first key.
    pub(super) async fn read_bookmark(&self, deadline: Instant) -> Result<Option<Bookmark>, CallError> {
        let hold = loop {
            let attempt = async {
                let (range, index) = self.first_range(deadline).await?;
                self.read_hold(&range, index, deadline).await
            };
            match attempt.await {
                Err(CallError {
                    error: Error::Moved { .. } | Error::NoSuchGroup | Error::Compacted, ..
                }) if self.client.now() + PAUSE < deadline => self.client.sleep(PAUSE).await,
                hold => break hold?,
            }
        };
        Ok(hold.and_then(|hold| self.bookmark_of(&hold)))
    }

    /// The bookmark that any replica of a range has. It may be old, but is still true.
    pub(super) async fn read_copy(&self, at: Part, deadline: Instant) -> Option<Bookmark> {
        let range = self.client.range(at.group, None);
        let hold = self.read_hold(&range, at.position, deadline).await.ok()??;
        self.bookmark_of(&hold)
    }

    fn bookmark_of(&self, hold: &Consumer) -> Option<Bookmark> {
        // An earlier feed of this name may have had other keys.
        let is_own =
            |token: &FeedToken| (&token.name, &token.span) == (&self.options.name, &self.options.span);
        Bookmark::decode(hold.bookmark()?).filter(|it| is_own(&it.from) && is_own(&it.to))
    }

    /// Returns whether a feed that resumes would find it. The feed may have been released, or the key may have left its range.
    pub(super) async fn save_bookmark(
        &self,
        bookmark: &Bookmark,
        deadline: Instant,
    ) -> Result<bool, CallError> {
        let bytes = bookmark.encode();
        if bytes.len() > logdrive_shard::Bookmark::BYTES_MAX {
            return Ok(false);
        }
        // The indexes of one key only rise. So with this serial, neither a late attempt nor a merge brings an older bookmark back.
        let (range, index) = self.first_range(self.glance(deadline)).await?;
        call_by(&range, Request::save_bookmark(&self.options.name, index.0, &bytes), deadline).await?;
        let last = bookmark.to.parts.iter().rfind(|it| self.options.span.contains(&it.0)).map(|it| it.1);
        if let Some(last) = last.filter(|last| last.group != range.id()) {
            // This serial rises too, and is below that of any later bookmark in either range.
            let copy = Request::save_bookmark(&self.options.name, index.0.min(last.position.0 - 1), &bytes);
            _ = call_by(&self.client.range(last.group, None), copy, self.glance(deadline)).await;
        }
        Ok(self.read_bookmark(deadline).await?.as_ref() == Some(bookmark))
    }

    /// The feed's hold in a range, at `index` or later.
    pub(super) async fn read_hold(
        &self,
        range: &GroupClient,
        index: LogIndex,
        deadline: Instant,
    ) -> Result<Option<Consumer>, CallError> {
        match ChangesReply::decode_holds(&call_by(range, Request::read_holds(index), deadline).await?.reply) {
            Some(table) => Ok(table.consumers().iter().find(|it| it.name == self.options.name).cloned()),
            None if self.client.0.service.level() < levels::BOOKMARKS => Ok(None),
            None => Err(CallError::new(range.id(), Error::QueryFailed)),
        }
    }

    /// The range of the span's first key, and its present index.
    async fn first_range(&self, deadline: Instant) -> Result<(GroupClient, LogIndex), CallError> {
        let key = &self.options.span.start;
        let range = self.client.for_key(key).group_by(deadline).await?;
        let position = locate(&range, key, deadline).await?.part.position;
        Ok((range, LogIndex(position.0 - 1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::Keys;

    fn token(parts: &[(&str, u64, u64)]) -> FeedToken {
        let parts =
            parts.iter().map(|it| (Key::from(it.0.as_bytes()), Part::new(GroupId(it.1), LogIndex(it.2))));
        let span = Keys { start: b"g"[..].into(), end: None };
        FeedToken { name: "index".into(), span, parts: parts.collect(), ended: Vec::new() }
    }

    #[test]
    fn token_of_another_history_is_not_forwarded() {
        // The keys pass through group 2, and are merged into a group that was recovered.
        let from = FeedToken { ended: vec![(GroupId(2), LogIndex(30))], ..token(&[("", 1, 10)]) };
        let bookmark = Bookmark { from, to: token(&[("", 3, 1 << 44)]) };
        for own in [("", 1, 10), ("", 2, 25), ("", 3, (1 << 44) - 5)] {
            assert_eq!(bookmark.forward(&token(&[own])).as_ref(), Some(&bookmark.to));
        }
        for other in [("", 1, 9), ("", 4, 25), ("", 1, 1 << 42), ("", 3, 25)] {
            assert_eq!(bookmark.forward(&token(&[other])), None);
        }
    }

    #[test]
    fn parts_that_are_ahead_or_omitted_stay() {
        let mut to = token(&[("", 1, 20), ("h", 5, 20), ("k", 2, 9), ("p", 4, 20)]);
        to.parts[2].1 = OMITTED;
        let bookmark = Bookmark { from: token(&[("", 1, 10), ("p", 4, 10)]), to };
        let before = token(&[("", 1, 10), ("k", 2, 7), ("m", 3, 8), ("p", 4, 30)]);
        let after = token(&[("", 1, 20), ("h", 5, 20), ("k", 2, 7), ("m", 3, 8), ("p", 4, 30)]);
        assert_eq!(bookmark.rewind(&after), before);
        assert_eq!(bookmark.forward(&before), Some(after));
    }
}
