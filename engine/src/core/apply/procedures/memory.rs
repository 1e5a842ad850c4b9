//! Applying the entries that are committed and locally durable, in one call to the state machine for all groups.

use logdrive_shard::{Group, LogIndex, Membership, SessionEntry, SessionOp};
use logdrive_wal::Disk;

use crate::api::{ApplyEntry, COSTLY_PER_CALL_MAX, Error, StateMachine};
use crate::core::base::buggify::APPLY_ONE;
use crate::core::base::slot::SlotFlags;
use crate::core::groups::Groups;
use crate::core::log::cold_reads::ReadPurpose;
use crate::core::machine::crash_marker::{Care, Entries};
use crate::core::machine::panic_guard::Panicked;
use crate::core::machine::sessions::{SessionAnswer, Sessions};
use crate::core::machine::split::moved_to;
use crate::core::parts::Parts;
use crate::core::requests::Requests;
use crate::core::state::{ApplyRange, Core};
use crate::mutant;
use crate::prefetch::{AHEAD, prefetch};
use crate::wire::EntryKind;

/// An entry's cost against the turn's budget, in addition to its payload.
pub(in crate::core) const ENTRY_COST_BYTES: u64 = 64;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Applies entries up to the turn's budget. The rest waits for the next turn.
    pub(in crate::core) fn apply_committed(&mut self) {
        if self.parts.groups.apply_queue_len() == 0 {
            return;
        }
        let mut budget = self.parts.settings.apply_bytes_per_turn.max(1);
        if self.parts.log.strikes(APPLY_ONE) {
            budget = 1;
        }
        while budget > 0 && self.apply_some(&mut budget) {}
    }

    /// Applies entries in one call of the state machine. True if there may be more for this turn: the call was ended early.
    fn apply_some(&mut self, budget: &mut u64) -> bool {
        let mut ranges = std::mem::take(&mut self.scratch.ranges);
        let (is_cut, care) = self.choose_ranges(&mut ranges, budget);
        let entries = match ranges[..] {
            [ApplyRange { slot, first, last, .. }] => {
                Some(Entries { group: self.parts.groups.id(slot), first, last })
            }
            _ => None,
        };
        let call = (!ranges.is_empty()).then(|| self.guard.suspects.marker.begin(entries, care));
        let is_applied = self.apply_ranges(ranges, budget);
        call.into_iter().for_each(|call| self.guard.suspects.marker.end(call));
        if let Some(Entries { group, last, .. }) = entries.filter(|_| is_applied) {
            self.guard.suspects.on_passed(group, last);
        }
        is_applied && is_cut
    }

    /// Returns false if the state machine failed.
    fn apply_ranges(&mut self, mut ranges: Vec<ApplyRange>, budget: &mut u64) -> bool {
        let mut entries = recycle(std::mem::take(&mut self.scratch.entries));
        // Almost always empty.
        let mut configs = Vec::new();
        let (parts, may_have_split) = (&mut self.parts, self.machine.has_split());
        let mut failure = None;
        'batch: for &ApplyRange { slot, first, last, .. } in &ranges {
            let (hot, group) = (&parts.groups[slot], parts.groups.id(slot));
            for index in first..=last {
                let entry = parts.log.entry(hot, slot, ReadPurpose::Apply, index);
                let (kind, payload) = entry.expect("the chosen entries are in memory");
                if may_have_split
                    && let Some(moved) = moved_to(&self.machine, slot, kind, payload).transpose()
                {
                    match moved {
                        Ok(group) => self.sessions.skip(slot, index, entries.len(), Error::Moved { group }),
                        Err(message) => {
                            failure = Some(Panicked { at: Some((slot, LogIndex(index))), message });
                            break 'batch;
                        }
                    }
                    self.sessions.skipped.insert(slot, index);
                    continue;
                }
                let payload = match kind {
                    EntryKind::Payload => payload,
                    EntryKind::Session => {
                        let command = self.sessions.admit(slot, index, payload, entries.len(), parts.now);
                        let Some(command) = command else {
                            self.sessions.skipped.insert(slot, index);
                            continue;
                        };
                        command
                    }
                    EntryKind::Config => {
                        configs.push((slot, LogIndex(index), payload.to_vec()));
                        continue;
                    }
                    EntryKind::Empty => continue,
                };
                entries.push(ApplyEntry { slot, group, index: LogIndex(index), payload });
            }
        }
        let replies = &mut self.scratch.replies;
        if failure.is_none() && !entries.is_empty() {
            failure = self.guard.apply(&mut self.machine, &entries, replies).err();
        }
        if let Some(panicked) = failure {
            replies.clear();
            self.scratch.entries = recycle(entries);
            self.on_panic(panicked, ranges.drain(..).map(|range| (range.slot, range.last)));
            self.scratch.ranges = ranges;
            return false;
        }
        let cost = replies.cost();
        *budget = budget.saturating_sub(cost);
        parts.counters.applied += entries.len() as u64;
        let has_sessions = self.sessions.has_unsettled();
        let (requests, groups, raft) = (&mut parts.requests, &mut parts.groups, &self.raft[..]);
        for (n, entry) in entries.iter().enumerate() {
            if has_sessions {
                answer_sessions(requests, groups, raft, &mut self.sessions, n);
                self.sessions.executed(n, replies.get(n));
            }
            let at = (entry.slot, entry.index.0);
            requests.answer_proposal(groups, raft, at, Ok(entry.index), replies.get(n));
        }
        if has_sessions {
            answer_sessions(requests, groups, raft, &mut self.sessions, entries.len());
            self.sessions.end_batch();
        }
        self.scratch.entries = recycle(entries);
        replies.clear();
        self.count_growth(cost);
        self.end_batch(ranges, &configs)
    }

    /// Updates the groups of a batch that was applied. Returns false if the state machine failed at a split.
    fn end_batch(&mut self, mut ranges: Vec<ApplyRange>, configs: &[(u32, LogIndex, Vec<u8>)]) -> bool {
        for (slot, index, bytes) in configs {
            self.note_membership(*slot, *index, bytes);
            self.invite_learners(*slot);
        }
        if self.feeds.has_parked() {
            ranges.iter().for_each(|range| self.wake_feeds(range.slot, LogIndex(range.last)));
        }
        for range in ranges.drain(..) {
            self.end_range(range);
        }
        self.scratch.ranges = ranges;
        self.finish_rebuilds();
        configs.iter().all(|(slot, index, bytes)| self.maybe_split(*slot, *index, bytes))
    }

    /// Dequeues groups and chooses the entries to apply now. Returns true if it stopped because of costly entries or suspects, and the
    /// care that the call needs.
    fn choose_ranges(&mut self, ranges: &mut Vec<ApplyRange>, budget: &mut u64) -> (bool, Care) {
        let may_split = || self.machine.supports_splits() || self.dynamic.has_intents();
        let never: fn(&[u8]) -> bool = |_| false;
        let tells_costly = self.machine.costly().or_else(|| may_split().then_some(never));
        let parts = &mut self.parts;
        let mut costly = 0;
        // A group that is queued again is not visited twice.
        for n in 0..parts.groups.apply_queue_len() {
            if *budget == 0 || costly >= COSTLY_PER_CALL_MAX {
                break;
            }
            prefetch_apply_queue(parts, &self.raft, n == 0);
            let Some(slot) = parts.groups.peek_apply(0) else { break };
            let first = parts.groups[slot].applied.0 + 1;
            let (care, last) = self.guard.suspects.care(parts.groups.id(slot), first);
            if care != Care::Shared && !ranges.is_empty() {
                return (true, Care::Shared);
            }
            parts.groups.begin_apply();
            let hot = &mut parts.groups[slot];
            let group = &self.raft[slot as usize];
            let mut limit =
                if mutant::APPLIES_UNDURABLE.on() { group.commit() } else { group.applicable() }.0;
            if hot.flags.has(SlotFlags::STOPPED) {
                limit = self.guard.limit(slot, limit);
            }
            let (mut next, mut bytes) = (first, 0);
            let mut is_cold = false;
            while next <= limit.min(last) && *budget > 0 && costly < COSTLY_PER_CALL_MAX {
                let len = match tells_costly {
                    None => parts.log.entry_len(hot, slot, next),
                    Some(is_costly) => {
                        parts.log.entry(hot, slot, ReadPurpose::Apply, next).map(|(kind, payload)| {
                            costly += weight(is_costly, kind, payload);
                            payload.len() as u64
                        })
                    }
                };
                let Some(len) = len else {
                    is_cold = true;
                    break;
                };
                let cost = len + ENTRY_COST_BYTES;
                bytes += cost;
                *budget = budget.saturating_sub(cost);
                next += 1;
            }
            if next > first {
                ranges.push(ApplyRange { slot, first, last: next - 1, bytes });
            }
            if is_cold && next == first {
                // These entries are applied after they are read back. Other groups do not wait.
                parts.log.read_for_apply(hot, slot, next, limit);
            }
            parts.groups.end_apply(slot, next <= limit && (next > first || !is_cold));
            if care != Care::Shared && next > first {
                return (true, care);
            }
        }
        (costly >= COSTLY_PER_CALL_MAX, Care::Shared)
    }

    /// Updates a group after a range of its entries was applied.
    #[inline(always)]
    pub(in crate::core) fn end_range(&mut self, range: ApplyRange) {
        let ApplyRange { slot, first, last, bytes } = range;
        self.raft[slot as usize].on_applied(LogIndex(last));
        self.parts.groups[slot].applied = LogIndex(last);
        self.count_applied(slot, first, last, bytes);
        if let Some(counters) = self.dynamic.counters(slot) {
            let entries = last - first + 1;
            counters.writes += entries;
            counters.write_bytes += bytes - entries * ENTRY_COST_BYTES;
        }
        self.parts.requests.on_applied(&mut self.parts.groups, &self.raft, slot, LogIndex(last));
        self.parts.log.on_applied(slot, last);
        self.release_cache(slot);
        if self.parts.groups[slot].flags.has(SlotFlags::HAS_READS) {
            self.parts.groups.queue_reads(slot);
        }
    }

    /// Releases cached entries that are applied here and known to every voter.
    #[inline(always)]
    pub(super) fn release_cache(&mut self, slot: u32) {
        let hot = &mut self.parts.groups[slot];
        if hot.window.first().is_some_and(|first| first <= hot.applied.0) {
            let done = hot.applied.next().min(self.raft[slot as usize].needed_from());
            self.parts.log.release_cached(hot, done);
        }
    }
}

