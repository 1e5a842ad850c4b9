//! Starting a new history from one member's log, after a majority was lost or a backup was restored.
//!
//! This breaks Raft's promises on purpose, in three steps:
//!
//! 1. **Fence** every surviving member. It enters a term above all others, and gets a floor (`lost.rs`) that no existing log reaches. So it
//!    never campaigns, and votes only for the new history. Its log no longer changes, and the survivors' logs can be compared.
//! 2. On the chosen member, **force** a configuration with [`Intent::Refound`] into the log, and commit all of it.
//! 3. The caller applies that log, and writes the state as a snapshot at the floor. The log **restarts** there, which ends the fence.
//!
//! The member then wins an ordinary election. The others are behind the start of its log, so its snapshot replaces whatever they have.
//! After a crash, the entry says what is left to do, or [`Start::join`](crate::Start::join) finds the snapshot ahead of the log.

use crate::role::Flags;
use crate::state::recovering::Recovering;
use crate::types::NUMBER_MAX;
use crate::{Env, Group, Intent, LogEnd, LogIndex, Lost, Membership, Sink, SnapshotDecision, SnapshotMeta};

/// Only a fence records a floor this far beyond its log: see [`Lost::floor_of_damage`].
const FENCE_DISTANCE_MIN: u64 = 1 << 39;

impl Lost {
    /// The floor of a member whose log once reached `end`, and now ends at `last`. If it has lost a jump of the index, the extent counts as
    /// unknown, so that the floor is not taken for a fence.
    #[doc(hidden)]
    pub fn floor_of_damage(end: LogEnd, last: LogIndex) -> LogEnd {
        let is_far = last.0 > 0 && end.index.0.saturating_sub(last.0) >= FENCE_DISTANCE_MIN;
        LogEnd { index: if is_far { LogIndex(u64::MAX) } else { end.index }, ..end }
    }
}

impl Group {
    /// Fences this member. Returns false if it has reached the floor's term in another way, or the floor is out of range.
    #[doc(hidden)]
    pub fn fence<S: Sink>(&mut self, env: &mut Env<'_, S>, floor: LogEnd) -> bool {
        if self.is_fenced_at(floor) {
            return true;
        }
        let is_ahead = self.term < floor.term && self.tail.last < floor.index;
        if !is_ahead || floor.term.0.max(floor.index.0) > NUMBER_MAX / 2 {
            return false;
        }
        self.adopt_term(env, floor.term);
        // No vote that the disk may have lost was in this term.
        self.cold.vote = self.cold.me;
        self.cold.recovering = Recovering::new(Lost { log: Some(floor), state: false }).into();
        self.flags.set(Flags::LOST);
        self.save(env);
        true
    }

    /// Whether [`Group::fence`] has set this floor, and no later term has begun.
    #[doc(hidden)]
    pub fn is_fenced_at(&self, floor: LogEnd) -> bool {
        self.term == floor.term && self.lost().log == Some(floor)
    }

    /// Whether its floor is a fence, and not the end of entries that its disk has lost. A fence is far beyond any log.
    #[doc(hidden)]
    pub fn is_fenced(&self) -> bool {
        let fences = self.tail.last.0 + FENCE_DISTANCE_MIN..u64::MAX;
        self.tail.last.0 > 0 && self.lost().log.is_some_and(|floor| fences.contains(&floor.index.0))
    }

    /// The entries in a lag of this many indexes. One that spans a refounding is mostly indexes that never had an entry, so only
    /// those in the log count, and one for the snapshot before them.
    #[doc(hidden)]
    pub fn entries_in_lag(&self, indexes: u64) -> u64 {
        if indexes < FENCE_DISTANCE_MIN {
            return indexes;
        }
        self.commit.next().0.saturating_sub(self.first_index().0) + 1
    }

