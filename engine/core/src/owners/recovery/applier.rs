//! Applies recovered entries to the state machine, in large batches.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{GroupId, Intent, LogIndex, Membership, Moment};

use super::group::TailEntry;
use super::leftovers::Leftovers;
use crate::api::{ApplyEntry, COSTLY_PER_CALL_MAX, Replies, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::owners::machine::crash_marker::{Care, Entries};
use crate::owners::machine::merge::apply_merge;
use crate::owners::machine::sessions::Sessions;
use crate::owners::machine::split::{Seed, SeedState, apply_split, moved_to};
use crate::owners::machine::suspects::Suspects;
use crate::panics::contained;
use crate::wire::EntryKind;

/// Payload bytes applied in one call.
const CALL_BYTES: usize = 64 << 10;
/// An entry's size for that limit, in addition to its payload.
const ENTRY_BYTES: usize = 64;
/// The most calls of [`StateMachine::tidy`] after one call that applies entries.
const TIDY_CALLS_MAX: u64 = 1 << 10;
/// The machine gets one call for this much that it has deleted, so that other background work does not slow down a start.
const FREED_BYTES_PER_TIDY: u64 = 4 << 10;

/// The state machine during recovery, and the entries that wait to be applied.
pub(super) struct Applier {
    pub(super) machine: ErasedMachine,
    /// The machine is on disk. Entries stay in the log, and the running core applies them.
    pub(super) is_deferred: bool,
    bytes: Vec<u8>,
    /// Slot, index, end of the payload in `bytes`.
    pub(super) entries: Vec<(u32, u64, usize)>,
    /// How many of them may cost far more than their size suggests.
    costly: u32,
    replies: Replies,
    pub(super) sessions: Sessions,
    now: Moment,
    pub(super) applied: u64,
    /// Whether panics are caught. After one, nothing more is applied, and `panicked` has its message.
    contains: bool,
    pub(super) panicked: Option<String>,
    /// The seeds of the latest splits, by the slot of the parent.
    pub(super) seeds: BTreeMap<u32, Seed>,
    /// Those of splits that have ended, if the child has no snapshot here. The node may be their last copy.
    pub(super) unsaved_seeds: Vec<(u32, Seed)>,
    /// The groups that start from a snapshot.
    pub(super) saved: BTreeSet<GroupId>,
    pub(super) leftovers: Leftovers,
    pub(super) suspects: Suspects,
    /// By slot: the largest state that entries were applied to.
    pub(super) peaks: Vec<u64>,
    /// For the entry that is being pushed.
    care: Care,
}

impl Applier {
    pub(super) fn new(machine: ErasedMachine, sessions: Sessions, now: Moment, contains: bool) -> Applier {
        Applier {
            machine,
            is_deferred: false,
            bytes: Vec::new(),
            entries: Vec::new(),
            costly: 0,
            replies: Replies::default(),
            sessions,
            now,
            applied: 0,
            contains,
            panicked: None,
            seeds: BTreeMap::new(),
            unsaved_seeds: Vec::new(),
            saved: BTreeSet::new(),
            leftovers: Leftovers::default(),
            suspects: Suspects::default(),
            peaks: Vec::new(),
            care: Care::Shared,
        }
    }

    pub(super) fn push(&mut self, ids: &[GroupId], slot: u32, index: u64, entry: &TailEntry) {
        let group = ids[slot as usize];
        if self.suspects.care(group, index).0 == Care::Suspect {
            self.flush(ids);
            self.care = Care::Suspect;
            self.add(ids, slot, index, entry);
            self.flush(ids);
            self.care = Care::Shared;
            if self.panicked.is_none() {
                self.suspects.on_passed(group, index);
            }
            return;
        }
        // The records are sorted by group, so the calls stay large.
        if self.entries.last().is_some_and(|last| last.0 != slot) && self.suspects.marker.has_died() {
            self.flush(ids);
        }
        self.add(ids, slot, index, entry);
    }

    fn add(&mut self, ids: &[GroupId], slot: u32, index: u64, entry: &TailEntry) {
        if self.panicked.is_some() {
            return;
        }
        if self.machine.has_split() {
            let moved = || moved_to(&self.machine, slot, entry.kind, &entry.payload);
            match self.suspects.marker.during(Some(Entries::one(ids[slot as usize], index)), self.care, moved)
            {
                Ok(None) => {}
                Ok(Some(_)) => return self.sessions.outcomes.note(slot, index, None),
                Err(message) => return self.fail(message),
            }
        }
        let payload = match entry.kind {
            EntryKind::Payload => &entry.payload[..],
            EntryKind::Session => {
                match self.sessions.admit(slot, index, &entry.payload, self.entries.len(), self.now) {
                    Some(command) => command,
                    None => return self.sessions.note_skipped(slot, index, (entry.kind, &entry.payload)),
                }
            }
            EntryKind::Config => return self.apply_config(ids, slot, LogIndex(index), &entry.payload),
            EntryKind::Empty => return,
        };
        self.bytes.extend_from_slice(payload);
        self.replies.set_term(self.entries.len(), entry.term);
        self.entries.push((slot, index, self.bytes.len()));
        self.costly += u32::from(self.machine.costly().is_some_and(|is_costly| is_costly(payload)));
        let is_full = self.bytes.len() + self.entries.len() * ENTRY_BYTES >= CALL_BYTES;
        if is_full || self.costly >= COSTLY_PER_CALL_MAX {
            self.flush(ids);
        }
    }

    /// After a death, each call is for one group.
    fn call_care(&self) -> Care {
        if self.suspects.marker.has_died() { self.care.max(Care::Alone) } else { self.care }
    }

    fn fail(&mut self, message: String) {
        assert!(self.contains, "the state machine failed: {message}");
        self.panicked = Some(message);
        self.entries.clear();
    }

    fn apply_config(&mut self, ids: &[GroupId], slot: u32, index: LogIndex, bytes: &[u8]) {
        let membership = Membership::decode(bytes);
        let intent = membership.as_ref().ok().and_then(Membership::intent);
        // Any configuration after a split finishes it, unless it was forced.
        if !matches!(intent, Some(Intent::Refound { .. } | Intent::Split { reserved_at: LogIndex(0), .. })) {
            self.end_split(slot);
        }
        let Ok(membership) = membership else { return self.leftovers.forget(slot) };
        self.leftovers.on_configuration(slot, ids[slot as usize], index, &membership);
        if membership.intent().is_none() {
            self.sessions.follow(slot, None);
            return drop(self.sessions.take_parcel(slot));
        }
        self.flush(ids);
        if self.panicked.is_some() || crate::mutant::SPLIT_NOT_REPLAYED.on() {
            return;
        }
        let care = self.call_care();
        let split = || {
            contained(|| {
                if !crate::mutant::MERGE_NOT_REPLAYED.on() {
                    apply_merge(&mut self.machine, &mut self.sessions, slot, index, &membership)?;
                }
                apply_split(&mut self.machine, &self.sessions, slot, index, &membership)
            })
        };
        let entry = Some(Entries::one(ids[slot as usize], index.0));
        match self.suspects.marker.during(entry, care, split).and_then(|split| split) {
            Ok(seed) => self.seeds.extend(seed.map(|seed| (slot, seed))),
            Err(message) => self.fail(message),
        }
    }

    fn end_split(&mut self, slot: u32) {
        let Some(seed) = self.seeds.get_mut(&slot) else { return };
        if self.saved.contains(&seed.child) || crate::mutant::START_DROPS_SEED.on() {
            seed.state = SeedState::Unneeded;
        } else {
            self.unsaved_seeds.extend(self.seeds.remove_entry(&slot));
        }
    }

    /// Starts the slot of a dynamic group.
    pub(super) fn add_slot(&mut self, slot: u32, group: GroupId) {
        self.sessions.add_slot(slot, group);
        if self.panicked.is_none() {
            self.machine.add_group(slot, group);
        }
    }

    /// Drops the state of a group.
    pub(super) fn forget(&mut self, ids: &[GroupId], slot: u32) {
        self.seeds.remove(&slot);
        self.unsaved_seeds.retain(|(parent, _)| *parent != slot);
        self.leftovers.forget(slot);
        self.flush(ids);
        self.peaks.get_mut(slot as usize).into_iter().for_each(|peak| *peak = 0);
        if self.panicked.is_some() {
            return;
        }
        self.machine.forget(slot);
        self.sessions.forget(slot);
    }

    /// Applies the entries that wait.
    pub(super) fn flush(&mut self, ids: &[GroupId]) {
        let (mut bytes, mut waiting) = (std::mem::take(&mut self.bytes), std::mem::take(&mut self.entries));
        let mut start = 0;
        let to_entry = |&(slot, index, end): &(u32, u64, usize)| {
            let payload = &bytes[std::mem::replace(&mut start, end)..end];
            ApplyEntry { slot, group: ids[slot as usize], index: LogIndex(index), payload }
        };
        let call: Vec<_> = waiting.iter().map(to_entry).collect();
        self.apply(&call);
        bytes.clear();
        waiting.clear();
        (self.bytes, self.entries, self.costly) = (bytes, waiting, 0);
    }

    /// One call of the state machine.
    fn apply(&mut self, entries: &[ApplyEntry<'_>]) {
        let mut bytes_before = 0;
        if let (Some(first), Some(last), None) = (entries.first(), entries.last(), &self.panicked) {
            bytes_before = self.note_peaks(entries);
            let is_one_group = entries.iter().all(|entry| entry.slot == first.slot);
            let marked = Entries { group: first.group, first: first.index.0, last: last.index.0 };
            let call = self.suspects.marker.begin(is_one_group.then_some(marked), self.call_care());
            let (machine, replies) = (&mut self.machine, &mut self.replies);
            let mut apply = || {
                machine.apply(entries, replies);
                assert_eq!(replies.len(), entries.len(), "the state machine gives one reply per entry");
            };
            match self.contains {
                true => self.panicked = contained(apply).err(),
                false => apply(),
            }
            self.suspects.marker.end(call);
        }
        if self.panicked.is_some() {
            return;
        }
        if self.sessions.has_unsettled() {
            // No client waits for the answers, but the sessions must save the replies as in the previous run.
            for n in 0..entries.len() {
                while self.sessions.next_before(n).is_some() {}
                self.sessions.executed(n, self.replies.get(n));
            }
            while self.sessions.next_before(entries.len()).is_some() {}
            self.sessions.end_batch();
        }
        if self.machine.feeds_replies() {
            self.sessions.outcomes.note_replies(entries, &self.replies);
        }
        self.applied += entries.len() as u64;
        self.replies.clear();
        // Otherwise, everything that the log deletes would stay in memory until its end.
        let freed = bytes_before.saturating_sub(self.note_peaks(entries));
        let calls = freed.div_ceil(FREED_BYTES_PER_TIDY) + u64::from(!entries.is_empty());
        (0..calls.min(TIDY_CALLS_MAX)).take_while(|_| self.machine.tidy()).for_each(drop);
    }

    /// Returns the size of the groups that these entries are for.
    fn note_peaks(&mut self, entries: &[ApplyEntry<'_>]) -> u64 {
        let mut total = 0_u64;
        for slot in entries.chunk_by(|one, next| one.slot == next.slot).map(|run| run[0].slot) {
            let at = slot as usize;
            self.peaks.resize(self.peaks.len().max(at + 1), 0);
            let bytes = self.machine.state_bytes(slot);
            (self.peaks[at], total) = (self.peaks[at].max(bytes), total.saturating_add(bytes));
        }
        total
    }
}
