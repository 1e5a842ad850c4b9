//! Applying committed entries to a state machine in memory, in one call for all groups.
//!
//! A leader does not wait for its own log if a quorum has the entries. A crash loses its state together with them, and a snapshot
//! of that state is written only once the log has caught up.

use logdrive_shard::{Group, LogIndex, Membership};

use super::handler::ApplyHandler;
use super::progress::{ENTRY_COST_BYTES, end_range};
use crate::activities::install::reset::note_membership;
use crate::activities::snapshots::disk_space::count_growth;
use crate::api::{ApplyEntry, COSTLY_PER_CALL_MAX, Error, Plan, StateMachine};
use crate::base::buggify::APPLY_ONE;
use crate::base::slot::SlotFlags;
use crate::consensus::announce::invite_learners;
use crate::mutant;
use crate::owners::groups::Groups;
use crate::owners::log::cold_reads::ReadPurpose;
use crate::owners::machine::crash_marker::{Care, Entries};
use crate::owners::machine::panic_guard::Panicked;
use crate::owners::machine::sessions::{SessionAnswer, Sessions, command_of};
use crate::owners::machine::split::moved_to;
use crate::owners::requests::Requests;
use crate::prefetch::{AHEAD, prefetch};
use crate::scratch::ApplyRange;
use crate::wire::EntryKind;

/// A machine that has costly entries gets about this much in one call, so that its charges can end the turn in time.
const CALL_BYTES: u64 = 64 << 10;
/// The most calls in one turn that wait for their mark to be saved.
const MARKED_CALLS_MAX: u64 = 16;

