//! Recovering from a panic in the state machine.
//!
//! A panic in [`StateMachine::apply`] recurs at the same entry, on every node and after every restart. So it must end neither the process nor the
//! other groups: the group stops before that entry and reports why. Its log is kept and keeps growing. Nothing is skipped, and a program that
//! can apply the entry continues from there. The stop is not recorded on disk; each start finds it again. An entry that ends the
//! process instead is found [across restarts](super::crashes).
//!
//! **A state machine that panicked cannot be trusted.** It holds all groups of the core, and what they share may be broken too. So the core creates
//! a new one, loads its own snapshots into it, and applies the later entries again from the log. Loading takes one turn, in which the core does
//! nothing else: with millions of keys, its groups elect other leaders or wait. Consensus continues while the entries are applied again;
//! answers and reads wait until their group has caught up.
//!
//! A group whose snapshot cannot be loaded for lack of descriptors or memory stops, and loads it later into the same state machine.
//!
//! **Finding the entry.** One call applies entries of many groups. If it panics, the new state machine gets entries one at a time until all groups
//! have caught up, which identifies the entry.
//!
//! Reads and snapshot writes cannot change the state machine, so a panic there fails only that read or snapshot.
//!
//! **Leaders.** A stopped member still votes and stores entries, up to `group_log_bytes_max` and what a new leader must commit. It offers
//! leadership to each voter once, in case that voter runs a program that can continue, and accepts no transfer itself. If no voter can take
//! over, it remains the leader.

use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, Moment, SnapshotMeta};

use super::handler::InstallHandler;
use crate::activities::snapshots::cancel::reset_applied_membership;
use crate::activities::snapshots::queue::{rely_on_snapshot_up_to, resume_postponed_snapshot};
use crate::api::StateMachine;
use crate::consensus::fitness::maybe_misplaced;
use crate::consensus::schedule::drop_seeds;
use crate::consensus::stops::{lift_stop, stop_group};
use crate::mutant;
use crate::owners::machine::panic_guard::{Panicked, Unloaded};
use crate::panics::contained;
use crate::snapshot::SnapshotHeader;

/// The pause before snapshots are loaded again, after a lack of descriptors or memory.
const RELOAD_PAUSE: Duration = Duration::from_secs(5);

