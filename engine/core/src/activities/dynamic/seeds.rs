//! From the cut of a parent in memory to the first snapshot of its child.
//!
//! The part that was cut off, the *seed*, becomes the state in the child's slot. It is written from there like any snapshot, and the
//! child's log then begins after it. Until then the child's replica is empty: it votes, but neither campaigns nor serves reads. One
//! that is no longer empty, or is gone, ignores the seed.

use logdrive_shard::{Config as ShardConfig, Group, GroupId, LogIndex, Membership, Moment, ReplicaNumber};

use super::claims::{is_overdrawn_by, lower_debt, owe_snapshot};
use super::damage::give_up_untouched_log;
use super::identity::child_of;
use super::schedule::{after_elections, has_outgrown_seed, poll_again, poll_dynamic_soon};
use super::slots::slot_for;
use super::terms::inherit_term;
use crate::activities::apply::panics::on_panic;
use crate::activities::snapshots::queries::is_writing_seed;
use crate::activities::snapshots::seed::{adopt_seed, begin_seeding, discard_seed_file, may_begin_seeding};
use crate::api::{BadSnapshot, CoreSettings, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::host::Host;
use crate::mutant;
use crate::owners::dynamic::Dynamic;
use crate::owners::groups::Groups;
use crate::owners::leadership::problems::StateProblems;
use crate::owners::log::Log;
use crate::owners::machine::merge::apply_merge;
use crate::owners::machine::panic_guard::Panicked;
use crate::owners::machine::split::{Seed, SeedState, apply_split};
use crate::owners::snapshots::Snapshots;
use crate::panics::contained;
use crate::parts::Parts;
use crate::snapshot::SnapshotId;
use crate::states::States;

/// How often a node tries to write a seed, each time after twice the pause. It goes on only while the split needs it.
const SEED_ATTEMPTS: u32 = 4;
/// The most election timeouts that a seed waits for the snapshot of its parent.
const PARENT_FIRST_ELECTIONS: u32 = 150;

/// Splits or merges the state if the configuration entry that was just applied says so. Returns false if the state machine failed at that,
/// and was replaced.
#[cold]
pub(crate) fn maybe_reshape(
    host: &mut Host,
    states: &mut States,
    slot: u32,
    index: LogIndex,
    bytes: &[u8],
) -> bool {
    let Ok(membership) = Membership::decode(bytes) else { return true };
    let reshape = || {
        apply_merge(&mut states.machine, &mut states.sessions, slot, index, &membership)?;
        apply_split(&mut states.machine, &states.sessions, slot, index, &membership)
    };
    match contained(reshape).and_then(|split| split) {
        Ok(None) => {}
        Ok(Some(seed)) => add_seed(&host.parts, &host.config, &mut host.dynamic, slot, seed),
        Err(message) => {
            on_panic(host, states, Panicked { at: Some((slot, index)), message }, std::iter::empty());
            return false;
        }
    }
    true
}

pub(crate) fn add_seed(
    parts: &Parts,
    config: &ShardConfig,
    dynamic: &mut Dynamic,
    parent: u32,
    mut seed: Seed,
) {
    owe_snapshot(
        dynamic,
        &parts.groups,
        &parts.settings,
        parts.core_id,
        parent,
        seed.index,
        seed.parent_bytes,
    );
    if seed.membership.is_voter(parts.me) && !matches!(seed.state, SeedState::Unneeded) {
        seed.yields_until = after_elections(config, parts.now, PARENT_FIRST_ELECTIONS);
        seed.awaits_end_until = after_elections(config, parts.now, 1);
        dynamic.seeds.entry((parts.groups.id(parent), seed.index)).or_insert(seed);
    }
    poll_dynamic_soon(dynamic, parts.now);
}

pub(super) fn poll_seeds(host: &mut Host, states: &mut States) {
    let mut seeds = std::mem::take(&mut host.dynamic.seeds);
    seeds.retain(|&(parent, _), seed| advance_seed(host, states, parent, seed));
    assert!(host.dynamic.seeds.is_empty(), "seeds were cut during a poll: {}", host.dynamic.seeds.len());
    host.dynamic.seeds = seeds;
}

/// Returns whether the seed is still needed.
fn advance_seed(host: &mut Host, states: &mut States, parent: GroupId, seed: &mut Seed) -> bool {
    let Some(slot) = child_for(host, states, parent, seed) else {
        seed.written.into_iter().for_each(|file| discard_seed_file(&mut states.snapshots, file));
        return false;
    };
    if let Some(file) = seed.written {
        return !adopt_seed(host, states, slot, seed, file);
    }
    if is_writing_seed(&host.rafts, &states.snapshots, slot) {
        return true;
    }
    // Once the split has ended, the child's leader can send a snapshot instead.
    let parent = host.parts.groups.slot_of(parent);
    let has_ended = parent
        .map(|slot| &host.rafts[slot as usize])
        .is_none_or(|raft| raft.committed_membership().0 > seed.index && !raft.is_being_refounded());
    if has_ended && seed.attempts == SEED_ATTEMPTS {
        states.machine.forget(slot);
        return false;
    }
    let yields = (has_ended || host.parts.now < seed.awaits_end_until)
        && parent.is_some_and(|parent| {
            must_yield(&host.dynamic, &host.parts.problems, host.parts.now, parent, seed)
        });
    if seed.retry_at <= host.parts.now
        && !yields
        && !has_outgrown_seed(&host.dynamic, slot, seed.index)
        && prepare_for_seed(host, slot, parent, seed.index)
        && may_begin_seeding(&host.rafts, &host.parts.settings, &states.snapshots, slot)
    {
        let placed = place_seed(
            &host.parts.groups,
            &host.parts.log,
            &host.parts.settings,
            &mut states.machine,
            slot,
            seed,
        );
        if let (Some(parent), Ok(())) = (parent, &placed) {
            lower_debt(
                &mut host.dynamic,
                host.parts.core_id,
                parent,
                seed.index,
                states.machine.state_bytes(slot),
            );
        }
        begin_seeding(
            &mut host.parts,
            &host.rafts,
            &mut states.machine,
            &mut states.snapshots,
            slot,
            seed,
            placed,
        );
        seed.retry_at = after_elections(&host.config, host.parts.now, 1 << seed.attempts);
        seed.attempts = SEED_ATTEMPTS.min(seed.attempts + 1);
    }
    true
}

/// A node that catches up may apply more splits at once than it could restart with. Their parents then take their snapshots first.
fn must_yield(dynamic: &Dynamic, problems: &StateProblems, now: Moment, parent: u32, seed: &Seed) -> bool {
    now < seed.yields_until
        && !problems.has_snapshot_failed(parent)
        && is_overdrawn_by(dynamic, parent, seed.index)
}

/// The slot of the child, if it still needs the seed.
fn child_for(host: &mut Host, states: &mut States, parent: GroupId, seed: &Seed) -> Option<u32> {
    let SeedState::Placed { child, life } = seed.state else {
        return empty_child(host, states, parent, seed.index, &seed.membership);
    };
    host.parts.groups.slot_of(child).filter(|&slot| {
        host.parts.log.generation(slot).life == life && host.rafts[slot as usize].last_index() == LogIndex(0)
    })
}

/// Makes the seed the state in the child's slot.
fn place_seed(
    groups: &Groups,
    log: &Log,
    settings: &CoreSettings,
    machine: &mut ErasedMachine,
    slot: u32,
    seed: &mut Seed,
) -> Result<(), BadSnapshot> {
    let placed = SeedState::Placed { child: groups.id(slot), life: log.generation(slot).life };
    if let SeedState::Bytes(bytes) = &seed.state {
        let mut loading = machine.begin_load(slot);
        let mut chunks = bytes.chunks(settings.snapshots.slice_bytes.max(1) as usize);
        chunks.try_for_each(|part| machine.load_part(&mut loading, part))?;
        machine.finish_load(slot, loading)?;
    }
    if let SeedState::Built(loading) = std::mem::replace(&mut seed.state, placed) {
        let loading = loading.downcast().expect("a seed returns to the type of machine that made it");
        machine.finish_load(slot, *loading).expect("`split_in_memory` returns a complete state");
    }
    Ok(())
}

/// The file of a child's seed is durable.
pub(crate) fn on_seed_durable(host: &mut Host, states: &mut States, slot: u32, file: SnapshotId) {
    let child = host.parts.groups.id(slot);
    let mut seeds = std::mem::take(&mut host.dynamic.seeds);
    let found = seeds.iter_mut().find(|(_, seed)| seed.is_placed_in(child));
    match found.map(|(key, seed)| (*key, seed)) {
        Some((key, seed)) => {
            seed.written = Some(file);
            if !advance_seed(host, states, key.0, seed) {
                seeds.remove(&key);
            }
        }
        None => discard_seed_file(&mut states.snapshots, file),
    }
    host.dynamic.seeds = seeds;
}

/// Whether a seed is being written or waits for the log, so that the group needs no snapshot from its leader.
pub(crate) fn is_seeding(
    rafts: &[Group],
    dynamic: &Dynamic,
    groups: &Groups,
    snapshots: &Snapshots,
    slot: u32,
) -> bool {
    let child = groups.id(slot);
    is_writing_seed(rafts, snapshots, slot)
        || dynamic.seeds.values().any(|seed| seed.written.is_some() && seed.is_placed_in(child))
}

/// Readies an empty child's log for its seed. Returns false if that has to wait.
pub(crate) fn prepare_for_seed(host: &mut Host, slot: u32, parent: Option<u32>, cut: LogIndex) -> bool {
    // Recovery cannot use a snapshot without the state record that names the group's origin.
    if !host.dynamic.binding.contains_key(&slot) {
        if !give_up_untouched_log(&mut host.parts, &host.rafts, &mut host.dynamic, slot) {
            return false;
        }
        inherit_term(host, slot, parent, cut);
    }
    let Some(&ticket) = host.dynamic.binding.get(&slot) else { return true };
    if ticket.is_some() {
        poll_again(&mut host.dynamic, host.parts.now);
    }
    false
}

/// The slot of the child, if its replica on this node still needs the seed.
pub(crate) fn empty_child(
    host: &mut Host,
    states: &mut States,
    parent: GroupId,
    index: LogIndex,
    split: &Membership,
) -> Option<u32> {
    let (child, origin) = child_of(&host.parts.groups, host.parts.groups.slot_of(parent)?, index, split)?;
    let slot = slot_for(host, states, child, &origin, true)?;
    let raft = &host.rafts[slot as usize];
    let is_first = raft.number() == ReplicaNumber::FIRST || mutant::SPLIT_OVERWRITES_CHILD.on();
    (is_first && raft.last_index() == LogIndex(0)).then_some(slot)
}
