//! Handling a peer's frame. Its messages are read in place.

use logdrive_shard::{Append, LogIndex, Membership, Term};
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::base::slot::SlotFlags;
use crate::core::log::EntryMeta;
use crate::core::log::record::RECORD_BYTES;
use crate::core::state::Core;
use crate::ids::LinkId;
use crate::prefetch::{AHEAD, ahead_of};
use crate::wire::{Address, Entries, EntryKind, FrameError, FrameView, VERSION_MAX};

impl<D: Disk, M: StateMachine> Core<D, M> {
    pub(in crate::core) fn on_frame(&mut self, link: LinkId, bytes: &[u8]) -> Result<(), FrameError> {
        let at = link.0 as usize;
        let version = self.parts.peers.get(at).map_or(VERSION_MAX, |link| link.version());
        let frame = FrameView::parse(bytes, version)?;
        self.parts.counters.frames_in += 1;
        if !self.parts.peers.get(at).is_some_and(|link| link.is_up()) || frame.receiver_boot() != self.boot {
            self.parts.counters.ignored += 1;
            return Ok(());
        }
        if self.parts.peers.on_frame(at, self.parts.now, &frame, bytes.len(), self.config.heartbeat_interval)
        {
            self.update_contact(at);
        }
        for news in frame.replica_news() {
            self.on_replica_news(at, &news);
        }
        if self.dynamic.has_untouched_logs() {
            self.give_up_logs_for(at, &frame);
        }
        self.on_replies(at, &frame);
        self.on_requests(at, &frame);
        self.on_resignations(at, &frame);
        Ok(())
    }

    /// The slot that a message addresses, if both ends share the group and it is meant for this node's replica.
    #[inline(always)]
    pub(in crate::core) fn addressed_slot(&mut self, link: usize, to: Address) -> Option<u32> {
        let is_shared = self.parts.peers[link].shares(to.slot);
        let hot = self.parts.groups.states().get(to.slot as usize).filter(|_| is_shared);
        let ours = match hot {
            Some(hot) if hot.flags.has(SlotFlags::NUMBERED) => self.is_for_replica(link, to),
            Some(hot) => hot.creation_id == to.history,
            None => false,
        };
        if !ours {
            self.parts.counters.ignored += 1;
        }
        ours.then_some(to.slot)
    }

    /// Like [`Core::addressed_slot`], for a message that grants something. Only the replica that the configuration names can grant. A
    /// refusal or a higher term counts from any replica.
    #[inline]
    fn slot_if_sender_counts(&mut self, link: usize, to: Address, term: Term) -> Option<u32> {
        let slot = self.addressed_slot(link, to)?;
        let counts = !self.parts.groups[slot].flags.has(SlotFlags::NUMBERED)
            || self.parts.peers[link].is_named_replica(slot)
            || term > self.raft[slot as usize].term();
        if !counts {
            self.parts.counters.ignored += 1;
        }
        counts.then_some(slot)
    }

    /// A leader that steps down sends its last heartbeat, and then a pre-vote. A frame's vote requests are handled first, so the
    /// heartbeat has made the group follow it again. Repeat the pre-vote.
    fn on_resignations(&mut self, link: usize, frame: &FrameView<'_>) {
        for (to, message) in frame.vote_requests().filter(|(_, message)| message.pre_vote) {
            let from = self.parts.peers[link].node();
            let group = self.raft.get(to.slot as usize);
            if group.is_some_and(|group| group.leader() == from && group.term() < message.term)
                && let Some(slot) = self.addressed_slot(link, to)
            {
                self.step(slot, |group, env| group.on_vote_request(env, from, &message));
                self.end_step(slot);
            }
        }
    }

