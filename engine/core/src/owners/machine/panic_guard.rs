//! Calls the state machine and catches its panics. Tracks the groups whose state is being rebuilt.

use std::collections::BTreeMap;

use logdrive_shard::{Group, GroupId, LogIndex, Moment};

use super::crash_marker::CrashMarker;
use super::stops::Stops;
use super::suspects::Suspects;
use crate::api::{ApplyEntry, ApplyFailure, Error, Replies, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::base::queries;
use crate::owners::groups::Groups;
use crate::owners::groups::table::SlotTable;
use crate::panics::contained;

/// A call of the state machine panicked.
#[derive(Debug)]
pub(crate) struct Panicked {
    /// The entry, if there was only one.
    pub(crate) at: Option<(u32, LogIndex)>,
    pub(crate) message: String,
}

/// A group that is stopped, because a rebuild lacked the descriptors or memory to load its snapshot.
#[derive(Clone, Copy)]
pub(crate) struct Unloaded {
    /// The index that it had applied.
    pub(crate) reached: LogIndex,
    /// Why it had stopped before, if it had.
    pub(crate) stop: Option<&'static ApplyFailure>,
}

/// Contains the panics of a core's state machine.
pub(crate) struct PanicGuard {
    /// Creates a new state machine. Without it, panics are not caught.
    make: Option<Box<dyn FnMut() -> ErasedMachine>>,
    /// Groups whose state is being rebuilt, with the index that each had reached.
    behind: BTreeMap<u32, LogIndex>,
    /// Entries are applied one at a time until the rebuild is complete.
    one_by_one: bool,
    /// Times that the state machine panicked at an entry.
    panics: u64,
    pub(crate) suspects: Suspects,
    /// By slot.
    pub(crate) unloaded: BTreeMap<u32, Unloaded>,
    /// When to try their snapshots again.
    pub(crate) next_reload: Moment,
}

impl PanicGuard {
    pub(crate) fn new(make: Option<Box<dyn FnMut() -> ErasedMachine>>, marker: CrashMarker) -> PanicGuard {
        let suspects = Suspects::new(marker);
        PanicGuard {
            suspects,
            make,
            behind: BTreeMap::new(),
            one_by_one: false,
            panics: 0,
            unloaded: BTreeMap::new(),
            next_reload: Moment::NEVER,
        }
    }

    /// Replaces a state machine that panicked during recovery with an empty one, and returns whether it did. The rebuild identifies
    /// the entry.
    pub(crate) fn replace_broken(
        &mut self,
        current: &mut ErasedMachine,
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
        machine: &mut ErasedMachine,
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
        machine: &ErasedMachine,
        group: GroupId,
        (slot, time): (u32, u64),
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> Result<bool, Error> {
        reply.clear();
        let answer = || match machine.query_moved(slot, request) {
            Some(group) if !crate::mutant::MOVED_READ_SERVED.on() => Err(Error::Moved { group }),
            _ => Ok(machine.query_at(time, slot, request, reply)),
        };
        let scope = queries::Scope::of(group, machine.supports_splits());
        queries::run(scope, request, || self.call_read_only(answer))?.unwrap_or_else(|message| {
            tracing::error!(slot, message, "the state machine panicked during a read");
            reply.clear();
            Err(Error::QueryFailed)
        })
    }

    /// Runs a call that cannot change the machine. If it panics, returns the message.
    pub(crate) fn call_read_only<R>(&self, call_read_only: impl FnOnce() -> R) -> Result<R, String> {
        if self.make.is_none() { Ok(call_read_only()) } else { contained(call_read_only) }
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

    pub(crate) fn catches_panics(&self) -> bool {
        self.make.is_some()
    }

    /// A new, empty state machine; `None` if the core was opened without a factory.
    pub(crate) fn new_machine(&mut self, table: &SlotTable) -> Option<ErasedMachine> {
        let mut machine = self.make.as_mut()?();
        open_machine(&mut machine, table);
        Some(machine)
    }

    /// Applies entries one at a time until all groups are rebuilt, to find the entry that panics.
    pub(crate) fn isolate_entries(&mut self) {
        self.one_by_one = true;
    }

    /// Lets a group continue, because a snapshot replaced the entry or the group started a new life.
    pub(crate) fn resume(&mut self, stops: &mut Stops, groups: &mut Groups, slot: u32) {
        self.behind.remove(&slot);
        self.unloaded.remove(&slot);
        self.suspects.on_passed(groups.id(slot), u64::MAX);
        stops.lift_stop(groups, slot);
    }

    /// A group counts as being rebuilt until it is applied at least up to `index`.
    pub(crate) fn rebuild_until(&mut self, slot: u32, index: LogIndex) {
        let target = self.behind.entry(slot).or_default();
        *target = index.max(*target);
    }

    /// Takes the groups whose rebuild is complete.
    pub(crate) fn take_rebuilt(&mut self, stops: &Stops, groups: &Groups, raft: &[Group]) -> Vec<u32> {
        let mut rebuilt = Vec::new();
        if self.behind.is_empty() {
            return rebuilt;
        }
        self.behind.retain(|&slot, &mut target| {
            let stops_at = stops.failure(slot).map(|failure| LogIndex(failure.index.0 - 1));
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
}

fn open_machine(machine: &mut ErasedMachine, table: &SlotTable) {
    machine.open(table.configured());
    table.dynamic().for_each(|(slot, group)| machine.add_group(slot, group));
}
