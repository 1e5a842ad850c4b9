//! Sending a snapshot to a member that needs entries that are no longer in the leader's log.

use logdrive_shard::{Group, Moment, NodeId, Route, SnapshotStatus, SnapshotWanted};

use super::handler::SendHandler;
use super::outgoing::{fail_outgoing, remove_outgoing, report_transfer};
use crate::activities::snapshots::queries::{ASK_AFTER, KEEP_FOR, REPORT_AFTER, SILENCE_MAX, heartbeats};
use crate::activities::snapshots::queue::forget_unusable_snapshot;
use crate::activities::snapshots::retention::{renew_retentions, update_urgency};
use crate::base::buggify::ONE_PART;
use crate::owners::peers::unpack_route;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::transfers::{FilePosition, Outgoing, Retention, SendCause, SendPhase};
use crate::parts::Parts;
use crate::snapshot::{ReadFailure, ReadId};
use crate::wire::{PART_BYTES_MAX, SnapshotAnswer, SnapshotOffer, SnapshotPart, SnapshotVerdict};

/// Chunks of one file that are held in memory, or are being read, at most.
pub(super) const CHUNKS_READY_MAX: u64 = 2;
/// A transfer fails if the receiver answers but makes no progress for this many heartbeat intervals.
const STANDSTILL_MAX: u32 = 3_000;
/// The most retentions for members that have just received a snapshot.
const RETENTIONS_MAX: usize = 1024;

