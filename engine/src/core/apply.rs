//! Applying what is committed and durable here, one call per turn for all groups; serving reads.

use std::collections::BTreeSet;

use logdrive_shard::{Group, LogIndex, SessionEntry, SessionOp};
use logdrive_wal::Disk;

use super::Core;
use super::buggify::APPLY_ONE;
use super::cache::Cache;
use super::lane::{Flags, Lane};
use super::loads::{Loads, Purpose, Want};
use super::prefetch::{AHEAD, prefetch};
use super::record::note_kind;
use super::requests::{Ports, Proposals};
use super::sessions::{Answer, Sessions};
use crate::api::{ApplyEntry, COSTLY_PER_CALL_MAX, Error, StateMachine};
use crate::mutant;
use crate::wire::EntryKind;

/// What an entry costs of the turn's budget beside its payload.
const ENTRY_COST_BYTES: u64 = 64;
/// Payload bytes read back at once to be applied.
const LOAD_BYTES_MAX: u32 = 1 << 20;

/// Makes an array for other lifetimes out of an empty one; its memory is reused.
fn recycle<'b>(mut entries: Vec<ApplyEntry<'_>>) -> Vec<ApplyEntry<'b>> {
    entries.clear();
    entries.into_iter().map(|_| unreachable!("the array is empty")).collect()
}

/// Entries of one slot that are applied in a turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct Range {
    slot: u32,
    first: u64,
    last: u64,
    /// Of the log, about.
    bytes: u64,
}

/// The entry at `index`, cached or loaded.
fn entry_at<'a>(
    cache: &'a Cache,
    loads: &'a Loads,
    lane: &Lane,
    slot: u32,
    index: u64,
) -> Option<(EntryKind, &'a [u8])> {
    cache.get(&lane.window, index).or_else(|| {
        let (header, payload) = loads.get(slot, Purpose::Apply, index)?;
        Some((note_kind(header.note), payload.as_slice()))
    })
}

/// The bytes of the payload at `index`; the payload itself is not looked at.
fn len_at(cache: &Cache, loads: &Loads, lane: &Lane, slot: u32, index: u64) -> Option<u64> {
    let cached = cache.len_of(&lane.window, index).map(u64::from);
    cached.or_else(|| Some(loads.get(slot, Purpose::Apply, index)?.1.len() as u64))
}

/// Whether applying an entry may take far more than its payload.
fn is_costly_entry(is_costly: fn(&[u8]) -> bool, kind: EntryKind, payload: &[u8]) -> bool {
    match kind {
        EntryKind::Payload => is_costly(payload),
        EntryKind::Session => match SessionEntry::decode(payload) {
            Ok(SessionEntry { op: SessionOp::Command { command, .. }, .. }) => is_costly(command),
            _ => false,
        },
        EntryKind::Empty | EntryKind::Config => false,
    }
}

/// What answering touches of a core, while the entries of the batch are borrowed from its cache.
struct Answering<'a> {
    groups: &'a [Group],
    in_doubt: &'a BTreeSet<u32>,
    lanes: &'a mut [Lane],
    proposals: &'a mut Proposals,
    ports: &'a mut Ports,
    requests: &'a mut u32,
    request_bytes: &'a mut u64,
}

