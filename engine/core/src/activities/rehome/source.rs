//! The old core's part in a move.

use std::collections::BTreeMap;
use std::sync::Arc;

use logdrive_shard::{GroupId, HardState, LogIndex, NodeId, SnapshotMeta};

use super::handler::RehomeHandler;
use crate::activities::snapshots::queue::want_snapshot;
use crate::activities::snapshots::retention::nodes_catching_up;
use crate::api::is_system_group;
use crate::base::passage::{Cargo, CoreMoveError, Passage, Piece, Step};
use crate::base::whereabouts::{Mark, Stay};
use crate::consensus::hosting::hosted_slot;
use crate::consensus::identity::id_status;
use crate::consensus::numbers::unshare;
use crate::consensus::schedule::{STALL_ELECTIONS, after_elections, poll_dynamic_soon};
use crate::consensus::sharing::{links_sharing, share_with_members};
use crate::consensus::step::end_step;
use crate::ids::{CoreId, Slot};
use crate::owners::apply::disk::worker::rehome::RecordTask;
use crate::owners::log::record::{marked, state_of};
use crate::owners::rehoming::{Job, Leaving, LeavingStage, Leftover, MoveReply, Outline, Reading};
use crate::snapshot::StoreEvent;
use crate::wire::groups::{GroupMessage, IdStatus};
use crate::{levels, mutant};

/// The most bytes of entries in one piece.
const PIECE_BYTES: u32 = 256 << 10;

/// How long the copy may wait for a sync of the whole store, in election timeouts.
const SYNC_ELECTIONS: u32 = 30;

type Polled<T> = Result<T, CoreMoveError>;

pub(super) fn failed(why: impl ToString) -> CoreMoveError {
    CoreMoveError::Failed { why: why.to_string() }
}

pub(super) fn blocked(why: &'static str) -> CoreMoveError {
    CoreMoveError::Blocked { why }
}

