//! One group on one node.

use std::collections::VecDeque;
use std::time::Instant;

use anyhow::{Context, Result};
use bytes::Bytes;
use peer_common::Digest;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, RawNode, StateRole};

use crate::storage::EntryCache;

pub(crate) struct Replica {
    pub(crate) raft: RawNode<EntryCache>,
    pub(crate) digest: Digest,
    applied: u64,
    /// The proposals of this turn.
    proposals: Vec<Entry>,
    /// When each unanswered proposal was sent, in log order.
    sent: VecDeque<Instant>,
    /// The number of the last `Ready` that is being written, or 0.
    pub(crate) writing: u64,
    pub(crate) is_marked: bool,
    pub(crate) has_unsaved_state: bool,
}

impl Replica {
    pub(crate) fn new(node: usize, logger: &slog::Logger) -> Result<Replica> {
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
            digest: Digest::default(),
            applied: 0,
            proposals: Vec::new(),
            sent: VecDeque::new(),
            writing: 0,
            is_marked: false,
            has_unsaved_state: false,
        })
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    pub(crate) fn queue(&mut self, data: Bytes, now: Instant) {
        self.proposals.push(Entry { data, ..Entry::default() });
        self.sent.push_back(now);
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

    /// Applies committed entries. On the leader, adds to `answered` when each was sent.
    pub(crate) fn apply(&mut self, entries: &[Entry], answered: &mut Vec<Instant>) {
        for entry in entries {
            self.applied = entry.index;
            if !entry.data.is_empty() {
                self.digest.apply(entry.index, &entry.data);
                answered.extend(self.sent.pop_front());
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
