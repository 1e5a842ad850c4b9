//! Which replica of a group lives on which node, and what follows from it.
//!
//! A configuration names replicas (`shard/src/membership.rs`). Every core tells the others which replica of each group it has, in the order of
//! its frames, and each message names both ends (`wire/replicas.rs`): whatever is meant for another replica is ignored. So
//!
//! - a node that was removed says nothing under its old number, and a leader that adds it again starts from nothing with it;
//! - a leader has no way to a member that is not there yet. It **invites** it: the node creates the replica, and tells of it once that is
//!   durable;
//! - who asks for votes and is behind, or asks a replica that is gone, is told the newest **committed** configuration. It takes the members as
//!   addresses and never as its configuration; but if that one buries its replica, it gives up at once (`retire.rs`).
//!
//! All of this begins with the level of the cluster from which on nobody needs to understand less ([`Core::set_level`]). Before, every
//! replica is its node's first, on disk and in frames.

use logdrive_shard::{
    HardState, LogEnd, LogIndex, Lost, Membership, Moment, NodeId, ReplicaNumber, Role, Route, Term,
    TermReport,
};
use logdrive_wal::Disk;

use super::lane::{Flags, route};
use super::links::Link;
use super::parked::{Own, Parked};
use super::record::Replica;
use super::step::Io;
use super::{Core, LinkId};
use crate::api::StateMachine;
use crate::mutant;
use crate::wire::replicas::word;
use crate::wire::{Address, ReplicaNews};

/// From this level of a cluster on its configurations number replicas.
pub const LEVEL_WITH_REPLICAS: u16 = 2;

impl<D: Disk> Io<D> {
    /// Who leads is to be told again.
    pub(super) fn note_leader(&mut self, slot: u32) {
        if self.lanes[slot as usize].flags.raise(Flags::LEADER_CHANGED) {
            self.queues.leader_changes.push(slot);
        }
    }

    /// Nodes without a replica of the group are told whether this one leads it, for their clients.
    pub(super) fn tell_leader(&mut self, slot: u32, leads: bool) {
        let number = self.replicas[slot as usize].number;
        self.links.iter_mut().for_each(|link| link.tell_leader(slot, number, leads));
    }

    /// The way to a peer's replica: none if it has no replica, or an older one than its node is to have.
    fn way(&self, at: usize, slot: u32) -> Route {
        let link = &self.links[at];
        match link.remote(slot).filter(|_| link.up && link.number(slot).is_some() && !link.is_over(slot)) {
            Some(remote) => route(LinkId(at as u16), remote),
            None => Route::NONE,
        }
    }

