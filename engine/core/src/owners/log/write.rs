//! Writing entries and hard states, and deferring messages until those writes are durable.

use logdrive_shard::{HardState, LogIndex, Moment, NodeId};
use logdrive_wal::{AppendError, Checksum, EntryHeader, Ticket};

use super::awaiting_durable::{Deferred, LocalNotice, PendingWrite};
use super::record::{entry_note, state_of};
use super::{EntryMeta, LOG_RETRY, Log, Unwritten};
use crate::base::counters::Counters;
use crate::base::flow::SMALL_BYTES;
use crate::base::slot::{SlotFlags, SlotState};
use crate::owners::groups::Groups;
use crate::wire::{EntryKind, LARGE_PAYLOAD_BYTES};

impl Log {
    /// Writes an admitted entry to the log and the cache. If the payload is large, `checksum` is asked whether it is known.
    #[inline(always)]
    pub(crate) fn write_entry(
        &mut self,
        groups: &mut Groups,
        slot: u32,
        meta: EntryMeta,
        (kind, payload): (EntryKind, &[u8]),
        checksum: impl FnOnce() -> Option<Checksum>,
    ) {
        // The copies of `meta` are made only on these rare paths.
        let EntryMeta { index, term, epoch, commit } = meta;
        if payload.len() >= LARGE_PAYLOAD_BYTES && kind != EntryKind::Empty {
            let meta = EntryMeta { index, term, epoch, commit };
            return self.write_large_entry(groups, slot, meta, (kind, payload), checksum());
        }
        self.cache_entry(groups, slot, index, kind, payload);
        if kind == EntryKind::Empty {
            return self.write_or_retain(
                &mut groups[slot],
                slot,
                EntryMeta { index, term, epoch, commit },
                kind,
                payload,
            );
        }
        self.append_admitted(&mut groups[slot], slot, meta, (kind, payload), None);
    }

    #[cold]
    fn write_large_entry(
        &mut self,
        groups: &mut Groups,
        slot: u32,
        meta: EntryMeta,
        entry: (EntryKind, &[u8]),
        known: Option<Checksum>,
    ) {
        let checksum = self.cache.push_large(&mut groups[slot].window, slot, meta.index.0, entry, known);
        debug_assert_eq!(checksum.append_to(0), crc32c::crc32c(entry.1), "the checksum is another payload's");
        if self.cache.is_over() {
            self.cache.evict(groups.states_mut());
        }
        if entry.1.len() > SMALL_BYTES as usize {
            self.intake.on_large_entry(entry.1.len() as u64);
        }
        self.append_admitted(&mut groups[slot], slot, meta, entry, Some(checksum));
    }

    #[inline(always)]
    fn append_admitted(
        &mut self,
        hot: &mut SlotState,
        slot: u32,
        EntryMeta { index, term, epoch, commit }: EntryMeta,
        (kind, payload): (EntryKind, &[u8]),
        checksum: Option<Checksum>,
    ) {
        let header = EntryHeader { index: index.0, tag: term.0, note: entry_note(kind, commit) };
        match self.wal.append_with(hot.stream, header, payload, checksum) {
            Ok(ticket) => self.awaiting.note_write(hot, slot, ticket, epoch, index.0),
            // Nothing is acknowledged from here on: the turn fails with this error.
            Err(AppendError::Poisoned(_)) => {}
            Err(error) => {
                panic!("slot {slot}: the log refused entry {index}, which it had admitted: {error}")
            }
        }
    }

    /// Writes an entry that Raft itself appends: a term's no-op or a configuration. A full log retries it, as in [`Log::write_state`].
    pub(crate) fn write_raft_entry(
        &mut self,
        groups: &mut Groups,
        slot: u32,
        meta: EntryMeta,
        (kind, payload): (EntryKind, &[u8]),
    ) {
        self.cache_entry(groups, slot, meta.index, kind, payload);
        self.write_or_retain(&mut groups[slot], slot, meta, kind, payload);
    }

    /// Adds a group's next entry to the cache only.
    #[inline(always)]
    pub(crate) fn cache_entry(
        &mut self,
        groups: &mut Groups,
        slot: u32,
        index: LogIndex,
        kind: EntryKind,
        payload: &[u8],
    ) {
        self.cache.push(&mut groups[slot].window, slot, index.0, kind, payload);
        if self.cache.is_over() {
            self.cache.evict(groups.states_mut());
        }
    }

    /// Drops a group's cached entries from `index` on, because they are being replaced. Writes nothing to the log.
    #[inline]
    pub(crate) fn truncate_cache(&mut self, groups: &mut Groups, slot: u32, index: LogIndex) {
        self.cache.truncate(&mut groups[slot].window, index.0);
        self.cold_reads.void(slot, index.0);
    }

