//! What a table keeps for merges, and the union of two tables.
//!
//! The state of a group that is absorbed arrives as a *parcel*, in several entries. It is collected here, so that every member and every
//! snapshot has what has arrived.
//! `sharing.rs` says which sessions continue.

use std::collections::BTreeMap;

use super::consumers::{Bookmark, CONSUMERS_MAX, Consumer, MERGED_CONSUMERS_MAX};
use super::pool::{Reply, ReplyPool};
use super::sharing::{ENDED_MAX, Ended, Sharing};
use super::{SESSION_REPLY_BYTES_MAX, SESSIONS_MAX, Session, SessionKey, SessionRefused, SessionTable};
use crate::{GroupId, Intent, LogIndex, mutant};

/// The largest state that a merge carries from one group to the other.
pub const MERGE_BYTES_MAX: u64 = 16 << 20;
/// That state, with its sessions.
const PARCEL_BYTES_MAX: u64 = MERGE_BYTES_MAX + 8 * SESSION_REPLY_BYTES_MAX;
const ABSORBED_MAX: usize = 32;
const _: () = assert!(ENDED_MAX >= SESSIONS_MAX, "the notes for the sessions of one split must fit");

/// An entry with the next bytes of a parcel.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParcelPiece<'e> {
    /// As [`SessionEntry::time_millis`](super::SessionEntry::time_millis).
    pub time_millis: u64,
    /// With 0, the parcel begins again.
    pub offset: u64,
    /// The bytes.
    pub bytes: &'e [u8],
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Merges {
    pub(super) parcel: Vec<u8>,
    pub(super) ended: Ended,
    /// The answer to a change of the consumers, once the group is frozen or merged.
    pub(super) closed: Option<SessionRefused>,
    /// The latest groups whose states are in this one, oldest first.
    pub(super) absorbed: Vec<(LogIndex, GroupId)>,
}

impl Merges {
    pub(super) fn is_within_limits(&self) -> bool {
        self.parcel.len() as u64 <= PARCEL_BYTES_MAX
            && self.ended.highest.len() <= ENDED_MAX
            && self.absorbed.len() <= ABSORBED_MAX
    }

    fn join(&mut self, other: Merges, merged: (LogIndex, GroupId)) {
        self.ended.join(other.ended);
        self.absorbed.extend(other.absorbed.into_iter().chain([merged]));
        self.absorbed.sort_unstable();
        self.absorbed.dedup();
        self.absorbed.drain(..self.absorbed.len().saturating_sub(ABSORBED_MAX));
    }
}

impl SessionTable {
    /// The latest groups whose states were merged into this one or its ancestors, each with the index of that entry.
    #[doc(hidden)]
    pub fn absorbed(&self) -> &[(LogIndex, GroupId)] {
        &self.merges.absorbed
    }

