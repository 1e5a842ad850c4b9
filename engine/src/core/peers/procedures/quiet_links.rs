//! Deciding which links no group needs, and waking them again. `peers/link/quiet.rs` has the protocol.

use std::time::Duration;

use logdrive_shard::{NodeId, VOTERS_MAX};
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::peers::link::quiet::LinkDemand;
use crate::core::state::Core;
use crate::ids::LinkId;

/// With fewer peers, all links stay active: they cost little, and failures show sooner.
const QUIET_FROM_PEERS: usize = VOTERS_MAX;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Lets a connection pulse rarely while no group needs it, in a cluster of more than nine nodes. Call it after
    /// [`Core::set_link_version`]. With `may_close`, it can become [`LinkDemand::Spare`]. Both ends must agree on that, and each core
    /// must keep one link to every node.
    pub fn allow_quiet(&mut self, link: LinkId, may_close: bool) {
        self.parts.peers[link.0 as usize].allow_quiet(self.parts.now, may_close);
    }

    /// What this core needs of a link's connection.
    pub fn link_demand(&self, link: LinkId) -> LinkDemand {
        self.parts.peers[link.0 as usize].demand()
    }

    /// The next node with a link that has woken up. Spare links to it that were closed must be opened again.
    #[inline]
    pub fn pop_woken_node(&mut self) -> Option<NodeId> {
        self.parts.peers.pop_woken()
    }

    /// How much longer than usual a link's peer may be silent.
    pub(crate) fn link_grace(&self, link: LinkId) -> Duration {
        self.parts.peers[link.0 as usize].grace(self.parts.now)
    }

    pub(super) fn maybe_become_idle(&mut self, at: usize) {
        if self.parts.peers[at].poll_idle_check(self.parts.now)
            && self.parts.peers.has_nodes(QUIET_FROM_PEERS)
            && !self.parts.peers[at].slots().iter().rev().any(|&slot| self.needs_link(slot, at))
        {
            self.parts.peers[at].become_idle();
        }
    }

    /// Whether a group that has a slot at both ends depends on the link. A configured group has a slot on every node.
    pub(super) fn needs_link(&self, slot: u32, at: usize) -> bool {
        let (group, link) = (&self.raft[slot as usize], &self.parts.peers[at]);
        self.parts.groups.table().is_dynamic(slot)
            || link.redirects(slot)
            || group.leader() == link.node()
            || group.membership().contains(link.node())
            || group.committed_membership().1.contains(link.node())
    }

    pub(super) fn wake_link(&mut self, at: usize) {
        if self.parts.peers.wake(at, self.parts.now) {
            self.send_pulse(at);
        }
    }

    pub(super) fn on_peer_idle(&mut self, at: usize, is_idle: bool) {
        self.parts.peers[at].set_peer_idle(is_idle);
        if !is_idle {
            self.wake_link(at);
        }
    }

    /// Wakes a link if its frame holds a message, and adds any change of state to the frame.
    #[cold]
    pub(super) fn finish_idle_frame(&mut self, at: usize) {
        if self.parts.peers[at].has_messages() {
            self.wake_link(at);
        }
        self.parts.peers[at].announce_idle();
    }
}
