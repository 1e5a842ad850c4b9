//! One group on one node.

use std::collections::VecDeque;

use anyhow::{Context, Result};
use bytes::Bytes;
use peer_common::State;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, RawNode, StateRole};

use crate::calls::Waiter;
use crate::storage::EntryCache;

pub(crate) struct Replica {
    pub(crate) raft: RawNode<EntryCache>,
    pub(crate) state: State,
    pub(crate) applied: u64,
    /// The applied index of the last snapshot that was begun, and of the last that is durable.
    pub(crate) snapshot_begun: u64,
    pub(crate) snapshot_durable: u64,
    /// The proposals of this turn.
    proposals: Vec<Entry>,
    /// One for each unanswered proposal, in log order.
    waiters: VecDeque<Waiter>,
    /// The number of the last `Ready` that is being written, or 0.
    pub(crate) writing: u64,
    pub(crate) is_marked: bool,
    pub(crate) has_unsaved_state: bool,
}

impl Replica {
    pub(crate) fn new(node: usize, state: State, logger: &slog::Logger) -> Result<Replica> {
        let config = Config {
            id: node as u64 + 1,
            election_tick: 10,
            heartbeat_tick: 2,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 256,
            check_quorum: true,
            pre_vote: true,
            // Followers learn of a commit with the next append or heartbeat.
            skip_bcast_commit: true,
            batch_append: true,
            ..Config::default()
        };
        Ok(Replica {
            raft: RawNode::new(&config, EntryCache::default(), logger)?,
            state,
            applied: 0,
            snapshot_begun: 0,
            snapshot_durable: 0,
            proposals: Vec::new(),
            waiters: VecDeque::new(),
            writing: 0,
            is_marked: false,
            has_unsaved_state: false,
        })
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    pub(crate) fn queue(&mut self, data: Bytes, waiter: Waiter) {
        self.proposals.push(Entry { data, ..Entry::default() });
        self.waiters.push_back(waiter);
    }

    /// Proposes the queued entries in one message, so that each follower gets one append.
    pub(crate) fn maybe_propose(&mut self) -> Result<()> {
        if self.proposals.is_empty() {
            return Ok(());
        }
        let (from, entries) = (self.raft.raft.id, std::mem::take(&mut self.proposals).into());
        let message = Message { msg_type: MessageType::MsgPropose, from, entries, ..Message::default() };
        self.raft.step(message).context("a proposal was dropped")
    }

    /// Applies committed entries. On the leader, adds their waiters to `answered`.
    pub(crate) fn apply(&mut self, entries: &[Entry], answered: &mut Vec<Waiter>) {
        for entry in entries {
            self.applied = entry.index;
            if !entry.data.is_empty() {
                self.state.apply(entry.index, &entry.data);
                answered.extend(self.waiters.pop_front());
            }
        }
    }

    pub(crate) fn advance_apply(&mut self) {
        self.raft.advance_apply_to(self.applied);
        let needless = self.last_needless();
        self.raft.mut_store().trim(needless);
    }

    /// The last entry that is applied here and, on a leader, held by every node.
    pub(crate) fn last_needless(&self) -> u64 {
        if !self.is_leader() {
            return self.applied;
        }
        self.raft.raft.prs().iter().map(|(_, progress)| progress.matched).fold(self.applied, u64::min)
    }
}
