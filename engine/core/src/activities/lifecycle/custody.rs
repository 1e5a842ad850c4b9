//! Saying what this node has of a group's data, to its peers and to its own cores.

use std::sync::Arc;

use logdrive_shard::{GroupId, Intent, LogIndex};

use super::handler::LifecycleHandler;
use crate::base::board::Glimpse;
use crate::base::slot::SlotFlags;
use crate::consensus::identity::{UNBORN, replica_or_tombstone, retired_by};
use crate::consensus::schedule::after_elections;
use crate::ids::CoreId;
use crate::wire::groups::GroupMessage;
use crate::wire::maintenance::common::{Held, Span};
use crate::wire::owners::{Custody, Rank};

/// For how many election timeouts another core's glimpse counts. A search asks at least once in each.
const GLIMPSE_ELECTIONS: u32 = 2;

impl LifecycleHandler<'_> {
    pub(crate) fn send_custody(&mut self, at: usize, group: GroupId) {
        if let Some(custody) = self.glimpse(group).and_then(|seen| seen.custody)
            && self.parts.peers[at].has_room()
        {
            self.parts.peers[at].send_group_message(group, &GroupMessage::Custody(custody));
        }
    }

    /// Whether a group on this node may still be applying what was committed before the start.
    pub(crate) fn may_be_replaying(&mut self, group: GroupId) -> bool {
        self.glimpse(group).is_none_or(|seen| seen.is_replaying)
    }

    /// `None` while another core is being asked: call again.
    pub(super) fn glimpse(&mut self, group: GroupId) -> Option<Glimpse> {
        if self.is_on_this_core(group) {
            return Some(self.own_glimpse(group));
        }
        let registry = &self.parts.dynamic.registry;
        let cores = match registry.get(group) {
            Some(known) => known.core.0..known.core.0 + 1,
            None if (1..=registry.configured).contains(&group.0) => 0..registry.cores,
            None => {
                let custody = registry.has_ended(group).then_some(Custody::Removed);
                return Some(Glimpse { custody, ..Glimpse::default() });
            }
        };
        let mut glimpses = registry.board.glimpses();
        glimpses.wanted.insert(group);
        let shown = glimpses.shown.get(&group).filter(|shown| self.parts.now < shown.1).cloned();
        drop(glimpses);
        cores
            .map(CoreId)
            .filter(|core| *core != self.parts.core_id)
            .for_each(|core| registry.board.ring(core));
        shown.map(|(seen, _)| seen)
    }

    /// Answers the other cores.
    pub(crate) fn show_glimpses(&mut self) {
        let (registry, now) = (Arc::clone(&self.parts.dynamic.registry), self.parts.now);
        let until = after_elections(&self.parts.config, now, GLIMPSE_ELECTIONS);
        let mut glimpses = registry.board.glimpses();
        glimpses.shown.retain(|_, shown| now < shown.1);
        for group in Vec::from_iter(glimpses.wanted.iter().copied().filter(|it| self.is_on_this_core(*it))) {
            glimpses.wanted.remove(&group);
            glimpses.shown.insert(group, (self.own_glimpse(group), until));
        }
    }

    fn is_on_this_core(&self, group: GroupId) -> bool {
        self.parts.groups.slot_of(group).is_some()
            || self.parts.dynamic.registry.get(group).is_some_and(|known| known.core == self.parts.core_id)
    }

    fn own_glimpse(&mut self, group: GroupId) -> Glimpse {
        let slot = self.parts.groups.slot_of(group);
        let tombstone = retired_by(&self.parts.groups, group);
        let committed = slot.map(|slot| self.rafts[slot as usize].committed_membership());
        let last = tombstone.as_deref().map(|(index, members)| (*index, members)).or(committed);
        let custody = match last.and_then(|(index, members)| members.intent().filter(|_| index > UNBORN)) {
            Some(Intent::Merged { left, .. }) => Some(Custody::MergedInto(*left)),
            Some(Intent::Remove) => last.map(|(index, _)| self.vouch_for_removed(group, index)),
            _ => slot.and_then(|slot| self.vouch(slot)),
        };
        let lacks_state = slot.is_some_and(|slot| self.parts.dynamic.is_log_untouched(slot));
        let stays =
            |slot: &u32| self.parts.groups.replica(*slot).number.is_some() && !self.is_removal_final(*slot);
        let applied = slot.filter(stays).map(|slot| self.parts.groups[slot].applied);
        Glimpse {
            custody,
            lacks_state,
            applied,
            is_replaying: slot.is_some_and(|slot| self.is_replaying(slot)),
        }
    }

    fn vouch_for_removed(&self, group: GroupId, index: LogIndex) -> Custody {
        let all = || replica_or_tombstone(&self.parts.groups, group)?.had_all_keys.then(Span::default);
        let keys = self.parts.retirements.last_keys(group).cloned().or_else(all);
        keys.map_or(Custody::Removed, |keys| Custody::Holds(keys, Rank::new(index, index, None)))
    }

    /// Only the machine says which keys a state has: the log may be ahead of it.
    fn vouch(&mut self, slot: u32) -> Option<Custody> {
        let (parts, raft) = (&*self.parts, &self.rafts[slot as usize]);
        let is_sound = raft.is_member()
            && parts.groups[slot].applied > LogIndex(0)
            && parts.groups.paused != Some(slot)
            && parts.retirements.reported_removal(slot).is_none()
            && !parts.is_quarantined(slot)
            && !parts.problems.is_store_damaged(slot);
        match is_sound.then(|| self.store_handler().read_keys(slot))?? {
            Held::Keys(keys) => Some(Custody::Holds(keys, self.rank(slot))),
            Held::Unknown => Some(Custody::Keyless),
            _ => None,
        }
    }

    pub(super) fn rank(&self, slot: u32) -> Rank {
        let raft = &self.rafts[slot as usize];
        let (index, members) = raft.committed_membership();
        let rank = Rank::new(self.parts.groups[slot].applied.min(raft.durable()), index, members.intent());
        let is_removed = !raft.number().is_some() || members.retires(self.parts.me, raft.number());
        if is_removed { Rank { configured_at: LogIndex(0), ..rank } } else { rank }
    }

    /// Whether any group of this core is replaying. It may yet fork a remnant, or the group that absorbs one.
    pub(super) fn has_replays(&self) -> bool {
        (0..self.rafts.len() as u32).any(|slot| self.is_replaying(slot))
    }

    fn is_replaying(&self, slot: u32) -> bool {
        let Some(disk) = &self.backend.disk else { return false };
        let (group, hot) = (&disk.groups[slot as usize], &self.parts.groups[slot]);
        let goal = group.replays_until.min(self.rafts[slot as usize].applicable());
        let is_hindered = hot.flags.has(SlotFlags::STOPPED) || self.parts.repairs.is_damaged(slot);
        group.forked.is_some() || (hot.applied < goal && !is_hindered)
    }
}
