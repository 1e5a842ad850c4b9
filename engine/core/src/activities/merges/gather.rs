//! The left leader's part while a merge is prepared: it takes its log to the right group's index, and appends that group's parcel.
//!
//! A short distance is filled with empty entries while the group serves. A long one is crossed by a jump (`shard/src/jump.rs`).

use std::sync::Arc;

use logdrive_shard::{CONSUMERS_MAX, Consumer, Group, GroupId, Intent, LogIndex, SESSION_HEADER_MAX};

use super::handler::MergeHandler;
use super::watches::{FREEZE_LEAD_MAX, OTHER_HISTORY_LEAD_MIN, obstacle};
use crate::activities::proposals::append::{admit_entry, append_if};
use crate::api::MergeRefusal;
use crate::base::board::{Packed, Sighting};
use crate::base::buggify::EARLY_JUMP;
use crate::consensus::identity::root_of;
use crate::consensus::schedule::{after_elections, poll_again};
use crate::consensus::terms::maybe_renew_term;
use crate::ids::Slot;
use crate::levels;
use crate::mutant;
use crate::owners::dynamic::{Delivery, JumpPlan, MergeStep};
use crate::owners::machine::merge::{Errand, Parcel};
use crate::parts::Parts;
use crate::wire::EntryKind;

/// A merge is called off after this many election timeouts without progress.
const STALL_ELECTIONS: u32 = 4;
/// One attempt fills for this many election timeouts at most, because the group cannot change its members meanwhile. The entries stay.
const FILL_ELECTIONS: u32 = 30;
/// One poll appends at most this many empty entries, and none while this many are not applied.
const FILL_ENTRIES_MAX: u64 = 1024;
/// A jump pauses the group for a snapshot. It is worth that if it saves this many entries, and one more for each [`ENTRY_BYTES`] of state.
const JUMP_LEAD_MIN: u64 = 1 << 16;
const ENTRY_BYTES: u64 = 32;
const PIECE_BYTES_MAX: usize = 128 << 10;
/// No piece is appended while this much is uncommitted, so that the group's own writes get through.
const UNCOMMITTED_BYTES_MAX: u32 = 512 << 10;

/// What this node knows of the two groups.
pub(super) struct Sides {
    pub(super) left: Sighting,
    pub(super) right: GroupId,
    pub(super) seen: Option<Sighting>,
    pub(super) packed: Option<Packed>,
}

