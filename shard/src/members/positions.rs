//! Peer positions, which index all per-peer sets and arrays.
//!
//! Members come first. Then come **departing** peers: removed members that the leader still has to notify.
//! Last come **guests**: nodes that have a route but, as far as this node knows, are not members. A lagging
//! node may see the leader or a candidate as a guest, and must still process its messages.

use crate::joint::JointConfig;
use crate::progress::Progress;
use crate::quorum::{PEERS_MAX, PeerSet, SELF};
use crate::role::RoleState;
use crate::spill::INLINE_PEERS;
use crate::state::position_map::PositionMap;
use crate::types::NUMBER_MAX;
use crate::{Env, Group, LogIndex, NodeId, ReplicaNumber, Route, Sink, Term, mutant};

impl Group {
    /// Reports that `node` belongs to a configuration that this member has not seen. The member then listens
    /// to it and includes it in vote requests.
    pub fn on_member_heard<S: Sink>(&mut self, env: &mut Env<'_, S>, node: NodeId) {
        if self.peer(node).is_none() {
            self.place_sender(env, node, self.term);
        }
    }

    /// The number of positions used by peers and guests.
    pub(crate) fn known_nodes(&self) -> usize {
        self.peers() + usize::from(self.cold.guests)
    }

    /// Gives a non-member a guest position, if there is room.
    pub(crate) fn add_guest(&mut self, node: NodeId) -> Option<usize> {
        let (first, guests) = (self.peers(), usize::from(self.cold.guests));
        if !node.is_some() || node == self.cold.me {
            return None;
        }
        if first + guests < PEERS_MAX {
            self.cold.guests += 1;
            self.set_id(first + guests, node);
            return Some(first + guests);
        }
        // Reuse the position of a disconnected guest, but never the current leader's.
        let is_gone = |&guest: &usize| {
            !self.has_route(guest) && !self.alive.contains(guest) && self.id(guest) != self.leader
        };
        let guest = (first..first + guests).find(is_gone)?;
        self.set_id(guest, node);
        Some(guest)
    }

    /// The position of a leader or candidate, whose message must not be dropped. If all positions are taken,
    /// it displaces another guest.
    #[inline]
    pub(crate) fn sender_position<S: Sink>(
        &mut self,
        env: &mut Env<'_, S>,
        from: NodeId,
        term: Term,
    ) -> Option<usize> {
        match self.peer(from) {
            Some(peer) if term.0 <= NUMBER_MAX => Some(peer),
            _ => self.place_sender(env, from, term),
        }
    }

    #[cold]
    fn place_sender<S: Sink>(&mut self, env: &mut Env<'_, S>, from: NodeId, term: Term) -> Option<usize> {
        let (route, alive) = env.sink.way_to(from);
        if route == Route::NONE || term.0 > NUMBER_MAX || term < self.term {
            self.refuse_message();
            return None;
        }
        let (first, guests) = (self.peers(), usize::from(self.cold.guests));
        let place = self.add_guest(from).or_else(|| {
            let is_free = |&guest: &usize| ![self.leader, self.cold.vote].contains(&self.id(guest));
            // Displace the last guest. Earlier ones have sent messages themselves or have been known for
            // longer.
            let guest = (first..first + guests).rfind(is_free).filter(|_| !mutant::SENDER_UNPLACED.on())?;
            self.set_id(guest, from);
            Some(guest)
        });
        let Some(peer) = place else {
            self.refuse_message();
            return None;
        };
        self.set_route(peer, route);
        self.alive.remove(peer);
        if alive {
            self.alive.insert(peer);
        }
        Some(peer)
    }

