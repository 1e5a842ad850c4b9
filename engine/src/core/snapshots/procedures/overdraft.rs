//! Giving up snapshots that take a node far beyond its memory limit.
//!
//! A view keeps the old values of what changes while it is written. A full node refuses growth, but it takes deletes, and each of those
//! may copy a part of a collection. If such work goes on, the group's log fills up and stops it, and the snapshot then completes.

use std::time::Duration;

use logdrive_wal::Disk;

use super::cancel::abandon_writing;
use super::queue::want_snapshot;
use crate::api::StateMachine;
use crate::core::parts::Parts;
use crate::core::snapshots::Snapshots;
use crate::core::snapshots::jobs::Writing;

/// How much the overdraft may grow while a view is written, in thousandths of the limit.
const GROWTH_PERMILLE_MAX: u32 = 30;

/// Time for the machine to free the view, so that the next attempt does not start from a higher overdraft.
const PAUSE: Duration = Duration::from_secs(1);

/// Abandons the snapshots that began at a much lower overdraft. They are taken again after a pause.
#[cold]
pub(in crate::core) fn abandon_overdrawn<D: Disk, M: StateMachine>(
    parts: &Parts<D>,
    machine: &mut M,
    snapshots: &mut Snapshots<D, M>,
) {
    let overdraft_permille = machine.memory_overdraft_permille();
    let is_overdrawn = |writing: &&Writing<M::View>| {
        let began_at = writing.overdraft_permille.filter(|_| writing.view.is_some());
        began_at.is_some_and(|began_at| overdraft_permille.saturating_sub(began_at) > GROWTH_PERMILLE_MAX)
    };
    while let Some(slot) = snapshots.writings.iter().find(is_overdrawn).map(|writing| writing.slot) {
        tracing::warn!(
            group = %parts.groups.id(slot),
            overdraft_permille,
            "gave up a snapshot because the node is far above its memory limit; will retry after a pause"
        );
        abandon_writing(machine, snapshots, slot);
        snapshots.failures.pause_until = snapshots.failures.pause_until.max(parts.now.after(PAUSE));
        want_snapshot(snapshots, slot, true);
    }
}
