//! A blocking command: what it waits for, and the non-blocking operation that serves it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use logdrive::kv::{AnyQuery, Failure, Operation, Reply};
use logdrive_port::resp::request::decimal;

use super::probe::Probe;
use super::room::{Class, LineId, Room};
use crate::resp::shape::ReplyShape;

/// The keys that one command may wait for. Each step of a waiter handles all of them under the room's lock.
pub(crate) const KEYS_MAX: usize = 1_024;

/// The approximate memory of a waiter, and of each of its keys, beyond the arguments.
const WAITER_BYTES: usize = 512;
const KEY_BYTES: usize = 512;

/// As in Redis, a read of streams without COUNT gets this many entries once it has had to wait.
const COUNT_AFTER_WAITING: u32 = 1_000;

const UNSUPPORTED: &str = "ERR this node's state machine does not support blocking commands";
const NO_STREAM: &str = "UNBLOCKED the stream key no longer exists";
const NO_GROUP: &str = "NOGROUP the consumer group this client was blocked on no longer exists";

/// The two numbers of a stream entry's ID.
pub(crate) type StreamId = (u64, u64);

/// What a command takes from.
#[derive(Debug)]
pub(crate) enum Source {
    List,
    Sorted,
    /// The entries after an ID for each key. The first probe replaces `None` with the stream's last ID.
    Streams(Vec<Option<StreamId>>),
    /// The entries that are new to this consumer group.
    Group(Arc<[u8]>),
}

/// A parsed blocking command.
#[derive(Debug)]
pub(crate) struct Request {
    /// LMPOP, ZMPOP, LMOVE, RPOPLPUSH, XREAD or XREADGROUP.
    pub(crate) operation: Operation,
    pub(crate) source: Source,
    /// The keys to take from, in order of priority.
    pub(crate) keys: Vec<Arc<[u8]>>,
    /// The operation's other arguments, without the COUNT and the IDs of a read of streams.
    pub(crate) options: Vec<Vec<u8>>,
    /// The most elements that it takes from a key; `None` for all.
    pub(crate) count: Option<u32>,
    pub(crate) shape: ReplyShape,
    /// `None` for ever.
    pub(crate) timeout: Option<Duration>,
}

impl Request {
    /// Drops the repetitions of keys, unless each has its own ID.
    pub(crate) fn drop_repeated_keys(&mut self) {
        let mut seen = BTreeSet::new();
        self.keys.retain(|key| seen.insert(key.clone()) || matches!(self.source, Source::Streams(_)));
    }

    /// One line for each key.
    pub(crate) fn lines(&self, client: u64) -> impl Iterator<Item = LineId> {
        let class = move |at| match &self.source {
            Source::List => Class::List,
            Source::Sorted => Class::Sorted,
            Source::Streams(_) => Class::Reader(client, at),
            Source::Group(name) => Class::Group(name.clone()),
        };
        self.keys.iter().enumerate().map(move |(at, key)| (key.clone(), class(at)))
    }

    /// Whether it takes from all of its keys that have something, rather than from the first.
    pub(crate) fn reads_streams(&self) -> bool {
        matches!(self.source, Source::Streams(_) | Source::Group(_))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let options: usize = self.options.iter().map(|option| option.len() + size_of::<Vec<u8>>()).sum();
        let group = self.group().map_or(0, <[u8]>::len);
        WAITER_BYTES + options + group + self.keys.iter().map(|key| key.len() + KEY_BYTES).sum::<usize>()
    }

    /// Passes `then` the operation's arguments for the keys at these positions.
    pub(crate) fn with_arguments<R>(&self, chosen: &[usize], then: impl FnOnce(&[&[u8]]) -> R) -> R {
        let keys = chosen.iter().map(|at| &*self.keys[*at]);
        let options = self.options.iter().map(Vec::as_slice);
        if !self.reads_streams() {
            let count = chosen.len().to_string();
            let counted = (!self.moves()).then_some(count.as_bytes());
            return then(&Vec::from_iter(counted.into_iter().chain(keys).chain(options)));
        }
        let id = |at: &usize| match &self.source {
            Source::Streams(ids) => {
                ids[*at].map_or("$".into(), |(millis, number)| format!("{millis}-{number}"))
            }
            _ => ">".into(),
        };
        let (count, ids) = (self.count.unwrap_or(0).to_string(), Vec::from_iter(chosen.iter().map(id)));
        let words = ["count", &count, "streams"].map(str::as_bytes);
        then(&Vec::from_iter(options.chain(words).chain(keys).chain(ids.iter().map(String::as_bytes))))
    }

