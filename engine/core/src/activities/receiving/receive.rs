//! Receiving a snapshot.

use std::collections::VecDeque;

use logdrive_shard::{Config as ShardConfig, Group, Membership, Moment};

use super::handler::ReceiveHandler;
use crate::activities::compare::quarantine::{begin_refill, lacks_evidence, needed_evidence};
use crate::activities::install::answers::answer_stray;
use crate::activities::install::load::{Offered, fail_install};
use crate::activities::merges::in_place::is_awaited;
use crate::activities::merges::watches::outlives_merge;
use crate::activities::snapshots::queries::{IDLE_AFTER, heartbeats};
use crate::activities::snapshots::queue::resume_postponed_snapshot;
use crate::activities::splits::seeds::is_seeding;
use crate::activities::store::restore::is_store_busy;
use crate::api::{CoreSettings, Error};
use crate::consensus::copies::{awaited_child, is_copy, note_heir_wait, note_lag};
use crate::ids::Slot;
use crate::mutant;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::status::{TransferStatus, TransferStep};
use crate::owners::snapshots::transfers::{FilePosition, Receiving, StrayAnswer};
use crate::parts::Parts;
use crate::snapshot::{BeginError, Received, SnapshotHeader, WriteFailure, WriteId};
use crate::wire::{SnapshotAnswer, SnapshotOffer, SnapshotPart, SnapshotVerdict};

/// A reception that is silent for this many heartbeat intervals is aborted.
const GIVE_UP_AFTER: u32 = 3_000;