    /// The terms of the log from the commit index on, each with the last index that has it.
    #[doc(hidden)]
    pub fn terms_from_commit(&self) -> Vec<LogEnd> {
        let run = |index| Some(LogEnd { term: self.term_at(index)?, index });
        let next = |before: &LogEnd| {
            (before.index < self.tail.last)
                .then(|| self.tail.run_end(&self.cold.older_runs, before.index.next()))
        };
        std::iter::successors(run(self.commit), |before| run(next(before)?)).collect()
    }

    /// Appends configurations to the log of a member that is fenced at `floor`. The last must have [`Intent::Refound`] with that index,
    /// and make this replica a voter. Returns false if it does not, or if a refounding is under way.
    #[doc(hidden)]
    pub fn force<S: Sink>(&mut self, env: &mut Env<'_, S>, floor: LogEnd, entries: Vec<Membership>) -> bool {
        let is_valid = entries.last().is_some_and(|last| {
            matches!(last.intent(), Some(Intent::Refound { index, .. }) if *index == floor.index)
                && last.is_voter(self.cold.me)
                && last.number_of(self.cold.me) == self.cold.number
        });
        let has_room = self.tail.last.plus(entries.len() as u64) < floor.index;
        if !is_valid || !has_room || !self.is_fenced_at(floor) || self.is_being_refounded() {
            return false;
        }
        for entry in entries {
            self.tail.append(&mut self.cold.older_runs, 1, self.term);
            env.sink.append_membership(self.tail.last, self.term, self.epoch(), &entry);
            self.membership_appended(self.tail.last, entry);
        }
        self.members_changed(env);
        true
    }

    /// Whether the log ends with an [`Intent::Refound`].
    #[doc(hidden)]
    pub fn is_being_refounded(&self) -> bool {
        matches!(self.membership().intent(), Some(Intent::Refound { .. }))
    }

    /// Commits a log that ends with an [`Intent::Refound`], once it is durable. No leader ever sends such an entry.
    #[doc(hidden)]
    pub fn commit_refounding<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if self.is_being_refounded() && self.commit < self.tail.last && self.durable == self.tail.last {
            self.commit = self.tail.last;
            self.on_members_committed();
            env.sink.committed(self.commit);
        }
    }

    /// Commits the log of a fenced member up to `limit`, so that its state can be set aside with the writes that may have been acknowledged. It stops
    /// before a configuration that could take keys or the replica away.
    #[doc(hidden)]
    pub fn commit_fenced<S: Sink>(&mut self, env: &mut Env<'_, S>, limit: LogIndex) {
        let last = self.membership();
        let is_harmless =
            matches!(last.intent(), None | Some(Intent::Move { .. })) && last.contains(self.cold.me);
        let end = match self.membership_index() {
            index if index > self.commit && !is_harmless => LogIndex(index.0 - 1).min(self.durable),
            _ => self.durable,
        }
        .min(limit);
        if self.is_fenced() && self.commit < end {
            self.commit = end;
            self.on_members_committed();
            env.sink.committed(self.commit);
        }
    }

    /// The snapshot that ends the refounding, once its entry is committed.
    #[doc(hidden)]
    pub fn refounded_at(&self) -> Option<SnapshotMeta> {
        let (entry, membership) = self.committed_membership();
        let Intent::Refound { index, voters } = membership.intent()? else { return None };
        let moves = (voters != membership.voters()).then(|| Intent::Move { voters: voters.clone() });
        let (index, term) = (*index, self.term_at(entry)?);
        Some(SnapshotMeta { index, term, membership: membership.with_intent(moves), membership_index: index })
    }

    /// Restarts the log after the durable snapshot of [`Group::refounded_at`]. The caller continues as after [`SnapshotDecision::Replace`].
    #[doc(hidden)]
    pub fn end_refounding<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        snapshot: &SnapshotMeta,
    ) -> SnapshotDecision {
        self.replace_log(snapshot, snapshot.term);
        self.members_installed(env, snapshot, false);
        if self.has_losses() {
            self.maybe_log_recovered(env);
        }
        if !self.leader.is_some() {
            self.arm_first_campaign(env);
        }
        SnapshotDecision::Replace { epoch: self.epoch() }
    }
}
