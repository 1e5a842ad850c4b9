//! The [`Core`] itself: its parts, and the methods that only forward to one of them.

use std::fmt;

use logdrive_shard::{Config as ShardConfig, Group, GroupId, Moment, Random};
use logdrive_wal::{Disk, Wal};

use super::disk::OnDisk;
use super::dynamic::Dynamic;
use super::feeds::Feeds;
use super::log::promise::Promises;
use super::machine::clocks::Clocks;
use super::machine::panic_guard::PanicGuard;
use super::machine::sessions::Sessions;
use super::membership::retirements::Retirements;
use super::parts::Parts;
use super::snapshots::Snapshots;
use crate::api::{Completions, Replies, StateMachine};
use crate::ids::{CoreId, PortId, Slot};
use crate::prefetch::{AHEAD, ahead_of, prefetch};

/// One core: its groups, their log and their state machine.
pub struct Core<D: Disk, M: StateMachine> {
    pub(super) id: CoreId,
    pub(super) boot: u64,
    /// The feature level that every node of the cluster supports.
    pub(super) level: u16,

    /// By slot: the Raft state of each group.
    pub(super) raft: Vec<Group>,
    pub(super) config: ShardConfig,
    pub(super) random: Random,
    pub(super) parts: Parts<D>,
    pub(super) promises: Promises,
    pub(super) retirements: Retirements,
    pub(super) dynamic: Dynamic,
    pub(super) feeds: Feeds,

    pub(super) machine: M,
    /// Set if the state is on disk. `machine` is then only a stand-in.
    pub(super) disk: Option<Box<OnDisk>>,
    /// The state machine has background work left.
    pub(super) machine_has_work: bool,
    pub(super) sessions: Sessions,
    pub(super) guard: PanicGuard<M>,
    pub(super) clocks: Clocks,
    pub(super) snapshots: Snapshots<D, M>,
    /// When the core last handled anything other than snapshots: a frame, a request, a completion of the log.
    pub(super) foreground_at: Moment,
    pub(super) scratch: Scratch,
}

/// Temporary buffers, kept to avoid allocations.
#[derive(Default)]
pub(super) struct Scratch {
    pub(super) memberships: Vec<(logdrive_shard::LogIndex, logdrive_shard::Membership)>,
    pub(super) slots: Vec<u32>,
    pub(super) replies: Replies,
    pub(super) reply: Vec<u8>,
    /// An entry under construction.
    pub(super) entry: Vec<u8>,
    pub(super) ranges: Vec<ApplyRange>,
    pub(super) entries: Vec<crate::api::ApplyEntry<'static>>,
}

/// Entries of one slot that are applied in a turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct ApplyRange {
    pub(super) slot: u32,
    pub(super) first: u64,
    pub(super) last: u64,
    /// Their approximate size in the log.
    pub(super) bytes: u64,
}

impl<D: Disk, M: StateMachine> fmt::Debug for Core<D, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Core").field("core", &self.id).field("groups", &self.raft.len()).finish()
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Registers a consumer of answers.
    pub fn add_port(&mut self) -> PortId {
        self.parts.requests.ports().add()
    }

    /// Removes a consumer. Its answers are dropped from now on, and its id may be reused once none is outstanding.
    pub fn remove_port(&mut self, port: PortId) {
        self.parts.requests.ports().remove(port);
    }

    /// Ports that have answers since the last call, added to `ports`.
    pub fn ports_with_answers(&mut self, ports: &mut Vec<PortId>) {
        self.parts.requests.ports().with_answers(ports);
    }

    /// Swaps a port's answers into `answers` (which must be empty).
    pub fn take_answers(&mut self, port: PortId, answers: &mut Completions) {
        self.parts.requests.ports().take(port, answers);
    }

    /// Hints that a proposal for this group follows after a few others.
    #[inline]
    pub fn prefetch(&self, slot: Slot) {
        self.prefetch_leader(slot.0);
        self.parts.log.prefetch(slot.0);
    }

    /// Prefetches what any step of a group reads. A slot that does not exist is ignored.
    #[inline(always)]
    pub(super) fn prefetch_slot(&self, slot: u32) {
        if let (Some(group), Some(hot)) =
            (self.raft.get(slot as usize), self.parts.groups.states().get(slot as usize))
        {
            prefetch(group);
            prefetch(hot);
        }
    }

    /// Like [`Core::prefetch_slot`], for a leader. Unlike a follower, it has a deadline while it is busy.
    #[inline(always)]
    pub(super) fn prefetch_leader(&self, slot: u32) {
        self.prefetch_slot(slot);
        self.parts.groups.prefetch_timer(slot);
    }

    /// Prefetches for the groups after the `n`th in a queue of writes. Each stage follows a pointer that the one before has loaded.
    #[inline(always)]
    pub(super) fn prefetch_writes(&self, n: usize, slot_at: impl Fn(usize) -> Option<u32>) {
        let hot = |at| self.parts.groups.states().get(slot_at(at)? as usize);
        let wal = self.parts.log.wal();
        ahead_of(n, 2 * AHEAD).map_while(&slot_at).for_each(|next| self.prefetch_slot(next));
        ahead_of(n, AHEAD).map_while(hot).for_each(|next| wal.prefetch(next.stream));
        if let Some(next) = hot(n + AHEAD / 2) {
            wal.prefetch_end(next.stream);
        }
    }

    /// The slot of a group, if it lives here.
    pub fn slot_of(&self, group: GroupId) -> Option<Slot> {
        self.parts.groups.slot_of(group).map(Slot)
    }

    /// The id of a group.
    pub fn group_of(&self, slot: Slot) -> GroupId {
        self.parts.groups.id(slot.0)
    }

    /// The number of accepted requests that are not answered yet. A clean stop waits for them.
    pub fn requests_waiting(&self) -> usize {
        self.parts.requests.count() as usize
    }

    /// The state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// The log.
    pub fn wal(&mut self) -> &mut Wal<D> {
        self.parts.log.wal_mut()
    }

    /// Advances the core's time, which never goes back.
    pub(super) fn advance_clock(&mut self, now: Moment) {
        self.parts.now = self.parts.now.max(now);
    }
}