    /// Assigns positions from the current configuration. **All state indexed by position must be remapped
    /// here.**
    pub(crate) fn assign_positions(&mut self) {
        let old: Vec<NodeId> = (0..self.known_nodes()).map(|at| self.id(at)).collect();
        let old_numbers = self.cold.members.numbers;
        let (me, leader) = (self.cold.me, self.leader);
        let membership = self.membership();
        let members: Vec<NodeId> = membership.members().filter(|&node| node != me).collect();
        let is_member = |node: &NodeId| members.contains(node);
        let departing: Vec<NodeId> =
            self.cold.members.departing.iter().map(|at| old[at]).filter(|node| !is_member(node)).collect();
        let is_here = |at: usize| self.has_route(at) || self.alive.contains(at);
        let mut guests: Vec<NodeId> = (0..old.len())
            .filter(|&at| is_here(at) || old[at] == leader)
            .map(|at| old[at])
            .filter(|node| !is_member(node) && !departing.contains(node))
            .collect();
        // The current leader always keeps a position.
        guests.sort_by_key(|&node| node != leader);
        let new: Vec<NodeId> =
            members.iter().chain(&departing).chain(&guests).copied().take(PEERS_MAX).collect();
        let peers = (members.len() + departing.len()).min(PEERS_MAX);

        let set_of = |nodes: &[NodeId]| {
            let mut set = PeerSet::EMPTY;
            for node in nodes {
                let at = if *node == me { Some(SELF) } else { new.iter().position(|other| other == node) };
                set.insert(at.expect("every member has a position"));
            }
            set
        };
        let voters =
            JointConfig { incoming: set_of(membership.voters()), outgoing: set_of(membership.outgoing()) };
        let mut departing = PeerSet::EMPTY;
        (members.len()..peers).for_each(|at| departing.insert(at));
        let mut numbers = [ReplicaNumber::NONE; PEERS_MAX];
        let mut from: Vec<Option<usize>> = Vec::with_capacity(new.len());
        for (node, number) in new.iter().zip(&mut numbers) {
            let before = old.iter().position(|other| other == node);
            let known = before.map_or(ReplicaNumber::NONE, |at| old_numbers[at]);
            *number = membership.number_of(*node);
            if !number.is_some() && from.len() < peers {
                *number = known;
            }
            // A new replica on the same node inherits nothing from the old one. The caller reports its route
            // later.
            let is_other = known.is_some() && number.is_some() && known != *number;
            from.push(before.filter(|_| !is_other || mutant::NUMBERS_IGNORED.on()));
        }
        self.move_peers(&new, &PositionMap { from }, self.peers());
        self.peer_count = peers as u8;
        self.cold.guests = (new.len() - peers) as u8;
        let state = &mut self.cold.members;
        (state.voters, state.departing) = (voters, departing);
        state.numbers = numbers;
        self.update_slow_path();
    }

    /// Remaps all state indexed by position. Only the first `old_peers` old positions had valid progress.
    fn move_peers(&mut self, new: &[NodeId], moves: &PositionMap, old_peers: usize) {
        let routes: Vec<Route> =
            moves.from.iter().map(|from| from.map_or(Route::NONE, |old| self.route(old))).collect();
        for at in 0..PEERS_MAX {
            self.set_id(at, new.get(at).copied().unwrap_or(NodeId::NONE));
            self.set_route(at, routes.get(at).copied().unwrap_or(Route::NONE));
        }
        self.alive = moves.set(self.alive);
        self.commit_sent = moves.set(self.commit_sent);
        match &mut self.role {
            RoleState::Follower(_) => {}
            RoleState::PreCandidate(pre) => pre.granted = moves.set(pre.granted),
            RoleState::Candidate(candidate) => candidate.granted = moves.set(candidate.granted),
            RoleState::Leader(leader) => {
                let cold = &mut self.cold.leader;
                let mut old = Vec::with_capacity(old_peers);
                for at in 0..old_peers {
                    let (progress, ring) = leader.progress(cold, at);
                    old.push((*progress, std::mem::take(ring)));
                }
                let probe = Progress::probe(self.tail.last.max(LogIndex(1)));
                cold.reset_peers(new.len(), probe);
                for at in 0..new.len().max(INLINE_PEERS) {
                    let known = moves.from.get(at).copied().flatten().filter(|&from| from < old_peers);
                    let fresh = (probe, Default::default());
                    let (progress, ring) = leader.progress(cold, at);
                    (*progress, *ring) = known.map_or(fresh, |from| old[from].clone());
                }
            }
        }
        self.cold.leader.lease.if_used(|lease| lease.forget());
        self.cold.leader.reads.move_peers(moves);
        self.move_transfer(|peer| moves.position(peer));
    }

    fn set_id(&mut self, peer: usize, node: NodeId) {
        match peer.checked_sub(INLINE_PEERS) {
            None => self.ids[peer] = node,
            Some(spilled) => self.cold.more_ids.set(spilled, node, NodeId::NONE),
        }
    }
}
