//! The configurations that a member keeps: see `members.rs`.

use crate::joint::JointConfig;
use crate::quorum::{PEERS_MAX, PeerSet};
use crate::{LogIndex, LogState, Membership, ReplicaNumber, mutant};

/// The maximum number of configurations kept. A log holds at most one uncommitted configuration, so any that
/// is dropped is committed, whether or not this member knows it.
pub(crate) const KEPT_MAX: usize = 4;

/// What a group knows of its configurations.
#[derive(Clone, Debug, Hash)]
pub(crate) struct MembersState {
    /// Ascending and never empty. Invariant: the first is committed and cannot be truncated.
    pub(crate) kept: Vec<(LogIndex, Membership)>,
    /// See [`crate::Group::may_split_after`].
    pub(crate) last_split: LogIndex,
    /// The voters of the current configuration, by position.
    pub(crate) voters: JointConfig,
    /// Removed members that this leader still sends to.
    pub(crate) departing: PeerSet,
    /// The replica number at each position; `NONE` for guests.
    pub(crate) numbers: [ReplicaNumber; PEERS_MAX],
    /// New configurations carry replica numbers.
    pub(crate) numbers_enabled: bool,
    /// The highest replica number that a node has reported. It may come from a truncated configuration.
    pub(crate) highest_number: ReplicaNumber,
    /// This node cannot campaign and knows no leader, but sends periodic pre-votes anyway. Either it used to
    /// lead and others may still follow it, or it is a learner that has lost track of an idle, silent leader.
    pub(crate) seeks_leader: bool,
}

impl MembersState {
    /// The configurations of a recovered log.
    ///
    /// # Panics
    /// If they are out of order or past the end of the log, which is a bug in recovery.
    pub(crate) fn recovered(
        found: &[(LogIndex, Membership)],
        log: &LogState,
        commit: LogIndex,
    ) -> MembersState {
        for pair in found.windows(2) {
            assert!(pair[0].0 < pair[1].0, "a configuration of {} before one of {}", pair[0].0, pair[1].0);
        }
        let end = found.last().map_or(LogIndex(0), |newest| newest.0);
        assert!(end <= log.last, "a configuration of index {end} is past the log's last index {}", log.last);
        // A node that joined later never received the initial configuration, so all that it has may be
        // truncated.
        let begins_unknown = found.first().is_none_or(|oldest| oldest.0 >= log.first);
        let unknown = begins_unknown.then(|| (LogIndex(0), Membership::default()));
        let mut kept: Vec<_> = unknown.into_iter().chain(found.iter().cloned()).collect();
        kept.drain(..kept.len().saturating_sub(KEPT_MAX));
        let mut state = MembersState {
            kept,
            last_split: found.iter().rfind(|(_, it)| it.is_split()).map_or(LogIndex(0), |(index, _)| *index),
            voters: JointConfig::default(),
            departing: PeerSet::EMPTY,
            numbers: [ReplicaNumber::NONE; PEERS_MAX],
            numbers_enabled: false,
            highest_number: ReplicaNumber::NONE,
            seeks_leader: false,
        };
        state.drop_superseded(commit);
        state
    }

    /// Drops the configurations before the newest committed one.
    pub(crate) fn drop_superseded(&mut self, commit: LogIndex) {
        let committed = self.kept.iter().rposition(|&(index, _)| index <= commit).unwrap_or(0);
        self.kept.drain(..committed);
        self.kept.shrink_to_fit();
    }

    /// Whether the newest configuration is known to be committed.
    pub(crate) fn is_settled(&self) -> bool {
        self.kept.len() == 1
    }

    pub(crate) fn in_force(&self, commit: LogIndex) -> &(LogIndex, Membership) {
        let newest = self.kept.last();
        let known = self.kept.iter().rfind(|(index, _)| *index <= commit);
        let chosen = if mutant::MEMBERS_AT_COMMIT.on() { known.or(self.kept.first()) } else { newest };
        chosen.expect("never empty")
    }
}
