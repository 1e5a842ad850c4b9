//! Tracks a group's current configuration (dissertation, chapter 4).
//!
//! A configuration takes effect when its entry is appended, and is undone if that entry is truncated. A
//! leader appends one only after the previous one commits, so only the last in a log can be truncated. A few
//! more are kept for members that learn of commits late.

mod change;
mod positions;
mod removal;

use crate::role::Flags;
use crate::state::members::KEPT_MAX;
use crate::{
    Env, Group, Intent, LogIndex, MemberKind, Membership, NodeId, ReplicaNumber, Sink, SnapshotMeta, mutant,
};

impl Group {
    /// The current configuration: the last one in the log, committed or not.
    pub fn membership(&self) -> &Membership {
        &self.cold.members.in_force(self.commit).1
    }

    /// The index of the current configuration, for [`crate::MembershipChange::expected`]. 0 for the initial
    /// one.
    pub fn membership_index(&self) -> LogIndex {
        self.cold.members.in_force(self.commit).0
    }

    /// This replica's kind in a configuration. It is not a member if that lists another replica of this node.
    pub(crate) fn kind_in(&self, membership: &Membership) -> MemberKind {
        match membership.number_of(self.cold.me) == self.cold.number || mutant::NUMBERS_IGNORED.on() {
            true => membership.kind(self.cold.me),
            false => MemberKind::Stranger,
        }
    }

    /// The other voters of a small group in which every member votes, this one included. Unlike [`Group::membership`], it reads only the
    /// group's hot state. `None` for all other configurations.
    #[inline]
    pub fn other_voters(&self) -> Option<&[NodeId]> {
        self.ids.get(..self.peers()).filter(|_| !self.flags.has(Flags::SLOW_PATH))
    }

    /// Whether the current configuration, committed or not, ends the group.
    #[inline]
    pub fn is_being_removed(&self) -> bool {
        self.flags.has(Flags::SLOW_PATH) && self.membership().is_removal()
    }

    /// The intent that keeps the group from serving requests. It counts from its entry until the next configuration is committed.
    #[inline]
    pub fn closed_by(&self) -> Option<&Intent> {
        if !self.flags.has(Flags::SLOW_PATH) {
            return None;
        }
        [self.membership(), self.committed_membership().1]
            .into_iter()
            .find(|known| known.is_closed())?
            .intent()
    }

    /// Whether this replica is a member of the current configuration.
    pub fn is_member(&self) -> bool {
        let is_named = || self.kind_in(self.membership()) != MemberKind::Stranger;
        // Reports ask this of every group, and the configuration is three cache misses away.
        let is_plain_voter = !self.flags.has(Flags::SLOW_PATH);
        debug_assert!(!is_plain_voter || is_named());
        is_plain_voter || is_named()
    }

    /// The newest configuration that is known to be committed, with its index. Empty if none is.
    pub fn committed_membership(&self) -> (LogIndex, &Membership) {
        let kept = &self.cold.members.kept;
        let newest = kept.iter().rfind(|(index, _)| *index <= self.commit).unwrap_or(&kept[0]);
        (newest.0, &newest.1)
    }

    /// Makes this member, when it leads, add replica numbers to new configurations. It appends an unnumbered
    /// current configuration again with numbers, except the initial one, which no removal precedes.
    ///
    /// Call this once every node in the cluster understands numbered configurations. On a leader, follow it
    /// with [`Group::flush`].
    pub fn enable_replica_numbers<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if !self.cold.members.numbers_enabled {
            self.cold.members.numbers_enabled = true;
            self.update_slow_path();
            self.advance_membership(env);
        }
    }

    /// Reports that a replica with this number exists or existed, so that new replicas get higher numbers.
    pub fn on_number_heard(&mut self, number: ReplicaNumber) {
        let highest = &mut self.cold.members.highest_number;
        // Ignore implausibly large numbers.
        if number.0 < u32::MAX / 2 {
            *highest = number.max(*highest);
        }
    }

    /// Whether the current configuration must be appended again with replica numbers.
    fn lacks_numbers(&self) -> bool {
        let members = &self.cold.members;
        let (index, membership) = members.in_force(self.commit);
        members.numbers_enabled && index.0 > 0 && !membership.is_empty() && !membership.is_numbered()
    }

    /// Whether the current configuration is known to be committed and is not joint.
    pub fn membership_is_settled(&self) -> bool {
        !self.flags.has(Flags::SLOW_PATH) || (self.cold.members.is_settled() && !self.membership().is_joint())
    }

    /// False if the log has all its entries after `index`, and none of them splits the group.
    #[doc(hidden)]
    pub fn may_split_after(&self, index: LogIndex) -> bool {
        self.cold.members.last_split > index || self.first_index() > index.next()
    }

    pub(crate) fn membership_appended(&mut self, index: LogIndex, membership: Membership) {
        if membership.is_split() {
            self.cold.members.last_split = index;
        }
        let kept = &mut self.cold.members.kept;
        assert!(kept.last().is_none_or(|newest| newest.0 < index), "configurations come in order");
        if kept.len() == KEPT_MAX {
            kept.remove(0);
        }
        kept.reserve_exact(1);
        kept.push((index, membership));
    }

    /// Whether truncating the log after `keep` preserves the committed configuration.
    pub(crate) fn may_truncate_members(&self, keep: LogIndex) -> bool {
        mutant::MEMBERS_NOT_UNDONE.on() || self.cold.members.kept[0].0 <= keep
    }

    /// Updates the configurations after a follower replaced its log after `keep`. `appended` lists those in
    /// the append.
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

    /// The index of the configuration in effect at `index`. Below the commit index it may no longer be known.
    pub(crate) fn membership_index_at(&self, index: LogIndex) -> Option<LogIndex> {
        self.cold.members.kept.iter().rfind(|kept| kept.0 <= index).map(|kept| kept.0)
    }

    /// Adopts a snapshot's configuration. Later configurations stay only if `keeps_newer` is set.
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

    /// Called on the slow path when the commit index advances, which may have committed the configuration.
    #[cold]
    pub(crate) fn on_members_committed(&mut self) {
        self.cold.members.drop_superseded(self.commit);
        self.update_slow_path();
    }

    /// Whether this member may campaign: it is a voter, or it was one before a configuration that is not
    /// known to be committed. A leader that removed itself may hold the only log that can win (dissertation,
    /// 4.2.2).
    pub(crate) fn may_campaign(&self) -> bool {
        !self.flags.has(Flags::SLOW_PATH)
            || self.cold.members.kept.iter().any(|(_, membership)| {
                matches!(self.kind_in(membership), MemberKind::Voter | MemberKind::Outgoing)
            })
    }

    /// Whether a peer is an incoming or outgoing voter.
    pub(crate) fn is_voter(&self, peer: usize) -> bool {
        if self.flags.has(Flags::SLOW_PATH) {
            self.cold.members.voters.decides(peer)
        } else {
            peer < self.peers()
        }
    }

    /// Applies a new current configuration and reports it.
    pub(crate) fn members_changed<S: Sink>(&mut self, env: &mut Env<'_, S>) {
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
            && !membership.is_closed()
            && self.kind_in(membership) == MemberKind::Voter
            && members.departing.is_empty()
            && !self.lacks_numbers()
            && self.cold.acked_before_damage.is_none();
        self.flags.put(Flags::SLOW_PATH, !is_plain);
    }
}
