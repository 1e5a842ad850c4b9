//! Entries, queries and replies. A client encodes a request, sends it to the range of its (first) key, and decodes the reply.
//!
//! ```text
//! entry   1, time (8), kind (1), then   command: version (4), key, [id (16)], body     load: key, value, key, value ...
//! query   2, kind (1), then             machine: version (4), key, body                time: key
//!                                       scan: rows (4), bytes (4), from, [end]
//! reply   0 and the result, or an error's kind (1) and its text
//! ```
//!
//! Numbers are little-endian. A key or value follows its length (4). From feature level 8, a command's version may carry a mark, which
//! `trial.rs` describes.
//!
//! A client can put any bytes into the log, so an entry that does not decode is skipped as malformed, by every build and for ever. New
//! kinds of entries therefore begin with `LATER`, which is a malformed load whose time is all ones. A leader that does not know the kind writes
//! the time there, and all replicas refuse the entry. One that knows it leaves the mark, and a replica that cannot follow stops. A node of release
//! 0.1.3 would not stop, so such kinds need feature level 8 or later. Its feeds fail at them, and so miss no change. [`spans`] has those kinds.

pub mod spans;

use logdrive_api::prefetch::{AHEAD, prefetch_bytes};
use logdrive_shard::bytes::Reader;

use self::spans::{LATER, Part, SpanQuery, SpanWrite};
use crate::{Error, ErrorKind, RequestId};

/// The longest key.
pub const KEY_BYTES_MAX: usize = 4 << 10;
const _: () = assert!(KEY_BYTES_MAX == logdrive_api::KeyRange::LONG_BOUND_BYTES_MAX);
/// The longest value.
pub const VALUE_BYTES_MAX: usize = 8 << 20;
/// The most bytes of keys and values that one command writes.
pub const WRITTEN_BYTES_MAX: usize = 16 << 20;
/// The longest reply to a command. Sessions and request ids store it.
pub const COMMAND_REPLY_BYTES_MAX: usize = 256 << 10;
/// The longest reply to a query.
pub const QUERY_REPLY_BYTES_MAX: usize = 32 << 20;
/// A page of a scan ends with the row that reaches this size, whatever was asked for.
pub const PAGE_BYTES_MAX: u32 = 4 << 20;
/// What a row adds to a load or a page, beside its key and value.
pub const ROW_HEADER_BYTES: usize = 8;
/// The text of an error is cut at this length.
const MESSAGE_BYTES_MAX: usize = 4 << 10;

const ENTRY: u8 = 1;
const QUERY: u8 = 2;
/// Where the leader writes the time.
pub(crate) const TIME_AT: usize = 1;
/// Where it writes the time to refuse a command. The time's highest byte is 0, and turns the kind into [`REFUSED`].
pub(crate) const REFUSAL_AT: usize = TIME_AT + 1;
/// Where a command has its version.
pub(crate) const VERSION_AT: usize = TIME_AT + 9;
/// Where a scan has its first key.
pub(crate) const SCAN_KEY_AT: usize = 14;
/// The error for a refused command. Sessions store it, so all builds need the same text.
pub const TOO_NEW: &str = "the request has a later version than the node's machine; upgrade the nodes first";

/// The error for a request that a node cannot decode, such as a query of a later kind.
pub const MALFORMED: &str = "the request is malformed; send it with the client for a machine over rows";
/// The error for a descending page whose key has led to a range that ends before the span does.
pub const NOT_LAST_RANGE: &str = "the span ends in a later range; ask again with a key of that range";

// The kinds of entries. Add none here: see `LATER`.
const REFUSED: u8 = 0;
const COMMAND: u8 = 1;
const COMMAND_WITH_ID: u8 = 2;
const LOAD: u8 = 3;
const TIME: u8 = 4;
const CORRECTION: u8 = 5;
pub(crate) const TIME_ENTRY: [u8; 10] = entry_head(TIME);
pub(crate) const CORRECTION_ENTRY: [u8; 10] = entry_head(CORRECTION);

