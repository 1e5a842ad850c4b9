//! Writing a snapshot of a machine on disk for a peer or a backup. The stream goes to an ordinary file, so its transfer is checked and resumed like
//! any other, and the store's view is held no longer than the local disk needs.

use logdrive_shard::Group;

use super::cancel::{abandon_writing, discard_stream, end_export};
use super::queries::renumbered;
use super::queue::on_snapshot_failed;
use crate::activities::dynamic::identity::is_child_at_risk;
use crate::activities::store::damage::note_damage;
use crate::api::{CoreSettings, SnapshotStream, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::host::Host;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::worker::job::{Pull, Work};
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::jobs::Writing;
use crate::owners::snapshots::stored::Export;
use crate::parts::Parts;
use crate::snapshot::SnapshotMeta;
use crate::states::States;

/// Begins an export if there is capacity. The caller asks again otherwise.
pub(super) fn want_export(
    host: &Host,
    machine: &ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
) {
    let state = &snapshots.groups[slot as usize];
    if is_child_at_risk(
        &host.parts,
        &host.rafts,
        &host.dynamic,
        machine,
        slot,
        state.membership_index,
        &state.membership,
    ) {
        // It could not freeze, and the child may need the capacity.
        return;
    }
    let exports = &mut snapshots.stored.exports;
    if exports.len() < host.parts.settings.snapshots.at_once.max(1) as usize
        && snapshots.failures.pause_until <= host.parts.now
    {
        exports.entry(slot).or_insert(Export::Wanted);
        backend.on_disk().wake(slot);
    }
}

/// Like [`want_export`] for a group that is being refounded, which also waits for the next free capacity. Thousands of groups may do so at
/// once, and they ask again only rarely.
pub(super) fn queue_export(
    host: &Host,
    machine: &ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
) {
    want_export(host, machine, backend, snapshots, slot);
    let stored = &mut snapshots.stored;
    if stored.exports.contains_key(&slot) {
        stored.refoundings.remove(&slot);
    } else if stored.exports.len() >= host.parts.settings.snapshots.at_once.max(1) as usize {
        stored.refoundings.insert(slot);
    }
}

/// Gives free capacity to the groups that [`queue_export`] has left waiting.
pub(super) fn begin_queued_exports(
    parts: &Parts,
    rafts: &[Group],
    backend: &mut Backend,
    snapshots: &mut Snapshots,
) {
    let stored = &mut snapshots.stored;
    while stored.exports.len() < parts.settings.snapshots.at_once.max(1) as usize
        && snapshots.failures.pause_until <= parts.now
        && let Some(slot) = stored.refoundings.pop_first()
    {
        let raft = &rafts[slot as usize];
        if raft.is_being_refounded() && parts.groups[slot].applied == raft.last_index() {
            stored.exports.entry(slot).or_insert(Export::Wanted);
            backend.on_disk().wake(slot);
        }
    }
}

/// Whether the group's next job should freeze it. The group has no job in flight.
pub(crate) fn begin_freeze(
    host: &Host,
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
) -> bool {
    if !matches!(snapshots.stored.exports.get(&slot), Some(Export::Wanted)) {
        return false;
    }
    let (state, index) = (&snapshots.groups[slot as usize], host.parts.groups[slot].applied);
    let is_possible = !state.is_busy
        && !state.membership.is_empty()
        && !is_child_at_risk(
            &host.parts,
            &host.rafts,
            &host.dynamic,
            machine,
            slot,
            state.membership_index,
            &state.membership,
        );
    let Some(term) = host.rafts[slot as usize].term_at(index).filter(|_| is_possible) else {
        end_export(machine, backend, snapshots, slot);
        return false;
    };
    let meta = SnapshotMeta {
        group: host.parts.groups.id(slot),
        life: host.parts.log.generation(slot).number(),
        index,
        term,
        membership_index: state.membership_index,
        membership: state.membership.encode(),
        sessions: Vec::new(),
    };
    snapshots.stored.exports.insert(slot, Export::Freezing(meta));
    snapshots.stored.files.insert(slot, index);
    true
}

pub(crate) fn on_frozen(
    parts: &mut Parts,
    rafts: &[Group],
    states: &mut States,
    slot: u32,
    stream: SnapshotStream,
    sessions: Vec<u8>,
) {
    let export = states.snapshots.stored.exports.remove(&slot);
    let (Some(Export::Freezing(meta)), false) = (export, states.snapshots.groups[slot as usize].is_busy)
    else {
        return discard_stream(&mut states.backend, Some(stream));
    };
    let index = meta.index;
    let meta = renumbered(&rafts[slot as usize], SnapshotMeta { sessions, ..meta });
    let write = match states.snapshots.store.begin_write(meta, states.machine.state_bytes(slot)) {
        Ok(write) => write,
        Err(error) => {
            discard_stream(&mut states.backend, Some(stream));
            return on_snapshot_failed(parts, rafts, &mut states.snapshots, slot, &error.to_string());
        }
    };
    states.snapshots.groups[slot as usize].is_busy = true;
    states.snapshots.counters.begun += 1;
    states.snapshots.stored.exports.insert(slot, Export::Writing(write, Some(stream)));
    states.snapshots.writings.push(Writing {
        slot,
        view: None,
        overdraft_permille: None,
        is_streaming: true,
        awaits_log: false,
        write,
        index,
        log_bytes: 0,
        uncounted_bytes: 0,
        rest: Vec::new(),
        from: 0,
        is_stuck: false,
        is_finished: false,
    });
}

pub(crate) fn on_freeze_failed(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
    why: &str,
) {
    end_export(machine, backend, snapshots, slot);
    on_snapshot_failed(parts, rafts, snapshots, slot, why);
}

/// Pulls more bytes for the files that have taken all they had, and ends the exports whose file is done or abandoned.
pub(super) fn poll_exports(settings: &CoreSettings, backend: &mut Backend, snapshots: &mut Snapshots) {
    let mut exports = std::mem::take(&mut snapshots.stored.exports);
    exports.retain(|&slot, export| {
        let Export::Writing(write, stream) = export else { return true };
        let Some(at) = snapshots.writing(*write) else {
            discard_stream(backend, stream.take());
            return false;
        };
        if snapshots.writings[at].awaits_stream() && stream.is_some() {
            let bytes_max = settings.snapshots.files.chunk_bytes as usize;
            let pull = Pull { slot, write: *write, stream: stream.take(), bytes_max, bytes: Ok(Vec::new()) };
            backend.on_disk().submit(Work::Pull(Box::new(pull)));
        }
        true
    });
    assert!(
        snapshots.stored.exports.is_empty(),
        "exports began during a poll: {}",
        snapshots.stored.exports.len()
    );
    snapshots.stored.exports = exports;
}

pub(crate) fn on_pulled(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    pull: Pull,
) {
    let Pull { slot, write, stream, bytes, .. } = pull;
    let Some(at) = snapshots.writing(write) else { return discard_stream(backend, stream) };
    snapshots.more = true;
    match bytes {
        Ok(bytes) => {
            let writing = &mut snapshots.writings[at];
            (writing.rest, writing.from, writing.is_streaming) = (bytes, 0, stream.is_some());
            snapshots.stored.exports.insert(slot, Export::Writing(write, stream));
        }
        Err(why) => {
            abandon_writing(machine, snapshots, slot);
            note_damage(parts, rafts, slot, &why);
            on_snapshot_failed(parts, rafts, snapshots, slot, &why.to_string());
        }
    }
}
