//! Looking at the other group of a merge, and showing this core's groups to those that look. `base/board.rs` is in between.

use std::sync::Arc;

use logdrive_shard::{Group, GroupId, Intent, LogIndex, SessionTable, Term};

use super::handler::MergeHandler;
use crate::activities::compare::quarantine::quarantined_members;
use crate::api::{MERGE_BYTES_MAX, MergeRefusal, StateMachine};
use crate::base::board::{FreezeRequest, Packed, Pair, Sighting, Wanted, Watch};
use crate::consensus::copies::{heard_commit, is_copy, note_heir_wait};
use crate::consensus::declare::declare;
use crate::consensus::identity::root_of;
use crate::ids::CoreId;
use crate::levels;
use crate::mutant;
use crate::owners::log::record::{decode_origin, decode_state};
use crate::owners::machine::merge::{Errand, Parcel};
use crate::parts::Parts;

/// A group freezes only when the other's log is this close to its own, so that it is not frozen for long.
pub(super) const FREEZE_LEAD_MAX: u64 = 4096;
/// Only a recovery puts a group this far ahead of another, or a jump to one that was recovered.
pub(crate) const OTHER_HISTORY_LEAD_MIN: u64 = 1 << 38;

impl MergeHandler<'_> {
    /// Takes down the watches that this poll has not needed, and answers those on this core's groups.
    pub(crate) fn poll_watches(&mut self, has_rung: bool) {
        if self.parts.dynamic.merges.is_idle() && !has_rung {
            return;
        }
        let registry = Arc::clone(&self.parts.dynamic.registry);
        let mut watches = registry.board.lock();
        for key in Vec::from_iter(self.parts.dynamic.merges.watches.keys().copied()) {
            let only_looks = watches.get(&key).is_none_or(|watch| watch.request.is_none());
            if only_looks
                && self.parts.groups.slot_of(key.watching).is_some_and(|slot| self.looks_rarely(slot))
            {
                self.parts.dynamic.merges.watches.insert(key, true);
            }
        }
        self.parts.dynamic.merges.watches.retain(|key, is_needed| {
            if !*is_needed {
                watches.remove(key);
            }
            std::mem::take(is_needed)
        });
        let (mut requests, core) = (Vec::new(), self.parts.core_id);
        self.parts.dynamic.merges.is_watched = false;
        for (&key, watch) in watches.iter_mut() {
            watch.owner = watch.owner.or(self.parts.groups.slot_of(key.watched).map(|_| core));
            if watch.owner != Some(core) {
                continue;
            }
            self.parts.dynamic.merges.is_watched = true;
            let seen = self.sight(key.watched);
            if seen.as_ref().map(|seen| (seen.configured_at, &seen.members, seen.is_applied))
                != watch.seen.as_ref().map(|seen| (seen.configured_at, &seen.members, seen.is_applied))
            {
                registry.board.ring(watch.watcher);
            }
            watch.seen = seen;
            let Some(request) = &watch.request else { continue };
            let wanted = if request.packed.is_none() { request.wanted } else { Wanted::Nothing };
            requests.push((key, request.left.clone(), request.is_granted, wanted));
        }
        // Packing takes a while, so the board is not locked meanwhile, and a poll packs one parcel at most.
        drop(watches);
        let mut has_packed = false;
        for (key, left, was_granted, wanted) in requests {
            let is_granted = self.freeze(key, &left, was_granted);
            let packed =
                if wanted == Wanted::Nothing || has_packed { None } else { self.pack(key, &left, wanted) };
            has_packed |= packed.is_some();
            let mut watches = registry.board.lock();
            let Some(Watch { watcher, request: Some(request), .. }) = watches.get_mut(&key) else { continue };
            if request.left.configured_at == left.configured_at {
                request.is_granted = is_granted;
                if packed.is_some() && request.wanted == wanted {
                    request.packed = packed;
                    registry.board.ring(*watcher);
                }
            }
        }
    }

    /// Whether a copy looks only when it tries to retire or is offered a snapshot. Its watch must last until then.
    fn looks_rarely(&self, slot: u32) -> bool {
        let raft = &self.rafts[slot as usize];
        let (_, committed) = raft.committed_membership();
        is_copy(self.parts, raft.membership())
            && (self.parts.retirements.reported_removal(slot).is_some()
                || committed.is_removal()
                || committed.merged_into().is_some()
                || heard_commit(self.parts, slot) > raft.commit())
    }

    /// Freezes a group that this node leads, if it is free to merge. Returns whether it has ever frozen for this request.
    fn freeze(
        &mut self,
        Pair { watched: right, watching: group }: Pair,
        left: &Sighting,
        was_granted: bool,
    ) -> bool {
        let Some((slot, own)) = self.parts.groups.slot_of(right).zip(self.sight(right)) else {
            return was_granted;
        };
        let (raft, intent) = (&self.rafts[slot as usize], freeze_intent(group, left));
        if was_granted || raft.membership().intent() == Some(&intent) {
            return true;
        }
        let is_close = own.last <= left.last.plus(FREEZE_LEAD_MAX) || mutant::MERGE_LOWERS_INDEX.on();
        raft.is_leader()
            && raft.membership().intent().is_none()
            && self.parts.groups.table().is_dynamic(slot)
            && is_close
            && obstacle(self.parts, left, &own).is_none()
            && declare(self.parts, self.rafts, slot, Some(intent)).is_ok()
    }

    /// The parcel of a group that has applied its freeze for this request.
    fn pack(
        &mut self,
        Pair { watched: right, watching: group }: Pair,
        left: &Sighting,
        wanted: Wanted,
    ) -> Option<Packed> {
        let slot = self.parts.groups.slot_of(right)?;
        let (frozen_at, membership) = self.rafts[slot as usize].committed_membership();
        if membership.intent() != Some(&freeze_intent(group, left)) {
            return None;
        }
        let index = if mutant::PACKED_EARLY.on() { LogIndex(0) } else { frozen_at };
        // Without the entries from the freeze on, it could not bring a lagging member to the end of a merge in place.
        let stored = self.parts.log.wal().entries(self.parts.groups[slot].stream);
        let may_stay = wanted == Wanted::InPlace && stored.is_some_and(|(first, _)| first <= frozen_at.0);
        if wanted == Wanted::InPlace && !may_stay && self.machine.state_bytes(slot) > MERGE_BYTES_MAX {
            return Some(Err(MergeRefusal::Stalled));
        }
        let packed = self.run_errand(slot, index, Errand::Pack { may_stay })?;
        // It may be the result of an earlier request.
        let is_unwanted = |parcel: &Vec<u8>| !may_stay && Parcel::checksum_in_place(parcel).is_some();
        (!packed.as_ref().is_ok_and(is_unwanted)).then(|| packed.map(Arc::new))
    }

    /// The group with this id, if it is on this core.
    pub(crate) fn sight(&self, group: GroupId) -> Option<Sighting> {
        let (parts, groups) = (&*self.parts, &self.parts.groups);
        let Some(slot) = groups.slot_of(group) else {
            let (origin, state) = decode_origin(&groups.table().tombstones().get(&group)?.state)?;
            let (_, creation_id, replica) = decode_state(state)?;
            let (configured_at, members) = *replica.retired_by?;
            return Some(Sighting {
                creation_id,
                root: origin.root(group),
                members,
                configured_at,
                is_applied: true,
                term: Term(0),
                last: LogIndex(0),
                saved: LogIndex(0),
                is_replica: false,
                absorbed: Vec::new(),
                state_bytes: 0,
                may_stay: false,
                quarantined: None,
            });
        };
        let raft = &self.rafts[slot as usize];
        let (index, membership) = raft.committed_membership();
        let (configured_at, members) =
            groups.replica(slot).retired_by.as_deref().cloned().unwrap_or((index, membership.clone()));
        let absorbed = self.sessions.table(slot).map_or(&[][..], SessionTable::absorbed);
        Some(Sighting {
            creation_id: groups[slot].creation_id,
            root: root_of(groups, slot),
            members,
            configured_at,
            is_applied: groups[slot].applied >= index,
            quarantined: quarantined_members(&parts.problems, raft, slot).next(),
            term: raft.term_at(raft.commit()).unwrap_or(raft.term()),
            last: raft.last_index(),
            saved: self.snapshots.groups[slot as usize].index,
            is_replica: groups.replica(slot).number.is_some(),
            absorbed: absorbed.iter().map(|(_, group)| *group).collect(),
            state_bytes: self.machine.state_bytes(slot),
            may_stay: parts.level >= levels::MERGES_IN_PLACE && self.backend.hands_data_over(),
        })
    }
}