// The kinds of queries. `spans` has 8.
const OF_MACHINE: u8 = 1;
const SCAN: u8 = 2;
const OF_TIME: u8 = 3;

pub(crate) const OK: u8 = 0;
/// The kinds of errors in replies, which are numbered from 1.
const ERROR_KINDS: [ErrorKind; 4] =
    [ErrorKind::Rejected, ErrorKind::Invalid, ErrorKind::Unknown, ErrorKind::Unavailable];

/// A command for [`Machine::apply`](crate::Machine::apply). [`decode_reply`] reads its reply.
pub fn encode_command(key: &[u8], version: u32, id: Option<RequestId>, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(34 + key.len() + body.len());
    out.extend_from_slice(&entry_head(if id.is_some() { COMMAND_WITH_ID } else { COMMAND }));
    out.extend_from_slice(&version.to_le_bytes());
    put_prefixed(&mut out, key);
    out.extend(id.into_iter().flat_map(RequestId::to_bytes));
    out.extend_from_slice(body);
    out
}

/// An entry that adds rows, whose keys must ascend. It has 10 bytes beside its rows. [`decode_loaded`] reads its reply.
pub fn encode_load<K: AsRef<[u8]>, V: AsRef<[u8]>>(rows: &[(K, V)]) -> Vec<u8> {
    let mut out = entry_head(LOAD).to_vec();
    rows.iter().for_each(|(key, value)| put_row(&mut out, key.as_ref(), value.as_ref()));
    out
}

/// A query for [`Machine::query`](crate::Machine::query). [`decode_reply`] reads its reply.
pub fn encode_query(key: &[u8], version: u32, body: &[u8]) -> Vec<u8> {
    [&[QUERY, OF_MACHINE][..], &version.to_le_bytes(), &(key.len() as u32).to_le_bytes(), key, body].concat()
}

/// A query for the rows from `from` up to but not including `end`, as far as one range has them. The page ends with the row that
/// reaches a limit. [`decode_page`] reads its reply.
pub fn encode_scan(from: &[u8], end: Option<&[u8]>, rows_max: u32, bytes_max: u32) -> Vec<u8> {
    let mut out = Vec::with_capacity(SCAN_KEY_AT + from.len() + end.map_or(0, |end| 4 + end.len()));
    out.extend([QUERY, SCAN].into_iter().chain(rows_max.to_le_bytes()).chain(bytes_max.to_le_bytes()));
    [from].into_iter().chain(end).for_each(|key| put_prefixed(&mut out, key));
    out
}

/// A query for one row. It is the scan of only that key, which every release answers. [`decode_get`] reads its reply.
pub fn encode_get(key: &[u8]) -> Vec<u8> {
    let [limit, len, end_len] = [1, key.len(), key.len() + 1].map(|it| (it as u32).to_le_bytes());
    [&[QUERY, SCAN][..], &limit, &limit, &len, key, &end_len, key, &[0]].concat()
}

/// Whether a scan has only one key.
pub(crate) fn is_get(from: &[u8], end: Option<&[u8]>) -> bool {
    end.and_then(|end| end.strip_suffix(&[0])) == Some(from)
}

/// A query for the time of the range that has `key`. [`decode_time`] reads its reply.
pub fn encode_time_query(key: &[u8]) -> Vec<u8> {
    [&[QUERY, OF_TIME][..], &(key.len() as u32).to_le_bytes(), key].concat()
}

/// The machine's reply to a command or query.
pub fn decode_reply(mut reply: Vec<u8>) -> Result<Vec<u8>, Error> {
    result_of(&reply)?;
    reply.remove(0);
    Ok(reply)
}

/// The reply to a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loaded {
    /// All rows are stored.
    All,
    /// Nothing was stored, because the range ends after this many rows. That is at least one. Send those and the rest separately.
    Cut(usize),
}

