//! The bytes of session entries, and of a table in a snapshot. Little-endian, fixed widths.
//!
//! ```text
//! entry   version (1, = 1)  op (1)  6 bytes of zero  time ms (8)  expires after ms (8)
//!         then, by op:  1 open
//!                       2 close       session (8)
//!                       3 keep alive  session (8)
//!                       4 command     session (8)  number (8)  answered below (8)  the command
//!                       5 command     the same, but its reply goes to the pool
//!                       8 open        of a session that is tracked through splits and merges
//! or      version (1, = 1)  op (1, = 6)  6 bytes of zero  position (8)  bytes (8)  the name of a consumer
//! or      version (1, = 1)  op (1, = 7)  6 bytes of zero  time ms (8)  offset (8)  a piece of a parcel
//! or      version (1, = 1)  op (1, = 9)  6 bytes of zero  a difference
//! or      version (1, = 1)  op (1, = 10) 6 bytes of zero  serial (8)  length (1)  the name of a consumer  its bookmark
//!
//! difference            index (8)  members (8)
//!         per member    node (8)  quarantined (8: 0 or 1)
//!
//! table   version (1, = 1 to 6)  7 bytes of zero  time ms (8)  sessions (8)
//!         per session   id (8)  used at (8)  used ms (8)  answered below (8)  replies (8)
//!         per reply     number (8)  index (8)  length (8)  bytes
//!         then, from version 2:  commands in the pool (8)
//!         per command   session (8)  number (8)  index (8)  length (8)  bytes
//!         then, from version 3:  consumers (8)
//!         per consumer  position (8)  bytes (8)  length (8)  name
//!         then, from version 4:
//!         per session   sharing (8: 0 untracked, 1 private, 2 shared, 3 shared and has run a command since)  shared since ms (8)
//!         once          length (8)  the parcel so far  closed (8: 0 no, 1 frozen, 2 merged)  merged into (8)
//!                       the last ended session that was dropped: shared since ms (8)  id (8)
//!         then          ended sessions (8)
//!         per session   shared since ms (8)  id (8)  highest number (8)
//!         then          absorbed groups (8)
//!         per group     id (8)  index (8)
//!         then, from version 6:
//!         per consumer  serial (8)  length (8, 0 for none)  bookmark
//!         then, in version 5, and in version 6 if there is one:  a difference
//! ```
//!
//! The top bit of a length in the pool marks a reply that was dropped, and no bytes follow. A table has the lowest version that holds it.
//! Operations 5 to 8 and versions 2 to 4 begin at feature level 6. Operation 9 and version 5 begin at level 7.
//! Operation 10 and version 6 begin at level 8 (0.1.4, not released yet).

use std::collections::BTreeMap;

use super::consumers::MERGED_CONSUMERS_MAX;
use super::merge::{Merges, ParcelPiece};
use super::pool::{Reply, ReplyPool};
use super::sharing::Sharing;
use super::{
    Bookmark, Consumer, Difference, Kept, SESSION_REPLY_BYTES_MAX, SESSION_WINDOW, SESSIONS_MAX, Session,
    SessionKey, SessionRefused, SessionTable,
};
use crate::bytes::Reader;
use crate::{LogIndex, MEMBERS_MAX, NodeId};

const VERSION: u8 = 1;
const VERSION_WITH_POOL: u8 = 2;
const VERSION_WITH_CONSUMERS: u8 = 3;
const VERSION_WITH_MERGES: u8 = 4;
const VERSION_WITH_DIFFERENCE: u8 = 5;
const VERSION_WITH_BOOKMARKS: u8 = 6;
const OPEN: u8 = 1;
const COMMAND: u8 = 4;
const POOLED_COMMAND: u8 = 5;
const CONSUMER: u8 = 6;
const PIECE: u8 = 7;
const TRACKED_OPEN: u8 = 8;
const DIFFERENCE: u8 = 9;
const BOOKMARK: u8 = 10;
const DROPPED: u64 = 1 << 63;
/// The maximum size of the header before an entry's command.
pub const SESSION_HEADER_MAX: usize = 48;

