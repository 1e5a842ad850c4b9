//! Groups whose log does not match their snapshot. Any group may have grown from one node, or shrunk to one. So the configuration
//! that survives the damage does not tell whether there are other copies.

use logdrive_shard::{Group, HardState};

use crate::consensus::addressing::addressed_slot;
use crate::consensus::hosting::note_numbers;
use crate::consensus::schedule::poll_dynamic_soon;
use crate::owners::dynamic::Dynamic;
use crate::parts::Parts;
use crate::wire::FrameView;

/// Whether the log has lost records that it cannot identify.
pub(crate) fn has_unknown_losses(dynamic: &Dynamic) -> bool {
    dynamic.has_unknown_losses
}

/// Gives up the untouched logs that a frame would write to. Learners and stale replicas send no such messages.
#[cold]
pub(crate) fn give_up_logs_for(parts: &mut Parts, rafts: &[Group], at: usize, frame: &FrameView<'_>) {
    let appends = frame.appends().map(|(to, message, _)| (to, message.term));
    let heartbeats = frame.heartbeats().map(|(to, message)| (to, message.term));
    let offers = frame.snapshot_offers().map(|(to, offer, _)| (to, offer.term));
    let votes = frame
        .vote_requests()
        .filter(|(_, request)| !request.pre_vote)
        .map(|(to, request)| (to, request.term));
    for (to, term) in appends.chain(heartbeats).chain(offers).chain(votes) {
        if parts.dynamic.untouched.contains_key(&to.slot)
            && let Some(slot) = addressed_slot(parts, rafts, at, to)
            && term >= rafts[slot as usize].term()
        {
            give_up_untouched_log(parts, rafts, slot);
        }
    }
}

/// Restarts an untouched log, so that a leader can restore it. Returns false if the group cannot take messages yet.
pub(crate) fn give_up_untouched_log(parts: &mut Parts, rafts: &[Group], slot: u32) -> bool {
    let Some(untouched) = parts.dynamic.untouched.get_mut(&slot) else { return true };
    let (index, state) = (rafts[slot as usize].last_index(), rafts[slot as usize].hard_state());
    if parts.log.restart_after(&mut parts.groups, slot, index, untouched.last, state).is_err() {
        if !std::mem::replace(&mut untouched.is_given_up, true) {
            note_numbers(parts, rafts, slot);
            poll_dynamic_soon(&mut parts.dynamic, parts.now);
        }
        return false;
    }
    parts.dynamic.untouched.remove(&slot);
    note_numbers(parts, rafts, slot);
    write_losses(parts, rafts, slot, state);
    true
}

pub(crate) fn poll_untouched_logs(parts: &mut Parts, rafts: &[Group]) {
    let due = parts.dynamic.untouched.iter().filter(|(_, untouched)| untouched.is_given_up);
    for slot in due.map(|(slot, _)| *slot).collect::<Vec<_>>() {
        give_up_untouched_log(parts, rafts, slot);
    }
}

/// Records a group's losses before the group does anything: the log reports damage only until it is overwritten.
pub(super) fn write_losses(parts: &mut Parts, rafts: &[Group], slot: u32, state: HardState) {
    let (id, lost) = (parts.groups.id(slot), state.lost);
    let raft = &rafts[slot as usize];
    if lost.state || !(raft.membership().is_empty() || raft.is_being_refounded()) {
        tracing::error!(
            group = id.0,
            %lost,
            "the disk lost data that this node had acknowledged for the group. Until the other members have restored it, this \
             node neither leads the group nor votes for a candidate that lacks it. Check the disk, unless a recovery is under way"
        );
    }
    parts.log.write_losses(&mut parts.groups, slot, state);
}