    pub(crate) fn probe(&self, room: &Room) -> Vec<u8> {
        let operation = match self.source {
            Source::List => Operation::LLen,
            Source::Sorted => Operation::ZCard,
            Source::Streams(_) | Source::Group(_) => Operation::XPeek,
        };
        let mut probe = Probe::begin(room);
        for key in &self.keys {
            let arguments = &Vec::from_iter([&**key].into_iter().chain(self.group()));
            Probe::add(&mut probe, AnyQuery::Call { operation, arguments });
        }
        probe
    }

    /// How many elements a probe has found in each key, or the error that ends the command.
    pub(crate) fn read_probe(&mut self, reply: &[u8], is_first: bool) -> Result<Vec<u64>, Vec<u8>> {
        let replies = Probe::replies(reply).into_iter().flatten().filter_map(|it| Reply::decode(it).ok());
        let (mut found, mut is_empty) = (Vec::new(), true);
        for (at, reply) in replies.take(self.keys.len()).enumerate() {
            let count = match reply {
                // A key that gets another type later is merely not ready. A pop looks no further than its first list.
                Reply::Failed(failure) if is_first && (is_empty || self.reads_streams()) => {
                    return Err(failure.to_string().into());
                }
                reply if self.reads_streams() => self.read_stream(at, reply, is_first)?,
                Reply::Integer(len) => len.unsigned_abs(),
                _ => 0,
            };
            is_empty &= count == 0;
            found.push(count);
        }
        if is_empty {
            self.count.get_or_insert(COUNT_AFTER_WAITING);
        }
        if found.len() == self.keys.len() { Ok(found) } else { Err(UNSUPPORTED.into()) }
    }

    /// Reads the reply to [`Operation::XPeek`] for the key at a position.
    fn read_stream(&mut self, at: usize, reply: Reply<'_>, is_first: bool) -> Result<u64, Vec<u8>> {
        let [last, newest, undelivered] = match reply {
            Reply::Values(mut values) => [(); 3].map(|()| values.next().flatten()),
            _ => [None; 3],
        };
        if let Source::Streams(ids) = &mut self.source {
            let [last, newest] = [last, newest].map(|id| id.and_then(stream_id).unwrap_or_default());
            return Ok((newest > *ids[at].get_or_insert(last)).into());
        }
        undelivered.and_then(decimal).map(i64::unsigned_abs).ok_or_else(|| match last {
            _ if is_first => {
                let (key, group) = (&*self.keys[at], self.group().unwrap_or_default());
                let end = b"' in XREADGROUP with GROUP option";
                [b"NOGROUP No such key '", key, b"' or consumer group '", group, end].concat()
            }
            Some(_) => NO_GROUP.into(),
            None => NO_STREAM.into(),
        })
    }

    /// Whether a take has come too late, and changed nothing.
    pub(crate) fn has_missed(&self, reply: &[u8]) -> bool {
        match Reply::decode(reply) {
            Ok(Reply::Nil) => true,
            // For a move, it is more likely that the destination has the wrong type.
            Ok(Reply::Failed(Failure::WrongType)) => !self.moves(),
            _ => false,
        }
    }

    fn moves(&self) -> bool {
        matches!(self.operation, Operation::LMove | Operation::RPopLPush)
    }

    fn group(&self) -> Option<&[u8]> {
        if let Source::Group(name) = &self.source { Some(name) } else { None }
    }
}

/// Parses an ID whose second number may be missing.
pub(crate) fn stream_id(text: &[u8]) -> Option<StreamId> {
    let text = std::str::from_utf8(text).ok()?;
    let (millis, number) = text.split_once('-').unwrap_or((text, "0"));
    Some((millis.trim_ascii_start().parse().ok()?, number.trim_ascii_start().parse().ok()?))
}
