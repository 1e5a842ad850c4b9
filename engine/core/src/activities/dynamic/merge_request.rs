//! A client's request for a merge. Like the other operations, it checks, starts the merge, and then only watches.

use logdrive_shard::{GroupId, Intent, Membership};

use super::declare::{check_may_start, declare};
use super::room::secure_room_for;
use super::schedule::{STALL_ELECTIONS, after_elections};
use super::watches::{obstacle, sight, watch};
use crate::activities::lifecycle::hosting::hosted_slot;
use crate::activities::peers::pulses::hears;
use crate::activities::requests::refusals::stopped_error;
use crate::api::{Busy, Error, MergeRefusal};
use crate::base::errors::busy;
use crate::host::Host;
use crate::owners::dynamic::Progress;
use crate::states::States;
use crate::wire::groups::RoomPurpose;

/// Returns whether the merge is complete.
pub(super) fn poll_merge(
    host: &mut Host,
    states: &mut States,
    (group, right): (GroupId, GroupId),
    progress: &mut Progress,
) -> Result<bool, Error> {
    let slot = hosted_slot(&host.parts.groups, group);
    if let Some(raft) = slot.map(|slot| &host.rafts[slot as usize]) {
        let is_under_way = |known: &Membership| {
            !known.is_closed() && known.intent().and_then(Intent::merge_partner) == Some(right)
        };
        let configurations = [raft.committed_membership(), (raft.membership_index(), raft.membership())];
        if let Some((index, _)) = configurations.into_iter().find(|(_, known)| is_under_way(known)) {
            progress.started.get_or_insert(index);
            if raft.is_leader() || hears(&host.parts.peers, host.parts.now, raft.leader()) {
                progress.stalls_at = after_elections(&host.config, host.parts.now, STALL_ELECTIONS);
            }
            return Ok(false);
        }
    }
    match progress.took_effect {
        Some(true) => return Ok(true),
        _ if host.dynamic.registry.merged_into(right) == Some(group) => return Ok(true),
        Some(false) => {
            return Err(progress.refusal.unwrap_or(Error::MergeRefused { why: MergeRefusal::Stalled }));
        }
        None => {}
    }
    let slot = slot.ok_or(Error::NoSuchGroup)?;
    if progress.started.is_some() {
        return Ok(false);
    }
    begin_merge(host, states, slot, right, progress)
}

fn begin_merge(
    host: &mut Host,
    states: &mut States,
    slot: u32,
    right: GroupId,
    progress: &mut Progress,
) -> Result<bool, Error> {
    check_may_start(&host.parts, &host.rafts, slot)?;
    if host.rafts[slot as usize].membership().intent().is_some() {
        return Err(busy(Busy::Moving));
    }
    if let Some(error) = stopped_error(&host.parts.stops, slot) {
        return Err(error);
    }
    let group = host.parts.groups.id(slot);
    let left = sight(host, &states.machine, group).ok_or(Error::NoSuchGroup)?;
    // This node's replica of the other group may not know yet that it has arrived.
    let is_patient = after_elections(&host.config, host.parts.now, STALL_ELECTIONS - 1) < progress.stalls_at;
    let elsewhere =
        if is_patient { Ok(false) } else { Err(Error::MergeRefused { why: MergeRefusal::OtherVoters }) };
    let Some(seen) = watch(host, slot, right) else { return elsewhere };
    match seen.committed.1.merged_into() {
        Some(successor) if successor == group => return Ok(true),
        None if !seen.committed.1.is_removal() => {}
        _ => return Err(Error::GroupRemoved { group: right }),
    }
    match obstacle(host, &left, &seen) {
        _ if seen.committed.1.intent().is_some() => return Err(busy(Busy::ChangePending)),
        Some(MergeRefusal::OtherVoters) => return elsewhere,
        Some(why) => return Err(Error::MergeRefused { why }),
        None => {}
    }
    // The parcel and the data in it, beside the right group's own copy.
    let bytes = left.state_bytes.saturating_add(2 * seen.state_bytes);
    let States { machine, backend, snapshots, .. } = states;
    if secure_room_for(
        host,
        machine,
        backend,
        snapshots,
        slot,
        left.committed.1.voters(),
        (bytes, RoomPurpose::Merge),
    )? {
        progress.started = Some(declare(host, slot, Some(Intent::PrepareMerge { right }))?);
    }
    Ok(false)
}
