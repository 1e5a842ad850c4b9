//! Following the writes to a span of keys.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::select_ok;
use logdrive_catalog::{FeedChange, FeedError, FeedOptions, FeedToken, Keys};
use logdrive_rows::wire::spans::{Ask, Bounds, SpanQuery, SpanWrite};
use logdrive_rows::{Error, ErrorKind, wire};
use logdrive_shard::LogIndex;

use crate::copied::{Copied, SEPARATOR};
use crate::spans::OLD_NODE;
use crate::{Client, Position, ReadPolicy};

/// A feed that resumes waits this long for its partitions. After that, its later calls ask for them.
const RESUME_WAIT: Duration = Duration::from_secs(1);

/// The writes to a span of keys, from [`Client::feed`] or [`Client::copy`]. Each key's writes arrive once and in order, whatever is split, merged or moved.
/// Writes to different ranges have no order, and rejected ones are left out.
#[derive(Debug)]
pub struct Feed {
    client: Client,
    span: Keys,
    /// The span with the rest of the partitions that it divides. Commands to these keys may write its rows.
    partitions: Arc<OnceLock<Keys>>,
    copied: Copied,
    feed: logdrive_catalog::Feed,
}

/// What a write has done.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// The machine has applied a command.
    #[non_exhaustive]
    Command {
        /// The key that it was sent to.
        key: Vec<u8>,
        /// As it was sent.
        command: Vec<u8>,
        /// What [`Rows::time`](logdrive_rows::Rows::time) was at least.
        time_ms: u64,
    },
    /// A [load](Client::load) has stored a row, or a [copy](Client::copy) has found it. A load that was repeated may report it again.
    #[non_exhaustive]
    Loaded {
        /// The row's key.
        key: Vec<u8>,
        /// Its value.
        value: Vec<u8>,
    },
    /// The machine has applied a command to a [part of a span](Client::write_span).
    #[non_exhaustive]
    SpanCommand {
        /// The first key.
        from: Vec<u8>,
        /// The first key above the part, if any.
        end: Option<Vec<u8>>,
        /// As it was sent.
        command: Vec<u8>,
        /// What [`Rows::time`](logdrive_rows::Rows::time) was at least.
        time_ms: u64,
    },
    /// The rows of a part of a span were [deleted](Client::delete_span).
    #[non_exhaustive]
    SpanDeleted {
        /// The first key.
        from: Vec<u8>,
        /// The first key above the part, if any.
        end: Option<Vec<u8>>,
    },
}

impl Client {
    /// Follows the keys from `from` up to but not including `end`. It resumes from a [token](Feed::token), or else begins now.
    ///
    /// Under `name`, which no other feed may have, each range keeps up to 1 GiB of log for the feed, until it [acknowledges](Feed::ack) a token
    /// or is [released](Client::release_feed). If it falls further behind, it fails with [`ErrorKind::Lost`]. It never skips a write:
    /// if a bound lies inside a partition, it has all commands to that partition.
    pub async fn feed(
        &self,
        name: &str,
        from: impl AsRef<[u8]>,
        end: Option<&[u8]>,
        token: Option<&str>,
    ) -> Result<Feed, Error> {
        let (span, token) = (keys_of(Bounds { from: from.as_ref(), end }), token.map(parse).transpose()?);
        let widened = match token {
            None => Some(self.widen(&span, None).await?),
            Some(_) if span.start.is_empty() && span.end.is_none() => Some(None),
            Some(_) => self.with_timeout(self.timeout.min(RESUME_WAIT)).widen(&span, None).await.ok(),
        };
        let partitions = widened.map(|wide| wide.unwrap_or_else(|| span.clone()));
        self.follow(name, span, partitions, token).await
    }

    /// Like [`Client::feed`], but it first returns the span's rows as [`Change::Loaded`], and then exactly the writes that those lack.
    /// Resume its tokens with this call, also those from among the rows.
    ///
    /// It widens the span to whole partitions, and reads each at one instant. So it fails with `Invalid` at a partition of more than 32 MiB.
    pub async fn copy(
        &self,
        name: &str,
        from: impl AsRef<[u8]>,
        end: Option<&[u8]>,
        token: Option<&str>,
    ) -> Result<Feed, Error> {
        let token = token.map(parse).transpose()?;
        let (span, is_new) = (
            self.widen(&keys_of(Bounds { from: from.as_ref(), end }), token.as_ref().map(|it| &it.1)).await?,
            token.is_none(),
        );
        let span = span.ok_or_else(|| Error::new(ErrorKind::Unavailable, OLD_NODE))?;
        let feed = self.follow(name, span.clone(), Some(span), token).await?;
        Ok(if is_new { Feed { copied: Copied::begin(&feed.span.start), ..feed } } else { feed })
    }

