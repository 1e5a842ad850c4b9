//! Leader leases: reads that need no round, because no other leader can exist.
//!
//! # What a follower promises
//!
//! Each pair of cores exchanges liveness pulses ([`Group::on_contact`]). The reply to a pulse carries a
//! promise for all groups of the pair: *any group here that follows a leader on your core will not help elect
//! another leader until one election base after I received this pulse.* The caller replies to pulses, and the
//! group keeps the promise:
//!
//! - A follower that leaves its leader asks [`Sink::promised`] when the promise expires, and neither votes
//!   nor campaigns until then. In the same step it calls [`Sink::withdraw_support`], so all later pulses to
//!   that node carry a new support *epoch*. It cannot vote without leaving first.
//! - A restarted member does not vote for one election base, which outlasts any earlier promise. A new replica has made none.
//! - A follower leaves without waiting or withdrawing in three cases: its leader has given up (it requests
//!   votes, or it ordered the campaign), the leader's process has certainly ended, or the follower hears from
//!   the leader of a later term.
//! - The caller may drop a promise that the leader's core has waived. That core must not report it in
//!   [`Sink::support`].
//!
//! # What a leader relies on
//!
//! A reply to a ReadIndex round in the leader's term proves that the peer was following at that time. The
//! leader records the peer's support epoch as of when it **sent** the round. While the caller reports the
//! same epoch ([`Sink::support`]), the member has not withdrawn, so every later pulse reply from its core
//! covers this group too. The lease starts at the **send** time of the latest pulse that a quorum has
//! answered under these epochs. It lasts for `min(own base, promised base) x (1 - drift)`.
//!
//! # Why no other leader exists during the lease
//!
//! Let M be the first leader elected in a later term. M's voters and the lease's quorum share a member V. V's
//! epoch had not changed, so it still followed this leader when it answered the pulse. It left afterwards,
//! before it voted:
//!
//! - If V left bound by its promise, it voted a full base (on its clock) after it received the pulse. By then
//!   the lease had expired.
//! - If V left because the leader requested votes, the leader had already stepped down.
//! - If V left because the leader's process had ended, so had the lease, which exists only in memory.
//! - If V left on the leader's order, there was no lease. A leader that orders a campaign gives up leases for
//!   the rest of its term.
//! - V cannot have left for M or a later leader, because it voted before M was elected.
//! - If V restarted, it waited one election base.
//!
//! Members that leave for M without withdrawing cannot revive the lease, because V is still missing from the
//! quorum.
//!
//! There is no lease during a membership change, and evidence from before the change is discarded.
//!
//! `now` must be read after the read arrives, from a clock that keeps running while the process is paused.
//! Otherwise a lease that expired during a pause could serve a later read.
//!
//! # Pledges
//!
//! The argument lets a leader end its lease early. [`Group::pledge_lease`] gives that up: until the end that it returns, this member
//! orders no campaign, requests no vote and grants none, even after stepping down. It also keeps its voters, and begins no split,
//! merge or removal. So its followers stay bound.

use std::time::Duration;

use crate::quorum::PeerSet;
use crate::role::Flags;
use crate::{Config, Env, Group, Intent, LogIndex, Membership, Moment, NodeId, Refused, Sink, mutant};

/// Why a lease read was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseRefused {
    /// Not the leader.
    #[error("not the leader (leader: node {leader}, 0 if unknown)")]
    NotLeader {
        /// The leader, if known.
        leader: NodeId,
    },
    /// The leader holds no lease. Use [`Group::read_index`], whose round also acquires a lease if possible.
    #[error("the leader holds no lease")]
    NoLease,
}

impl Group {
    /// Checks the lease for a linearizable read. Serve the read once the returned index is applied. `env.now`
    /// must have been read **after** the read arrived. Without a lease, use [`Group::read_index`].
    ///
    /// # Errors
    /// [`LeaseRefused`].
    pub fn lease_read<S: Sink>(&mut self, env: &mut Env<'_, S>) -> Result<LogIndex, LeaseRefused> {
        if !self.is_leader() {
            return Err(LeaseRefused::NotLeader { leader: self.leader });
        }
        if !self.may_rely_on_support() || !self.is_supported_at(env, env.now) {
            return Err(LeaseRefused::NoLease);
        }
        Ok(self.commit)
    }

