//! Calls the state machine and catches its panics. Tracks the groups that a panic has stopped, and those whose state is being rebuilt.

use std::collections::BTreeMap;

use logdrive_shard::{Group, LogIndex, NodeId};

use super::crash_marker::CrashMarker;
use super::suspects::Suspects;
use crate::api::{ApplyEntry, ApplyFailure, Error, Replies, StateMachine};
use crate::core::base::slot::SlotFlags;
use crate::core::groups::Groups;
use crate::core::groups::table::SlotTable;
use crate::panics::contained;

/// A group that a panic has stopped.
#[derive(Debug)]
struct Stopped {
    failure: &'static ApplyFailure,
    /// Voters that were offered leadership since they last connected or resumed.
    tried: Vec<NodeId>,
    /// Bytes appended to its log since it stopped.
    log_bytes: u64,
}

/// A call of the state machine panicked.
#[derive(Debug)]
pub(crate) struct Panicked {
    /// The entry, if there was only one.
    pub(crate) at: Option<(u32, LogIndex)>,
    pub(crate) message: String,
}

/// Contains the panics of a core's state machine.
pub(crate) struct PanicGuard<M> {
    /// Creates a new state machine. Without it, panics are not caught.
    make: Option<Box<dyn FnMut() -> M>>,
    stopped: BTreeMap<u32, Stopped>,
    /// By slot: the reason for the latest stop.
    reasons: BTreeMap<u32, &'static ApplyFailure>,
    /// Groups whose state is being rebuilt, with the index that each had reached.
    behind: BTreeMap<u32, LogIndex>,
    /// Entries are applied one at a time until the rebuild is complete.
    one_by_one: bool,
    /// Times that the state machine panicked at an entry.
    panics: u64,
    pub(crate) suspects: Suspects,
}

impl<M: StateMachine> PanicGuard<M> {
    pub(crate) fn new(make: Option<Box<dyn FnMut() -> M>>, marker: CrashMarker) -> PanicGuard<M> {
        let suspects = Suspects::new(marker);
        PanicGuard {
            suspects,
            make,
            stopped: BTreeMap::new(),
            reasons: BTreeMap::new(),
            behind: BTreeMap::new(),
            one_by_one: false,
            panics: 0,
        }
    }

    /// Replaces a state machine that panicked during recovery with an empty one, and returns whether it did. The rebuild identifies
    /// the entry.
    pub(crate) fn replace_broken(
        &mut self,
        current: &mut M,
        panicked: Option<String>,
        table: &SlotTable,
    ) -> bool {
        let (Some(message), Some(make)) = (panicked, &mut self.make) else { return false };
        tracing::error!(
            message,
            "the state machine panicked during recovery; applying entries one at a time to find the cause"
        );
        let mut machine = make();
        open_machine(&mut machine, table);
        let broken = std::mem::replace(current, machine);
        if contained(|| drop(broken)).is_err() {
            tracing::warn!("the state machine panicked again while being dropped");
        }
        self.one_by_one = true;
        true
    }

    /// Applies entries. After an error the machine must not be used any more.
    pub(crate) fn apply(
        &self,
        machine: &mut M,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> Result<(), Panicked> {
        let mut apply = |entries: &[ApplyEntry<'_>]| {
            let before = replies.len();
            machine.apply(entries, replies);
            assert_eq!(replies.len() - before, entries.len(), "the state machine gives one reply per entry");
        };
        if self.make.is_none() {
            apply(entries);
            return Ok(());
        }
        let at_once = if self.one_by_one { 1 } else { entries.len().max(1) };
        for entries in entries.chunks(at_once) {
            contained(|| apply(entries)).map_err(|message| {
                let at =
                    entries.first().filter(|_| entries.len() == 1).map(|entry| (entry.slot, entry.index));
                Panicked { at, message }
            })?;
        }
        Ok(())
    }

    /// Answers a read as of a time; see [`StateMachine::query_at`]. A read changes nothing, so the machine stays usable after a
    /// panic.
    pub(crate) fn query(
        &self,
        machine: &M,
        (slot, time): (u32, u64),
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> Result<bool, Error> {
        reply.clear();
        let answer = || match machine.query_moved(slot, request) {
            Some(group) if !crate::mutant::MOVED_READ_SERVED.on() => Err(Error::Moved { group }),
            _ => Ok(machine.query_at(time, slot, request, reply)),
        };
        self.call_read_only(answer).unwrap_or_else(|message| {
            tracing::error!(slot, message, "the state machine panicked during a read");
            reply.clear();
            Err(Error::QueryFailed)
        })
    }

    /// Runs a call that cannot change the machine. If it panics, returns the message.
    pub(crate) fn call_read_only<R>(&self, call_read_only: impl FnOnce() -> R) -> Result<R, String> {
        if self.make.is_none() { Ok(call_read_only()) } else { contained(call_read_only) }
    }

    /// The last index that may be applied. For a stopped group it precedes the failed entry.
    pub(crate) fn limit(&self, slot: u32, applicable: u64) -> u64 {
        let stopped = self.stopped.get(&slot);
        stopped.map_or(applicable, |stopped| applicable.min(stopped.failure.index.0 - 1))
    }

    /// Why a group has stopped.
    pub(crate) fn failure(&self, slot: u32) -> Option<&'static ApplyFailure> {
        self.stopped.get(&slot).map(|stopped| stopped.failure)
    }

    pub(crate) fn failures(&self) -> impl Iterator<Item = &'static ApplyFailure> {
        self.stopped.values().map(|stopped| stopped.failure)
    }