    async fn follow(
        &self,
        name: &str,
        span: Keys,
        partitions: Option<Keys>,
        token: Option<(Copied, FeedToken)>,
    ) -> Result<Feed, Error> {
        let partitions: Arc<OnceLock<Keys>> = Arc::new(partitions.map(OnceLock::from).unwrap_or_default());
        let (mut options, wide) =
            (FeedOptions::new(name, &span.start, span.end.as_deref()), Arc::clone(&partitions));
        options.filters_only_by_key = true;
        // No range begins inside a partition, so the span's ranges have these keys too.
        let filter =
            move |payload: &[u8], span: &Keys| wide.get().is_none_or(|wide| touches(payload, span, wide));
        let (copied, token) = token.unzip();
        let feed = self.ranges()?.feed_by(options, filter, token.as_ref(), self.deadline()).await;
        let feed = feed.map_err(|error| self.explain_feed(error))?;
        Ok(Feed { client: self.clone(), span, partitions, copied: copied.unwrap_or_default(), feed })
    }

    /// Asks any replica of the first range, the last, or one in `token` where the partitions end. `None` if that node is too old to tell.
    async fn widen(&self, span: &Keys, token: Option<&FeedToken>) -> Result<Option<Keys>, Error> {
        let query = SpanQuery::new(Ask::FeedBounds, bounds_of(span));
        if query.bounds.is_empty() {
            return Ok(Some(span.clone()));
        }
        // The caller's position would make it wait, and reports a loss only once.
        let (client, last) =
            (self.nearest(&Position::default(), None), query.bounds.short_key_of_last_range());
        let mut keys = BTreeSet::from([&span.start[..], &last[..]]);
        keys.extend(token.into_iter().flat_map(FeedToken::range_keys));
        let calls = Vec::from_iter(keys.into_iter().map(|key| Box::pin(client.widen_at(key, query))));
        let (wide, _) = select_ok(calls).await?;
        Ok(wide)
    }

    async fn widen_at(&self, key: &[u8], query: SpanQuery<'_>) -> Result<Option<Keys>, Error> {
        match self.ask_span(key, self.reads, query).await {
            Err(error) if error.to_string() == OLD_NODE => Ok(None),
            reply => Ok(Some(keys_of(wire::decode_part(&reply?)?.bounds()))),
        }
    }

    /// Ends a feed for good, so that the ranges no longer keep their logs for it.
    pub async fn release_feed(&self, name: &str) -> Result<(), Error> {
        self.ranges()?.release_feed_by(name, self.deadline()).await.map_err(|error| self.explain_feed(error))
    }

    fn explain_feed(&self, error: FeedError) -> Error {
        match error {
            FeedError::Call(failure) => self.explain(failure),
            FeedError::Lost { .. } => Error::new(ErrorKind::Lost, error),
            _ => Error::new(ErrorKind::Invalid, error),
        }
    }
}

impl Feed {
    /// Waits for the next write, and returns its changes: one for a command, and any number for others. Dropping the future loses nothing,
    /// and a call after an error tries again. While all that it has returned is acknowledged, writes to other keys do not count against the feed.
    pub async fn next(&mut self) -> Result<Vec<Change>, Error> {
        self.find_partitions().await?;
        loop {
            let changes = match self.copied.unread() {
                Some(from) => {
                    let (end, policy) = (self.span.end.as_deref(), ReadPolicy::Linearizable);
                    let part = self
                        .client
                        .first_part(policy, SpanQuery::new(Ask::Partitions, Bounds { from, end }))
                        .await?;
                    self.copied.add(&part, end);
                    part.rows().map(|(key, value)| Change::Loaded { key, value }).collect()
                }
                None => {
                    let write = self.feed.next().await.map_err(|error| self.client.explain_feed(error))?;
                    self.changes_of(&write)?
                }
            };
            if !changes.is_empty() {
                return Ok(changes);
            }
        }
    }