impl ReceiveHandler<'_> {
    pub(crate) fn on_snapshot_offer(
        &mut self,
        link: usize,
        slot: u32,
        offer: &SnapshotOffer,
        encoded: &[u8],
    ) {
        let (from, connection, now) =
            (self.parts.peers[link].node(), self.parts.peers[link].connection(), self.parts.now);
        let header = match SnapshotHeader::decode(encoded) {
            Ok(header) if header.id == offer.snapshot => header,
            Ok(_) => return self.parts.counters.ignored += 1,
            Err(error) => {
                tracing::warn!(group = %self.parts.groups.id(slot), node = %from, %error, "cannot read the header of an offered snapshot");
                return answer_stray(self.parts, self.snapshots, link, slot, offer, SnapshotVerdict::NoRoom);
            }
        };
        note_lag(self.parts, self.rafts, slot, header.index);
        if is_seeding(self.parts, self.rafts, self.snapshots, slot)
            || is_store_busy(self.rafts, &self.parts.problems, self.backend, self.snapshots, slot)
        {
            return answer_stray(self.parts, self.snapshots, link, slot, offer, SnapshotVerdict::Busy);
        }
        let members = Membership::decode(&header.membership).unwrap_or_default();
        if is_awaited(self.parts, &self.rafts[slot as usize], self.backend, slot, members.intent())
            || outlives_merge(self.parts, &self.rafts[slot as usize], slot, members.intent())
        {
            // It may have no data. A transfer that waited could keep the absorbing group's own from beginning.
            return answer_stray(self.parts, self.snapshots, link, slot, offer, SnapshotVerdict::Unneeded);
        }
        if let Some(child) = awaited_child(self.parts, self.rafts, slot, &members) {
            tracing::info!(group = %self.parts.groups.id(slot), %child, "a copy has missed a split, and takes a snapshot only after the child");
            note_heir_wait(self.parts, slot, child);
            // With this verdict, the sender keeps the file, and gives its place to others.
            return answer_stray(self.parts, self.snapshots, link, slot, offer, SnapshotVerdict::NoRoom);
        }
        if lacks_evidence(self.parts, self.snapshots, slot)
            && self.install_handler().is_useful(slot, offer.term, &header)
        {
            begin_refill(self.parts, self.snapshots, slot);
            return answer_stray(self.parts, self.snapshots, link, slot, offer, SnapshotVerdict::Busy);
        }
        if self.install_handler().is_useful(slot, offer.term, &header)
            && !self.lifecycle_handler().may_replace(slot, (header.membership_index, &members))
        {
            // After `Busy`, the sender keeps its read open, which holds up its own reloads.
            let is_unloaded = self.guard.unloaded.contains_key(&slot);
            let verdict = if is_unloaded { SnapshotVerdict::NoRoom } else { SnapshotVerdict::Busy };
            return answer_stray(self.parts, self.snapshots, link, slot, offer, verdict);
        }
        if self.install_handler().is_useful(slot, offer.term, &header)
            && is_copy(self.parts, &members)
            && self.lifecycle_handler().awaits_heirs(slot)
        {
            return answer_stray(self.parts, self.snapshots, link, slot, offer, SnapshotVerdict::NoRoom);
        }
        self.snapshots.refills.entry(slot).and_modify(|refill| refill.on_offer(self.parts.now));
        if self.install_handler().refuses_for_room(slot, &header) {
            return answer_stray(self.parts, self.snapshots, link, slot, offer, SnapshotVerdict::NoRoom);
        }
        let group = &self.rafts[slot as usize];
        let leader = if offer.is_on_behalf() { group.leader() } else { from };
        if offer.is_on_behalf() && (group.term() != offer.term || !leader.is_some() || leader == from) {
            // The offer will be repeated, and by then this member will know the leader of that term.
            let is_over = group.term() > offer.term || leader == from;
            let verdict = if is_over { SnapshotVerdict::Unneeded } else { SnapshotVerdict::Busy };
            return answer_stray(self.parts, self.snapshots, link, slot, offer, verdict);
        }
        let receiving = &mut self.snapshots.transfers.receiving;
        if let Some(at) = receiving.iter().position(|receiving| receiving.slot == slot) {
            let known = &receiving[at];
            let is_other = known.header.id != header.id;
            let is_second = known.term == offer.term && known.from != from && offer.is_on_behalf();
            if known.term > offer.term || is_second {
                return answer_stray(
                    self.parts,
                    self.snapshots,
                    link,
                    slot,
                    offer,
                    SnapshotVerdict::Unneeded,
                );
            }
            if is_other {
                // The leader has switched to another snapshot, or was replaced.
                let given_up = receiving.swap_remove(at);
                abort_reception(self.snapshots, &given_up);
            }
        }
        let verdict = match self.install_handler().offer_snapshot(Slot(slot), leader, offer.term, encoded) {
            Ok(Offered::Receive(write)) => {
                self.parts.eligibility.note_behind(self.parts.now);
                let receiving = &mut self.snapshots.transfers.receiving;
                if let Some(known) = receiving.iter_mut().find(|known| known.write == write) {
                    let is_same =
                        (known.link, known.connection, known.term) == (link, connection, offer.term);
                    if !is_same {
                        known.open = Default::default();
                    }
                    (known.link, known.connection, known.from) = (link, connection, from);
                    (known.term, known.attempt, known.heard) = (offer.term, offer.attempt, now);
                    known.wants_answer = true;
                    return;
                }
                receiving.push(Receiving {
                    slot,
                    link,
                    connection,
                    from,
                    term: offer.term,
                    header,
                    attempt: offer.attempt,
                    write,
                    open: Default::default(),
                    waiting: VecDeque::new(),
                    waiting_bytes: 0,
                    wants_answer: true,
                    heard: now,
                });
                return;
            }
            Ok(Offered::Here) => {
                // The file may wait long to be installed.
                self.parts.eligibility.note_behind(now);
                SnapshotVerdict::Here
            }
            Ok(Offered::Unneeded) => SnapshotVerdict::Unneeded,
            Ok(Offered::Refused) => SnapshotVerdict::Refused,
            Err(BeginError::LogFull) => SnapshotVerdict::NoRoom,
            Err(BeginError::TooMany { what, .. }) => {
                // Ending another reception does not help one that waits for its old files to go.
                if what == "receptions" {
                    self.make_room_for_receptions();
                }
                SnapshotVerdict::Busy
            }
            Err(error) => {
                tracing::warn!(group = %self.parts.groups.id(slot), node = %from, %error, "refusing an offered snapshot");
                SnapshotVerdict::NoRoom
            }
        };
        answer_stray(self.parts, self.snapshots, link, slot, offer, verdict);
    }

    pub(super) fn on_reception_writable(&mut self, write: WriteId) {
        let Some(at) = reception(self.snapshots, write) else { return };
        let receiving = &mut self.snapshots.transfers.receiving[at];
        receiving.wants_answer = true;
        receiving.waiting_bytes = 0;
        for (number, bytes) in std::mem::take(&mut receiving.waiting) {
            take_chunk(&self.parts.settings, self.snapshots, at, number, bytes);
        }
    }

    pub(super) fn on_reception_durable(&mut self, write: WriteId) {
        self.end_reception(write, SnapshotVerdict::Here);
    }

    pub(super) fn on_reception_failed(&mut self, write: WriteId, failure: &WriteFailure) {
        if let Some(at) = reception(self.snapshots, write) {
            let group = self.snapshots.transfers.receiving[at].header.group;
            tracing::error!(%group, %failure, "receiving a snapshot failed");
        }
        let is_full = failure.is_out_of_space();
        let verdict = if is_full { SnapshotVerdict::NoRoom } else { SnapshotVerdict::Failed };
        self.end_reception(write, verdict);
    }

    fn end_reception(&mut self, write: WriteId, verdict: SnapshotVerdict) {
        let Some(at) = reception(self.snapshots, write) else { return };
        let Receiving { slot, link, connection, term, header, attempt, .. } =
            self.snapshots.transfers.receiving.swap_remove(at);
        let offer = SnapshotOffer { term, snapshot: header.id, attempt };
        if self.parts.peers.is_connected(link, connection) {
            answer_stray(self.parts, self.snapshots, link, slot, &offer, verdict);
        }
    }

    /// At the limit of receptions, aborts the one that has been silent longest, if it is idle.
    fn make_room_for_receptions(&mut self) {
        let idle = heartbeats(&self.parts.config, IDLE_AFTER);
        let transfers = &mut self.snapshots.transfers;
        let longest = (0..transfers.receiving.len()).min_by_key(|&at| transfers.receiving[at].heard);
        if let Some(at) = longest
            && self.parts.now.since(transfers.receiving[at].heard) >= idle
        {
            let given_up = transfers.receiving.swap_remove(at);
            abort_reception(self.snapshots, &given_up);
        }
    }

    /// Reports progress to the senders, and aborts silent receptions.
    pub(super) fn poll_receiving(&mut self) {
        for StrayAnswer { slot, link, connection, answer } in
            std::mem::take(&mut self.snapshots.transfers.strays)
        {
            send_answer(self.parts, slot, link, connection, &answer);
        }
        let mut at = 0;
        while at < self.snapshots.transfers.receiving.len() {
            if self.is_abandoned(at) {
                let given_up = self.snapshots.transfers.receiving.swap_remove(at);
                abort_reception(self.snapshots, &given_up);
                continue;
            }
            let receiving = &mut self.snapshots.transfers.receiving[at];
            at += 1;
            if std::mem::take(&mut receiving.wants_answer) {
                let (slot, link, connection) = (receiving.slot, receiving.link, receiving.connection);
                let answer = self.answer_of(at - 1);
                send_answer(self.parts, slot, link, connection, &answer);
            }
        }
    }

    /// A leader drops a transfer without a word once the replica has caught up in another way, as a split's child may. The reception would
    /// keep the replica on its core, so it ends sooner than one that could be resumed.
    fn is_abandoned(&mut self, at: usize) -> bool {
        let Receiving { slot, term, heard, ref header, .. } = self.snapshots.transfers.receiving[at];
        let is_silent_for = |count| self.parts.now.since(heard) >= heartbeats(&self.parts.config, count);
        if is_silent_for(GIVE_UP_AFTER) {
            return true;
        } else if !is_silent_for(IDLE_AFTER) || header.index > self.parts.groups[slot].applied {
            return false;
        }
        let header = header.clone();
        !self.install_handler().is_useful(slot, term, &header) && !mutant::RECEPTION_LINGERS.on()
    }

    fn answer_of(&self, at: usize) -> SnapshotAnswer {
        let receiving = &self.snapshots.transfers.receiving[at];
        let FilePosition { chunk, offset } = position_of(self.snapshots, receiving);
        let window = u64::from(self.parts.settings.snapshots.transfer_window_bytes);
        let is_resuming = self.snapshots.store.is_resuming(receiving.write);
        SnapshotAnswer {
            term: receiving.term,
            snapshot: receiving.header.id,
            attempt: receiving.attempt,
            // While resuming, the store is still finding out how much an earlier run received.
            verdict: if is_resuming { SnapshotVerdict::Busy } else { SnapshotVerdict::Going },
            next: chunk,
            offset,
            window: window.saturating_sub(receiving.waiting_bytes) as u32,
        }
    }
}

