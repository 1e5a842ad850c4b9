//! The new core's part in a move.

use std::sync::Arc;

use logdrive_shard::{GroupId, LogIndex};

use super::handler::RehomeHandler;
use super::obstacles::{LIFE_MAX, NO_MEMORY};
use super::source::{blocked, failed};
use crate::activities::dynamic::search::schedule_search;
use crate::activities::snapshots::claims::room_to_load;
use crate::api::{GroupCounters, StateMachine};
use crate::base::generation::Generation;
use crate::base::passage::{Cargo, CoreMoveError, Passage, Piece, Step};
use crate::base::whereabouts::{Mark, Stay};
use crate::consensus::sharing::share_with_members;
use crate::consensus::step::end_step;
use crate::mutant;
use crate::owners::apply::disk::worker::record::Identity;
use crate::owners::apply::disk::worker::rehome::RecordTask;
use crate::owners::log::record::{dynamic_state, marked};
use crate::owners::machine::sessions::SavedSessions;
use crate::owners::recovery::group::RecoveredGroup;
use crate::owners::rehoming::{Arriving, ArrivingStage, Job, Leftover, Load};
use crate::snapshot::{ReadPart, Received, SnapshotHeader, StoreEvent};

/// A poll loads this many of the slices in which snapshots are written.
const SLICES_PER_POLL: usize = 4;

const NO_LOG_SPACE: &str = "the new core's log has too little space";

type Polled<T> = Result<T, CoreMoveError>;

/// The replica's state record, without a mark.
fn plain_record(group: GroupId, cargo: &Cargo) -> Vec<u8> {
    dynamic_state(group, &cargo.origin, cargo.state, &cargo.replica).to_vec()
}

