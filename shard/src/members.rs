//! The configuration of a group: which one is in force, who is at which position, and how it changes (dissertation,
//! chapter 4).
//!
//! A configuration is in force from the moment its entry is appended, and is undone when its entry is cut off. Because a leader
//! appends one only when the one before is committed, no more than the last one of a log can be cut off; a few more
//! are kept, for members that learn of commits late.
//!
//! Peers have positions, which sets and arrays are indexed by: members first, then **parting** ones (removed, and the leader
//! sees to it that they learn of it), then **guests**: nodes that this one has a way to and that are no members as far as it
//! knows. A leader may be a guest to a node that lags behind, and so may a candidate: their messages count all the same.

mod change;
mod positions;
mod removal;

pub(crate) use self::positions::PositionMap;

use crate::joint::JointConfig;
use crate::mutant;
use crate::quorum::{PEERS_MAX, PeerSet};
use crate::role::Flags;
use crate::{Env, Group, LogIndex, LogState, MemberKind, Membership, ReplicaNumber, Sink, SnapshotMeta};

/// Configurations kept, at most: the committed one and what came after it. A log holds one uncommitted configuration at most
/// (see above), so what is dropped is committed, whether it is known here or not.
const KEPT_MAX: usize = 4;

/// What a group knows of its configurations.
#[derive(Clone, Debug, Hash)]
pub(crate) struct MembersState {
    /// Ascending, never empty. Invariant: the first is committed, and cannot be cut off.
    kept: Vec<(LogIndex, Membership)>,
    /// The voters of the one in force, by position.
    pub(crate) voters: JointConfig,
    /// Removed members that this leader still sends to.
    departing: PeerSet,
    /// Guests, behind the peers.
    guests: usize,
    /// By position: which replica of the node is meant; none for guests.
    numbers: [ReplicaNumber; PEERS_MAX],
    /// Configurations are written with numbers.
    pub(crate) numbers_enabled: bool,
    /// The highest number that a node has told of: it may come from a configuration that was cut off.
    highest_number: ReplicaNumber,
    /// This node may not campaign, does not know of a leader, and asks the others for votes now and then all the same: it led, and
    /// others may still take it for their leader; or it is a learner that lost its leader, which does not know that and is silent
    /// while it has nothing to say.
    pub(crate) seeks_leader: bool,
}

impl MembersState {
    /// The configurations of a recovered log.
    ///
    /// # Panics
    /// If they are not in order, or behind the log's end: recovery is broken.
    pub(crate) fn recovered(
        found: &[(LogIndex, Membership)],
        log: &LogState,
        commit: LogIndex,
    ) -> MembersState {
        for pair in found.windows(2) {
            assert!(pair[0].0 < pair[1].0, "a configuration of {} before one of {}", pair[0].0, pair[1].0);
        }
        let end = found.last().map_or(LogIndex(0), |newest| newest.0);
        assert!(end <= log.last, "a configuration of index {end} behind the log's last {}", log.last);
        // A node that joined was never told the founding configuration; what it has may all be cut off.
        let begins_unknown = found.first().is_none_or(|oldest| oldest.0 >= log.first);
        let unknown = begins_unknown.then(|| (LogIndex(0), Membership::default()));
        let mut kept: Vec<_> = unknown.into_iter().chain(found.iter().cloned()).collect();
        kept.drain(..kept.len().saturating_sub(KEPT_MAX));
        let mut state = MembersState {
            kept,
            voters: JointConfig::default(),
            departing: PeerSet::EMPTY,
            guests: 0,
            numbers: [ReplicaNumber::NONE; PEERS_MAX],
            numbers_enabled: false,
            highest_number: ReplicaNumber::NONE,
            seeks_leader: false,
        };
        state.drop_superseded(commit);
        state
    }

