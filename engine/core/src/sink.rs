//! The sink of a step. It passes each output of a Raft group to the part that handles it.
//!
//! A message that vouches for a write is deferred until that write is durable. Every other message goes straight into its link's frame.

use logdrive_shard::{
    Append, AppendReply, Fit, HardState, Heartbeat, HeartbeatReply, HistoryEvent, LogIndex, Membership,
    Moment, NodeId, ReadIndexReply, ReadIndexRequest, Role, Route, Sink, SnapshotWanted, Support, Term,
    TermQuery, TermReport, TimeoutNow, TransferEnd, VoteReply, VoteRequest,
};
use logdrive_wal::{Point, Ticket};

use crate::base::flow::SMALL_BYTES;
use crate::base::slot::{SlotFlags, SlotState};
use crate::owners::log::awaiting_durable::{Deferred, DeferredBody};
use crate::owners::log::cold_reads::ReadPurpose;
use crate::owners::log::record::RECORD_BYTES;
use crate::owners::log::{EntryMeta, Log};
use crate::owners::peers::link::Link;
use crate::owners::peers::unpack_route;
use crate::parts::{Parts, SnapshotOrder};
use crate::wire::{Address, EntryKind};

/// The sink of one step of one group.
pub(crate) struct StepSink<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) slot: u32,
}

impl StepSink<'_> {
    /// The link and address for an immediate message, if there is a route and the frame has room.
    fn out(&mut self, to: Route) -> Option<(&mut Link, Address)> {
        let (link, remote) = unpack_route(to)?;
        let address = self.parts.address(self.slot, link, remote);
        let link = &mut self.parts.peers[link];
        if !link.has_room() {
            self.parts.counters.dropped += 1;
            return None;
        }
        Some((link, address))
    }

    fn defer(&mut self, to: Route, body: DeferredBody) {
        let Some((link, remote)) = unpack_route(to) else { return };
        if !self.parts.log.can_defer() {
            self.parts.counters.dropped += 1;
            return;
        }
        let connection = self.parts.peers[link].connection();
        let history = self.parts.address(self.slot, link, remote).history;
        let (slot, ticket) = (self.slot, Ticket(u64::MAX));
        self.parts.log.defer(Deferred { ticket, slot, history, connection, to, body });
    }
}

