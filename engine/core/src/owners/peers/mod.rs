//! The links to the cores of other nodes, and the questions that concern several of them: routes, contact, room on a quorum.

pub(crate) mod demand;
pub(crate) mod link;
pub(crate) mod round_trips;
mod slot_set;
pub(crate) mod timing;

use std::ops::{Index, IndexMut};
use std::time::Duration;

use logdrive_shard::{
    Config as ShardConfig, Group, Membership, Moment, NodeId, ReplicaNumber, Route, Supporters,
};

use self::demand::Demand;
use self::link::quiet::QUIET_INTERVAL;
use self::link::{Link, LinkLimits};
use self::timing::{Measured, Timing};
use crate::api::{CoreSettings, Shortage};
use crate::ids::{CoreId, LinkId};
use crate::mutant;
use crate::wire::{FrameView, PeerHello};

/// The links of a core, indexed by the number in their [`LinkId`].
#[derive(Debug)]
pub(crate) struct Peers {
    links: Vec<Link>,
    pub(crate) demand: Demand,
    pub(crate) timing: Timing,
    /// The number of the latest pulse. All links share the numbering, so a pulse with a higher number is sent later, on any of them.
    pub(crate) last_pulse: u64,
    /// The number of the next connection, on any link. It is odd, because a link counts one further when its connection ends.
    next_connection: u32,
    /// When the next pulses are due; `NEVER` while no link is up.
    next_pulse: Moment,
    was_late_by: Duration,
    /// Quiet links all pulse in the same turn, the first one after this time.
    next_quiet_pulse: Moment,
    /// Nodes with a link that woke up, until the runtime collects them.
    woken: Vec<NodeId>,
    /// Some peer has reported that its log is full.
    any_full: bool,
    /// Some peer has reported a shortage.
    any_shortage: bool,
    /// This core has had a lease read. Until then, its pulses waive the peers' promises.
    pub(crate) uses_leases: bool,
}

impl Peers {
    pub(crate) fn new(me: NodeId, core: CoreId, config: &ShardConfig) -> Peers {
        Peers {
            links: Vec::new(),
            demand: Demand::new(me, core),
            timing: Timing::new(config),
            last_pulse: 0,
            next_connection: 1,
            next_pulse: Moment::NEVER,
            was_late_by: Duration::ZERO,
            next_quiet_pulse: Moment(0),
            woken: Vec::new(),
            any_full: false,
            any_shortage: false,
            uses_leases: false,
        }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.links.len()
    }

