//! One connection between two cores, and the route that it takes.

use std::collections::VecDeque;

use logdrive::core::LinkId;
use logdrive::wire::{FrameView, VERSION_MAX};

use super::node::CoreAt;
use super::state::Cluster;
use crate::check::Violation;
use crate::clock::Nanos;
use crate::plan::fault::LinkTrouble;

/// Current network conditions from one node to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Route {
    /// Blocks frames and new connections.
    pub(crate) is_cut: bool,
    /// Blocks frames only.
    pub(crate) is_clogged: bool,
    pub(crate) trouble: LinkTrouble,
}

/// A unit of data in flight.
pub(crate) enum Packet {
    /// An encoded handshake message with the sender's groups.
    Groups(Vec<u8>),
    /// One frame. `damaged`: it differs from what was sent. `has_verdicts`: see `Network::frame_has_verdicts`.
    Frame { bytes: Vec<u8>, damaged: bool, has_verdicts: bool },
}

impl Packet {
    fn len(&self) -> usize {
        match self {
            Packet::Groups(bytes) | Packet::Frame { bytes, .. } => bytes.len(),
        }
    }
}

/// The connection between two cores, across reconnects.
pub(crate) struct SimConnection {
    /// Cores; side 0 belongs to the node with the lower id.
    pub(crate) ends: [CoreAt; 2],
    pub(crate) is_open: bool,
    /// Incremented on each reconnect; events from earlier generations are ignored.
    pub(crate) generation: u32,
    /// The link of a side that has finished the handshake.
    pub(crate) links: [Option<LinkId>; 2],
    /// Packets in flight **to** each side, with their arrival times.
    queues: [VecDeque<(Nanos, Packet)>; 2],
    bytes: [usize; 2],
    /// Since when each side's core has left its socket unread.
    unread_since: [Option<Nanos>; 2],
    /// Frames were lost, duplicated or reordered, so the connection is reset when the fault ends.
    pub(crate) is_disturbed: bool,
    /// The latest frame with parts of a snapshot **to** each side, if the run repeats those.
    pub(super) last_parts: [Option<Vec<u8>>; 2],
    /// The last handshake was refused.
    pub(crate) is_refused: bool,
    /// It is dialled whenever it is closed. Any other is dialled only while it is wanted.
    pub(crate) is_kept: bool,
    /// Side 0 has asked for it, and has not had it since.
    pub(crate) is_wanted: bool,
    /// Side 0 found it quiet after its last turn.
    pub(crate) is_quiet: bool,
}

impl SimConnection {
    pub(crate) fn new(ends: [CoreAt; 2], is_kept: bool) -> SimConnection {
        SimConnection {
            ends,
            is_open: false,
            generation: 0,
            links: [None; 2],
            queues: [VecDeque::new(), VecDeque::new()],
            bytes: [0; 2],
            unread_since: [None; 2],
            is_disturbed: false,
            last_parts: [None, None],
            is_refused: false,
            is_kept,
            is_wanted: false,
            is_quiet: false,
        }
    }

    /// Queues a packet for a side, ahead of the last frame if it `overtakes`. Returns its arrival time.
    pub(crate) fn put(&mut self, to: usize, arrival: Nanos, packet: Packet, overtakes: bool) -> Nanos {
        let queue = &mut self.queues[to];
        self.bytes[to] += packet.len();
        if overtakes && queue.back().is_some_and(|last| matches!(last.1, Packet::Frame { .. })) {
            let arrival = queue.back().map_or(arrival, |last| last.0);
            let at = queue.len() - 1;
            queue.insert(at, (arrival, packet));
            return arrival;
        }
        let arrival = queue.back().map_or(arrival, |last| last.0.max(arrival));
        queue.push_back((arrival, packet));
        arrival
    }

    /// Removes the first packet for a side, if it has arrived.
    pub(crate) fn take_due(&mut self, to: usize, now: Nanos) -> Option<Packet> {
        if !self.is_open || self.queues[to].front()?.0 > now {
            return None;
        }
        let (_, packet) = self.queues[to].pop_front()?;
        self.bytes[to] -= packet.len();
        Some(packet)
    }

    /// Closes the connection and drops the packets in flight.
    pub(crate) fn close(&mut self) {
        self.is_open = false;
        self.is_disturbed = false;
        self.queues.iter_mut().for_each(VecDeque::clear);
        self.last_parts = [None, None];
        self.bytes = [0; 2];
        self.unread_since = [None; 2];
    }

    /// Notes whether a side reads its socket. Returns for how long it has not.
    pub(crate) fn note_reading(&mut self, to: usize, now: Nanos, is_paused: bool) -> Nanos {
        self.unread_since[to] = is_paused.then(|| self.unread_since[to].unwrap_or(now));
        self.unread_since[to].map_or(0, |since| now - since)
    }

    /// Whether the bytes in flight fill the sender's socket buffer.
    pub(crate) fn is_socket_full(&self, to: usize, socket_bytes: usize) -> bool {
        self.bytes[to] >= socket_bytes
    }
}

pub(super) fn is_standing(cluster: &Cluster, ends: [CoreAt; 2]) -> bool {
    let [ours, theirs] =
        ends.map(|at| (cluster.cores[at.0].id, cluster.nodes[cluster.node_of(at)].cores.len() as u16));
    logdrive::core::is_standing(ours, theirs)
}

/// Whether a link stays open whatever the dynamic groups need. Call it before there are any.
pub(super) fn is_kept(cluster: &Cluster, ends: [CoreAt; 2]) -> bool {
    let [ours, theirs] = ends.map(|at| cluster.groups_of(at));
    is_standing(cluster, ends) || ours.iter().any(|group| theirs.iter().any(|other| other.id == group.id))
}

/// Parses a frame as its receiver will. Every frame that a core emits must parse.
pub(crate) fn parse_own_frame(frame: &[u8]) -> Result<FrameView<'_>, Box<Violation>> {
    FrameView::parse(frame, VERSION_MAX)
        .map_err(|error| Violation::new("frames can be read by their sender", error.to_string()))
}