    /// Returns the end of the lease, and makes it binding. Transfers and changes of the voters wait for it, and no lease is pledged
    /// while they do. It sends and writes nothing.
    ///
    /// # Errors
    /// [`LeaseRefused`].
    pub fn pledge_lease<S: Sink>(&mut self, env: &mut Env<'_, S>) -> Result<Moment, LeaseRefused> {
        self.lease_read(env)?;
        if env.now < self.cold.leader.lease.paused_until
            || self.membership().intent().is_some_and(Intent::is_exclusive)
        {
            return Err(LeaseRefused::NoLease);
        }
        let mut ends: Vec<Moment> = (0..self.peers()).map(|peer| self.support_end(env, peer)).collect();
        // A sole voter needs no support.
        ends.push(env.now.after(env.config.lease_of(env.config.election_base)));
        ends.retain(|end| *end > env.now && self.is_supported_at(env, Moment(end.0 - 1)));
        let end = ends.into_iter().max().ok_or(LeaseRefused::NoLease)?;
        if !mutant::PLEDGE_BROKEN.on() {
            self.cold.may_vote_from = self.cold.may_vote_from.max(end);
            self.cold.leader.lease.pledged_until = self.pledged_until().max(end);
        }
        Ok(end)
    }

    pub(crate) fn pledged_until(&self) -> Moment {
        self.cold.leader.lease.pledged_until
    }

    /// Refuses a configuration that would break a pledge. It can then follow as soon as that has ended.
    pub(crate) fn respect_pledge<S: Sink>(
        &mut self,
        env: &Env<'_, S>,
        next: &Membership,
    ) -> Result<(), Refused> {
        let (until, lease) = (self.pledged_until(), &mut self.cold.leader.lease);
        if until == Moment(0) {
            return Ok(());
        }
        let is_breach = |voters: &[NodeId]| {
            next.voters() != voters || next.is_joint() || next.intent().is_some_and(Intent::is_exclusive)
        };
        lease.paused_until = Moment(0);
        if env.now < until && is_breach(self.membership().voters()) {
            self.cold.leader.lease.paused_until = until.after(env.config.election_base);
            return Err(Refused::Pledged { until });
        }
        Ok(())
    }

    /// Whether the promises of a quorum cover this leader at `time`.
    fn is_supported_at<S: Sink>(&self, env: &mut Env<'_, S>, time: Moment) -> bool {
        let mut supporters = PeerSet::EMPTY;
        for peer in 0..self.peers() {
            if time < self.support_end(env, peer) {
                supporters.insert(peer);
            }
        }
        self.is_quorum(supporters)
    }

    /// Whether this leader's commit index is current, and no voter can elect another without withdrawing its support.
    #[inline]
    pub(crate) fn may_rely_on_support(&self) -> bool {
        let transferring = self.flags.has(Flags::TRANSFER) || self.cold.leader.lease.off;
        self.membership_is_settled()
            && (!transferring || mutant::LEASE_AFTER_TRANSFER.on())
            && self.has_committed_in_term()
    }

    /// Whether the peer has followed this leader under the support epoch that it reports.
    #[inline]
    pub(crate) fn follows_under(&self, peer: usize, epoch: u64) -> bool {
        let confirmed = self.cold.leader.lease.confirmed(peer);
        confirmed != 0 && (epoch == confirmed || mutant::LEASE_IGNORES_WITHDRAWAL.on())
    }

    /// When the peer's promise stops covering this leader.
    fn support_end<S: Sink>(&self, env: &mut Env<'_, S>, peer: usize) -> Moment {
        let support =
            env.sink.support(self.route(peer)).filter(|support| self.follows_under(peer, support.epoch));
        support.map_or(Moment(0), |support| support.sent_at.after(env.config.lease_of(support.promised)))
    }

    /// Records the support epochs under which replies to the new round will count.
    pub(crate) fn note_support<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        let round = self.cold.leader.reads.open_round();
        for peer in 0..self.peers() {
            let epoch = env.sink.support(self.route(peer)).map_or(0, |support| support.epoch);
            self.cold.leader.lease.on_asked(peer, epoch, round);
        }
    }

    /// Stops following the leader, if any, and blocks voting until the lease promise expires.
    pub(crate) fn withdraw_lease_support<S: Sink>(&mut self, env: &mut Env<'_, S>) {
        if !self.leader.is_some() || self.leader == self.cold.me {
            return;
        }
        let bound = env.sink.promised(self.leader);
        env.sink.withdraw_support(self.leader);
        if !mutant::PROMISE_BROKEN.on() {
            self.cold.may_vote_from = self.cold.may_vote_from.max(bound);
        }
        self.leader = NodeId::NONE;
    }

    /// When the promise to the current leader would expire if this member left now.
    pub(crate) fn lease_promise_until<S: Sink>(&self, env: &mut Env<'_, S>) -> Moment {
        if !self.leader.is_some() || self.leader == self.cold.me || mutant::PROMISE_BROKEN.on() {
            return Moment(0);
        }
        env.sink.promised(self.leader)
    }
}

impl Config {
    /// The lease duration, from the send time of a pulse whose reply promises `promised`.
    fn lease_of(&self, promised: Duration) -> Duration {
        let left = 1_000u32.saturating_sub(u32::from(self.clock_drift_permille));
        promised.min(self.election_base) / 1_000 * left
    }
}
