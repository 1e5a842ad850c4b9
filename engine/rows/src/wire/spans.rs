//! Requests over a span of keys, since 0.1.4 (not released yet). Each covers a *part* of the span that lies in one range.
//!
//! ```text
//! entry   the mark `LATER` (14), time (8), version (4), 1 for a command or 2 for a delete, id or zeros (16), from, end, body
//! query   2, 8, kind (1), version (4), rows (4), the key that routes it, from, end, body
//! result  of a query: the page of a scan, or index (8), from, end, data
//! ```
//!
//! An empty end stands for none. An entry affects exactly its bounds or nothing, so a feed can tell from the entry what it has changed.

use logdrive_shard::bytes::Reader;

use crate::RequestId;
pub use crate::bounds::Bounds;

/// Begins the entries of later kinds: a load whose time and whose first length are all ones.
pub(crate) const LATER: [u8; 14] = [1, !0, !0, !0, !0, !0, !0, !0, !0, 3, !0, !0, !0, !0];
pub(crate) const TIME_AT: usize = LATER.len();
pub(crate) const VERSION_AT: usize = TIME_AT + 8;
const COMMAND: u8 = 1;
const DELETE: u8 = 2;
const QUERY: [u8; 2] = [2, 8];

/// The error for an entry that reaches beyond its range. Its id stores it, so no copy of the entry can run later.
pub const CUT: &str = "the range ends inside the span; try again";
/// The most rows in a part for a machine, unless it is a single partition.
pub const PART_ROWS_MAX: u32 = 4_096;

/// An entry that changes a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanWrite<'a> {
    /// Not empty.
    pub bounds: Bounds<'a>,
    pub version: u32,
    pub id: Option<RequestId>,
    /// `None` deletes the rows.
    pub command: Option<&'a [u8]>,
}

impl<'a> SpanWrite<'a> {
    pub fn encode(self) -> Vec<u8> {
        let (kind, id) =
            (self.command.map_or(DELETE, |_| COMMAND), self.id.map_or([0; 16], RequestId::to_bytes));
        let head = [&LATER[..], &[0; 8], &self.version.to_le_bytes(), &[kind], &id].concat();
        finish(head, self.bounds, self.command.unwrap_or_default())
    }

    /// With its time.
    pub fn decode(payload: &'a [u8]) -> Option<(u64, SpanWrite<'a>)> {
        let mut reader = Reader::new(payload.strip_prefix(&LATER)?);
        let (time, version, kind, id) = (reader.u64()?, reader.u32()?, reader.u8()?, reader.array()?);
        let (id, bounds) = ((id != [0; 16]).then(|| RequestId::from_bytes(id)), read_bounds(&mut reader)?);
        let command = match (kind, version, reader.rest()) {
            (COMMAND, _, body) => Some(body),
            (DELETE, 0, []) => None,
            _ => return None,
        };
        Some((time, SpanWrite { bounds, version, id, command }))
    }
}

/// What a query returns of the span's first part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// The page of a scan, with empty values. Its next key may be the end of the span.
    Keys,
    /// The same for the last part, descending. Its next key is the end of the next page.
    LastKeys,
    /// The same with values.
    LastRows,
    /// Only the bounds of all that the range has.
    RangeBounds,
    /// Only the bounds. Like the next two, the part divides no partition.
    PartBounds,
    /// The machine's reply.
    Machine,
    /// The rows.
    Partitions,
    /// The whole span, widened to the bounds of partitions. Any replica of any range knows that.
    FeedBounds,
}

impl Ask {
    /// By their number on the wire.
    const ALL: [Ask; 8] = [
        Ask::Keys,
        Ask::LastKeys,
        Ask::LastRows,
        Ask::RangeBounds,
        Ask::PartBounds,
        Ask::Machine,
        Ask::Partitions,
        Ask::FeedBounds,
    ];
}

/// A query whose result is a page or a [`Part`].
#[derive(Clone, Copy, Debug)]
pub struct SpanQuery<'a> {
    pub ask: Ask,
    /// Not empty.
    pub bounds: Bounds<'a>,
    pub rows_max: u32,
    pub version: u32,
    pub body: &'a [u8],
}

impl<'a> SpanQuery<'a> {
    pub fn new(ask: Ask, bounds: Bounds<'a>) -> SpanQuery<'a> {
        SpanQuery { ask, bounds, rows_max: PART_ROWS_MAX, version: 0, body: &[] }
    }

    /// For the range of `key`.
    pub fn encode(self, key: &[u8]) -> Vec<u8> {
        let numbers = [self.version, self.rows_max, key.len() as u32].map(u32::to_le_bytes);
        finish([&QUERY[..], &[self.ask as u8], numbers.as_flattened(), key].concat(), self.bounds, self.body)
    }

    /// With that key.
    pub(crate) fn decode(request: &'a [u8]) -> Option<(&'a [u8], SpanQuery<'a>)> {
        let mut reader = Reader::new(request.strip_prefix(&QUERY)?);
        let (ask, version, rows_max) =
            (*Ask::ALL.get(usize::from(reader.u8()?))?, reader.u32()?, reader.u32()?);
        let (key, bounds) = (reader.prefixed()?, read_bounds(&mut reader)?);
        Some((key, SpanQuery { ask, bounds, rows_max, version, body: reader.rest() }))
    }
}

/// The result of a [`SpanQuery`].
#[derive(Clone, Debug)]
pub struct Part {
    /// It shows the writes up to this index of its keys, and no later one.
    pub index: u64,
    pub from: Vec<u8>,
    pub end: Option<Vec<u8>>,
    pub data: Vec<u8>,
}

impl Part {
    pub(crate) fn encode(index: u64, bounds: Bounds<'_>, data: &[u8]) -> Vec<u8> {
        finish(index.to_le_bytes().to_vec(), bounds, data)
    }

    pub(crate) fn decode(result: &[u8]) -> Option<Part> {
        let mut reader = Reader::new(result);
        let (index, Bounds { from, end }) = (reader.u64()?, read_bounds(&mut reader)?);
        Some(Part { index, from: from.to_vec(), end: end.map(<[u8]>::to_vec), data: reader.rest().to_vec() })
    }

    /// The keys that it covers.
    pub fn bounds(&self) -> Bounds<'_> {
        Bounds { from: &self.from, end: self.end.as_deref() }
    }

    /// Where the next part begins, in a span that has this end.
    pub fn next(&self, end: Option<&[u8]>) -> Option<Vec<u8>> {
        self.end.clone().filter(|from| !Bounds { from, end }.is_empty())
    }

    /// Its data as keys and values.
    pub fn rows(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let mut reader = Reader::new(&self.data);
        std::iter::from_fn(move || Some((reader.prefixed()?.to_vec(), reader.prefixed()?.to_vec())))
    }
}

fn finish(mut out: Vec<u8>, bounds: Bounds<'_>, body: &[u8]) -> Vec<u8> {
    for key in [bounds.from, bounds.end.unwrap_or_default()] {
        out.extend_from_slice(&(key.len() as u32).to_le_bytes());
        out.extend_from_slice(key);
    }
    out.extend_from_slice(body);
    out
}

fn read_bounds<'a>(reader: &mut Reader<'a>) -> Option<Bounds<'a>> {
    let (from, end) = (reader.prefixed()?, reader.prefixed()?);
    Some(Bounds { from, end: (!end.is_empty()).then_some(end) }).filter(|bounds| !bounds.is_empty())
}
