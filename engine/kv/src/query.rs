//! Queries and their encoding: version, operation, a zero byte, then strings as in commands. Transactions
//! store queries in the log, so operation numbers are never reused.

use super::basic::{Query, QueryView};
use super::encoding::{Malformed, Strings, number, put_string};
use super::operations::Operation;

const VERSION: u8 = 1;

const GET: u8 = 32;
const GET_MANY: u8 = 33;
const EXISTS: u8 = 34;
const COUNT: u8 = 35;
const DIGEST: u8 = 36;
const END: u8 = 37;
const TIME_LEFT: u8 = 38;
const SCAN: u8 = 39;
const TYPE: u8 = 40;
const VERSIONS: u8 = 41;
const MEMORY: u8 = 42;
const CALL: u8 = 43;
// 44 is `slots::OWNERSHIP_QUERY`.
const LENGTH: u8 = 45;
const SUBSTRING: u8 = 46;

/// A read of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AnyQuery<'a> {
    /// A basic query.
    Basic(Query<'a>),
    /// PEXPIRETIME key. Replies with the expiry time in milliseconds since 1970, -1 if the key has no expiry,
    /// or -2 if it does not exist.
    End {
        /// Key.
        key: &'a [u8],
    },
    /// PTTL key. Replies with the milliseconds until expiry, -1 if the key has no expiry, or -2 if it does
    /// not exist.
    TimeLeft {
        /// Key.
        key: &'a [u8],
    },
    /// Returns the next keys in a stable order. Replies [`Scanned`](super::Scanned).
    Scan {
        /// The cursor; 0 starts a new scan.
        from: u32,
        /// Roughly how many keys to examine.
        looks: u32,
        /// A glob pattern, as in SCAN. Empty matches all keys.
        pattern: &'a [u8],
        /// A type name, as reported by TYPE. Empty matches all types.
        type_name: &'a [u8],
    },
    /// TYPE key. Replies with the name of the type, or `Nil`.
    Type {
        /// Key.
        key: &'a [u8],
    },
    /// The key versions that a transaction watches. Replies with a u64 for each key, or 0 if it does not
    /// exist. Unlike those of [`AnyCommand::Watch`](super::AnyCommand::Watch), they miss a key that is changed and changed back.
    Versions {
        /// Keys.
        keys: &'a [&'a [u8]],
    },
    /// MEMORY USAGE key. Replies with the key's approximate memory use in bytes, or `Nil`.
    Memory {
        /// Key.
        key: &'a [u8],
    },
    /// A read-only collection operation.
    Call {
        /// The operation.
        operation: Operation,
        /// Its arguments, starting with the key.
        arguments: &'a [&'a [u8]],
    },
    /// STRLEN key. Needs feature level 8.
    #[doc(hidden)]
    Length { key: &'a [u8] },
    /// GETRANGE key from to. Needs feature level 8.
    #[doc(hidden)]
    Substring { key: &'a [u8], from: i64, to: i64 },
}

impl AnyQuery<'_> {
    /// Appends the encoded query to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let operation = match self {
            AnyQuery::Basic(Query::Get { .. }) => GET,
            AnyQuery::Basic(Query::GetMany { .. }) => GET_MANY,
            AnyQuery::Basic(Query::Exists { .. }) => EXISTS,
            AnyQuery::End { .. } => END,
            AnyQuery::TimeLeft { .. } => TIME_LEFT,
            AnyQuery::Scan { .. } => SCAN,
            AnyQuery::Type { .. } => TYPE,
            AnyQuery::Versions { .. } => VERSIONS,
            AnyQuery::Memory { .. } => MEMORY,
            AnyQuery::Call { .. } => CALL,
            AnyQuery::Length { .. } => LENGTH,
            AnyQuery::Substring { .. } => SUBSTRING,
            AnyQuery::Basic(Query::Count) => COUNT,
            AnyQuery::Basic(Query::Digest) => DIGEST,
        };
        out.extend_from_slice(&[VERSION, operation, 0]);
        match *self {
            AnyQuery::Basic(Query::Get { key })
            | AnyQuery::End { key }
            | AnyQuery::TimeLeft { key }
            | AnyQuery::Type { key }
            | AnyQuery::Length { key }
            | AnyQuery::Memory { key } => put_string(out, key),
            AnyQuery::Substring { key, from, to } => {
                [key, &from.to_le_bytes(), &to.to_le_bytes()].iter().for_each(|text| put_string(out, text));
            }
            AnyQuery::Basic(Query::GetMany { keys } | Query::Exists { keys })
            | AnyQuery::Versions { keys } => {
                keys.iter().for_each(|key| put_string(out, key));
            }
            AnyQuery::Call { operation, arguments } => {
                put_string(out, &[operation as u8]);
                arguments.iter().for_each(|argument| put_string(out, argument));
            }
            AnyQuery::Scan { from, looks, pattern, type_name } => {
                put_string(out, &(u64::from(from) << 32 | u64::from(looks)).to_le_bytes());
                put_string(out, pattern);
                put_string(out, type_name);
            }
            AnyQuery::Basic(Query::Count) | AnyQuery::Basic(Query::Digest) => {}
        }
    }
}