    /// Forgets what is older than the newest committed one.
    fn drop_superseded(&mut self, commit: LogIndex) {
        let committed = self.kept.iter().rposition(|&(index, _)| index <= commit).unwrap_or(0);
        self.kept.drain(..committed);
    }

    /// Whether the newest configuration is known to be committed.
    pub(crate) fn is_settled(&self) -> bool {
        self.kept.len() == 1
    }

    fn in_force(&self, commit: LogIndex) -> &(LogIndex, Membership) {
        let newest = self.kept.last();
        let known = self.kept.iter().rfind(|(index, _)| *index <= commit);
        let chosen = if mutant::MEMBERS_AT_COMMIT.on() { known.or(self.kept.first()) } else { newest };
        chosen.expect("never empty")
    }
}

impl Group {
    /// The configuration in force: the last one in the log, committed or not.
    pub fn membership(&self) -> &Membership {
        &self.cold.members.in_force(self.commit).1
    }

    /// The index of the configuration in force: what a change names as expected. 0 for the founding one.
    pub fn membership_index(&self) -> LogIndex {
        self.cold.members.in_force(self.commit).0
    }

    /// What this replica is in a configuration: no member where that names another replica of this node.
    pub(crate) fn kind_in(&self, membership: &Membership) -> MemberKind {
        match membership.number_of(self.cold.me) == self.cold.number || mutant::NUMBERS_IGNORED.on() {
            true => membership.kind(self.cold.me),
            false => MemberKind::Stranger,
        }
    }

    /// Whether this replica is a member by the configuration in force.
    pub fn is_member(&self) -> bool {
        self.kind_in(self.membership()) != MemberKind::Stranger
    }

    /// The newest configuration that is known to be committed, with its index. Empty if none is.
    pub fn committed_membership(&self) -> (LogIndex, &Membership) {
        let kept = &self.cold.members.kept;
        let newest = kept.iter().rfind(|(index, _)| *index <= self.commit).unwrap_or(&kept[0]);
        (newest.0, &newest.1)
    }