impl SendHandler<'_> {
    pub(crate) fn on_snapshot_answer(&mut self, link: usize, slot: u32, answer: &SnapshotAnswer) {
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
                let Outgoing { slot, to, .. } = remove_outgoing(self.snapshots, at);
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
                fail_outgoing(self.parts, self.rafts, self.snapshots, at, SnapshotStatus::Failed)
            }
            SnapshotVerdict::NoRoom | SnapshotVerdict::Refused => {
                self.note_refused(at, answer.verdict);
                fail_outgoing(self.parts, self.rafts, self.snapshots, at, SnapshotStatus::Refused);
            }
        }
    }

    pub(crate) fn on_send_failed(&mut self, read: ReadId, failure: &ReadFailure) {
        let outgoing = &self.snapshots.transfers.outgoing;
        let is_of =
            |outgoing: &Outgoing| outgoing.file.as_deref().is_some_and(|file| file.read == Some(read));
        let Some(at) = outgoing.iter().position(is_of) else { return };
        let slot = outgoing[at].slot;
        let group = self.parts.groups.id(slot);
        tracing::error!(%group, %failure, "cannot send a snapshot; a new one is taken if no other is usable");
        self.parts
            .problems
            .set_snapshot_failure(slot, Some(format!("it could not be sent: {failure}").into()));
        fail_outgoing(self.parts, self.rafts, self.snapshots, at, SnapshotStatus::Failed);
        forget_unusable_snapshot(self.parts, self.backend, self.snapshots, slot);
    }

    pub(crate) fn poll_outgoing(&mut self) {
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
        read_ahead(self.snapshots);
        update_urgency(self.parts, self.snapshots);
        self.send_parts();
    }

    /// Advances one transfer. Returns false if it has ended, and another has taken its index.
    fn poll_one_outgoing(&mut self, at: usize) -> bool {
        let now = self.parts.now;
        let (ask, report) =
            (heartbeats(&self.parts.config, ASK_AFTER), heartbeats(&self.parts.config, REPORT_AFTER));
        let (silence, keep, standstill) = (
            heartbeats(&self.parts.config, SILENCE_MAX),
            heartbeats(&self.parts.config, KEEP_FOR),
            heartbeats(&self.parts.config, STANDSTILL_MAX),
        );
        let outgoing = &mut self.snapshots.transfers.outgoing[at];
        let slot = outgoing.slot as usize;
        let group = &self.rafts[slot];
        let is_connected = self.parts.peers.is_connected(outgoing.link, outgoing.connection);
        let is_on_behalf = matches!(outgoing.cause, SendCause::OnBehalf(_));
        let leads = match outgoing.cause {
            SendCause::OnBehalf(leader) => group.leader() == leader,
            SendCause::Behind | SendCause::Repair => group.is_leader(),
        };
        let leads = leads && group.term() == outgoing.wanted.term;
        let newest = self.snapshots.groups[slot].index;
        if self.parts.log.generation(outgoing.slot) != outgoing.generation {
            remove_outgoing(self.snapshots, at);
            return false;
        }
        if !is_connected || !leads {
            // The group has ended the attempt. If it asks again, the transfer resumes where it stopped.
            let since = *outgoing.broken_at.get_or_insert(now);
            let is_over = outgoing.file.is_none() || is_on_behalf || now.since(since) >= keep;
            if is_over {
                remove_outgoing(self.snapshots, at);
            }
            return !is_over;
        }
        let mut is_alive = true;
        if let Some(file) = outgoing.file.as_deref_mut() {
            let reaches = file.header.index.next() >= group.first_index();
            let left = file.total() - file.arrived.bytes(&file.header).min(file.total());
            // A machine on disk has no newer file, and makes one only if it must.
            let newer_bytes = if self.backend.restarts_from_snapshots() {
                self.snapshots.groups[slot].file_bytes
            } else {
                u64::MAX
            };
            let supersedes = newest > file.header.index && file.step != SendPhase::Here && !is_on_behalf;
            if supersedes && is_cheaper(newer_bytes, left, reaches) {
                let superseded = remove_outgoing(self.snapshots, at);
                self.snapshots.transfers.counters.superseded += 1;
                let (slot, to) = (superseded.slot, superseded.to);
                self.snapshots.transfers.queue.insert((slot, to), Outgoing { file: None, ..superseded });
                return false;
            }
            if now.since(file.heard) >= silence || now.since(file.moved) >= standstill {
                fail_outgoing(self.parts, self.rafts, self.snapshots, at, SnapshotStatus::Failed);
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
            report_transfer(self.parts, self.rafts, self.snapshots, slot, to, SnapshotStatus::Moving);
        }
        true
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
}

/// Whether to restart with a newer file. Either it is about as small as the rest of the old one and saves sending the entries in
/// between, or the log no longer `reaches` back to the old one.
fn is_cheaper(newer_bytes: u64, left_bytes: u64, reaches: bool) -> bool {
    !reaches || newer_bytes <= left_bytes.saturating_add(left_bytes / 8)
}

pub(crate) fn want_transfer(
    parts: &Parts,
    snapshots: &mut Snapshots,
    slot: u32,
    to: NodeId,
    route: Route,
    wanted: SnapshotWanted,
) {
    let Some((link, remote)) = unpack_route(route) else { return };
    let Some(connection) = parts.peers.get(link).map(|link| link.connection()) else { return };
    let now = parts.now;
    let generation = parts.log.generation(slot);
    let transfers = &mut snapshots.transfers;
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

pub(crate) fn on_chunk_read(snapshots: &mut Snapshots, read: ReadId, number: u64, bytes: Vec<u8>) {
    let mut files = snapshots.transfers.outgoing.iter_mut().filter_map(|o| o.file.as_deref_mut());
    let Some(file) = files.find(|file| file.read == Some(read)) else { return };
    let wanted = file.sent.chunk..file.sent.chunk + CHUNKS_READY_MAX;
    if wanted.contains(&number) {
        file.ready.insert(number, bytes);
    }
}

/// Reads the next chunks to send.
fn read_ahead(snapshots: &mut Snapshots) {
    let Snapshots { store, transfers, more, .. } = snapshots;
    for file in transfers.outgoing.iter_mut().filter_map(|outgoing| outgoing.file.as_deref_mut()) {
        let (Some(read), SendPhase::Going) = (file.read, file.step) else { continue };
        let end = (file.sent.chunk + CHUNKS_READY_MAX).min(file.header.chunks());
        file.asked = file.asked.max(file.sent.chunk);
        while file.asked < end {
            // If the read has ended, an event reports it.
            let is_asked =
                file.ready.contains_key(&file.asked) || store.read_chunk(read, file.asked) == Ok(true);
            if !is_asked {
                break;
            }
            *more = true;
            file.asked += 1;
        }
    }
}

/// When the outgoing transfers next need a turn.
pub(crate) fn next_of_outgoing(parts: &Parts, snapshots: &Snapshots) -> Moment {
    let transfers = &snapshots.transfers;
    let window = parts.settings.snapshots.transfer_window_bytes;
    let (ask, report, keep) = (
        heartbeats(&parts.config, ASK_AFTER),
        heartbeats(&parts.config, REPORT_AFTER),
        heartbeats(&parts.config, KEEP_FOR),
    );
    let mut next = if transfers.queue.is_empty() { Moment::NEVER } else { transfers.next_queue_check };
    for outgoing in &transfers.outgoing {
        if let Some(since) = outgoing.broken_at {
            next = next.min(since.after(keep));
            continue;
        }
        next = next.min(outgoing.reported.after(report).max(parts.now.after(ask)));
        let Some(file) = outgoing.file.as_deref() else { continue };
        let link = &parts.peers[outgoing.link];
        if file.step != SendPhase::Offer {
            next = next.min(file.moved.max(file.offered).after(ask));
        } else if link.takes_bulk() {
            next = next.min(parts.now);
        }
        if link.takes_bulk() && file.has_part(window) {
            next = next.min(if file.is_urgent { parts.now } else { transfers.pace.opens_at() });
        }
    }
    next
}

pub(crate) fn end_unneeded(parts: &Parts, rafts: &[Group], snapshots: &mut Snapshots, slot: u32, to: NodeId) {
    let transfers = &mut snapshots.transfers;
    let waiting = transfers.queue.remove(&(slot, to));
    let relayed = transfers.relays.remove(&(slot, to)).and(waiting);
    transfers.refused.remove(&(slot, to));
    let is_of = |outgoing: &Outgoing| (outgoing.slot, outgoing.to) == (slot, to);
    let ended = transfers.outgoing.iter().position(is_of).map(|at| remove_outgoing(snapshots, at));
    snapshots.transfers.counters.ended += u64::from(ended.is_some());
    let index = ended.and_then(|ended| ended.file).map(|file| file.header.index);
    let Some(index) = index.or(relayed.map(|relayed| relayed.wanted.at_least)) else { return };
    renew_retentions(parts, rafts, snapshots, |_| true);
    let until = parts.now.after(heartbeats(&parts.config, KEEP_FOR));
    let retentions = &mut snapshots.transfers.retentions;
    if retentions.len() < RETENTIONS_MAX {
        retentions.push(Retention { slot, to, index, until });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_snapshot_supersedes_transfer_only_if_cheaper_or_required() {
        assert!(is_cheaper(1_000, 1_000, true), "nothing was sent yet");
        assert!(is_cheaper(1_100, 1_000, true), "it has grown a little, and spares the log between");
        assert!(!is_cheaper(1_000, 500, true), "half of the old one is there");
        assert!(is_cheaper(1_000, 1, false), "the log does not continue the old one");
    }
}
