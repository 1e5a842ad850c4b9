//! Following the writes to a span of keys.

use logdrive_catalog::{FeedError, FeedOptions, FeedToken, Keys};
use logdrive_rows::{Error, ErrorKind, wire};

use crate::Client;

/// The writes to a span of keys, from [`Client::feed`]. Each key's writes arrive once and in order, whatever is split, merged or moved.
/// Writes to different ranges have no order, and rejected ones are left out.
#[derive(Debug)]
pub struct Feed {
    client: Client,
    span: Keys,
    feed: logdrive_catalog::Feed,
}

/// What a write has done to one key.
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
        /// What [`Rows::time`](crate::Rows::time) was at least.
        time_ms: u64,
    },
    /// A [load](Client::load) has stored a row. A load that was repeated may report it again.
    #[non_exhaustive]
    Loaded {
        /// The row's key.
        key: Vec<u8>,
        /// Its value.
        value: Vec<u8>,
    },
}

impl Client {
    /// Follows the keys from `from` up to but not including `end`. It resumes from a [token](Feed::token), or else begins now.
    ///
    /// Under `name`, which no other feed may have, each range keeps up to 1 GiB of log for the feed, until it [acknowledges](Feed::ack) a token
    /// or is [released](Client::release_feed). If it falls further behind, it fails with [`ErrorKind::Lost`]. It never skips a write.
    pub async fn feed(
        &self,
        name: &str,
        from: impl AsRef<[u8]>,
        end: Option<&[u8]>,
        token: Option<&str>,
    ) -> Result<Feed, Error> {
        let (mut options, token) =
            (FeedOptions::new(name, from.as_ref(), end), token.map(parse).transpose()?);
        let span = options.span.clone();
        options.filters_only_by_key = true;
        let feed = self.ranges()?.feed_by(options, touches, token.as_ref(), self.deadline()).await;
        Ok(Feed { client: self.clone(), span, feed: feed.map_err(|error| self.explain_feed(error))? })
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
    /// Waits for the next write, and returns its changes: one for a command, and any number for a load. Dropping the future loses nothing,
    /// and a call after an error tries again. While all that it has returned is acknowledged, writes to other keys do not count against the feed.
    pub async fn next(&mut self) -> Result<Vec<Change>, Error> {
        loop {
            let write = self.feed.next().await.map_err(|error| self.client.explain_feed(error))?;
            let (time_ms, changes) = wire::decode_changes(&write.payload)?;
            let changes = Vec::from_iter(changes.into_iter().filter_map(|change| match change {
                wire::Change::Command(wire::Command { key, body, .. }) => {
                    self.span.contains(key).then(|| Change::Command {
                        key: key.into(),
                        command: body.into(),
                        time_ms,
                    })
                }
                wire::Change::Loaded { key, value } => {
                    self.span.contains(key).then(|| Change::Loaded { key: key.into(), value: value.into() })
                }
            }));
            if !changes.is_empty() {
                return Ok(changes);
            }
        }
    }

    /// The position after the last write that [`Feed::next`] has returned. Save it together with the effects of those writes.
    pub fn token(&self) -> String {
        self.feed.token().to_string()
    }

    /// Lets the ranges discard the writes before a token that you have saved. It costs a write in each busy range, so call it every few seconds.
    pub async fn ack(&mut self, token: &str) -> Result<(), Error> {
        self.feed
            .ack_by(&parse(token)?, self.client.deadline())
            .await
            .map_err(|error| self.client.explain_feed(error))
    }
}

/// It passes what cannot be decoded, so that [`Feed::next`] reports that.
fn touches(payload: &[u8], span: &Keys) -> bool {
    let Ok((_, changes)) = wire::decode_changes(payload) else { return true };
    changes.iter().any(
        |(wire::Change::Command(wire::Command { key, .. }) | wire::Change::Loaded { key, .. })| {
            span.contains(key)
        },
    )
}

fn parse(token: &str) -> Result<FeedToken, Error> {
    token.parse().map_err(|error| Error::new(ErrorKind::Invalid, error))
}