/// Why `left` cannot absorb `right`, apart from what their intents and the state machine say.
pub(crate) fn obstacle(parts: &Parts, left: &Sighting, right: &Sighting) -> Option<MergeRefusal> {
    let entries = right.last.0.saturating_sub(left.last.0);
    // A learner of the left group alone could get the data only through the log.
    let is_with_all_members = left.members.members().all(|node| right.members.contains(node));
    if right.root != left.root && !parts.dynamic.registry.is_dynamic(right.root) {
        Some(MergeRefusal::OtherRoot)
    } else if right.members.voters() != left.members.voters() || right.members.is_joint() {
        Some(MergeRefusal::OtherVoters)
    } else if let Some(node) = left.quarantined.or(right.quarantined) {
        Some(MergeRefusal::Quarantined { node })
    } else if right.state_bytes > MERGE_BYTES_MAX && !(right.may_stay && is_with_all_members) {
        Some(MergeRefusal::TooLarge { bytes: right.state_bytes, limit: MERGE_BYTES_MAX })
    } else {
        (entries > OTHER_HISTORY_LEAD_MIN && parts.level < levels::JUMPS)
            .then_some(MergeRefusal::OtherHistory)
    }
}

/// How `group` looks on this node; `None` until its core has said. The watch lasts for as long as each poll calls this.
pub(crate) fn watch(parts: &mut Parts, slot: u32, group: GroupId) -> Option<Sighting> {
    let (registry, watcher) = (&parts.dynamic.registry, parts.core_id);
    let key = Pair { watched: group, watching: parts.groups.id(slot) };
    parts.dynamic.merges.watches.insert(key, true);
    let mut watches = registry.board.lock();
    let watch = watches.entry(key).or_insert(Watch { watcher, owner: None, seen: None, request: None });
    match registry.get(group) {
        Some(known) if watch.owner != Some(known.core) => {
            registry.board.ring(*watch.owner.insert(known.core))
        }
        // A program that drives the cores itself may have put a configured group on any of them.
        None if watch.owner.is_none() && !registry.is_dynamic(group) => {
            (0..registry.cores).for_each(|core| registry.board.ring(CoreId(core)))
        }
        _ => {}
    }
    watch.seen.clone()
}

