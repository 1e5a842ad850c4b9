//! The protocol side of snapshots and compaction (Raft paper, section 7; dissertation, chapter 5).
//!
//! A snapshot represents the committed log up to an index. The group knows only that index, its term and the
//! configuration in effect there. The caller handles bytes, files and transfers.
//!
//! # On the leader
//!
//! A peer that needs compacted entries gets a snapshot instead. [`Sink::snapshot_wanted`] requests one per
//! attempt. An attempt ends when
//!
//! - the peer acknowledges at least the start of the log, however it got there ([`Sink::snapshot_unneeded`]);
//! - the peer acknowledges this attempt's index, but the log has been compacted further;
//! - the caller reports the end ([`Group::on_snapshot_report`]);
//! - the peer's route or contact changes, or the leader steps down; or
//! - no progress is reported for [`SNAPSHOT_SILENCE_INTERVALS`].
//!
//! If the peer still needs a snapshot, a new attempt starts. The leader also probes the peer periodically, so
//! a lost message cannot leave it waiting forever.
//!
//! # On the receiver
//!
//! To stay consistent after a crash at any point, the caller follows this order:
//!
//! 1. Make the snapshot **complete and durable** under its final name, and build its state alongside the
//!    current one. [`Group::needs_snapshot`] tells in advance whether that is worthwhile.
//! 2. Call [`Group::on_snapshot`], which updates the group's log, and write the same change to the stored
//!    log. [`SnapshotDecision::FastForward`] discards the entries up to the index.
//!    [`SnapshotDecision::Replace`] discards all entries, including later ones: the next is `index + 1`, and
//!    a restart must not bring the old ones back.
//! 3. Swap the state, the sessions and the last applied configuration before applying anything else.
//! 4. The reply from step 2 is **deferred** as usual, so send it once the log is durable.
//!
//! After a crash, [`Start::join`](crate::Start::join) works out how far this got. If the snapshot is ahead of the log or
//! conflicts with it, step 1 completed, and the log is updated as in step 2.
//!
//! A snapshot must carry the last configuration **applied** at its index. A member that has not applied one
//! takes no snapshot.

use crate::history::HistoryEvent;
use crate::progress::State;
use crate::role::RoleState;
use crate::types::NUMBER_MAX;
use crate::{
    Append, AppendOutcome, AppendReply, Env, Group, LogIndex, Membership, NodeId, Route, Sink,
    SnapshotWanted, Term, mutant,
};

/// Heartbeat intervals between probes of a peer that is waiting for a snapshot.
const ASK_AFTER_INTERVALS: u32 = 30;

/// Heartbeat intervals without a progress report after which an attempt ends and the peer is probed again.
/// Callers that queue transfers must report [`SnapshotStatus::Moving`] more often than this.
pub const SNAPSHOT_SILENCE_INTERVALS: u32 = 300;

/// The snapshot metadata that the group needs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot covers.
    pub index: LogIndex,
    /// The term of that entry.
    pub term: Term,
    /// The last configuration applied at `index`.
    pub membership: Membership,
    /// The index of that configuration; 0 for the initial one.
    pub membership_index: LogIndex,
}

/// The status of a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotStatus {
    /// The transfer is queued or making progress.
    Moving,
    /// The peer has installed a snapshot up to this index. Its [`AppendReply`] alone would also suffice.
    Installed(LogIndex),
    /// The transfer failed, for example on a lost connection or a missing file. It is retried soon.
    Failed,
    /// The peer refused: its disk is full, its state is in doubt, or it cannot read the format. The transfer
    /// is retried later.
    Refused,
}

/// What a receiver does with a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotDecision {
    /// Discard it: the leader is stale, it contradicts committed entries, or this member's state is in doubt.
    Refused,
    /// Discard it: its entries are already committed here. The leader is sent the commit index.
    AlreadyHave,
    /// The log contains the snapshot's last entry, and keeps only the entries after it.
    FastForward,
    /// The log is now empty and continues after the snapshot, in a new epoch.
    Replace {
        /// For [`Group::on_durable`].
        epoch: u32,
    },
}

