//! Dropping what a core has of a group that is on another: after a move, after one that was called off, and at a start.

use logdrive_shard::{GroupId, LogIndex};

use super::handler::RehomeHandler;
use crate::activities::snapshots::cancel::{abandon_digest, forget_snapshots};
use crate::api::{ChangesError, StateMachine};
use crate::base::generation::Generation;
use crate::base::replica::LocalReplica;
use crate::base::whereabouts::Mark;
use crate::consensus::schedule::{note_vacancy, on_log_discarded, poll_dynamic_soon};
use crate::consensus::sharing::unshare_everywhere;
use crate::ids::Slot;
use crate::owners::apply::disk::worker::job::Work;
use crate::owners::apply::disk::worker::record::Identity;
use crate::owners::apply::disk::worker::rehome::RecordTask;
use crate::owners::apply::disk::worker::replica::Replica;
use crate::owners::log::record::{dynamic_state, marked};
use crate::owners::rehoming::{Job, Leftover};

impl RehomeHandler<'_> {
    /// Keeps the groups that the node's logs together give to this core, and drops the others.
    pub(crate) fn settle_moves(&mut self) {
        let registry = std::sync::Arc::clone(&self.parts.dynamic.registry);
        let table = self.parts.groups.table();
        let groups: Vec<GroupId> =
            table.dynamic().map(|(_, id)| id).chain(table.tombstones().keys().copied()).collect();
        for group in groups {
            let slot = self.parts.groups.slot_of(group);
            let was_copy = slot.is_some_and(|slot| self.parts.groups.table_mut().confirm(slot));
            let state = slot.map(|slot| self.rafts[slot as usize].hard_state());
            let (stay, origin) = registry.whereabouts(group).unzip();
            let generation = match slot {
                Some(slot) => self.parts.log.generation(slot),
                None => self.parts.groups.table().tombstones()[&group].generation,
            };
            let is_here = |stay: &crate::base::whereabouts::Stay| {
                stay.core == self.parts.core_id && stay.life <= generation.life
            };
            let Some(stay) = stay.filter(|stay| !is_here(stay)) else {
                if let Some((slot, state)) = slot.zip(state).filter(|_| was_copy) {
                    tracing::info!(%group, "a replica had moved to this core when the node stopped");
                    self.parts.log.write_state(&mut self.parts.groups, slot, state);
                }
                continue;
            };
            match slot {
                Some(slot) => drop(self.drop_replica(slot)),
                None => self.parts.groups.table_mut().depart(group, generation),
            }
            let state = state.unwrap_or_default();
            let record = |origin| {
                marked(Mark::Away(stay), &dynamic_state(group, &origin, state, &LocalReplica::FIRST))
            };
            let unwritten = origin.flatten().map(record);
            self.parts.rehoming.leftovers.push_back(Leftover {
                group,
                generation,
                unwritten,
                ticket: Default::default(),
            });
            poll_dynamic_soon(&mut self.parts.dynamic, self.parts.now);
        }
        self.parts.rehoming.departures = Vec::new();
        registry.on_settled();
        if registry.ended_version() > 0 {
            // Another core's log may say that a group of this one has ended.
            self.parts.dynamic.forgetting.version = 0;
            poll_dynamic_soon(&mut self.parts.dynamic, self.parts.now);
        }
    }

    /// Forgets a replica in memory, and leaves its disks alone. Returns its handle in the store, if it is open.
    pub(super) fn drop_replica(&mut self, slot: u32) -> Option<Box<Replica>> {
        let (group, generation) = (self.parts.groups.id(slot), self.parts.log.generation(slot));
        let error = self.parts.dynamic.absence(Slot::by_id(group));
        unshare_everywhere(&self.parts.groups, &mut self.parts.peers, slot);
        self.parts.log.forget_slot(&mut self.parts.groups, slot);
        on_log_discarded(&mut self.parts.dynamic, slot);
        self.parts.groups[slot].applied = LogIndex(0);
        self.parts.balancer.clear_preferred(slot);
        self.parts.requests.abandon_transfers(slot);
        self.parts.requests.abort_proposals_from(&mut self.parts.groups[slot], LogIndex(1));
        self.parts.requests.refuse_reads(&mut self.parts.groups, slot, error);
        self.parts.retirements.forget(slot);
        self.parts.dynamic.binding.remove(&slot);
        self.guard.resume(&mut self.parts.stops, &mut self.parts.groups, slot);
        self.machine.forget(slot);
        self.sessions.forget(slot);
        abandon_digest(self.machine, self.backend, self.snapshots, slot);
        forget_snapshots(self.parts, self.machine, self.snapshots, slot);
        // The runtime takes them to the new core.
        while let Some((_, request)) = self.feeds.pop_due(group, LogIndex(u64::MAX), LogIndex(u64::MAX)) {
            (request.reply)(Err(ChangesError::NoReplica));
        }
        let handle = self.backend.disk.as_mut().and_then(|disk| {
            disk.begin_epoch(&mut self.parts.problems, slot);
            let group = disk.group(slot);
            group.wipe_after = None;
            group.replica.take()
        });
        if self.backend.loads_by_jobs() {
            self.snapshot_handler().cancel_store_work(slot);
        }
        self.lifecycle_handler().clear_replica(slot);
        self.parts.peers.demand.forget_group(group);
        self.parts.groups.table_mut().unname(slot);
        self.release_nameless(slot, group, generation);
        handle
    }

    /// The slot is free once no work refers to it any more.
    pub(super) fn release_nameless(&mut self, slot: u32, group: GroupId, generation: Generation) {
        self.parts.groups.table_mut().depart(group, generation);
        note_vacancy(self.parts, slot);
    }

    pub(super) fn submit_record_task(&mut self, task: RecordTask) {
        self.parts.rehoming.job = Job::Running;
        self.backend.on_disk().submit(Work::Records(Box::new(task)));
    }

    pub(super) fn poll_leftovers(&mut self) {
        let rehoming = &mut self.parts.rehoming;
        if rehoming.arriving.is_none() && matches!(rehoming.job, Job::Done(_)) {
            rehoming.job = Job::Idle;
        }
        while matches!(self.parts.rehoming.job, Job::Idle)
            && let Some(leftover) = self.parts.rehoming.leftovers.front_mut()
        {
            let Leftover { group, generation, .. } = *leftover;
            if let Some(record) = &leftover.unwritten {
                // A full log is tried again at the next poll.
                let Ok(ticket) = self.parts.log.write_mark(group, generation, record) else { return };
                (leftover.unwritten, leftover.ticket) = (None, ticket);
            }
            if leftover.ticket > self.parts.log.wal().durable() {
                return;
            }
            self.parts.rehoming.leftovers.pop_front();
            self.parts.rehoming.active_at = self.parts.now;
            self.parts.log.discard_departed(&self.parts.groups, group, generation);
            self.snapshots.store.forget(group, generation.number());
            self.snapshots.more = true;
            if let Some(disk) = &self.backend.disk {
                self.submit_record_task(RecordTask::Delete(Identity {
                    owner: disk.owner,
                    group,
                    life: generation.life,
                }));
            }
        }
    }
}