    async fn find_partitions(&mut self) -> Result<(), Error> {
        if self.partitions.get().is_none() {
            let wide = self.client.widen(&self.span, Some(&self.feed.token())).await?;
            self.partitions.get_or_init(|| wide.unwrap_or_else(|| self.span.clone()));
        }
        Ok(())
    }

    fn changes_of(&self, FeedChange { payload, index, .. }: &FeedChange) -> Result<Vec<Change>, Error> {
        let partitions = self.partitions.get().unwrap_or(&self.span);
        if let Some((time_ms, write)) = SpanWrite::decode(payload) {
            let parts = overlap(write, &self.span, partitions)
                .into_iter()
                .flat_map(|it| self.copied.lacking(it, index.0));
            let parts = parts.map(|part| (part.from.to_vec(), part.end.map(<[u8]>::to_vec)));
            return Ok(Vec::from_iter(parts.map(|(from, end)| match write.command {
                Some(command) => Change::SpanCommand { from, end, command: command.into(), time_ms },
                None => Change::SpanDeleted { from, end },
            })));
        }
        let (time_ms, mut changes) = wire::decode_changes(payload)?;
        changes.retain(|it| {
            key_within(it, &self.span, partitions).is_some_and(|key| self.copied.lacks(key, index.0))
        });
        Ok(Vec::from_iter(changes.into_iter().map(|change| match change {
            wire::Change::Command(it) => {
                Change::Command { key: it.key.into(), command: it.body.into(), time_ms }
            }
            wire::Change::Loaded { key, value } => Change::Loaded { key: key.into(), value: value.into() },
        })))
    }

    /// The position after the last write that [`Feed::next`] has returned. Save it together with the effects of those writes.
    pub fn token(&self) -> String {
        let token = self.feed.token();
        let copied = self.copied.pruned(|part, index| {
            part.overlap(bounds_of(&self.span))
                .is_none_or(|it| token.has_passed(it.from, it.end, LogIndex(index)))
        });
        format!("{copied}{token}")
    }

    /// Lets the ranges discard the writes before a token that you have saved. It costs a write in each busy range, so call it every few seconds.
    pub async fn ack(&mut self, token: &str) -> Result<(), Error> {
        let (_, token) = parse(token)?;
        self.find_partitions().await?;
        self.feed
            .ack_by(&token, self.client.deadline())
            .await
            .map_err(|error| self.client.explain_feed(error))
    }
}

/// It passes what cannot be decoded, so that [`Feed::next`] reports that.
fn touches(payload: &[u8], span: &Keys, partitions: &Keys) -> bool {
    if let Some((_, write)) = SpanWrite::decode(payload) {
        return overlap(write, span, partitions).is_some();
    }
    let Ok((_, changes)) = wire::decode_changes(payload) else { return true };
    changes.iter().any(|change| key_within(change, span, partitions).is_some())
}

fn key_within<'a>(change: &wire::Change<'a>, span: &Keys, partitions: &Keys) -> Option<&'a [u8]> {
    match *change {
        wire::Change::Command(command) => partitions.contains(command.key).then_some(command.key),
        wire::Change::Loaded { key, .. } => span.contains(key).then_some(key),
    }
}

fn overlap<'a>(write: SpanWrite<'a>, span: &'a Keys, partitions: &'a Keys) -> Option<Bounds<'a>> {
    write.bounds.overlap(bounds_of(if write.command.is_some() { partitions } else { span }))
}

fn bounds_of(keys: &Keys) -> Bounds<'_> {
    Bounds { from: &keys.start, end: keys.end.as_deref() }
}

fn keys_of(bounds: Bounds<'_>) -> Keys {
    let mut keys = Keys::default();
    (keys.start, keys.end) = (bounds.from.into(), bounds.end.map(Into::into));
    keys
}

fn parse(token: &str) -> Result<(Copied, FeedToken), Error> {
    let (copied, token) = token.rsplit_once(SEPARATOR).unwrap_or(("", token));
    Copied::parse(copied)
        .zip(token.parse().ok())
        .ok_or_else(|| Error::new(ErrorKind::Invalid, FeedError::BadToken))
}