impl ApplyHandler<'_> {
    /// Applies entries up to the turn's budget. The rest waits for the next turn.
    pub(super) fn apply_committed(&mut self) {
        if self.parts.groups.apply_queue_len() == 0 {
            return;
        }
        let mut budget = self.parts.settings.apply_bytes_per_turn.max(1);
        if self.parts.log.strikes(APPLY_ONE) {
            budget = 1;
        }
        let mut has_more = true;
        while budget > 0 && has_more {
            has_more = self.apply_some(&mut budget);
            if !self.snapshots.digests.owed.is_empty() {
                self.compare_handler().begin_due_digests();
            }
        }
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
        if care != Care::Shared {
            *budget = budget.saturating_sub(self.parts.settings.apply_bytes_per_turn / MARKED_CALLS_MAX);
        }
        is_applied && is_cut
    }

    /// Returns false if the state machine failed.
    fn apply_ranges(&mut self, mut ranges: Vec<ApplyRange>, budget: &mut u64) -> bool {
        let mut entries = recycle(std::mem::take(&mut self.scratch.entries));
        // Almost always empty.
        let mut configs = Vec::new();
        let may_have_split = self.machine.has_split();
        let mut failure = None;
        'batch: for &ApplyRange { slot, first, last, .. } in &ranges {
            let (hot, group) = (&self.parts.groups[slot], self.parts.groups.id(slot));
            let mut is_in_last_term = false;
            for index in first..=last {
                let entry = self.parts.log.entry(hot, slot, ReadPurpose::Apply, index);
                let (kind, payload) = entry.expect("the chosen entries are in memory");
                if may_have_split && let Some(moved) = moved_to(self.machine, slot, kind, payload).transpose()
                {
                    match moved {
                        Ok(group) => self.sessions.skip(slot, index, entries.len(), Error::Moved { group }),
                        Err(message) => {
                            failure = Some(Panicked { at: Some((slot, LogIndex(index))), message });
                            break 'batch;
                        }
                    }
                    self.sessions.outcomes.note(slot, index, None);
                    continue;
                }
                let payload = match kind {
                    EntryKind::Payload => payload,
                    EntryKind::Session => {
                        let command =
                            self.sessions.admit(slot, index, payload, entries.len(), self.parts.now);
                        let Some(command) = command else {
                            self.sessions.note_skipped(slot, index, (kind, payload));
                            continue;
                        };
                        command
                    }
                    EntryKind::Config => {
                        // Only an intent ends the batch, and the entries after a thaw must find the group open.
                        if !Membership::encodes_intent(payload) {
                            self.sessions.follow(slot, None);
                        }
                        configs.push((slot, LogIndex(index), payload.to_vec()));
                        continue;
                    }
                    EntryKind::Empty => continue,
                };
                if !is_in_last_term {
                    let raft = &self.rafts[slot as usize];
                    self.scratch
                        .replies
                        .set_term(entries.len(), raft.term_at(LogIndex(index)).unwrap_or_default());
                    is_in_last_term = index >= raft.last_term_start().0;
                }
                entries.push(ApplyEntry { slot, group, index: LogIndex(index), payload });
            }
        }
        let replies = &mut self.scratch.replies;
        if failure.is_none() && !entries.is_empty() {
            failure = self.guard.apply(self.machine, &entries, replies).err();
            self.parts.requests.tracer().on_called();
        }
        if let Some(panicked) = failure {
            replies.clear();
            self.scratch.entries = recycle(entries);
            self.install_handler().on_panic(panicked, ranges.drain(..).map(|range| (range.slot, range.last)));
            self.scratch.ranges = ranges;
            return false;
        }
        if self.machine.feeds_replies() {
            self.sessions.outcomes.note_replies(&entries, replies);
        }
        let cost = replies.cost();
        *budget = budget.saturating_sub(cost);
        self.parts.counters.applied += entries.len() as u64;
        let has_sessions = self.sessions.has_unsettled();
        let (requests, groups, raft) = (&mut self.parts.requests, &mut self.parts.groups, &self.rafts[..]);
        for (n, entry) in entries.iter().enumerate() {
            if has_sessions {
                answer_sessions(requests, groups, raft, self.sessions, n);
                self.sessions.executed(n, replies.get(n));
            }
            let at = (entry.slot, entry.index.0);
            requests.answer_proposal(groups, raft, at, Ok(entry.index), replies.get(n));
        }
        if has_sessions {
            answer_sessions(requests, groups, raft, self.sessions, entries.len());
            self.sessions.end_batch();
        }
        self.scratch.entries = recycle(entries);
        replies.clear();
        count_growth(self.snapshots, cost);
        self.end_batch(ranges, &configs)
    }

    /// Updates the groups of a batch that was applied. Returns false if the state machine failed at a split or a merge.
    fn end_batch(&mut self, mut ranges: Vec<ApplyRange>, configs: &[(u32, LogIndex, Vec<u8>)]) -> bool {
        for (slot, index, bytes) in configs {
            note_membership(self.parts, self.rafts, self.snapshots, *slot, *index, bytes);
            invite_learners(self.parts, self.rafts, *slot);
        }
        if self.feeds.has_parked() {
            ranges.iter().for_each(|range| self.feed_handler().wake_feeds(range.slot, LogIndex(range.last)));
        }
        for range in ranges.drain(..) {
            end_range(self.parts, self.rafts, self.snapshots, range);
        }
        self.scratch.ranges = ranges;
        self.install_handler().finish_rebuilds();
        configs.iter().all(|(slot, index, bytes)| self.split_handler().maybe_reshape(*slot, *index, bytes))
    }

    /// Dequeues groups and chooses the entries to apply now. Returns true if it stopped because of costly entries or suspects, and the
    /// care that the call needs.
    fn choose_ranges(&mut self, ranges: &mut Vec<ApplyRange>, budget: &mut u64) -> (bool, Care) {
        let may_split = || {
            self.machine.supports_splits()
                || self.machine.supports_merges()
                || self.parts.dynamic.has_intents()
        };
        let never: fn(&[u8]) -> bool = |_| false;
        let tells_costly = self.machine.costly().or_else(|| may_split().then_some(never));
        let may_be_early = self.parts.log.may_be_overtaken();
        let floor = if self.machine.costly().is_some() { budget.saturating_sub(CALL_BYTES) } else { 0 };
        let (mut costly, mut is_cut) = (0, false);
        // A group that is queued again is not visited twice.
        for n in 0..self.parts.groups.apply_queue_len() {
            if *budget <= floor || costly >= COSTLY_PER_CALL_MAX {
                break;
            }
            self.prefetch_apply_queue(n == 0);
            let Some(slot) = self.parts.groups.peek_apply(0) else { break };
            let first = self.parts.groups[slot].applied.0 + 1;
            let (care, last) = self.guard.suspects.care(self.parts.groups.id(slot), first);
            let last = last.min(self.snapshots.digests.apply_limit(slot));
            if care != Care::Shared && !ranges.is_empty() {
                return (true, Care::Shared);
            }
            self.parts.groups.begin_apply();
            if self.backend.helpers.has_entry(slot) {
                self.parts.groups.end_apply(slot, false);
                continue;
            }
            let (id, now) = (self.parts.groups.id(slot), self.parts.now);
            let hot = &mut self.parts.groups[slot];
            let group = &self.rafts[slot as usize];
            let mut limit = apply_limit(group, may_be_early).0;
            if hot.flags.has(SlotFlags::STOPPED) {
                limit = self.parts.stops.limit(slot, limit);
            }
            let (mut next, mut bytes) = (first, 0);
            let mut is_cold = false;
            while next <= limit.min(last) && *budget > floor && costly < COSTLY_PER_CALL_MAX {
                let mut plan = Plan::Now(0);
                let len = match tells_costly {
                    None => self.parts.log.entry_len(hot, slot, next),
                    Some(is_costly) => {
                        self.parts.log.entry(hot, slot, ReadPurpose::Apply, next).map(|(kind, payload)| {
                            let weight = weight(is_costly, kind, payload);
                            // An entry that may have killed the process runs on the core, so that nothing else shares the blame.
                            if weight > 0
                                && care != Care::Suspect
                                && let Some(payload) = command_of(kind, payload)
                            {
                                let entry = ApplyEntry { slot, group: id, index: LogIndex(next), payload };
                                let ask = || self.machine.plan_entry(&entry, next > first);
                                plan = self.guard.call_read_only(ask).unwrap_or(Plan::Now(0));
                            }
                            costly += weight;
                            payload.len() as u64
                        })
                    }
                };
                match plan {
                    Plan::Now(cost) => *budget = budget.saturating_sub(cost),
                    Plan::Aside(task) if next == first => {
                        let (marker, entry) = (self.guard.suspects.marker.clone(), Entries::one(id, next));
                        let marked = move |reply: &mut _| {
                            marker.during(Some(entry), care.min(Care::Alone), || task(reply))
                        };
                        self.backend.helpers.add(now, slot, None, Box::new(marked));
                        // Preparing the task may have copied a lot.
                        *budget = 0;
                        break;
                    }
                    Plan::Later | Plan::Aside(_) if next > first => {
                        is_cut = true;
                        break;
                    }
                    Plan::Later | Plan::Aside(_) => {}
                }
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
                self.parts.log.read_for_apply(hot, slot, next, limit);
            }
            self.parts.groups.end_apply(
                slot,
                next <= limit && (next > first || !is_cold) && !self.backend.helpers.has_entry(slot),
            );
            if care != Care::Shared && next > first {
                return (true, care);
            }
        }
        (is_cut || costly >= COSTLY_PER_CALL_MAX || *budget <= floor, Care::Shared)
    }

    /// Prefetches what the next groups in the apply queue need, in two stages: their states, and then what those point to.
    #[inline(always)]
    fn prefetch_apply_queue(&self, is_first: bool) {
        let groups = &self.parts.groups;
        let queued = |distance| {
            (if is_first { 0 } else { distance }..distance + 1).map_while(|at| groups.peek_apply(at))
        };
        for slot in queued(2 * AHEAD) {
            prefetch(&groups[slot]);
            prefetch(&self.rafts[slot as usize]);
            prefetch(&groups.ids()[slot as usize]);
        }
        for slot in queued(AHEAD) {
            self.parts.log.prefetch_unapplied(&groups[slot], self.rafts[slot as usize].commit());
            self.parts.requests.prefetch_proposal(&groups[slot]);
        }
    }
}

/// The last entry that a group may apply now. If that is not the commit index, the group is queued again by its next durable write.
#[inline(always)]
fn apply_limit(group: &Group, may_be_early: bool) -> LogIndex {
    match may_be_early {
        _ if mutant::APPLIES_UNDURABLE.on() => group.commit(),
        true => group.applicable_early(),
        false => group.applicable(),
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
        EntryKind::Payload | EntryKind::Session => command_of(kind, payload).is_some_and(is_costly).into(),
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
