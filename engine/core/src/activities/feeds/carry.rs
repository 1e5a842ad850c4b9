//! Reading a log's latest changes before its index jumps, so that feeds and holds lose nothing with the old log.
//!
//! A jump cannot be called off, so the leader first reads what the holds keep, as a trial of whether that fits.

use std::sync::{Arc, OnceLock};

use logdrive_shard::{Consumer, LogIndex};

use super::handler::FeedHandler;
use super::reach::first_fed;
use crate::api::ChangesError;
use crate::consensus::schedule::{STALL_ELECTIONS, after_elections, poll_again};
use crate::mutant;
use crate::owners::dynamic::{Carry, JumpPlan};
use crate::owners::feeds::FeedRequest;
use crate::owners::machine::carried::CARRIED_BYTES_MAX;
use crate::wire::requests::encode_change;

/// The most that holds may keep in a trial or a move. The rest is for the writes that follow it.
pub(super) const HELD_BYTES_MAX: u64 = 4 << 20;

impl FeedHandler<'_> {
    /// Reads one more batch for each group that has applied the entry of its jump, and for each trial.
    pub(crate) fn poll_carries(&mut self) {
        self.poll_moves();
        let mut carries = std::mem::take(&mut self.parts.dynamic.merges.carries);
        for slot in self.parts.dynamic.intents.clone() {
            let (raft, applied) = (&self.rafts[slot as usize], self.parts.groups[slot].applied);
            let step = self.parts.dynamic.merges.steps.get(&slot);
            let (to, end) = match raft.jumps_to() {
                Some(jump) if applied >= raft.membership_index() => {
                    (Some(jump.index), raft.membership_index())
                }
                None if step.is_some_and(|step| step.jump == Some(JumpPlan::OnTrial)) => {
                    (None, applied.next())
                }
                _ => continue,
            };
            let mut carry = carries.remove(&slot).filter(|carry| carry.to == to).unwrap_or_else(|| {
                let from = self.first_to_carry(slot, end, to.is_some());
                Carry { to, end, ..Carry::new(from, self.parts.now) }
            });
            if carry.encoded.is_none() {
                self.read_on(slot, &mut carry);
            }
            self.parts.dynamic.merges.carries.insert(slot, carry);
        }
    }

    /// The earliest position of a hold that is within its bound, or of the trailing entries that are likely to fit.
    fn first_to_carry(&self, slot: u32, end: LogIndex, with_trailing: bool) -> LogIndex {
        let (first, stream) = (self.rafts[slot as usize].first_index(), self.parts.groups[slot].stream);
        let (first_fed, wal) =
            (first_fed(self.parts, &self.rafts[slot as usize], self.sessions, slot), self.parts.log.wal());
        let mean_bytes = (wal.entry_bytes(stream) / end.0.saturating_sub(first.0).max(1)).max(1);
        let held = |consumer: &Consumer| {
            let position = consumer.position.max(LogIndex(1));
            let in_log = position.max(first).0;
            let bytes =
                end.0.saturating_sub(in_log).saturating_mul(mean_bytes).min(wal.bytes_since(stream, in_log));
            (position >= first_fed && bytes <= consumer.bytes_max && !mutant::JUMP_DROPS_HOLDS.on())
                .then_some(position)
        };
        let trailing =
            self.parts.settings.snapshots.keep_trailing_entries.min(CARRIED_BYTES_MAX / mean_bytes);
        let trailing = LogIndex(end.0.saturating_sub(if with_trailing { trailing } else { 0 }));
        let trailing = if trailing < first { first_fed } else { trailing };
        self.sessions.consumers(slot).iter().filter_map(held).fold(trailing, Ord::min).min(end)
    }

    /// Takes the batch that was asked for, if it has come. Returns false while the log cannot be read.
    pub(super) fn take_batch(&self, carry: &mut Carry) -> bool {
        let now = self.parts.now;
        let answer =
            carry.batch.take_if(|batch| batch.get().is_some()).and_then(|batch| batch.get().cloned());
        match answer {
            None => {}
            Some(Ok((changes, next))) => {
                for change in changes {
                    let bytes = encode_change(&change);
                    carry.bytes += bytes.len() as u64;
                    carry.changes.push_back((change.index(), bytes));
                }
                (carry.next, carry.since) = (next, now);
            }
            // Feeds get the same answer for these entries.
            Some(Err(ChangesError::Compacted { first, .. })) => {
                carry.skip_to(first, "the log no longer has them")
            }
            // A repair may bring them back, or a peer's snapshot that carries them may come first.
            Some(Err(_)) if now < after_elections(&self.parts.config, carry.since, STALL_ELECTIONS) => {
                return false;
            }
            Some(Err(_)) => carry.skip_to(carry.end, "the log cannot be read"),
        }
        true
    }

    pub(super) fn ask_for_batch(&mut self, slot: u32, carry: &mut Carry) {
        let batch = Arc::clone(carry.batch.insert(Arc::new(OnceLock::new())));
        let reply = Box::new(move |result| _ = batch.set(result));
        let request = FeedRequest { group: self.parts.groups.id(slot), from: carry.next, reply };
        carry.request = self.request_changes(request);
    }

    fn read_on(&mut self, slot: u32, carry: &mut Carry) {
        let now = self.parts.now;
        if !self.take_batch(carry) {
            return;
        }
        let is_read = carry.next >= carry.end;
        if carry.to.is_none() {
            let Some(step) = self.parts.dynamic.merges.steps.get_mut(&slot) else { return };
            step.since = step.since.max(carry.since);
            if carry.bytes > HELD_BYTES_MAX || is_read {
                step.jump =
                    Some(if carry.bytes > HELD_BYTES_MAX { JumpPlan::Barred } else { JumpPlan::Ready });
                return poll_again(&mut self.parts.dynamic, now);
            }
        }
        while carry.bytes > CARRIED_BYTES_MAX
            && let Some((index, change)) = carry.changes.pop_front()
        {
            (carry.from, carry.bytes) = (index.next(), carry.bytes - change.len() as u64);
            carry.dropped_because = Some("they exceed the 6 MiB that a jump carries");
        }
        poll_again(&mut self.parts.dynamic, now);
        if is_read {
            carry.encoded = Some(carry.encode(carry.end));
            carry.changes.clear();
            self.log_dropped(slot, carry);
        } else if carry.batch.is_none() {
            self.ask_for_batch(slot, carry);
        }
    }

    fn log_dropped(&self, slot: u32, carry: &Carry) {
        let Some(why) = carry.dropped_because else { return };
        let (group, from, before) = (self.parts.groups.id(slot), carry.wanted, carry.from);
        let consumers = self.sessions.consumers(slot).iter();
        let consumers = Vec::from_iter(consumers.filter(|it| it.position < before).map(|it| &it.name));
        tracing::warn!(
            %group, %from, %before, ?consumers,
            "this replica drops changes at the jump before a merge, because {why}. Feeds that need them get `Compacted` here"
        );
    }
}