    pub(crate) fn count(&self) -> u32 {
        self.stopped.len() as u32
    }

    pub(crate) fn note_panic(&mut self) {
        self.panics += 1;
    }

    pub(crate) fn panics(&self) -> u64 {
        self.panics
    }

    /// Whether a group's state is still being rebuilt. No snapshot is taken meanwhile.
    pub(crate) fn is_behind(&self, slot: u32) -> bool {
        !self.behind.is_empty() && self.behind.contains_key(&slot)
    }

    /// Whether this stopped member has yet to offer leadership to `voter`.
    pub(crate) fn may_ask(&self, slot: u32, voter: NodeId) -> bool {
        self.stopped.get(&slot).is_some_and(|stopped| !stopped.tried.contains(&voter))
    }

    pub(crate) fn asked(&mut self, slot: u32, voter: NodeId) {
        if let Some(stopped) = self.stopped.get_mut(&slot) {
            stopped.tried.push(voter);
        }
    }

    pub(crate) fn ask_again(&mut self, slot: u32, voter: NodeId) {
        if let Some(stopped) = self.stopped.get_mut(&slot) {
            stopped.tried.retain(|tried| *tried != voter);
        }
    }

    /// Whether a stopped member, which stores entries for the others, has room for more.
    pub(crate) fn takes_entries(&self, slot: u32, bytes_max: u64) -> bool {
        self.stopped.get(&slot).is_none_or(|stopped| stopped.log_bytes < bytes_max)
    }

    /// Counts bytes that a stopped member has accepted.
    pub(crate) fn on_taken(&mut self, slot: u32, bytes: u64) {
        if let Some(stopped) = self.stopped.get_mut(&slot) {
            stopped.log_bytes += bytes;
        }
    }

    pub(crate) fn catches_panics(&self) -> bool {
        self.make.is_some()
    }

    /// A new, empty state machine; `None` if the core was opened without a factory.
    pub(crate) fn new_machine(&mut self, table: &SlotTable) -> Option<M> {
        let mut machine = self.make.as_mut()?();
        open_machine(&mut machine, table);
        Some(machine)
    }

    /// Applies entries one at a time until all groups are rebuilt, to find the entry that panics.
    pub(crate) fn isolate_entries(&mut self) {
        self.one_by_one = true;
    }

    /// Stops a group before the entry that failed.
    pub(crate) fn stop(&mut self, groups: &mut Groups, slot: u32, failure: ApplyFailure) {
        // Errors are copied by the thousand, so the reason is leaked, once for each entry that a group stops at.
        let known = self.reasons.get(&slot).copied().filter(|known| **known == failure);
        let failure = known.unwrap_or_else(|| Box::leak(Box::new(failure)));
        self.reasons.insert(slot, failure);
        self.stopped.insert(slot, Stopped { failure, tried: Vec::new(), log_bytes: 0 });
        groups[slot].flags.set(SlotFlags::STOPPED);
    }

    /// Lets a group continue, because a snapshot replaced the entry or the group started a new life.
    pub(crate) fn resume(&mut self, groups: &mut Groups, slot: u32) {
        self.behind.remove(&slot);
        self.suspects.on_passed(groups.id(slot), u64::MAX);
        self.lift_stop(groups, slot);
    }

    /// Lets a stopped group try its entry again.
    pub(crate) fn lift_stop(&mut self, groups: &mut Groups, slot: u32) {
        if self.stopped.remove(&slot).is_some() {
            groups[slot].flags.clear(SlotFlags::STOPPED);
        }
    }

    /// A group counts as being rebuilt until it is applied at least up to `index`.
    pub(crate) fn rebuild_until(&mut self, slot: u32, index: LogIndex) {
        let target = self.behind.entry(slot).or_default();
        *target = index.max(*target);
    }

    /// Takes the groups whose rebuild is complete.
    pub(crate) fn take_rebuilt(&mut self, groups: &Groups, raft: &[Group]) -> Vec<u32> {
        let mut rebuilt = Vec::new();
        if self.behind.is_empty() {
            return rebuilt;
        }
        self.behind.retain(|&slot, &mut target| {
            let stops_at = self.stopped.get(&slot).map(|stopped| LogIndex(stopped.failure.index.0 - 1));
            // The entries that it had applied are still in the log, unless the log was restarted.
            let last = raft[slot as usize].last_index();
            let is_rebuilt = groups[slot].applied >= stops_at.unwrap_or(target).min(target).min(last);
            rebuilt.extend(is_rebuilt.then_some(slot));
            !is_rebuilt
        });
        if self.behind.is_empty() {
            self.one_by_one = false;
        }
        rebuilt
    }

    /// A node has connected and may run a different program now, so it may be asked to lead again. Returns the stopped groups.
    pub(crate) fn on_node_connected(&mut self, node: NodeId) -> Vec<u32> {
        for stopped in self.stopped.values_mut() {
            stopped.tried.retain(|tried| *tried != node);
        }
        self.stopped.keys().copied().collect()
    }
}

fn open_machine<M: StateMachine>(machine: &mut M, table: &SlotTable) {
    machine.open(table.configured());
    table.dynamic().for_each(|(slot, group)| machine.add_group(slot, group));
}
