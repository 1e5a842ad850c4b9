//! The table of a core's groups: ids, hot state, replica numbers, timers, and the queues of groups that have work to do.
//!
//! The Raft state is not here, because a step borrows it while its sink changes this table.

pub(crate) mod table;
pub(crate) mod timers;

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};
use std::time::Duration;

use logdrive_shard::{GroupId, Moment};

use self::table::SlotTable;
use self::timers::TimerWheel;
use crate::base::replica::LocalReplica;
use crate::base::slot::{SlotFlags, SlotState, put};

/// The groups of a core. Indexing by slot gives a group's hot state.
pub(crate) struct Groups {
    table: SlotTable,
    states: Vec<SlotState>,
    /// By slot: the replica on this node.
    replicas: Vec<LocalReplica>,
    timers: TimerWheel,
    /// The replica that stands still while it moves to another core.
    pub(crate) paused: Option<u32>,
    // Invariant: a slot is in each of these queues at most once. A bit in `Flags` records it.
    flush: Vec<u32>,
    apply: VecDeque<u32>,
    reads: VecDeque<u32>,
    notices: VecDeque<(Moment, u32)>,
    leader_changes: Vec<u32>,
}

impl Groups {
    pub(crate) fn new(now: Moment, table: SlotTable, states: Vec<SlotState>) -> Groups {
        Groups {
            replicas: vec![LocalReplica::FIRST; states.len()],
            timers: TimerWheel::new(now, states.len() as u32),
            table,
            states,
            paused: None,
            flush: Vec::new(),
            apply: VecDeque::new(),
            reads: VecDeque::new(),
            notices: VecDeque::new(),
            leader_changes: Vec::new(),
        }
    }

    #[inline]
    pub(crate) fn table(&self) -> &SlotTable {
        &self.table
    }

    pub(crate) fn table_mut(&mut self) -> &mut SlotTable {
        &mut self.table
    }

    /// Starts the state of a slot that the table has just assigned.
    pub(crate) fn add_slot(&mut self, slot: u32, mut hot: SlotState) {
        if self.states.get(slot as usize).is_some_and(|before| before.flags.has(SlotFlags::LEADER_CHANGED)) {
            hot.flags.set(SlotFlags::LEADER_CHANGED);
        }
        put(&mut self.states, slot, hot);
        put(&mut self.replicas, slot, LocalReplica::NONE);
        self.timers.grow(self.states.len());
    }

    /// Whether a slot is free, or only holds the tombstone of a dynamic group.
    pub(crate) fn is_vacant(&self, slot: u32) -> bool {
        self.table.is_dynamic(slot) && !self.replica(slot).number.is_some()
    }

    #[inline]
    pub(crate) fn id(&self, slot: u32) -> GroupId {
        self.table.ids()[slot as usize]
    }

    /// All ids, by slot.
    pub(crate) fn ids(&self) -> &[GroupId] {
        self.table.ids()
    }

    /// The table that [`table::find_slot`] searches.
    pub(crate) fn sorted(&self) -> &[(GroupId, u32)] {
        self.table.sorted()
    }

    #[inline]
    pub(crate) fn slot_of(&self, group: GroupId) -> Option<u32> {
        self.table.slot_of(group)
    }

    /// The hot state of all groups, by slot.
    #[inline]
    pub(crate) fn states(&self) -> &[SlotState] {
        &self.states
    }

    #[inline]
    pub(crate) fn states_mut(&mut self) -> &mut [SlotState] {
        &mut self.states
    }

    #[inline]
    pub(crate) fn replica(&self, slot: u32) -> &LocalReplica {
        &self.replicas[slot as usize]
    }

    pub(crate) fn set_replica(&mut self, slot: u32, replica: LocalReplica) {
        self.replicas[slot as usize] = replica;
    }

    // -- timers -------------------------------------------------------------------------------------------------------

    /// Arms a group's timer, unless the deadline is `NEVER`.
    #[inline]
    pub(crate) fn arm(&mut self, slot: u32, deadline: Moment) {
        if deadline != Moment::NEVER {
            self.timers.arm(slot, deadline);
        }
    }

    #[inline(always)]
    pub(crate) fn prefetch_timer(&self, slot: u32) {
        self.timers.prefetch(slot);
    }

    /// Appends the groups whose timers have expired to `slots`.
    #[inline]
    pub(crate) fn take_expired(&mut self, now: Moment, slots: &mut Vec<u32>) {
        self.timers.expired(now, slots);
    }

    #[inline]
    pub(crate) fn next_timer(&self) -> Moment {
        self.timers.next()
    }

    // -- work queues --------------------------------------------------------------------------------------------------

