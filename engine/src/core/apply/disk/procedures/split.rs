//! Splitting inside the store.
//!
//! A parent waits before the entry that splits it until its child on this node needs nothing from it. If the child is empty, a job forks
//! it and makes it durable, and its log then begins after that entry. So a crash at any point leaves either a parent that can fork again,
//! or a complete child.

use logdrive_shard::{Intent, LogIndex, Membership, SnapshotMeta};
use logdrive_wal::Disk;

use super::worker::job::Task;
use crate::api::StateMachine;
use crate::core::machine::split::SEED_TERM;
use crate::core::state::Core;

/// The most arguments of splits that a group remembers.
const VERDICTS_MAX: usize = 16;

pub(super) enum ChildState {
    /// There is no child here, or it does not get its state from this parent.
    Settled,
    Unready,
    /// The child in this slot can be forked now.
    Empty(u32),
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Whether the machine accepts a split. `None` while one on disk is being asked: call again.
    pub(in crate::core) fn accepts_split(&mut self, slot: u32, argument: &[u8]) -> Option<bool> {
        let Some(disk) = &mut self.disk else {
            return Some(
                self.guard.call_read_only(|| self.machine.accepts_split(slot, argument)) == Ok(true),
            );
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

    /// What the configuration at `index` has to wait for before `parent` applies it.
    pub(super) fn child_state(
        &mut self,
        parent: u32,
        index: LogIndex,
        membership: &Membership,
    ) -> ChildState {
        if !matches!(membership.intent(), Some(Intent::Split { .. })) || !membership.is_voter(self.parts.me) {
            return ChildState::Settled;
        }
        let child = self.empty_child(self.parts.groups.id(parent), index, membership);
        let Some(child) = child.filter(|child| !self.has_outgrown_seed(*child, index)) else {
            return ChildState::Settled;
        };
        let group = self.disk_group(child);
        let is_idle = !group.is_lent && group.wipe_after.is_none() && group.forked.is_none();
        if is_idle && self.takes_heavy_job() && self.prepare_for_seed(child) {
            ChildState::Empty(child)
        } else {
            ChildState::Unready
        }
    }

    pub(super) fn fork_task(&mut self, child: u32, index: LogIndex, split: &Membership) -> Option<Task> {
        let (_, argument) = split.intent()?.split()?;
        let membership = Membership::founding(split.voters()).expect("the voters of a valid configuration");
        let base =
            Box::new(SnapshotMeta { index, term: SEED_TERM, membership, membership_index: LogIndex(0) });
        Some(Task::Fork { child: self.lend(child), argument: argument.to_vec(), base })
    }

    /// Whether an empty group is about to get its state from its parent.
    pub(in crate::core) fn is_being_forked(&self, slot: u32) -> bool {
        let group = self.disk.as_ref().map(|disk| &disk.groups[slot as usize]);
        self.raft[slot as usize].last_index() == LogIndex(0)
            && group.is_some_and(|group| group.is_lent || group.forked.is_some())
    }

    /// Starts a child's log after its forked state, if it has one. Returns false if the log has no room yet.
    pub(super) fn adopt_fork(&mut self, slot: u32) -> bool {
        let Some(base) = self.disk_group(slot).forked.take() else { return true };
        let is_adopted = self.seed_log(slot, &base);
        let group = self.disk_group(slot);
        (group.needs_summary, group.forked) = (true, (!is_adopted).then_some(base));
        is_adopted
    }
}