    /// Writes a hard state. If there is no space for it, or for an earlier write of the group, it is retained and retried. Until that succeeds,
    /// the group's deferred messages are dropped.
    pub(crate) fn write_state(&mut self, groups: &mut Groups, slot: u32, state: HardState) {
        let hot = &groups[slot];
        if !hot.flags.has(SlotFlags::UNWRITTEN) {
            match self.wal.put_state(hot.stream, &state_of(groups, slot, state, groups.replica(slot))) {
                Ok(_) | Err(AppendError::Poisoned(_)) => return,
                Err(_) => {}
            }
        }
        let same = |unwritten: &&mut Unwritten| matches!(unwritten, Unwritten::State { slot: of, .. } if *of == slot);
        match self.unwritten.iter_mut().find(same) {
            Some(Unwritten::State { state: older, .. }) => *older = state,
            _ => self.retain(&mut groups[slot], Unwritten::State { slot, state }),
        }
    }

    #[cold]
    fn write_or_retain(
        &mut self,
        hot: &mut SlotState,
        slot: u32,
        meta: EntryMeta,
        kind: EntryKind,
        payload: &[u8],
    ) {
        let EntryMeta { index, term, epoch, commit } = meta;
        let note = entry_note(kind, commit);
        if !hot.flags.has(SlotFlags::UNWRITTEN) {
            match self.wal.append(hot.stream, EntryHeader { index: index.0, tag: term.0, note }, payload) {
                Ok(ticket) => return self.awaiting.note_write(hot, slot, ticket, epoch, index.0),
                Err(AppendError::Poisoned(_)) => return,
                Err(_) => {}
            }
        }
        self.retain(hot, Unwritten::Entry { slot, meta, kind, payload: payload.into() });
    }

    fn retain(&mut self, hot: &mut SlotState, unwritten: Unwritten) {
        hot.flags.set(SlotFlags::UNWRITTEN);
        self.unwritten.push(unwritten);
    }

    /// Whether any retained writes wait for space.
    pub(crate) fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty()
    }

    /// Retries each group's retained writes in order, until the log refuses one again.
    pub(crate) fn retry_unwritten(&mut self, groups: &mut Groups, now: Moment, me: NodeId) {
        let unwritten = std::mem::take(&mut self.unwritten);
        for retried in &unwritten {
            groups[retried.slot()].flags.clear(SlotFlags::UNWRITTEN);
        }
        for retried in unwritten {
            match retried {
                Unwritten::State { slot, state } => {
                    self.write_state(groups, slot, state);
                    if !groups[slot].flags.has(SlotFlags::UNWRITTEN) && state.vote == me {
                        // Everything that the candidate's step deferred was dropped, including its vote for itself.
                        self.notify_when_durable(slot, LocalNotice::Vote(state.term));
                    }
                }
                Unwritten::Entry { slot, meta, kind, payload } => {
                    self.write_or_retain(&mut groups[slot], slot, meta, kind, &payload);
                }
            }
        }
        self.retry_at = if self.unwritten.is_empty() { Moment::NEVER } else { now.after(LOG_RETRY) };
    }

    // -- waiting for durability ---------------------------------------------------------------------------------------

    /// Whether there is room to defer another message to a peer.
    #[inline]
    pub(crate) fn can_defer(&self) -> bool {
        !self.awaiting.is_full()
    }

    /// Defers a message until the writes of the current step are durable.
    #[inline]
    pub(crate) fn defer(&mut self, deferred: Deferred) {
        self.awaiting.defer(deferred);
    }

    /// Ties the messages that a step deferred to its writes, or drops them if the log refused one of the group's writes.
    #[inline(always)]
    pub(crate) fn end_step(&mut self, hot: &SlotState, counters: &mut Counters) {
        if hot.flags.has(SlotFlags::UNWRITTEN) {
            counters.dropped += self.awaiting.drop_open();
        } else {
            self.awaiting.seal(self.wal.last_ticket());
        }
    }

    /// Outside a step: defers a notice to this core until everything written so far is durable.
    pub(crate) fn notify_when_durable(&mut self, slot: u32, own: LocalNotice) {
        self.awaiting.defer(Deferred::own(slot, own));
        self.awaiting.seal(self.wal.last_ticket());
    }

    /// The next deferred message whose writes are covered by `durable`.
    #[inline(always)]
    pub(crate) fn pop_deferred(&mut self, durable: Ticket) -> Option<Deferred> {
        self.awaiting.pop_deferred(durable)
    }

    /// The next write that is covered by `durable`.
    #[inline(always)]
    pub(crate) fn pop_durable_write(&mut self, durable: Ticket) -> Option<PendingWrite> {
        self.awaiting.pop_durable_write(durable)
    }

    /// The slot of a later write, for prefetching.
    #[inline(always)]
    pub(crate) fn peek_write(&self, ahead: usize) -> Option<u32> {
        self.awaiting.peek_write(ahead)
    }
}