/// An entry of a session, as it is in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionEntry<'e> {
    /// The leader's timestamp, in milliseconds on a clock that each leader continues from its predecessor.
    pub time_millis: u64,
    /// This entry expires sessions that have been idle for longer than this.
    pub expires_after_millis: u64,
    /// The operation.
    pub op: SessionOp<'e>,
}

/// A client's session operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionOp<'e> {
    /// A new session; its number is the index of the entry.
    Open,
    /// Closes the session.
    Close {
        /// The session.
        session: u64,
    },
    /// Keeps the session alive.
    KeepAlive {
        /// The session.
        session: u64,
    },
    /// A command to execute exactly once.
    Command {
        /// The session.
        session: u64,
        /// The command's sequence number, starting at 1.
        sequence: u64,
        /// The client has all replies below this sequence number.
        answered_below: u64,
        /// For the state machine.
        command: &'e [u8],
    },
}

/// Why a session entry or table cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SessionFormatError {
    /// Written by another version.
    #[error("version {found}, which this software does not read")]
    Version {
        /// The version found.
        found: u8,
    },
    /// There is no such operation.
    #[error("operation {found} does not exist")]
    Op {
        /// The operation found.
        found: u8,
    },
    /// Too short or too long.
    #[error("the length of {bytes} bytes does not match the contents")]
    Length {
        /// The length found.
        bytes: u64,
    },
    /// The table is inconsistent or exceeds its limits.
    #[error("session {session} conflicts with another session or exceeds a limit")]
    Contradiction {
        /// The session.
        session: u64,
    },
}

/// A reader whose errors report the length of the whole input.
struct Decoder<'b> {
    fields: Reader<'b>,
    bytes: u64,
}

impl<'b> Decoder<'b> {
    fn new(bytes: &'b [u8]) -> Decoder<'b> {
        Decoder { fields: Reader::new(bytes), bytes: bytes.len() as u64 }
    }

    fn error(&self) -> SessionFormatError {
        SessionFormatError::Length { bytes: self.bytes }
    }

    fn u64(&mut self) -> Result<u64, SessionFormatError> {
        self.fields.u64().ok_or(self.error())
    }

    fn take(&mut self, len: u64) -> Result<&'b [u8], SessionFormatError> {
        usize::try_from(len).ok().and_then(|len| self.fields.bytes(len)).ok_or(self.error())
    }

    /// Checks the version, and returns it with the byte after it.
    fn head(&mut self, version_max: u8) -> Result<(u8, u8), SessionFormatError> {
        let [version, op, ..] = self.u64()?.to_le_bytes();
        if !(VERSION..=version_max).contains(&version) {
            return Err(SessionFormatError::Version { found: version });
        }
        Ok((version, op))
    }

    fn end(&self) -> Result<(), SessionFormatError> {
        if self.fields.left() == 0 { Ok(()) } else { Err(self.error()) }
    }
}

/// Whether an entry has the form that only [`SessionEntry::encode_pooled`] writes.
pub(super) fn is_pooled(entry: &[u8]) -> bool {
    matches!(entry.get(1), Some(&(POOLED_COMMAND | TRACKED_OPEN)))
}

impl Consumer {
    /// Appends the entry that enters this consumer in a table, or takes it out if its `bytes_max` is 0.
    #[doc(hidden)]
    pub fn encode(&self, to: &mut Vec<u8>) {
        to.extend_from_slice(&[VERSION, CONSUMER, 0, 0, 0, 0, 0, 0]);
        to.extend_from_slice([self.position.0, self.bytes_max].map(u64::to_le_bytes).as_flattened());
        to.extend_from_slice(self.name.as_bytes());
    }

    /// `None` for any other entry.
    #[doc(hidden)]
    pub fn decode(entry: &[u8]) -> Option<Consumer> {
        let mut reader = Decoder::new(entry);
        reader.head(VERSION).ok().filter(|head| head.1 == CONSUMER)?;
        let (position, bytes_max) = (reader.u64().ok()?, reader.u64().ok()?);
        Consumer::new(reader.fields.rest(), LogIndex(position), bytes_max)
    }
}

