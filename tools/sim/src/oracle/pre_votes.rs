//! A pre-candidate rejected for a stale term retries at once in the new term. Otherwise a node that cannot
//! win could keep raising the term before each retry, leaving a healthy group leaderless.

use logdrive::core::Slot;
use logdrive::wire::{FrameView, ReplicaNews};
use logdrive_shard::{NodeId, Role, Term};

use crate::check::{CheckResult, ensure};
use crate::cluster::connection::parse_own_frame;
use crate::cluster::node::CoreAt;
use crate::world::state::{Observer, World};

/// A rejection about to reach a pre-candidate with an older term.
#[derive(Clone, Copy, Debug)]
struct PreVoteRejection {
    slot: Slot,
    term: Term,
}

/// Checks that pre-votes rejected for a stale term are retried.
#[derive(Default)]
pub struct PreVotes {
    refusals: Vec<PreVoteRejection>,
}

/// Whether the frame has nothing else for the slot that could make the member a follower.
fn is_all_for(frame: &FrameView<'_>, slot: u32) -> bool {
    let votes = frame.vote_replies().filter(|(to, _)| to.slot == slot).count();
    votes == 1
        && !frame.appends().any(|(to, ..)| to.slot == slot)
        && !frame.append_replies().any(|(to, _)| to.slot == slot)
        && !frame.heartbeats().any(|(to, _)| to.slot == slot)
        && !frame.heartbeat_replies().any(|(to, _)| to.slot == slot)
        && !frame.vote_requests().any(|(to, _)| to.slot == slot)
        && !frame.timeout_nows().any(|(to, _)| to.slot == slot)
        && !frame.snapshot_offers().any(|(to, ..)| to.slot == slot)
        // It may learn that it is no member any more.
        && frame.replica_news().all(|news| matches!(news, ReplicaNews::Credit(_)))
}

fn asks_again(role: Role, leader: NodeId, refusal: Term, before: Term) -> CheckResult {
    let gave_up = role == Role::Follower && !leader.is_some();
    ensure(!gave_up, "a pre-vote with a stale term is retried at once", || {
        format!("pre-vote in term {before} was rejected in term {refusal} and not retried")
    })
}

impl Observer for PreVotes {
    fn name(&self) -> &'static str {
        "rehearsals"
    }

    fn frame_comes(&mut self, world: &World, _from: CoreAt, to: CoreAt, bytes: &[u8]) -> CheckResult {
        self.refusals.clear();
        if !world.network.frame_has_verdicts() {
            return Ok(());
        }
        let (Some(core), Ok(frame)) = (world.core(to), parse_own_frame(bytes)) else { return Ok(()) };
        for (address, vote) in frame.vote_replies().filter(|(_, vote)| !vote.granted) {
            let slot = Slot(address.slot);
            if (address.slot as usize) < world.groups_of(to).len() && is_all_for(&frame, address.slot) {
                let raft = core.group_status(slot).raft;
                if raft.role == Role::PreCandidate && raft.term < vote.term {
                    self.refusals.push(PreVoteRejection { slot, term: raft.term });
                }
            }
        }
        Ok(())
    }

    fn frame_taken(&mut self, world: &World, _from: CoreAt, to: CoreAt, _bytes: &[u8]) -> CheckResult {
        let Some(core) = world.core(to) else { return Ok(()) };
        for PreVoteRejection { slot, term } in std::mem::take(&mut self.refusals) {
            let status = core.group_status(slot);
            if status.raft.term > term {
                asks_again(status.raft.role, status.raft.leader, status.raft.term, term)
                    .map_err(|broken| broken.in_group(status.id).on_node(world.node_id(to)))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_stale_term_pre_vote_that_is_not_retried() {
        let broken = asks_again(Role::Follower, NodeId::NONE, Term(7), Term(4)).unwrap_err();
        assert_eq!(broken.assertion, "a pre-vote with a stale term is retried at once");
        asks_again(Role::PreCandidate, NodeId::NONE, Term(7), Term(4)).unwrap();
        asks_again(Role::Follower, NodeId(2), Term(7), Term(4)).unwrap();
    }
}
