//! The calls with which the runtime connects links and collects their frames.

use std::time::Duration;

use logdrive_shard::{Moment, NodeId};
use logdrive_wal::Disk;

use crate::activities::peers::links::{hello, links_with_frames, set_link_version, take_frames};
use crate::api::StateMachine;
use crate::ids::{CoreId, LinkId};
use crate::owners::peers::demand::WantedLink;
use crate::owners::peers::link::LinkDemand;
use crate::owners::peers::timing::HALF_LIFE;
use crate::state::Core;
use crate::wire::{PeerHello, Splice};

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// The handshake for a peer. It lists every configured group with its slot, because memberships may change while the connection lasts.
    pub fn hello(&self) -> PeerHello {
        hello(&self.inner.parts)
    }

    /// The link to a peer core, after [`Event::LinkUp`](crate::Event::LinkUp).
    pub fn link_of(&self, node: NodeId, core: CoreId) -> Option<LinkId> {
        self.inner.parts.peers.find(node, core)
    }

    /// The highest durable end of its log that a peer core has reported. The node remembers it, to refuse a peer that returns with
    /// less.
    pub fn peer_durable_end(&self, link: LinkId) -> u64 {
        self.inner.parts.peers[link.0 as usize].peer_durable_end()
    }

    /// The boot of the peer on the last connection of a link.
    pub fn peer_boot(&self, link: LinkId) -> u64 {
        self.inner.parts.peers[link.0 as usize].boot()
    }

    /// Sets the frame version that both ends agreed on. Call it right after [`Event::LinkUp`](crate::Event::LinkUp). The default is the highest
    /// version that this build supports.
    ///
    /// # Panics
    /// If this build does not support the version.
    pub fn set_link_version(&mut self, link: LinkId, version: u16) {
        set_link_version(&mut self.inner.parts, &self.inner.rafts, link, version);
    }

    /// Has the next turn send the periodic pulses if they are due within half an interval, and returns whether they are. Idle cores
    /// that call this whenever they wake fall into step with their peers, and so wake less often. If the round trip is half to
    /// a whole interval, they pulse once per round trip instead.
    #[doc(hidden)]
    pub fn pulse_early(&mut self, now: Moment) -> bool {
        self.inner.parts.peers.expedite_pulse(now)
    }

    /// Appends the next frame for a link to `out`. Returns false if there is none. Call it until then: the turn's frame may be
    /// followed by one with snapshot parts, which must not be sent while the socket is full.
    #[inline(never)]
    pub fn take_frames(&mut self, link: LinkId, out: &mut Vec<u8>) -> bool {
        take_frames(&mut self.inner.parts, link, out, None)
    }

    /// Like [`Core::take_frames`], but adds large payloads to `splices` instead of copying them into `out`.
    #[inline(never)]
    #[doc(hidden)]
    pub fn take_spliced_frames(
        &mut self,
        link: LinkId,
        out: &mut Vec<u8>,
        splices: &mut Vec<Splice>,
    ) -> bool {
        take_frames(&mut self.inner.parts, link, out, Some(splices))
    }

    /// Links that have frames to send, added to `links`.
    pub fn links_with_frames(&mut self, links: &mut Vec<LinkId>) {
        links_with_frames(&self.inner.parts.peers, links);
    }

    /// Enables echo delays in a link's pulses. Call it right after [`Event::LinkUp`](crate::Event::LinkUp) if the peer understands them. Without
    /// them, the peer knows the round trip only to within a heartbeat interval.
    pub fn send_echo_delays(&mut self, link: LinkId) {
        self.inner.parts.peers[link.0 as usize].send_echo_delays();
    }

    /// Lets a connection pulse rarely while no group needs it, in a cluster of more than nine nodes. Call it after
    /// [`Core::set_link_version`]. With `may_close`, it can become [`LinkDemand::Spare`]. Both ends must agree on that, and each core
    /// must keep one link to every node.
    pub fn allow_quiet(&mut self, link: LinkId, may_close: bool) {
        self.inner.parts.peers[link.0 as usize].allow_quiet(self.inner.parts.now, may_close);
    }

    /// What this core needs of a link's connection.
    pub fn link_demand(&self, link: LinkId) -> LinkDemand {
        self.inner.parts.peers[link.0 as usize].demand()
    }

    /// The next node with a link that has woken up. Spare links to it that were closed must be opened again.
    #[inline]
    pub fn pop_woken_node(&mut self) -> Option<NodeId> {
        self.inner.parts.peers.pop_woken()
    }

    /// With its number of cores, declares that links to a node are opened on demand. Otherwise this core must be linked to all of them.
    /// Call it before each [`Event::LinkUp`](crate::Event::LinkUp).
    #[doc(hidden)]
    pub fn set_links_on_demand(&mut self, node: NodeId, cores: Option<u16>) {
        self.inner.parts.peers.demand.set_cores(node, cores);
    }

    /// The next link that a core of this node must dial until it succeeds.
    #[inline]
    #[doc(hidden)]
    pub fn pop_wanted_link(&mut self) -> Option<WantedLink> {
        self.inner.parts.peers.demand.pop_dial()
    }

    /// How much longer than the configured election base a link's peer may be silent.
    #[doc(hidden)]
    pub fn link_grace(&self, link: LinkId) -> Duration {
        let (parts, link) = (&self.inner.parts, &self.inner.parts.peers[link.0 as usize]);
        link.grace(parts.now) + link.timeout().saturating_sub(parts.settings.shard.election_base)
    }

    /// The shortest election base that this core may come to use.
    #[doc(hidden)]
    pub fn shortest_timeout(&self) -> Duration {
        self.inner.parts.peers.timing.shortest()
    }

    /// See `StartOptions::auto_timing`. Call it before any link is up. Half of a delay is forgotten in `half_life`, or in three minutes.
    #[doc(hidden)]
    pub fn set_auto_timing(&mut self, half_life: Option<Duration>) {
        self.inner.parts.peers.timing.make_automatic(half_life.unwrap_or(HALF_LIFE));
    }
}