/// The file with this name is gone. No snapshot may replace the state that it had, until that is saved again.
pub(crate) fn on_evidence_lost(parts: &mut Parts, snapshots: &mut Snapshots, name: &str) {
    let why = "the file that had the group's old state is gone";
    for (slot, file) in needed_evidence(parts, snapshots).into_iter().filter(|it| it.1.ends_with(name)) {
        tracing::warn!(group = %parts.groups.id(slot), file, "{why}; the state stays until it is saved again");
        snapshots.set_aside.remove(&slot);
        if let Some(refill) = snapshots.refills.remove(&slot) {
            refill.end(Err(Error::SnapshotFailed));
        }
        for incoming in snapshots.incoming.iter().filter(|it| it.origin.slot == slot) {
            // The write may have ended already. Otherwise its sender hears of the failure, and offers again.
            let _ = snapshots.store.abort(incoming.write);
        }
        while let Some(at) = snapshots.installs.iter().position(|it| it.origin.slot == slot) {
            fail_install(parts, snapshots, at, why);
        }
        resume_postponed_snapshot(&parts.groups, snapshots, slot);
        snapshots.more = true;
    }
}

pub(crate) fn on_snapshot_part(
    parts: &mut Parts,
    rafts: &[Group],
    snapshots: &mut Snapshots,
    link: usize,
    slot: u32,
    part: &SnapshotPart,
    bytes: &[u8],
) {
    let connection = parts.peers[link].connection();
    let group_term = rafts[slot as usize].term();
    let transfers = &mut snapshots.transfers;
    let known = transfers.receiving.iter().position(|receiving| {
        (receiving.slot, receiving.link, receiving.connection) == (slot, link, connection)
            && (receiving.term, receiving.header.id) == (part.term, part.snapshot)
    });
    if group_term > part.term {
        // The part is from a former leader.
        transfers.counters.parts_refused += 1;
        return;
    }
    let Some(at) = known else {
        transfers.counters.parts_refused += 1;
        let offer = SnapshotOffer { term: part.term, snapshot: part.snapshot, attempt: 0 };
        return answer_stray(parts, snapshots, link, slot, &offer, SnapshotVerdict::Unknown);
    };
    let receiving = &mut transfers.receiving[at];
    receiving.heard = parts.now;
    receiving.wants_answer = true;
    parts.eligibility.note_behind(parts.now);
    let end = u64::from(part.offset) + bytes.len() as u64;
    let is_in = part.number < receiving.header.chunks()
        && end <= u64::from(receiving.header.len_of(part.number))
        && !bytes.is_empty();
    if !is_in {
        transfers.counters.parts_refused += 1;
        return;
    }
    let is_whole = end == u64::from(receiving.header.len_of(part.number));
    transfers.counters.parts_taken += 1;
    transfers.counters.bytes_taken += bytes.len() as u64;
    let open = &mut receiving.open;
    if part.offset == 0 && is_whole {
        return take_chunk(&parts.settings, snapshots, at, part.number, bytes.to_vec());
    }
    if part.offset == 0 {
        open.0 = part.number;
        open.1.clear();
    } else if open.0 != part.number || open.1.len() != part.offset as usize {
        // An earlier part was lost, or this one is a duplicate.
        transfers.counters.parts_dropped += 1;
        return;
    }
    open.1.extend_from_slice(bytes);
    if is_whole {
        let whole = std::mem::take(&mut open.1);
        take_chunk(&parts.settings, snapshots, at, part.number, whole);
    }
}

