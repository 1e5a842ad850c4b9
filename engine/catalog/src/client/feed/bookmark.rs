//! A *bookmark* says that a feed has no change between two tokens, so that any token between them resumes at the later one.
//!
//! It is saved with the hold in the range of the span's first key, and so is found whatever has become of the ranges in those tokens.

use std::time::{Duration, Instant};

use logdrive::api::{CallError, Consumer, Error, Request};
use logdrive::runtime::GroupClient;
use logdrive::wire::requests::ChangesReply;
use logdrive::{LogIndex, levels};
use logdrive_shard::bytes::Reader;

use super::calls::call_by;
use super::holds::Cursor;
use super::token::FeedToken;
use super::walk::locate;

/// The pause before a range is sought again, after a split or a merge.
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Bookmark {
    pub(super) from: FeedToken,
    pub(super) to: FeedToken,
}

impl Bookmark {
    pub(super) fn covers(&self, token: &FeedToken) -> bool {
        token.has_reached(&self.from) && self.to.has_reached(token)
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
        // An earlier feed of this name may have had other keys.
        let is_own =
            |token: &FeedToken| (&token.name, &token.span) == (&self.options.name, &self.options.span);
        Ok(hold
            .and_then(|hold| Bookmark::decode(hold.bookmark()?))
            .filter(|it| is_own(&it.from) && is_own(&it.to)))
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
        let (range, index) = self.first_range(deadline).await?;
        call_by(&range, Request::save_bookmark(&self.options.name, index.0, &bytes), deadline).await?;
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
