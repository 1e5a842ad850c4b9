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

use logdrive_shard::{LogIndex, NodeId, SnapshotMeta};
use logdrive_wal::Disk;

use crate::api::{ApplyFailure, Error, StateMachine};
use crate::core::base::slot::SlotFlags;
use crate::core::machine::panic_guard::Panicked;

use crate::core::state::Core;
use crate::ids::Slot;
use crate::mutant;
use crate::node::LEVEL_WITH_LIMITS;
use crate::panics::contained;
use crate::snapshot::SnapshotHeader;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// A call of the state machine panicked; `ranges` (slot, last index) were to be applied.
    #[cold]
    pub(in crate::core) fn on_panic(&mut self, panicked: Panicked, ranges: impl Iterator<Item = (u32, u64)>) {
        assert!(self.guard.catches_panics(), "the state machine failed: {}", panicked.message);
        for (slot, last) in ranges {
            self.guard.rebuild_until(slot, LogIndex(last));
        }
        match panicked.at {
            Some((slot, index)) => self.stop(slot, index, panicked.message),
            None => {
                tracing::error!(
                    core = self.id.0,
                    message = panicked.message,
                    "the state machine panicked; rebuilding its groups one entry at a time to find the cause"
                );
                self.guard.isolate_entries();
            }
        }
        self.replace_machine();
    }

    /// Stops a group before the entry at `index`.
    pub(in crate::core) fn stop(&mut self, slot: u32, index: LogIndex, message: String) {
        let group = self.parts.groups.id(slot);
        let failure = ApplyFailure { group, index, message };
        let remedy = match failure.disk_fault() {
            None => "a program that can apply the entry will resume the group",
            Some(_) => "the group resumes by itself once the store has recovered or was refilled",
        };
        tracing::error!(
            %group,
            %index,
            message = failure.message,
            "the state machine failed at this entry; this group stops here and the others continue. Its log is intact, and {remedy}"
        );
        self.guard.stop(&mut self.parts.groups, slot, failure);
        self.parts.requests.on_leadership_lost(
            &self.parts.groups,
            self.parts.now,
            slot,
            LogIndex(index.0 - 1),
            NodeId::NONE,
        );
        // These proposals will never be applied here, so their outcome stays unknown.
        self.parts.requests.abort_proposals_from(&mut self.parts.groups[slot], index);
        self.parts.requests.fail_all_reads(&mut self.parts.groups, slot);
        self.maybe_misplaced(slot);
    }

    /// Replaces the state machine with a new one.
    fn replace_machine(&mut self) {
        self.guard.note_panic();
        let Some(machine) = self.guard.new_machine(self.parts.groups.table()) else { return };
        let broken = std::mem::replace(&mut self.machine, machine);
        let views = self.abandon_all_states();
        // Free as much of its memory as possible.
        if contained(|| drop((views, broken))).is_err() {
            tracing::warn!(core = self.id.0, "the state machine panicked again while being dropped");
        }
        self.rebuild_states();
    }

    /// Loads this core's snapshots into a new state machine, and queues the later entries to be applied again.
    pub(in crate::core) fn rebuild_states(&mut self) {
        self.sessions.clear();
        self.drop_seeds();
        let loaded = self.load_own_snapshots();
        for (slot, loaded) in (0..).zip(loaded) {
            let (at, meta) = (slot as usize, loaded);
            let loaded = meta.as_ref().map_or(LogIndex(0), |meta| meta.index);
            if !mutant::MEMBERS_OF_LATER.on() {
                self.reset_applied_membership(slot, meta);
            }
            self.rely_on_snapshot_up_to(slot, loaded);
            let was = std::mem::replace(&mut self.parts.groups[slot].applied, loaded);
            if was > loaded {
                self.guard.rebuild_until(slot, was);
            }
            if self.raft[at].first_index() > loaded.next() {
                let message = "the preceding snapshot cannot be read: restart this node".to_owned();
                self.stop(slot, loaded.next(), message);
            }
            if self.raft[at].applicable() > loaded {
                self.parts.groups.queue_apply(slot);
            }
        }
        self.finish_rebuilds();
    }

    /// Resumes the snapshots of groups whose rebuild is complete.
    pub(super) fn finish_rebuilds(&mut self) {
        for slot in self.guard.take_rebuilt(&self.parts.groups, &self.raft) {
            self.resume_postponed_snapshot(slot);
        }
    }

    /// Whether this member has stopped, and some voter has not been offered leadership yet.
    pub(super) fn seeks_successor(&self, slot: u32) -> bool {
        self.parts.groups[slot].flags.has(SlotFlags::STOPPED)
            && self.raft[slot as usize].membership().members().any(|node| {
                let membership = self.raft[slot as usize].membership();
                node != self.parts.me && membership.is_voter(node) && self.guard.may_ask(slot, node)
            })
    }

    /// Lets a stopped group try its entry again, and tells the other members: a leader that is still stopped may have given up on this one.
    pub(in crate::core) fn lift_stop(&mut self, slot: u32) {
        self.guard.lift_stop(&mut self.parts.groups, slot);
        for at in (0..self.parts.peers.len()).filter(|_| self.level >= LEVEL_WITH_LIMITS) {
            let link = &self.parts.peers[at];
            if let Some(remote) = link.remote(slot).filter(|_| link.is_up() && link.has_room()) {
                let to = self.parts.address(slot, at, remote);
                self.parts.peers[at].frame().fetch(to, LogIndex(0), LogIndex(0));
            }
        }
    }

    pub(super) fn on_member_resumed(&mut self, link: usize, slot: u32) {
        self.guard.ask_again(slot, self.parts.peers[link].node());
        self.maybe_misplaced(slot);
    }

    /// A node has connected, and may run a different program now.
    pub(super) fn on_node_connected(&mut self, node: NodeId) {
        self.parts.balancer.on_node_connected(self.parts.now, node);
        for slot in self.guard.on_node_connected(node) {
            self.maybe_misplaced(slot);
        }
    }

    /// Why the group has stopped on this node, if its state machine failed at an entry.
    pub fn apply_failure(&self, slot: Slot) -> Option<&'static ApplyFailure> {
        self.guard.failure(slot.0)
    }

    /// Times that the state machine panicked at an entry and was replaced, since the core opened.
    pub fn panics(&self) -> u64 {
        self.guard.panics()
    }

    /// The error for requests to a stopped group.
    pub(in crate::core) fn stopped_error(&self, slot: u32) -> Option<Error> {
        self.guard.failure(slot).map(Error::ApplyFailed)
    }

    /// Loads each group's newest good snapshot that is not ahead of its applied index. Returns their metadata by slot.
    fn load_own_snapshots(&mut self) -> Vec<Option<SnapshotMeta>> {
        let Core { snapshots, machine, sessions, parts, .. } = self;
        // A received snapshot that is not installed yet is ahead of the applied index.
        let fits = |slot: u32, header: &SnapshotHeader| {
            header.life == parts.log.generation(slot).number() && header.index <= parts.groups[slot].applied
        };
        let loaded = snapshots.load_own(machine, sessions, (parts.groups.sorted(), &parts.settings), &fits);
        loaded.into_iter().map(|loaded| loaded.map(|(_, meta)| meta)).collect()
    }
}
