//! Answers to a snapshot's sender that belong to no reception.

use logdrive_shard::{NodeId, Term};

use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::transfers::StrayAnswer;
use crate::parts::Parts;
use crate::snapshot::SnapshotId;
use crate::wire::{SnapshotAnswer, SnapshotOffer, SnapshotVerdict};

/// The most answers per turn that belong to no reception. Further ones are dropped.
const STRAYS_MAX: usize = 64;

/// Tells the leader that its snapshot could not be loaded.
pub(super) fn send_refusal(
    parts: &mut Parts,
    snapshots: &mut Snapshots,
    slot: u32,
    from: NodeId,
    term: Term,
    snapshot: SnapshotId,
) {
    let link = parts.peers.link_to(slot, from);
    if let Some(link) = link {
        let offer = SnapshotOffer { term, snapshot, attempt: 0 };
        answer_stray(parts, snapshots, link, slot, &offer, SnapshotVerdict::Refused);
    }
}

pub(crate) fn answer_stray(
    parts: &mut Parts,
    snapshots: &mut Snapshots,
    link: usize,
    slot: u32,
    offer: &SnapshotOffer,
    verdict: SnapshotVerdict,
) {
    let strays = &mut snapshots.transfers.strays;
    if strays.len() >= STRAYS_MAX {
        parts.counters.dropped += 1;
        return;
    }
    let answer = SnapshotAnswer {
        term: offer.term,
        snapshot: offer.snapshot,
        attempt: offer.attempt,
        verdict,
        next: 0,
        offset: 0,
        window: 0,
    };
    let is_same = |stray: &&mut StrayAnswer| {
        (stray.slot, stray.link, stray.answer.snapshot) == (slot, link, offer.snapshot)
    };
    let connection = parts.peers[link].connection();
    match strays.iter_mut().find(is_same) {
        Some(stray) if verdict == SnapshotVerdict::Unknown => stray.connection = connection,
        Some(stray) => *stray = StrayAnswer { slot, link, connection, answer },
        None => strays.push(StrayAnswer { slot, link, connection, answer }),
    }
}
