//! Linearizable reads without a message of the group: pulses that are echoed after a read arrived confirm it.
//!
//! This uses the evidence of a lease (`lease.rs`), but no clock and no promise. The caller notes the commit index when a read arrives,
//! and then sends a pulse to each of the [`Supporters`]. One pulse serves all groups of a link. The read is confirmed if the group still
//! has supporters when a quorum of them has echoed that pulse or a later one. Otherwise it needs a round (`read_index.rs`).
//!
//! Suppose that a later leader was elected before the read arrived, and let M be the first. It has this leader's configuration, so its
//! voters and the quorum share a member V. V left this leader before it voted, and so before it echoed the pulse:
//!
//! - If V withdrew its support, lost its connection or restarted, the echo has another epoch.
//! - If this leader had stepped down, or had ordered a campaign, it has no supporters.
//! - V cannot have left for M or a later leader, because it voted before M was elected.
//!
//! A member that only hears of M keeps its epoch and counts, but such members are no quorum without V.

use crate::quorum::PeerSet;
use crate::{Group, Route};

/// The voters whose echoes can confirm a leader's reads.
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct Supporters<'a> {
    group: &'a Group,
    peers: PeerSet,
}

impl Group {
    /// The voters in contact, if they are a quorum and each is known to follow this leader. Otherwise reads need a round, which also
    /// brings that knowledge. A sole voter has none.
    ///
    /// `epoch` returns the [support epoch](crate::Support::epoch) in the **newest** pulse from a route, if its echoes can be used.
    #[doc(hidden)]
    #[inline]
    pub fn supporters(&self, epoch: impl Fn(Route) -> Option<u64>) -> Option<Supporters<'_>> {
        if !self.is_leader() || !self.may_rely_on_support() {
            return None;
        }
        let mut peers = PeerSet::EMPTY;
        for peer in (0..self.peers()).filter(|&peer| self.alive.contains(peer) && self.is_voter(peer)) {
            if !self.follows_under(peer, epoch(self.route(peer))?) {
                return None;
            }
            peers.insert(peer);
        }
        (!peers.is_empty() && self.is_quorum(peers)).then_some(Supporters { group: self, peers })
    }
}

impl Supporters<'_> {
    /// The routes to them.
    #[inline]
    pub fn routes(&self) -> impl Iterator<Item = Route> {
        self.positions().map(|peer| self.group.route(peer))
    }

    /// Whether those that have echoed a pulse are a quorum.
    #[inline]
    pub fn confirm(&self, has_echoed: impl Fn(Route) -> bool) -> bool {
        let mut echoed = PeerSet::EMPTY;
        self.positions()
            .filter(|&peer| has_echoed(self.group.route(peer)))
            .for_each(|peer| echoed.insert(peer));
        self.group.is_quorum(echoed)
    }

    /// The round that would confirm a read that arrives now. [`Group::read_index`] asks for it.
    #[inline]
    pub fn next_round(&self) -> u64 {
        self.group.cold.leader.reads.collecting
    }

    #[inline]
    fn positions(&self) -> impl Iterator<Item = usize> {
        (0..self.group.peers()).filter(|&peer| self.peers.contains(peer))
    }
}

impl std::fmt::Debug for Supporters<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_list().entries(self.routes()).finish()
    }
}
