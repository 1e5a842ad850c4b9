//! Stopping a group at an entry that its state machine cannot apply, and letting it try again.

use logdrive_shard::{Group, LogIndex, NodeId};

use super::fitness::maybe_misplaced;
use crate::api::ApplyFailure;
use crate::levels;
use crate::parts::Parts;

/// Stops a group before the entry at `index`.
pub(crate) fn stop_group(parts: &mut Parts, rafts: &[Group], slot: u32, index: LogIndex, message: String) {
    let group = parts.groups.id(slot);
    let failure = ApplyFailure { group, index, message };
    let remedy = match failure.disk_fault() {
        None => "a program that can apply the entry will resume the group",
        Some(_) => "the group resumes by itself once the store has recovered or was refilled",
    };
    tracing::error!(
        %group,
        %index,
        message = failure.message,
        "the state machine failed at this entry; this group stops here and the others continue. Its log is intact, and {remedy}"
    );
    parts.stops.stop(&mut parts.groups, slot, failure);
    parts.requests.on_leadership_lost(&parts.groups, parts.now, slot, LogIndex(index.0 - 1), NodeId::NONE);
    // These proposals will never be applied here, so their outcome stays unknown.
    parts.requests.abort_proposals_from(&mut parts.groups[slot], index);
    parts.requests.fail_all_reads(&mut parts.groups, slot);
    parts.balancer.forget_declines(slot);
    maybe_misplaced(parts, rafts, slot);
}

/// Lets a stopped group try its entry again, and tells the other members: a leader that is still stopped need not wait to ask this one again.
pub(crate) fn lift_stop(parts: &mut Parts, slot: u32) {
    parts.stops.lift_stop(&mut parts.groups, slot);
    parts.balancer.forget_declines(slot);
    for at in (0..parts.peers.len()).filter(|_| parts.level >= levels::REFILLS) {
        let link = &parts.peers[at];
        if let Some(remote) = link.remote(slot).filter(|_| link.is_up() && link.has_room()) {
            let to = parts.address(slot, at, remote);
            parts.peers[at].frame().fetch(to, LogIndex(0), LogIndex(0));
        }
    }
}
