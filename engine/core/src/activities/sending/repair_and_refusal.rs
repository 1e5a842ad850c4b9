//! Two special cases of sending: a member that needs a snapshot to repair its log, and a member that refuses an offer.

use logdrive_shard::{Group, LogIndex, Moment, SnapshotWanted};

use super::handler::SendHandler;
use crate::activities::snapshots::queries::heartbeats;
use crate::activities::snapshots::queue::want_snapshot;
use crate::api::StateMachine;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::transfers::{Outgoing, RefusedOffer, SendCause};
use crate::parts::Parts;
use crate::wire::SnapshotVerdict;

/// The most refusals kept for the status.
const REFUSED_MAX: usize = 1024;
/// Heartbeat intervals to wait before offering another snapshot to a member that requested one and then refused it.
const REFUSED_FOR: u32 = 30;
/// A member that lacks room is offered a new snapshot once that is smaller by the old size divided by this.
const SHRINKAGE_DIVISOR: u64 = 8;

impl SendHandler<'_> {
    pub(super) fn note_refused(&mut self, at: usize, verdict: SnapshotVerdict) {
        let now = self.parts.now;
        let transfers = &mut self.snapshots.transfers;
        let Some(outgoing) = transfers.outgoing.get(at) else { return };
        let Outgoing { slot, to, wanted, file: Some(file), .. } = outgoing else { return };
        let term = wanted.term;
        let (slot, to, index, bytes) = (*slot, *to, file.header.index, file.total());
        transfers.counters.refused += 1;
        let is_known = transfers.refused.contains_key(&(slot, to));
        if transfers.refused.len() < REFUSED_MAX || is_known {
            transfers.refused.insert((slot, to), RefusedOffer { index, bytes, term, at: now });
        }
        let of = slot as usize;
        let has_news = self.parts.groups[slot].applied > self.snapshots.groups[of].index;
        let has_shrunk = self.backend.restarts_from_snapshots()
            && self.snapshot_handler().next_file_bytes(slot) < bytes - bytes / SHRINKAGE_DIVISOR;
        if (verdict == SnapshotVerdict::Refused || has_shrunk) && has_news && self.rafts[of].is_leader() {
            // The same snapshot would be refused again.
            want_snapshot(self.snapshots, slot, true);
        }
        if !self.backend.restarts_from_snapshots() && self.has_shrunk_since_export(slot, index) {
            // The file would otherwise be offered until the log is cut past it.
            self.store_handler().want_export(slot);
        }
        if !is_known {
            let group = self.parts.groups.id(slot);
            tracing::warn!(
                %group, node = %to, %index, ?verdict,
                "a member refused the snapshot that it needs; see its log for the reason. The offer is repeated periodically"
            );
        }
    }

    /// Whether a state on disk is smaller than in its file at `index`. If a later export has begun, it may have failed.
    fn has_shrunk_since_export(&self, slot: u32, index: LogIndex) -> bool {
        let then = self.snapshots.groups[slot as usize].frozen_bytes;
        self.snapshots.stored.files.get(&slot).is_some_and(|latest| *latest > index)
            || (self.parts.groups[slot].applied > index
                && self.machine.state_bytes(slot) < then - then / SHRINKAGE_DIVISOR)
    }
}

/// Queues a snapshot for a member that fetched compacted entries. It repeats the fetch while it lacks them. It acknowledged them
/// long ago, so Raft sees nothing wrong, and the two cores handle this alone.
pub(crate) fn want_for_repair(
    parts: &Parts,
    rafts: &[Group],
    snapshots: &mut Snapshots,
    slot: u32,
    at: usize,
    at_least: LogIndex,
) {
    let Some(link) = parts.peers.get(at).filter(|link| link.is_up()) else { return };
    let (to, connection) = (link.node(), link.connection());
    let Some(remote) = link.remote(slot) else { return };
    let group = &rafts[slot as usize];
    if !group.is_leader() || !group.membership().contains(to) {
        return;
    }
    let wanted = SnapshotWanted { term: group.term(), at_least };
    let pause = heartbeats(&parts.config, REFUSED_FOR);
    let transfers = &mut snapshots.transfers;
    let is_of = |outgoing: &Outgoing| {
        (outgoing.slot, outgoing.to, outgoing.link, outgoing.connection) == (slot, to, at, connection)
    };
    let refused = transfers.refused.get(&(slot, to));
    let was_refused = refused.is_some_and(|refused| parts.now.since(refused.at) < pause);
    if was_refused || transfers.outgoing.iter().any(is_of) {
        return;
    }
    transfers.has_changed = true;
    transfers.queue.entry((slot, to)).or_insert(Outgoing {
        slot,
        generation: parts.log.generation(slot),
        to,
        wanted,
        link: at,
        remote,
        connection,
        cause: SendCause::Repair,
        relay_from: Moment(0),
        broken_at: None,
        began_at: None,
        reported: parts.now,
        file: None,
    });
}
