//! Tracking which replica of a group is on which node.
//!
//! A configuration names replicas (`shard/src/membership.rs`). Every core announces its replica of each group, in order with its other messages.
//! Each message names both ends (`wire/replicas.rs`), and a message for another replica is ignored. As a result:
//!
//! - A removed node sends nothing under its old number, and a leader that adds it again starts from scratch with it.
//! - A leader has no route to a member whose replica does not exist yet. It **invites** the node, which creates the replica and announces it
//!   once it is durable.
//! - A node that asks for votes while it is behind, or that addresses a removed replica, is sent the newest **committed** configuration. It uses
//!   the members as addresses, never as its own configuration. If that configuration removes its replica, it retires at once (`retire.rs`).
//!
//! All of this starts at the cluster level at which every node understands it ([`Core::set_level`]). Below that level every replica is its
//! node's first, on disk and in frames.

use logdrive_shard::{
    HardState, LogEnd, LogIndex, Lost, Membership, NodeId, ReplicaNumber, Role, Route, Term, TermReport,
};
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::base::replica::{LEVEL_WITH_REPLICAS, LocalReplica};
use crate::core::base::slot::SlotFlags;
use crate::core::log::awaiting_durable::LocalNotice;
use crate::core::peers::link::Link;
use crate::core::state::Core;
use crate::mutant;
use crate::wire::groups::GroupMessage;
use crate::wire::replicas::word;
use crate::wire::{Address, ReplicaNews};

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Sets the cluster level, which says what all nodes support. Call it after opening, and whenever the level rises. The default
    /// is 1, the level of the first release.
    #[inline(never)]
    pub fn set_level(&mut self, level: u16) {
        if level <= self.level {
            return;
        }
        self.level = level;
        self.disk.iter().for_each(|disk| disk.set_level(level));
        if level < LEVEL_WITH_REPLICAS {
            return;
        }
        self.parts.log.allow_new_format();
        for slot in 0..self.raft.len() as u32 {
            let group = &self.raft[slot as usize];
            let is_blank = group.membership().is_empty() && group.last_index() == LogIndex(0);
            if is_blank
                && !self.parts.groups.table().is_dynamic(slot)
                && *self.parts.groups.replica(slot) == LocalReplica::FIRST
            {
                // This node is not a member. If it has been added, it will be invited.
                self.parts.groups.set_replica(slot, LocalReplica::NONE);
                self.announce(slot);
            }
            self.enable_replica_numbers(slot);
            self.maybe_retire(slot);
        }
    }

    /// Makes the group number its replicas, if all nodes support that.
    pub(in crate::core) fn enable_replica_numbers(&mut self, slot: u32) {
        if self.level >= LEVEL_WITH_REPLICAS {
            self.step(slot, |group, env| group.enable_replica_numbers(env));
            self.end_step(slot);
        }
    }

    /// Notes whether a group's messages need replica numbers. They do not while all replicas are first ones.
    pub(in crate::core) fn note_numbers(&mut self, slot: u32) {
        let at = slot as usize;
        let is_plain = self.parts.groups.replica(slot).number == ReplicaNumber::FIRST
            && !self.raft[at].membership().has_later_replicas()
            && !self.awaits_log_restart(slot)
            && self.parts.peers.iter().all(|link| link.number(slot) == ReplicaNumber::FIRST);
        let flags = &mut self.parts.groups[slot].flags;
        flags.clear(SlotFlags::NUMBERED);
        if !is_plain {
            flags.set(SlotFlags::NUMBERED);
            self.parts.invitations.queue(self.parts.now, slot);
        }
    }

    // -- addressing ---------------------------------------------------------------------------------------------------

    /// Whether a message is for this node's replica, and from a replica that is not superseded.
    pub(super) fn is_for_replica(&mut self, at: usize, to: Address) -> bool {
        let (slot, link) = (to.slot, &self.parts.peers[at]);
        if self.awaits_log_restart(slot) {
            return false;
        }
        let mine = self.parts.groups.replica(slot).number;
        let expected = word(self.parts.groups[slot].creation_id, link.number(slot), mine);
        if mutant::BURIED_SPEAKS.on()
            || (mine.is_some() && to.history == expected && !link.is_superseded(slot))
        {
            return true;
        }
        // The sender addresses a retired replica, or is superseded itself.
        if !mine.is_some() || link.is_superseded(slot) {
            self.send_members(at, slot, ReplicaNumber::NONE);
        }
        false
    }

    /// Gives a group the route to a peer.
    pub(super) fn update_route(&mut self, at: usize, slot: u32) {
        let node = self.parts.peers[at].node();
        let named = self.raft[slot as usize].membership().number_of(node);
        self.parts.peers[at].set_named(slot, named);
        let via = self.parts.peers.route_to(at, slot);
        self.step(slot, |group, env| group.on_route(env, node, via));
        self.end_step(slot);
        self.recheck_leader(slot);
    }

    /// The leader, as far as this node knows. If it has no replica, the leader announces itself. Older versions do not, and then
    /// this returns a node that should know better: a voter of the configuration that retired the local replica, or else any node
    /// with a replica.
    pub(in crate::core) fn known_leader(&self, slot: u32) -> NodeId {
        let leader = self.raft[slot as usize].leader();
        if self.is_hosted(slot) {
            return leader;
        }
        let links = || self.parts.peers.iter().filter(|link| link.is_up());
        if let Some(link) = links().find(|link| link.leads(slot)) {
            return link.node();
        }
        let tells = |link: &Link| self.level >= LEVEL_WITH_REPLICAS && link.announces_leaders();
        let silent = || links().filter(|link| !tells(link));
        let is_silent = |voter: &&NodeId| silent().any(|link| link.node() == **voter);
        let ended = self.parts.groups.replica(slot).retired_by.as_ref();
        let voter = ended.and_then(|committed| committed.1.voters().iter().find(is_silent).copied());
        let hosts = |link: &&Link| {
            link.remote(slot).is_some() && link.number(slot).is_some() && !link.is_superseded(slot)
        };
        voter
            .or(Some(leader).filter(|leader| leader.is_some()))
            .or_else(|| silent().filter(hosts).map(|link| link.node()).min())
            .unwrap_or(NodeId::NONE)
    }

    /// Whether this node has a replica that knows a configuration.
    pub(super) fn is_hosted(&self, slot: u32) -> bool {
        self.parts.groups.replica(slot).number.is_some() && !self.raft[slot as usize].membership().is_empty()
    }

    /// Reports the leader again after a change that may affect [`Core::known_leader`].
    pub(super) fn recheck_leader(&mut self, slot: u32) {
        if !self.is_hosted(slot) {
            self.parts.groups.queue_leader_change(slot);
        }
    }

    // -- announcements ------------------------------------------------------------------------------------------------

    /// The replica number that may be announced to peers.
    pub(in crate::core) fn announced_number(&self, slot: u32) -> ReplicaNumber {
        match self.parts.groups[slot].flags.has(SlotFlags::CREATING) {
            true => ReplicaNumber::NONE,
            false => self.parts.groups.replica(slot).number,
        }
    }

    /// Announces this node's replicas on a new connection. The peer assumes first replicas unless it hears otherwise.
    pub(super) fn announce_replicas(&mut self, at: usize) {
        for n in 0..self.parts.peers[at].slots().len() {
            let slot = self.parts.peers[at].slots()[n];
            let number = self.announced_number(slot);
            if number != ReplicaNumber::FIRST {
                self.parts.peers[at].announce_replica(slot, number);
            }
            if self.parts.groups[slot].flags.has(SlotFlags::NUMBERED) {
                self.parts.invitations.queue(self.parts.now, slot);
            }
        }
    }

    /// Tells all peers that this node's replica of a group has changed or is gone.
    pub(super) fn announce(&mut self, slot: u32) {
        self.note_numbers(slot);
        self.recheck_leader(slot);
        if self.parts.groups.table().is_dynamic(slot) {
            return self.announce_dynamic(slot);
        }
        let number = self.announced_number(slot);
        self.parts.peers.announce_replica(slot, number);
    }

    pub(super) fn on_replica_news(&mut self, at: usize, news: &ReplicaNews<'_>) {
        match *news {
            ReplicaNews::Idle(is_idle) => self.on_peer_idle(at, is_idle),
            // It is read with its pulse.
            ReplicaNews::Clock(_) => {}
            ReplicaNews::Group(message) => self.on_group_message(at, message),
            ReplicaNews::Lives { slot, .. } | ReplicaNews::Members { slot, .. }
                if !self.parts.peers[at].shares(slot) || self.parts.groups.table().is_dynamic(slot) =>
            {
                self.parts.counters.ignored += 1;
            }
            ReplicaNews::Lives { slot, number, leads } => {
                self.on_leader_announced(at, slot, leads);
                if self.parts.peers[at].set_number(slot, number) {
                    self.on_peer_replica_changed(at, slot, number);
                }
            }
            ReplicaNews::Members { slot, wanted, index, term, membership } => {
                match Membership::decode(membership) {
                    Ok(membership) => self.on_members_heard(at, slot, (wanted, term), (index, membership)),
                    Err(error) => {
                        self.parts.counters.ignored += 1;
                        tracing::warn!(group = %self.parts.groups.id(slot), %error, "a peer sent an invalid configuration");
                    }
                }
            }
        }
    }

    /// A peer announced whether it leads a group that has no replica here. This is kept per link, because announcements from
    /// different peers arrive in any order.
    fn on_leader_announced(&mut self, at: usize, slot: u32, leads: bool) {
        if !self.parts.peers[at].set_leads(slot, leads) {
            return;
        }
        self.recheck_leader(slot);
    }

    /// A peer announced its replica. A new replica knows nothing of what its predecessor acknowledged.
    pub(in crate::core) fn on_peer_replica_changed(&mut self, at: usize, slot: u32, number: ReplicaNumber) {
        let (mine, leads) = (self.parts.groups.replica(slot).number, self.raft[slot as usize].is_leader());
        self.parts.peers[at].announce_leader(slot, mine, leads);
        self.note_numbers(slot);
        self.raft[slot as usize].on_number_heard(number);
        let (node, contact) = (self.parts.peers[at].node(), self.parts.peers[at].in_contact());
        self.step(slot, |group, env| group.on_route(env, node, Route::NONE));
        self.end_step(slot);
        self.update_route(at, slot);
        // Do this even if the node has no replica: a member that must invite it needs a deadline.
        self.step(slot, |group, env| group.on_contact(env, node, contact));
        self.end_step(slot);
    }

    // -- peers with an outdated configuration -------------------------------------------------------------------------

    /// Sends the newest committed configuration to a candidate whose log ends before it, or whose replica it retires.
    pub(super) fn send_members_if_behind(&mut self, at: usize, slot: u32, last: LogIndex) {
        let link = &self.parts.peers[at];
        let (index, membership) = self.raft[slot as usize].committed_membership();
        if last < index || membership.retires(link.node(), link.number(slot)) {
            self.send_members(at, slot, ReplicaNumber::NONE);
        }
    }

    /// Sends a peer the newest committed configuration. If `wanted` is a number, the peer is invited to create that replica.
    pub(in crate::core) fn send_members(&mut self, at: usize, slot: u32, wanted: ReplicaNumber) {
        let retired_by = self.parts.groups.replica(slot).retired_by.as_deref();
        let known = self.raft[slot as usize].committed_membership();
        let (index, membership) = retired_by.map_or(known, |(index, membership)| (*index, membership));
        // A node without a replica answers only a configuration that is older than its tombstone. So a member in doubt asks with a
        // stand-in, which has no numbers or index and retires nobody.
        let asks = (membership.is_empty() || !self.parts.peers[at].number(slot).is_some())
            && self.raft[slot as usize].lost().state
            && self.parts.groups.replica(slot).number.is_some();
        let stand_in = if asks { Membership::founding(&[self.parts.me]).ok() } else { None };
        let (index, membership) =
            stand_in.as_ref().map_or((index, membership), |stand_in| (LogIndex(0), stand_in));
        if self.level < LEVEL_WITH_REPLICAS || membership.is_empty() {
            return;
        }
        let link = &mut self.parts.peers[at];
        let is_new = if wanted.is_some() { link.takes_news() } else { link.should_send_members(slot) };
        let Some(remote) = link.remote(slot).filter(|_| is_new) else { return };
        let state = self.raft[slot as usize].hard_state();
        let answers = !self.parts.groups.replica(slot).number.is_some() && !state.lost.state;
        // Term 0 means no answer. A replica that was removed before its first term reports 1, as any upper bound will do.
        let term = if answers { state.term.max(Term(1)) } else { Term(0) };
        if self.parts.groups.table().is_dynamic(slot) {
            let message = GroupMessage::Members { wanted, index, term, membership: membership.clone() };
            return link.send_group_message(self.parts.groups.id(slot), &message);
        }
        let membership = &membership.encode();
        link.frame().replica_news(&ReplicaNews::Members { slot: remote, wanted, index, term, membership });
    }

    /// Handles a committed configuration that a peer sent.
    pub(in crate::core) fn on_members_heard(
        &mut self,
        at: usize,
        slot: u32,
        (wanted, term): (ReplicaNumber, Term),
        committed: (LogIndex, Membership),
    ) {
        if self.is_outdated_removal(slot, &committed) {
            return;
        }
        let me = self.parts.me;
        let retired_by = &self.parts.groups.replica(slot).retired_by;
        if retired_by.as_ref().is_some_and(|newer| committed.0 < newer.0) {
            // The sender still considers this node a member.
            self.send_members(at, slot, ReplicaNumber::NONE);
        }
        if term > Term(0) && !self.parts.peers[at].number(slot).is_some() {
            self.on_removed_node_term(at, slot, term, &committed.1);
        }
        if committed.1.retires(me, self.parts.groups.replica(slot).number) {
            self.on_removal_reported(slot, committed);
        } else if committed.0 > self.raft[slot as usize].membership_index() {
            for node in committed.1.members().filter(|&node| node != me) {
                self.share_with(slot, node);
                self.step(slot, |group, env| group.on_member_heard(env, node));
                self.end_step(slot);
            }
        }
        let replica = self.parts.groups.replica(slot);
        if wanted.is_some() && !replica.number.is_some() && wanted >= replica.lowest {
            self.create_replica(slot, wanted);
        }
    }

    /// Passes the last term of a retired replica to a member in doubt, as if that replica had reported it.
    fn on_removed_node_term(&mut self, at: usize, slot: u32, term: Term, membership: &Membership) {
        let node = self.parts.peers[at].node();
        let voters = membership.members().filter(|&node| membership.is_voter(node)).collect();
        let report = TermReport { term, voters };
        if self.raft[slot as usize].lost().state {
            self.step(slot, |group, env| {
                group.on_member_heard(env, node);
                group.on_term_report(env, node, &report);
            });
            self.end_step(slot);
        }
    }

    /// Lets members in doubt query the nodes whose replicas are retired.
    fn query_removed_nodes(&mut self) {
        for (slot, node) in self.parts.invitations.take_term_queries() {
            self.share_with(slot, node);
            for at in 0..self.parts.peers.len() {
                let link = &self.parts.peers[at];
                if link.node() == node && link.is_up() && !link.number(slot).is_some() {
                    self.send_members(at, slot, ReplicaNumber::NONE);
                }
            }
        }
    }

    /// Leaders keep inviting the nodes that their configuration names until those replicas exist. So do candidates: they may need
    /// the vote of a replica that did not exist yet when its configuration was committed.
    pub(in crate::core) fn invite_when_due(&mut self) {
        self.query_removed_nodes();
        for _ in 0..self.parts.invitations.len() {
            let Some(slot) = self.parts.invitations.pop_due(self.parts.now) else { return };
            if self.raft[slot as usize].role() != Role::Follower && self.invite(slot) {
                self.parts.invitations.retry_at(self.parts.now.after(self.config.election_base), slot);
            }
        }
    }

    /// A configuration is committed: its leader invites the learners that it adds.
    pub(in crate::core) fn invite_learners(&mut self, slot: u32) {
        let group = &self.raft[slot as usize];
        if group.is_leader() && !group.membership().learners().is_empty() {
            self.invite(slot);
        }
    }

    /// Invites connected nodes to create the replicas that the configuration names, and notifies those with retired replicas.
    /// Returns whether the group must be checked again.
    fn invite(&mut self, slot: u32) -> bool {
        let group = &self.raft[slot as usize];
        let mut is_open = group.committed_membership().0 < group.membership_index();
        for at in 0..self.parts.peers.len() {
            let (link, group) = (&self.parts.peers[at], &self.raft[slot as usize]);
            if !link.is_up() || !link.shares(slot) {
                continue;
            }
            let (hosted, named) = (link.number(slot), group.membership().number_of(link.node()));
            // The numbers of a truncated change are issued again, and a node never goes back to a lower one. So a learner is created
            // only once its addition is committed. A voter cannot wait for that: the commit may need it.
            let is_due = group.committed_membership().1.number_of(link.node()) == named
                || group.membership().is_voter(link.node());
            let wanted = if hosted < named && is_due { named } else { ReplicaNumber::NONE };
            if named.is_some() && hosted > named && group.is_leader() {
                tracing::warn!(
                    group = %self.parts.groups.id(slot),
                    node = %link.node(),
                    "the node has a newer replica than the configuration names, so it does not count; if this lasts, remove it from the \
                     group and add it again"
                );
            }
            if wanted.is_some() || group.committed_membership().1.retires(link.node(), hosted) {
                is_open = true;
                self.send_members(at, slot, wanted);
            }
        }
        is_open
    }

    /// Creates an empty replica with this number.
    fn create_replica(&mut self, slot: u32, number: ReplicaNumber) {
        let at = slot as usize;
        if number == ReplicaNumber::FIRST && !self.parts.groups.table().is_dynamic(slot) {
            // The configuration predates replica numbers. Whatever this node remembers from an earlier membership stays valid.
            self.parts.groups.set_replica(slot, LocalReplica::FIRST);
            return self.announce(slot);
        }
        let state = self.raft[at].hard_state();
        // A node that lost its hard state may have been this replica before, and may have acknowledged any of its entries.
        let unknown = Some(LogEnd { term: state.term, index: LogIndex(u64::MAX) });
        let lost = match state.lost.state {
            true => Lost { log: state.lost.log.max(unknown), state: true },
            false => Lost::NOTHING,
        };
        let state = HardState { commit: LogIndex(0), lost, ..state };
        let replica = LocalReplica { number, lowest: number, retired_by: None };
        if self.reset_group(slot, state, replica) {
            self.parts.groups[slot].flags.set(SlotFlags::CREATING);
            self.parts.log.notify_when_durable(slot, LocalNotice::ReplicaCreated);
            tracing::debug!(group = %self.parts.groups.id(slot), number = number.0, "creating a replica of the group on this node");
        }
    }

    /// The replica that was created is durable.
    pub(super) fn on_replica_durable(&mut self, slot: u32) {
        self.parts.groups[slot].flags.clear(SlotFlags::CREATING);
        self.announce(slot);
    }
}
