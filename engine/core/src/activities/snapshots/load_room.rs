//! Installing a snapshot on a node that is short of room.
//!
//! A new state is normally built beside the old one. If both do not fit, the old one goes first: a full node that refused the snapshot
//! would never learn of the deletes that empty it. The core does nothing else until the new state is complete, so that nothing sees the
//! group without one. If the new state does not fit even alone, the snapshot is refused.

use logdrive_shard::{Membership, SnapshotMeta};

use super::compaction::COMPACTION_RETRY;
use super::install::{can_move_log, fail_install, finish_install, load_next, reject_install, would_install};
use super::lifecycle::abandon_all_states;
use super::queries::is_getting_snapshot;
use crate::activities::apply::panics::rebuild_states;
use crate::activities::dynamic::claims::room_to_load;
use crate::api::{StateMachine, is_system_group};
use crate::base::erased_machine::ErasedMachine;
use crate::host::Host;
use crate::owners::apply::Backend;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::jobs::{Install, Origin, SliceProgress};
use crate::snapshot::{ReadId, SnapshotHeader, StoreEvent};
use crate::states::States;

/// The most calls of [`StateMachine::tidy`] that free an old state.
const TIDY_CALLS_MAX: usize = 1 << 20;
/// The most bytes in one call of [`StateMachine::load_part`].
const PART_BYTES: usize = 1 << 20;
/// How much the memory in use varies by itself, in thousandths of the limit.
const NOISE_PERMILLE: u32 = 10;
const REMEDY: &str = "delete data, move groups away, or give the node more";

/// Whether an offered snapshot must be refused, because its state would not fit even in place of the present one.
pub(super) fn refuses_for_room(
    host: &mut Host,
    machine: &ErasedMachine,
    backend: &Backend,
    snapshots: &Snapshots,
    slot: u32,
    header: &SnapshotHeader,
) -> bool {
    let free = room_to_load(&host.dynamic).saturating_add(machine.state_bytes(slot));
    if header.content_bytes <= free
        || backend.has_reserve_for(header.content_bytes)
        || is_system_group(header.group)
        || header.index <= host.parts.groups[slot].applied
        || is_getting_snapshot(&host.config, &host.parts.peers, snapshots, host.parts.now, slot)
    {
        return false;
    }
    let why = describe_lack(backend, header.content_bytes, free);
    if host.parts.problems.set_snapshot_failure(slot, Some(why.as_str().into())).is_none() {
        tracing::warn!(group = %header.group, why, "refusing the leader's snapshot; the group lags on this node");
    }
    true
}

fn describe_lack(backend: &Backend, needed: u64, free: u64) -> String {
    let kind = backend.medium_name();
    format!(
        "the leader's snapshot needs at least {needed} bytes of {kind}, and this node has {free}: {REMEDY}"
    )
}

/// Checks that the rest of a state fits beside the old one. If not, deals with the installation and returns false.
fn may_load_beside(host: &mut Host, states: &mut States, at: usize) -> bool {
    let Install { header, origin, loaded_bytes, .. } = &states.snapshots.installs[at];
    if states.backend.loads_by_jobs() || is_system_group(header.group) {
        return true;
    }
    let rest = header.content_bytes.saturating_sub(header.sessions_bytes).saturating_sub(*loaded_bytes);
    let room = room_to_load(&host.dynamic);
    if rest <= room {
        return true;
    }
    let free = room.saturating_add(states.machine.state_bytes(origin.slot));
    if rest <= free {
        install_in_place(host, states, at);
    } else {
        reject_install(
            &mut host.parts,
            &mut states.snapshots,
            at,
            &describe_lack(&states.backend, rest, free),
        );
    }
    false
}