impl SnapshotDecision {
    /// Whether the caller must update its log and state.
    pub fn installs(self) -> bool {
        matches!(self, SnapshotDecision::FastForward | SnapshotDecision::Replace { .. })
    }
}

impl SnapshotMeta {
    /// Whether the metadata is internally consistent.
    pub(crate) fn is_sane(&self) -> bool {
        (1..=NUMBER_MAX).contains(&self.index.0)
            && (1..=NUMBER_MAX).contains(&self.term.0)
            && self.membership_index <= self.index
            && !self.membership.voters().is_empty()
    }
}

// -- the log's start --------------------------------------------------------------------------------------------------

impl Group {
    /// The index up to which the log may be compacted, given a durable snapshot at `snapshot`. It leaves
    /// `keep_trailing` covered entries for peers that lag slightly. `None` if there is nothing to compact. To
    /// wait for a slow peer, compare the result with [`Group::needed_from`].
    pub fn compactable(&self, snapshot: LogIndex, keep_trailing: u64) -> Option<LogIndex> {
        let index = LogIndex(snapshot.min(self.applicable()).0.saturating_sub(keep_trailing));
        (index > self.cold.older_runs.base).then_some(index)
    }

    /// Reports that the log was compacted up to `index`, which must be applied and covered by a durable
    /// snapshot. Repeated calls do nothing.
    ///
    /// # Panics
    /// If `index` is uncommitted or not durable on this node.
    pub fn compacted(&mut self, index: LogIndex) {
        assert!(index <= self.applicable(), "compacted to {index}, applicable is {}", self.applicable());
        if index > self.cold.older_runs.base {
            self.tail.compact(&mut self.cold.older_runs, index);
        }
    }
}

// -- the leader -------------------------------------------------------------------------------------------------------

impl Group {
    /// Reports the status of the transfer that [`Sink::snapshot_wanted`] requested. Late and duplicate
    /// reports are ignored.
    pub fn on_snapshot_report<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        peer: NodeId,
        status: SnapshotStatus,
    ) {
        let Some(peer) = self.peer(peer).filter(|&peer| peer < self.peers()) else { return };
        let RoleState::Leader(leader) = &mut self.role else { return };
        let (progress, ring) = leader.progress(&mut self.cold.leader, peer);
        if progress.state != State::Snapshot && !mutant::SNAPSHOT_TWICE.on() {
            return;
        }
        match status {
            SnapshotStatus::Moving => progress.snapshot_moved(env.now),
            SnapshotStatus::Installed(index) => {
                progress.become_probe_at(ring, LogIndex(index.0.min(self.tail.last.0)).next());
                self.send_appends(env, peer);
            }
            SnapshotStatus::Failed => {
                // Do not retry at once. The retry deadline probes, and requests another snapshot if needed.
                let next = progress.next;
                progress.become_probe_at(ring, next);
                progress.set_probe_sent(true);
                progress.take_answered();
                self.arm_retry(env);
            }
            SnapshotStatus::Refused => {
                let early = SNAPSHOT_SILENCE_INTERVALS - ASK_AFTER_INTERVALS;
                progress.snapshot_refused(env.now, env.config.heartbeat_interval * early);
                self.arm_snapshot(env);
            }
        }
    }

    /// A peer needs entries that the log no longer has.
    #[cold]
    pub(crate) fn begin_snapshot<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize) {
        let at_least = self.cold.older_runs.base;
        let RoleState::Leader(leader) = &mut self.role else { return };
        let (progress, ring) = leader.progress(&mut self.cold.leader, peer);
        progress.become_snapshot(ring, at_least, env.now);
        self.arm_snapshot(env);
        let wanted = SnapshotWanted { term: self.term, at_least };
        env.sink.snapshot_wanted(self.id(peer), self.route(peer), wanted);
    }

    /// The leader's deadline, for a peer that waits for a snapshot.
    pub(crate) fn on_snapshot_deadline<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize) {
        let interval = env.config.heartbeat_interval;
        let RoleState::Leader(leader) = &mut self.role else { return };
        let (progress, ring) = leader.progress(&mut self.cold.leader, peer);
        let (moved, asked) = progress.snapshot_since(env.now);
        if moved >= interval * SNAPSHOT_SILENCE_INTERVALS {
            progress.become_probe(ring);
            self.send_appends(env, peer);
        } else if asked >= interval * ASK_AFTER_INTERVALS {
            progress.snapshot_asked(env.now);
            let prev_index = self.cold.older_runs.base;
            let prev_term = self.term_at(prev_index).expect("the term before the first entry is known");
            let (term, commit) = (self.term, self.commit);
            let message = Append { term, prev_index, prev_term, entry_term: term, count: 0, commit };
            env.sink.append(self.route(peer), message);
        }
    }

    /// Arms the leader's deadline for a peer that is waiting for a snapshot.
    pub(crate) fn arm_snapshot<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let at = env.now.after(env.config.heartbeat_interval * ASK_AFTER_INTERVALS);
        self.deadline = self.deadline.min(at);
    }
}

