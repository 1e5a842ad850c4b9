//! Client sessions: each command executes exactly once, however often it is proposed (dissertation, 6.3).
//!
//! A [`SessionTable`] is part of a group's replicated state. Every member feeds it the same [`SessionEntry`]s
//! in log order and gets the same results. It reads no clock: the leader timestamps each entry, and the table
//! uses the highest timestamp so far. A session therefore expires at the same entry on every member.
//!
//! A client opens a session, numbers its commands 1, 2, 3, ... and retries a command with **the same number**
//! until it gets a reply. Each command also acknowledges earlier replies
//! ([`SessionOp::Command::answered_below`]), which the table then drops. At most [`SESSION_WINDOW`] numbers
//! may be outstanding.
//!
//! A session ends when it is closed or stays idle longer than the leader's entries allow. The least recently
//! used session is also evicted when a group exceeds [`SESSIONS_MAX`] sessions. A command in an unknown session
//! is refused, because the table can no longer tell whether it has already executed.
//!
//! A command's entry says what happens when the replies exceed [`SESSION_REPLY_BYTES_MAX`], so that all members
//! do the same:
//!
//! | written by | at the limit |
//! |---|---|
//! | [`SessionEntry::encode_pooled`] | The session that holds the most loses its largest reply. No session ends. |
//! | [`SessionEntry::encode`] | The least recently used sessions are evicted. |
//!
//! # Ordered sessions
//!
//! A session that numbers its commands from [`ORDERED_FIRST`] is ordered. Such a command executes only if its predecessor has executed
//! in this group, or the client has the predecessor's answer. The halves of a split share the numbering, and each sees gaps: only the
//! client can vouch for a command that ran in the other half.
//!
//! # Order of calls
//!
//! Call [`SessionTable::admit`] for each entry, in log order. On [`Admitted::Execute`], execute the command
//! and pass its reply to [`SessionTable::executed`] before encoding the table. Several entries may be
//! admitted before the first executes, for example to apply a batch in one call. Pass the replies in log order.

use std::collections::BTreeMap;

mod codec;
mod consumers;
mod difference;
mod merge;
#[cfg(test)]
mod merge_tests;
mod pool;
#[cfg(test)]
mod pool_tests;
mod sharing;
#[cfg(test)]
mod tests;

pub use codec::{SESSION_HEADER_MAX, SessionEntry, SessionFormatError, SessionOp};
pub use consumers::{Bookmark, CONSUMER_NAME_BYTES_MAX, CONSUMERS_MAX, Consumer};
pub use difference::{Difference, MemberDigest};
use merge::Merges;
pub use merge::{MERGE_BYTES_MAX, ParcelPiece};
use pool::{Reply, ReplyPool};
use sharing::Sharing;

/// The maximum number of sessions in one group.
pub const SESSIONS_MAX: usize = 1024;
/// How many sequence numbers a client may use, starting at its lowest unanswered one.
pub const SESSION_WINDOW: u64 = 64;
/// The first sequence number of an ordered session. Its entries must be [pooled](SessionEntry::encode_pooled).
pub const ORDERED_FIRST: u64 = 1 << 63;
/// The maximum bytes of stored replies across all sessions of one group.
pub const SESSION_REPLY_BYTES_MAX: u64 = 1 << 20;
/// The overhead charged for each stored reply.
const REPLY_COST_BYTES: u64 = 64;

/// Why this entry did not execute its command. An earlier entry may have executed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SessionRefused {
    /// The session was closed, expired, was evicted or never existed.
    #[error("session {session} is not open: it was closed, expired, evicted or never opened")]
    Unknown {
        /// The session.
        session: u64,
    },
    /// The sequence number is outside the session's window.
    #[error("sequence number {sequence} is outside the window of session {session} ({from} to {to})")]
    Sequence {
        /// The session.
        session: u64,
        /// The sequence number.
        sequence: u64,
        /// The lowest valid number.
        from: u64,
        /// The highest valid number.
        to: u64,
    },
    /// The command has executed, but its reply was dropped to stay within [`SESSION_REPLY_BYTES_MAX`].
    #[error("the command was executed, but its reply of {bytes} bytes was not kept")]
    ReplyDropped {
        /// The length of the reply.
        bytes: u64,
    },
    /// The session is ordered, and the command before this one has not executed.
    #[error("the previous command of the ordered session has not executed")]
    OutOfOrder,
    /// The group has [`CONSUMERS_MAX`] other consumers.
    #[error("the group has {CONSUMERS_MAX} consumers already")]
    TooManyConsumers,
    /// The group is frozen for a merge, so its consumers can only advance.
    #[error("the group is frozen for a merge")]
    Frozen,
    /// The group's consumers have passed to the group that has absorbed it. Here, they can only advance.
    #[error("the group was merged into group {group}")]
    Merged {
        /// That group.
        group: crate::GroupId,
    },
    /// The entry cannot be decoded.
    #[error("invalid session entry: {0}")]
    Malformed(SessionFormatError),
}

