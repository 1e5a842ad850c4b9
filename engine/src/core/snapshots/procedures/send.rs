//! Sending a snapshot to a member that needs entries that are no longer in the leader's log.

use std::collections::BTreeMap;

use logdrive_shard::{LogIndex, Moment, NodeId, Route, SnapshotStatus, SnapshotWanted};
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::base::buggify::ONE_PART;
use crate::core::peers::unpack_route;
use crate::core::snapshots::Snapshots;
use crate::core::snapshots::transfers::{FilePosition, Outgoing, SendCause, SendPhase, Sending};
use crate::core::state::Core;
use crate::snapshot::{BeginError, ReadFailure, ReadId};
use crate::wire::{PART_BYTES_MAX, SnapshotAnswer, SnapshotOffer, SnapshotPart, SnapshotVerdict};

/// Chunks of one file that are held in memory, or are being read, at most.
const CHUNKS_READY_MAX: u64 = 2;

// The following times are in heartbeat intervals.
/// After this long without progress, the receiver is asked for its position.
pub(super) const ASK_AFTER: u32 = 10;
/// How often the group is notified that its transfer is still running or queued.
pub(super) const REPORT_AFTER: u32 = 50;
/// A transfer fails if the receiver is silent for this long.
pub(super) const SILENCE_MAX: u32 = 100;
/// How long a file stays open for an unreachable receiver, and how long entries are retained after a transfer.
pub(super) const KEEP_FOR: u32 = 100;
/// A transfer fails if the receiver answers but makes no progress for this long.
const STANDSTILL_MAX: u32 = 3_000;