impl Bookmark {
    /// The entry that offers a consumer a bookmark. `named` is the length of its name (1), the name and the bookmark.
    pub fn encode_entry(serial: u64, named: &[u8]) -> Option<Vec<u8>> {
        let entry = [&[VERSION, BOOKMARK, 0, 0, 0, 0, 0, 0], &serial.to_le_bytes(), named].concat();
        Bookmark::decode_entry(&entry).is_some().then_some(entry)
    }

    /// The consumer's name and the bookmark; `None` for any other entry.
    pub fn decode_entry(entry: &[u8]) -> Option<(&[u8], Bookmark)> {
        let mut reader = Reader::new(entry.strip_prefix(&[VERSION, BOOKMARK, 0, 0, 0, 0, 0, 0])?);
        let (serial, len) = (reader.u64()?, reader.u8()?);
        Some((reader.bytes(len.into())?, Bookmark::new(serial, reader.rest())?))
    }
}

impl<'e> ParcelPiece<'e> {
    /// Appends the entry to `to`.
    pub fn encode(&self, to: &mut Vec<u8>) {
        to.extend_from_slice(&[VERSION, PIECE, 0, 0, 0, 0, 0, 0]);
        to.extend_from_slice([self.time_millis, self.offset].map(u64::to_le_bytes).as_flattened());
        to.extend_from_slice(self.bytes);
    }

    /// `None` for any other entry.
    pub fn decode(entry: &'e [u8]) -> Option<ParcelPiece<'e>> {
        let mut reader = Decoder::new(entry);
        reader.head(VERSION).ok().filter(|head| head.1 == PIECE)?;
        let (time_millis, offset) = (reader.u64().ok()?, reader.u64().ok()?);
        Some(ParcelPiece { time_millis, offset, bytes: reader.fields.rest() })
    }
}

impl Difference {
    /// The entry that replaces a table's difference by this one.
    pub fn encode_entry(&self) -> Vec<u8> {
        let mut entry = vec![VERSION, DIFFERENCE, 0, 0, 0, 0, 0, 0];
        self.encode(&mut entry);
        entry
    }

    /// Whether a session entry is of this kind.
    #[inline]
    pub fn is_entry(entry: &[u8]) -> bool {
        entry.starts_with(&[VERSION, DIFFERENCE])
    }

    pub(super) fn decode_entry(entry: &[u8]) -> Option<Difference> {
        let mut reader = Decoder::new(entry.get(8..).filter(|_| Difference::is_entry(entry))?);
        Difference::decode(&mut reader).filter(|_| reader.end().is_ok())
    }

    fn encode(&self, to: &mut Vec<u8>) {
        put_numbers(to, &[self.index.0, self.members.len() as u64]);
        self.members
            .iter()
            .for_each(|&(node, is_quarantined)| put_numbers(to, &[node.0.into(), is_quarantined.into()]));
    }

