//! Answering proposals.
//!
//! A proposal outlives the leadership that appended it; it is then *in doubt*. If its entry is committed under any leader, it succeeded. If
//! another entry is committed at its index, it is gone for good. It ends as [`Error::Indeterminate`] only if neither happens soon.

use std::time::Duration;

use logdrive_shard::{Group, LogIndex, Moment, NodeId, Term};

use super::Requests;
use super::proposal_queue::Milestone;
use super::waiting::{WaitingProposal, cost};
use crate::api::Error;
use crate::base::slot::SlotState;
use crate::base::stages::Stamps;
use crate::ids::PortId;
use crate::owners::groups::Groups;

/// How long proposals stay in doubt: longer than a leader transfer takes, and shorter than clients wait.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(1);
/// They get up to this many more timeouts while the group has a leader, which may only be slow to commit them.
const DOUBT_EXTENSIONS: u8 = 3;

impl Requests {
    /// Queues a proposal. It counts as a request, but its bytes are not yet among those on their way to the log.
    pub(crate) fn add_waiting(&mut self, now: Moment, proposal: WaitingProposal) {
        self.admission.begin(proposal.from.0, 0);
        self.waiting.push(now, proposal);
    }

    /// Takes out the oldest proposal of the group at `position`. Append or refuse it, and then call [`Requests::end_waiting`].
    pub(crate) fn take_waiting(&mut self, position: usize) -> Option<WaitingProposal> {
        let proposal = self.waiting.pop(position)?;
        self.admission.withdraw();
        Some(proposal)
    }

    /// [`Requests::take_waiting`] for a proposal that flow control has admitted.
    pub(crate) fn take_admitted(&mut self, position: usize) -> Option<WaitingProposal> {
        let proposal = self.take_waiting(position)?;
        self.waiting.on_drained(position, proposal.slot, cost(proposal.payload.len()));
        Some(proposal)
    }

    /// Ends a proposal's claim on the id of its port, which may have closed while it waited.
    pub(crate) fn end_waiting(&mut self, port: PortId) {
        self.admission.ports.forget(port);
    }

    /// Begins a proposal that was appended at an index in a term.
    #[inline]
    pub(crate) fn add_proposal(
        &mut self,
        (slot, hot): (u32, &mut SlotState),
        from: (PortId, u64),
        (index, term): (LogIndex, Term),
        bytes: usize,
    ) {
        let tracer = &self.admission.tracer;
        let stamps =
            Stamps { arrived: tracer.waited_since.unwrap_or(tracer.now), ..Stamps::new(slot, tracer.now) };
        self.proposals.push(hot, from, (index.0, term), bytes as u32, stamps);
        self.admission.begin(from.0, bytes);
    }

    /// Notes the time at which a group's entries up to `index` have reached a milestone.
    #[inline(always)]
    pub(crate) fn stamp_proposals(&mut self, hot: &SlotState, milestone: Milestone, index: LogIndex) {
        if self.admission.tracer.is_on() {
            self.proposals.stamp(hot, milestone, index.0, self.admission.tracer.now);
        }
    }

    /// Prefetches a group's oldest unanswered proposal.
    #[inline(always)]
    pub(crate) fn prefetch_proposal(&self, hot: &SlotState) {
        if let Some(first) = self.proposals.first(hot) {
            crate::prefetch::prefetch(first);
        }
    }

    /// Answers the proposal of an applied entry, if it was proposed on this node.
    #[inline(always)]
    pub(crate) fn answer_proposal(
        &mut self,
        groups: &mut Groups,
        raft: &[Group],
        (slot, index): (u32, u64),
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        if self.in_doubt.contains(&slot) {
            return self.answer_in_doubt(&mut groups[slot], &raft[slot as usize], index, result, reply);
        }
        if let Some(pending) = self.proposals.pop_at(&mut groups[slot], index) {
            self.admission.finish_write(pending, result, reply);
        }
    }

    /// Answers proposals up to `index`, where the applied entries may have come from another leader.
    #[cold]
    fn answer_in_doubt(
        &mut self,
        hot: &mut SlotState,
        group: &Group,
        index: u64,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        let replaced = Err(Error::NotLeader { leader: group.leader() });
        while let Some(first) = self.proposals.first(hot).copied().filter(|first| first.index <= index) {
            self.proposals.pop_at(hot, first.index);
            let (result, reply) = match group.term_at(LogIndex(first.index)) {
                Some(term) if term != first.term => (replaced, &[][..]),
                Some(_) if first.index == index => (result, reply),
                _ => (Err(Error::Indeterminate), &[][..]),
            };
            self.admission.finish_write(&first, result, reply);
        }
    }

