//! Records changes of state and frames in the trace.

use logdrive::wire::{Address, FrameView};
use logdrive_shard::{AppendOutcome, LogIndex, Term};

use super::node::CoreAt;
use super::state::Cluster;
use crate::check::ChangedSlot;
use crate::clock::Nanos;
use crate::trace::{Trace, TraceEvent, TracedMessage};

pub(crate) fn trace_changes(
    now: Nanos,
    cluster: &Cluster,
    trace: &mut Trace,
    at: CoreAt,
    changed: &[ChangedSlot],
) {
    let node = cluster.node_id(at);
    for ChangedSlot { now: state, .. } in changed {
        let what = TraceEvent::State {
            role: state.role,
            term: state.term,
            leader: state.leader,
            commit: state.commit,
            applied: state.applied,
            last: state.last,
        };
        trace.record(now, node, Some(state.id), what);
    }
}

pub(crate) fn trace_frame(
    now: Nanos,
    cluster: &Cluster,
    trace: &mut Trace,
    from: CoreAt,
    to: CoreAt,
    frame: &FrameView<'_>,
) {
    let (node, peer) = (cluster.node_id(from), cluster.node_id(to));
    let mut tell = |address: Address, message: TracedMessage, term: Term, index: LogIndex, count: u64| {
        let Some(group) = cluster.addressee(to, address) else { return };
        trace.record(now, node, Some(group), TraceEvent::Sends { to: peer, message, term, index, count });
    };
    for (address, append, _) in frame.appends() {
        tell(address, TracedMessage::Append, append.term, append.prev_index, append.count.into());
    }
    for (address, reply) in frame.append_replies() {
        let (message, index) = match reply.outcome {
            AppendOutcome::Matched(index) => (TracedMessage::Matched, index),
            AppendOutcome::Rejected { prev_index, .. } => (TracedMessage::Rejected, prev_index),
        };
        tell(address, message, reply.term, index, 0);
    }
    for (address, beat) in frame.heartbeats() {
        tell(address, TracedMessage::Heartbeat, beat.term, beat.commit, beat.round);
    }
    for (address, reply) in frame.heartbeat_replies() {
        tell(address, TracedMessage::HeartbeatReply, reply.term, LogIndex(0), reply.round);
    }
    for (address, vote) in frame.vote_requests() {
        let message = if vote.pre_vote { TracedMessage::PreVoteRequest } else { TracedMessage::VoteRequest };
        tell(address, message, vote.term, vote.last_index, 0);
    }
    for (address, vote) in frame.vote_replies() {
        let message = match (vote.granted, vote.pre_vote) {
            (true, true) => TracedMessage::PreVoteGranted,
            (true, false) => TracedMessage::VoteGranted,
            (false, _) => TracedMessage::VoteRefused,
        };
        tell(address, message, vote.term, LogIndex(0), 0);
    }
    for (address, order) in frame.timeout_nows() {
        tell(address, TracedMessage::TimeoutNow, order.term, LogIndex(0), 0);
    }
    for (address, offer, _) in frame.snapshot_offers() {
        tell(address, TracedMessage::SnapshotOffer, offer.term, LogIndex(0), offer.attempt.into());
    }
    for (address, part, _) in frame.snapshot_parts() {
        tell(address, TracedMessage::SnapshotPart, part.term, LogIndex(part.offset.into()), part.number);
    }
    for (address, answer) in frame.snapshot_answers() {
        let next = LogIndex(answer.offset.into());
        tell(address, TracedMessage::SnapshotAnswer, answer.term, next, answer.next);
    }
}