impl Answering<'_> {
    /// Answers whoever proposed the entry at `index`, if somebody here did.
    #[inline]
    fn proposal(&mut self, slot: u32, index: u64, result: Result<LogIndex, Error>, reply: &[u8]) {
        if self.in_doubt.contains(&slot) {
            return self.doubted(slot, index, result, reply);
        }
        let lane = &mut self.lanes[slot as usize];
        if let Some(pending) = self.proposals.pop_at(lane, index) {
            *self.requests -= 1;
            *self.request_bytes -= u64::from(pending.bytes);
            self.ports.answer(pending.port, pending.token, result, reply);
        }
    }

    /// The same when proposals of a lost leadership wait: the entry may be somebody else's.
    #[cold]
    fn doubted(&mut self, slot: u32, index: u64, result: Result<LogIndex, Error>, reply: &[u8]) {
        let (group, lane) = (&self.groups[slot as usize], &mut self.lanes[slot as usize]);
        let replaced = Err(Error::NotLeader { leader: group.leader() });
        while let Some(first) = self.proposals.first(lane).copied().filter(|first| first.index <= index) {
            self.proposals.pop_at(lane, first.index);
            let (result, reply) = match group.term_at(LogIndex(first.index)) {
                Some(term) if term != first.term => (replaced, &[][..]),
                Some(_) if first.index == index => (result, reply),
                _ => (Err(Error::Indeterminate), &[][..]),
            };
            *self.requests -= 1;
            *self.request_bytes -= u64::from(first.bytes);
            self.ports.answer(first.port, first.token, result, reply);
        }
    }

    /// Answers the session entries that come before entry `n` of the batch.
    fn sessions(&mut self, sessions: &mut Sessions, n: usize) {
        while let Some(Answer { slot, index, result, reply }) = sessions.next_before(n) {
            self.proposal(slot, index, result, reply);
        }
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Applies the entries that may be, within the budget of a turn; what is left comes next turn.
    pub(super) fn apply_committed(&mut self) {
        if self.io.queues.apply.is_empty() {
            return;
        }
        let mut budget = self.io.settings.apply_bytes_per_turn.max(1);
        if self.io.strikes(APPLY_ONE) {
            budget = 1;
        }
        while budget > 0 && self.apply_some(&mut budget) {}
    }

    /// Applies entries in one call of the state machine. True if there may be more for this turn: costly entries ended the call early.
    fn apply_some(&mut self, budget: &mut u64) -> bool {
        let mut ranges = std::mem::take(&mut self.scratch.ranges);
        let is_cut = self.choose_ranges(&mut ranges, budget);
        let mut entries = recycle(std::mem::take(&mut self.scratch.entries));
        // Hardly ever one.
        let mut configs = Vec::new();
        let io = &mut self.io;
        for &Range { slot, first, last, .. } in &ranges {
            let (lane, group) = (&io.lanes[slot as usize], self.ids[slot as usize]);
            for index in first..=last {
                let entry = entry_at(&io.cache, &io.loads, lane, slot, index);
                let (kind, payload) = entry.expect("the ranges were chosen from what is at hand");
                let payload = match kind {
                    EntryKind::Payload => payload,
                    EntryKind::Session => {
                        let command = self.sessions.admit(slot, index, payload, entries.len(), io.now);
                        let Some(command) = command else { continue };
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
        if !entries.is_empty()
            && let Err(panicked) = self.stops.apply(&mut self.machine, &entries, replies)
        {
            replies.clear();
            self.scratch.entries = recycle(entries);
            self.on_panic(panicked, ranges.drain(..).map(|range| (range.slot, range.last)));
            self.scratch.ranges = ranges;
            return false;
        }
        *budget = budget.saturating_sub(replies.cost());
        io.counters.applied += entries.len() as u64;
        let has_sessions = self.sessions.has_unsettled();
        let mut answering = Answering {
            groups: &self.groups,
            in_doubt: &io.queues.is_in_doubt,
            lanes: &mut io.lanes,
            proposals: &mut io.proposals,
            ports: &mut io.ports,
            requests: &mut io.requests,
            request_bytes: &mut io.request_bytes,
        };
        for (n, entry) in entries.iter().enumerate() {
            if has_sessions {
                answering.sessions(&mut self.sessions, n);
                self.sessions.executed(n, replies.get(n));
            }
            answering.proposal(entry.slot, entry.index.0, Ok(entry.index), replies.get(n));
        }
        if has_sessions {
            answering.sessions(&mut self.sessions, entries.len());
            self.sessions.end_batch();
        }
        self.scratch.entries = recycle(entries);
        replies.clear();
        for (slot, index, bytes) in configs {
            self.note_membership(slot, index, &bytes);
            self.invite_learners(slot);
        }
        for range in ranges.drain(..) {
            self.end_range(range);
        }
        self.scratch.ranges = ranges;
        self.forget_who_is_back();
        is_cut
    }

    /// Takes slots off the queue and chooses what of each is applied now. True if it stopped at costly entries.
    fn choose_ranges(&mut self, ranges: &mut Vec<Range>, budget: &mut u64) -> bool {
        let (io, tells_costly) = (&mut self.io, self.machine.costly());
        let mut costly = 0;
        // What is put back comes next turn.
        for _ in 0..io.queues.apply.len() {
            if *budget == 0 || costly >= COSTLY_PER_CALL_MAX {
                break;
            }
            let Some(slot) = io.queues.apply.pop_front() else { break };
            if let Some(&next) = io.queues.apply.get(AHEAD) {
                prefetch(&io.lanes[next as usize]);
                prefetch(&self.groups[next as usize]);
            }
            let lane = &mut io.lanes[slot as usize];
            let group = &self.groups[slot as usize];
            let mut limit =
                if mutant::APPLIES_UNDURABLE.on() { group.commit() } else { group.applicable() }.0;
            if lane.flags.has(Flags::STOPPED) {
                limit = self.stops.limit(slot, limit);
            }
            let first = lane.applied.0 + 1;
            let (mut next, mut bytes) = (first, 0);
            let mut is_cold = false;
            while next <= limit && *budget > 0 && costly < COSTLY_PER_CALL_MAX {
                let len = match tells_costly {
                    None => len_at(&io.cache, &io.loads, lane, slot, next),
                    Some(is_costly) => {
                        entry_at(&io.cache, &io.loads, lane, slot, next).map(|(kind, payload)| {
                            costly += u32::from(is_costly_entry(is_costly, kind, payload));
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
                ranges.push(Range { slot, first, last: next - 1, bytes });
            }
            if is_cold && next == first {
                // Read back and applied later; nobody else waits for it.
                io.loads.drop_load(slot, Purpose::Apply);
                let last = lane.window.first().map_or(limit, |cached| limit.min(cached.max(next + 1) - 1));
                let want =
                    Want { slot, purpose: Purpose::Apply, first: next, last, bytes_max: LOAD_BYTES_MAX };
                if lane.flags.raise(Flags::APPLY_LOAD) {
                    io.loads.want(want);
                }
            }
            if next <= limit && (next > first || !is_cold) {
                io.queues.apply.push_back(slot);
            } else {
                lane.flags.lower(Flags::APPLY);
            }
        }
        costly >= COSTLY_PER_CALL_MAX
    }

    /// The entries of a range are applied.
    fn end_range(&mut self, range: Range) {
        let Range { slot, first, last, bytes } = range;
        self.groups[slot as usize].on_applied(LogIndex(last));
        self.io.lanes[slot as usize].applied = LogIndex(last);
        self.count_applied(slot, first, last, bytes);
        if self.io.queues.is_in_doubt.contains(&slot) {
            self.io.refuse_replaced(slot, LogIndex(last), self.groups[slot as usize].leader());
        }
        if !self.io.changes.is_empty() {
            self.io.finish_changes(slot, LogIndex(last));
        }
        self.io.loads.drop_applied(slot, last);
        self.release_cache(slot);
        if self.io.lanes[slot as usize].flags.has(Flags::HAS_READS) {
            self.io.queue_reads(slot);
        }
    }

    /// Releases cached entries that are applied here and known to every voter.
    pub(super) fn release_cache(&mut self, slot: u32) {
        let lane = &mut self.io.lanes[slot as usize];
        if !lane.window.is_empty() {
            let done = lane.applied.next().min(self.groups[slot as usize].needed_from());
            self.io.cache.release(&mut lane.window, done.0);
        }
    }

    /// Gives up local reads whose time is over.
    pub(super) fn give_up_local_reads(&mut self) {
        while let Some((slot, want, read)) = self.io.local_reads.pop_late(self.io.now) {
            let have = self.io.lanes[slot as usize].applied;
            self.io.requests -= 1;
            self.io.request_bytes -= read.request.len() as u64;
            let error = Error::CommitLagging { have, want };
            self.io.ports.answer(read.port, read.token, Err(error), &[]);
        }
    }

    /// Answers the reads whose round is confirmed and whose index is applied, as far as their replies are within the budget of a turn.
    pub(super) fn serve_reads(&mut self) {
        let mut budget = self.io.settings.apply_bytes_per_turn.max(1);
        while budget > 0 {
            let Some(slot) = self.io.queues.reads.pop_front() else { break };
            self.io.lanes[slot as usize].flags.lower(Flags::READS);
            self.serve_reads_of(slot, &mut budget);
            if budget == 0 {
                // There may be more, for the next turn.
                self.io.queue_reads(slot);
            }
        }
    }

    fn serve_reads_of(&mut self, slot: u32, budget: &mut u64) {
        let now = self.time_to_read(slot);
        let applied = self.io.lanes[slot as usize].applied;
        while *budget > 0 {
            let Some(at) = self.io.reads.pop_served(slot as usize, applied) else { break };
            let io = &mut self.io;
            let read = io.reads.get(at);
            let time = if read.time > 0 { read.time } else { now };
            let reply = &mut self.scratch.reply;
            let answered = self.stops.query(&self.machine, (slot, time), &read.request, reply);
            if answered == Ok(true) {
                self.read_after_time(slot, at, time);
                continue;
            }
            *budget = budget.saturating_sub(reply.len() as u64 + self.machine.query_cost(&read.request));
            io.requests -= 1;
            io.request_bytes -= read.request.len() as u64;
            io.ports.answer(read.port, read.token, answered.map(|_| applied), reply);
            io.reads.recycle(at);
        }
        let io = &mut self.io;
        let lane = &mut io.lanes[slot as usize];
        while *budget > 0 {
            let Some(read) = io.local_reads.pop_served(slot, lane.applied) else { break };
            let reply = &mut self.scratch.reply;
            let answered = self.stops.query(&self.machine, (slot, now), &read.request, reply);
            *budget = budget.saturating_sub(reply.len() as u64 + self.machine.query_cost(&read.request));
            io.requests -= 1;
            io.request_bytes -= read.request.len() as u64;
            io.ports.answer(read.port, read.token, answered.map(|_| lane.applied), reply);
        }
        if io.reads.count(slot as usize) == 0 && !io.local_reads.wait_for(slot) {
            lane.flags.lower(Flags::HAS_READS);
        }
    }
}