impl MergeHandler<'_> {
    /// Returns the intent to declare next: a jump, or the commit once the log has the whole parcel. An error calls the merge off.
    pub(super) fn gather(
        &mut self,
        slot: u32,
        step: &mut MergeStep,
        sides: Sides,
    ) -> Result<Option<Intent>, MergeRefusal> {
        if self.parts.now >= after_elections(&self.parts.config, step.since, STALL_ELECTIONS)
            && !mutant::MERGE_WAITS_FOR_EVER.on()
        {
            return Err(MergeRefusal::Stalled);
        }
        let Sides { left, right, seen: Some(seen), packed } = sides else { return Ok(None) };
        let is_in_earlier_term = self.rafts[slot as usize].term() < seen.term;
        if let (None, Some(packed), false) = (&step.delivery, packed, is_in_earlier_term) {
            let parcel = packed?;
            if self.suits_all_members(slot, step, &parcel, seen.state_bytes)? {
                step.delivery = self.accept(slot, (right, &seen), parcel)?;
            }
        }
        let Some(delivery) = &mut step.delivery else {
            // A replica that lags may still show earlier voters.
            match obstacle(self.parts, &left, &seen) {
                None | Some(MergeRefusal::OtherVoters) => {}
                Some(why) => return Err(why),
            }
            if is_in_earlier_term {
                maybe_renew_term(self.parts, self.rafts, slot, seen.term);
                return Ok(None);
            }
            let entries = seen.last.0.saturating_sub(left.last.0);
            if step.jump.is_none() && self.is_worth_a_jump(slot, entries, left.state_bytes) {
                step.jump = Some(JumpPlan::OnTrial);
            }
            match step.jump {
                // It has frozen, so it is close.
                Some(_)
                    if matches!(seen.members.intent(), Some(Intent::Freeze { .. }))
                        && entries <= FREEZE_LEAD_MAX => {}
                Some(JumpPlan::OnTrial) => return Ok(None),
                Some(JumpPlan::Ready) => return Ok(self.jump(slot, right, (&left, &seen))),
                _ if entries > OTHER_HISTORY_LEAD_MIN => return Err(MergeRefusal::OtherHistory),
                _ => {}
            }
            let is_far = entries > FREEZE_LEAD_MAX;
            if is_far && self.parts.now >= after_elections(&self.parts.config, step.began, FILL_ELECTIONS) {
                return Err(MergeRefusal::TooFarAhead { entries });
            }
            if self.fill(slot, seen.last) && is_far {
                step.since = self.parts.now;
            }
            return Ok(None);
        };
        let is_filled = left.last >= delivery.from || mutant::MERGE_LOWERS_INDEX.on();
        let has_appended =
            if is_filled { self.append_piece(slot, delivery) } else { self.fill(slot, delivery.from) };
        if has_appended {
            step.since = self.parts.now;
        }
        let is_whole = delivery.appended_bytes == delivery.parcel.len();
        Ok(is_whole.then_some(Intent::CommitMerge { right, prepared_at: step.declared_at }))
    }

    fn is_worth_a_jump(&mut self, slot: u32, entries: u64, state_bytes: u64) -> bool {
        let raft = &self.rafts[slot as usize];
        // A right group that outruns a jump must not keep this one closed with the next.
        let may_have_jumped =
            raft.membership_index() < raft.first_index() && entries <= OTHER_HISTORY_LEAD_MIN;
        let state_bytes = if self.are_jumps_cheap() { 0 } else { state_bytes };
        self.parts.level >= levels::JUMPS
            && !may_have_jumped
            && (entries > JUMP_LEAD_MIN + state_bytes / ENTRY_BYTES || self.parts.log.strikes(EARLY_JUMP))
    }

    /// Whether no member needs a snapshot for a jump.
    fn are_jumps_cheap(&self) -> bool {
        self.parts.level >= levels::CHEAP_JUMPS && self.backend.hands_data_over()
    }

    /// The intent of a jump, if this node could finish that. Otherwise a later poll tries again, until the merge has stalled.
    fn jump(&mut self, slot: u32, right: GroupId, (left, seen): (&Sighting, &Sighting)) -> Option<Intent> {
        let file_bytes = self.snapshots.groups[slot as usize].next_file_bytes(left.state_bytes);
        let has_room = match &self.backend.disk {
            // A full store might cost the feeds their carried changes.
            Some(disk) if self.are_jumps_cheap() => disk.store.machine().headroom_bytes() > 0,
            _ => self.snapshots.store.available_bytes() > file_bytes,
        };
        // Two groups that want to absorb each other would take turns for ever.
        let can_finish = seen.members.intent().is_none()
            && has_room
            && !self.parts.problems.has_snapshot_failed(slot)
            && self.parts.stops.failure(slot).is_none()
            && !self.parts.peers.has_full_member(&self.rafts[slot as usize]);
        let is_recovered = seen.last > left.last.plus(OTHER_HISTORY_LEAD_MIN);
        let jump = if self.are_jumps_cheap() { Group::jump_to } else { Group::jump_beyond };
        can_finish.then(|| jump(&self.rafts[slot as usize], seen.last, right, is_recovered))
    }

    /// Asks the state machine about a parcel. `None` until it has answered.
    fn accept(
        &mut self,
        slot: u32,
        (right, seen): (GroupId, &Sighting),
        parcel: Arc<Vec<u8>>,
    ) -> Result<Option<Delivery>, MergeRefusal> {
        let declared_at = self.rafts[slot as usize].membership_index();
        // No two living ranges with one root begin at the same key. So if the bounds meet, any other that this range names is gone.
        // Only the merge of ordered rows is known not to rely on that name.
        let may_relink = self.parts.level >= levels::STALE_LINKS
            && self.backend.has_rows()
            && seen.root == root_of(&self.parts.groups, slot);
        let errand = Errand::Judge { right, parcel: Arc::clone(&parcel), may_relink };
        if self.run_errand(slot, declared_at, errand).transpose()?.is_none() {
            return Ok(None);
        }
        let contents = Parcel::decode(&parcel).map_err(|_| MergeRefusal::Stalled)?;
        let own = self.sessions.consumers(slot);
        let is_new = |consumer: &&Consumer| own.iter().all(|own| own.name != consumer.name);
        if own.len() + contents.sessions.consumers().iter().filter(is_new).count() > CONSUMERS_MAX {
            return Err(MergeRefusal::TooManyConsumers);
        }
        let raft = &self.rafts[slot as usize];
        // Each session needs an index of its own in the merged table.
        let from = seen.configured_at.max(raft.last_index().plus(contents.sessions.len() as u64));
        // A recovery forgets all sessions, and leaves no note of them.
        let is_recovered = raft.last_index() > seen.configured_at.plus(OTHER_HISTORY_LEAD_MIN);
        let parcel = if is_recovered { Arc::new(contents.without_shared_sessions()) } else { parcel };
        Ok(Some(Delivery { parcel, from, appended_bytes: 0 }))
    }

    /// Appends empty entries towards `until`. Returns whether there were any.
    fn fill(&mut self, slot: u32, until: LogIndex) -> bool {
        let last = self.rafts[slot as usize].last_index();
        // A full log takes empty entries into the room that it keeps for elections.
        if last >= until
            || self.parts.peers.has_full_member(&self.rafts[slot as usize])
            || mutant::MERGE_LOWERS_INDEX.on()
        {
            return false;
        }
        poll_again(&mut self.parts.dynamic, self.parts.now);
        let until = until.min(self.parts.groups[slot].applied.plus(FILL_ENTRIES_MAX));
        (last.0..until.0).take_while(|_| self.append(slot, (EntryKind::Empty, &[]))).count() > 0
    }

    fn append_piece(&mut self, slot: u32, delivery: &mut Delivery) -> bool {
        let room = (self.parts.settings.payload_bytes_max as usize).saturating_sub(SESSION_HEADER_MAX);
        let rest = &delivery.parcel[delivery.appended_bytes..];
        let piece = &rest[..rest.len().min(PIECE_BYTES_MAX).min(room)];
        poll_again(&mut self.parts.dynamic, self.parts.now);
        if piece.is_empty() || self.rafts[slot as usize].uncommitted_bytes() >= UNCOMMITTED_BYTES_MAX {
            return false;
        }
        let entry = self.sessions.encode_piece(slot, self.parts.now, delivery.appended_bytes as u64, piece);
        let is_appended = self.append(slot, (EntryKind::Session, &entry));
        delivery.appended_bytes += if is_appended { piece.len() } else { 0 };
        is_appended
    }

    pub(crate) fn append(&mut self, slot: u32, entry: (EntryKind, &[u8])) -> bool {
        let admit = |parts: &Parts, rafts: &[Group], slot, bytes| {
            admit_entry(parts, rafts, self.backend, self.snapshots, slot, bytes)
        };
        append_if(self.parts, self.rafts, self.machine, Slot(slot), entry, admit).is_ok()
    }
}