impl Sink for StepSink<'_> {
    fn is_unsteady(&self) -> bool {
        self.parts.is_unsteady()
    }

    #[inline(always)]
    fn strikes(&mut self, place: &'static str) -> bool {
        self.parts.log.strikes(Point(place))
    }

    fn append(&mut self, to: Route, message: Append) {
        let slot = self.slot;
        let Some((link, remote)) = unpack_route(to) else { return };
        let address = self.parts.address(slot, link, remote);
        let Parts { peers, groups, log, counters, .. } = &mut *self.parts;
        let (link, hot) = (&mut peers[link], &groups[slot]);
        if !link.has_room() {
            counters.dropped += 1;
            return;
        }
        let first = message.prev_index.0 + 1;
        let entries = (first..first + u64::from(message.count))
            .map(|index| log.entry(hot, slot, ReadPurpose::Send, index));
        // `fit` has just confirmed that they are in memory.
        let entries = entries.map(|entry| entry.expect("an append carries entries that were said to fit"));
        link.frame().append_shared(address, &message, entries, |n| log.shared_payload(hot, first + n as u64));
    }

    fn heartbeat(&mut self, to: Route, message: Heartbeat) {
        if let Some((link, address)) = self.out(to) {
            link.frame().heartbeat(address, &message);
        }
    }

    fn heartbeat_reply(&mut self, to: Route, message: HeartbeatReply) {
        self.defer(to, DeferredBody::HeartbeatReply(message));
    }

    fn append_reply(&mut self, to: Route, message: AppendReply) {
        self.defer(to, DeferredBody::AppendReply(message));
    }

    fn vote_request(&mut self, to: Route, message: VoteRequest) {
        if !message.pre_vote {
            self.defer(to, DeferredBody::VoteRequest(message));
        } else if let Some((link, address)) = self.out(to) {
            link.frame().vote_request(address, &message);
        }
    }

    fn vote_reply(&mut self, to: Route, message: VoteReply) {
        if !message.pre_vote {
            self.defer(to, DeferredBody::VoteReply(message));
        } else if let Some((link, address)) = self.out(to) {
            link.frame().vote_reply(address, &message);
        }
    }

    fn timeout_now(&mut self, to: Route, message: TimeoutNow) {
        if let Some((link, address)) = self.out(to) {
            link.frame().timeout_now(address, &message);
        }
    }

    fn read_index_request(&mut self, to: Route, message: ReadIndexRequest) {
        if let Some((link, address)) = self.out(to) {
            link.frame().read_index_request(address, &message);
        }
    }

    fn read_index_reply(&mut self, to: Route, message: ReadIndexReply) {
        if let Some((link, address)) = self.out(to) {
            link.frame().read_index_reply(address, &message);
        }
    }

    fn forwarded_reads_lost(&mut self) {
        self.parts.effects.reads_lost = true;
    }

    fn support(&mut self, from: Route) -> Option<Support> {
        let (link, _) = unpack_route(from)?;
        self.parts.peers[link].support()
    }

    fn promised(&mut self, to: NodeId) -> Moment {
        self.parts.peers.promised(to)
    }

    fn way_to(&mut self, node: NodeId) -> (Route, bool) {
        self.parts.peers.route_to_node(self.slot, node)
    }

    fn withdraw_support(&mut self, from: NodeId) {
        self.parts.peers.withdraw_support(from);
    }

    fn term_query(&mut self, to: Route, message: TermQuery) {
        if let Some((link, address)) = self.out(to) {
            link.frame().term_query(address, &message);
        }
    }

    fn term_report(&mut self, to: Route, message: TermReport) {
        self.defer(to, DeferredBody::TermReport(message));
    }

    fn save_hard_state(&mut self, state: HardState) {
        self.parts.log.write_state(&mut self.parts.groups, self.slot, state);
    }

    fn append_empty(&mut self, index: LogIndex, term: Term, epoch: u32) {
        let commit = self.parts.effects.commit;
        let meta = EntryMeta { index, term, epoch, commit };
        self.parts.log.write_raft_entry(&mut self.parts.groups, self.slot, meta, (EntryKind::Empty, &[]));
    }

    fn append_membership(&mut self, index: LogIndex, term: Term, epoch: u32, membership: &Membership) {
        let (commit, payload) = (self.parts.effects.commit, membership.encode());
        self.parts.requests.leave_joint(self.slot, index);
        let meta = EntryMeta { index, term, epoch, commit };
        self.parts.log.write_raft_entry(
            &mut self.parts.groups,
            self.slot,
            meta,
            (EntryKind::Config, &payload),
        );
    }

    fn snapshot_wanted(&mut self, to: NodeId, route: Route, wanted: SnapshotWanted) {
        let slot = self.slot;
        self.parts.snapshot_orders.push(SnapshotOrder::Wanted { slot, to, route, wanted });
    }

    fn snapshot_unneeded(&mut self, to: NodeId) {
        self.parts.snapshot_orders.push(SnapshotOrder::Unneeded { slot: self.slot, to });
    }

    fn members_changed(&mut self, _index: LogIndex, _membership: &Membership) {
        self.parts.effects.members_changed = true;
    }

    fn own_vote_written(&mut self, term: Term) {
        self.parts.log.defer(Deferred::own_vote(self.slot, term));
    }

    fn committed(&mut self, commit: LogIndex) {
        self.parts.effects.commit = commit;
        self.parts.effects.committed = true;
    }

    fn reads_confirmed(&mut self, round: u64, index: LogIndex) {
        self.parts.requests.confirm_reads(&mut self.parts.groups, self.parts.now, self.slot, round, index);
    }

    fn leadership_lost(&mut self, _new_term: Term) {
        self.parts.effects.leadership_lost_at = Some(self.parts.effects.commit);
    }

    fn transfer_ended(&mut self, to: NodeId, end: TransferEnd) {
        self.parts.requests.end_transfer(self.slot, to, end);
    }

    fn takes_leadership(&mut self, node: NodeId) -> bool {
        self.parts.peers.takes_leadership(self.slot, node)
    }

    fn query_removed_node(&mut self, node: NodeId) {
        self.parts.invitations.queue_term_query(self.slot, node);
    }

    fn history_event(&mut self, event: HistoryEvent) {
        if !crate::api::is_system_group(self.parts.groups.id(self.slot)) {
            self.parts.elections.on_event(self.parts.now, self.slot, event, &self.parts.peers);
        }
    }

    fn role_changed(&mut self, role: Role, leader: NodeId, _term: Term) {
        let parts = &mut *self.parts;
        if leader.is_some() {
            parts.elections.on_leader(self.slot, leader, parts.me);
        }
        let away = parts.sheds_leaders()
            || parts.repairs.is_damaged(self.slot)
            || parts.problems.is_store_damaged(self.slot)
            || parts.problems.has_stuck_call(self.slot)
            || parts.is_quarantined(self.slot);
        parts.groups.queue_leader_change(self.slot);
        parts.terms.touch(self.slot);
        parts.peers.announce_leader(self.slot, parts.groups.replica(self.slot).number, role == Role::Leader);
        let flags = parts.groups[self.slot].flags;
        let preferred = parts.balancer.preferred(self.slot);
        let elsewhere = preferred.is_some() && preferred != parts.me;
        let misplaced = role == Role::Leader && (elsewhere || away || flags.has(SlotFlags::REFUSES));
        if misplaced {
            parts.balancer.queue(&mut parts.groups, self.slot);
        }
        if role != Role::Follower && flags.has(SlotFlags::NUMBERED) {
            parts.invitations.queue(parts.now, self.slot);
        }
    }

    fn fit(&mut self, to: Route, first: LogIndex, last: LogIndex, bytes_max: u32) -> Fit {
        let Some((at, _)) = unpack_route(to) else { return Fit::Loading };
        let Parts { peers, groups, log, counters, .. } = &mut *self.parts;
        let (slot, link) = (self.slot, &mut peers[at]);
        let bytes_max = link.append_bytes_max(bytes_max);
        let fit = match log.fit_cached(&groups[slot], first, last, bytes_max) {
            Some(fit) if !link.is_full() => Some(fit),
            Some(fit) => fit_reserve(log, &groups[slot], link, (first, last), fit),
            None => fit_uncached(log, &mut groups[slot], link, slot, (first, last), bytes_max),
        };
        let Some(fit) = fit else {
            link.wait(slot);
            counters.held_back += 1;
            return Fit::Loading;
        };
        if let Fit::Ready { bytes, .. } = fit {
            if !link.has_room_for(bytes) {
                link.wait_for_frame(slot);
                counters.held_back += 1;
                return Fit::Loading;
            }
            link.on_append(bytes);
        }
        fit
    }
}

