//! From the cut of a parent in memory to the first snapshot of its child.
//!
//! The part that was cut off, the *seed*, becomes the state in the child's slot. It is written from there like any snapshot, and the
//! child's log then begins after it. Until then the child's replica is empty: it votes, but neither campaigns nor serves reads. One
//! that is no longer empty, or is gone, ignores the seed. One that has lost its snapshot gets the seed again, and keeps its log.

use logdrive_shard::{Group, GroupId, LogIndex, Membership, ReplicaNumber};

use super::handler::SplitHandler;
use crate::activities::install::seed::{base_of, discard_seed_file, may_begin_seeding, sessions_of};
use crate::activities::lifecycle::damage::give_up_untouched_log;
use crate::activities::lifecycle::proof::is_remnant;
use crate::activities::snapshots::claims::{is_overdrawn_by, lower_debt, owe_snapshot};
use crate::activities::snapshots::queries::{goes_on_elsewhere, is_writing_seed, must_await_child};
use crate::activities::snapshots::queue::resume_snapshot_after_split;
use crate::api::{BadSnapshot, StateMachine};
use crate::consensus::identity::child_of;
use crate::consensus::schedule::{after_elections, has_outgrown_seed, poll_again, poll_dynamic_soon};
use crate::consensus::terms::inherit_term;
use crate::mutant;
use crate::owners::machine::merge::apply_merge;
use crate::owners::machine::panic_guard::Panicked;
use crate::owners::machine::split::{Seed, SeedState, apply_split};
use crate::owners::snapshots::Snapshots;
use crate::panics::contained;
use crate::parts::Parts;
use crate::snapshot::SnapshotId;

/// How often a node tries to write a seed, each time after twice the pause. It goes on only while the split
/// needs it, or the child's other members are out of reach.
const SEED_ATTEMPTS: u32 = 4;
/// The most election timeouts that a seed waits for the snapshot of its parent.
const PARENT_FIRST_ELECTIONS: u32 = 150;

