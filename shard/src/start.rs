//! Reconciles a snapshot and a log at startup, whichever is ahead.

use crate::mutant;
use crate::snapshot::SnapshotMeta;
use crate::{HardState, LogEnd, LogIndex, LogState, Membership, NodeId, Setup, Term};

/// A reconciled snapshot and log. See [`Start::join`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// The remaining log. It may start one entry later than the log passed in.
    pub log: LogState,
    /// The hard state to start with.
    pub hard_state: HardState,
    /// The snapshot's index. Later entries must be applied again.
    pub applied: LogIndex,
    /// For [`Setup::memberships`].
    pub memberships: Vec<(LogIndex, Membership)>,
    /// The log passed in is obsolete: the process stopped after the snapshot became durable but before the
    /// log was updated. The caller must discard all entries, including those after `applied`, **before** it
    /// writes anything else to this log.
    pub log_is_void: bool,
}

/// The snapshot and the log are inconsistent. The member needs another snapshot or must be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// Entries are missing between the snapshot and the log.
    #[error(
        "the log begins at {first} and the newest good snapshot ends at {snapshot}: entries {} to {} are missing; \
         fetch a newer snapshot from the leader, or replace this member", .snapshot.next(), .first.0 - 1
    )]
    Gap {
        /// Where the snapshot ends; 0 without one.
        snapshot: LogIndex,
        /// First index of the log.
        first: LogIndex,
    },
    /// The snapshot and the committed log differ.
    #[error(
        "entry {index} has term {snapshot} in the snapshot but term {log} in the committed log: one of them belongs to another group"
    )]
    Differs {
        /// Where the snapshot ends.
        index: LogIndex,
        /// Its term.
        snapshot: Term,
        /// The log's term at that index.
        log: Term,
    },
    /// The snapshot's configuration is not the one in effect at its index.
    #[error(
        "the snapshot at index {index} has the configuration from index {snapshot}, but the log has a newer one at index {log}"
    )]
    OtherConfiguration {
        /// Where the snapshot ends.
        index: LogIndex,
        /// Its configuration's index.
        snapshot: LogIndex,
        /// The index of the log's configuration.
        log: LogIndex,
    },
    /// The snapshot has no configuration, or its numbers are invalid.
    #[error(
        "invalid snapshot at index {index}, term {term}: it needs a valid index and term, and a configuration from at or before that index"
    )]
    Senseless {
        /// Where it ends.
        index: LogIndex,
        /// Its term.
        term: Term,
    },
}

impl Start {
    /// Reconciles the newest intact snapshot with the recovered entries, hard state and configurations.
    /// `memberships` starts with the initial configuration, if this node has it, followed by those in the
    /// log.
    ///
    /// It handles every state that a crash can leave. A local snapshot may have a log that starts before, at
    /// or just after its end. A received snapshot may be ahead of the whole log or conflict with it.
    ///
    /// A `log.prev_term` of 0 means unknown, unless the log starts at 1.
    ///
    /// # Errors
    /// [`StartError`] if they are inconsistent.
    pub fn join(
        snapshot: Option<&SnapshotMeta>,
        log: LogState,
        hard_state: HardState,
        memberships: Vec<(LogIndex, Membership)>,
    ) -> Result<Start, StartError> {
        let Some(snapshot) = snapshot else {
            if log.first.0 > 1 {
                return Err(StartError::Gap { snapshot: LogIndex(0), first: log.first });
            }
            return Ok(Start { log, hard_state, applied: LogIndex(0), memberships, log_is_void: false });
        };
        let (index, term) = (snapshot.index, snapshot.term);
        if !snapshot.is_sane() {
            return Err(StartError::Senseless { index, term });
        }
        if log.first > index.next() {
            return Err(StartError::Gap { snapshot: index, first: log.first });
        }
        let known = term_in(&log, index);
        let log_is_void = log.last < index || known.is_some_and(|known| known != term);
        if let Some(known) = known.filter(|&known| known != term)
            && hard_state.commit >= index
        {
            return Err(StartError::Differs { index, snapshot: term, log: known });
        }
        let mut start = Start { log, hard_state, applied: index, memberships: Vec::new(), log_is_void };
        let own = (snapshot.membership_index, snapshot.membership.clone());
        start.memberships.push(own);
        if log_is_void {
            start.log = LogState { first: index.next(), last: index, prev_term: term, term_runs: Vec::new() };
        } else {
            start.log.know_prev_term(index, term);
            let is_between =
                |found: &&(LogIndex, Membership)| snapshot.membership_index < found.0 && found.0 <= index;
            if let Some((log, _)) = memberships.iter().find(is_between) {
                let snapshot = snapshot.membership_index;
                return Err(StartError::OtherConfiguration { index, snapshot, log: *log });
            }
            start.memberships.extend(memberships.into_iter().filter(|found| found.0 > index));
        }
        start.join_hard_state(index, term);
        Ok(start)
    }

    /// Raises the hard state to the snapshot's term and index. A snapshot becomes durable before the changes
    /// that it causes, so the stored term may be older. The member cannot have voted in the new term, or it
    /// would have stored it.
    fn join_hard_state(&mut self, index: LogIndex, term: Term) {
        let state = &mut self.hard_state;
        if term > state.term {
            (state.term, state.vote) = (term, NodeId::NONE);
        }
        state.commit = state.commit.min(self.log.last).max(index);
        // A snapshot at or past the floor covers the lost entries; see `lost.rs`. While the state is in
        // doubt, the floor is not final.
        let may_be_whole = !state.lost.state || mutant::FLOOR_BY_OLD_TERM.on();
        if may_be_whole && state.lost.log.is_some_and(|floor| LogEnd { term, index } >= floor) {
            state.lost.log = None;
        }
    }

    /// The setup for [`crate::Group::new`] on node `me`, with defaults for the other fields.
    pub fn setup(&self, me: NodeId) -> Setup<'_> {
        Setup {
            me,
            memberships: &self.memberships,
            hard_state: self.hard_state,
            log: &self.log,
            applied: self.applied,
            ..Setup::default()
        }
    }
}

impl LogState {
    /// Sets the term before the first entry, for a log that overlaps or directly follows a snapshot at
    /// `index` and `term`. If that term is unknown, the first entry is dropped and supplies it.
    fn know_prev_term(&mut self, index: LogIndex, term: Term) {
        if self.first == index.next() {
            self.prev_term = term;
        } else if self.first.0 > 1 && self.prev_term.0 == 0 {
            // The log reaches to the snapshot's index at least, so it has a first entry.
            self.prev_term = self.term_runs[0].1;
            self.first = self.first.next();
            match self.term_runs.get(1) {
                Some(second) if second.0 == self.first => drop(self.term_runs.remove(0)),
                _ if self.first > self.last => self.term_runs.clear(),
                _ => self.term_runs[0].0 = self.first,
            }
        }
    }
}

/// The term at `index`, if the log knows it.
fn term_in(log: &LogState, index: LogIndex) -> Option<Term> {
    if index > log.last {
        return None;
    }
    if index < log.first {
        return Some(log.prev_term).filter(|term| term.0 > 0 && index.next() == log.first);
    }
    let run = log.term_runs.iter().rfind(|run| run.0 <= index);
    run.map(|run| run.1)
}

#[cfg(test)]
#[path = "start_tests.rs"]
mod tests;
