//! Handling a peer's frame. Its messages are read in place.

use logdrive_shard::{Append, LogIndex, Membership, Term};

use super::handler::PeerHandler;
use super::links::update_contact;
use crate::activities::apply::catch_up::Admitted;
use crate::activities::apply::progress::release_cache;
use crate::activities::lifecycle::damage::give_up_logs_for;
use crate::activities::log::repair::{on_fetch, on_fetched};
use crate::activities::receiving::receive::on_snapshot_part;
use crate::activities::snapshots::backlog::{backlog_bytes, is_backlogged};
use crate::api::Shortage;
use crate::base::flow::SMALL_BYTES;
use crate::base::slot::SlotFlags;
use crate::consensus::addressing::{addressed_slot, slot_if_sender_counts};
use crate::consensus::announce::send_members_if_behind;
use crate::consensus::copies::{is_copy, note_lag};
use crate::consensus::fitness::is_stuck;
use crate::consensus::hosting::recheck_leader;
use crate::consensus::numbers::on_peer_replica_changed;
use crate::consensus::prefetch::{prefetch_leader, prefetch_slot, prefetch_writes};
use crate::consensus::quiet_links::on_peer_idle;
use crate::consensus::step::{end_step, end_step_inline};
use crate::ids::LinkId;
use crate::owners::log::EntryMeta;
use crate::owners::log::record::RECORD_BYTES;
use crate::parts::Parts;
use crate::prefetch::{AHEAD, ahead_of};
use crate::rafts::Rafts;
use crate::scratch::Scratch;
use crate::wire::{Entries, EntryKind, FrameError, FrameView, ReplicaNews, VERSION_MAX};