/// A load is `Rejected` as a whole if one of its keys has another value already.
pub fn decode_loaded(reply: &[u8]) -> Result<Loaded, Error> {
    match result_of(reply)? {
        [] => Ok(Loaded::All),
        rows => Ok(Loaded::Cut(u32::from_le_bytes(rows.try_into().map_err(|_| unreadable())?) as usize)),
    }
}

/// The reply to a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Keys and values. There may be none even if the scan goes on.
    pub rows: Vec<(Vec<u8>, Vec<u8>)>,
    /// The `from` of the next page; `None` at the end of the scan.
    pub next: Option<Vec<u8>>,
}

/// The reply has the rows, and then the next key or an empty one.
pub fn decode_page(reply: &[u8]) -> Result<Page, Error> {
    let mut page = LentPage::decode(reply.to_vec())?;
    let rows = std::iter::from_fn(|| page.next_row().map(|(key, value)| (key.to_vec(), value.to_vec())));
    Ok(Page { rows: rows.collect(), next: page.next })
}

/// A [`Page`] whose rows stay in the reply.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct LentPage {
    reply: Vec<u8>,
    /// Where the next row begins.
    at: usize,
    pub rows_left: usize,
    pub next: Option<Vec<u8>>,
}

impl LentPage {
    pub fn decode(reply: Vec<u8>) -> Result<LentPage, Error> {
        let (mut reader, mut rows_left) = (Reader::new(result_of(&reply)?), 0);
        loop {
            let key = reader.prefixed().ok_or_else(unreadable)?;
            if reader.left() == 0 {
                let next = (!key.is_empty()).then(|| key.to_vec());
                return Ok(LentPage { reply, at: 1, rows_left, next });
            }
            let value = reader.prefixed().ok_or_else(unreadable)?;
            // Each row's length leads to the next, so the cache misses overlap only by a guess: that rows have one size.
            let guess = reply.len() - reader.left() + AHEAD * (ROW_HEADER_BYTES + key.len() + value.len());
            prefetch_bytes(reply.get(guess..guess + 128).unwrap_or_default());
            rows_left += 1;
        }
    }

    pub fn next_row(&mut self) -> Option<(&[u8], &[u8])> {
        self.rows_left = self.rows_left.checked_sub(1)?;
        let mut reader = Reader::new(&self.reply[self.at..]);
        let row = (reader.prefixed()?, reader.prefixed()?);
        self.at = self.reply.len() - reader.left();
        Some(row)
    }
}

/// The value of the row, in the reply's own allocation.
pub fn decode_get(reply: Vec<u8>) -> Result<Option<Vec<u8>>, Error> {
    let mut page = LentPage::decode(reply)?;
    let Some(len) = page.next_row().map(|(_, value)| value.len()) else { return Ok(None) };
    page.reply.truncate(page.at);
    page.reply.drain(..page.at - len);
    Ok(Some(page.reply))
}

/// The reply to a [`SpanQuery`].
pub fn decode_part(reply: &[u8]) -> Result<Part, Error> {
    Part::decode(result_of(reply)?).ok_or_else(unreadable)
}

/// Milliseconds since 1970.
pub fn decode_time(reply: &[u8]) -> Result<u64, Error> {
    Ok(u64::from_le_bytes(result_of(reply)?.try_into().map_err(|_| unreadable())?))
}

/// Whether only an administrator may propose a payload.
pub fn needs_admin(payload: &[u8]) -> bool {
    matches!(
        Entry::decode(payload),
        Some((
            _,
            Entry::Load(_) | Entry::Correction | Entry::Later | Entry::Span(SpanWrite { command: None, .. })
        ))
    )
}

/// The bytes that a payload has for the machine.
pub fn command_in(payload: &[u8]) -> Option<&[u8]> {
    Some(Entry::decode(payload)?.1.command()?.body)
}

