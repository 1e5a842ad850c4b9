//! Handling a peer's frame. Its messages are read in place.

use logdrive_shard::{Append, Group, LogIndex, Membership, Term};

use super::addressing::{addressed_slot, slot_if_sender_counts};
use super::links::update_contact;
use super::quiet_links::on_peer_idle;
use crate::activities::apply::catch_up::{Admitted, admit_committed};
use crate::activities::apply::progress::release_cache;
use crate::activities::dynamic::damage::give_up_logs_for;
use crate::activities::dynamic::messages::on_group_message;
use crate::activities::groups::prefetch::{prefetch_leader, prefetch_slot, prefetch_writes};
use crate::activities::leadership::fitness::is_stuck;
use crate::activities::lifecycle::announce::send_members_if_behind;
use crate::activities::lifecycle::hosting::recheck_leader;
use crate::activities::lifecycle::numbers::on_peer_replica_changed;
use crate::activities::lifecycle::replicas::on_members_heard;
use crate::activities::log::repair::{on_fetch, on_fetched};
use crate::activities::snapshots::receive::{on_snapshot_offer, on_snapshot_part};
use crate::activities::snapshots::relay::on_snapshot_relay;
use crate::activities::snapshots::send::on_snapshot_answer;
use crate::activities::store::backpressure::{backlog_bytes, is_backlogged};
use crate::base::flow::SMALL_BYTES;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::ids::LinkId;
use crate::owners::apply::Backend;
use crate::owners::groups::Groups;
use crate::owners::log::EntryMeta;
use crate::owners::log::record::RECORD_BYTES;
use crate::owners::peers::Peers;
use crate::parts::Parts;
use crate::prefetch::{AHEAD, ahead_of};
use crate::scratch::Scratch;
use crate::states::States;
use crate::step::{end_step, end_step_inline};
use crate::wire::{Entries, EntryKind, FrameError, FrameView, ReplicaNews, VERSION_MAX};

pub(crate) fn on_frame(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    link: LinkId,
    bytes: &[u8],
) -> Result<(), FrameError> {
    let at = link.0 as usize;
    let version = host.parts.peers.get(at).map_or(VERSION_MAX, |link| link.version());
    let frame = FrameView::parse_with_checksums(bytes, version, &mut scratch.checksums)?;
    host.parts.counters.frames_in += 1;
    if !host.parts.peers.get(at).is_some_and(|link| link.is_up()) || frame.receiver_boot() != host.parts.boot
    {
        host.parts.counters.ignored += 1;
        return Ok(());
    }
    if host.parts.peers.on_frame(at, host.parts.now, &frame, bytes.len(), host.config.heartbeat_interval) {
        update_contact(host, at);
    }
    for news in frame.replica_news() {
        on_replica_news(host, states, at, &news);
    }
    if host.dynamic.has_untouched_logs() {
        give_up_logs_for(&mut host.parts, &host.rafts, &mut host.dynamic, at, &frame);
    }
    on_replies(host, states, at, &frame);
    on_requests(host, states, scratch, at, &frame);
    on_resignations(host, at, &frame);
    if host.parts.log.is_behind() || host.parts.log.owes_pause() {
        on_appends_while_behind(&mut host.parts, &frame);
    }
    Ok(())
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

/// A leader that steps down sends its last heartbeat, and then a pre-vote. A frame's vote requests are handled first, so the
/// heartbeat has made the group follow it again. Repeat the pre-vote.
fn on_resignations(host: &mut Host, link: usize, frame: &FrameView<'_>) {
    for (to, message) in frame.vote_requests().filter(|(_, message)| message.pre_vote) {
        let from = host.parts.peers[link].node();
        let group = host.rafts.get(to.slot as usize);
        if group.is_some_and(|group| group.leader() == from && group.term() < message.term)
            && let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to)
        {
            host.step(slot, |group, env| group.on_vote_request(env, from, &message));
            end_step(host, slot);
        }
    }
}