/// The result of admitting an entry.
#[derive(Debug, PartialEq, Eq)]
pub enum Admitted<'t, 'e> {
    /// A session was opened with this number.
    Opened(u64),
    /// The session was closed.
    Closed,
    /// The session was kept alive, or a consumer, a bookmark, a piece of a parcel or a difference was entered.
    KeptAlive,
    /// A new command. Execute it, then call [`SessionTable::executed`] with this key.
    Execute {
        /// Identifies the command.
        key: SessionKey,
        /// The command, as the client gave it.
        command: &'e [u8],
    },
    /// A duplicate of an executed command.
    Again {
        /// The index at which it executed.
        index: u64,
        /// The reply.
        reply: &'t [u8],
    },
    /// A duplicate of an admitted command whose reply is not stored yet.
    Awaits(SessionKey),
    /// Not executed.
    Refused(SessionRefused),
}

/// Identifies a command within a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionKey {
    /// The session.
    pub session: u64,
    /// The sequence number.
    pub sequence: u64,
    /// The index at which it executes.
    pub index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Kept {
    index: u64,
    /// `None` until the caller supplies it.
    reply: Option<Box<[u8]>>,
}

impl Kept {
    fn cost(&self) -> u64 {
        REPLY_COST_BYTES + self.reply.as_ref().map_or(0, |reply| reply.len() as u64)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Session {
    /// Index of the last entry that used it: the key of `by_use`.
    used_at: u64,
    used_millis: u64,
    /// The client has all replies below this sequence number.
    answered_below: u64,
    /// Its commands that are not in the pool.
    kept: BTreeMap<u64, Kept>,
    sharing: Sharing,
}

impl Session {
    fn cost(&self) -> u64 {
        self.kept.values().map(Kept::cost).sum()
    }
}

/// All sessions of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionTable {
    /// The highest time that an entry carried.
    now_millis: u64,
    sessions: BTreeMap<u64, Session>,
    /// Sessions by the index of their last use, least recently used first.
    by_use: BTreeMap<u64, u64>,
    /// The total cost of the replies that are not in the pool.
    bytes: u64,
    pool: ReplyPool,
    /// By name.
    consumers: Vec<Consumer>,
    merges: Merges,
    /// Invariant: it names a member.
    difference: Option<Box<Difference>>,
}

impl SessionTable {
    /// The table's time. The leader's next timestamp must not be earlier.
    pub fn now_millis(&self) -> u64 {
        self.now_millis
    }

    /// The number of open sessions.
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Whether none is open.
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Bytes of stored replies, including their overhead.
    pub fn bytes(&self) -> u64 {
        self.bytes + self.pool.bytes()
    }

    /// The named consumers of the group's change feed.
    pub fn consumers(&self) -> &[Consumer] {
        &self.consumers
    }

    /// The members whose states differ, if any do.
    #[doc(hidden)]
    pub fn difference(&self) -> Option<&Difference> {
        self.difference.as_deref()
    }

    /// A table with the same consumers, absorbed groups and difference, and nothing else.
    #[doc(hidden)]
    pub fn only_consumers(&self) -> SessionTable {
        let merges = Merges { absorbed: self.merges.absorbed.clone(), ..Merges::default() };
        let (consumers, difference) = (self.consumers.clone(), self.difference.clone());
        SessionTable { consumers, merges, difference, ..SessionTable::default() }
    }

    /// The table of a split's child, whose log begins at `first`.
    #[doc(hidden)]
    pub fn for_child(&self, first: crate::LogIndex) -> SessionTable {
        let mut table = self.clone();
        table.share_sessions();
        table.consumers.iter_mut().for_each(|consumer| consumer.position = first);
        table
    }