/// The charge to the turn's budget for each key that a scan examines. With a long pattern, one key takes a
/// microsecond or more.
const LOOKUP_COST_BYTES: u64 = 1 << 10;

/// A request has a key or member to look up for every few bytes. Each of its bytes counts as this many.
const REQUEST_COST_FACTOR: u64 = 8;

/// A read by key or member that is no longer than this has no charge.
const FREE_BYTES_MAX: usize = 256;

/// See [`StateMachine::query_cost`](logdrive_api::StateMachine::query_cost). Reads with a cost are [planned](super::aside), which adds more.
pub(super) fn cost(request: &[u8]) -> u64 {
    let lookups = if request.len() > FREE_BYTES_MAX { request.len() as u64 * REQUEST_COST_FACTOR } else { 0 };
    if !matches!(request.get(1), Some(&(SCAN | CALL))) {
        return lookups;
    }
    match AnyQueryView::decode(request) {
        Ok(AnyQueryView::Scan { looks, .. }) => u64::from(looks) * LOOKUP_COST_BYTES,
        Ok(AnyQueryView::Call { operation, .. }) if !operation.is_lookup() => lookups + LOOKUP_COST_BYTES,
        _ => lookups,
    }
}

/// A decoded [`AnyQuery`] that borrows from the request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
#[non_exhaustive]
pub enum AnyQueryView<'a> {
    /// A basic query.
    Basic(QueryView<'a>),
    End {
        key: &'a [u8],
    },
    TimeLeft {
        key: &'a [u8],
    },
    Scan {
        from: u32,
        looks: u32,
        pattern: &'a [u8],
        type_name: &'a [u8],
    },
    Type {
        key: &'a [u8],
    },
    Versions {
        keys: Strings<'a>,
    },
    Memory {
        key: &'a [u8],
    },
    Call {
        operation: Operation,
        arguments: Strings<'a>,
    },
    Length {
        key: &'a [u8],
    },
    Substring {
        key: &'a [u8],
        from: i64,
        to: i64,
    },
}

impl<'a> AnyQueryView<'a> {
    /// Reads an encoded query.
    pub fn decode(request: &'a [u8]) -> Result<AnyQueryView<'a>, Malformed> {
        let Some(([VERSION, operation, 0], rest)) = request.split_first_chunk::<3>() else {
            return Err(Malformed);
        };
        let mut strings = Strings::new(rest);
        Ok(match *operation {
            GET | END | TIME_LEFT | TYPE | MEMORY | LENGTH => {
                let [key] = strings.exactly()?;
                match *operation {
                    GET => AnyQueryView::Basic(QueryView::Get { key }),
                    END => AnyQueryView::End { key },
                    TYPE => AnyQueryView::Type { key },
                    MEMORY => AnyQueryView::Memory { key },
                    LENGTH => AnyQueryView::Length { key },
                    _ => AnyQueryView::TimeLeft { key },
                }
            }
            SUBSTRING => {
                let [key, from, to] = strings.exactly()?;
                let [from, to] = [number(from)?, number(to)?].map(i64::from_le_bytes);
                AnyQueryView::Substring { key, from, to }
            }
            VERSIONS => AnyQueryView::Versions { keys: strings.checked()?.0 },
            CALL => {
                let Some(&[number]) = strings.next() else { return Err(Malformed) };
                let operation = Operation::numbered(number).filter(|operation| !operation.is_write());
                AnyQueryView::Call { operation: operation.ok_or(Malformed)?, arguments: strings.checked()?.0 }
            }
            GET_MANY => AnyQueryView::Basic(QueryView::GetMany { keys: strings.checked()?.0 }),
            EXISTS => AnyQueryView::Basic(QueryView::Exists { keys: strings.checked()?.0 }),
            SCAN => {
                let [place, pattern, type_name] = strings.exactly()?;
                let place = u64::from_le_bytes(number(place)?);
                AnyQueryView::Scan { from: (place >> 32) as u32, looks: place as u32, pattern, type_name }
            }
            COUNT | DIGEST => {
                let [] = strings.exactly()?;
                if *operation == COUNT {
                    AnyQueryView::Basic(QueryView::Count)
                } else {
                    AnyQueryView::Basic(QueryView::Digest)
                }
            }
            _ => return Err(Malformed),
        })
    }
}

impl<'a> From<Query<'a>> for AnyQuery<'a> {
    fn from(query: Query<'a>) -> AnyQuery<'a> {
        AnyQuery::Basic(query)
    }
}

impl Query<'_> {
    /// Appends the encoded query to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        AnyQuery::Basic(*self).encode(out);
    }
}

impl<'a> QueryView<'a> {
    /// Decodes a basic query; any other input is an error.
    pub fn decode(request: &'a [u8]) -> Result<QueryView<'a>, Malformed> {
        match AnyQueryView::decode(request)? {
            AnyQueryView::Basic(query) => Ok(query),
            _ => Err(Malformed),
        }
    }
}