    /// Takes what has arrived of a parcel.
    #[doc(hidden)]
    pub fn take_parcel(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.merges.parcel)
    }

    /// Applies the intent of a configuration. Returns whether the table may have changed.
    #[doc(hidden)]
    pub fn follow(&mut self, intent: Option<&Intent>) -> bool {
        let closed = match intent {
            Some(Intent::Freeze { .. }) => Some(SessionRefused::Frozen),
            Some(&Intent::Merged { left, .. }) => Some(SessionRefused::Merged { group: left }),
            _ => None,
        };
        let has_shared = matches!(intent, Some(Intent::Split { .. })) && self.share_sessions();
        let ends_sessions = matches!(intent, Some(Intent::Jump { ends_sessions: true, .. }));
        if ends_sessions {
            self.end_shared_sessions();
        }
        std::mem::replace(&mut self.merges.closed, closed) != closed || has_shared || ends_sessions
    }

    /// Ends the sessions that other tables may have had. It prepares a merge with a table that has lost its notes on them.
    #[doc(hidden)]
    pub fn end_shared_sessions(&mut self) {
        let shared = self.sessions.iter().filter(|(_, session)| session.sharing != Sharing::Private);
        for id in shared.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end(id, 0);
        }
    }

    /// Takes over the sessions and consumers of `group`, whose state the entry at `index` absorbs. No reply may be awaited. The sessions
    /// of both tables are ranked by indexes below this one, so those that do not fit there end.
    #[doc(hidden)]
    pub fn absorb(&mut self, mut right: SessionTable, group: GroupId, index: LogIndex) {
        for id in self.endangered_by(&right) {
            self.end(id, index.0);
        }
        for id in right.endangered_by(self) {
            right.end(id, index.0);
        }
        // The later clock counts, so that the times of splits stay comparable among neighbours.
        let now_millis = self.now_millis.max(right.now_millis);
        let (mut sessions, mut commands) = (BTreeMap::<u64, Session>::new(), BTreeMap::new());
        for table in [&*self, &right] {
            for (&id, &Session { used_millis, answered_below, sharing, .. }) in &table.sessions {
                let used_millis = now_millis - (table.now_millis - used_millis);
                let copy =
                    Session { used_at: 0, used_millis, answered_below, kept: BTreeMap::new(), sharing };
                let merged = sessions.entry(id).or_insert(copy);
                merged.used_millis = merged.used_millis.max(used_millis);
                merged.answered_below = merged.answered_below.max(answered_below);
                merged.sharing = merged.sharing.max(sharing);
            }
            for (key, reply) in table.commands() {
                commands.entry((key.session, key.sequence)).or_insert((key, reply));
            }
        }
        self.merges.join(right.merges, (index, group));
        (self.now_millis, self.sessions, self.bytes, self.pool) =
            (now_millis, sessions, 0, ReplyPool::default());
        for (key, reply) in commands.into_values() {
            if self.sessions.get(&key.session).is_some_and(|session| key.sequence >= session.answered_below) {
                self.pool.insert(key, reply);
            }
        }
        self.rank_sessions(index);
        self.pool.trim();
        self.absorb_consumers(right.consumers, index.next());
    }

    /// Orders the sessions by their last use, and evicts those that do not fit.
    fn rank_sessions(&mut self, index: LogIndex) {
        let mut by_use: Vec<_> =
            self.sessions.iter().map(|(id, session)| (session.used_millis, *id)).collect();
        by_use.sort_unstable();
        let excess = by_use.len().saturating_sub((SESSIONS_MAX as u64).min(index.0) as usize);
        for (_, evicted) in by_use.drain(..excess) {
            self.end(evicted, index.0);
        }
        self.by_use = (1..).zip(by_use.into_iter().map(|(_, id)| id)).collect();
        for (&used_at, id) in &self.by_use {
            self.sessions.entry(*id).and_modify(|session| session.used_at = used_at);
        }
    }

    /// The sessions that would take a command for new which `other` may have run and forgotten.
    fn endangered_by(&self, other: &SessionTable) -> Vec<u64> {
        let is_safe = |id: u64, session: &Session| match session.sharing {
            _ if other.sessions.contains_key(&id) || mutant::MERGE_REVIVES_SESSION.on() => true,
            Sharing::Private => true,
            Sharing::Shared { since_millis, .. } => {
                let is_known = |n| session.kept.contains_key(&n) || self.pool.get(id, n).is_some();
                let highest = other.merges.ended.highest((since_millis, id));
                highest.is_some_and(|highest| (session.answered_below..=highest).all(is_known))
            }
            Sharing::Untracked => false,
        };
        self.sessions.iter().filter(|(id, session)| !is_safe(**id, session)).map(|(id, _)| *id).collect()
    }

    /// Notes that a split copies all sessions. Returns whether that is news for any.
    pub(super) fn share_sessions(&mut self) -> bool {
        let is_news = self.sessions.values().any(|session| session.sharing == Sharing::Private);
        self.sessions.values_mut().for_each(|session| session.sharing.share(self.now_millis));
        is_news
    }

    /// Call it before the session's commands leave the pool.
    pub(super) fn note_ended(&mut self, id: u64, session: &Session) {
        if let Sharing::Shared { since_millis, has_run: true } = session.sharing {
            let known = self.pool.highest(id).max(session.kept.keys().next_back().copied());
            let highest = known.unwrap_or(0).max(session.answered_below.saturating_sub(1));
            self.merges.ended.note((since_millis, id), highest);
        }
    }

    pub(super) fn add_piece(&mut self, ParcelPiece { time_millis, offset, bytes }: ParcelPiece<'_>) {
        self.now_millis = self.now_millis.max(time_millis);
        let parcel = &mut self.merges.parcel;
        if offset == 0 {
            parcel.clear();
        }
        if offset == parcel.len() as u64 && offset + bytes.len() as u64 <= PARCEL_BYTES_MAX {
            parcel.extend_from_slice(bytes);
        }
    }

    /// All commands that are known to have executed.
    fn commands(&self) -> impl Iterator<Item = (SessionKey, Reply)> {
        let outside_pool = self.sessions.iter().flat_map(|(&session, known)| {
            known.kept.iter().filter_map(move |(&sequence, kept)| {
                Some((
                    SessionKey { session, sequence, index: kept.index },
                    Reply::Kept(kept.reply.as_deref()?.into()),
                ))
            })
        });
        outside_pool.chain(self.pool.commands().map(|(key, reply)| (key, reply.clone())))
    }

    /// A merge copies the consumers at the freeze, so no later entry may change more than a position, which is not copied.
    pub(super) fn admit_consumer(&mut self, consumer: Consumer) -> Result<(), SessionRefused> {
        let is_advance = |own: &Consumer| (&own.name, own.bytes_max) == (&consumer.name, consumer.bytes_max);
        if let Some(refused) = self.merges.closed.filter(|_| !self.consumers.iter().any(is_advance)) {
            return Err(refused);
        }
        consumer
            .enter(&mut self.consumers, CONSUMERS_MAX)
            .then_some(())
            .ok_or(SessionRefused::TooManyConsumers)
    }

    /// It does not bring back a consumer that was released.
    pub(super) fn admit_bookmark(&mut self, name: &[u8], bookmark: Bookmark) -> Result<(), SessionRefused> {
        self.merges.closed.map_or(Ok(()), Err)?;
        if let Some(consumer) = self.consumers.iter_mut().find(|own| own.name.as_bytes() == name) {
            consumer.keep_newer(Some(bookmark));
        }
        Ok(())
    }

    /// Takes over the consumers of an absorbed group, which continue at `position`.
    fn absorb_consumers(&mut self, consumers: Vec<Consumer>, position: LogIndex) {
        for mut consumer in consumers {
            consumer.position = position;
            if let Some(own) = self.consumers.iter().find(|own| own.name == consumer.name) {
                consumer.position = position.min(own.position);
                consumer.bytes_max = consumer.bytes_max.max(own.bytes_max);
            }
            consumer.enter(&mut self.consumers, MERGED_CONSUMERS_MAX);
        }
    }
}
