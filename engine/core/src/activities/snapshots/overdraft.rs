//! Giving up snapshots that take a node far beyond its memory limit.
//!
//! A view keeps the old values of what changes while it is written. A full node refuses growth, but it takes deletes, and each of those
//! may copy a part of a collection. If such work goes on, the group's log fills up and stops it, and the snapshot then completes.

use std::time::Duration;

use super::cancel::abandon_writing;
use super::queue::want_snapshot;
use crate::api::StateMachine;
use crate::base::erased_machine::ErasedMachine;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::jobs::Writing;
use crate::parts::Parts;

/// How much the overdraft may grow while a view is written, in thousandths of the limit.
pub(crate) const GROWTH_PERMILLE_MAX: u32 = 30;

/// Growth counts from no higher than this, so that retries cannot climb on each other's memory.
const BASELINE_PERMILLE_MAX: u32 = 50;

/// Time for the machine to free the view.
const PAUSE: Duration = Duration::from_secs(1);

/// Abandons the snapshots of changing groups if the overdraft has grown much while they were written. They are taken again after a
/// pause. The view of an unchanged group keeps nothing.
#[cold]
pub(crate) fn abandon_overdrawn(parts: &Parts, machine: &mut ErasedMachine, snapshots: &mut Snapshots) {
    let overdraft_permille = machine.memory_overdraft_permille();
    for least in snapshots.writings.iter_mut().filter_map(|writing| writing.overdraft_permille.as_mut()) {
        *least = overdraft_permille.min(*least).min(BASELINE_PERMILLE_MAX);
    }
    let is_overdrawn = |writing: &&Writing| {
        writing.overdraft_permille.is_some_and(|least| overdraft_permille - least > GROWTH_PERMILLE_MAX)
            && writing.view.is_some()
            && parts.groups[writing.slot].applied > writing.index
    };
    while let Some(slot) = snapshots.writings.iter().find(is_overdrawn).map(|writing| writing.slot) {
        tracing::warn!(
            group = %parts.groups.id(slot),
            overdraft_permille,
            "gave up a snapshot because it keeps old values and the node is above its memory limit; will retry after a pause"
        );
        abandon_writing(machine, snapshots, slot);
        snapshots.failures.pause_until = snapshots.failures.pause_until.max(parts.now.after(PAUSE));
        want_snapshot(snapshots, slot, true);
    }
}