    /// Queues a group for [`logdrive_shard::Group::flush`] at the end of the turn.
    #[inline(always)]
    pub(crate) fn queue_flush(&mut self, slot: u32) {
        if self[slot].flags.set(SlotFlags::FLUSH) {
            self.flush.push(slot);
        }
    }

    /// Moves the groups to flush into `slots`, which must be empty. The caller clears each one's [`SlotFlags::FLUSH`] as it gets to it.
    #[inline]
    pub(crate) fn take_flushes(&mut self, slots: &mut Vec<u32>) {
        std::mem::swap(&mut self.flush, slots);
    }

    #[inline]
    pub(crate) fn has_flushes(&self) -> bool {
        !self.flush.is_empty()
    }

    /// Queues a group that has entries to apply.
    #[inline]
    pub(crate) fn queue_apply(&mut self, slot: u32) {
        if self[slot].flags.set(SlotFlags::APPLY) {
            self.apply.push_back(slot);
        }
    }

    /// Takes the next group with entries to apply. Follow it with [`Groups::end_apply`].
    #[inline(always)]
    pub(crate) fn begin_apply(&mut self) -> Option<u32> {
        self.apply.pop_front()
    }

    /// The group at a position in the queue of those with entries to apply.
    #[inline(always)]
    pub(crate) fn peek_apply(&self, position: usize) -> Option<u32> {
        self.apply.get(position).copied()
    }

    /// Puts a group back at the end of the queue if it has more to apply.
    #[inline]
    pub(crate) fn end_apply(&mut self, slot: u32, has_more: bool) {
        if has_more {
            self.apply.push_back(slot);
        } else {
            self[slot].flags.clear(SlotFlags::APPLY);
        }
    }

    #[inline]
    pub(crate) fn apply_queue_len(&self) -> usize {
        self.apply.len()
    }

    /// Queues a group whose reads may be ready.
    #[inline]
    pub(crate) fn queue_reads(&mut self, slot: u32) {
        if self[slot].flags.set(SlotFlags::READS) {
            self.reads.push_back(slot);
        }
    }

    /// The groups that [`Groups::pop_reads`] would return, in order.
    #[inline]
    pub(crate) fn queued_reads(&self) -> impl Iterator<Item = u32> {
        self.reads.iter().copied()
    }

    #[inline]
    pub(crate) fn pop_reads(&mut self) -> Option<u32> {
        let slot = self.reads.pop_front()?;
        self[slot].flags.clear(SlotFlags::READS);
        Some(slot)
    }

    #[inline]
    pub(crate) fn has_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    /// Schedules a leader to send its commit index to its followers after `delay`.
    #[inline]
    pub(crate) fn queue_commit_notice(&mut self, slot: u32, now: Moment, delay: Duration) {
        if self[slot].flags.set(SlotFlags::COMMIT_NOTICE) {
            self.notices.push_back((now.after(delay), slot));
        }
    }

    #[inline]
    pub(crate) fn pop_commit_notice(&mut self, now: Moment) -> Option<u32> {
        let &(_, slot) = self.notices.front().filter(|first| first.0 <= now)?;
        self.notices.pop_front();
        self[slot].flags.clear(SlotFlags::COMMIT_NOTICE);
        Some(slot)
    }

    /// The group at a position in the queue of commit notices, if its notice is due.
    #[inline(always)]
    pub(crate) fn peek_commit_notice(&self, position: usize, now: Moment) -> Option<u32> {
        self.notices.get(position).filter(|notice| notice.0 <= now).map(|notice| notice.1)
    }

    #[inline]
    pub(crate) fn next_commit_notice(&self) -> Moment {
        self.notices.front().map_or(Moment::NEVER, |first| first.0)
    }

    /// Queues a group whose leader must be reported to the runtime again.
    pub(crate) fn queue_leader_change(&mut self, slot: u32) {
        if self[slot].flags.set(SlotFlags::LEADER_CHANGED) {
            self.leader_changes.push(slot);
        }
    }

    /// Empties the queue of leader changes into `changed`.
    #[inline]
    pub(crate) fn take_leader_changes(&mut self, mut changed: impl FnMut(u32)) {
        for slot in self.leader_changes.drain(..) {
            self.states[slot as usize].flags.clear(SlotFlags::LEADER_CHANGED);
            changed(slot);
        }
    }
}

impl Index<u32> for Groups {
    type Output = SlotState;

    #[inline(always)]
    fn index(&self, slot: u32) -> &SlotState {
        &self.states[slot as usize]
    }
}

impl IndexMut<u32> for Groups {
    #[inline(always)]
    fn index_mut(&mut self, slot: u32) -> &mut SlotState {
        &mut self.states[slot as usize]
    }
}