impl RehomeHandler<'_> {
    pub(super) fn poll_arriving(&mut self) {
        let Some(mut arriving) = self.parts.rehoming.arriving.take().or_else(|| self.begin_arriving()) else {
            return;
        };
        let Some(step) = self.with_arrival(arriving.id, |passage| passage.step) else {
            return self.give_up_arriving(*arriving);
        };
        match self.advance_arriving(&mut arriving, step) {
            Ok(true) => return self.start_arrived(*arriving),
            Ok(false) => {}
            Err(error) => {
                if step >= Step::Switching {
                    tracing::error!(group = %arriving.group, %error, "a replica cannot start on its new core; if this lasts, restart the node");
                }
                // The old core decides. The copy stays until it has ended the passage.
                self.with_arrival(arriving.id, |passage| passage.fail(error));
                self.parts.dynamic.registry.board.ring(arriving.from.core);
            }
        }
        self.parts.rehoming.arriving = Some(arriving);
    }

    fn with_arrival<R>(&self, id: u64, f: impl FnOnce(&mut Passage) -> R) -> Option<R> {
        self.parts.dynamic.registry.crossing.lock().get(id).map(f)
    }

    fn note_arrival_progress(&mut self, id: u64) {
        self.with_arrival(id, |passage| passage.progress += 1);
        self.parts.rehoming.active_at = self.parts.now;
    }

    /// Takes up a replica that another core has begun to send.
    fn begin_arriving(&mut self) -> Option<Box<Arriving>> {
        let (id, group, core, cargo) = {
            let crossing = self.parts.dynamic.registry.crossing.lock();
            let is_ours = |passage: &&Passage| passage.to == self.parts.core_id && passage.failure.is_none();
            let passage = crossing.passage.as_ref().filter(is_ours).filter(|it| it.step == Step::Copying)?;
            (passage.id, passage.group, passage.from, Arc::clone(passage.cargo.as_ref()?))
        };
        // They keep this core polling.
        if !self.parts.rehoming.leftovers.is_empty() {
            return None;
        }
        let from = Stay { core, life: cargo.life };
        let marking = self.mark_copy(group, from, &cargo);
        self.with_arrival(id, |passage| match &marking {
            Ok((generation, _)) => passage.new_life = generation.life,
            Err(error) => passage.fail(error.clone()),
        });
        let (generation, ticket) = marking.ok()?;
        let slot = self.parts.groups.table_mut().reserve();
        self.lifecycle_handler().fill_slot(slot, group, &cargo.origin, generation);
        let mut found = RecoveredGroup::dynamic(generation);
        found.on_snapshot(generation.life, cargo.base.clone());
        found.compacted(cargo.entries.0.0);
        self.note_arrival_progress(id);
        let (stage, load) = (ArrivingStage::Marking(ticket), Load::Unbegun);
        Some(Box::new(Arriving { id, group, slot, from, cargo, stage, found, file: None, write: None, load }))
    }

    /// Begins the stream of the copy.
    fn mark_copy(
        &mut self,
        group: GroupId,
        from: Stay,
        cargo: &Cargo,
    ) -> Polled<(Generation, logdrive_wal::Ticket)> {
        let (parts, table) = (&*self.parts, self.parts.groups.table());
        let life = table.departed(group).map_or(from.life, |earlier| earlier.life.max(from.life));
        if life >= LIFE_MAX {
            return Err(blocked("it has moved too often"));
        } else if parts.dynamic.has_unknown_losses || parts.repairs.is_disk_failing() {
            return Err(blocked("the new core's log is damaged"));
        } else if parts.log.is_nearly_full() || cargo.log_bytes > parts.log.wal().entry_room() / 2 {
            return Err(blocked(NO_LOG_SPACE));
        } else if parts.promises.reported() < cargo.promise {
            // After a restart, only this log would say how long the replica must not vote.
            return Err(blocked("the new core has yet to record how long its lease promises last"));
        }
        let generation = Generation { life: life + 1, log: 0 };
        let record = marked(Mark::Copying(from), &plain_record(group, cargo));
        Ok((generation, self.parts.log.write_mark(group, generation, &record).map_err(failed)?))
    }

    /// Returns whether the replica can start.
    fn advance_arriving(&mut self, arriving: &mut Arriving, step: Step) -> Polled<bool> {
        let (slot, group, cargo) = (arriving.slot, arriving.group, Arc::clone(&arriving.cargo));
        let (generation, durable) = (self.parts.log.generation(slot), self.parts.log.wal().durable());
        let before = arriving.stage;
        if matches!(before, ArrivingStage::Marking(ticket) if ticket <= durable) {
            self.parts.log.compact(slot, cargo.entries.0).map_err(failed)?;
            if let Some(header) = &cargo.file {
                arriving.file = Some(SnapshotHeader::decode(header).map_err(failed)?.id);
                arriving.write =
                    Some(self.snapshots.store.begin_receive(header, generation.number()).map_err(failed)?);
            }
            arriving.stage = ArrivingStage::Filling;
        }
        if arriving.stage == ArrivingStage::Filling {
            self.take_pieces(arriving)?;
        }
        let is_loaded = !matches!(arriving.stage, ArrivingStage::Marking(_)) && self.load_on(arriving)?;
        match arriving.stage {
            ArrivingStage::Filling if is_loaded && arriving.found.log_last() == cargo.entries.1 => {
                let found = &mut arriving.found;
                found.on_state(cargo.state, cargo.origin.creation_id(group), cargo.replica.clone());
                found.on_origin(&cargo.origin);
                if found.start().map_err(failed)?.log_is_void {
                    return Err(failed("its state and its log do not match"));
                }
                let record = marked(Mark::Copied(arriving.from), &plain_record(group, &cargo));
                let ticket = self.parts.log.write_mark(group, generation, &record).map_err(failed)?;
                arriving.stage = ArrivingStage::Sealing(ticket);
            }
            ArrivingStage::Sealing(ticket)
                if step == Step::Copying && (ticket <= durable || mutant::CORE_MOVE_UNSYNCED.on()) =>
            {
                self.with_arrival(arriving.id, |passage| passage.step = Step::Copied);
                self.note_arrival_progress(arriving.id);
                self.parts.dynamic.registry.board.ring(arriving.from.core);
            }
            ArrivingStage::Sealing(_) if step == Step::Switched => {
                // The old copy is deleted once this one runs, and its mark may be damaged after that.
                let written = self.parts.log.write_mark(group, generation, &plain_record(group, &cargo));
                arriving.stage = written.map_or(before, ArrivingStage::Confirming);
            }
            ArrivingStage::Confirming(ticket) => return Ok(is_loaded && ticket <= durable),
            _ => {}
        }
        if arriving.stage != before {
            self.note_arrival_progress(arriving.id);
        }
        Ok(false)
    }

    /// Writes the pieces that wait, as far as the disks keep up.
    fn take_pieces(&mut self, arriving: &mut Arriving) -> Polled<()> {
        while self.parts.log.may_be_overtaken()
            && let Some(piece) =
                self.with_arrival(arriving.id, |passage| passage.pieces.pop_front()).flatten()
        {
            match (&piece, arriving.write.zip(arriving.file)) {
                (Piece::Entries(_), _) if self.parts.log.is_nearly_full() => {
                    return Err(blocked(NO_LOG_SPACE));
                }
                (Piece::Entries(entries), _) => {
                    for (header, payload) in entries {
                        self.parts.log.append_copy(arriving.slot, *header, payload).map_err(failed)?;
                        arriving.found.entry(arriving.group, *header, payload).map_err(failed)?;
                    }
                }
                (Piece::Chunk(number, bytes), Some((write, file))) => {
                    self.snapshots.more = true;
                    if self.snapshots.store.receive(write, file, *number, bytes).map_err(failed)?
                        == Received::Full
                    {
                        self.with_arrival(arriving.id, |passage| passage.pieces.push_front(piece));
                        break;
                    }
                }
                (Piece::Chunk(..), None) => return Err(failed("its snapshot could not be written")),
            }
            self.note_arrival_progress(arriving.id);
        }
        Ok(())
    }

    /// Works on the replica's state. Returns whether it is durable here, and ready.
    fn load_on(&mut self, arriving: &mut Arriving) -> Polled<bool> {
        let (slot, group) = (arriving.slot, arriving.group);
        let life = self.parts.log.generation(slot).life;
        let Some(file) = arriving.file else { return self.copy_records(arriving, life) };
        if matches!(arriving.load, Load::Lost) {
            self.machine.add_group(slot, group);
            arriving.load = Load::Unbegun;
        }
        if matches!(arriving.load, Load::Unbegun) {
            let store = &mut self.snapshots.store;
            if arriving.write.is_some_and(|write| store.progress(write).is_some()) {
                return Ok(false);
            } else if store.header(file).is_none_or(|header| header.life != u32::from(life)) {
                return Err(failed("its snapshot could not be written"));
            }
            self.parts.rehoming.file_read = Some(store.begin_read(file).map_err(failed)?);
            arriving.load =
                Load::Reading(self.machine.begin_load(slot), SavedSessions::default(), Default::default());
        }
        let loaded = match arriving.load {
            // Others may have taken the room since the move began.
            Load::Reading(..)
                if arriving.stage == ArrivingStage::Filling && room_to_load(&self.parts.dynamic) == 0 =>
            {
                Err(blocked(NO_MEMORY))
            }
            _ => self.load_slices(arriving),
        };
        if loaded.is_err() {
            self.parts
                .rehoming
                .file_read
                .take()
                .into_iter()
                .for_each(|read| self.snapshots.store.end_read(read));
            arriving.load = Load::Unbegun;
        }
        loaded.map(|()| matches!(arriving.load, Load::Done(_)))
    }

    fn load_slices(&mut self, arriving: &mut Arriving) -> Polled<()> {
        let (Load::Reading(loading, sessions, rest), Some(read)) =
            (&mut arriving.load, self.parts.rehoming.file_read)
        else {
            return Ok(());
        };
        for event in self.parts.rehoming.file_events.drain(..) {
            if let StoreEvent::ReadFailed { failure, .. } = event {
                return Err(failed(failure));
            }
        }
        self.snapshots.more = true;
        let slice_bytes = self.parts.settings.snapshots.slice_bytes.max(1) as usize;
        for _ in 0..SLICES_PER_POLL {
            if !rest.is_empty() {
                let end = rest.len().min(slice_bytes);
                self.machine.load_part(loading, &rest.make_contiguous()[..end]).map_err(failed)?;
                rest.drain(..end);
                continue;
            }
            match self.snapshots.store.read_part(read).map_err(failed)? {
                None => return Ok(()),
                Some(ReadPart::Sessions(bytes)) => {
                    *sessions = SavedSessions::decode(&bytes).map_err(failed)?
                }
                Some(ReadPart::State(bytes)) => *rest = bytes.into(),
                Some(ReadPart::End) => {
                    self.parts.rehoming.file_read = None;
                    if let Load::Reading(loading, sessions, _) =
                        std::mem::replace(&mut arriving.load, Load::Unbegun)
                    {
                        self.machine.finish_load(arriving.slot, loading).map_err(failed)?;
                        arriving.load = Load::Done(sessions);
                    }
                    break;
                }
            }
        }
        self.note_arrival_progress(arriving.id);
        Ok(())
    }

    /// The group's data stays where it is in the store. Only the engine's records are keyed by core.
    fn copy_records(&mut self, arriving: &mut Arriving, life: u16) -> Polled<bool> {
        match (&arriving.load, &self.parts.rehoming.job) {
            (Load::Unbegun, Job::Idle) => {
                let to = Identity { owner: self.backend.on_disk().owner, group: arriving.group, life };
                let (from, index) = (arriving.from, arriving.cargo.base.index);
                self.submit_record_task(RecordTask::Copy { from, to, index, result: None });
                arriving.load = Load::InStore;
            }
            (Load::InStore, Job::Done(_)) => {
                if let Job::Done(task) = std::mem::take(&mut self.parts.rehoming.job)
                    && let RecordTask::Copy { result: Some(result), .. } = *task
                {
                    arriving.load = Load::Done(result.map_err(failed)?);
                }
            }
            _ => {}
        }
        Ok(matches!(arriving.load, Load::Done(_)))
    }

    fn start_arrived(&mut self, arriving: Arriving) {
        let Arriving { id, group, slot, from, cargo, mut found, file, load, .. } = arriving;
        let Load::Done(sessions) = load else { unreachable!("only a loaded replica starts") };
        self.parts.groups.table_mut().name(slot, group, cargo.origin.clone());
        file.into_iter().for_each(|file| self.snapshots.store.accept(file));
        self.sessions.install(slot, cargo.base.index, sessions);
        // Otherwise it keeps the old core's lease promises, like any member that has just started.
        found.fresh = mutant::CORE_MOVE_BREAKS_PROMISE.on();
        self.lifecycle_handler().init_dynamic_slot(slot);
        self.lifecycle_handler().start_slot(slot, found);
        self.install_handler().note_arrival(slot, cargo.base.index);
        if self.backend.loads_by_jobs() {
            self.store_handler().start_arrived(slot);
        }
        if self.parts.repairs.adopt_damage(&self.parts.log, slot, self.parts.now) {
            self.rafts.step(self.parts, slot, |group, env| group.set_log_readable(env, false));
            end_step(self.parts, self.rafts, slot);
        }
        if let Some(counters) = cargo.counters {
            self.parts.dynamic.counters.resize(self.rafts.len(), GroupCounters::default());
            self.parts.dynamic.counters[slot as usize] = counters;
        }
        self.parts.groups.queue_apply(slot);
        self.parts.groups.queue_leader_change(slot);
        let registry = &self.parts.dynamic.registry;
        registry.update(group, |known| known.core = self.parts.core_id);
        registry.board.on_moved(group, self.parts.core_id);
        self.with_arrival(id, |passage| passage.step = Step::Started);
        registry.board.ring(from.core);
        share_with_members(self.parts, self.rafts, slot);
        schedule_search(self.parts, self.rafts);
    }

    /// Drops the copy of a move that was called off.
    fn give_up_arriving(&mut self, arriving: Arriving) {
        let Arriving { group, slot, from, cargo, write, load, .. } = arriving;
        if matches!(load, Load::Reading(..)) {
            self.parts
                .rehoming
                .file_read
                .take()
                .into_iter()
                .for_each(|read| self.snapshots.store.end_read(read));
            self.parts.rehoming.file_events.clear();
        }
        // The write may have ended already.
        let _ = write.map(|write| self.snapshots.store.abort(write));
        if matches!(load, Load::Lost) {
            self.machine.add_group(slot, group);
        }
        let generation = self.parts.log.generation(slot);
        self.machine.forget(slot);
        self.parts.groups[slot].applied = LogIndex(0);
        self.release_nameless(slot, group, generation);
        let unwritten = Some(marked(Mark::Away(from), &plain_record(group, &cargo)));
        self.parts.rehoming.leftovers.push_back(Leftover {
            group,
            generation,
            unwritten,
            ticket: Default::default(),
        });
    }
}