/// Passes a complete chunk to the store.
fn take_chunk(settings: &CoreSettings, snapshots: &mut Snapshots, at: usize, number: u64, bytes: Vec<u8>) {
    let Snapshots { store, transfers, more, .. } = snapshots;
    let receiving = &mut transfers.receiving[at];
    *more = true;
    match store.receive(receiving.write, receiving.header.id, number, &bytes) {
        Ok(Received::Taken | Received::Duplicate) => {}
        Ok(Received::Full) => {
            let chunk = u64::from(receiving.header.chunk_bytes);
            let room = u64::from(settings.snapshots.transfer_window_bytes) + chunk;
            if receiving.waiting_bytes + bytes.len() as u64 > room {
                transfers.counters.parts_dropped += 1;
                return;
            }
            receiving.waiting_bytes += bytes.len() as u64;
            receiving.waiting.push_back((number, bytes));
        }
        Err(error) => {
            // The chunk comes again when the sender asks what is missing.
            tracing::warn!(group = %receiving.header.group, %error, "refusing a part of a snapshot");
            transfers.counters.parts_refused += 1;
        }
    }
}

fn reception(snapshots: &Snapshots, write: WriteId) -> Option<usize> {
    snapshots.transfers.receiving.iter().position(|receiving| receiving.write == write)
}