    fn decode(reader: &mut Decoder<'_>) -> Option<Difference> {
        let mut next = || reader.fields.u64();
        let (index, count) = (LogIndex(next()?), next().filter(|count| *count <= MEMBERS_MAX as u64)?);
        let member = |_| Some((NodeId(next()?.try_into().ok()?), next().filter(|flag| *flag <= 1)? == 1));
        Some(Difference { index, members: (0..count).map(member).collect::<Option<_>>()? })
    }
}

fn put_numbers(to: &mut Vec<u8>, numbers: &[u64]) {
    to.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
}

impl Sharing {
    fn numbers(self) -> [u64; 2] {
        match self {
            Sharing::Untracked => [0, 0],
            Sharing::Private => [1, 0],
            Sharing::Shared { since_millis, has_run } => [2 + u64::from(has_run), since_millis],
        }
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Sharing, SessionFormatError> {
        match (reader.u64()?, reader.u64()?) {
            (0, 0) => Ok(Sharing::Untracked),
            (1, 0) => Ok(Sharing::Private),
            (kind @ (2 | 3), since_millis) => Ok(Sharing::Shared { since_millis, has_run: kind == 3 }),
            _ => Err(reader.error()),
        }
    }
}

impl Merges {
    fn encode(&self, to: &mut Vec<u8>) {
        put_numbers(to, &[self.parcel.len() as u64]);
        to.extend_from_slice(&self.parcel);
        let closed = match self.closed {
            None => [0, 0],
            Some(SessionRefused::Merged { group }) => [2, group.0],
            Some(_) => [1, 0],
        };
        put_numbers(to, &closed);
        put_numbers(to, &[self.ended.dropped.0, self.ended.dropped.1, self.ended.highest.len() as u64]);
        for (&(since_millis, id), &highest) in &self.ended.highest {
            put_numbers(to, &[since_millis, id, highest]);
        }
        put_numbers(to, &[self.absorbed.len() as u64]);
        for (index, group) in &self.absorbed {
            put_numbers(to, &[group.0, index.0]);
        }
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Merges, SessionFormatError> {
        let parcel = reader.u64().and_then(|len| reader.take(len))?.to_vec();
        let closed = match (reader.u64()?, reader.u64()?) {
            (0, 0) => None,
            (1, 0) => Some(SessionRefused::Frozen),
            (2, group) => Some(SessionRefused::Merged { group: crate::GroupId(group) }),
            _ => return Err(reader.error()),
        };
        let mut merges = Merges { parcel, closed, ..Merges::default() };
        merges.ended.dropped = (reader.u64()?, reader.u64()?);
        for _ in 0..reader.u64()? {
            merges.ended.highest.insert((reader.u64()?, reader.u64()?), reader.u64()?);
        }
        for _ in 0..reader.u64()? {
            let (group, index) = (reader.u64()?, reader.u64()?);
            merges.absorbed.push((LogIndex(index), crate::GroupId(group)));
        }
        if merges.is_within_limits() { Ok(merges) } else { Err(reader.error()) }
    }
}

impl<'e> SessionEntry<'e> {
    /// Appends the bytes to `to`, in the form that every release reads. A command's reply may evict sessions.
    pub fn encode(&self, to: &mut Vec<u8>) {
        self.encode_as((OPEN, COMMAND), to);
    }

    /// Like [`SessionEntry::encode`], but a command's reply ends no session, and a session that it opens can outlive
    /// a merge. Every member must know this form.
    pub fn encode_pooled(&self, to: &mut Vec<u8>) {
        self.encode_as((TRACKED_OPEN, POOLED_COMMAND), to);
    }

    fn encode_as(&self, (open_op, command_op): (u8, u8), to: &mut Vec<u8>) {
        let (op, numbers, command): (u8, [Option<u64>; 3], &[u8]) = match self.op {
            SessionOp::Open => (open_op, [None; 3], &[]),
            SessionOp::Close { session } => (2, [Some(session), None, None], &[]),
            SessionOp::KeepAlive { session } => (3, [Some(session), None, None], &[]),
            SessionOp::Command { session, sequence, answered_below, command } => {
                (command_op, [Some(session), Some(sequence), Some(answered_below)], command)
            }
        };
        to.extend_from_slice(&[VERSION, op, 0, 0, 0, 0, 0, 0]);
        to.extend_from_slice(&self.time_millis.to_le_bytes());
        to.extend_from_slice(&self.expires_after_millis.to_le_bytes());
        for number in numbers.into_iter().flatten() {
            to.extend_from_slice(&number.to_le_bytes());
        }
        to.extend_from_slice(command);
    }

