//! Repairing entries that the disk lost at run time, by fetching them from other members.
//!
//! Index and term identify an entry, and both are in memory for every entry. So any member that has an entry with the same index and term has the
//! missing one, whether or not it is committed or that member leads. Its copy is intact, because every byte is checksummed.
//!
//! The entries may no longer be in any log. If they were applied here, this member takes a snapshot of its own after asking everyone once.
//! Otherwise the leader answers the fetch with a snapshot. This member installs it although its log has those indexes, because it has no
//! other way to continue.
//!
//! A group with missing entries keeps running, but does not lead if another member can ([`logdrive_shard::Group::set_log_readable`]). If the disk loses
//! repaired data again, repairs stop and the core sheds all its leaders.

use logdrive_shard::{Append, Group, LogIndex, Term};
use logdrive_wal::{AppendError, EntryHeader, ReadDone};

use super::handler::LogHandler;
use crate::activities::snapshots::queries::is_getting_snapshot;
use crate::activities::snapshots::queue::snapshot_over_damage;
use crate::activities::store::faults::on_snapshot_asked;
use crate::base::buggify::FETCH_MISSED;
use crate::base::erased_machine::ErasedMachine;
use crate::consensus::fitness::{maybe_misplaced, shed_leaders};
use crate::consensus::step::end_step;
use crate::owners::log::record::{entry_note, note_kind};
use crate::owners::log::repair::PeerFetch;
use crate::parts::{Parts, SnapshotOrder};
use crate::wire::Entries;

impl LogHandler<'_> {
    /// Handles the damage that the log has found.
    pub(super) fn poll_damage(&mut self) {
        while let Some(slot) =
            self.parts.repairs.poll_damage(&mut self.parts.log, &self.parts.groups, self.parts.now)
        {
            self.rafts.step(self.parts, slot, |group, env| group.set_log_readable(env, false));
            end_step(self.parts, self.rafts, slot);
            maybe_misplaced(self.parts, self.rafts, slot);
        }
        if self.parts.repairs.poll_failing_disk(&mut self.parts.log, self.parts.core_id) {
            shed_leaders(self.parts, self.rafts);
        }
    }

    /// Ends the completed repairs, and sends the fetches that are due.
    pub(crate) fn repair_when_due(&mut self) {
        if self.parts.repairs.is_idle() {
            return;
        }
        for slot in self.parts.repairs.repaired(&self.parts.log) {
            self.parts.repairs.finish(slot);
            self.parts.log.expedite_read_retries(slot);
            self.rafts.step(self.parts, slot, |group, env| group.set_log_readable(env, true));
            end_step(self.parts, self.rafts, slot);
            self.parts.counters.healed += 1;
            tracing::info!(group = %self.parts.groups.id(slot), "all entries that the disk lost are repaired");
        }
        for slot in self.parts.repairs.due(self.parts.now) {
            self.send_fetch(slot);
        }
    }

    /// Asks the leader for the first missing entries or, if it did not answer, the next member.
    fn send_fetch(&mut self, slot: u32) {
        let awaits_snapshot = is_getting_snapshot(self.parts, self.snapshots, slot);
        let fetch = self.parts.repairs.begin_fetch(&self.parts.log, self.parts.now, slot, awaits_snapshot);
        let Some((first, last, asked)) = fetch else { return };
        let leader = self.rafts[slot as usize].leader();
        let links = &self.parts.peers;
        let able: Vec<usize> = (0..links.len())
            .filter(|&at| links[at].is_up() && links[at].shares(slot) && links[at].has_room())
            .collect();
        let to_leader = able.iter().position(|&at| links[at].node() == leader).unwrap_or(0);
        let nobody_has_it = asked >= able.len();
        if nobody_has_it && LogIndex(first) <= self.parts.groups[slot].applied {
            return snapshot_over_damage(self.snapshots, slot);
        }
        if able.is_empty() {
            return;
        }
        let at = able[(to_leader + asked) % able.len()];
        let Some(remote) = links[at].remote(slot) else { return };
        let to = self.parts.address(slot, at, remote);
        self.parts.peers[at].frame().fetch(to, LogIndex(first), LogIndex(last));
    }
}

