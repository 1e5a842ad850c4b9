//! Splitting inside the store.
//!
//! A parent waits before the entry that splits it until its child on this node needs nothing from it. If the child is empty, a job forks
//! it and makes it durable, and its log then begins after that entry. So a crash at any point leaves either a parent that can fork again,
//! or a complete child.

use logdrive_shard::{Intent, LogIndex, Membership, SnapshotMeta};

use super::loans::{lend, takes_heavy_job};
use crate::activities::dynamic::schedule::has_outgrown_seed;
use crate::activities::dynamic::seeds::{empty_child, prepare_for_seed};
use crate::activities::snapshots::install::seed_log;
use crate::api::StateMachine;
use crate::base::erased_machine::ErasedMachine;
use crate::host::Host;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::worker::job::Task;
use crate::owners::groups::Groups;
use crate::owners::log::Log;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::split::SEED_TERM;
use crate::states::States;

/// The most arguments of splits that a group remembers.
const VERDICTS_MAX: usize = 16;

pub(super) enum ChildState {
    /// There is no child here, or it does not get its state from this parent.
    Settled,
    Unready,
    /// The child in this slot can be forked now.
    Empty(u32),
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

/// What the configuration at `index` has to wait for before `parent` applies it.
pub(super) fn child_state(
    host: &mut Host,
    states: &mut States,
    parent: u32,
    index: LogIndex,
    membership: &Membership,
) -> ChildState {
    if !matches!(membership.intent(), Some(Intent::Split { .. })) || !membership.is_voter(host.parts.me) {
        return ChildState::Settled;
    }
    let child = empty_child(host, states, host.parts.groups.id(parent), index, membership);
    let Some(child) = child.filter(|child| !has_outgrown_seed(&host.dynamic, *child, index)) else {
        return ChildState::Settled;
    };
    let group = states.backend.group(child);
    let is_idle = !group.is_lent && group.wipe_after.is_none() && group.forked.is_none();
    if is_idle && takes_heavy_job(&mut states.backend) && prepare_for_seed(host, child, Some(parent), index) {
        ChildState::Empty(child)
    } else {
        ChildState::Unready
    }
}

pub(super) fn fork_task(
    groups: &Groups,
    log: &Log,
    backend: &mut Backend,
    child: u32,
    index: LogIndex,
    split: &Membership,
) -> Option<Task> {
    let (_, argument) = split.intent()?.split()?;
    let membership = Membership::founding(split.voters()).expect("the voters of a valid configuration");
    let base = Box::new(SnapshotMeta { index, term: SEED_TERM, membership, membership_index: LogIndex(0) });
    Some(Task::Fork { child: lend(groups, log, backend, child), argument: argument.to_vec(), base })
}

/// Starts a child's log after its forked state, if it has one. Returns false if the log has no room yet.
pub(super) fn adopt_fork(host: &mut Host, states: &mut States, slot: u32) -> bool {
    let Some(base) = states.backend.group(slot).forked.take() else { return true };
    let is_adopted = seed_log(host, states, slot, &base);
    let group = states.backend.group(slot);
    (group.needs_summary, group.forked) = (true, (!is_adopted).then_some(base));
    is_adopted
}