    #[inline]
    pub(crate) fn iter(&self) -> std::slice::Iter<'_, Link> {
        self.links.iter()
    }

    #[inline]
    pub(crate) fn get(&self, at: usize) -> Option<&Link> {
        self.links.get(at)
    }

    pub(crate) fn find(&self, node: NodeId, core: CoreId) -> Option<LinkId> {
        let at = self.links.iter().position(|link| (link.node, link.core) == (node, core))?;
        Some(LinkId(at as u16))
    }

    /// The link to a peer core, which is created on its first connection. `None` if all link ids are taken.
    pub(crate) fn find_or_add(
        &mut self,
        hello: &PeerHello,
        slots: usize,
        config: &ShardConfig,
        settings: &CoreSettings,
    ) -> Option<LinkId> {
        if let Some(link) = self.find(hello.node, hello.core) {
            return Some(link);
        }
        let limits = LinkLimits {
            timeout: self.timing.timeout_for(None),
            promise: match config.clock_drift_permille {
                0..1_000 => self.timing.promise_max(),
                _ => Duration::ZERO,
            },
            outbox_bytes_max: settings.outbox_bytes_max,
            inflight_bytes_max: settings.peer_inflight_bytes_max,
        };
        let id = u16::try_from(self.links.len()).ok().filter(|id| *id < u16::MAX - 1)?;
        self.links.push(Link::new(hello.node, hello.core, slots, limits));
        Some(LinkId(id))
    }

    /// Begins a connection. If it is the only one, periodic pulses start at `first_pulse`.
    pub(crate) fn connect(&mut self, at: usize, boot: u64, first_pulse: Moment) {
        self.links[at].begin(boot);
        self.links[at].set_timing(self.timing.timeout_for(None), self.timing.promise_max());
        // The number is part of the peer's support epochs, and a node that lost its data may come back with a group on another core.
        if !mutant::EPOCHS_PER_LINK.on() {
            self.links[at].connection = self.next_connection;
            self.next_connection = self.next_connection.wrapping_add(2);
        }
        if self.next_pulse == Moment::NEVER {
            self.next_pulse = first_pulse;
        }
    }

    /// Ends a connection. Returns the slots that were shared on it.
    pub(crate) fn disconnect(&mut self, at: usize) -> Vec<u32> {
        let slots = self.links[at].end();
        if !self.links.iter().any(|link| link.up) {
            self.next_pulse = Moment::NEVER;
        }
        slots
    }

    /// Whether a link is up, and still on the given connection.
    pub(crate) fn is_connected(&self, at: usize, connection: u32) -> bool {
        self.get(at).is_some_and(|link| link.up && link.connection == connection)
    }

    /// Accounts for a received frame of `bytes`, and reads its pulse. Returns whether it had one.
    pub(crate) fn on_frame(
        &mut self,
        at: usize,
        now: Moment,
        frame: &FrameView<'_>,
        bytes: usize,
        heartbeat: Duration,
    ) -> bool {
        let has_pulse = self.links[at].receive(now, frame, bytes, heartbeat);
        if has_pulse {
            self.any_full = self.links.iter().any(|link| link.peer_full);
            self.any_shortage = self.links.iter().any(|link| link.peer_shortage.is_some());
        }
        has_pulse
    }

    #[inline]
    pub(crate) fn next_pulse(&self) -> Moment {
        self.next_pulse
    }

    /// Begins a round of pulses that is due: adapts the timing to what the links have measured, and schedules the next round.
    pub(crate) fn begin_round(
        &mut self,
        now: Moment,
        (me, rafts): (NodeId, &[Group]),
        is_system: impl Fn(u32) -> bool,
        write_time: Option<Duration>,
        config: &mut ShardConfig,
    ) {
        self.was_late_by = now.since(self.next_pulse);
        let delay_max = self.timing.delay_max();
        let unless_outage = |delay| if delay > delay_max { Duration::ZERO } else { delay };
        let mut worst = Measured { round_trip: Duration::ZERO, delay: unless_outage(self.was_late_by) };
        for at in 0..self.links.len() {
            if !self.links[at].up {
                continue;
            }
            let Measured { round_trip, delay } = self.links[at].take_measured();
            let (delay, link) = (unless_outage(delay), &mut self.links[at]);
            if link.is_remote() || self.timing.would_rise(Measured { round_trip, delay }) {
                let not_before = now.after(delay_max);
                if link.review_remoteness((now, not_before), (me, rafts), &is_system) {
                    self.timing.forget();
                }
                if link.is_remote() {
                    continue;
                }
            }
            worst.round_trip = worst.round_trip.max(round_trip);
            if !self.links[at].is_peer_drained()
                || (self.timing.would_rise(Measured { round_trip, delay })
                    && self.is_needed(at, now, me, rafts))
            {
                worst.delay = worst.delay.max(delay);
            }
        }
        // A vote takes a round trip and durable writes.
        worst.round_trip += unless_outage(write_time.unwrap_or_default());
        let asked = self.links.iter().filter_map(|link| link.peer_vitals()?.timeout).min();
        self.timing.adapt(now, worst, asked, config);
        for link in &mut self.links {
            let interval = link.peer_vitals().map(|vitals| vitals.interval);
            let own = link.remote_round_trip().map(|round_trip| self.timing.timeout_apart(round_trip));
            link.set_timing(
                self.timing.timeout_for(interval).max(own.unwrap_or_default()),
                self.timing.promise_max(),
            );
        }
        self.next_pulse = now.after(self.timing.interval());
    }

    /// Whether a drained peer votes in a group that has no quorum without drained nodes. A no takes a visit to every group, so it holds
    /// for a while.
    fn is_needed(&mut self, at: usize, now: Moment, me: NodeId, rafts: &[Group]) -> bool {
        let link = &self.links[at];
        if now < link.spare_until {
            return false;
        }
        let is_needed = link.slots().iter().map(|slot| &rafts[*slot as usize]).any(|group| {
            group.is_member()
                && group.membership().is_voter(link.node)
                && !self.has_quorum_without(me, group, Link::is_peer_drained)
        });
        if !is_needed {
            self.links[at].spare_until = now.after(self.timing.delay_max());
        }
        is_needed
    }

    /// How late the latest round of pulses was, or the next one is.
    pub(crate) fn lateness(&self, now: Moment) -> Duration {
        self.was_late_by.max(now.since(self.next_pulse))
    }

    /// Makes the pulses due if they are within half an interval. Returns whether they are.
    pub(crate) fn expedite_pulse(&mut self, now: Moment) -> bool {
        let is_near = self.next_pulse <= now.after(self.timing.interval() / 2);
        if is_near {
            self.next_pulse = self.next_pulse.min(now);
        }
        is_near
    }

    /// Whether the pulses that are due include the quiet links.
    pub(crate) fn poll_quiet_pulse(&mut self, now: Moment) -> bool {
        let is_due = now >= self.next_quiet_pulse;
        if is_due {
            self.next_quiet_pulse = now.after(QUIET_INTERVAL.saturating_sub(self.timing.interval()));
        }
        is_due
    }

    /// Makes a link active. Returns whether this end was idle.
    pub(crate) fn wake(&mut self, at: usize, now: Moment) -> bool {
        let was_idle = self.links[at].wake(now);
        if was_idle && !self.woken.contains(&self.links[at].node) {
            self.woken.push(self.links[at].node);
        }
        was_idle
    }

    #[inline]
    pub(crate) fn pop_woken(&mut self) -> Option<NodeId> {
        self.woken.pop()
    }

    /// Whether this core is connected to at least `count` other nodes.
    pub(crate) fn has_nodes(&self, count: usize) -> bool {
        let connected = || self.links.iter().filter(|link| link.up).map(|link| link.node);
        let firsts =
            connected().enumerate().filter(|&(n, node)| !connected().take(n).any(|seen| seen == node));
        firsts.take(count).count() == count
    }

    /// The total size of the frames being built.
    pub(crate) fn frame_bytes(&self) -> usize {
        self.links.iter().map(|link| link.builder.bytes()).sum()
    }

    /// The connected link to the core of `node` that hosts a group.
    pub(crate) fn link_to(&self, slot: u32, node: NodeId) -> Option<usize> {
        self.links.iter().position(|link| link.node == node && link.up && link.shares(slot))
    }

    /// The link on which a group reaches another member. Unlike [`Peers::link_to`], it needs no search.
    #[inline]
    pub(crate) fn link_of_member(&self, group: &Group, node: NodeId) -> Option<usize> {
        unpack_route(group.route_to(node)).map(|(at, _)| at).filter(|&at| self.links[at].up)
    }

    /// The route to a peer's replica. There is none if it has no replica, or a superseded one.
    pub(crate) fn route_to(&self, at: usize, slot: u32) -> Route {
        let link = &self.links[at];
        match link
            .remote(slot)
            .filter(|_| link.up && link.number(slot).is_some() && !link.is_superseded(slot))
        {
            Some(remote) => route(LinkId(at as u16), remote),
            None => Route::NONE,
        }
    }

    /// The route to a node that the group does not track, and whether it is in contact.
    pub(crate) fn route_to_node(&self, slot: u32, node: NodeId) -> (Route, bool) {
        let at = self.link_to(slot, node);
        at.map_or((Route::NONE, false), |at| (self.route_to(at, slot), self.links[at].contact))
    }

    /// Whether the core of `node` that hosts the group is in contact, accepts leadership and can write.
    pub(crate) fn takes_leadership(&self, slot: u32, node: NodeId) -> bool {
        self.links.iter().any(|link| link.node == node && link.takes_leaders() && link.shared.has(slot))
    }

    /// Whether the core of `node` that hosts a group reports that it is catching up.
    pub(crate) fn is_behind(&self, slot: u32, node: NodeId) -> bool {
        self.links.iter().any(|link| link.node == node && link.peer_behind && link.shares(slot))
    }

    /// When this core's promises to the leaders on `node` expire.
    pub(crate) fn promised(&self, node: NodeId) -> Moment {
        self.links.iter().filter(|link| link.node == node).map(Link::promised).max().unwrap_or(Moment(0))
    }

    /// Makes this core ask for promises from now on. Returns whether that is new.
    #[inline]
    pub(crate) fn use_leases(&mut self) -> bool {
        !std::mem::replace(&mut self.uses_leases, true)
    }

    /// Whether `hello` is the first sign that its node has restarted.
    pub(crate) fn is_new_boot(&self, hello: &PeerHello) -> bool {
        let boots = self.links.iter().filter(|link| link.node == hello.node).map(Link::boot);
        boots.max().is_some_and(|known| known < hello.boot)
    }

    /// Drops the promises that `node` has waived, if no connection to it is left. Returns whether none is.
    pub(crate) fn release_if_disconnected(&mut self, node: NodeId) -> bool {
        let is_disconnected = !self.links.iter().any(|link| link.node == node && link.up);
        if is_disconnected {
            self.links.iter_mut().filter(|link| link.node == node).for_each(Link::drop_waived_promises);
        }
        is_disconnected
    }

    /// The voters whose echoes can confirm the reads of a group that is led here.
    #[inline]
    pub(crate) fn supporters<'g>(&self, group: &'g Group) -> Option<Supporters<'g>> {
        group.supporters(|route| self.links[unpack_route(route)?.0].echo_epoch())
    }

    /// The lowest number of a pulse that is sent from now on.
    #[inline]
    pub(crate) fn next_pulse_number(&self) -> u64 {
        if mutant::EARLIER_ECHO_CONFIRMS.on() { 1 } else { self.last_pulse + 1 }
    }

    /// Asks the supporters of the group in `slot` to echo the next pulse. Returns their number.
    #[inline]
    pub(crate) fn await_echoes(&mut self, supporters: Supporters<'_>, slot: u32) -> u32 {
        let (pulse, mut asked) = (self.next_pulse_number(), 0);
        for (at, _) in supporters.routes().filter_map(unpack_route) {
            self.links[at].await_echo(pulse, slot);
            asked += 1;
        }
        asked
    }

    /// Whether a quorum has echoed `pulse` or a later one.
    #[inline]
    pub(crate) fn quorum_has_echoed(&self, supporters: Supporters<'_>, pulse: u64) -> bool {
        supporters
            .confirm(|route| unpack_route(route).is_some_and(|(at, _)| self.links[at].has_echoed(pulse)))
    }

    /// A group has stopped following its leader on `node`.
    pub(crate) fn withdraw_support(&mut self, node: NodeId) {
        self.links.iter_mut().filter(|link| link.node == node).for_each(Link::withdraw_support);
    }

    /// Tells all peers which replica of a group this node has.
    pub(crate) fn announce_replica(&mut self, slot: u32, number: ReplicaNumber) {
        self.links.iter_mut().for_each(|link| link.announce_replica(slot, number));
    }

    /// Tells the peers that have no replica of a group whether this node leads it, so that they can redirect their clients.
    pub(crate) fn announce_leader(&mut self, slot: u32, number: ReplicaNumber, leads: bool) {
        self.links.iter_mut().for_each(|link| link.announce_leader(slot, number, leads));
    }

    /// The size of the largest frame being built.
    pub(crate) fn largest_frame_bytes(&self) -> usize {
        self.links.iter().map(|link| link.builder.bytes()).max().unwrap_or(0)
    }

    #[inline]
    pub(crate) fn is_any_full(&self) -> bool {
        self.any_full
    }

    /// Whether enough voters have space for an entry.
    #[inline(always)]
    pub(crate) fn quorum_has_room(&self, me: NodeId, group: &Group) -> bool {
        !self.any_full || self.has_quorum_without(me, group, |link| link.peer_full)
    }

    /// Whether the log of any other member is nearly full. Copies do not count.
    pub(crate) fn has_full_member(&self, group: &Group) -> bool {
        let mut links =
            without_copies(group.membership()).filter_map(|member| self.link_of_member(group, member));
        self.any_full && links.any(|at| self.links[at].peer_full)
    }

    /// Whether a group can commit without the voters whose link `is_full`. Voters that are out of contact count against it only if
    /// another voter's link is full: otherwise the problem is not one of room.
    pub(crate) fn has_quorum_without(
        &self,
        me: NodeId,
        group: &Group,
        is_full: impl Fn(&Link) -> bool,
    ) -> bool {
        [group.membership().voters(), group.membership().outgoing()].into_iter().all(|voters| {
            let (mut able, mut any_full) = (usize::from(voters.contains(&me)), false);
            for at in voters.iter().filter_map(|voter| self.link_of_member(group, *voter)) {
                let full = is_full(&self.links[at]);
                any_full |= full;
                able += usize::from(self.links[at].contact && !full);
            }
            !any_full || able > voters.len() / 2
        })
    }

    /// The bytes that one turn may propose, whichever links their groups use.
    #[inline]
    pub(crate) fn proposal_bytes(&self) -> u64 {
        self.links.iter().filter(|link| link.contact).map(Link::proposal_bytes).min().unwrap_or(u64::MAX)
    }

    #[inline]
    pub(crate) fn any_shortage(&self) -> bool {
        self.any_shortage
    }

    /// A member whose shortage keeps a group from growing. Only members in contact count, since the others apply nothing meanwhile.
    /// A copy falls behind instead.
    pub(crate) fn blocking_shortage(
        &self,
        (me, own): (NodeId, Option<Shortage>),
        slot: u32,
        members: &Membership,
    ) -> Option<(NodeId, Shortage)> {
        let reported = |node: NodeId| match node == me {
            true => Some(own),
            false => {
                let link = &self.links[self.link_to(slot, node)?];
                link.contact.then_some(link.peer_shortage)
            }
        };
        let lacks = |node: &NodeId, shortage| reported(*node) == Some(Some(shortage));
        if let Some(node) = without_copies(members).find(|node| lacks(node, Shortage::Memory)) {
            return Some((node, Shortage::Memory));
        }
        [members.voters(), members.outgoing()].into_iter().find_map(|voters| {
            let with_room = voters.iter().filter(|voter| reported(**voter) == Some(None)).count();
            let short = voters.iter().find(|voter| lacks(voter, Shortage::Disk))?;
            (with_room <= voters.len() / 2).then_some((*short, Shortage::Disk))
        })
    }
}

impl Index<usize> for Peers {
    type Output = Link;

    #[inline(always)]
    fn index(&self, at: usize) -> &Link {
        &self.links[at]
    }
}

impl IndexMut<usize> for Peers {
    #[inline(always)]
    fn index_mut(&mut self, at: usize) -> &mut Link {
        &mut self.links[at]
    }
}

fn without_copies(membership: &Membership) -> impl Iterator<Item = NodeId> {
    membership.members().filter(|node| membership.learning_copies().all(|copy| copy != *node))
}

/// Packs a link and a remote slot into a route.
fn route(link: LinkId, remote_slot: u32) -> Route {
    Route(u64::from(link.0) << 32 | u64::from(remote_slot))
}

/// The link and the remote slot of a route; `None` for [`Route::NONE`].
pub(crate) fn unpack_route(route: Route) -> Option<(usize, u32)> {
    (route != Route::NONE).then_some(((route.0 >> 32) as usize, route.0 as u32))
}