impl PeerHandler<'_> {
    pub(crate) fn on_frame(&mut self, link: LinkId, bytes: &[u8]) -> Result<(), FrameError> {
        let at = link.0 as usize;
        let version = self.parts.peers.get(at).map_or(VERSION_MAX, |link| link.version());
        let frame = FrameView::parse_with_checksums(bytes, version, &mut self.scratch.checksums)?;
        self.parts.counters.frames_in += 1;
        if !self.parts.peers.get(at).is_some_and(|link| link.is_up())
            || frame.receiver_boot() != self.parts.boot
        {
            self.parts.counters.ignored += 1;
            return Ok(());
        }
        if self.parts.peers.on_frame(
            at,
            self.parts.now,
            &frame,
            bytes.len(),
            self.parts.config.heartbeat_interval,
        ) {
            update_contact(self.parts, self.rafts, at);
        }
        for news in frame.replica_news() {
            self.on_replica_news(at, &news);
        }
        if self.parts.dynamic.has_untouched_logs() {
            give_up_logs_for(self.parts, self.rafts, at, &frame);
        }
        self.on_replies(at, &frame);
        self.on_requests(at, &frame);
        self.on_resignations(at, &frame);
        if self.parts.log.is_behind() || self.parts.log.owes_pause() {
            on_appends_while_behind(self.parts, &frame);
        }
        Ok(())
    }

    /// A leader that steps down sends its last heartbeat, and then a pre-vote. A frame's vote requests are handled first, so the
    /// heartbeat has made the group follow it again. Repeat the pre-vote.
    fn on_resignations(&mut self, link: usize, frame: &FrameView<'_>) {
        for (to, message) in frame.vote_requests().filter(|(_, message)| message.pre_vote) {
            let from = self.parts.peers[link].node();
            let group = self.rafts.get(to.slot as usize);
            if group.is_some_and(|group| group.leader() == from && group.term() < message.term)
                && let Some(slot) = addressed_slot(self.parts, self.rafts, link, to)
            {
                self.rafts.step(self.parts, slot, |group, env| group.on_vote_request(env, from, &message));
                end_step(self.parts, self.rafts, slot);
            }
        }
    }

    /// Handles the replies in a frame.
    fn on_replies(&mut self, link: usize, frame: &FrameView<'_>) {
        let from = self.parts.peers[link].node();
        for (n, (to, message)) in frame.append_replies().enumerate() {
            for next in ahead_of(n, AHEAD).map_while(|at| frame.append_reply_slot(at)) {
                prefetch_leader(self.rafts, &self.parts.groups, next);
            }
            let Some(slot) = slot_if_sender_counts(self.parts, self.rafts, link, to, message.term) else {
                continue;
            };
            self.rafts.step(self.parts, slot, |group, env| group.on_append_reply(env, from, &message));
            end_step_inline(self.parts, self.rafts, slot);
            release_cache(self.parts, self.rafts, slot);
        }
        for (to, message) in frame.heartbeat_replies() {
            let Some(slot) = slot_if_sender_counts(self.parts, self.rafts, link, to, message.term) else {
                continue;
            };
            self.rafts.step(self.parts, slot, |group, env| group.on_heartbeat_reply(env, from, &message));
            end_step(self.parts, self.rafts, slot);
        }
        for (to, message) in frame.vote_replies() {
            let taken = match message.granted {
                // A granted pre-vote carries the next term, not the sender's.
                true => slot_if_sender_counts(self.parts, self.rafts, link, to, Term(0)),
                false => addressed_slot(self.parts, self.rafts, link, to),
            };
            let Some(slot) = taken else { continue };
            self.rafts.step(self.parts, slot, |group, env| group.on_vote_reply(env, from, &message));
            end_step(self.parts, self.rafts, slot);
        }
        for (to, message) in frame.read_index_replies() {
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            self.rafts.step(self.parts, slot, |group, env| group.on_read_index_reply(env, from, &message));
            end_step(self.parts, self.rafts, slot);
        }
        for (to, answer) in frame.snapshot_answers() {
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            self.send_handler().on_snapshot_answer(link, slot, &answer);
        }
        for (to, relay) in frame.snapshot_relays() {
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            self.send_handler().on_snapshot_relay(link, slot, &relay);
        }
    }

    /// Handles the requests in a frame, and the replies to fetches and term queries.
    fn on_requests(&mut self, link: usize, frame: &FrameView<'_>) {
        let from = self.parts.peers[link].node();
        for (to, message) in frame.vote_requests() {
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            self.rafts.step(self.parts, slot, |group, env| group.on_vote_request(env, from, &message));
            end_step(self.parts, self.rafts, slot);
            send_members_if_behind(self.parts, self.rafts, link, slot, message.last_index);
        }
        for (to, message) in frame.read_index_requests() {
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            self.rafts.step(self.parts, slot, |group, env| group.on_read_index_request(env, from, &message));
            end_step(self.parts, self.rafts, slot);
        }
        for (n, (to, message)) in frame.heartbeats().enumerate() {
            for next in ahead_of(n, AHEAD).map_while(|at| frame.heartbeat_slot(at)) {
                prefetch_slot(self.rafts, &self.parts.groups, next);
            }
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            self.rafts.step(self.parts, slot, |group, env| group.on_heartbeat(env, from, &message));
            end_step_inline(self.parts, self.rafts, slot);
        }
        for (n, (to, message, entries)) in frame.appends().enumerate() {
            prefetch_writes(self.parts, self.rafts, n, |at| frame.append_slot(at));
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            let end = message.prev_index.0.saturating_add(u64::from(message.count));
            // More is committed than this append carries. A stopped group does not count: it never catches up.
            if message.commit > LogIndex(end) && !self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
                self.parts.eligibility.note_behind(self.parts.now);
                note_lag(self.parts, self.rafts, slot, message.commit);
            }
            let unneeded = if self.is_full_copy(slot) { LogIndex(end) } else { message.commit };
            if unneeded > message.prev_index && message.count > 0 {
                self.on_committed_append(link, slot, &message, entries, unneeded);
            } else {
                self.on_append(link, slot, &message, entries);
            }
        }
        for (to, first, last) in frame.fetches() {
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            on_fetch(self.parts, self.rafts, self.machine, link, slot, first, last);
        }
        for (to, message, entries) in frame.fetched() {
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            on_fetched(self.parts, self.rafts, slot, &message, entries);
        }
        for (to, message) in frame.timeout_nows() {
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            // A leader must be able to apply entries and compact its log.
            let declines = self.parts.groups[slot].flags.has(SlotFlags::STOPPED)
                || is_stuck(self.parts, slot)
                || self.parts.rehoming.is_leaving(self.parts.groups.id(slot))
                || is_backlogged(self.parts, self.rafts, self.backend, slot);
            self.rafts.step(self.parts, slot, |group, env| match declines {
                true => group.decline_leadership(env, from, &message),
                false => group.on_timeout_now(env, from, &message),
            });
            end_step(self.parts, self.rafts, slot);
        }
        for (to, message) in frame.term_queries() {
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            self.rafts.step(self.parts, slot, |group, env| group.on_term_query(env, from, &message));
            end_step(self.parts, self.rafts, slot);
        }
        for (to, message) in frame.term_reports() {
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            self.rafts.step(self.parts, slot, |group, env| group.on_term_report(env, from, &message));
            end_step(self.parts, self.rafts, slot);
        }
        for (to, offer, header) in frame.snapshot_offers() {
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            self.receive_handler().on_snapshot_offer(link, slot, &offer, header);
        }
        for (to, part, bytes) in frame.snapshot_parts() {
            let Some(slot) = addressed_slot(self.parts, self.rafts, link, to) else {
                continue;
            };
            on_snapshot_part(self.parts, self.rafts, self.snapshots, link, slot, &part, bytes);
        }
    }

    /// Whether this member can store the entries of an append. If not, the append is treated as lost: nothing is acknowledged, and
    /// the leader resends it.
    fn admit_append(&mut self, slot: u32, message: &Append, entries: &Entries<'_>) -> bool {
        let bytes = entries.payload_bytes() as u64 + entries.len() as u64 * RECORD_BYTES;
        let hot = &self.parts.groups[slot];
        let is_held_up = hot.flags.has(SlotFlags::REFUSES);
        let is_at_limit =
            is_held_up && self.has_used_its_share(slot) && !makes_leader_ready(message, entries);
        let taken = !is_at_limit
            && self.parts.log.accepts_append(hot, message.prev_index.0, entries, bytes, &self.parts.settings);
        if !taken {
            self.parts.counters.appends_refused += 1;
        } else if is_held_up {
            self.parts.stops.on_taken(slot, bytes);
        }
        taken
    }

    /// Whether a member whose state machine has stopped, or lags, stores no more entries.
    #[cold]
    fn has_used_its_share(&self, slot: u32) -> bool {
        let bytes_max = self.parts.settings.snapshots.group_log_bytes_max;
        !self.parts.stops.takes_entries(slot, bytes_max)
            || backlog_bytes(self.parts, self.rafts, self.backend, slot) > bytes_max
    }

    /// Whether this member is short of memory, and its leader does not stop for that.
    #[inline]
    fn is_full_copy(&self, slot: u32) -> bool {
        self.parts.shortage == Some(Shortage::Memory)
            && is_copy(self.parts, self.rafts[slot as usize].membership())
    }

    /// Takes as much of an append as there is memory for. Up to `unneeded`, the other members commit it without this one.
    #[cold]
    fn on_committed_append(
        &mut self,
        link: usize,
        slot: u32,
        message: &Append,
        entries: Entries<'_>,
        unneeded: LogIndex,
    ) {
        let Admitted { count, growth_bytes } = self.apply_handler().admit_committed(
            link,
            slot,
            &Append { commit: unneeded, ..*message },
            &entries,
        );
        let taken = Append { count, ..*message };
        let end = |rafts: &Rafts| {
            let group = &rafts[slot as usize];
            (group.last_index(), group.term_at(group.last_index()))
        };
        let before = end(self.rafts);
        if count > 0 {
            self.on_append(link, slot, &taken, entries.first(count as usize));
        }
        let has_grown = end(self.rafts) != before;
        self.parts.catch_up_memory.add(if has_grown { growth_bytes } else { 0 });
        if count < message.count {
            self.parts.counters.appends_refused += 1;
            self.parts.eligibility.note_behind(self.parts.now);
            note_lag(self.parts, self.rafts, slot, message.commit);
        }
        if count < message.count && has_grown {
            // Reject the empty append that the leader would send after a while. It then resends the rest once this part is durable.
            let prev_index = message.prev_index.plus(message.count.into());
            let empty = Append { prev_index, prev_term: message.entry_term, count: 0, ..*message };
            self.on_append(link, slot, &empty, entries.first(0));
        }
    }

    #[inline(always)]
    fn on_append(&mut self, link: usize, slot: u32, message: &Append, mut entries: Entries<'_>) {
        let mut message = *message;
        while message.count > 0 && !self.admit_append(slot, &message, &entries) {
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
            true => read_memberships(self.scratch, first, configs().map(|(n, (_, bytes))| (n, bytes))),
            false => true,
        };
        if !is_read {
            self.parts.counters.ignored += 1;
            return;
        }
        let from = self.parts.peers[link].node();
        let memberships = std::mem::take(&mut self.scratch.memberships);
        let accepted =
            self.rafts.step(self.parts, slot, |group, env| group.on_append(env, from, message, &memberships));
        self.scratch.memberships = memberships;
        self.scratch.memberships.clear();
        if accepted.take > 0 {
            let first = LogIndex(message.prev_index.0 + 1 + u64::from(accepted.skip));
            let commit = self.rafts[slot as usize].commit();
            self.parts.log.truncate_cache(&mut self.parts.groups, slot, first);
            let taken = entries.skip(accepted.skip as usize).take(accepted.take as usize);
            for (n, (kind, payload)) in taken.enumerate() {
                let (index, term) = (first.plus(n as u64), message.entry_term);
                let meta = EntryMeta { index, term, epoch: accepted.epoch, commit };
                let checksum = || self.scratch.checksums.of(payload);
                self.parts.log.write_entry(&mut self.parts.groups, slot, meta, (kind, payload), checksum);
            }
        }
        end_step_inline(self.parts, self.rafts, slot);
    }

    fn on_replica_news(&mut self, at: usize, news: &ReplicaNews<'_>) {
        match *news {
            ReplicaNews::Idle(is_idle) => on_peer_idle(self.parts, at, is_idle),
            // These are read with their pulse.
            ReplicaNews::Clock(_) | ReplicaNews::Credit(_) | ReplicaNews::Vitals(_) => {}
            ReplicaNews::Group(message) => self.dynamic_handler().on_group_message(at, message),
            ReplicaNews::Lives { slot, .. } | ReplicaNews::Members { slot, .. }
                if !self.parts.peers[at].shares(slot) || self.parts.groups.table().is_dynamic(slot) =>
            {
                self.parts.counters.ignored += 1;
            }
            ReplicaNews::Lives { slot, number, leads } => {
                self.on_leader_announced(at, slot, leads);
                if self.parts.peers[at].set_number(slot, number) {
                    on_peer_replica_changed(self.parts, self.rafts, at, slot, number);
                }
            }
            ReplicaNews::Members { slot, wanted, index, term, membership } => {
                match Membership::decode(membership) {
                    Ok(membership) => self.lifecycle_handler().on_members_heard(
                        at,
                        slot,
                        (wanted, term),
                        (index, membership),
                    ),
                    Err(error) => {
                        self.parts.counters.ignored += 1;
                        tracing::warn!(group = %self.parts.groups.id(slot), %error, "a peer sent an invalid configuration");
                    }
                }
            }
        }
    }

    /// A peer announced whether it leads a group that has no replica here. This is kept per link, because announcements from
    /// different peers arrive in any order.
    fn on_leader_announced(&mut self, at: usize, slot: u32, leads: bool) {
        if !self.parts.peers[at].set_leads(slot, leads) {
            return;
        }
        recheck_leader(self.rafts, &mut self.parts.groups, slot);
    }
}

