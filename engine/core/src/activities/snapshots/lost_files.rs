//! Snapshots whose files were deleted or damaged while the core runs. The state is still in memory, so their groups write new ones.

use super::queue::{forget_unusable_snapshot, want_snapshot};
use crate::owners::apply::Backend;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;

/// Whether requests for a snapshot must wait until the group's newest file is known to be there. If so, this looks for it.
pub(super) fn awaits_probe(parts: &Parts, backend: &Backend, snapshots: &mut Snapshots, slot: u32) -> bool {
    let state = &mut snapshots.groups[slot as usize];
    !std::mem::take(&mut state.is_probed)
        && !state.waiters.is_empty()
        && backend.restarts_from_snapshots()
        && snapshots.store.probe(parts.groups.id(slot), parts.log.generation(slot).number())
}

/// Goes on with the groups whose files the store has looked for or lost.
pub(crate) fn on_files_checked(parts: &Parts, backend: &Backend, snapshots: &mut Snapshots) {
    for slot in
        snapshots.store.take_checked().into_iter().filter_map(|group| parts.groups.table().slot_of(group))
    {
        let before = snapshots.groups[slot as usize].index;
        forget_unusable_snapshot(parts, backend, snapshots, slot);
        let state = &mut snapshots.groups[slot as usize];
        if state.index < before {
            state.has_lost_file = true;
        } else if !state.waiters.is_empty() && !state.is_busy {
            state.is_probed = true;
            want_snapshot(snapshots, slot, true);
        }
    }
}

/// Stops relying on the files with these names.
pub(crate) fn lose_files(parts: &Parts, backend: &Backend, snapshots: &mut Snapshots, names: &[String]) {
    names.iter().for_each(|name| snapshots.store.lose(name));
    snapshots.more = true;
    on_files_checked(parts, backend, snapshots);
}

/// Whether a snapshot is under way that replaces a lost one.
pub(crate) fn replaces_lost_files(snapshots: &Snapshots) -> bool {
    snapshots.groups.iter().any(|state| state.has_lost_file && (state.is_due || state.is_busy))
}
