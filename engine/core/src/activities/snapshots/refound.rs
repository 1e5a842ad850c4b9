//! The snapshot from which a recovered or restored group starts its new log.
//!
//! It is written like any other, but under the index that the group's last entry names, and without sessions. The state in memory is
//! already what it holds. A machine on disk loads it back, which moves the store's record to the new index.

use super::export::queue_export;
use super::install::{can_move_log, move_log, swap_state};
use super::queue::want_snapshot;
use super::restore::begin_restore;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::states::States;
use crate::step::end_step;

/// Asks for the snapshot, and restarts the log once it is durable. The whole log has been applied.
pub(crate) fn restart_from_snapshot(host: &mut Host, states: &mut States, slot: u32) {
    let Some(meta) = host.rafts[slot as usize].refounded_at() else { return };
    let is_stopped = host.parts.groups[slot].flags.has(SlotFlags::STOPPED);
    if states.snapshots.groups[slot as usize].is_busy || is_stopped {
        return;
    }
    let (group, life) = (host.parts.groups.id(slot), host.parts.log.generation(slot).number());
    let newest = states.snapshots.store.newest(group, life).ok().flatten();
    let Some(header) = newest.filter(|header| header.index == meta.index).cloned() else {
        if states.backend.restarts_from_snapshots() {
            return want_snapshot(&mut states.snapshots, slot, false);
        }
        return queue_export(host, &states.machine, &mut states.backend, &mut states.snapshots, slot);
    };
    if !can_move_log(&host.parts.groups, &mut host.parts.log, slot) {
        return;
    }
    let last = host.rafts[slot as usize].last_index();
    let decision = host.step(slot, |group, env| group.end_refounding(env, &meta));
    move_log(&mut host.parts, &host.rafts, &mut states.snapshots, slot, meta.index, last, decision);
    tracing::info!(%group, index = %meta.index, "the group starts a new log");
    swap_state(host, states, slot, header.file_bytes(), meta, Default::default());
    if states.backend.loads_by_jobs() {
        let States { machine, backend, snapshots, .. } = states;
        begin_restore(&mut host.parts, &host.rafts, machine, backend, snapshots, slot, header);
    }
    end_step(host, slot);
}