/// Whether a new leader serves no reads until these entries are committed: its no-op, and what earlier terms have left before that.
#[cold]
fn makes_leader_ready(message: &Append, entries: &Entries<'_>) -> bool {
    message.prev_index >= message.commit
        && (message.entry_term < message.term || entries.clone().all(|(kind, _)| kind == EntryKind::Empty))
}

/// Accounts for the appends in a frame that leaves the log at its limit, or arrives while large writes are paced.
#[cold]
fn on_appends_while_behind(parts: &mut Parts, frame: &FrameView<'_>) {
    for (_, message, entries) in frame.appends().filter(|(_, message, _)| message.count > 0) {
        if entries.payload_bytes() <= SMALL_BYTES as usize {
            parts.log.charge(true, entries.payload_bytes() as u64 + entries.len() as u64 * RECORD_BYTES);
        }
        // The others committed these without this node, and its grants may be holding back those of other groups.
        if message.commit > message.prev_index && parts.log.is_behind() {
            parts.eligibility.note_behind(parts.now);
        }
    }
}

/// Decodes the configurations of an append into `scratch.memberships`. Returns false if one is invalid.
#[inline]
fn read_memberships<'e>(
    scratch: &mut Scratch,
    first: LogIndex,
    configs: impl Iterator<Item = (usize, &'e [u8])>,
) -> bool {
    scratch.memberships.clear();
    for (n, bytes) in configs {
        match Membership::decode(bytes) {
            Ok(membership) => scratch.memberships.push((first.plus(n as u64), membership)),
            Err(error) => {
                tracing::error!(%error, "ignoring an append with an invalid configuration");
                return false;
            }
        }
    }
    true
}
