//! What a table keeps for merges, and the union of two tables.
//!
//! The state of a group that is absorbed arrives as a *parcel*, in several entries. It is collected here, so that every member and every
//! snapshot has what has arrived.
//!
//! A session that lives in both halves of a split may end in one of them, which then forgets its commands. If the other half's copy
//! survived a merge, a retry would execute again. So each table keeps a filter of the sessions that it has forgotten, and a merge ends
//! the sessions that the other table may have forgotten.

use std::collections::BTreeMap;

use super::pool::{Reply, ReplyPool};
use super::{SESSION_REPLY_BYTES_MAX, SESSIONS_MAX, Session, SessionKey, SessionTable};
use crate::{GroupId, LogIndex, Random, mutant};

/// The largest state that a merge carries from one group to the other.
pub const MERGE_BYTES_MAX: u64 = 16 << 20;
/// That state, with its sessions.
const PARCEL_BYTES_MAX: u64 = MERGE_BYTES_MAX + 8 * SESSION_REPLY_BYTES_MAX;
const FILTER_BYTES: usize = 512;
const ABSORBED_MAX: usize = 32;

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
    /// Empty, or a bit for the hash of each session that has ended with commands in the pool.
    pub(super) forgotten: Vec<u8>,
    /// The latest groups whose states are in this one, oldest first.
    pub(super) absorbed: Vec<(LogIndex, GroupId)>,
}

impl Merges {
    pub(super) fn note_forgotten(&mut self, session: u64) {
        let (byte, bit) = filter_bit(session);
        self.forgotten.resize(FILTER_BYTES, 0);
        self.forgotten[byte] |= bit;
    }

    pub(super) fn is_within_limits(&self) -> bool {
        self.parcel.len() as u64 <= PARCEL_BYTES_MAX
            && [0, FILTER_BYTES].contains(&self.forgotten.len())
            && self.absorbed.len() <= ABSORBED_MAX
    }

    fn may_have_forgotten(&self, session: u64) -> bool {
        let (byte, bit) = filter_bit(session);
        self.forgotten.get(byte).is_some_and(|byte| byte & bit != 0) && !mutant::MERGE_REVIVES_SESSION.on()
    }

    fn join(&mut self, other: Merges, merged: (LogIndex, GroupId)) {
        self.forgotten.resize(self.forgotten.len().max(other.forgotten.len()), 0);
        self.forgotten.iter_mut().zip(other.forgotten).for_each(|(own, other)| *own |= other);
        self.absorbed.extend(other.absorbed.into_iter().chain([merged]));
        self.absorbed.sort_unstable();
        self.absorbed.dedup();
        self.absorbed.drain(..self.absorbed.len().saturating_sub(ABSORBED_MAX));
    }
}

fn filter_bit(session: u64) -> (usize, u8) {
    let hash = Random::new(session).next_u64();
    ((hash >> 3) as usize % FILTER_BYTES, 1 << (hash & 7))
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

    /// Takes over the sessions and consumers of `group`, whose state the entry at `index` absorbs. No reply may be awaited. The sessions
    /// of both tables are ranked by indexes below this one, so those that do not fit there end.
    #[doc(hidden)]
    pub fn absorb(&mut self, mut right: SessionTable, group: GroupId, index: LogIndex) {
        let (mut sessions, mut commands) = (BTreeMap::<u64, Session>::new(), BTreeMap::new());
        for (table, other) in [(&*self, &right), (&right, &*self)] {
            let survives =
                |id: &u64| other.sessions.contains_key(id) || !other.merges.may_have_forgotten(*id);
            for (&id, session) in table.sessions.iter().filter(|(id, _)| survives(id)) {
                // The two tables have unrelated clocks.
                let used_millis = self.now_millis.saturating_sub(table.now_millis - session.used_millis);
                let blank = Session { used_at: 0, used_millis: 0, answered_below: 0, kept: BTreeMap::new() };
                let merged = sessions.entry(id).or_insert(blank);
                merged.used_millis = merged.used_millis.max(used_millis);
                merged.answered_below = merged.answered_below.max(session.answered_below);
            }
            for (key, reply) in table.commands() {
                commands.entry((key.session, key.sequence)).or_insert((key, reply));
            }
        }
        let mut by_use: Vec<_> = sessions.iter().map(|(id, session)| (session.used_millis, *id)).collect();
        by_use.sort_unstable();
        self.merges.join(std::mem::take(&mut right.merges), (index, group));
        let excess = by_use.len().saturating_sub((SESSIONS_MAX as u64).min(index.0) as usize);
        for (_, evicted) in by_use.drain(..excess) {
            sessions.remove(&evicted);
            self.merges.note_forgotten(evicted);
        }
        self.by_use = (1..).zip(by_use.into_iter().map(|(_, id)| id)).collect();
        for (&used_at, id) in &self.by_use {
            sessions.entry(*id).and_modify(|session| session.used_at = used_at);
        }
        (self.sessions, self.bytes, self.pool) = (sessions, 0, ReplyPool::default());
        for (key, reply) in commands.into_values() {
            if self.sessions.get(&key.session).is_some_and(|session| key.sequence >= session.answered_below) {
                self.pool.insert(key, reply);
            }
        }
        self.pool.trim();
        for mut consumer in right.consumers {
            if self.consumers.iter().all(|own| own.name != consumer.name) {
                consumer.position = index.next();
                consumer.enter(&mut self.consumers);
            }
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
                Some((SessionKey { session, sequence, index: kept.index }, Reply::Kept(kept.reply.clone()?)))
            })
        });
        outside_pool.chain(self.pool.commands().map(|(key, reply)| (key, reply.clone())))
    }
}