/// What a full link still takes of the entries that `fit`: a no-op or configuration that is next, or all that a group has to send, if
/// that is little.
#[cold]
fn fit_reserve(
    log: &Log,
    hot: &SlotState,
    link: &mut Link,
    (first, last): (LogIndex, LogIndex),
    fit: Fit,
) -> Option<Fit> {
    let (kind, payload) = log.cached(hot, first.0)?;
    if kind.is_for_raft() {
        return Some(Fit::Ready { count: 1, bytes: payload.len() as u32 });
    }
    let Fit::Ready { count, bytes } = fit else { return None };
    let is_small = bytes <= SMALL_BYTES && first.plus(count.into()) > last;
    (is_small && link.reserve_left() > 0).then(|| {
        link.use_reserve(u64::from(bytes) + RECORD_BYTES);
        fit
    })
}

/// Entries that have left the cache are read only when the link has room for them, or if they are few and the peer grants only the
/// reserve. `None` if the group must wait for the link.
fn fit_uncached(
    log: &mut Log,
    hot: &mut SlotState,
    link: &mut Link,
    slot: u32,
    (first, last): (LogIndex, LogIndex),
    bytes_max: u32,
) -> Option<Fit> {
    if let Some(fit @ Fit::Ready { bytes, .. }) = log.fit_loaded(slot, first, last, bytes_max) {
        return link.on_read(slot, bytes).then_some(fit);
    }
    (link.has_spare_room() || claim_reserve(log, hot, link, slot, last.0 + 1 - first.0)).then(|| {
        if log.read_to_send(hot, slot, first, last, bytes_max) {
            link.on_read_begun();
        }
        Fit::Loading
    })
}

/// A single entry may be small whatever the mean size is.
fn claim_reserve(log: &Log, hot: &SlotState, link: &mut Link, slot: u32, entries: u64) -> bool {
    let bytes = log.estimate_bytes(hot, entries);
    (bytes <= u64::from(SMALL_BYTES) || entries == 1) && link.claim_reserve(slot, bytes)
}