// -- the receiver -----------------------------------------------------------------------------------------------------

impl Group {
    /// Whether this member would currently install a snapshot at `index` from a leader of `leader_term`. Call
    /// it when the first part arrives. If it returns false, pass the announced metadata to
    /// [`Group::on_snapshot`], which replies to the leader and installs nothing.
    ///
    /// A member with an unreadable log ([`Group::set_log_readable`]) also accepts a snapshot below its commit
    /// index, because no log may still hold the entries that it cannot apply. The caller must only offer it
    /// snapshots ahead of the applied index.
    pub fn needs_snapshot(&self, leader_term: Term, index: LogIndex) -> bool {
        let is_news = index > self.commit || self.cannot_read(index);
        leader_term >= self.term && is_news && !self.is_in_doubt()
    }

    /// Whether the entry at `index` may be one of those that the caller cannot read.
    fn cannot_read(&self, index: LogIndex) -> bool {
        self.cold.acked_before_damage.is_some() && (self.first_index()..=self.tail.last).contains(&index)
    }

    /// Handles a complete, durable snapshot offered by `from`, the leader of `leader_term`. The bytes may
    /// have come from another node. Carry out the decision before any other call, in the order given at the
    /// top of `snapshot.rs`.
    pub fn on_snapshot<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        from: NodeId,
        leader_term: Term,
        snapshot: &SnapshotMeta,
    ) -> SnapshotDecision {
        let Some(peer) = self.sender_position(env, from, leader_term) else {
            return SnapshotDecision::Refused;
        };
        if self.is_in_doubt() {
            self.ask_for_voters(env, peer);
            return SnapshotDecision::Refused;
        }
        if leader_term < self.term {
            // A stale leader. It learns the new term from the reply.
            let hint_index = self.commit.min(LogIndex(snapshot.index.0.saturating_sub(1)));
            let hint_term = self.term_at(hint_index).unwrap_or_default();
            let prev_index = snapshot.index;
            self.answer_snapshot(env, peer, AppendOutcome::Rejected { prev_index, hint_index, hint_term });
            return SnapshotDecision::Refused;
        }
        let is_sane = snapshot.is_sane() && snapshot.term <= leader_term;
        if !is_sane || !self.follow(env, peer, leader_term) {
            self.refuse_message();
            self.save(env);
            return SnapshotDecision::Refused;
        }
        self.save(env);
        let known = self.term_at(snapshot.index);
        let has_it = known == Some(snapshot.term);
        // A snapshot of committed entries is useful if they are unreadable here.
        let is_news = snapshot.index > self.commit || (has_it && self.cannot_read(snapshot.index));
        let contradicts =
            if is_news { has_it && self.is_stale(snapshot) } else { known.is_some() && !has_it };
        if contradicts {
            self.refuse_message();
            return SnapshotDecision::Refused;
        }
        if !is_news {
            // Every later leader has our committed entries, so the logs match up to the commit index.
            self.answer_snapshot(env, peer, AppendOutcome::Matched(self.commit));
            return SnapshotDecision::AlreadyHave;
        }
        let decision = if has_it && !mutant::SNAPSHOT_DROPS_LOG.on() {
            self.fast_forward(snapshot);
            SnapshotDecision::FastForward
        } else {
            self.replace_log(snapshot, leader_term);
            SnapshotDecision::Replace { epoch: self.epoch() }
        };
        let keeps = decision == SnapshotDecision::FastForward;
        self.members_installed(env, snapshot, keeps);
        self.note(env, HistoryEvent::SnapshotInstalled { index: snapshot.index });
        if self.has_losses() {
            self.maybe_log_recovered(env);
        }
        let peer = self.peer(from).expect("the leader that is followed has a position");
        self.answer_snapshot(env, peer, AppendOutcome::Matched(snapshot.index));
        decision
    }

    /// Starts an empty log after a durable snapshot that every founder of the group derives on its own, such as one half of a split.
    /// The vote stays, and the term never goes back. The caller continues as after [`SnapshotDecision::Replace`].
    ///
    /// # Panics
    /// If the log is not empty.
    pub fn seed<S: Sink>(&mut self, env: &mut Env<'_, S>, snapshot: &SnapshotMeta) -> SnapshotDecision {
        assert_eq!(self.tail.last, LogIndex(0), "only an empty log is seeded");
        if self.term < snapshot.term {
            self.adopt_term(env, snapshot.term);
        }
        self.save(env);
        self.replace_log(snapshot, snapshot.term);
        self.members_installed(env, snapshot, false);
        if self.has_losses() {
            self.maybe_log_recovered(env);
        }
        match self.peer(self.leader) {
            _ if self.is_in_doubt() => {}
            Some(peer) => self.answer_snapshot(env, peer, AppendOutcome::Matched(snapshot.index)),
            None => self.arm_first_campaign(env),
        }
        SnapshotDecision::Replace { epoch: self.epoch() }
    }

    /// Whether the snapshot's configuration differs from this log's at the same index. The log must contain
    /// the snapshot's last entry. Configurations before the newest committed one are not kept, so an older
    /// snapshot passes unchecked. Only a member with an unreadable log accepts one that old.
    fn is_stale(&self, snapshot: &SnapshotMeta) -> bool {
        let known = self.membership_index_at(snapshot.index);
        known.map_or(snapshot.index >= self.commit, |known| known != snapshot.membership_index)
    }

    fn fast_forward(&mut self, snapshot: &SnapshotMeta) {
        self.commit = self.commit.max(snapshot.index);
        self.durable = self.durable.max(snapshot.index);
        self.tail.compact(&mut self.cold.older_runs, snapshot.index);
    }

    /// Starts a new epoch, so that late completions of old writes do not mark new entries durable.
    pub(crate) fn replace_log(&mut self, snapshot: &SnapshotMeta, leader_term: Term) {
        assert!(
            snapshot.index >= self.commit,
            "a snapshot at {} replaces a log committed to {}",
            snapshot.index,
            self.commit
        );
        let term = if mutant::SNAPSHOT_WRONG_TERM.on() { leader_term } else { snapshot.term };
        self.tail.replace(&mut self.cold.older_runs, snapshot.index, term);
        (self.commit, self.durable) = (snapshot.index, snapshot.index);
        self.epoch = self.epoch.wrapping_add(1);
    }

    fn answer_snapshot<S: Sink>(&mut self, env: &mut Env<'_, S>, peer: usize, outcome: AppendOutcome) {
        let route = self.route(peer);
        if route != Route::NONE {
            env.sink.append_reply(route, AppendReply { term: self.term, outcome });
        }
    }
}
