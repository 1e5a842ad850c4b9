//! A client's request for a merge. Like the other operations, it checks, starts the merge, and then only watches.

use logdrive_shard::{GroupId, Intent, Membership};

use super::handler::DynamicHandler;
use crate::activities::merges::watches::{obstacle, watch};
use crate::api::{Busy, Error, MERGE_BYTES_MAX, MergeRefusal};
use crate::base::errors::busy;
use crate::consensus::declare::{check_may_start, declare};
use crate::consensus::hosting::hosted_slot;
use crate::consensus::pulses::hears;
use crate::consensus::refusals::stopped_error;
use crate::consensus::schedule::{STALL_ELECTIONS, after_elections};
use crate::owners::dynamic::Progress;
use crate::wire::groups::RoomPurpose;

impl DynamicHandler<'_> {
    /// Returns whether the merge is complete.
    pub(super) fn poll_merge(
        &mut self,
        (group, right): (GroupId, GroupId),
        progress: &mut Progress,
    ) -> Result<bool, Error> {
        let slot = hosted_slot(&self.parts.groups, group);
        if let Some(raft) = slot.map(|slot| &self.rafts[slot as usize]) {
            let is_under_way = |known: &Membership| {
                let is_left = !matches!(known.intent(), Some(Intent::Freeze { .. } | Intent::Merged { .. }));
                is_left && known.intent().and_then(Intent::merge_partner) == Some(right)
            };
            let configurations = [raft.committed_membership(), (raft.membership_index(), raft.membership())];
            if let Some((index, _)) = configurations.into_iter().find(|(_, known)| is_under_way(known)) {
                progress.started.get_or_insert(index);
                if raft.is_leader() || hears(&self.parts.peers, self.parts.now, raft.leader()) {
                    progress.stalls_at = after_elections(&self.parts.config, self.parts.now, STALL_ELECTIONS);
                }
                return Ok(false);
            }
        }
        match progress.took_effect {
            Some(true) => return Ok(true),
            _ if self.parts.dynamic.registry.merged_into(right) == Some(group) => return Ok(true),
            Some(false) => {
                return Err(progress.refusal.unwrap_or(Error::MergeRefused { why: MergeRefusal::Stalled }));
            }
            None => {}
        }
        let slot = slot.ok_or(Error::NoSuchGroup)?;
        if progress.started.is_some() {
            return Ok(false);
        }
        self.begin_merge(slot, right, progress)
    }

    fn begin_merge(&mut self, slot: u32, right: GroupId, progress: &mut Progress) -> Result<bool, Error> {
        check_may_start(self.parts, self.rafts, slot)?;
        if self.rafts[slot as usize].membership().intent().is_some() {
            return Err(busy(Busy::Moving));
        }
        if let Some(error) = stopped_error(&self.parts.stops, slot) {
            return Err(error);
        }
        let group = self.parts.groups.id(slot);
        let left = self.merge_handler().sight(group).ok_or(Error::NoSuchGroup)?;
        // This node's replica of the other group may not know yet that it has arrived.
        let is_patient =
            after_elections(&self.parts.config, self.parts.now, STALL_ELECTIONS - 1) < progress.stalls_at;
        let elsewhere =
            if is_patient { Ok(false) } else { Err(Error::MergeRefused { why: MergeRefusal::OtherVoters }) };
        let Some(seen) = watch(self.parts, slot, right) else {
            let has_ended = self.parts.dynamic.registry.has_ended(right);
            return if has_ended { Err(Error::GroupRemoved { group: right }) } else { elsewhere };
        };
        match seen.members.merged_into() {
            Some(successor) if successor == group => return Ok(true),
            None if !seen.members.is_removal() => {}
            _ => return Err(Error::GroupRemoved { group: right }),
        }
        match obstacle(self.parts, &left, &seen) {
            _ if seen.members.intent().is_some() => return Err(busy(Busy::ChangePending)),
            Some(MergeRefusal::OtherVoters) => return elsewhere,
            Some(why) => return Err(Error::MergeRefused { why }),
            None => {}
        }
        // The parcel and the data in it, beside the right group's own copy. A larger state stays in place.
        let copied = if seen.state_bytes > MERGE_BYTES_MAX { 0 } else { seen.state_bytes };
        let bytes = left.state_bytes.saturating_add(2 * copied);
        if self.secure_room_for(slot, left.members.voters(), (bytes, RoomPurpose::Merge))? {
            progress.started =
                Some(declare(self.parts, self.rafts, slot, Some(Intent::PrepareMerge { right }))?);
        }
        Ok(false)
    }
}