fn install_in_place(host: &mut Host, states: &mut States, at: usize) {
    let Install { header, origin: Origin { slot, from, leader_term, .. }, read, .. } =
        &states.snapshots.installs[at];
    let (slot, read, index) = (*slot, *read, header.index);
    let is_wanted = index > host.parts.groups[slot].applied
        && Membership::decode(&header.membership).is_ok_and(|membership| {
            let membership_index = header.membership_index;
            let meta = SnapshotMeta { index, term: header.term, membership, membership_index };
            would_install(host, slot, *from, *leader_term, &meta)
        });
    if !can_move_log(&host.parts.groups, &mut host.parts.log, slot) {
        states.snapshots.installs[at].not_before = host.parts.now.after(COMPACTION_RETRY);
        return;
    }
    if !is_wanted {
        states.snapshots.store.end_read(read);
        return finish_install(host, states, at);
    }
    tracing::warn!(
        group = %host.parts.groups.id(slot),
        "no memory to load the leader's snapshot beside the group's state; pausing this core to load it in its place"
    );
    let overdraft_permille = states.machine.memory_overdraft_permille();
    free_states(&mut states.machine, [slot]);
    load_to_end(host, states, read, overdraft_permille);
    if host.parts.groups[slot].applied != index {
        // The group's own snapshot and log are untouched.
        abandon_all_states(host, &mut states.snapshots)
            .into_iter()
            .for_each(|view| states.machine.release(view));
        let table = host.parts.groups.table();
        free_states(
            &mut states.machine,
            (0..host.rafts.len() as u32).filter(|slot| !table.is_free(*slot)).collect::<Vec<_>>(),
        );
        rebuild_states(&mut host.parts, &host.rafts, &mut host.dynamic, states);
    }
}

fn free_states(machine: &mut ErasedMachine, slots: impl IntoIterator<Item = u32>) {
    slots.into_iter().for_each(|slot| machine.forget(slot));
    for _ in 0..TIDY_CALLS_MAX {
        if !machine.tidy() {
            return;
        }
    }
}

/// Blocks on the disk until an installation has ended. The store's other events wait. A node that was above its limit by
/// `overdraft_permille` may get as far again, or one whose limit was lowered could never replace a state by a smaller one.
fn load_to_end(host: &mut Host, states: &mut States, read: ReadId, overdraft_permille: u32) {
    while let Some(at) = states.snapshots.install(read) {
        if states.snapshots.installs[at].is_built {
            return finish_install(host, states, at);
        }
        // A state can be far larger than its file.
        let is_no_worse = overdraft_permille > 0
            && states.machine.memory_overdraft_permille()
                <= overdraft_permille.saturating_add(NOISE_PERMILLE);
        if room_to_load(&host.dynamic) == 0 && !is_no_worse {
            let loaded = states.snapshots.installs[at].loaded_bytes;
            let why = format!("no memory is left after {loaded} bytes of the leader's snapshot: {REMEDY}");
            return reject_install(&mut host.parts, &mut states.snapshots, at, &why);
        }
        if std::mem::take(&mut states.snapshots.installs[at].is_stuck) {
            states.snapshots.store.wait(host.parts.now, &mut states.snapshots.events);
        }
        let is_failure =
            |event: &mut StoreEvent| matches!(event, StoreEvent::ReadFailed { read: of, .. } if *of == read);
        let failure = states.snapshots.events.extract_if(.., is_failure).next();
        match failure {
            Some(StoreEvent::ReadFailed { failure, .. }) => fail_install(
                &host.parts.groups,
                &mut host.parts.problems,
                &mut states.snapshots,
                at,
                &failure.to_string(),
            ),
            _ => _ = load_next(&mut host.parts, &mut states.machine, &mut states.snapshots, at, PART_BYTES),
        }
    }
}

/// Builds the next part of a state.
pub(super) fn load_step(host: &mut Host, states: &mut States, at: usize, bytes_max: usize) -> SliceProgress {
    states.snapshots.more = true;
    let install = &states.snapshots.installs[at];
    if install.is_built {
        finish_install(host, states, at);
        return SliceProgress::Over;
    }
    if install.from == install.rest.len() && !may_load_beside(host, states, at) {
        return SliceProgress::Over;
    }
    load_next(&mut host.parts, &mut states.machine, &mut states.snapshots, at, bytes_max)
}