    /// Processes the entry at `index`.
    pub fn admit<'t, 'e>(&'t mut self, index: u64, entry: &'e [u8]) -> Admitted<'t, 'e> {
        self.admit_with_id(index, index, entry)
    }

    /// Like [`SessionTable::admit`], but a session that the entry opens gets the number `id`, which no earlier one may have had.
    pub fn admit_with_id<'t, 'e>(&'t mut self, index: u64, id: u64, entry: &'e [u8]) -> Admitted<'t, 'e> {
        if let Some(consumer) = Consumer::decode(entry) {
            return self.admit_consumer(consumer).map_or_else(Admitted::Refused, |()| Admitted::KeptAlive);
        }
        if let Some((name, bookmark)) = Bookmark::decode_entry(entry) {
            return self
                .admit_bookmark(name, bookmark)
                .map_or_else(Admitted::Refused, |()| Admitted::KeptAlive);
        }
        if let Some(piece) = ParcelPiece::decode(entry) {
            self.add_piece(piece);
            return Admitted::KeptAlive;
        }
        if let Some(difference) = Difference::decode_entry(entry) {
            self.difference = (!difference.members.is_empty()).then(|| Box::new(difference));
            return Admitted::KeptAlive;
        }
        let is_pooled = codec::is_pooled(entry);
        let entry = match SessionEntry::decode(entry) {
            Ok(entry) => entry,
            Err(error) => return Admitted::Refused(SessionRefused::Malformed(error)),
        };
        self.now_millis = self.now_millis.max(entry.time_millis);
        self.expire(index, entry.expires_after_millis);
        match entry.op {
            SessionOp::Open => {
                self.open(id, index, if is_pooled { Sharing::Private } else { Sharing::Untracked });
                Admitted::Opened(id)
            }
            SessionOp::Close { session } => match self.end(session, index) {
                true => Admitted::Closed,
                false => Admitted::Refused(SessionRefused::Unknown { session }),
            },
            SessionOp::KeepAlive { session } => match self.used(session, index) {
                true => Admitted::KeptAlive,
                false => Admitted::Refused(SessionRefused::Unknown { session }),
            },
            SessionOp::Command { session, sequence, answered_below, command } => {
                self.command(SessionKey { session, sequence, index }, answered_below, is_pooled, command)
            }
        }
    }

    fn command<'t, 'e>(
        &'t mut self,
        key: SessionKey,
        answered_below: u64,
        is_pooled: bool,
        command: &'e [u8],
    ) -> Admitted<'t, 'e> {
        let SessionKey { session: id, sequence, index } = key;
        if !self.used(id, index) {
            return Admitted::Refused(SessionRefused::Unknown { session: id });
        }
        let Some(session) = self.sessions.get_mut(&id) else {
            return Admitted::Refused(SessionRefused::Unknown { session: id });
        };
        // A client cannot have replies to commands that it has not sent, so cap the floor at this command.
        let floor = answered_below.min(sequence);
        if session.answered_below < floor {
            self.pool.release(index, id, Some(floor));
        }
        while session.answered_below < floor {
            match session.kept.first_entry() {
                Some(first) if *first.key() < floor => self.bytes -= first.remove().cost(),
                _ => session.answered_below = floor,
            }
        }
        let from = session.answered_below;
        let to = from.saturating_add(SESSION_WINDOW - 1);
        if sequence < from || sequence > to {
            return Admitted::Refused(SessionRefused::Sequence { session: id, sequence, from, to });
        }
        if session.kept.contains_key(&sequence) || self.pool.get(id, sequence).is_some() {
            return self.duplicate(id, sequence);
        }
        let is_ordered = is_pooled && sequence >= ORDERED_FIRST && !crate::mutant::ORDER_IGNORED.on();
        if is_ordered && sequence > from && self.pool.get(id, sequence - 1).is_none() {
            return Admitted::Refused(SessionRefused::OutOfOrder);
        }
        session.sharing.on_command();
        if is_pooled {
            self.pool.insert(key, Reply::Awaited);
        } else {
            self.bytes += session.kept.entry(sequence).or_insert(Kept { index, reply: None }).cost();
            self.make_room(index);
        }
        Admitted::Execute { key, command }
    }