/// Handles the replies in a frame.
fn on_replies(host: &mut Host, states: &mut States, link: usize, frame: &FrameView<'_>) {
    let from = host.parts.peers[link].node();
    for (n, (to, message)) in frame.append_replies().enumerate() {
        for next in ahead_of(n, AHEAD).map_while(|at| frame.append_reply_slot(at)) {
            prefetch_leader(&host.rafts, &host.parts.groups, next);
        }
        let Some(slot) =
            slot_if_sender_counts(&mut host.parts, &host.rafts, &host.dynamic, link, to, message.term)
        else {
            continue;
        };
        host.step(slot, |group, env| group.on_append_reply(env, from, &message));
        end_step_inline(host, slot);
        release_cache(&host.rafts, &mut host.parts.groups, &mut host.parts.log, slot);
    }
    for (to, message) in frame.heartbeat_replies() {
        let Some(slot) =
            slot_if_sender_counts(&mut host.parts, &host.rafts, &host.dynamic, link, to, message.term)
        else {
            continue;
        };
        host.step(slot, |group, env| group.on_heartbeat_reply(env, from, &message));
        end_step(host, slot);
    }
    for (to, message) in frame.vote_replies() {
        let taken = match message.granted {
            // A granted pre-vote carries the next term, not the sender's.
            true => slot_if_sender_counts(&mut host.parts, &host.rafts, &host.dynamic, link, to, Term(0)),
            false => addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to),
        };
        let Some(slot) = taken else { continue };
        host.step(slot, |group, env| group.on_vote_reply(env, from, &message));
        end_step(host, slot);
    }
    for (to, message) in frame.read_index_replies() {
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        host.step(slot, |group, env| group.on_read_index_reply(env, from, &message));
        end_step(host, slot);
    }
    for (to, answer) in frame.snapshot_answers() {
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        on_snapshot_answer(host, states, link, slot, &answer);
    }
    for (to, relay) in frame.snapshot_relays() {
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        on_snapshot_relay(
            host,
            &states.machine,
            &mut states.backend,
            &mut states.snapshots,
            link,
            slot,
            &relay,
        );
    }
}

/// Handles the requests in a frame, and the replies to fetches and term queries.
fn on_requests(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    link: usize,
    frame: &FrameView<'_>,
) {
    let from = host.parts.peers[link].node();
    for (to, message) in frame.vote_requests() {
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        host.step(slot, |group, env| group.on_vote_request(env, from, &message));
        end_step(host, slot);
        send_members_if_behind(&mut host.parts, &host.rafts, link, slot, message.last_index);
    }
    for (to, message) in frame.read_index_requests() {
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        host.step(slot, |group, env| group.on_read_index_request(env, from, &message));
        end_step(host, slot);
    }
    for (n, (to, message)) in frame.heartbeats().enumerate() {
        for next in ahead_of(n, AHEAD).map_while(|at| frame.heartbeat_slot(at)) {
            prefetch_slot(&host.rafts, &host.parts.groups, next);
        }
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        host.step(slot, |group, env| group.on_heartbeat(env, from, &message));
        end_step_inline(host, slot);
    }
    for (n, (to, message, entries)) in frame.appends().enumerate() {
        prefetch_writes(&host.rafts, &host.parts.groups, &host.parts.log, n, |at| frame.append_slot(at));
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        let end = message.prev_index.0.saturating_add(u64::from(message.count));
        // More is committed than this append carries. A stopped group does not count: it never catches up.
        if message.commit > LogIndex(end) && !host.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
            host.parts.eligibility.note_behind(host.parts.now);
        }
        if message.commit > message.prev_index && message.count > 0 {
            on_committed_append(host, states, scratch, link, slot, &message, entries);
        } else {
            on_append(host, &states.backend, scratch, link, slot, &message, entries);
        }
    }
    for (to, first, last) in frame.fetches() {
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        on_fetch(&mut host.parts, &host.rafts, &states.machine, link, slot, first, last);
    }
    for (to, message, entries) in frame.fetched() {
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        on_fetched(&mut host.parts, &host.rafts, slot, &message, entries);
    }
    for (to, message) in frame.timeout_nows() {
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        // A leader must be able to apply entries and compact its log.
        let declines = host.parts.groups[slot].flags.has(SlotFlags::STOPPED)
            || is_stuck(&host.parts.groups, &host.parts.problems, slot)
            || is_backlogged(&host.parts, &host.rafts, &states.backend, slot);
        host.step(slot, |group, env| match declines {
            true => group.decline_leadership(env, from, &message),
            false => group.on_timeout_now(env, from, &message),
        });
        end_step(host, slot);
    }
    for (to, message) in frame.term_queries() {
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        host.step(slot, |group, env| group.on_term_query(env, from, &message));
        end_step(host, slot);
    }
    for (to, message) in frame.term_reports() {
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        host.step(slot, |group, env| group.on_term_report(env, from, &message));
        end_step(host, slot);
    }
    for (to, offer, header) in frame.snapshot_offers() {
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        on_snapshot_offer(host, states, link, slot, &offer, header);
    }
    for (to, part, bytes) in frame.snapshot_parts() {
        let Some(slot) = addressed_slot(&mut host.parts, &host.rafts, &host.dynamic, link, to) else {
            continue;
        };
        on_snapshot_part(&mut host.parts, &host.rafts, &mut states.snapshots, link, slot, &part, bytes);
    }
}