/// Whether to restart with a newer file. Either it is about as small as the rest of the old one and saves sending the entries in
/// between, or the log no longer `reaches` back to the old one.
fn is_cheaper(newer_bytes: u64, left_bytes: u64, reaches: bool) -> bool {
    !reaches || newer_bytes <= left_bytes.saturating_add(left_bytes / 8)
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    // -- requests from the group --------------------------------------------------------------------------------------

    pub(super) fn want_transfer(&mut self, slot: u32, to: NodeId, route: Route, wanted: SnapshotWanted) {
        let Some((link, remote)) = unpack_route(route) else { return };
        let Some(connection) = self.parts.peers.get(link).map(|link| link.connection()) else { return };
        let now = self.parts.now;
        let generation = self.parts.log.generation(slot);
        let transfers = &mut self.snapshots.transfers;
        transfers.has_changed = true;
        let known = transfers.outgoing.iter_mut().find(|outgoing| (outgoing.slot, outgoing.to) == (slot, to));
        let Some(known) = known else {
            let waiting = Outgoing {
                slot,
                generation,
                to,
                wanted,
                link,
                remote,
                connection,
                cause: SendCause::Behind,
                relay_from: Moment(0),
                broken_at: None,
                began_at: None,
                reported: now,
                file: None,
            };
            // A relayed snapshot was not enough, so stop waiting for it.
            transfers.relays.remove(&(slot, to));
            transfers.queue.insert((slot, to), waiting);
            return;
        };
        known.cause = SendCause::Behind;
        (known.link, known.remote, known.connection) = (link, remote, connection);
        (known.wanted, known.broken_at, known.reported) = (wanted, None, now);
        if let Some(file) = known.file.as_deref_mut() {
            file.step = SendPhase::Offer;
            (file.heard, file.moved) = (now, now);
        }
    }

    // -- answers from the receiver ------------------------------------------------------------------------------------

    pub(in crate::core) fn on_snapshot_answer(&mut self, link: usize, slot: u32, answer: &SnapshotAnswer) {
        let (now, connection) = (self.parts.now, self.parts.peers[link].connection());
        let outgoing = self.snapshots.transfers.outgoing.iter_mut();
        let sent = outgoing.enumerate().find(|(_, outgoing)| {
            (outgoing.slot, outgoing.link, outgoing.connection) == (slot, link, connection)
                && outgoing.wanted.term == answer.term
                && outgoing.file.as_deref().is_some_and(|file| file.header.id == answer.snapshot)
        });
        let Some((at, Outgoing { file: Some(file), cause, .. })) = sent else {
            self.parts.counters.ignored += 1;
            return;
        };
        self.snapshots.more = true;
        file.heard = now;
        let (place, end) = (FilePosition { chunk: answer.next, offset: answer.offset }, file.end());
        match answer.verdict {
            SnapshotVerdict::Going if place > end => self.parts.counters.ignored += 1,
            SnapshotVerdict::Going => {
                file.window = answer.window;
                if file.step == SendPhase::Asked && answer.attempt == file.attempt {
                    let is_resumed = place > FilePosition::default();
                    self.snapshots.transfers.counters.resumed += u64::from(is_resumed);
                    if place > file.arrived {
                        file.moved = now;
                    }
                    file.resume_at(place);
                } else if place > file.arrived && file.step == SendPhase::Going {
                    (file.arrived, file.moved) = (place, now);
                    if place > file.sent {
                        file.resume_at(place);
                    }
                }
            }
            SnapshotVerdict::Here | SnapshotVerdict::Unneeded if *cause != SendCause::Behind => {
                file.step = SendPhase::Here;
                // If the installation fails, the member asks again.
                let Outgoing { slot, to, .. } = self.remove_outgoing(at);
                self.snapshots.transfers.refused.remove(&(slot, to));
                self.snapshots.transfers.counters.ended += 1;
            }
            SnapshotVerdict::Here => {
                (file.step, file.arrived, file.sent, file.moved) = (SendPhase::Here, end, end, now);
                file.ready.clear();
            }
            SnapshotVerdict::Busy => {
                self.snapshots.transfers.counters.waited += 1;
                (file.step, file.moved) = (SendPhase::Asked, now);
            }
            SnapshotVerdict::Unknown if matches!(file.step, SendPhase::Going | SendPhase::Here) => {
                file.step = SendPhase::Offer
            }
            SnapshotVerdict::Unknown => {}
            SnapshotVerdict::Unneeded | SnapshotVerdict::Failed => {
                self.fail_outgoing(at, SnapshotStatus::Failed)
            }
            SnapshotVerdict::NoRoom | SnapshotVerdict::Refused => {
                self.note_refused(at, answer.verdict);
                self.fail_outgoing(at, SnapshotStatus::Refused);
            }
        }
    }

    // -- the file -----------------------------------------------------------------------------------------------------

    pub(super) fn on_chunk_read(&mut self, read: ReadId, number: u64, bytes: Vec<u8>) {
        let mut files = self.snapshots.transfers.outgoing.iter_mut().filter_map(|o| o.file.as_deref_mut());
        let Some(file) = files.find(|file| file.read == read) else { return };
        let wanted = file.sent.chunk..file.sent.chunk + CHUNKS_READY_MAX;
        if wanted.contains(&number) {
            file.ready.insert(number, bytes);
        }
    }

    pub(super) fn on_send_failed(&mut self, read: ReadId, failure: &ReadFailure) {
        let outgoing = &self.snapshots.transfers.outgoing;
        let is_of = |outgoing: &Outgoing| outgoing.file.as_deref().is_some_and(|file| file.read == read);
        let Some(at) = outgoing.iter().position(is_of) else { return };
        let slot = outgoing[at].slot;
        let group = self.parts.groups.id(slot);
        tracing::error!(%group, %failure, "cannot send a snapshot; a new one is taken if no other is usable");
        self.snapshots.groups[slot as usize].failure =
            Some(format!("it could not be sent: {failure}").into());
        self.fail_outgoing(at, SnapshotStatus::Failed);
        self.forget_unusable_snapshot(slot);
    }

    pub(super) fn remove_outgoing(&mut self, at: usize) -> Outgoing {
        let outgoing = self.snapshots.transfers.outgoing.swap_remove(at);
        self.snapshots.transfers.has_changed = true;
        if let Some(file) = &outgoing.file {
            self.snapshots.store.end_read(file.read);
            self.snapshots.more = true;
            self.end_on_behalf(&outgoing, file.step == SendPhase::Here);
        }
        outgoing
    }

    /// Aborts all outgoing transfers.
    pub(super) fn abort_transfers(&mut self) {
        while let Some(at) = self.snapshots.transfers.outgoing.len().checked_sub(1) {
            self.fail_outgoing(at, SnapshotStatus::Failed);
        }
    }

    fn fail_outgoing(&mut self, at: usize, status: SnapshotStatus) {
        let Outgoing { slot, to, .. } = self.remove_outgoing(at);
        self.snapshots.transfers.counters.failed += 1;
        if status == SnapshotStatus::Failed {
            // Nothing is sent to the node until the group has probed it again. It must not count as caught up meanwhile.
            self.parts.balancer.on_contact(self.parts.now.after(self.heartbeats(ASK_AFTER)), to);
        }
        self.report_transfer(slot, to, status);
    }

    pub(super) fn report_transfer(&mut self, slot: u32, to: NodeId, status: SnapshotStatus) {
        if !self.raft[slot as usize].is_leader() {
            return self.report_on_behalf(slot, to);
        }
        self.step(slot, |group, env| group.on_snapshot_report(env, to, status));
        self.end_step(slot);
    }

    // -- a turn -------------------------------------------------------------------------------------------------------

    pub(super) fn poll_outgoing(&mut self) {
        let transfers = &self.snapshots.transfers;
        if transfers.outgoing.is_empty() && transfers.queue.is_empty() {
            return;
        }
        let mut at = 0;
        while at < self.snapshots.transfers.outgoing.len() {
            at += usize::from(self.poll_one_outgoing(at));
        }
        let (now, written) = (self.parts.now, self.snapshots.counters.written);
        let transfers = &mut self.snapshots.transfers;
        let has_news = transfers.has_changed || transfers.written != written;
        if !transfers.queue.is_empty() && (has_news || now >= transfers.next_queue_check) {
            (transfers.has_changed, transfers.written) = (false, written);
            self.poll_send_queue();
        }
        self.offer_outgoing();
        self.read_ahead();
        self.update_urgency();
        self.send_parts();
    }

    /// Advances one transfer. Returns false if it has ended, and another has taken its index.
    fn poll_one_outgoing(&mut self, at: usize) -> bool {
        let now = self.parts.now;
        let (ask, report) = (self.heartbeats(ASK_AFTER), self.heartbeats(REPORT_AFTER));
        let (silence, keep, standstill) =
            (self.heartbeats(SILENCE_MAX), self.heartbeats(KEEP_FOR), self.heartbeats(STANDSTILL_MAX));
        let outgoing = &mut self.snapshots.transfers.outgoing[at];
        let slot = outgoing.slot as usize;
        let group = &self.raft[slot];
        let is_connected = self.parts.peers.is_connected(outgoing.link, outgoing.connection);
        let is_on_behalf = matches!(outgoing.cause, SendCause::OnBehalf(_));
        let leads = match outgoing.cause {
            SendCause::OnBehalf(leader) => group.leader() == leader,
            SendCause::Behind | SendCause::Repair => group.is_leader(),
        };
        let leads = leads && group.term() == outgoing.wanted.term;
        let newest = self.snapshots.groups[slot].index;
        if self.parts.log.generation(outgoing.slot) != outgoing.generation {
            self.remove_outgoing(at);
            return false;
        }
        if !is_connected || !leads {
            // The group has ended the attempt. If it asks again, the transfer resumes where it stopped.
            let since = *outgoing.broken_at.get_or_insert(now);
            let is_over = outgoing.file.is_none() || is_on_behalf || now.since(since) >= keep;
            if is_over {
                self.remove_outgoing(at);
            }
            return !is_over;
        }
        let mut is_alive = true;
        if let Some(file) = outgoing.file.as_deref_mut() {
            let reaches = file.header.index.next() >= group.first_index();
            let left = file.total() - file.arrived.bytes(&file.header).min(file.total());
            // A machine on disk has no newer file, and makes one only if it must.
            let newer_bytes =
                if self.disk.is_some() { u64::MAX } else { self.snapshots.groups[slot].file_bytes };
            let supersedes = newest > file.header.index && file.step != SendPhase::Here && !is_on_behalf;
            if supersedes && is_cheaper(newer_bytes, left, reaches) {
                let superseded = self.remove_outgoing(at);
                self.snapshots.transfers.counters.superseded += 1;
                let (slot, to) = (superseded.slot, superseded.to);
                self.snapshots.transfers.queue.insert((slot, to), Outgoing { file: None, ..superseded });
                return false;
            }
            if now.since(file.heard) >= silence || now.since(file.moved) >= standstill {
                self.fail_outgoing(at, SnapshotStatus::Failed);
                return false;
            }
            let stands = now.since(file.moved.max(file.offered)) >= ask;
            if stands && file.step != SendPhase::Offer {
                file.step = SendPhase::Offer;
            }
            is_alive = now.since(file.heard) < ask;
        }
        if is_alive && now.since(outgoing.reported) >= report {
            outgoing.reported = now;
            let (slot, to) = (outgoing.slot, outgoing.to);
            self.report_transfer(slot, to, SnapshotStatus::Moving);
        }
        true
    }

    /// Opens a group's newest snapshot for sending if it is recent enough. Otherwise requests a new one.
    pub(super) fn begin_file(&mut self, slot: u32, wanted: SnapshotWanted) -> Option<Sending> {
        let (of, now) = (slot as usize, self.parts.now);
        let needed = wanted.at_least.max(LogIndex(self.raft[of].first_index().0 - 1));
        let newest =
            self.snapshots.store.newest(self.parts.groups.id(slot), self.parts.log.generation(slot).number());
        let Some(header) = newest.ok().flatten().filter(|header| header.index >= needed).cloned() else {
            if self.disk.is_some() {
                self.want_export(slot);
                return None;
            }
            self.forget_unusable_snapshot(slot);
            self.want_snapshot(slot, true);
            return None;
        };
        let read = match self.snapshots.store.begin_send(header.id) {
            Ok(read) => read,
            Err(BeginError::TooMany { .. }) => {
                self.snapshots.transfers.counters.waited += 1;
                return None;
            }
            Err(error) => {
                tracing::warn!(group = %self.parts.groups.id(slot), %error, "cannot send a snapshot now");
                return None;
            }
        };
        self.snapshots.more = true;
        self.snapshots.transfers.counters.begun += 1;
        Some(Sending {
            header,
            read,
            step: SendPhase::Offer,
            attempt: 0,
            offered: now,
            heard: now,
            moved: now,
            arrived: FilePosition::default(),
            sent: FilePosition::default(),
            window: 0,
            is_urgent: false,
            asked: 0,
            ready: BTreeMap::new(),
        })
    }

    fn offer_outgoing(&mut self) {
        let now = self.parts.now;
        for outgoing in &mut self.snapshots.transfers.outgoing {
            let Some(file) = outgoing.file.as_deref_mut() else { continue };
            let to = self.parts.address(outgoing.slot, outgoing.link, outgoing.remote);
            let link = &mut self.parts.peers[outgoing.link];
            if file.step != SendPhase::Offer || outgoing.broken_at.is_some() || !link.takes_bulk() {
                continue;
            }
            let on_behalf = matches!(outgoing.cause, SendCause::OnBehalf(_));
            let flag = if on_behalf { SnapshotOffer::ON_BEHALF } else { 0 };
            file.attempt = (file.attempt.wrapping_add(1) % SnapshotOffer::ON_BEHALF) | flag;
            (file.step, file.offered) = (SendPhase::Asked, now);
            let (term, snapshot, attempt) = (outgoing.wanted.term, file.header.id, file.attempt);
            link.bulk_frame().snapshot_offer(
                to,
                &SnapshotOffer { term, snapshot, attempt },
                &file.header.encode(),
            );
            self.snapshots.transfers.counters.offers_sent += 1;
        }
    }

    /// Reads the next chunks to send.
    fn read_ahead(&mut self) {
        let Snapshots { store, transfers, more, .. } = &mut self.snapshots;
        for file in transfers.outgoing.iter_mut().filter_map(|outgoing| outgoing.file.as_deref_mut()) {
            if file.step != SendPhase::Going {
                continue;
            }
            let end = (file.sent.chunk + CHUNKS_READY_MAX).min(file.header.chunks());
            file.asked = file.asked.max(file.sent.chunk);
            while file.asked < end {
                // If the read has ended, an event reports it.
                let is_asked = file.ready.contains_key(&file.asked)
                    || store.read_chunk(file.read, file.asked) == Ok(true);
                if !is_asked {
                    break;
                }
                *more = true;
                file.asked += 1;
            }
        }
    }

    /// Sends parts from the transfers round-robin, until the turn's budget is used.
    fn send_parts(&mut self) {
        let settings = &self.parts.settings.snapshots;
        let window = settings.transfer_window_bytes;
        let mut left = u64::from(settings.transfer_bytes_per_turn.max(1));
        if self.parts.log.strikes(ONE_PART) {
            left = 1;
        }
        let transfers = &mut self.snapshots.transfers;
        transfers.pace.advance(self.parts.now);
        let (mut idle, count) = (0, transfers.outgoing.len());
        while idle < count && left > 0 {
            transfers.turn = (transfers.turn + 1) % count;
            let outgoing = &mut transfers.outgoing[transfers.turn];
            let to = self.parts.address(outgoing.slot, outgoing.link, outgoing.remote);
            let link = &mut self.parts.peers[outgoing.link];
            let Some(file) = outgoing.file.as_deref_mut() else {
                idle += 1;
                continue;
            };
            let is_its_time = transfers.pace.is_open() || file.is_urgent;
            let may_send =
                is_its_time && outgoing.broken_at.is_none() && link.takes_bulk() && file.has_part(window);
            let chunk = file.ready.get(&file.sent.chunk).filter(|_| may_send);
            let Some(chunk) = chunk else {
                idle += 1;
                continue;
            };
            let FilePosition { chunk: number, offset } = file.sent;
            let from = chunk.len().min(offset as usize);
            let part = &chunk[from..chunk.len().min(from + PART_BYTES_MAX as usize)];
            let message =
                SnapshotPart { term: outgoing.wanted.term, snapshot: file.header.id, number, offset };
            link.bulk_frame().snapshot_part(to, &message, part);
            let bytes = part.len() as u32;
            transfers.pace.take(bytes);
            left = left.saturating_sub(u64::from(bytes));
            transfers.counters.parts_sent += 1;
            transfers.counters.bytes_sent += u64::from(bytes);
            idle = 0;
            file.sent.offset += bytes;
            if file.sent.offset as usize >= chunk.len() {
                file.ready.remove(&number);
                file.sent = FilePosition { chunk: number + 1, offset: 0 };
            }
        }
    }

    /// When the outgoing transfers next need a turn.
    pub(super) fn next_of_outgoing(&self) -> Moment {
        let transfers = &self.snapshots.transfers;
        let window = self.parts.settings.snapshots.transfer_window_bytes;
        let (ask, report, keep) =
            (self.heartbeats(ASK_AFTER), self.heartbeats(REPORT_AFTER), self.heartbeats(KEEP_FOR));
        let mut next = if transfers.queue.is_empty() { Moment::NEVER } else { transfers.next_queue_check };
        for outgoing in &transfers.outgoing {
            if let Some(since) = outgoing.broken_at {
                next = next.min(since.after(keep));
                continue;
            }
            next = next.min(outgoing.reported.after(report).max(self.parts.now.after(ask)));
            let Some(file) = outgoing.file.as_deref() else { continue };
            let link = &self.parts.peers[outgoing.link];
            if file.step != SendPhase::Offer {
                next = next.min(file.moved.max(file.offered).after(ask));
            } else if link.takes_bulk() {
                next = next.min(self.parts.now);
            }
            if link.takes_bulk() && file.has_part(window) {
                next = next.min(if file.is_urgent { self.parts.now } else { transfers.pace.opens_at() });
            }
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_snapshot_supersedes_a_transfer_only_when_that_costs_no_more_or_nothing_else_helps() {
        assert!(is_cheaper(1_000, 1_000, true), "nothing was sent yet");
        assert!(is_cheaper(1_100, 1_000, true), "it has grown a little, and spares the log between");
        assert!(!is_cheaper(1_000, 500, true), "half of the old one is there");
        assert!(is_cheaper(1_000, 1, false), "the log does not continue the old one");
    }
}