    /// The answer to another copy of a command.
    fn duplicate<'e>(&self, session: u64, sequence: u64) -> Admitted<'_, 'e> {
        let kept = self.sessions.get(&session).and_then(|session| session.kept.get(&sequence));
        match (kept, self.pool.get(session, sequence)) {
            (Some(Kept { index, reply: Some(reply) }), _) => Admitted::Again { index: *index, reply },
            (_, Some((index, Reply::Kept(reply)))) => Admitted::Again { index: *index, reply },
            (Some(Kept { index, reply: None }), _) | (_, Some((index, Reply::Awaited))) => {
                Admitted::Awaits(SessionKey { session, sequence, index: *index })
            }
            (_, Some(&(_, Reply::Dropped(bytes)))) => {
                Admitted::Refused(SessionRefused::ReplyDropped { bytes })
            }
            (None, None) => Admitted::Refused(SessionRefused::Unknown { session }),
        }
    }

    /// Stores the reply of an executed command, if its session is still open.
    pub fn executed(&mut self, key: SessionKey, reply: &[u8]) {
        if self.pool.executed(key, reply) {
            return;
        }
        let kept =
            self.sessions.get_mut(&key.session).and_then(|session| session.kept.get_mut(&key.sequence));
        let Some(kept) = kept else { return };
        if kept.index != key.index || kept.reply.is_some() {
            return;
        }
        kept.reply = Some(reply.into());
        self.bytes += reply.len() as u64;
        self.make_room(key.index);
    }

    /// Evicts the least recently used sessions until the replies outside the pool fit the limit. A single oversized
    /// reply evicts its own session, so a retry of that command is refused, not executed again.
    fn make_room(&mut self, index: u64) {
        while self.bytes > SESSION_REPLY_BYTES_MAX {
            let Some((_, &oldest)) = self.by_use.first_key_value() else { break };
            self.end(oldest, index);
        }
    }

    /// The stored reply to a command, if any.
    pub fn reply_to(&self, key: SessionKey) -> Option<&[u8]> {
        self.outcome_of(key).ok()
    }

    /// The stored reply to a command that has executed.
    ///
    /// # Errors
    /// Why the table does not have it.
    pub fn outcome_of(&self, key: SessionKey) -> Result<&[u8], SessionRefused> {
        match self.duplicate(key.session, key.sequence) {
            Admitted::Again { index, reply } if index == key.index => Ok(reply),
            Admitted::Refused(refused) => Err(refused),
            _ => Err(SessionRefused::Unknown { session: key.session }),
        }
    }

    /// A digest that equal tables share: FNV-1a (Fowler, Noll, Vo) of what [`SessionTable::encode`] writes.
    /// Not for secrets.
    pub fn digest(&self) -> u64 {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        bytes.iter().fold(0xcbf2_9ce4_8422_2325, |digest, &byte| {
            (digest ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        })
    }

    fn open(&mut self, id: u64, index: u64, sharing: Sharing) {
        self.end(id, index);
        while self.sessions.len() >= SESSIONS_MAX {
            let Some((_, &oldest)) = self.by_use.first_key_value() else { break };
            self.end(oldest, index);
        }
        let session = Session {
            used_at: index,
            used_millis: self.now_millis,
            answered_below: 1,
            kept: BTreeMap::new(),
            sharing,
        };
        self.sessions.insert(id, session);
        self.by_use.insert(index, id);
    }

    /// Marks the session as used at `index`. Returns false if it does not exist.
    fn used(&mut self, id: u64, index: u64) -> bool {
        let Some(session) = self.sessions.get_mut(&id) else { return false };
        self.by_use.remove(&session.used_at);
        session.used_at = index;
        session.used_millis = self.now_millis;
        self.by_use.insert(index, id);
        true
    }

    /// Ends a session because of the entry at `index`. Returns false if it does not exist.
    fn end(&mut self, id: u64, index: u64) -> bool {
        let Some(session) = self.sessions.remove(&id) else { return false };
        self.by_use.remove(&session.used_at);
        self.bytes -= session.cost();
        self.note_ended(id, &session);
        self.pool.release(index, id, None);
        true
    }

    /// Ends sessions idle for longer than `after_millis`. The table's time never decreases, so `by_use` is
    /// also in time order.
    fn expire(&mut self, index: u64, after_millis: u64) {
        while let Some((_, &oldest)) = self.by_use.first_key_value() {
            let used = self.sessions.get(&oldest).map_or(0, |session| session.used_millis);
            if used.saturating_add(after_millis) >= self.now_millis {
                break;
            }
            self.end(oldest, index);
        }
    }
}
