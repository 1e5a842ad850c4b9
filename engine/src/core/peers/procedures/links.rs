//! Links going up and down, pulses, and handing outgoing frames to the runtime.

use logdrive_shard::{Moment, NodeId, Route};
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::peers::link::Link;
use crate::core::peers::link::liveness::PulseStatus;
use crate::core::state::Core;
use crate::ids::{CoreId, LinkId};
use crate::wire::{HelloGroup, PeerHello, VERSION_MAX, VERSION_MIN};

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// The handshake for a peer. It lists every configured group with its slot, because memberships may change while the connection lasts.
    pub fn hello(&self) -> PeerHello {
        let groups = (0..).zip(self.parts.groups.table().configured()).map(|(slot, &id)| HelloGroup {
            id,
            slot,
            history: self.parts.groups[slot].creation_id,
        });
        PeerHello { node: self.parts.me, core: self.id, boot: self.boot, groups: groups.collect() }
    }

    /// The link to a peer core, after [`Event::LinkUp`](crate::core::Event::LinkUp).
    pub fn link_of(&self, node: NodeId, core: CoreId) -> Option<LinkId> {
        self.parts.peers.find(node, core)
    }

    /// The highest durable end of its log that a peer core has reported. The node remembers it, to refuse a peer that returns with
    /// less.
    pub fn peer_durable_end(&self, link: LinkId) -> u64 {
        self.parts.peers[link.0 as usize].peer_durable_end()
    }

    /// The boot of the peer on the last connection of a link.
    pub fn peer_boot(&self, link: LinkId) -> u64 {
        self.parts.peers[link.0 as usize].boot()
    }

    pub(in crate::core) fn on_link_up(&mut self, hello: &PeerHello) {
        let configured = self.parts.groups.table().configured().len();
        let link = self.parts.peers.find_or_add(hello, configured, &self.config, &self.parts.settings);
        let Some(link) = link else {
            return tracing::error!(
                peer = hello.node.0,
                "cannot connect: the cluster has more than 65,534 cores"
            );
        };
        self.on_link_down(link);
        self.schedule_search();
        let at = link.0 as usize;
        self.parts.peers.connect(at, hello.boot, self.parts.now.after(self.config.heartbeat_interval));
        self.send_pulse(at);
        self.on_node_connected(hello.node);
        for group in &hello.groups {
            let Some(slot) = self.slot_of(group.id) else { continue };
            let slot = slot.0;
            if self.parts.groups[slot].creation_id != group.history || slot as usize >= configured {
                self.parts.counters.ignored += 1;
                continue;
            }
            self.parts.peers[at].share(slot, group.slot);
            self.update_route(at, slot);
        }
        self.announce_replicas(at);
        self.share_dynamic_groups(at);
    }

    /// Sets the frame version that both ends agreed on. Call it right after [`Event::LinkUp`](crate::core::Event::LinkUp). The default is the highest
    /// version that this build supports.
    ///
    /// # Panics
    /// If this build does not support the version.
    pub fn set_link_version(&mut self, link: LinkId, version: u16) {
        assert!((VERSION_MIN..=VERSION_MAX).contains(&version), "version {version} was not negotiated");
        let link = &mut self.parts.peers[link.0 as usize];
        link.set_version(version);
        if !link.announces_leaders() {
            // Until now the peer was assumed to announce its leaders.
            let slots = link.slots().to_vec();
            slots.into_iter().for_each(|slot| self.recheck_leader(slot));
        }
    }

    pub(in crate::core) fn on_link_down(&mut self, link: LinkId) {
        let at = link.0 as usize;
        if !self.parts.peers.get(at).is_some_and(|link| link.is_up()) {
            return;
        }
        self.schedule_search();
        let (node, in_contact) = (self.parts.peers[at].node(), self.parts.peers[at].in_contact());
        for slot in self.parts.peers.disconnect(at) {
            if in_contact {
                self.step(slot, |group, env| group.on_contact(env, node, false));
                self.end_step(slot);
            }
            self.step(slot, |group, env| group.on_route(env, node, Route::NONE));
            self.end_step(slot);
            self.recheck_leader(slot);
        }
    }

    // -- liveness -----------------------------------------------------------------------------------------------------

    /// Whether this core's disk has completed its writes in time.
    fn is_healthy(&self) -> bool {
        !self.parts.log.is_stalled(self.parts.now, self.parts.settings.disk_stall)
    }

    pub(super) fn send_pulse(&mut self, link: usize) {
        let healthy = self.is_healthy() && !self.has_handed_over();
        let (full, durable_end) = (self.parts.log.is_full(), self.parts.log.wal().durable_end());
        let promise = self.promises.reported();
        let news = PulseStatus { healthy, full, drained: self.parts.sheds_leaders(), durable_end, promise };
        // While promises from before its start may last, this core could not campaign.
        let is_behind =
            self.promises.may_be_bound(self.parts.now) || self.parts.eligibility.is_behind(self.parts.now);
        self.parts.peers[link].pulse(self.parts.now, news);
        self.parts.peers[link].frame().pulse_is_behind(is_behind);
        self.parts.peers[link].frame().pulse_shortage(self.parts.shortage);
        let (time, clock_state) = self.clocks.reported(self.parts.now);
        self.parts.peers[link].frame().pulse_time(time);
        self.parts.peers[link].frame().pulse_clock_state(clock_state);
    }

    /// Sends a pulse on every link now, to announce a change.
    pub(super) fn pulse_all(&mut self) {
        for link in 0..self.parts.peers.len() {
            if self.parts.peers[link].is_up() {
                self.send_pulse(link);
            }
        }
    }

    /// Processes this turn's pulses with a clock reading taken after they arrived: starts the promises, records the peers' clocks,
    /// and answers where needed. Against the previous turn's reading, which may be old, the peers' clocks would seem to be ahead.
    pub(in crate::core) fn answer_pulses(&mut self) {
        for at in 0..self.parts.peers.len() {
            let (reported, wants_answer) = self.parts.peers[at].begin_turn(self.parts.now);
            if reported > 0 {
                self.on_peer_clock(at, reported);
            }
            if wants_answer {
                self.send_pulse(at);
            }
        }
    }

    /// Finds out whether the peer core is in contact, and tells the groups when that changes.
    pub(super) fn update_contact(&mut self, at: usize) {
        let healthy = self.is_healthy();
        let Some(alive) = self.parts.peers[at].update_contact(self.parts.now, healthy) else { return };
        let node = self.parts.peers[at].node();
        if alive {
            self.parts.balancer.on_contact(self.parts.now, node);
        }
        let slots = self.parts.peers[at].take_slots();
        for &slot in &slots {
            self.step(slot, |group, env| group.on_contact(env, node, alive));
            self.end_step(slot);
        }
        self.parts.peers[at].restore_slots(slots);
    }

    /// Has the next turn send the periodic pulses if they are due within half an interval, and returns whether they are. Idle cores
    /// that call this whenever they wake fall into step with their peers, and so wake less often. If the round trip is half to
    /// a whole interval, they pulse once per round trip instead.
    pub(crate) fn pulse_early(&mut self, now: Moment) -> bool {
        self.parts.peers.expedite_pulse(now, self.config.heartbeat_interval / 2)
    }

    /// Sends the periodic pulses, and updates the contact state of all links.
    pub(in crate::core) fn pulse_when_due(&mut self) {
        if !self.parts.peers.poll_pulse(self.parts.now, self.config.heartbeat_interval) {
            return;
        }
        self.promises.persist(&mut self.parts.log, self.parts.now);
        let is_stalled = !self.is_healthy();
        self.parts.eligibility.watch_disk(
            self.parts.now,
            self.id,
            is_stalled,
            self.parts.settings.disk_stall,
        );
        let includes_quiet =
            self.parts.peers.poll_quiet_pulse(self.parts.now, self.config.heartbeat_interval);
        for at in 0..self.parts.peers.len() {
            if self.parts.peers[at].is_up() {
                self.maybe_become_idle(at);
                if includes_quiet || !self.parts.peers[at].is_quiet() {
                    self.send_pulse(at);
                }
                self.update_contact(at);
            }
        }
    }

    // -- output -------------------------------------------------------------------------------------------------------

    /// Resumes the groups that waited for a full link to drain.
    pub(in crate::core) fn resume_drained(&mut self) {
        for at in 0..self.parts.peers.len() {
            if !self.parts.peers[at].has_drained() {
                continue;
            }
            let mut slots = std::mem::take(&mut self.scratch.slots);
            self.parts.peers[at].take_waiting(&mut slots);
            for slot in slots.drain(..) {
                self.step(slot, |group, env| group.on_entries_loaded(env));
                self.end_step(slot);
            }
            self.scratch.slots = slots;
        }
    }

    /// Whether [`Core::resume_drained`] has something to do.
    pub(in crate::core) fn any_drained(&self) -> bool {
        self.parts.peers.iter().any(Link::has_drained)
    }

    /// Appends the next frame for a link to `out`. Returns false if there is none. Call it until then: the turn's frame may be
    /// followed by one with snapshot parts, which must not be sent while the socket is full.
    #[inline(never)]
    pub fn take_frames(&mut self, link: LinkId, out: &mut Vec<u8>) -> bool {
        let at = link.0 as usize;
        if !self.parts.peers.get(at).is_some_and(Link::has_frames) {
            return false;
        }
        if self.parts.peers[at].wants_pulse() {
            self.send_pulse(at);
        }
        if self.parts.peers[at].may_be_idle() {
            self.finish_idle_frame(at);
        }
        self.parts.peers[at].finish(out);
        self.parts.counters.frames_out += 1;
        true
    }

    /// Links that have frames to send, added to `links`.
    pub fn links_with_frames(&mut self, links: &mut Vec<LinkId>) {
        for (at, link) in self.parts.peers.iter().enumerate() {
            if link.has_frames() {
                links.push(LinkId(at as u16));
            }
        }
    }

    /// Enables echo delays in a link's pulses. Call it right after [`Event::LinkUp`](crate::core::Event::LinkUp) if the peer understands them. Without
    /// them, the peer knows the round trip only to within a heartbeat interval.
    pub fn send_echo_delays(&mut self, link: LinkId) {
        self.parts.peers[link.0 as usize].send_echo_delays();
    }
}