fn abort_reception(snapshots: &mut Snapshots, receiving: &Receiving) {
    // The write may have ended already.
    let _ = snapshots.store.abort(receiving.write);
    snapshots.more = true;
}

/// The position of the first missing byte.
fn position_of(snapshots: &Snapshots, receiving: &Receiving) -> FilePosition {
    let next = snapshots.store.progress(receiving.write).map_or(0, |progress| progress.next);
    let offset = if receiving.open.0 == next { receiving.open.1.len() as u32 } else { 0 };
    FilePosition { chunk: next, offset }
}

fn send_answer(parts: &mut Parts, slot: u32, link: usize, connection: u32, answer: &SnapshotAnswer) {
    if !parts.peers.is_connected(link, connection) {
        return;
    }
    let open = &parts.peers[link];
    let Some(remote) = open.remote(slot).filter(|_| open.has_room()) else { return };
    let to = parts.address(slot, link, remote);
    parts.peers[link].frame().snapshot_answer(to, answer);
}

pub(super) fn next_of_reception(config: &ShardConfig, now: Moment, receiving: &Receiving) -> Moment {
    match receiving.wants_answer {
        true => now,
        false => receiving
            .heard
            .after(heartbeats(config, GIVE_UP_AFTER))
            .min(now.after(heartbeats(config, IDLE_AFTER))),
    }
}

pub(super) fn reception_status(snapshots: &Snapshots, receiving: &Receiving) -> TransferStatus {
    let total = receiving.header.file_bytes().saturating_sub(receiving.header.offset_of(0));
    let place = position_of(snapshots, receiving);
    let is_whole = place.chunk == receiving.header.chunks();
    TransferStatus {
        peer: receiving.from,
        outgoing: false,
        step: if is_whole { TransferStep::Installing } else { TransferStep::Moving },
        index: receiving.header.index,
        bytes: place.bytes(&receiving.header).min(total),
        bytes_total: total,
    }
}
