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
//! **Finding the entry.** One call applies entries of many groups. If it panics, the new state machine gets entries one at a time until all groups
//! have caught up, which identifies the entry.
//!
//! Reads and snapshot writes cannot change the state machine, so a panic there fails only that read or snapshot.
//!
//! **Leaders.** A stopped member still votes and stores entries, up to `group_log_bytes_max`. It offers leadership to each voter once, in case that
//! voter runs a program that can continue, and accepts no transfer itself. If no voter can take over, it remains the leader.

use logdrive_shard::{LogIndex, SnapshotMeta};

use super::handler::InstallHandler;
use crate::activities::snapshots::cancel::reset_applied_membership;
use crate::activities::snapshots::queue::{rely_on_snapshot_up_to, resume_postponed_snapshot};
use crate::api::StateMachine;
use crate::consensus::schedule::drop_seeds;
use crate::consensus::stops::stop_group;
use crate::mutant;
use crate::owners::machine::panic_guard::Panicked;
use crate::panics::contained;
use crate::snapshot::SnapshotHeader;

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
        let loaded = self.load_own_snapshots();
        for (slot, loaded) in (0..).zip(loaded) {
            let (at, meta) = (slot as usize, loaded);
            let loaded = meta.as_ref().map_or(LogIndex(0), |meta| meta.index);
            if !mutant::MEMBERS_OF_LATER.on() {
                reset_applied_membership(self.snapshots, slot, meta);
            }
            rely_on_snapshot_up_to(self.backend, self.snapshots, slot, loaded);
            let was = std::mem::replace(&mut self.parts.groups[slot].applied, loaded);
            if was > loaded {
                self.guard.rebuild_until(slot, was);
            }
            if self.rafts[at].first_index() > loaded.next() {
                let message = "the preceding snapshot cannot be read: restart this node".to_owned();
                stop_group(self.parts, self.rafts, slot, loaded.next(), message);
            }
            if self.rafts[at].applicable() > loaded {
                self.parts.groups.queue_apply(slot);
            }
        }
        self.finish_rebuilds();
    }

    /// Resumes the snapshots of groups whose rebuild is complete.
    pub(crate) fn finish_rebuilds(&mut self) {
        for slot in self.guard.take_rebuilt(&self.parts.stops, &self.parts.groups, self.rafts) {
            resume_postponed_snapshot(&self.parts.groups, self.snapshots, slot);
        }
    }

    /// Loads each group's newest good snapshot that is not ahead of its applied index. Returns their metadata by slot.
    fn load_own_snapshots(&mut self) -> Vec<Option<SnapshotMeta>> {
        // A received snapshot that is not installed yet is ahead of the applied index.
        let fits = |slot: u32, header: &SnapshotHeader| {
            header.life == self.parts.log.generation(slot).number()
                && header.index <= self.parts.groups[slot].applied
        };
        let loaded = self.snapshots.load_own(
            self.machine,
            self.sessions,
            (self.parts.groups.sorted(), &self.parts.settings),
            &fits,
        );
        loaded.into_iter().map(|loaded| loaded.map(|(_, meta)| meta)).collect()
    }
}
