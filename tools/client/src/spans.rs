//! Queries, commands and deletes over a span of keys.

use logdrive_rows::wire::spans::{Ask, Bounds, CUT, Part, SpanQuery, SpanWrite};
use logdrive_rows::{Error, ErrorKind, RequestId, wire};

use crate::{Client, ReadPolicy};

/// The error for a query that a node does not know.
pub(crate) const OLD_NODE: &str = "a node is too old for this request; upgrade all nodes";

/// A request that passes over a span of keys, one part at a time and in order. It reaches each partition once, whatever is retried, split or
/// merged meanwhile. Each part is atomic, but the span is not.
#[derive(Debug)]
#[must_use = "call `next` or `finish`"]
pub struct Parts {
    client: Client,
    work: Work,
    /// Where the next part begins.
    from: Option<Vec<u8>>,
    end: Option<Vec<u8>>,
    /// A write that may have run. Only this very entry may be sent again.
    pending: Option<(RequestId, Part)>,
}

#[derive(Debug)]
enum Work {
    Query(Vec<u8>),
    Command(Vec<u8>),
    Delete,
}

impl Client {
    /// Has the machine [answer a query](logdrive_rows::Machine::query_span) for the keys from `from` up to but not including `end`.
    pub fn read_span(&self, from: impl AsRef<[u8]>, end: Option<&[u8]>, query: impl AsRef<[u8]>) -> Parts {
        self.parts(from.as_ref(), end, Work::Query(query.as_ref().to_vec()))
    }

    /// Has the machine [apply a command](logdrive_rows::Machine::apply_span) to those keys. It needs feature level 8.
    pub fn write_span(&self, from: impl AsRef<[u8]>, end: Option<&[u8]>, command: impl AsRef<[u8]>) -> Parts {
        self.parts(from.as_ref(), end, Work::Command(command.as_ref().to_vec()))
    }

    /// Deletes those keys without your machine, as in `client.delete_span("a", None).finish().await`. Each range is one part, whose cost does
    /// not grow with its rows. Request ids stay. It needs the rights admin and read, and feature level 8.
    pub fn delete_span(&self, from: impl AsRef<[u8]>, end: Option<&[u8]>) -> Parts {
        self.parts(from.as_ref(), end, Work::Delete)
    }

    fn parts(&self, from: &[u8], end: Option<&[u8]>, work: Work) -> Parts {
        let from = (!Bounds { from, end }.is_empty()).then(|| from.to_vec());
        Parts { client: self.clone(), work, from, end: end.map(<[u8]>::to_vec), pending: None }
    }

    /// The reply of the range that has `key`.
    pub(crate) async fn ask_span(
        &self,
        key: &[u8],
        policy: ReadPolicy,
        query: SpanQuery<'_>,
    ) -> Result<Vec<u8>, Error> {
        let range = self.ranges()?.for_key(key);
        let reply =
            self.call(true, |deadline| range.read_by(policy, query.encode(key), deadline)).await?.reply;
        let is_unknown = reply.get(1..) == Some(wire::MALFORMED.as_bytes());
        if is_unknown { Err(Error::new(ErrorKind::Unavailable, OLD_NODE)) } else { Ok(reply) }
    }

    pub(crate) async fn first_part(&self, policy: ReadPolicy, query: SpanQuery<'_>) -> Result<Part, Error> {
        wire::decode_part(&self.ask_span(query.bounds.from, policy, query).await?)
    }
}

impl Parts {
    /// Runs the next part, and returns its reply; `None` at the end.
    ///
    /// After an error, or if the future is dropped, another call goes on with the same part. Its write still runs only once, within the
    /// limits of a [request id](Client::write_with_id).
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let Parts { client, work, from: Some(from), end, pending } = self else { return Ok(None) };
        let bounds = Bounds { from, end: end.as_deref() };
        let part = match work {
            Work::Query(body) => {
                let query =
                    SpanQuery { version: client.version, body, ..SpanQuery::new(Ask::Machine, bounds) };
                client.first_part(client.reads, query).await?
            }
            Work::Command(body) => write_part(client, bounds, Some(body), pending).await?,
            Work::Delete => write_part(client, bounds, None, pending).await?,
        };
        (self.from, self.pending) = (part.next(bounds.end), None);
        Ok(Some(part.data))
    }

    /// Runs all remaining parts, and discards their replies. Like [`Parts::next`], it can be called again after an error.
    pub async fn finish(&mut self) -> Result<(), Error> {
        while self.next().await?.is_some() {}
        Ok(())
    }

    /// Where the next part begins; `None` at the end. All lower keys are done.
    pub fn position(&self) -> Option<&[u8]> {
        self.from.as_deref()
    }
}

/// Changes the first part, and returns it with the reply.
async fn write_part(
    client: &Client,
    bounds: Bounds<'_>,
    command: Option<&[u8]>,
    pending: &mut Option<(RequestId, Part)>,
) -> Result<Part, Error> {
    let (ask, version) =
        if command.is_some() { (Ask::PartBounds, client.version) } else { (Ask::RangeBounds, 0) };
    let (range, give_up) = (client.ranges()?.for_key(bounds.from), client.deadline());
    loop {
        let (id, part) = match &mut *pending {
            Some(pending) => pending,
            none => {
                let part = client.first_part(ReadPolicy::Linearizable, SpanQuery::new(ask, bounds)).await?;
                none.insert((client.request_id(bounds.from).await?, part))
            }
        };
        let write = SpanWrite { bounds: part.bounds(), version, id: Some(*id), command };
        let error = match client.command(true, |deadline| range.propose_by(write.encode(), deadline)).await {
            Ok(data) => return Ok(Part { data, ..part.clone() }),
            Err(error) => error,
        };
        let is_cut = error.kind() == ErrorKind::Unavailable && error.to_string() == CUT;
        // The id stores these two outcomes.
        if is_cut || error.kind() == ErrorKind::Rejected {
            *pending = None;
        }
        if !is_cut || client.now() >= give_up {
            return Err(error);
        }
    }
}
