//! From the cut of a parent in memory to the first snapshot of its child.
//!
//! The part that was cut off, the *seed*, becomes the state in the child's slot. It is written from there like any snapshot, and the
//! child's log then begins after it. Until then the child's replica is empty: it votes, but neither campaigns nor serves reads. One
//! that is no longer empty, or is gone, ignores the seed.

use logdrive_shard::{GroupId, LogIndex, Membership, ReplicaNumber};
use logdrive_wal::Disk;

use crate::api::{BadSnapshot, StateMachine};
use crate::core::machine::panic_guard::Panicked;
use crate::core::machine::split::{Seed, SeedState, apply_split};
use crate::core::state::Core;
use crate::mutant;
use crate::panics::contained;
use crate::snapshot::SnapshotId;

/// How often a node tries to write a seed, each time after twice the pause. It goes on only while the split needs it.
const SEED_ATTEMPTS: u32 = 4;
/// The most election timeouts that a seed waits for the snapshot of its parent.
const PARENT_FIRST_ELECTIONS: u32 = 150;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Splits the state if the configuration entry that was just applied says so. Returns false if the state machine failed at that,
    /// and was replaced.
    #[cold]
    pub(in crate::core) fn maybe_split(&mut self, slot: u32, index: LogIndex, bytes: &[u8]) -> bool {
        let Ok(membership) = Membership::decode(bytes) else { return true };
        match contained(|| apply_split(&mut self.machine, &self.sessions, slot, index, &membership))
            .and_then(|split| split)
        {
            Ok(None) => {}
            Ok(Some(seed)) => self.add_seed(slot, seed),
            Err(message) => {
                self.on_panic(Panicked { at: Some((slot, index)), message }, std::iter::empty());
                return false;
            }
        }
        true
    }

    pub(in crate::core) fn add_seed(&mut self, parent: u32, mut seed: Seed) {
        self.owe_snapshot(parent, seed.index, seed.parent_bytes);
        if seed.membership.is_voter(self.parts.me) && !matches!(seed.state, SeedState::Unneeded) {
            seed.yields_until = self.after_elections(PARENT_FIRST_ELECTIONS);
            self.dynamic.seeds.entry((self.parts.groups.id(parent), seed.index)).or_insert(seed);
        }
        self.poll_dynamic_soon();
    }

    /// The states are being rebuilt. Parents whose children may need their seeds cut again.
    pub(in crate::core) fn drop_seeds(&mut self) {
        self.dynamic.seeds.clear();
    }

    pub(super) fn poll_seeds(&mut self) {
        let mut seeds = std::mem::take(&mut self.dynamic.seeds);
        seeds.retain(|&(parent, _), seed| self.advance_seed(parent, seed));
        self.dynamic.seeds = seeds;
    }

    /// Returns whether the seed is still needed.
    fn advance_seed(&mut self, parent: GroupId, seed: &mut Seed) -> bool {
        let Some(slot) = self.child_for(parent, seed) else {
            seed.written.into_iter().for_each(|file| self.discard_seed_file(file));
            return false;
        };
        if let Some(file) = seed.written {
            return !self.adopt_seed(slot, seed, file);
        }
        if self.is_writing_seed(slot) {
            return true;
        }
        // Once the split has ended, the child's leader can send a snapshot instead.
        let parent = self.parts.groups.slot_of(parent);
        let has_ended =
            parent.is_none_or(|slot| self.raft[slot as usize].committed_membership().0 > seed.index);
        if has_ended && seed.attempts == SEED_ATTEMPTS {
            self.machine.forget(slot);
            return false;
        }
        let yields = has_ended && parent.is_some_and(|parent| self.must_yield(parent, seed));
        if seed.retry_at <= self.parts.now
            && !yields
            && !self.has_outgrown_seed(slot, seed.index)
            && self.prepare_for_seed(slot)
            && self.may_begin_seeding(slot)
        {
            let placed = self.place_seed(slot, seed);
            if let (Some(parent), Ok(())) = (parent, &placed) {
                self.lower_debt(parent, seed.index, self.machine.state_bytes(slot));
            }
            self.begin_seeding(slot, seed, placed);
            seed.retry_at = self.after_elections(1 << seed.attempts);
            seed.attempts = SEED_ATTEMPTS.min(seed.attempts + 1);
        }
        true
    }

    /// A node that catches up may apply more splits at once than it could restart with. Their parents then take their snapshots first.
    fn must_yield(&self, parent: u32, seed: &Seed) -> bool {
        self.parts.now < seed.yields_until
            && !self.snapshots.has_failed(parent)
            && self.is_overdrawn_by(parent, seed.index)
    }

    /// The slot of the child, if it still needs the seed.
    fn child_for(&mut self, parent: GroupId, seed: &Seed) -> Option<u32> {
        let SeedState::Placed { child, life } = seed.state else {
            return self.empty_child(parent, seed.index, &seed.membership);
        };
        self.parts.groups.slot_of(child).filter(|&slot| {
            self.parts.log.generation(slot).life == life
                && self.raft[slot as usize].last_index() == LogIndex(0)
        })
    }

    /// Makes the seed the state in the child's slot.
    fn place_seed(&mut self, slot: u32, seed: &mut Seed) -> Result<(), BadSnapshot> {
        let placed = SeedState::Placed {
            child: self.parts.groups.id(slot),
            life: self.parts.log.generation(slot).life,
        };
        if let SeedState::Bytes(bytes) = &seed.state {
            let mut loading = self.machine.begin_load(slot);
            let mut parts = bytes.chunks(self.parts.settings.snapshots.slice_bytes.max(1) as usize);
            parts.try_for_each(|part| self.machine.load_part(&mut loading, part))?;
            self.machine.finish_load(slot, loading)?;
        }
        if let SeedState::Built(loading) = std::mem::replace(&mut seed.state, placed) {
            let loading = loading.downcast().expect("a seed returns to the type of machine that made it");
            self.machine.finish_load(slot, *loading).expect("`split_in_memory` returns a complete state");
        }
        Ok(())
    }

    /// The file of a child's seed is durable.
    pub(in crate::core) fn on_seed_durable(&mut self, slot: u32, file: SnapshotId) {
        let child = self.parts.groups.id(slot);
        let mut seeds = std::mem::take(&mut self.dynamic.seeds);
        let found = seeds.iter_mut().find(|(_, seed)| seed.is_placed_in(child));
        match found.map(|(key, seed)| (*key, seed)) {
            Some((key, seed)) => {
                seed.written = Some(file);
                if !self.advance_seed(key.0, seed) {
                    seeds.remove(&key);
                }
            }
            None => self.discard_seed_file(file),
        }
        self.dynamic.seeds = seeds;
    }

    /// Whether a seed is being written or waits for the log, so that the group needs no snapshot from its leader.
    pub(in crate::core) fn is_seeding(&self, slot: u32) -> bool {
        let child = self.parts.groups.id(slot);
        self.is_writing_seed(slot)
            || self.dynamic.seeds.values().any(|seed| seed.written.is_some() && seed.is_placed_in(child))
    }

    /// Whether a child that lost its state had entries after its seed.
    pub(in crate::core) fn has_outgrown_seed(&self, slot: u32, seed: LogIndex) -> bool {
        self.dynamic.untouched.get(&slot).is_some_and(|untouched| untouched.last > seed)
    }

    /// Readies an empty child's log for its seed. Returns false if that has to wait.
    pub(in crate::core) fn prepare_for_seed(&mut self, slot: u32) -> bool {
        // Recovery cannot use a snapshot without the state record that names the group's origin.
        !self.dynamic.binding.contains_key(&slot) && self.give_up_untouched_log(slot)
    }

    /// The slot of the child, if its replica on this node still needs the seed.
    pub(in crate::core) fn empty_child(
        &mut self,
        parent: GroupId,
        index: LogIndex,
        split: &Membership,
    ) -> Option<u32> {
        let (child, origin) = self.child_of(self.parts.groups.slot_of(parent)?, index, split)?;
        let slot = self.slot_for(child, &origin, true)?;
        let raft = &self.raft[slot as usize];
        let is_first = raft.number() == ReplicaNumber::FIRST || mutant::SPLIT_OVERWRITES_CHILD.on();
        (is_first && raft.last_index() == LogIndex(0)).then_some(slot)
    }
}