    /// This node appended an entry at `index` as leader. It replaces any proposals in doubt from there on.
    #[inline]
    pub(crate) fn on_appended(&mut self, groups: &mut Groups, slot: u32, index: LogIndex) {
        if self.in_doubt.contains(&slot) {
            self.abort_proposals_from(&mut groups[slot], index);
        }
    }

    /// A group is applied up to `index`. Proposals in doubt that still wait up to there were replaced by other entries.
    #[inline(always)]
    pub(crate) fn on_applied(&mut self, groups: &mut Groups, raft: &[Group], slot: u32, index: LogIndex) {
        if self.in_doubt.contains(&slot) {
            let leader = raft[slot as usize].leader();
            self.fail_proposals_until(&mut groups[slot], index, Error::NotLeader { leader });
        }
        if !self.changes.is_empty() {
            self.finish_changes(slot, index);
        }
    }

    /// A snapshot replaced the entries up to `index`. This node may have proposed and committed them, and then failed to read them back.
    /// Their results are unknown here, and later proposals must not wait for them.
    pub(crate) fn on_snapshot_installed(&mut self, groups: &mut Groups, slot: u32, index: LogIndex) {
        self.finish_changes(slot, index);
        self.fail_proposals_until(&mut groups[slot], index, Error::Indeterminate);
    }

    /// Fails a group's unconfirmed reads and uncommitted membership changes. Its proposals after `commit` are now in doubt.
    pub(crate) fn on_leadership_lost(
        &mut self,
        groups: &Groups,
        now: Moment,
        slot: u32,
        commit: LogIndex,
        leader: NodeId,
    ) {
        self.fail_changes(slot, commit);
        let has_uncommitted = self.proposals.last(&groups[slot]).is_some_and(|last| last.index > commit.0);
        if has_uncommitted && self.in_doubt.insert(slot) {
            self.doubt_deadlines.push_back((now.after(DOUBT_TIMEOUT), slot, DOUBT_EXTENSIONS));
        }
        self.fail_unconfirmed_reads(slot, leader);
    }

    /// Aborts the proposals in doubt whose outcome did not become known in time.
    pub(crate) fn expire_doubts(&mut self, groups: &mut Groups, raft: &[Group], now: Moment) {
        while let Some(&(_, slot, extensions)) = self.doubt_deadlines.front().filter(|first| first.0 <= now) {
            self.doubt_deadlines.pop_front();
            let group = &raft[slot as usize];
            // Committed entries are answered when they are applied, and a leader soon commits its whole log.
            let known = if group.serves() { group.last_index() } else { group.commit() };
            if extensions == 0 || !group.serving_node().is_some() {
                self.abort_proposals_from(&mut groups[slot], known.next());
            }
            let first = self.proposals.first(&groups[slot]);
            if first.is_some_and(|first| !group.serves() || first.term < group.term()) {
                self.doubt_deadlines.push_back((
                    now.after(DOUBT_TIMEOUT),
                    slot,
                    extensions.saturating_sub(1),
                ));
            } else {
                self.in_doubt.remove(&slot);
            }
        }
    }

    #[inline]
    pub(crate) fn next_doubt_deadline(&self) -> Moment {
        self.doubt_deadlines.front().map_or(Moment::NEVER, |first| first.0)
    }

    /// Ends a group's proposals from index `first` on with [`Error::Indeterminate`].
    pub(crate) fn abort_proposals_from(&mut self, hot: &mut SlotState, first: LogIndex) {
        self.proposals.cut_after(hot, first.0 - 1, |gone| {
            self.admission.finish_write(&gone, Err(Error::Indeterminate), &[]);
        });
    }

    pub(crate) fn has_proposals(&self, hot: &SlotState) -> bool {
        self.proposals.first(hot).is_some()
    }

    /// Ends all of a group's appended proposals and membership changes with [`Error::Indeterminate`].
    pub(crate) fn abort_appended(&mut self, hot: &mut SlotState, slot: u32) {
        self.abort_proposals_from(hot, LogIndex(1));
        self.fail_changes(slot, LogIndex(0));
    }

    fn fail_proposals_until(&mut self, hot: &mut SlotState, last: LogIndex, error: Error) {
        self.proposals.cut_until(hot, last.0, |gone| {
            self.admission.finish_write(&gone, Err(error), &[]);
        });
    }
}
