//! Marking the groups that a fault of the store has hit.

use std::time::Duration;

use logdrive_shard::{Group, GroupId};

use super::handler::StoreHandler;
use crate::activities::snapshots::queries::applied_membership_index;
use crate::activities::snapshots::queue::sync_store_by;
use crate::api::{DiskFault, FROM_STORE};
use crate::base::slot::SlotFlags;
use crate::consensus::fitness::maybe_misplaced;
use crate::consensus::stops::stop_group;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::Faults;
use crate::owners::apply::disk::worker::failure::Failure;
use crate::owners::groups::Groups;
use crate::owners::leadership::problems::StateProblems;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::snapshot::SnapshotHeader;

/// For this long after damage is found, a read that fails is told to try again, because another node is about to lead.
const HAND_OVER: Duration = Duration::from_secs(3);
/// The most damaged groups that a core's status names.
const LISTED_MAX: usize = 8;

impl StoreHandler<'_> {
    /// Opens a group in the present run of the store, and has the next sync cover it.
    pub(super) fn reopen(&mut self, slot: u32) {
        self.backend.group(slot).needs_summary = true;
        self.parts.groups.queue_apply(slot);
        self.backend.on_disk().wake(slot);
        let due = self.parts.now.after(self.backend.on_disk().sync_interval());
        sync_store_by(self.snapshots, slot, due);
    }

    /// Whether a sync in this run of the store vouches for what a group has applied. If not, a later one will.
    pub(super) fn is_covered_by_sync(&mut self, slot: u32, run: u64) -> bool {
        let is_covered = self.backend.group(slot).run == run;
        if !is_covered && !self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
            self.reopen(slot);
        }
        is_covered
    }
}

/// Stops a group before its next entry.
pub(crate) fn stop_on_disk(
    parts: &mut Parts,
    rafts: &[Group],
    backend: &mut Backend,
    slot: u32,
    why: impl Into<Failure>,
) {
    let why = why.into();
    if !parts.groups[slot].flags.has(SlotFlags::STOPPED) {
        stop_group(parts, rafts, slot, parts.groups[slot].applied.next(), format!("{FROM_STORE}{why}"));
        on_stopped(parts, rafts, backend, slot, &why);
    }
}

#[inline]
pub(super) fn faults_of(backend: &Backend) -> Option<&Faults> {
    backend.disk.as_ref().map(|disk| &disk.faults)
}

/// A group has just stopped.
fn on_stopped(parts: &mut Parts, rafts: &[Group], backend: &mut Backend, slot: u32, failure: &Failure) {
    if failure.is_of_store() {
        await_recovery(backend, slot, None);
    }
    note_damage(parts, rafts, slot, failure);
}

/// Has a stopped group resume once the store has recovered, by loading `file` if it is given.
pub(super) fn await_recovery(backend: &mut Backend, slot: u32, file: Option<SnapshotHeader>) {
    let faults = &mut backend.on_disk().faults;
    faults.waiting.insert(slot, file);
    faults.failed_in = faults.run;
}

/// Whether a stopped group only waits for the store to take writes again.
pub(super) fn resumes_from_store(backend: &Backend, slot: u32) -> bool {
    faults_of(backend).is_some_and(|faults| matches!(faults.waiting.get(&slot), Some(None)))
}

/// Whether a stopped group waits to load its file again. The store has nothing of it meanwhile.
pub(crate) fn awaits_load(backend: &Backend, slot: u32) -> bool {
    faults_of(backend).is_some_and(|faults| matches!(faults.waiting.get(&slot), Some(Some(_))))
}

/// Marks a group as damaged if that is what the failure says.
pub(crate) fn note_damage(parts: &mut Parts, rafts: &[Group], slot: u32, failure: &Failure) {
    if failure.fault != Some(DiskFault::Damaged) || parts.problems.is_store_damaged(slot) {
        return;
    }
    parts.problems.note_damage(slot, parts.now);
    tracing::error!(
        group = %parts.groups.id(slot),
        why = failure.why,
        "the group is damaged in this node's store. It hands over its leadership, and keeps its data until a peer has sent a \
         replacement. Check the disk"
    );
    maybe_misplaced(parts, rafts, slot);
}

/// The number of damaged groups, and the first few.
pub(crate) fn damaged_in_store(groups: &Groups, problems: &StateProblems) -> (u32, Vec<GroupId>) {
    let slots = || problems.damaged();
    (slots().count() as u32, slots().take(LISTED_MAX).map(|slot| groups.id(slot)).collect())
}

/// Whether a read that has failed may soon succeed on another node.
pub(crate) fn is_handing_over_for_fault(
    parts: &Parts,
    rafts: &[Group],
    backend: &Backend,
    slot: u32,
) -> bool {
    let Some(faults) = faults_of(backend) else { return false };
    let is_recent = |since| parts.now.since(since) < HAND_OVER;
    let has_peers = rafts[slot as usize].membership().voters().iter().any(|voter| *voter != parts.me);
    faults.waiting.contains_key(&slot)
        || (has_peers && parts.problems.damaged_since(slot).is_some_and(is_recent))
}

/// Whether a snapshot can replace a group's state while its log stays as it is. The group may have applied more, but no later
/// configuration: it must not go back across a split, or to members that leave it out.
pub(crate) fn is_refill(
    rafts: &[Group],
    problems: &StateProblems,
    backend: &Backend,
    snapshots: &Snapshots,
    slot: u32,
    snapshot: &SnapshotHeader,
) -> bool {
    let group = &rafts[slot as usize];
    let is_wanted = match faults_of(backend) {
        Some(faults) => {
            problems.is_store_damaged(slot)
                || faults.waiting.contains_key(&slot)
                || snapshots.awaits_refill(slot)
        }
        // A start loads the newest file.
        None => snapshots.awaits_refill(slot) && snapshot.index > snapshots.groups[slot as usize].index,
    };
    is_wanted
        && (group.first_index().0 - 1..=group.applicable().0).contains(&snapshot.index.0)
        && group.term_at(snapshot.index) == Some(snapshot.term)
        && snapshot.membership_index >= applied_membership_index(snapshots, slot)
}