/// Whether this member can store the entries of an append. If not, the append is treated as lost: nothing is acknowledged, and
/// the leader resends it.
fn admit_append(
    parts: &mut Parts,
    rafts: &[Group],
    backend: &Backend,
    slot: u32,
    prev_index: LogIndex,
    entries: &Entries<'_>,
) -> bool {
    let bytes = entries.payload_bytes() as u64 + entries.len() as u64 * RECORD_BYTES;
    let hot = &parts.groups[slot];
    let is_held_up = hot.flags.has(SlotFlags::REFUSES);
    let is_at_limit = is_held_up && has_used_its_share(parts, rafts, backend, slot);
    let taken = !is_at_limit && parts.log.accepts_append(hot, prev_index.0, entries, bytes, &parts.settings);
    if !taken {
        parts.counters.appends_refused += 1;
    } else if is_held_up {
        parts.stops.on_taken(slot, bytes);
    }
    taken
}

/// Whether a member whose state machine has stopped, or lags, stores no more entries.
#[cold]
fn has_used_its_share(parts: &Parts, rafts: &[Group], backend: &Backend, slot: u32) -> bool {
    let bytes_max = parts.settings.snapshots.group_log_bytes_max;
    !parts.stops.takes_entries(slot, bytes_max)
        || backlog_bytes(rafts, &parts.groups, &parts.log, backend, slot) > bytes_max
}

/// Takes as much of an append as there is memory for, if the other members have committed it without this one.
#[cold]
fn on_committed_append(
    host: &mut Host,
    states: &States,
    scratch: &mut Scratch,
    link: usize,
    slot: u32,
    message: &Append,
    entries: Entries<'_>,
) {
    let Admitted { count, growth_bytes } = admit_committed(host, states, link, slot, message, &entries);
    let (backend, taken) = (&states.backend, Append { count, ..*message });
    let end = |host: &Host| {
        let group = &host.rafts[slot as usize];
        (group.last_index(), group.term_at(group.last_index()))
    };
    let before = end(host);
    if count > 0 {
        on_append(host, backend, scratch, link, slot, &taken, entries.first(count as usize));
    }
    let has_grown = end(host) != before;
    host.parts.catch_up_memory.add(if has_grown { growth_bytes } else { 0 });
    if count < message.count {
        host.parts.counters.appends_refused += 1;
        host.parts.eligibility.note_behind(host.parts.now);
    }
    if count < message.count && has_grown {
        // Reject the empty append that the leader would send after a while. It then resends the rest once this part is durable.
        let prev_index = message.prev_index.plus(message.count.into());
        let empty = Append { prev_index, prev_term: message.entry_term, count: 0, ..*message };
        on_append(host, backend, scratch, link, slot, &empty, entries.first(0));
    }
}