impl RehomeHandler<'_> {
    /// Takes a request to move a replica of this core.
    pub(crate) fn move_to_core(&mut self, group: GroupId, to: CoreId, reply: MoveReply) {
        let slot = match self.admit_move(group, to) {
            Ok(_) if to == self.parts.core_id => return reply(Ok(())),
            Ok(slot) => slot,
            Err(error) => return reply(Err(error)),
        };
        self.parts.rehoming.leaving = Some(Box::new(Leaving {
            group,
            slot,
            to,
            reply,
            id: None,
            stage: LeavingStage::Waiting { next_transfer: self.parts.now },
            progress: 0,
            stalls_at: after_elections(&self.parts.config, self.parts.now, STALL_ELECTIONS),
            offers: BTreeMap::new(),
        }));
        self.parts.rehoming.active_at = self.parts.now;
        poll_dynamic_soon(&mut self.parts.dynamic, self.parts.now);
    }

    fn admit_move(&self, group: GroupId, to: CoreId) -> Polled<u32> {
        let registry = &self.parts.dynamic.registry;
        if to.0 >= registry.cores {
            return Err(CoreMoveError::NoSuchCore { core: to, cores: registry.cores });
        } else if self.parts.level < levels::CORE_MOVES {
            return Err(CoreMoveError::NeedsLevel { level: levels::CORE_MOVES });
        } else if (1..=registry.configured).contains(&group.0) || is_system_group(group) {
            return Err(CoreMoveError::Fixed);
        }
        let is_hosted = registry.get(group).is_some_and(|known| known.is_hosted);
        match hosted_slot(&self.parts.groups, group) {
            Some(slot) if self.parts.rehoming.leaving.is_none() => Ok(slot),
            _ if is_hosted => Err(blocked("this or another replica of its core is moving")),
            _ => Err(CoreMoveError::NoReplica),
        }
    }

    pub(super) fn poll_leaving(&mut self) {
        let Some(mut leaving) = self.parts.rehoming.leaving.take() else { return };
        match self.advance_leaving(&mut leaving) {
            Ok(false) => self.parts.rehoming.leaving = Some(leaving),
            ended => self.end_leaving(*leaving, ended.map(drop)),
        }
    }

    /// Returns whether the replica runs on its new core.
    fn advance_leaving(&mut self, leaving: &mut Leaving) -> Polled<bool> {
        let (slot, now) = (leaving.slot, self.parts.now);
        let (step, progress, failure) = self
            .with_passage(leaving, |passage| (passage.step, passage.progress, passage.failure.take()))
            .unwrap_or((Step::Preparing, 0, None));
        failure.map_or(Ok(()), Err)?;
        if std::mem::replace(&mut leaving.progress, progress) != progress {
            self.note_progress(leaving);
        }
        if let LeavingStage::Switching { ticket, .. } = leaving.stage {
            let is_durable = ticket <= self.parts.log.wal().durable() || mutant::CORE_MOVE_STARTS_EARLY.on();
            if step == Step::Switching && is_durable && !matches!(self.parts.rehoming.job, Job::Running) {
                self.take_step(leaving, Step::Switched);
            }
            return Ok(step == Step::Started);
        }
        if hosted_slot(&self.parts.groups, leaving.group) != Some(slot) {
            return Err(CoreMoveError::NoReplica);
        }
        let why = match &leaving.stage {
            LeavingStage::Waiting { .. } => self.try_to_pause(leaving).err(),
            LeavingStage::Paused => {
                self.check_may_pause(slot).map_err(blocked)?;
                self.try_to_copy(leaving)?.then_some("its requests or its snapshot did not end in time")
            }
            _ => {
                self.check_may_pause(slot).map_err(blocked)?;
                self.read_on(leaving)?;
                if step == Step::Copied {
                    self.try_to_switch(leaving)?;
                }
                Some("the new core made no progress")
            }
        };
        let is_decided = matches!(leaving.stage, LeavingStage::Switching { .. });
        why.filter(|_| now >= leaving.stalls_at && !is_decided).map_or(Ok(false), |why| Err(blocked(why)))
    }

    fn with_passage<R>(&self, leaving: &Leaving, f: impl FnOnce(&mut Passage) -> R) -> Option<R> {
        self.parts.dynamic.registry.crossing.lock().get(leaving.id?).map(f)
    }

    fn note_progress(&mut self, leaving: &mut Leaving) {
        let awaits_sync = self.backend.disk.is_some() && matches!(leaving.stage, LeavingStage::Copying(_));
        let elections = if awaits_sync { SYNC_ELECTIONS } else { STALL_ELECTIONS };
        leaving.stalls_at = after_elections(&self.parts.config, self.parts.now, elections);
        self.parts.rehoming.active_at = self.parts.now;
    }

    fn take_step(&mut self, leaving: &mut Leaving, step: Step) {
        self.with_passage(leaving, |passage| passage.step = step);
        self.note_progress(leaving);
        self.parts.dynamic.registry.board.ring(leaving.to);
    }

    /// Pauses the replica, or says what that has to wait for.
    fn try_to_pause(&mut self, leaving: &mut Leaving) -> Result<(), &'static str> {
        let (slot, now) = (leaving.slot, self.parts.now);
        self.check_may_pause(slot).and_then(|()| self.check_may_begin(slot))?;
        if leaving.id.is_none() {
            let (registry, cores) = (&self.parts.dynamic.registry, (self.parts.core_id, leaving.to));
            leaving.id = Some(registry.crossing.lock().begin(now, leaving.group, cores)?);
            registry.note_moves();
        }
        if self.parts.requests.waiting.bytes_of(slot) > 0 {
            self.proposal_handler().flush_waiting(slot);
        }
        let raft = &self.rafts[slot as usize];
        if raft.membership().voters() != [self.parts.me] {
            if let LeavingStage::Waiting { next_transfer } = &mut leaving.stage
                && raft.is_leader()
                && raft.transferring().is_none()
                && *next_transfer <= now
            {
                let mut behind = nodes_catching_up(self.rafts, self.snapshots, now);
                let lags =
                    |node: &NodeId| !raft.peer_caught_up(*node) || self.parts.peers.is_behind(slot, *node);
                behind.extend(raft.membership().members().filter(lags));
                let is_fit = |node| !behind.contains(&node);
                let begun =
                    self.rafts.step(self.parts, slot, |group, env| group.transfer_to_best_of(env, is_fit));
                end_step(self.parts, self.rafts, slot);
                *next_transfer =
                    if begun.is_ok() { after_elections(&self.parts.config, now, 1) } else { now };
            }
            // Only the next leader can tell what became of the last proposals.
            let leader = self.rafts[slot as usize].leader();
            let is_following = leader != self.parts.me && self.parts.peers.route_to_node(slot, leader).1;
            if !is_following || self.parts.requests.has_proposals(&self.parts.groups[slot]) {
                return Err("no other node leads the group");
            }
            let error = self.parts.dynamic.absence(Slot::by_id(leaving.group));
            self.parts.requests.refuse_reads(&mut self.parts.groups, slot, error);
        }
        // This end keeps its pairings, so that it notices if another voter goes away meanwhile.
        for at in links_sharing(&self.parts.peers, slot) {
            self.parts.peers[at].send_group_message(leaving.group, &GroupMessage::Unshare);
        }
        (self.parts.groups.paused, leaving.stage) = (Some(slot), LeavingStage::Paused);
        self.note_progress(leaving);
        Ok(())
    }

    /// Begins the copy once the replica is at rest, and has a snapshot if it needs one. Returns whether it still waits.
    fn try_to_copy(&mut self, leaving: &mut Leaving) -> Polled<bool> {
        let (slot, group) = (leaving.slot, leaving.group);
        if self.snapshots.groups[slot as usize].is_busy {
            // A large state takes its time.
            self.note_progress(leaving);
        }
        if !self.is_at_rest(slot) {
            return Ok(true);
        }
        let outline = self.outline(slot);
        let mut file = None;
        if self.backend.restarts_from_snapshots() {
            let newest = self.snapshots.store.newest(group, outline.generation.number()).ok().flatten();
            let Some(header) = newest.filter(|header| header.index == outline.applied).cloned() else {
                if self.snapshots.newest_index(slot) >= outline.applied {
                    return Err(failed("its snapshot is missing or damaged"));
                }
                want_snapshot(self.snapshots, slot, true);
                return Ok(true);
            };
            self.parts.rehoming.file_read = Some(self.snapshots.store.begin_send(header.id).map_err(failed)?);
            self.snapshots.more = true;
            file = Some(header);
        }
        let chunks = file.as_ref().map_or(0, |header| header.chunks());
        let cargo = self.cargo(slot, outline, file.map(|header| header.encode()))?;
        let next = cargo.entries.0.next();
        leaving.stage =
            LeavingStage::Copying(Reading { outline, chunks, asked_chunks: 0, sent_chunks: 0, next });
        self.with_passage(leaving, |passage| passage.cargo = Some(Arc::new(cargo)));
        self.take_step(leaving, Step::Copying);
        self.read_on(leaving).map(|()| false)
    }

    fn outline(&self, slot: u32) -> Outline {
        let raft = &self.rafts[slot as usize];
        let (state, last) = (raft.hard_state(), raft.last_index());
        Outline {
            generation: self.parts.log.generation(slot),
            vote: (state.term, state.vote),
            last: (last, raft.term_at(last)),
            applied: self.parts.groups[slot].applied,
        }
    }

    fn cargo(&self, slot: u32, outline: Outline, file: Option<Vec<u8>>) -> Polled<Cargo> {
        let (groups, raft) = (&self.parts.groups, &self.rafts[slot as usize]);
        let (index, last) = (outline.applied, outline.last.0);
        // Entries before Raft's first may still serve a feed.
        let stored = self.parts.log.wal().entries(groups[slot].stream).unwrap_or((last.0 + 1, last.0));
        let term = raft.term_at(index).filter(|_| stored.1 == last.0 && stored.0 <= index.0 + 1);
        let (Some(term), Some(origin)) = (term, groups.table().origin(slot)) else {
            return Err(failed("its log does not reach from its state to its last entry"));
        };
        let applied = &self.snapshots.groups[slot as usize];
        let (membership, membership_index) = (applied.membership.clone(), applied.membership_index);
        let state = raft.hard_state();
        Ok(Cargo {
            origin: origin.clone(),
            replica: groups.replica(slot).clone(),
            state: HardState { commit: state.commit.max(index), ..state },
            life: outline.generation.life,
            base: SnapshotMeta { index, term, membership, membership_index },
            file,
            entries: (LogIndex(stored.0.max(raft.first_index().0 - 1) - 1), last),
            log_bytes: self.parts.log.wal().entry_bytes(groups[slot].stream),
            promise: self.parts.promises.reported(),
            counters: self.parts.dynamic.counters.get(slot as usize).copied(),
        })
    }

    /// Passes on what has been read, and asks for more while the new core keeps up.
    fn read_on(&mut self, leaving: &mut Leaving) -> Polled<()> {
        let (LeavingStage::Copying(reading), Some(id)) = (&mut leaving.stage, leaving.id) else {
            return Ok(());
        };
        let (rehoming, mut pieces) = (&mut self.parts.rehoming, Vec::new());
        for event in rehoming.file_events.drain(..) {
            match event {
                StoreEvent::Chunk { number, bytes, .. } => pieces.push(Piece::Chunk(number, bytes)),
                StoreEvent::ReadFailed { failure, .. } => return Err(failed(failure)),
                _ => {}
            }
        }
        reading.sent_chunks += pieces.len() as u64;
        if let Some(done) = rehoming.log_result.take() {
            let entries = done.result.map_err(failed)?;
            (reading.next, rehoming.log_read) = (reading.next.plus(entries.len() as u64), None);
            pieces.push(Piece::Entries(entries));
        }
        let has_room = self.parts.dynamic.registry.crossing.lock().get(id).is_some_and(|passage| {
            passage.progress += pieces.len() as u64;
            passage.pieces.extend(pieces);
            passage.pieces.len() < Passage::PIECES_MAX
        });
        if reading.sent_chunks == reading.chunks {
            rehoming.file_read.take().into_iter().for_each(|read| self.snapshots.store.end_read(read));
        }
        while has_room && reading.asked_chunks < reading.chunks {
            let read = rehoming.file_read.ok_or(blocked("its state machine has failed"))?;
            if !self.snapshots.store.read_chunk(read, reading.asked_chunks).map_err(failed)? {
                break;
            }
            (reading.asked_chunks, self.snapshots.more) = (reading.asked_chunks + 1, true);
        }
        let last = reading.outline.last.0;
        if has_room && reading.next <= last && rehoming.log_read.is_none() {
            let token = *rehoming.log_read.insert(self.feeds.new_id());
            self.parts.log.read_for_feed(token, leaving.slot, reading.next.0, last.0, PIECE_BYTES);
        }
        Ok(())
    }

    /// Decides the move, if the copy is still true.
    fn try_to_switch(&mut self, leaving: &mut Leaving) -> Polled<()> {
        let (LeavingStage::Copying(reading), Some(id)) = (&leaving.stage, leaving.id) else { return Ok(()) };
        let (slot, generation) = (leaving.slot, reading.outline.generation);
        if self.outline(slot) != reading.outline && !mutant::CORE_MOVE_UNCHECKED.on() {
            return Err(blocked("it changed while it was being copied"));
        } else if !self.is_at_rest(slot) || !matches!(self.parts.rehoming.job, Job::Idle) {
            return Ok(());
        }
        let registry = Arc::clone(&self.parts.dynamic.registry);
        // No backup can begin between this look at the passage and the record.
        let mut crossing = registry.crossing.lock();
        let Some(passage) = crossing.get(id).filter(|passage| passage.failure.is_none()) else {
            return Ok(());
        };
        let (groups, state) = (&self.parts.groups, self.rafts[slot as usize].hard_state());
        let mark = Mark::Away(Stay { core: leaving.to, life: passage.new_life });
        let record = marked(mark, &state_of(groups, slot, state, groups.replica(slot)));
        let ticket = self.parts.log.write_mark(leaving.group, generation, &record).map_err(failed)?;
        passage.step = Step::Switching;
        drop(crossing);
        self.publish_family(leaving.group);
        self.parts.groups.paused = None;
        if let Some(handle) = self.drop_replica(slot) {
            // The new core must not open the group while this handle exists.
            self.submit_record_task(RecordTask::Close(Some(handle)));
        }
        leaving.stage = LeavingStage::Switching { ticket, generation };
        self.note_progress(leaving);
        Ok(())
    }

    /// Lets any core answer for a group and its children, which will no longer share one.
    fn publish_family(&self, group: GroupId) {
        let table = self.parts.groups.table();
        for id in table.dynamic().map(|(_, id)| id).chain(table.tombstones().keys().copied()) {
            if let Some(IdStatus::Used(origin, stage)) = id_status(self.parts, self.rafts, self.machine, id)
                && (id == group || origin.parent.is_some_and(|parent| parent.group == group))
            {
                self.parts.dynamic.registry.note_origin(id, &origin, stage);
            }
        }
    }

    fn end_leaving(&mut self, leaving: Leaving, result: Polled<()>) {
        let Leaving { group, slot, to, reply, id, stage, offers, .. } = leaving;
        let rehoming = &mut self.parts.rehoming;
        // At other stages, a read would be that of a replica which arrives.
        if matches!(stage, LeavingStage::Copying(_)) {
            rehoming.file_read.take().into_iter().for_each(|read| self.snapshots.store.end_read(read));
            (rehoming.file_events, rehoming.log_read, rehoming.log_result) = (Vec::new(), None, None);
        }
        if let LeavingStage::Switching { ticket, generation } = stage {
            rehoming.leftovers.push_back(Leftover { group, generation, unwritten: None, ticket });
        }
        if id.is_some() {
            self.parts.dynamic.registry.crossing.lock().passage = None;
            self.parts.dynamic.registry.board.ring(to);
        }
        if self.parts.groups.paused.take().is_some() && hosted_slot(&self.parts.groups, group) == Some(slot) {
            // The peers have forgotten the pairings.
            for at in links_sharing(&self.parts.peers, slot) {
                unshare(self.parts, self.rafts, at, slot);
            }
            share_with_members(self.parts, self.rafts, slot);
            self.parts.groups.arm(slot, self.rafts[slot as usize].next_deadline());
            self.backend.disk.iter_mut().for_each(|disk| disk.wake(slot));
            if matches!(stage, LeavingStage::Copying(_)) {
                self.snapshot_handler().compact_log(slot);
            }
        }
        let core = if result.is_ok() { to } else { self.parts.core_id };
        for ((at, offered), is_member) in offers {
            self.parts.peers[at].send_group_message(offered, &GroupMessage::Redirect { core, is_member });
        }
        let from = self.parts.core_id.0;
        match &result {
            Ok(()) => tracing::info!(%group, from, to = to.0, "moved a replica to another core"),
            Err(error) => tracing::debug!(%group, from, to = to.0, %error, "a move between cores has ended"),
        }
        reply(result);
    }
}