/// The (first) key of an entry or query, and whether it is a scan.
pub fn describe(request: &[u8]) -> Option<(&[u8], bool)> {
    match Query::decode(request) {
        Some((key, Query::Scan { end, .. })) => Some((key, !is_get(key, end))),
        Some((key, query)) => Some((key, matches!(query, Query::Span(_)))),
        None => Some((Entry::decode(request)?.1.key()?, false)),
    }
}

/// What an entry has done to one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    /// The machine has applied this command.
    Command(Command<'a>),
    /// A load has stored this row.
    Loaded { key: &'a [u8], value: &'a [u8] },
}

/// The time and the changes of a payload from a change feed. Feeds leave out the entries that had no effect.
///
/// It fails for a [`SpanWrite`], so decode those first.
pub fn decode_changes(payload: &[u8]) -> Result<(u64, Vec<Change<'_>>), Error> {
    let (time, entry) = Entry::decode(payload).ok_or_else(unreadable)?;
    let changes = match entry {
        Entry::Command(command) => vec![Change::Command(command)],
        Entry::Load(rows) => {
            let rows = decode_rows(rows).ok_or_else(unreadable)?;
            rows.into_iter().map(|(key, value)| Change::Loaded { key, value }).collect()
        }
        Entry::Time | Entry::Correction | Entry::Refused => Vec::new(),
        Entry::Span(_) | Entry::Later => {
            return Err(Error::new(
                ErrorKind::Failed,
                "the feed has a later kind of change; upgrade this client",
            ));
        }
    };
    Ok((time, changes))
}

/// The arguments of [`encode_command`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Command<'a> {
    pub key: &'a [u8],
    pub version: u32,
    pub id: Option<RequestId>,
    pub body: &'a [u8],
}

impl<'a> Command<'a> {
    /// Its id is stored with the first key.
    pub(crate) fn of_span(SpanWrite { bounds, version, id, command }: SpanWrite<'a>) -> Command<'a> {
        Command { key: bounds.from, version, id, body: command.unwrap_or_default() }
    }
}

pub(crate) enum Entry<'a> {
    Command(Command<'a>),
    /// For [`decode_rows`].
    Load(&'a [u8]),
    Span(SpanWrite<'a>),
    Time,
    Correction,
    /// Its leader did not know its version or its kind.
    Refused,
    /// Of a kind that only later builds know.
    Later,
}

impl<'a> Entry<'a> {
    /// With its time.
    pub(crate) fn decode(payload: &'a [u8]) -> Option<(u64, Entry<'a>)> {
        let mut reader = Reader::new(payload.strip_prefix(&[ENTRY])?);
        let (time, kind) = (reader.u64()?, reader.u8()?);
        let entry = match kind {
            COMMAND | COMMAND_WITH_ID => {
                let (version, key) = (reader.u32()?, reader.prefixed()?);
                let id = if kind == COMMAND { None } else { Some(RequestId::from_bytes(reader.array()?)) };
                Entry::Command(Command { key, version, id, body: reader.rest() })
            }
            LOAD if payload.starts_with(&LATER) => {
                return Some(
                    SpanWrite::decode(payload)
                        .map_or((0, Entry::Later), |(time, it)| (time, Entry::Span(it))),
                );
            }
            LOAD => Entry::Load(reader.rest()),
            TIME => Entry::Time,
            CORRECTION => Entry::Correction,
            REFUSED => return Some((0, Entry::Refused)),
            _ => return None,
        };
        Some((time, entry))
    }

    /// The command for the machine, if it has one.
    pub(crate) fn command(&self) -> Option<Command<'a>> {
        match self {
            Entry::Command(command) => Some(*command),
            Entry::Span(write) => write.command.map(|_| Command::of_span(*write)),
            _ => None,
        }
    }

    /// The key by which it is routed.
    pub(crate) fn key(&self) -> Option<&'a [u8]> {
        match self {
            Entry::Command(command) => Some(command.key),
            Entry::Span(write) => Some(write.bounds.from),
            Entry::Load(rows) => Reader::new(rows).prefixed(),
            Entry::Time | Entry::Correction | Entry::Refused | Entry::Later => None,
        }
    }
}

/// A key and its value.
pub(crate) type RowRef<'a> = (&'a [u8], &'a [u8]);

pub(crate) fn decode_rows(bytes: &[u8]) -> Option<Vec<RowRef<'_>>> {
    let (mut reader, mut rows) = (Reader::new(bytes), Vec::new());
    while reader.left() > 0 {
        rows.push((reader.prefixed()?, reader.prefixed()?));
    }
    Some(rows)
}