#[inline(always)]
fn on_append(
    host: &mut Host,
    backend: &Backend,
    scratch: &mut Scratch,
    link: usize,
    slot: u32,
    message: &Append,
    mut entries: Entries<'_>,
) {
    let mut message = *message;
    while message.count > 0
        && !admit_append(&mut host.parts, &host.rafts, backend, slot, message.prev_index, &entries)
    {
        // The leader resends refused entries in one piece. A log that never has room for all of them accepts a prefix, applies
        // it, and so makes room for the rest.
        host.parts.eligibility.note_behind(host.parts.now);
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
        true => read_memberships(scratch, first, configs().map(|(n, (_, bytes))| (n, bytes))),
        false => true,
    };
    if !is_read {
        host.parts.counters.ignored += 1;
        return;
    }
    let from = host.parts.peers[link].node();
    let memberships = std::mem::take(&mut scratch.memberships);
    let accepted = host.step(slot, |group, env| group.on_append(env, from, message, &memberships));
    scratch.memberships = memberships;
    scratch.memberships.clear();
    if accepted.take > 0 {
        let first = LogIndex(message.prev_index.0 + 1 + u64::from(accepted.skip));
        let commit = host.rafts[slot as usize].commit();
        host.parts.log.truncate_cache(&mut host.parts.groups, slot, first);
        let taken = entries.skip(accepted.skip as usize).take(accepted.take as usize);
        for (n, (kind, payload)) in taken.enumerate() {
            let (index, term) = (first.plus(n as u64), message.entry_term);
            let meta = EntryMeta { index, term, epoch: accepted.epoch, commit };
            let checksum = || scratch.checksums.of(payload);
            host.parts.log.write_entry(&mut host.parts.groups, slot, meta, (kind, payload), checksum);
        }
    }
    end_step_inline(host, slot);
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

fn on_replica_news(host: &mut Host, states: &mut States, at: usize, news: &ReplicaNews<'_>) {
    match *news {
        ReplicaNews::Idle(is_idle) => {
            on_peer_idle(&mut host.parts, &host.promises, &host.clocks, at, is_idle)
        }
        // These are read with their pulse.
        ReplicaNews::Clock(_) | ReplicaNews::Credit(_) | ReplicaNews::Vitals(_) => {}
        ReplicaNews::Group(message) => on_group_message(host, states, at, message),
        ReplicaNews::Lives { slot, .. } | ReplicaNews::Members { slot, .. }
            if !host.parts.peers[at].shares(slot) || host.parts.groups.table().is_dynamic(slot) =>
        {
            host.parts.counters.ignored += 1;
        }
        ReplicaNews::Lives { slot, number, leads } => {
            on_leader_announced(&host.rafts, &mut host.parts.groups, &mut host.parts.peers, at, slot, leads);
            if host.parts.peers[at].set_number(slot, number) {
                on_peer_replica_changed(host, at, slot, number);
            }
        }
        ReplicaNews::Members { slot, wanted, index, term, membership } => {
            match Membership::decode(membership) {
                Ok(membership) => {
                    on_members_heard(host, states, at, slot, (wanted, term), (index, membership))
                }
                Err(error) => {
                    host.parts.counters.ignored += 1;
                    tracing::warn!(group = %host.parts.groups.id(slot), %error, "a peer sent an invalid configuration");
                }
            }
        }
    }
}

/// A peer announced whether it leads a group that has no replica here. This is kept per link, because announcements from
/// different peers arrive in any order.
fn on_leader_announced(
    rafts: &[Group],
    groups: &mut Groups,
    peers: &mut Peers,
    at: usize,
    slot: u32,
    leads: bool,
) {
    if !peers[at].set_leads(slot, leads) {
        return;
    }
    recheck_leader(rafts, groups, slot);
}