    /// The way to a node that the group has no place for, and whether it is in contact.
    pub(super) fn way_to_stranger(&self, slot: u32, node: NodeId) -> (Route, bool) {
        let at = self.links.iter().position(|link| link.node == node && link.up && link.shared.has(slot));
        at.map_or((Route::NONE, false), |at| (self.way(at, slot), self.links[at].contact))
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// The level of the cluster, which tells what all of its programs understand: to be told after opening, and whenever it rises. Without a word
    /// it is 1, that of the first release.
    pub fn set_level(&mut self, level: u16) {
        if level <= self.level {
            return;
        }
        self.level = level;
        if level < LEVEL_WITH_REPLICAS {
            return;
        }
        self.io.wal.keep_format_of_first_release(false);
        for slot in 0..self.groups.len() as u32 {
            let group = &self.groups[slot as usize];
            let is_blank = group.membership().is_empty() && group.last_index() == LogIndex(0);
            if is_blank && self.io.replicas[slot as usize] == Replica::FIRST {
                // Nobody has made this node a member; or somebody has, and it will be told.
                self.io.replicas[slot as usize].number = ReplicaNumber::NONE;
                self.announce(slot);
            }
            self.give_numbers(slot);
            self.maybe_retire(slot);
        }
    }

    /// The group's configurations have numbers from now on, if the cluster's programs understand them.
    pub(super) fn give_numbers(&mut self, slot: u32) {
        if self.level >= LEVEL_WITH_REPLICAS {
            self.step(slot, |group, env| group.enable_replica_numbers(env));
            self.end_step(slot);
        }
    }

    /// Notes whether all replicas of a group are first ones: then messages need no numbers.
    pub(super) fn note_numbers(&mut self, slot: u32) {
        let at = slot as usize;
        let is_plain = self.io.replicas[at].number == ReplicaNumber::FIRST
            && !self.groups[at].membership().has_later_replicas()
            && self.io.links.iter().all(|link| link.number(slot) == ReplicaNumber::FIRST);
        let flags = &mut self.io.lanes[at].flags;
        flags.lower(Flags::NUMBERED);
        if !is_plain {
            flags.raise(Flags::NUMBERED);
            self.io.queue_invitation(slot);
        }
    }

    // -- whom a message is for ----------------------------------------------------------------------------------------

    /// Whether a message is for the replica that lives here, and from one that may speak for the group.
    pub(super) fn is_for_replica(&mut self, at: usize, to: Address) -> bool {
        let (slot, link) = (to.slot, &self.io.links[at]);
        let mine = self.io.replicas[slot as usize].number;
        let expected = word(self.io.lanes[slot as usize].history, link.number(slot), mine);
        if mutant::BURIED_SPEAKS.on() || (mine.is_some() && to.history == expected && !link.is_over(slot)) {
            return true;
        }
        // It asks a replica that is gone, or is one itself.
        if !mine.is_some() || link.is_over(slot) {
            self.inform(at, slot, ReplicaNumber::NONE);
        }
        false
    }

    /// Tells a group the way to a peer.
    pub(super) fn tell_way(&mut self, at: usize, slot: u32) {
        let node = self.io.links[at].node;
        let named = self.groups[slot as usize].membership().number_of(node);
        self.io.links[at].set_named(slot, named);
        let way = self.io.way(at, slot);
        self.step(slot, |group, env| group.on_route(env, node, way));
        self.end_step(slot);
        self.look_for_leader(slot);
    }

    /// Who leads, as far as this node knows. Where it has no replica of the group, the leader tells it. Those that run an earlier program
    /// do not; then it is somebody who knows better: a voter of the configuration that ended the replica here, or else a node that has one.
    pub(super) fn who_leads(&self, slot: u32) -> NodeId {
        let leader = self.groups[slot as usize].leader();
        if self.is_hosted(slot) {
            return leader;
        }
        let links = || self.io.links.iter().filter(|link| link.up);
        if let Some(link) = links().find(|link| link.leads(slot)) {
            return link.node;
        }
        let tells = |link: &Link| self.level >= LEVEL_WITH_REPLICAS && link.tells_leaders();
        let silent = || links().filter(|link| !tells(link));
        let is_silent = |voter: &&NodeId| silent().any(|link| link.node == **voter);
        let ended = self.io.replicas[slot as usize].buried_by.as_ref();
        let voter = ended.and_then(|committed| committed.1.voters().iter().find(is_silent).copied());
        let hosts =
            |link: &&Link| link.remote(slot).is_some() && link.number(slot).is_some() && !link.is_over(slot);
        voter
            .or(Some(leader).filter(|leader| leader.is_some()))
            .or_else(|| silent().filter(hosts).map(|link| link.node).min())
            .unwrap_or(NodeId::NONE)
    }

    /// Whether a replica lives here that some configuration names, as far as is known.
    fn is_hosted(&self, slot: u32) -> bool {
        self.io.replicas[slot as usize].number.is_some()
            && !self.groups[slot as usize].membership().is_empty()
    }

    /// Somebody was connected or lost who may be the one that [`Core::who_leads`] names.
    pub(super) fn look_for_leader(&mut self, slot: u32) {
        if !self.is_hosted(slot) {
            self.io.note_leader(slot);
        }
    }

    // -- what cores tell each other -----------------------------------------------------------------------------------

    /// Which replica of a group others may know of.
    fn told_number(&self, slot: u32) -> ReplicaNumber {
        match self.io.lanes[slot as usize].flags.has(Flags::UNBORN) {
            true => ReplicaNumber::NONE,
            false => self.io.replicas[slot as usize].number,
        }
    }

    /// A connection began: the peer takes all replicas for first ones that it is not told of.
    pub(super) fn tell_replicas(&mut self, at: usize) {
        for n in 0..self.io.links[at].slots.len() {
            let slot = self.io.links[at].slots[n];
            let number = self.told_number(slot);
            if number != ReplicaNumber::FIRST {
                self.io.links[at].tell_replica(slot, number);
            }
            if self.io.lanes[slot as usize].flags.has(Flags::NUMBERED) {
                self.io.queue_invitation(slot);
            }
        }
    }

    /// Another replica of a group lives here, or none: everybody is told.
    pub(super) fn announce(&mut self, slot: u32) {
        self.note_numbers(slot);
        self.look_for_leader(slot);
        let number = self.told_number(slot);
        self.io.links.iter_mut().for_each(|link| link.tell_replica(slot, number));
    }

    pub(super) fn on_replica_news(&mut self, at: usize, news: &ReplicaNews<'_>) {
        let (ReplicaNews::Lives { slot, .. } | ReplicaNews::Members { slot, .. }) = *news;
        if !self.io.links[at].shared.has(slot) {
            self.io.counters.ignored += 1;
            return;
        }
        match *news {
            ReplicaNews::Lives { slot, number, leads } => {
                self.on_leader_told(at, slot, leads);
                self.on_replica(at, slot, number);
            }
            ReplicaNews::Members { slot, wanted, index, term, membership } => {
                match Membership::decode(membership) {
                    Ok(membership) => self.on_members_heard(at, slot, (wanted, term), (index, membership)),
                    Err(error) => {
                        self.io.counters.ignored += 1;
                        tracing::warn!(group = %self.ids[slot as usize], %error, "a configuration that a peer tells of cannot be read");
                    }
                }
            }
        }
    }

    /// The peer leads a group that has no replica here, or does not lead it any more. Each speaks for itself: words of different peers come in any
    /// order.
    fn on_leader_told(&mut self, at: usize, slot: u32, leads: bool) {
        if !self.io.links[at].set_leads(slot, leads) {
            return;
        }
        self.look_for_leader(slot);
    }

    /// Another replica lives at a peer: it knows nothing of what the one before it said.
    fn on_replica(&mut self, at: usize, slot: u32, number: ReplicaNumber) {
        if !self.io.links[at].set_number(slot, number) {
            return;
        }
        let (mine, leads) = (self.io.replicas[slot as usize].number, self.groups[slot as usize].is_leader());
        self.io.links[at].tell_leader(slot, mine, leads);
        self.note_numbers(slot);
        self.groups[slot as usize].on_number_heard(number);
        let (node, contact) = (self.io.links[at].node, self.io.links[at].contact);
        self.step(slot, |group, env| group.on_route(env, node, Route::NONE));
        self.end_step(slot);
        self.tell_way(at, slot);
        // Also with a node that has no replica: whoever has to ask it for one needs a deadline to do so.
        self.step(slot, |group, env| group.on_contact(env, node, contact));
        self.end_step(slot);
    }

    // -- who is behind ------------------------------------------------------------------------------------------------

    /// A candidate whose log ends before the newest committed configuration, or which that has buried, is told of it.
    pub(super) fn inform_if_behind(&mut self, at: usize, slot: u32, last: LogIndex) {
        let link = &self.io.links[at];
        let (index, membership) = self.groups[slot as usize].committed_membership();
        if last < index || membership.retires(link.node, link.number(slot)) {
            self.inform(at, slot, ReplicaNumber::NONE);
        }
    }

    /// Tells a peer who the members are, as far as that is known to be committed. With `wanted`, it is to be that replica.
    fn inform(&mut self, at: usize, slot: u32, wanted: ReplicaNumber) {
        let buried_by = self.io.replicas[slot as usize].buried_by.as_deref();
        let known = self.groups[slot as usize].committed_membership();
        let (index, membership) = buried_by.map_or(known, |(index, membership)| (*index, membership));
        // A member in doubt must ask even if it knows no configuration. One without numbers and index buries nobody, and is older than any.
        let asks = membership.is_empty()
            && self.groups[slot as usize].lost().state
            && self.io.replicas[slot as usize].number.is_some();
        let stand_in = if asks { Membership::founding(&[self.io.me]).ok() } else { None };
        let membership = stand_in.as_ref().unwrap_or(membership);
        if self.level < LEVEL_WITH_REPLICAS || membership.is_empty() {
            return;
        }
        let link = &mut self.io.links[at];
        let is_new = if wanted.is_some() { link.takes_news() } else { link.informs(slot) };
        let Some(remote) = link.remote(slot).filter(|_| is_new) else { return };
        let state = self.groups[slot as usize].hard_state();
        let answers = !self.io.replicas[slot as usize].number.is_some() && !state.lost.state;
        let term = if answers { state.term } else { Term(0) };
        let membership = &membership.encode();
        link.builder.replica_news(&ReplicaNews::Members { slot: remote, wanted, index, term, membership });
    }

    /// A peer tells who the members are.
    fn on_members_heard(
        &mut self,
        at: usize,
        slot: u32,
        (wanted, term): (ReplicaNumber, Term),
        committed: (LogIndex, Membership),
    ) {
        let me = self.io.me;
        let buried_by = &self.io.replicas[slot as usize].buried_by;
        if buried_by.as_ref().is_some_and(|newer| committed.0 < newer.0) {
            // The sender takes this node for a member still.
            self.inform(at, slot, ReplicaNumber::NONE);
        }
        if term > Term(0) && !self.io.links[at].number(slot).is_some() {
            self.on_word_of_the_gone(at, slot, term, &committed.1);
        }
        if committed.1.retires(me, self.io.replicas[slot as usize].number) {
            self.condemn(slot, committed);
        } else if committed.0 > self.groups[slot as usize].membership_index() {
            for node in committed.1.members().filter(|&node| node != me) {
                self.step(slot, |group, env| group.on_member_heard(env, node));
                self.end_step(slot);
            }
        }
        let replica = &self.io.replicas[slot as usize];
        if wanted.is_some() && !replica.number.is_some() && wanted >= replica.lowest {
            self.create_replica(slot, wanted);
        }
    }

    /// What a node says of the term of a replica that lived there: to a member in doubt it counts as its word.
    fn on_word_of_the_gone(&mut self, at: usize, slot: u32, term: Term, membership: &Membership) {
        let node = self.io.links[at].node;
        let voters = membership.members().filter(|&node| membership.is_voter(node)).collect();
        let report = TermReport { term, voters };
        if self.groups[slot as usize].lost().state {
            self.step(slot, |group, env| {
                group.on_member_heard(env, node);
                group.on_term_report(env, node, &report);
            });
            self.end_step(slot);
        }
    }

    /// Members in doubt ask those whose replicas are gone: they tell whom they take for members, and hear who knows better.
    fn ask_the_gone(&mut self) {
        for (slot, node) in std::mem::take(&mut self.io.queues.gone) {
            for at in 0..self.io.links.len() {
                let link = &self.io.links[at];
                if link.node == node && link.up && !link.number(slot).is_some() {
                    self.inform(at, slot, ReplicaNumber::NONE);
                }
            }
        }
    }

    // -- members that are not there yet -------------------------------------------------------------------------------

    pub(super) fn next_invitation(&self) -> Moment {
        self.io.queues.inviting.front().map_or(Moment::NEVER, |first| first.0)
    }

    /// Leaders ask nodes to be the members that their configurations name, until they are. So do candidates: they may need the vote of one that
    /// was not there yet when its configuration was committed.
    pub(super) fn invite_when_due(&mut self) {
        if !self.io.queues.gone.is_empty() {
            self.ask_the_gone();
        }
        for _ in 0..self.io.queues.inviting.len() {
            let Some(&(_, slot)) = self.io.queues.inviting.front().filter(|first| first.0 <= self.io.now)
            else {
                return;
            };
            self.io.queues.inviting.pop_front();
            self.io.queues.is_inviting.remove(&slot);
            if self.groups[slot as usize].role() != Role::Follower && self.invite(slot) {
                self.io.queues.is_inviting.insert(slot);
                self.io.queues.inviting.push_back((self.io.now.after(self.config.election_base), slot));
            }
        }
    }

    /// A configuration is committed: its leader invites the learners that it adds.
    pub(super) fn invite_learners(&mut self, slot: u32) {
        let group = &self.groups[slot as usize];
        if group.is_leader() && !group.membership().learners().is_empty() {
            self.invite(slot);
        }
    }

    /// Asks connected nodes for the replicas that the configuration names, and tells those of replicas that are over. Whether it has to be looked at
    /// again.
    fn invite(&mut self, slot: u32) -> bool {
        let group = &self.groups[slot as usize];
        let mut is_open = group.committed_membership().0 < group.membership_index();
        for at in 0..self.io.links.len() {
            let (link, group) = (&self.io.links[at], &self.groups[slot as usize]);
            if !link.up || !link.shared.has(slot) {
                continue;
            }
            let (lives, named) = (link.number(slot), group.membership().number_of(link.node));
            // A change that is cut off gives its numbers out again, and a node never goes back to a lower one. So a learner is created only
            // once its addition is committed. A voter cannot wait for that: the commit may need it.
            let is_due = group.committed_membership().1.number_of(link.node) == named
                || group.membership().is_voter(link.node);
            let wanted = if lives < named && is_due { named } else { ReplicaNumber::NONE };
            if named.is_some() && lives > named && group.is_leader() {
                tracing::warn!(
                    group = %self.ids[slot as usize],
                    node = %link.node,
                    "the node has a newer replica than the configuration names, so it does not count; if this lasts, remove it from the \
                     group and add it again"
                );
            }
            if wanted.is_some() || group.committed_membership().1.retires(link.node, lives) {
                is_open = true;
                self.inform(at, slot, wanted);
            }
        }
        is_open
    }

    /// This node is a member from now on: under this number, and from nothing.
    fn create_replica(&mut self, slot: u32, number: ReplicaNumber) {
        let at = slot as usize;
        if number == ReplicaNumber::FIRST {
            // Named by a configuration from before there were numbers. Whatever this node still knows of having been a member holds.
            self.io.replicas[at] = Replica::FIRST;
            return self.announce(slot);
        }
        let state = self.groups[at].hard_state();
        // If it is not known what this node was, it may have been this replica, and may have acknowledged any of its entries.
        let unknown = Some(LogEnd { term: state.term, index: LogIndex(u64::MAX) });
        let lost = match state.lost.state {
            true => Lost { log: state.lost.log.max(unknown), state: true },
            false => Lost::NOTHING,
        };
        let state = HardState { commit: LogIndex(0), lost, ..state };
        let replica = Replica { number, lowest: number, buried_by: None };
        if self.begin_anew(slot, state, replica) {
            self.io.lanes[at].flags.raise(Flags::UNBORN);
            self.io.waiting.park(Parked::own(slot, Own::Birth));
            self.io.waiting.seal(self.io.wal.last_ticket());
            tracing::debug!(group = %self.ids[at], number = number.0, "this node is to be a member of the group");
        }
    }

    /// The replica that was created is durable.
    pub(super) fn on_birth(&mut self, slot: u32) {
        self.io.lanes[slot as usize].flags.lower(Flags::UNBORN);
        self.announce(slot);
    }
}

impl<D: Disk> Io<D> {
    /// Somebody may be missing: looked at with the next turn, if this member leads or campaigns by then.
    pub(super) fn queue_invitation(&mut self, slot: u32) {
        if self.queues.is_inviting.insert(slot) {
            self.queues.inviting.push_front((self.now, slot));
        }
    }
}