    /// From now on configurations that this member appends as a leader number the replicas they name. One that is in force without numbers
    /// is appended once more with them, unless it is the founding one, which nobody was removed before. To be called when
    /// every program of the cluster understands such configurations; a leader needs a call of [`Group::flush`] to begin.
    pub fn enable_replica_numbers<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if !self.cold.members.numbers_enabled {
            self.cold.members.numbers_enabled = true;
            self.update_slow_path();
            self.advance_membership(env);
        }
    }

    /// A replica of this number lives somewhere, or did: the next ones get higher numbers.
    pub fn on_number_heard(&mut self, number: ReplicaNumber) {
        let highest = &mut self.cold.members.highest_number;
        // Nobody counts that far.
        if number.0 < u32::MAX / 2 {
            *highest = number.max(*highest);
        }
    }

    /// Whether the configuration in force has to be appended with numbers.
    fn lacks_numbers(&self) -> bool {
        let members = &self.cold.members;
        let (index, membership) = members.in_force(self.commit);
        members.numbers_enabled && index.0 > 0 && !membership.is_empty() && !membership.is_numbered()
    }

    /// Whether the configuration in force is known to be committed, and no joint one.
    pub fn membership_is_settled(&self) -> bool {
        !self.flags.has(Flags::SLOW_PATH) || (self.cold.members.is_settled() && !self.membership().is_joint())
    }

    fn membership_appended(&mut self, index: LogIndex, membership: Membership) {
        let kept = &mut self.cold.members.kept;
        assert!(kept.last().is_none_or(|newest| newest.0 < index), "configurations come in order");
        if kept.len() == KEPT_MAX {
            kept.remove(0);
        }
        kept.push((index, membership));
    }

    /// Whether the log may be cut behind `keep` as far as configurations are concerned.
    pub(crate) fn may_truncate_members(&self, keep: LogIndex) -> bool {
        mutant::MEMBERS_NOT_UNDONE.on() || self.cold.members.kept[0].0 <= keep
    }

    /// A follower's log was cut behind `keep`, and these entries of what was appended instead are configurations.
    pub(crate) fn members_replaced<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        keep: LogIndex,
        appended: &[(LogIndex, Membership)],
    ) {
        let before = self.membership_index();
        if !mutant::MEMBERS_NOT_UNDONE.on() {
            self.cold.members.kept.retain(|&(index, _)| index <= keep);
        }
        let mut is_new = self.membership_index() != before;
        for (index, membership) in appended.iter().filter(|&&(index, _)| index > keep) {
            if mutant::MEMBERS_NOT_UNDONE.on() && self.cold.members.kept.iter().any(|kept| kept.0 >= *index) {
                continue;
            }
            self.membership_appended(*index, membership.clone());
            is_new = true;
        }
        if is_new {
            self.members_changed(env);
        }
    }

    /// The index of the configuration in force at `index`. Below the commit index it may be forgotten.
    pub(crate) fn membership_index_at(&self, index: LogIndex) -> Option<LogIndex> {
        self.cold.members.kept.iter().rfind(|kept| kept.0 <= index).map(|kept| kept.0)
    }

    /// A snapshot took the place of the log up to its index, and of what is behind it unless that is kept.
    pub(crate) fn members_installed<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        snapshot: &SnapshotMeta,
        keeps_newer: bool,
    ) {
        if mutant::SNAPSHOT_WITHOUT_MEMBERS.on() {
            return self.on_members_committed();
        }
        let kept = &mut self.cold.members.kept;
        let before = kept.last().cloned();
        kept.retain(|(index, _)| keeps_newer && *index > snapshot.index);
        kept.insert(0, (snapshot.membership_index, snapshot.membership.clone()));
        if kept.last() == before.as_ref() {
            self.on_members_committed();
        } else {
            self.members_changed(env);
        }
    }

    /// The commit index moved, and the configuration is not the plainest: it may be settled now.
    #[cold]
    pub(crate) fn on_members_committed(&mut self) {
        self.cold.members.drop_superseded(self.commit);
        self.update_slow_path();
    }

    /// Whether this member may campaign: it is a voter of the configuration in force, or that one is not known to be committed and
    /// it was a voter before. (A leader may have removed itself, and hold the only log that can win; dissertation, 4.2.2.)
    pub(crate) fn may_campaign(&self) -> bool {
        !self.flags.has(Flags::SLOW_PATH)
            || self.cold.members.kept.iter().any(|(_, membership)| {
                matches!(self.kind_in(membership), MemberKind::Voter | MemberKind::Outgoing)
            })
    }

    /// Whether a peer takes part in decisions.
    pub(crate) fn is_voter(&self, peer: usize) -> bool {
        if self.flags.has(Flags::SLOW_PATH) {
            self.cold.members.voters.decides(peer)
        } else {
            peer < self.peers()
        }
    }

    /// Another configuration is in force.
    fn members_changed<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if self.is_leader() {
            for peer in 0..self.peers() {
                let is_removed = !self.membership().contains(self.id(peer));
                if is_removed && self.is_reachable(env.config, peer) {
                    self.cold.members.departing.insert(peer);
                }
            }
        }
        self.assign_positions();
        if self.has_losses() {
            self.schedule_term_queries(env);
        }
        let (index, membership) = self.cold.members.in_force(self.commit);
        env.sink.members_changed(*index, membership);
    }

    pub(crate) fn update_slow_path(&mut self) {
        let members = &self.cold.members;
        let (_, membership) = members.in_force(self.commit);
        let is_plain = members.is_settled()
            && !membership.is_joint()
            && membership.learners().is_empty()
            && self.kind_in(membership) == MemberKind::Voter
            && members.departing.is_empty()
            && !self.lacks_numbers()
            && self.cold.acked_before_damage.is_none();
        self.flags.put(Flags::SLOW_PATH, !is_plain);
    }
}