/// Prefetches what the next groups in the apply queue need, in two stages: their states, and then what those point to.
#[inline(always)]
fn prefetch_apply_queue<D: Disk>(parts: &Parts<D>, raft: &[Group], is_first: bool) {
    let groups = &parts.groups;
    let queued =
        |distance| (if is_first { 0 } else { distance }..distance + 1).map_while(|at| groups.peek_apply(at));
    for slot in queued(2 * AHEAD) {
        prefetch(&groups[slot]);
        prefetch(&raft[slot as usize]);
        prefetch(&groups.ids()[slot as usize]);
    }
    for slot in queued(AHEAD) {
        parts.log.prefetch_unapplied(&groups[slot], raft[slot as usize].applicable());
        parts.requests.prefetch_proposal(&groups[slot]);
    }
}

/// Reuses a vector's memory for entries with another lifetime.
fn recycle<'b>(mut entries: Vec<ApplyEntry<'_>>) -> Vec<ApplyEntry<'b>> {
    entries.clear();
    entries.into_iter().map(|_| unreachable!("the array is empty")).collect()
}

/// How many costly entries an entry counts as. An intent ends the call, because a split decides where the later entries belong.
fn weight(is_costly: fn(&[u8]) -> bool, kind: EntryKind, payload: &[u8]) -> u32 {
    match kind {
        EntryKind::Payload => is_costly(payload).into(),
        EntryKind::Session => match SessionEntry::decode(payload) {
            Ok(SessionEntry { op: SessionOp::Command { command, .. }, .. }) => is_costly(command).into(),
            _ => 0,
        },
        EntryKind::Config if Membership::encodes_intent(payload) && !mutant::SPLIT_IN_BATCH.on() => {
            COSTLY_PER_CALL_MAX
        }
        EntryKind::Empty | EntryKind::Config => 0,
    }
}

/// Answers the session entries that precede entry `n` of the batch.
fn answer_sessions(
    requests: &mut Requests,
    groups: &mut Groups,
    raft: &[Group],
    sessions: &mut Sessions,
    n: usize,
) {
    while let Some(SessionAnswer { slot, index, result, reply }) = sessions.next_before(n) {
        requests.answer_proposal(groups, raft, (slot, index), result, reply);
    }
}