pub(crate) enum Query<'a> {
    Span(SpanQuery<'a>),
    OfMachine { version: u32, body: &'a [u8] },
    Scan { end: Option<&'a [u8]>, rows_max: u32, bytes_max: u32 },
    Time,
}

impl<'a> Query<'a> {
    /// With the key by which it is routed.
    pub(crate) fn decode(request: &'a [u8]) -> Option<(&'a [u8], Query<'a>)> {
        let mut reader = Reader::new(request.strip_prefix(&[QUERY])?);
        match reader.u8()? {
            OF_MACHINE => {
                let (version, key) = (reader.u32()?, reader.prefixed()?);
                Some((key, Query::OfMachine { version, body: reader.rest() }))
            }
            SCAN => {
                let (rows_max, bytes_max, from) = (reader.u32()?, reader.u32()?, reader.prefixed()?);
                let end = if reader.left() == 0 { None } else { Some(reader.prefixed()?) };
                Some((from, Query::Scan { end, rows_max, bytes_max }))
            }
            OF_TIME => Some((reader.prefixed()?, Query::Time)),
            _ => SpanQuery::decode(request).map(|(key, query)| (key, Query::Span(query))),
        }
    }
}

/// Appends a reply. An error of a kind that replies do not have counts as a rejection.
pub(crate) fn put_reply(out: &mut Vec<u8>, result: &Result<Vec<u8>, Error>) {
    match result {
        Ok(body) => {
            out.push(OK);
            out.extend_from_slice(body);
        }
        Err(error) => {
            let text = error.to_string();
            out.push(1 + ERROR_KINDS.iter().position(|kind| *kind == error.kind()).unwrap_or(0) as u8);
            out.extend_from_slice(&text.as_bytes()[..text.floor_char_boundary(MESSAGE_BYTES_MAX)]);
        }
    }
}

/// Like [`put_reply`], but a large body becomes the buffer, so that it is not in memory twice.
pub(crate) fn move_reply(out: &mut Vec<u8>, result: Result<Vec<u8>, Error>) {
    const MOVED_BYTES_MIN: usize = 4 << 20;
    match result {
        Ok(mut body) if out.is_empty() && body.len() >= MOVED_BYTES_MIN => {
            // Room for the tag and for the age of a local read. Either would double a full buffer.
            body.reserve_exact(1 + size_of::<u64>());
            body.insert(0, OK);
            *out = body;
        }
        result => put_reply(out, &result),
    }
}

pub(crate) fn put_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

pub(crate) fn put_row(out: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    put_prefixed(out, key);
    put_prefixed(out, value);
}

const fn entry_head(kind: u8) -> [u8; 10] {
    [ENTRY, 0, 0, 0, 0, 0, 0, 0, 0, kind]
}

fn result_of(reply: &[u8]) -> Result<&[u8], Error> {
    match reply.split_first().ok_or_else(unreadable)? {
        (&OK, result) => Ok(result),
        (kind, text) => {
            let kind = ERROR_KINDS.get(usize::from(kind - 1)).ok_or_else(unreadable)?;
            Err(Error::new(*kind, String::from_utf8_lossy(text)))
        }
    }
}

fn unreadable() -> Error {
    Error::new(
        ErrorKind::Failed,
        "cannot read the node's answer; check that the cluster runs a machine over rows",
    )
}
