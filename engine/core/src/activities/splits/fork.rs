//! Splitting inside the store.
//!
//! A parent waits before the entry that splits it until its child on this node needs nothing from it. If the child is empty, a job forks
//! it and makes it durable, and its log then begins after that entry. So a crash at any point leaves either a parent that can fork again,
//! or a complete child.
//!
//! A machine that forks *in place* hands its data over, so the parent applies the entry in the same commit. The child then has the only
//! copy, and is not deleted after a failure. A job of its own syncs the store and looks whether the commit is there.
//!
//! A store that was repaired may be from before a split that the logs have finished. The parent then forks again, and the child goes on
//! with its own log.

use logdrive_shard::{Intent, LogIndex, Membership, SnapshotMeta};

use super::handler::SplitHandler;
use crate::activities::snapshots::queue::sync_store_by;
use crate::activities::store::loans::{lend, postpone, takes_heavy_job};
use crate::api::StateMachine;
use crate::base::erased_machine::ErasedMachine;
use crate::base::slot::SlotFlags;
use crate::consensus::schedule::has_outgrown_seed;
use crate::consensus::step::end_step;
use crate::mutant;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::worker::batch::Batch;
use crate::owners::apply::disk::worker::job::Task;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::split::SEED_TERM;
use crate::parts::Parts;

/// The most arguments of splits that a group remembers.
const VERDICTS_MAX: usize = 16;

pub(crate) enum ChildState {
    /// There is no child here, or it does not get its state from this parent.
    Settled,
    Unready,
    /// The child in this slot can be forked now.
    Empty(u32),
}

impl SplitHandler<'_> {
    /// What the configuration at `index` has to wait for before `parent` applies it.
    pub(crate) fn child_state(
        &mut self,
        parent: u32,
        index: LogIndex,
        membership: &Membership,
    ) -> ChildState {
        let Some(&Intent::Split { child: id, .. }) = membership.intent() else { return ChildState::Settled };
        if !membership.shares_child_with(self.parts.me) {
            return ChildState::Settled;
        }
        let child = self.empty_child(self.parts.groups.id(parent), index, membership);
        let has_log = child.is_some_and(|child| has_outgrown_seed(&self.parts.dynamic, child, index));
        let Some(child) = child.filter(|_| !(has_log && mutant::SPLIT_REPLAY_DROPS_CHILD.on())) else {
            let may_cut = self.lifecycle_handler().may_cut(parent, id, (index, membership));
            return if may_cut { ChildState::Settled } else { ChildState::Unready };
        };
        let group = self.backend.group(child);
        let is_idle = !group.is_lent && group.wipe_after.is_none() && group.forked.is_none();
        if is_idle
            && takes_heavy_job(self.backend)
            && (has_log || self.prepare_for_seed(child, Some(parent), index))
        {
            ChildState::Empty(child)
        } else {
            ChildState::Unready
        }
    }

    /// Syncs a store that may put its syncs off, once the reservation at `index` is applied. Returns whether that has yet to end.
    ///
    /// The child's keys wait for the sync after the fork, which would otherwise write the rows of several seconds.
    pub(crate) fn syncs_before_fork(&mut self, slot: u32, index: LogIndex) -> bool {
        let Some(disk) = &self.backend.disk else { return false };
        let (parent, synced) = (&self.parts.groups[slot], self.snapshots.groups[slot as usize].index);
        let is_due = !disk.store.settings().busy_sync_interval.is_zero()
            && (synced < index && index <= parent.applied)
            && !parent.flags.has(SlotFlags::STOPPED);
        if is_due && self.snapshots.stored.syncing.is_none() {
            sync_store_by(self.snapshots, slot, self.parts.now);
        }
        is_due
    }

    /// The job that confirms a fork in place at `index`, if it can start. After a failure, it waits for an attempt to recover.
    pub(crate) fn confirmation_task(&mut self, slot: u32, index: LogIndex) -> Option<Task> {
        if self.backend.on_disk().faults.hindered.contains(&slot) || !takes_heavy_job(self.backend) {
            return postpone(self.backend, self.parts.now, slot);
        }
        Some(Task::ConfirmFork { index, is_stored: false })
    }

    /// Starts a child's log after its forked state, if it has one. Returns false if the log has no room yet.
    pub(crate) fn adopt_fork(&mut self, slot: u32) -> bool {
        let Some(base) = self.backend.group(slot).forked.take() else { return true };
        let is_adopted = self.lifecycle_handler().rejoin_log(slot, &base, Default::default)
            || self.install_handler().seed_log(slot, &base);
        if is_adopted && self.backend.hands_data_over() {
            self.rafts.step(self.parts, slot, |group, env| group.hasten_first_campaign(env));
            end_step(self.parts, self.rafts, slot);
        }
        let group = self.backend.group(slot);
        (group.needs_summary, group.forked) = (true, (!is_adopted).then_some(base));
        is_adopted
    }
}

/// Whether the machine accepts a split. `None` while one on disk is being asked: call again.
pub(crate) fn accepts_split(
    machine: &ErasedMachine,
    backend: &mut Backend,
    guard: &PanicGuard,
    slot: u32,
    argument: &[u8],
) -> Option<bool> {
    let Some(disk) = &mut backend.disk else {
        return Some(guard.call_read_only(|| machine.accepts_split(slot, argument)) == Ok(true));
    };
    let verdicts = &mut disk.groups[slot as usize].verdicts;
    if let Some(at) = verdicts.iter().position(|asked| asked.0 == argument) {
        return verdicts[at].1.inspect(|_| drop(verdicts.remove(at)));
    }
    if verdicts.len() < VERDICTS_MAX {
        verdicts.push((argument.to_vec(), None));
    } else {
        // Their requests may have ended.
        verdicts.retain(|asked| asked.1.is_none());
    }
    disk.wake(slot);
    None
}

pub(crate) fn fork_task(
    parts: &Parts,
    backend: &mut Backend,
    child: u32,
    index: LogIndex,
    split: &Membership,
    entry: Box<Batch>,
) -> Option<Task> {
    let (_, argument) = split.intent()?.split()?;
    let membership = split.of_child();
    let base = Box::new(SnapshotMeta { index, term: SEED_TERM, membership, membership_index: LogIndex(0) });
    let split = backend.on_disk().store.machine().forks_in_place().then_some(entry);
    Some(Task::Fork { child: lend(parts, backend, child), argument: argument.to_vec(), base, split })
}
