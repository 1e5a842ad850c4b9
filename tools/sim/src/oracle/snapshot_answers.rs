//! A snapshot answer matters only while the leader waits for that snapshot. A late answer, or one for a
//! repair transfer unknown to Raft, must not interrupt pipelined replication. The next reply would hide such
//! a bug, so the check compares progress just before and after the frame.

use logdrive::core::Slot;
use logdrive::wire::FrameView;
use logdrive_shard::{LogIndex, NodeId, PeerReport, Term};

use crate::check::{CheckResult, ensure};
use crate::cluster::connection::parse_own_frame;
use crate::cluster::node::{CoreAt, SimCore};
use crate::world::state::{Observer, World};

/// A leader's replication progress for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ObservedProgress {
    term: Term,
    matched: LogIndex,
    next: LogIndex,
    state: &'static str,
    /// Whether the peer is in contact. A pulse in the same frame may restore contact, which legitimately
    /// restarts probing.
    alive: bool,
}

/// Checks that stale snapshot answers are ignored.
#[derive(Default)]
pub struct SnapshotAnswers {
    /// Leaders about to receive a snapshot answer from a member in the replicate state.
    pending: Vec<(Slot, ObservedProgress)>,
}

/// Whether the frame has no other message that could affect the slot's progress.
fn is_all_for(frame: &FrameView<'_>, slot: u32) -> bool {
    !frame.append_replies().any(|(to, _)| to.slot == slot)
        && !frame.appends().any(|(to, ..)| to.slot == slot)
        && !frame.heartbeats().any(|(to, _)| to.slot == slot)
        && !frame.heartbeat_replies().any(|(to, _)| to.slot == slot)
        && !frame.vote_requests().any(|(to, _)| to.slot == slot)
        && !frame.vote_replies().any(|(to, _)| to.slot == slot)
        && !frame.snapshot_offers().any(|(to, ..)| to.slot == slot)
}

fn seen(core: &SimCore, slot: Slot, peer: NodeId) -> Option<ObservedProgress> {
    let raft = core.group_status(slot).raft;
    let peer = raft.peers.into_iter().find(|report| report.node == peer);
    peer.filter(|_| core.is_leader(slot)).map(|PeerReport { matched, next, state, alive, .. }| {
        ObservedProgress { term: raft.term, matched, next, state, alive }
    })
}

fn check(before: ObservedProgress, after: Option<ObservedProgress>) -> CheckResult {
    // The frame may reopen the send window, so the leader may send more or find that a snapshot is needed.
    let is_same = |after: ObservedProgress| after.matched == before.matched && after.state != "probe";
    let same = after.is_none_or(|after| after.alive != before.alive || is_same(after));
    ensure(same, "stale snapshot answers are ignored", || {
        format!("progress changed from {before:?} to {after:?}")
    })
}

impl Observer for SnapshotAnswers {
    fn name(&self) -> &'static str {
        "snapshot answers"
    }

    fn frame_comes(&mut self, world: &World, from: CoreAt, to: CoreAt, bytes: &[u8]) -> CheckResult {
        self.pending.clear();
        if !world.network.frame_has_verdicts() {
            return Ok(());
        }
        let (Some(core), Ok(frame)) = (world.core(to), parse_own_frame(bytes)) else { return Ok(()) };
        for (address, _) in frame.snapshot_answers() {
            let slot = Slot(address.slot);
            let is_new = self.pending.iter().all(|(known, _)| *known != slot);
            if (address.slot as usize) < world.groups_of(to).len()
                && is_new
                && is_all_for(&frame, address.slot)
                && let Some(seen) = seen(core, slot, world.node_id(from))
                && seen.state == "replicate"
            {
                self.pending.push((slot, seen));
            }
        }
        Ok(())
    }

    fn frame_taken(&mut self, world: &World, from: CoreAt, to: CoreAt, _bytes: &[u8]) -> CheckResult {
        let Some(core) = world.core(to) else { return Ok(()) };
        std::mem::take(&mut self.pending).into_iter().try_for_each(|(slot, before)| {
            check(before, seen(core, slot, world.node_id(from)))
                .map_err(|broken| broken.in_group(core.group_status(slot).id).on_node(world.node_id(to)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_probe_caused_by_stale_snapshot_answer() {
        let before = ObservedProgress {
            term: Term(2),
            matched: LogIndex(5),
            next: LogIndex(9),
            state: "replicate",
            alive: true,
        };
        check(before, Some(before)).unwrap();
        check(before, Some(ObservedProgress { next: LogIndex(12), ..before })).unwrap();
        let broken = check(before, Some(ObservedProgress { state: "probe", ..before })).unwrap_err();
        assert_eq!(broken.assertion, "stale snapshot answers are ignored");
    }

    #[test]
    fn allows_probe_when_same_frame_restores_contact() {
        let before = ObservedProgress {
            term: Term(2),
            matched: LogIndex(8),
            next: LogIndex(9),
            state: "replicate",
            alive: false,
        };
        check(before, Some(ObservedProgress { state: "probe", alive: true, ..before })).unwrap();
        check(before, Some(ObservedProgress { state: "probe", ..before })).unwrap_err();
    }
}