    /// Handles the replies in a frame.
    fn on_replies(&mut self, link: usize, frame: &FrameView<'_>) {
        let from = self.parts.peers[link].node();
        for (n, (to, message)) in frame.append_replies().enumerate() {
            for next in ahead_of(n, AHEAD).map_while(|at| frame.append_reply_slot(at)) {
                self.prefetch_leader(next);
            }
            let Some(slot) = self.slot_if_sender_counts(link, to, message.term) else { continue };
            self.step(slot, |group, env| group.on_append_reply(env, from, &message));
            self.end_step_inline(slot);
            self.release_cache(slot);
        }
        for (to, message) in frame.heartbeat_replies() {
            let Some(slot) = self.slot_if_sender_counts(link, to, message.term) else { continue };
            self.step(slot, |group, env| group.on_heartbeat_reply(env, from, &message));
            self.end_step(slot);
        }
        for (to, message) in frame.vote_replies() {
            let taken = match message.granted {
                // A granted pre-vote carries the next term, not the sender's.
                true => self.slot_if_sender_counts(link, to, Term(0)),
                false => self.addressed_slot(link, to),
            };
            let Some(slot) = taken else { continue };
            self.step(slot, |group, env| group.on_vote_reply(env, from, &message));
            self.end_step(slot);
        }
        for (to, message) in frame.read_index_replies() {
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            self.step(slot, |group, env| group.on_read_index_reply(env, from, &message));
            self.end_step(slot);
        }
        for (to, answer) in frame.snapshot_answers() {
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            self.on_snapshot_answer(link, slot, &answer);
        }
        for (to, relay) in frame.snapshot_relays() {
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            self.on_snapshot_relay(link, slot, &relay);
        }
    }