impl InstallHandler<'_> {
    /// A call of the state machine panicked; `ranges` (slot, last index) were to be applied.
    #[cold]
    pub(crate) fn on_panic(&mut self, panicked: Panicked, ranges: impl Iterator<Item = (u32, u64)>) {
        assert!(self.guard.catches_panics(), "the state machine failed: {}", panicked.message);
        for (slot, last) in ranges {
            self.guard.rebuild_until(slot, LogIndex(last));
        }
        match panicked.at {
            Some((slot, index)) => stop_group(self.parts, self.rafts, slot, index, panicked.message),
            None => {
                tracing::error!(
                    core = self.parts.core_id.0,
                    message = panicked.message,
                    "the state machine panicked; rebuilding its groups one entry at a time to find the cause"
                );
                self.guard.isolate_entries();
            }
        }
        self.replace_machine();
    }

    /// Replaces the state machine with a new one.
    fn replace_machine(&mut self) {
        self.guard.note_panic();
        let Some(mut machine) = self.guard.new_machine(self.parts.groups.table()) else { return };
        machine.set_level(self.parts.level);
        let broken = std::mem::replace(self.machine, machine);
        let views = self.abandon_all_states();
        // Free as much of its memory as possible.
        if contained(|| drop((views, broken))).is_err() {
            tracing::warn!(
                core = self.parts.core_id.0,
                "the state machine panicked again while being dropped"
            );
        }
        self.rebuild_states();
    }

    /// Loads this core's snapshots into a new state machine, and queues the later entries to be applied again.
    pub(crate) fn rebuild_states(&mut self) {
        self.sessions.clear();
        drop_seeds(&mut self.parts.dynamic);
        let groups = self.parts.groups.sorted().to_vec();
        let (loaded, has_lack) = self.load_own_snapshots(&groups);
        for (slot, meta) in (0..).zip(loaded) {
            self.rebuild_from(slot, meta, has_lack);
        }
        self.finish_rebuilds();
    }

    /// Tries again the snapshots for which descriptors or memory were lacking. The other groups keep their states.
    #[cold]
    pub(crate) fn reload_states(&mut self) {
        let mut groups = self.parts.groups.sorted().to_vec();
        groups.retain(|(_, slot)| self.guard.unloaded.contains_key(slot));
        self.guard.next_reload =
            if groups.is_empty() { Moment::NEVER } else { self.parts.now.after(RELOAD_PAUSE) };
        // A peer's snapshot may be about to replace the state.
        groups.retain(|(_, slot)| !self.snapshots.groups[*slot as usize].is_busy);
        // A blocking load would take the events of other reads, and wait for ever for their places.
        if groups.is_empty() || self.snapshots.store.is_reading() {
            return;
        }
        let (mut loaded, has_lack) = self.load_own_snapshots(&groups);
        for (_, slot) in groups {
            self.rebuild_from(slot, loaded[slot as usize].take(), has_lack);
        }
        self.finish_rebuilds();
    }

    /// Takes a group to the snapshot that was loaded, if any, and stops it unless its log goes on from there.
    fn rebuild_from(&mut self, slot: u32, meta: Option<SnapshotMeta>, has_lack: bool) {
        let (at, loaded) = (slot as usize, meta.as_ref().map_or(LogIndex(0), |meta| meta.index));
        let (reached, unloaded) = (self.reached(slot), self.guard.unloaded.remove(&slot));
        if !mutant::MEMBERS_OF_LATER.on() {
            reset_applied_membership(self.snapshots, slot, meta);
        }
        rely_on_snapshot_up_to(self.backend, self.snapshots, slot, loaded);
        self.parts.groups[slot].applied = loaded;
        if reached > loaded {
            self.guard.rebuild_until(slot, reached);
        }
        let has_gap = self.rafts[at].first_index() > loaded.next();
        if has_gap && has_lack && loaded == LogIndex(0) {
            let first = Unloaded { reached, stop: self.parts.stops.failure(slot) };
            self.guard.unloaded.insert(slot, unloaded.unwrap_or(first));
            self.guard.next_reload = self.parts.now.after(RELOAD_PAUSE);
            if unloaded.is_none() {
                let message =
                    "descriptors or memory are lacking to load the preceding snapshot: the node keeps trying";
                stop_group(self.parts, self.rafts, slot, loaded.next(), message.to_owned());
            }
        } else if has_gap {
            let message = "the preceding snapshot cannot be read: restart this node".to_owned();
            stop_group(self.parts, self.rafts, slot, loaded.next(), message);
        } else if let Some(unloaded) = unloaded {
            self.on_reloaded(slot, unloaded);
        }
        if self.rafts[at].applicable() > loaded {
            self.parts.groups.queue_apply(slot);
        }
    }

    /// A group has its snapshot after all, and goes on as if the first attempt had succeeded.
    fn on_reloaded(&mut self, slot: u32, unloaded: Unloaded) {
        tracing::info!(group = %self.parts.groups.id(slot), "loaded the snapshot for which descriptors or memory were lacking");
        self.snapshots.groups[slot as usize].index = self.parts.groups[slot].applied;
        match unloaded.stop {
            Some(stop) => stop_group(self.parts, self.rafts, slot, stop.index, stop.message.clone()),
            None => {
                lift_stop(self.parts, slot);
                self.parts.terms.touch(slot);
                maybe_misplaced(self.parts, self.rafts, slot);
            }
        }
    }

    /// The index that a group had applied before it lost its state.
    fn reached(&self, slot: u32) -> LogIndex {
        self.guard.unloaded.get(&slot).map_or(self.parts.groups[slot].applied, |it| it.reached)
    }

    /// Resumes the snapshots of groups whose rebuild is complete.
    pub(crate) fn finish_rebuilds(&mut self) {
        for slot in self.guard.take_rebuilt(&self.parts.stops, &self.parts.groups, self.rafts) {
            resume_postponed_snapshot(&self.parts.groups, self.snapshots, slot);
        }
    }

    /// Loads the newest good snapshot of each of these groups that is not ahead of what it had applied. Returns their metadata by slot,
    /// and whether descriptors or memory were lacking.
    fn load_own_snapshots(&mut self, sorted: &[(GroupId, u32)]) -> (Vec<Option<SnapshotMeta>>, bool) {
        let reached = Vec::from_iter((0..self.rafts.len() as u32).map(|slot| self.reached(slot)));
        // A received snapshot that is not installed yet is ahead of the applied index.
        let fits = |slot: u32, header: &SnapshotHeader| {
            header.life == self.parts.log.generation(slot).number() && header.index <= reached[slot as usize]
        };
        let (loaded, has_lack) =
            self.snapshots.load_own(self.machine, self.sessions, (sorted, &self.parts.settings), &fits);
        (loaded.into_iter().map(|loaded| loaded.map(|(_, meta)| meta)).collect(), has_lack)
    }
}