/// Handles a fetch from a member whose disk lost entries. One from index 0 has another meaning.
pub(crate) fn on_fetch(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &ErasedMachine,
    link: usize,
    slot: u32,
    first: LogIndex,
    last: LogIndex,
) {
    match (first.0, last.0) {
        (0, 0) => return parts.balancer.on_member_resumed(slot, parts.peers[link].node()),
        (0, bytes_max) => return on_snapshot_asked(parts, machine, link, slot, bytes_max),
        _ => {}
    }
    if !parts.repairs.can_serve() || last < first {
        parts.counters.dropped += 1;
        return;
    }
    if first < rafts[slot as usize].first_index()
        || (first <= parts.groups[slot].applied && parts.log.strikes(FETCH_MISSED))
    {
        // The entries are compacted. If this member leads, it sends a snapshot instead.
        let at_least = LogIndex(rafts[slot as usize].first_index().0 - 1).max(first);
        parts.snapshot_orders.push(SnapshotOrder::Missed { slot, link, at_least });
        return;
    }
    let fetch = PeerFetch { slot, link, connection: parts.peers[link].connection() };
    parts.repairs.begin_serving(&mut parts.log, fetch, first, last);
}

/// Sends the entries that were read for a peer's fetch.
pub(super) fn on_fetch_read(parts: &mut Parts, done: ReadDone) {
    let Some(PeerFetch { slot, link, connection }) = parts.repairs.end_serving(done.token) else {
        return;
    };
    let entries = match done.result {
        Ok(entries) => entries,
        // The peer will ask another member.
        Err(error) => {
            return tracing::debug!(group = %parts.groups.id(slot), %error, "cannot read the entries that a peer asked for");
        }
    };
    let known = &parts.peers[link];
    let Some(remote) = known.remote(slot).filter(|_| known.connection() == connection) else { return };
    let to = parts.address(slot, link, remote);
    let link = &mut parts.peers[link];
    for run in entries.chunk_by(|(a, _), (b, _)| a.tag == b.tag) {
        let Some((head, _)) = run.first() else { continue };
        let bytes: usize = run.iter().map(|(_, payload)| payload.len()).sum();
        if !link.has_room() || !link.has_room_for(bytes as u32) {
            parts.counters.dropped += 1;
            return;
        }
        let entries = run.iter().map(|(header, payload)| (note_kind(header.note), payload.as_slice()));
        link.frame().fetched(to, LogIndex(head.index), Term(head.tag), entries);
    }
}

/// Rewrites those of the fetched entries that are missing and have the right term.
pub(crate) fn on_fetched(
    parts: &mut Parts,
    rafts: &[Group],
    slot: u32,
    message: &Append,
    entries: Entries<'_>,
) {
    if !parts.repairs.is_damaged(slot) || parts.repairs.is_disk_failing() {
        return;
    }
    let group = &rafts[slot as usize];
    let commit = group.commit();
    let mut any_repaired = false;
    for (n, (kind, payload)) in (1..).zip(entries) {
        let index = message.prev_index.plus(n);
        if group.term_at(index) != Some(message.entry_term) {
            parts.counters.ignored += 1;
            continue;
        }
        let note = entry_note(kind, commit);
        let header = EntryHeader { index: index.0, tag: message.entry_term.0, note };
        match parts.log.repair_entry(slot, header, payload) {
            Ok(_) => any_repaired = true,
            Err(AppendError::NotDamaged { .. }) => {}
            // It is fetched again later, unless the disk is failing.
            Err(error) => {
                tracing::warn!(group = %parts.groups.id(slot), %error, "could not repair an entry");
                return;
            }
        }
    }
    if any_repaired {
        parts.repairs.on_progress(parts.now, slot);
    }
}