    /// Handles the requests in a frame, and the replies to fetches and term queries.
    fn on_requests(&mut self, link: usize, frame: &FrameView<'_>) {
        let from = self.parts.peers[link].node();
        for (to, message) in frame.vote_requests() {
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            self.step(slot, |group, env| group.on_vote_request(env, from, &message));
            self.end_step(slot);
            self.send_members_if_behind(link, slot, message.last_index);
        }
        for (to, message) in frame.read_index_requests() {
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            self.step(slot, |group, env| group.on_read_index_request(env, from, &message));
            self.end_step(slot);
        }
        for (n, (to, message)) in frame.heartbeats().enumerate() {
            for next in ahead_of(n, AHEAD).map_while(|at| frame.heartbeat_slot(at)) {
                self.prefetch_slot(next);
            }
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            self.step(slot, |group, env| group.on_heartbeat(env, from, &message));
            self.end_step_inline(slot);
        }
        for (n, (to, message, entries)) in frame.appends().enumerate() {
            self.prefetch_writes(n, |at| frame.append_slot(at));
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            let end = message.prev_index.0.saturating_add(u64::from(message.count));
            // More is committed than this append carries. A stopped group does not count: it never catches up.
            if message.commit > LogIndex(end) && !self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
                self.parts.eligibility.note_behind(self.parts.now);
            }
            self.on_append(link, slot, &message, entries);
        }
        for (to, first, last) in frame.fetches() {
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            self.on_fetch(link, slot, first, last);
        }
        for (to, message, entries) in frame.fetched() {
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            self.on_fetched(slot, &message, entries);
        }
        for (to, message) in frame.timeout_nows() {
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            // A leader must be able to apply entries and compact its log.
            let declines = self.parts.groups[slot].flags.has(SlotFlags::STOPPED)
                || self.is_stuck(slot)
                || self.is_backlogged(slot);
            self.step(slot, |group, env| match declines {
                true => group.decline_leadership(env, from, &message),
                false => group.on_timeout_now(env, from, &message),
            });
            self.end_step(slot);
        }
        for (to, message) in frame.term_queries() {
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            self.step(slot, |group, env| group.on_term_query(env, from, &message));
            self.end_step(slot);
        }
        for (to, message) in frame.term_reports() {
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            self.step(slot, |group, env| group.on_term_report(env, from, &message));
            self.end_step(slot);
        }
        for (to, offer, header) in frame.snapshot_offers() {
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            self.on_snapshot_offer(link, slot, &offer, header);
        }
        for (to, part, bytes) in frame.snapshot_parts() {
            let Some(slot) = self.addressed_slot(link, to) else { continue };
            self.on_snapshot_part(link, slot, &part, bytes);
        }
    }

    /// Whether this member can store the entries of an append. If not, the append is treated as lost: nothing is acknowledged, and
    /// the leader resends it.
    fn admit_append(&mut self, slot: u32, prev_index: LogIndex, entries: &Entries<'_>) -> bool {
        let bytes = entries.payload_bytes() as u64 + entries.len() as u64 * RECORD_BYTES;
        let hot = &self.parts.groups[slot];
        let is_held_up = hot.flags.has(SlotFlags::REFUSES);
        let is_at_limit = is_held_up && self.has_used_its_share(slot);
        let taken = !is_at_limit
            && self.parts.log.accepts_append(hot, prev_index.0, entries, bytes, &self.parts.settings);
        if !taken {
            self.parts.counters.appends_refused += 1;
        } else if is_held_up {
            self.guard.on_taken(slot, bytes);
        }
        taken
    }

    /// Whether a member whose state machine has stopped, or lags, stores no more entries.
    #[cold]
    fn has_used_its_share(&self, slot: u32) -> bool {
        let bytes_max = self.parts.settings.snapshots.group_log_bytes_max;
        !self.guard.takes_entries(slot, bytes_max) || self.backlog_bytes(slot) > bytes_max
    }

    fn on_append(&mut self, link: usize, slot: u32, message: &Append, mut entries: Entries<'_>) {
        let mut message = *message;
        while message.count > 0 && !self.admit_append(slot, message.prev_index, &entries) {
            // The leader resends refused entries in one piece. A log that never has room for all of them accepts a prefix, applies
            // it, and so makes room for the rest.
            self.parts.eligibility.note_behind(self.parts.now);
            message.count /= 2;
            if message.count == 0 {
                return;
            }
            entries = entries.first(message.count as usize);
        }
        let message = &message;
        let first = message.prev_index.next();
        let configs = || entries.clone().enumerate().filter(|(_, (kind, _))| *kind == EntryKind::Config);
        let is_read = match entries.has(EntryKind::Config) {
            true => self.read_memberships(first, configs().map(|(n, (_, bytes))| (n, bytes))),
            false => true,
        };
        if !is_read {
            self.parts.counters.ignored += 1;
            return;
        }
        let from = self.parts.peers[link].node();
        let memberships = std::mem::take(&mut self.scratch.memberships);
        let accepted = self.step(slot, |group, env| group.on_append(env, from, message, &memberships));
        self.scratch.memberships = memberships;
        self.scratch.memberships.clear();
        if accepted.take > 0 {
            let first = LogIndex(message.prev_index.0 + 1 + u64::from(accepted.skip));
            let commit = self.raft[slot as usize].commit();
            self.parts.log.truncate_cache(&mut self.parts.groups, slot, first);
            let taken = entries.skip(accepted.skip as usize).take(accepted.take as usize);
            for (n, (kind, payload)) in taken.enumerate() {
                let (index, term) = (first.plus(n as u64), message.entry_term);
                let meta = EntryMeta { index, term, epoch: accepted.epoch, commit };
                self.parts.log.write_entry(&mut self.parts.groups, slot, meta, (kind, payload));
            }
        }
        self.end_step_inline(slot);
    }

    /// Decodes the configurations of an append into `scratch.memberships`. Returns false if one is invalid.
    fn read_memberships<'e>(
        &mut self,
        first: LogIndex,
        configs: impl Iterator<Item = (usize, &'e [u8])>,
    ) -> bool {
        self.scratch.memberships.clear();
        for (n, bytes) in configs {
            match Membership::decode(bytes) {
                Ok(membership) => self.scratch.memberships.push((first.plus(n as u64), membership)),
                Err(error) => {
                    tracing::error!(%error, "ignoring an append with an invalid configuration");
                    return false;
                }
            }
        }
        true
    }
}