impl SplitHandler<'_> {
    /// Splits or merges the state if the configuration entry that was just applied says so. Returns false if the state machine failed at that,
    /// and was replaced.
    #[cold]
    pub(crate) fn maybe_reshape(&mut self, slot: u32, index: LogIndex, bytes: &[u8]) -> bool {
        let Ok(membership) = Membership::decode(bytes) else { return true };
        let reshape = || {
            apply_merge(self.machine, self.sessions, slot, index, &membership)?;
            apply_split(self.machine, self.sessions, slot, index, &membership)
        };
        match contained(reshape).and_then(|split| split) {
            Ok(None) => {}
            Ok(Some(seed)) => add_seed(self.parts, slot, seed),
            Err(message) => {
                self.install_handler()
                    .on_panic(Panicked { at: Some((slot, index)), message }, std::iter::empty());
                return false;
            }
        }
        true
    }

    pub(crate) fn poll_seeds(&mut self) {
        let mut seeds = std::mem::take(&mut self.parts.dynamic.seeds);
        let parents = Vec::from_iter(seeds.keys().map(|(parent, _)| *parent));
        seeds.retain(|&(parent, _), seed| self.advance_seed(parent, seed));
        assert!(
            self.parts.dynamic.seeds.is_empty(),
            "seeds were cut during a poll: {}",
            self.parts.dynamic.seeds.len()
        );
        self.parts.dynamic.seeds = seeds;
        parents.into_iter().for_each(|parent| self.maybe_resume_snapshot(parent));
    }

    fn maybe_resume_snapshot(&mut self, parent: GroupId) {
        if let Some(slot) = self.parts.groups.slot_of(parent)
            && !must_await_child(self.parts, self.rafts, self.machine, self.snapshots, slot)
        {
            resume_snapshot_after_split(self.snapshots, slot);
        }
    }

    /// Returns whether the seed is still needed.
    fn advance_seed(&mut self, parent: GroupId, seed: &mut Seed) -> bool {
        let Some(slot) = self.child_for(parent, seed) else {
            seed.written.into_iter().for_each(|file| discard_seed_file(self.snapshots, file));
            return false;
        };
        if let Some(file) = seed.written {
            return !(self.rejoin_log(slot, seed, file)
                || self.install_handler().adopt_seed(slot, seed, file));
        }
        if is_writing_seed(self.rafts, self.snapshots, slot) {
            return true;
        }
        // Once the split has ended, the child's leader can send a snapshot instead.
        let parent = self.parts.groups.slot_of(parent);
        let has_ended = parent
            .map(|slot| &self.rafts[slot as usize])
            .is_none_or(|raft| raft.committed_membership().0 > seed.index && !raft.is_being_refounded());
        let has_log = has_outgrown_seed(&self.parts.dynamic, slot, seed.index);
        let is_hopeless = seed.attempts == SEED_ATTEMPTS
            || (has_log && self.parts.retirements.reported_removal(slot).is_some());
        if has_ended && is_hopeless && goes_on_elsewhere(self.parts, self.rafts, slot) {
            self.machine.forget(slot);
            return false;
        }
        let yields = (has_ended || self.parts.now < seed.awaits_end_until)
            && parent.is_some_and(|parent| self.must_yield(parent, seed));
        if seed.retry_at <= self.parts.now
            && !yields
            && (has_log || self.prepare_for_seed(slot, parent, seed.index))
            && may_begin_seeding(self.rafts, &self.parts.settings, self.snapshots, slot)
        {
            let placed = self.place_seed(slot, seed);
            if let (Some(parent), Ok(())) = (parent, &placed) {
                lower_debt(
                    &mut self.parts.dynamic,
                    self.parts.core_id,
                    parent,
                    seed.index,
                    self.machine.state_bytes(slot),
                );
            }
            self.install_handler().begin_seeding(slot, seed, placed);
            seed.retry_at = after_elections(&self.parts.config, self.parts.now, 1 << seed.attempts);
            seed.attempts = SEED_ATTEMPTS.min(seed.attempts + 1);
        }
        true
    }

    /// Lets a child that has lost its snapshot go on with the log that it has kept. Returns false if it has none.
    fn rejoin_log(&mut self, slot: u32, seed: &Seed, file: SnapshotId) -> bool {
        self.snapshots.store.header(file).is_some()
            && self.lifecycle_handler().rejoin_log(slot, &base_of(seed), || sessions_of(seed))
    }

    /// A node that catches up may apply more splits at once than it could restart with. Their parents then take their snapshots first.
    fn must_yield(&self, parent: u32, seed: &Seed) -> bool {
        self.parts.now < seed.yields_until
            && !self.parts.problems.has_snapshot_failed(parent)
            && is_overdrawn_by(&self.parts.dynamic, parent, seed.index)
    }

    /// The slot of the child, if it still needs the seed.
    fn child_for(&mut self, parent: GroupId, seed: &Seed) -> Option<u32> {
        let SeedState::Placed { life } = seed.state else {
            return self.empty_child(parent, seed.index, &seed.membership);
        };
        self.parts.groups.slot_of(seed.child).filter(|&slot| {
            self.parts.log.generation(slot).life == life
                && self.rafts[slot as usize].last_index() == LogIndex(0)
        })
    }

    /// Makes the seed the state in the child's slot.
    fn place_seed(&mut self, slot: u32, seed: &mut Seed) -> Result<(), BadSnapshot> {
        let placed = SeedState::Placed { life: self.parts.log.generation(slot).life };
        if let SeedState::Bytes(bytes) = &seed.state {
            let mut loading = self.machine.begin_load(slot);
            let mut chunks = bytes.chunks(self.parts.settings.snapshots.slice_bytes.max(1) as usize);
            chunks.try_for_each(|part| self.machine.load_part(&mut loading, part))?;
            self.machine.finish_load(slot, loading)?;
        }
        if let SeedState::Built(loading) = std::mem::replace(&mut seed.state, placed) {
            let loading = loading.downcast().expect("a seed returns to the type of machine that made it");
            self.machine.finish_load(slot, *loading).expect("`split_in_memory` returns a complete state");
        }
        Ok(())
    }

    /// The file of a child's seed is durable.
    pub(crate) fn on_seed_durable(&mut self, slot: u32, file: SnapshotId) {
        let child = self.parts.groups.id(slot);
        let found = self.parts.dynamic.seeds.extract_if(.., |_, seed| seed.is_placed_in(child)).next();
        let Some((key, mut seed)) = found else { return discard_seed_file(self.snapshots, file) };
        seed.written = Some(file);
        if self.advance_seed(key.0, &mut seed) {
            self.parts.dynamic.seeds.insert(key, seed);
        }
        self.maybe_resume_snapshot(key.0);
    }

    /// Readies an empty child's log for its seed. Returns false if that has to wait.
    pub(super) fn prepare_for_seed(&mut self, slot: u32, parent: Option<u32>, cut: LogIndex) -> bool {
        // Recovery cannot use a snapshot without the state record that names the group's origin.
        if !self.parts.dynamic.binding.contains_key(&slot) {
            if !give_up_untouched_log(self.parts, self.rafts, slot) {
                return false;
            }
            inherit_term(self.parts, self.rafts, slot, parent, cut);
        }
        let Some(&ticket) = self.parts.dynamic.binding.get(&slot) else { return true };
        if ticket.is_some() {
            poll_again(&mut self.parts.dynamic, self.parts.now);
        }
        false
    }

    /// The slot of the child, if its replica on this node still needs the seed.
    pub(super) fn empty_child(
        &mut self,
        parent: GroupId,
        index: LogIndex,
        split: &Membership,
    ) -> Option<u32> {
        let (child, origin) = child_of(&self.parts.groups, self.parts.groups.slot_of(parent)?, index, split)?;
        let slot = self.lifecycle_handler().slot_for(child, &origin, true)?;
        let raft = &self.rafts[slot as usize];
        let is_first = raft.number() == ReplicaNumber::FIRST
            || is_remnant(self.parts, slot)
            || mutant::SPLIT_OVERWRITES_CHILD.on();
        (is_first && raft.last_index() == LogIndex(0)).then_some(slot)
    }
}

pub(crate) fn add_seed(parts: &mut Parts, parent: u32, mut seed: Seed) {
    owe_snapshot(parts, parts.core_id, parent, seed.index, seed.parent_bytes);
    if seed.membership.shares_child_with(parts.me) && !matches!(seed.state, SeedState::Unneeded) {
        seed.yields_until = after_elections(&parts.config, parts.now, PARENT_FIRST_ELECTIONS);
        seed.awaits_end_until = after_elections(&parts.config, parts.now, 1);
        parts.dynamic.seeds.entry((parts.groups.id(parent), seed.index)).or_insert(seed);
    }
    poll_dynamic_soon(&mut parts.dynamic, parts.now);
}

/// Whether a seed is being written or waits for the log, so that the group needs no snapshot from its leader.
pub(crate) fn is_seeding(parts: &Parts, rafts: &[Group], snapshots: &Snapshots, slot: u32) -> bool {
    let child = parts.groups.id(slot);
    is_writing_seed(rafts, snapshots, slot)
        || parts.dynamic.seeds.values().any(|seed| seed.written.is_some() && seed.is_placed_in(child))
}