/// Whether a copy must stay although `end` says that it was merged, because the absorbing group on this node lacks its keys.
pub(crate) fn outlives_merge(parts: &mut Parts, raft: &Group, slot: u32, end: Option<&Intent>) -> bool {
    let Some(&Intent::Merged { left, absorbed_at, .. }) = end else { return false };
    let me = parts.me;
    // The child of a missed split has no configuration until its first snapshot.
    let is_behind = |seen: Sighting| {
        seen.is_replica
            && (seen.last == LogIndex(0) || seen.members.contains(me))
            && seen.configured_at < absorbed_at
    };
    let stays = is_copy(parts, raft.membership())
        && raft.last_index() > LogIndex(0)
        && parts.dynamic.registry.may_host(left)
        && !mutant::COPY_DROPS_MERGED.on()
        && watch(parts, slot, left).is_none_or(is_behind);
    if stays {
        note_heir_wait(parts, slot, left);
    }
    stays
}

/// Asks the watched group to freeze, and perhaps for its parcel, which is returned once it is there.
pub(super) fn ask_to_freeze(parts: &Parts, pair: Pair, left: Sighting, wanted: Wanted) -> Option<Packed> {
    let board = &parts.dynamic.registry.board;
    let mut watches = board.lock();
    let watch = watches.get_mut(&pair)?;
    let before = watch.request.take().filter(|before| before.left.configured_at == left.configured_at);
    let is_new = before.as_ref().is_none_or(|before| before.wanted != wanted);
    if is_new {
        watch.owner.inspect(|owner| board.ring(*owner));
    }
    let (is_granted, packed) = before.map(|before| (before.is_granted, before.packed)).unwrap_or_default();
    let packed = packed.filter(|_| !is_new);
    watch.request.insert(FreezeRequest { left, is_granted, wanted, packed }).packed.clone()
}

fn freeze_intent(group: GroupId, left: &Sighting) -> Intent {
    Intent::Freeze { left: group, left_creation: left.creation_id, prepared_at: left.configured_at }
}