    /// Decodes an entry.
    ///
    /// # Errors
    /// If the bytes are not a valid entry.
    pub fn decode(bytes: &'e [u8]) -> Result<SessionEntry<'e>, SessionFormatError> {
        let mut reader = Decoder::new(bytes);
        let (_, op) = reader.head(VERSION)?;
        let (time_millis, expires_after_millis) = (reader.u64()?, reader.u64()?);
        let op = match op {
            OPEN | TRACKED_OPEN => SessionOp::Open,
            2 => SessionOp::Close { session: reader.u64()? },
            3 => SessionOp::KeepAlive { session: reader.u64()? },
            COMMAND | POOLED_COMMAND => {
                let (session, sequence, answered_below) = (reader.u64()?, reader.u64()?, reader.u64()?);
                let command = reader.take(reader.fields.left() as u64)?;
                SessionOp::Command { session, sequence, answered_below, command }
            }
            found => return Err(SessionFormatError::Op { found }),
        };
        reader.end()?;
        Ok(SessionEntry { time_millis, expires_after_millis, op })
    }
}

impl SessionTable {
    /// Appends the whole table to `to`, for a snapshot.
    pub fn encode(&self, to: &mut Vec<u8>) {
        let pooled = self.pool.commands().count() as u64;
        let mut put = |number: u64| to.extend_from_slice(&number.to_le_bytes());
        let is_tracking = self.sessions.values().any(|session| session.sharing != Sharing::Untracked);
        let version = match (pooled, self.consumers.len()) {
            _ if self.consumers.iter().any(|it| it.bookmark.is_some()) => VERSION_WITH_BOOKMARKS,
            _ if self.difference.is_some() => VERSION_WITH_DIFFERENCE,
            _ if is_tracking || self.merges != Merges::default() => VERSION_WITH_MERGES,
            (0, 0) => VERSION,
            (_, 0) => VERSION_WITH_POOL,
            _ => VERSION_WITH_CONSUMERS,
        };
        put(version.into());
        put(self.now_millis);
        put(self.sessions.len() as u64);
        for (&id, session) in &self.sessions {
            let Session { used_at, used_millis, answered_below, ref kept, .. } = *session;
            for number in [id, used_at, used_millis, answered_below, kept.len() as u64] {
                to.extend_from_slice(&number.to_le_bytes());
            }
            for (&sequence, Kept { index, reply }) in kept {
                let reply =
                    reply.as_deref().expect("what was admitted was executed before the table is encoded");
                for number in [sequence, *index, reply.len() as u64] {
                    to.extend_from_slice(&number.to_le_bytes());
                }
                to.extend_from_slice(reply);
            }
        }
        if version >= VERSION_WITH_POOL {
            to.extend_from_slice(&pooled.to_le_bytes());
        }
        for (key, reply) in self.pool.commands() {
            let (len, bytes) = match reply {
                Reply::Kept(reply) => (reply.len() as u64, &reply[..]),
                Reply::Dropped(len) => (len | DROPPED, &[][..]),
                Reply::Awaited => unreachable!("what was admitted was executed before the table is encoded"),
            };
            to.extend_from_slice(
                [key.session, key.sequence, key.index, len].map(u64::to_le_bytes).as_flattened(),
            );
            to.extend_from_slice(bytes);
        }
        if version >= VERSION_WITH_CONSUMERS {
            to.extend_from_slice(&(self.consumers.len() as u64).to_le_bytes());
        }
        for Consumer { name, position, bytes_max, .. } in &self.consumers {
            to.extend_from_slice(
                [position.0, *bytes_max, name.len() as u64].map(u64::to_le_bytes).as_flattened(),
            );
            to.extend_from_slice(name.as_bytes());
        }
        if version >= VERSION_WITH_MERGES {
            self.sessions.values().for_each(|session| put_numbers(to, &session.sharing.numbers()));
            self.merges.encode(to);
        }
        for consumer in self.consumers.iter().filter(|_| version >= VERSION_WITH_BOOKMARKS) {
            let bytes = consumer.bookmark().unwrap_or_default();
            put_numbers(to, &[consumer.bookmark.as_ref().map_or(0, |it| it.serial), bytes.len() as u64]);
            to.extend_from_slice(bytes);
        }
        self.difference.iter().for_each(|difference| difference.encode(to));
    }

