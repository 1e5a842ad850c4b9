//! Applying a split, and the entries after it. A running core and recovery do this in the same way.

use std::any::Any;

use logdrive_shard::{GroupId, Intent, LogIndex, Membership, Moment, RESTORED_SPLIT, Term};

use super::sessions::{Sessions, command_of};
use crate::api::StateMachine;
use crate::base::erased_machine::ErasedMachine;
use crate::mutant;
use crate::panics::contained;
use crate::snapshot::SnapshotId;
use crate::wire::EntryKind;

/// The term of a child's first snapshot. All its leaders have higher terms.
pub(crate) const SEED_TERM: Term = Term(1);

/// The initial state of a child, kept until its replica on this node has a snapshot.
#[derive(Debug)]
pub(crate) struct Seed {
    /// The parent's entry that made the split. The child's log begins after it, because the sessions refer to earlier indexes.
    pub(crate) index: LogIndex,
    pub(crate) child: GroupId,
    pub(crate) membership: Membership,
    pub(crate) state: SeedState,
    pub(crate) sessions: Vec<u8>,
    /// The size of the parent before the cut.
    pub(crate) parent_bytes: u64,
    /// The earliest time for the next attempt to write it.
    pub(crate) retry_at: Moment,
    pub(crate) attempts: u32,
    /// Until then, it may wait for the parent's snapshot.
    pub(crate) yields_until: Moment,
    /// Until then, the split may have ended unseen: that entry has a later term, and so comes in another append.
    pub(crate) awaits_end_until: Moment,
    /// Its durable file, while the child's log has no room to begin.
    pub(crate) written: Option<SnapshotId>,
}

/// Where the state of a seed is.
#[derive(Debug)]
pub(crate) enum SeedState {
    /// From [`StateMachine::split`].
    Bytes(Vec<u8>),
    /// From [`StateMachine::split_in_memory`].
    Built(Box<dyn Any>),
    /// The state machine has it in the slot of this life of the child.
    Placed { life: u16 },
    /// Recovery has found that the split has ended, and that this node has stored the child.
    Unneeded,
}

impl Seed {
    pub(crate) fn is_placed_in(&self, group: GroupId) -> bool {
        self.child == group && matches!(self.state, SeedState::Placed { .. })
    }
}

/// Splits a group's state if the configuration at `index` says so. An error stops the group.
pub(crate) fn apply_split(
    machine: &mut ErasedMachine,
    sessions: &Sessions,
    slot: u32,
    index: LogIndex,
    membership: &Membership,
) -> Result<Option<Seed>, String> {
    let Some(Intent::Split { child, argument, reserved_at }) = membership.intent() else { return Ok(None) };
    if *reserved_at == LogIndex(0) && !machine.accepts_split(slot, argument) {
        // An interrupted recovery has made this cut, or the group has none of that data.
        return Ok(None);
    }
    let parent_bytes = machine.state_bytes(slot);
    let state = match machine.split_in_memory(slot, *child, argument) {
        Some(loading) => SeedState::Built(Box::new(loading)),
        None => SeedState::Bytes(
            machine
                .split(slot, *child, argument)
                .ok_or_else(|| format!("it cannot split off group {child}"))?,
        ),
    };
    if *reserved_at <= RESTORED_SPLIT {
        return Ok(None);
    }
    let sessions =
        if mutant::SPLIT_DROPS_SESSIONS.on() { Vec::new() } else { sessions.encoded_for_child(slot, index) };
    Ok(Some(Seed {
        index,
        child: *child,
        membership: membership.clone(),
        state,
        sessions,
        retry_at: Moment(0),
        attempts: 0,
        parent_bytes,
        yields_until: Moment(0),
        awaits_end_until: Moment(0),
        written: None,
    }))
}

/// The group that an entry belongs to, if that is not the one in `slot`. An error is the message of a panic.
#[inline(never)]
pub(crate) fn moved_to(
    machine: &ErasedMachine,
    slot: u32,
    kind: EntryKind,
    payload: &[u8],
) -> Result<Option<GroupId>, String> {
    let command = command_of(kind, payload).filter(|_| !mutant::MOVED_WRITE_APPLIED.on());
    contained(|| machine.entry_moved(slot, command?))
}
