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

use logdrive_shard::{Group, LogIndex, SnapshotMeta};

use super::stops::stop_group;
use crate::activities::dynamic::schedule::drop_seeds;
use crate::activities::snapshots::cancel::reset_applied_membership;
use crate::activities::snapshots::lifecycle::abandon_all_states;
use crate::activities::snapshots::queue::{rely_on_snapshot_up_to, resume_postponed_snapshot};
use crate::base::erased_machine::ErasedMachine;
use crate::host::Host;
use crate::mutant;
use crate::owners::dynamic::Dynamic;
use crate::owners::groups::Groups;
use crate::owners::machine::panic_guard::{PanicGuard, Panicked};
use crate::owners::machine::sessions::Sessions;
use crate::owners::machine::stops::Stops;
use crate::owners::snapshots::Snapshots;
use crate::panics::contained;
use crate::parts::Parts;
use crate::snapshot::SnapshotHeader;
use crate::states::States;

/// A call of the state machine panicked; `ranges` (slot, last index) were to be applied.
#[cold]
pub(crate) fn on_panic(
    host: &mut Host,
    states: &mut States,
    panicked: Panicked,
    ranges: impl Iterator<Item = (u32, u64)>,
) {
    assert!(states.guard.catches_panics(), "the state machine failed: {}", panicked.message);
    for (slot, last) in ranges {
        states.guard.rebuild_until(slot, LogIndex(last));
    }
    match panicked.at {
        Some((slot, index)) => stop_group(&mut host.parts, &host.rafts, slot, index, panicked.message),
        None => {
            tracing::error!(
                core = host.parts.core_id.0,
                message = panicked.message,
                "the state machine panicked; rebuilding its groups one entry at a time to find the cause"
            );
            states.guard.isolate_entries();
        }
    }
    replace_machine(host, states);
}

/// Replaces the state machine with a new one.
fn replace_machine(host: &mut Host, states: &mut States) {
    states.guard.note_panic();
    let Some(machine) = states.guard.new_machine(host.parts.groups.table()) else { return };
    let broken = std::mem::replace(&mut states.machine, machine);
    let views = abandon_all_states(host, &mut states.snapshots);
    // Free as much of its memory as possible.
    if contained(|| drop((views, broken))).is_err() {
        tracing::warn!(core = host.parts.core_id.0, "the state machine panicked again while being dropped");
    }
    rebuild_states(&mut host.parts, &host.rafts, &mut host.dynamic, states);
}

/// Loads this core's snapshots into a new state machine, and queues the later entries to be applied again.
pub(crate) fn rebuild_states(parts: &mut Parts, rafts: &[Group], dynamic: &mut Dynamic, states: &mut States) {
    states.sessions.clear();
    drop_seeds(dynamic);
    let loaded = load_own_snapshots(parts, &mut states.machine, &mut states.sessions, &mut states.snapshots);
    for (slot, loaded) in (0..).zip(loaded) {
        let (at, meta) = (slot as usize, loaded);
        let loaded = meta.as_ref().map_or(LogIndex(0), |meta| meta.index);
        if !mutant::MEMBERS_OF_LATER.on() {
            reset_applied_membership(&mut states.snapshots, slot, meta);
        }
        rely_on_snapshot_up_to(&states.backend, &mut states.snapshots, slot, loaded);
        let was = std::mem::replace(&mut parts.groups[slot].applied, loaded);
        if was > loaded {
            states.guard.rebuild_until(slot, was);
        }
        if rafts[at].first_index() > loaded.next() {
            let message = "the preceding snapshot cannot be read: restart this node".to_owned();
            stop_group(parts, rafts, slot, loaded.next(), message);
        }
        if rafts[at].applicable() > loaded {
            parts.groups.queue_apply(slot);
        }
    }
    finish_rebuilds(rafts, &parts.groups, &parts.stops, &mut states.guard, &mut states.snapshots);
}

/// Resumes the snapshots of groups whose rebuild is complete.
pub(super) fn finish_rebuilds(
    rafts: &[Group],
    groups: &Groups,
    stops: &Stops,
    guard: &mut PanicGuard,
    snapshots: &mut Snapshots,
) {
    for slot in guard.take_rebuilt(stops, groups, rafts) {
        resume_postponed_snapshot(groups, snapshots, slot);
    }
}

/// Loads each group's newest good snapshot that is not ahead of its applied index. Returns their metadata by slot.
fn load_own_snapshots(
    parts: &Parts,
    machine: &mut ErasedMachine,
    sessions: &mut Sessions,
    snapshots: &mut Snapshots,
) -> Vec<Option<SnapshotMeta>> {
    // A received snapshot that is not installed yet is ahead of the applied index.
    let fits = |slot: u32, header: &SnapshotHeader| {
        header.life == parts.log.generation(slot).number() && header.index <= parts.groups[slot].applied
    };
    let loaded = snapshots.load_own(machine, sessions, (parts.groups.sorted(), &parts.settings), &fits);
    loaded.into_iter().map(|loaded| loaded.map(|(_, meta)| meta)).collect()
}