    /// Decodes a table.
    ///
    /// # Errors
    /// If the bytes are not a valid table.
    pub fn decode(bytes: &[u8]) -> Result<SessionTable, SessionFormatError> {
        let mut reader = Decoder::new(bytes);
        let (version, _) = reader.head(VERSION_WITH_BOOKMARKS)?;
        let mut table = SessionTable { now_millis: reader.u64()?, ..SessionTable::default() };
        for _ in 0..reader.u64()? {
            let id = reader.u64()?;
            let (used_at, used_millis) = (reader.u64()?, reader.u64()?);
            let (answered_below, sharing) = (reader.u64()?, Sharing::Untracked);
            let mut session =
                Session { used_at, used_millis, answered_below, kept: BTreeMap::new(), sharing };
            for _ in 0..reader.u64()? {
                let (sequence, index, len) = (reader.u64()?, reader.u64()?, reader.u64()?);
                let kept = Kept { index, reply: Some(reader.take(len)?.into()) };
                if !is_in_window(&session, sequence) || session.kept.insert(sequence, kept).is_some() {
                    return Err(SessionFormatError::Contradiction { session: id });
                }
            }
            table.bytes += session.cost();
            let is_new = table.by_use.insert(used_at, id).is_none()
                && used_millis <= table.now_millis
                && table.sessions.insert(id, session).is_none();
            if !is_new || table.sessions.len() > SESSIONS_MAX || table.bytes > SESSION_REPLY_BYTES_MAX {
                return Err(SessionFormatError::Contradiction { session: id });
            }
        }
        if version >= VERSION_WITH_POOL {
            table.pool = table.decode_pool(&mut reader)?;
        }
        for _ in 0..if version >= VERSION_WITH_CONSUMERS { reader.u64()? } else { 0 } {
            let (position, bytes_max, len) = (reader.u64()?, reader.u64()?, reader.u64()?);
            let consumer = Consumer::new(reader.take(len)?, LogIndex(position), bytes_max);
            if !consumer.is_some_and(|consumer| consumer.enter(&mut table.consumers, MERGED_CONSUMERS_MAX)) {
                return Err(reader.error());
            }
        }
        if version >= VERSION_WITH_MERGES {
            for session in table.sessions.values_mut() {
                session.sharing = Sharing::decode(&mut reader)?;
            }
            table.merges = Merges::decode(&mut reader)?;
        }
        for consumer in table.consumers.iter_mut().filter(|_| version >= VERSION_WITH_BOOKMARKS) {
            let (serial, len) = (reader.u64()?, reader.u64()?);
            consumer.bookmark = Bookmark::new(serial, reader.take(len)?);
        }
        if version == VERSION_WITH_DIFFERENCE || (version >= VERSION_WITH_BOOKMARKS && reader.end().is_err())
        {
            let difference =
                Difference::decode(&mut reader).filter(|difference| !difference.members.is_empty());
            table.difference = Some(Box::new(difference.ok_or(reader.error())?));
        }
        reader.end()?;
        Ok(table)
    }

    fn decode_pool(&self, reader: &mut Decoder<'_>) -> Result<ReplyPool, SessionFormatError> {
        let mut pool = ReplyPool::default();
        for _ in 0..reader.u64()? {
            let (session, sequence, index) = (reader.u64()?, reader.u64()?, reader.u64()?);
            let reply = match reader.u64()? {
                len @ DROPPED.. => Reply::Dropped(len - DROPPED),
                len => Reply::Kept(reader.take(len)?.into()),
            };
            let is_free = |of: &Session| is_in_window(of, sequence) && !of.kept.contains_key(&sequence);
            if !self.sessions.get(&session).is_some_and(is_free) || pool.get(session, sequence).is_some() {
                return Err(SessionFormatError::Contradiction { session });
            }
            pool.insert(SessionKey { session, sequence, index }, reply);
            if pool.bytes() > SESSION_REPLY_BYTES_MAX {
                return Err(SessionFormatError::Contradiction { session });
            }
        }
        Ok(pool)
    }
}

fn is_in_window(session: &Session, sequence: u64) -> bool {
    sequence.checked_sub(session.answered_below).is_some_and(|n| n < SESSION_WINDOW)
}
