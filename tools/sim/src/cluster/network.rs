//! Connections between cores of different nodes. Each direction carries whole frames, which may be delayed or
//! blocked, and on a bad link also lost, duplicated, reordered or corrupted.
//!
//! Every connection starts with the production handshake, in which each side validates the other's `Hello`.

use logdrive::core::{Event as CoreEvent, LinkId};
use logdrive::node::{Own, judge};
use logdrive::wire::history::Meeting;
use logdrive::wire::{FrameView, Handshake, Hello, SnapshotVerdict, Versions};
use logdrive_shard::{NodeId, Random};

use super::connection::{Packet, Route, SimConnection, is_kept, is_standing, parse_own_frame};
use super::frame_filter::{FrameFilter, says};
use super::node::{CLUSTER, CoreAt};
use super::state::Cluster;
use super::timeline::{Timeline, WorldEvent};
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::{MILLISECOND, Nanos};
use crate::counts::{Counts, Tally};
use crate::plan::fault::LinkTrouble;
use crate::plan::inputs::{Plan, Profile};
use crate::plan::setup::Setup;
use crate::random::{RandomPurpose, chance, stream, within};
use crate::trace::Trace;

/// Maximum number of frame buffers kept for reuse.
const SPARES_MAX: usize = 256;

/// All connections, and the conditions on the routes between nodes.
pub(crate) struct Network {
    pub(super) connections: Vec<SimConnection>,
    is_on_demand: bool,
    node_count: usize,
    /// Indexed by `from * node_count + to`.
    routes: Vec<Route>,
    /// The frame filters of active traps.
    muted: Vec<FrameFilter>,
    slow_to_notice: Option<usize>,
    frame_has_verdicts: bool,
    random: Random,
    spare_frames: Vec<Vec<u8>>,
}

impl Network {
    pub(crate) fn new(plan: &Plan) -> Network {
        let node_count = plan.nodes as usize;
        Network {
            connections: Vec::new(),
            is_on_demand: plan.has_links_on_demand(),
            node_count,
            routes: vec![Route::default(); node_count * node_count],
            muted: Vec::new(),
            slow_to_notice: None,
            frame_has_verdicts: true,
            random: stream(plan.seed, RandomPurpose::Network, 0),
            spare_frames: Vec::new(),
        }
    }

    pub(crate) fn connections(&self) -> &[SimConnection] {
        &self.connections
    }

    /// Whether the arriving frame refuses a vote or answers a snapshot. Few do, so most checks need not parse the others.
    pub(crate) fn frame_has_verdicts(&self) -> bool {
        self.frame_has_verdicts
    }

    pub(crate) fn set_routes(&mut self, routes: Vec<Route>, muted: Vec<FrameFilter>) {
        (self.routes, self.muted) = (routes, muted);
    }

    /// Makes one peer, and only that one, slow to notice that a node stops.
    pub(crate) fn set_slow_to_notice(&mut self, peer: Option<usize>) {
        self.slow_to_notice = peer;
    }

    /// Keeps the buffer of a delivered frame for reuse.
    pub(crate) fn recycle(&mut self, bytes: Vec<u8>) {
        if self.spare_frames.len() < SPARES_MAX {
            self.spare_frames.push(bytes);
        }
    }

    pub(crate) fn make_connections(&mut self, timeline: &mut Timeline, cluster: &Cluster) {
        for a in 0..cluster.cores.len() {
            for b in a + 1..cluster.cores.len() {
                if cluster.cores[a].node != cluster.cores[b].node {
                    let ends = [CoreAt(a), CoreAt(b)];
                    self.connections
                        .push(SimConnection::new(ends, !self.is_on_demand || is_kept(cluster, ends)));
                    let connection = self.connections.len() as u32 - 1;
                    timeline.put_after(MILLISECOND, WorldEvent::Connect { connection });
                }
            }
        }
    }

    pub(crate) fn nodes_of(&self, cluster: &Cluster, connection: usize) -> [usize; 2] {
        self.connections[connection].ends.map(|core| cluster.cores[core.0].node)
    }

    fn route(&self, from: usize, to: usize) -> &Route {
        &self.routes[from * self.node_count + to]
    }

    /// Whether frames travel from one node to another intact, in order and on time.
    pub(crate) fn route_is_clear(&self, from: usize, to: usize) -> bool {
        *self.route(from, to) == Default::default()
    }

    /// Whether nothing travels from one node to another.
    pub(crate) fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.route(from, to).is_cut || self.route(from, to).is_clogged
    }

    fn connect_later(&mut self, timeline: &mut Timeline, connection: usize, pause: std::ops::Range<Nanos>) {
        let at = timeline.now() + within(&mut self.random, pause);
        timeline.put(at, WorldEvent::Connect { connection: connection as u32 });
    }

    fn hello(&self, cluster: &mut Cluster, connection: usize, side: usize) -> Hello {
        let ends = self.connections[connection].ends;
        let [here, there] = [ends[side], ends[1 - side]].map(|core| {
            let state = &cluster.cores[core.0];
            (state.node, state.id)
        });
        let (to_node, node) = (cluster.nodes[there.0].id, &cluster.nodes[here.0]);
        let (boot, names, incarnation) = (node.boot, cluster.cores[ends[side].0].names, node.incarnation);
        let cores = node.cores.len() as u16;
        let (id, remembered) = (node.id, node.memory.remembered(to_node, there.1));
        let live = cluster.cores[ends[side].0].live.as_mut();
        let hello = Hello {
            versions: Versions::OURS,
            cluster: CLUSTER,
            node: id,
            core: here.1,
            cores,
            incarnation,
            boot,
            names,
            durable_end: live.map_or(0, |live| live.core.wal().durable_end()),
            to_node,
            to_core: there.1,
            remembered,
        };
        // Round-trip it through the codec.
        let mut bytes = Vec::new();
        Handshake::Hello(hello).encode(&mut bytes);
        match Handshake::decode(&bytes) {
            Ok(Handshake::Hello(read)) => read,
            _ => hello,
        }
    }

    /// Whether packets can reach a side now. Otherwise they are delivered when the route clears or the core resumes.
    pub(crate) fn can_deliver(
        &self,
        now: Nanos,
        cluster: &Cluster,
        connection: usize,
        generation: u32,
        to: usize,
    ) -> bool {
        let nodes = self.nodes_of(cluster, connection);
        let state = &self.connections[connection];
        let route = self.route(nodes[1 - to], nodes[to]);
        let is_current = state.is_open && state.generation == generation;
        is_current && !route.is_cut && !route.is_clogged && cluster.stalled_until(state.ends[to]) <= now
    }

    /// Whether a side's core leaves its socket unread, as the runtime does when asked to. If so, it looks again later. Pulses wait
    /// in that socket too, so the pause must end before it costs contact.
    pub(crate) fn is_unread(
        &mut self,
        timeline: &mut Timeline,
        cluster: &Cluster,
        (connection, to): (usize, usize),
        pause_max: Nanos,
    ) -> Result<bool, Box<Violation>> {
        let state = &mut self.connections[connection];
        let live = cluster.cores[state.ends[to].0].live.as_ref();
        let is_paused = live.zip(state.links[to]).is_some_and(|(live, link)| live.core.pauses_link(link));
        let paused_for = state.note_reading(to, timeline.now(), is_paused);
        ensure(paused_for <= pause_max, "pulses are read while the log is behind", || {
            format!("a socket was not read for {} ms", paused_for / MILLISECOND)
        })?;
        if is_paused {
            let (connection, generation, to) = (connection as u32, state.generation, to as u8);
            timeline.put_after(MILLISECOND, WorldEvent::Arrive { connection, generation, to });
        }
        Ok(is_paused)
    }

    /// Removes the next packet that has arrived at a side.
    pub(crate) fn take_due(&mut self, now: Nanos, connection: usize, to: usize) -> Option<Packet> {
        let packet = self.connections[connection].take_due(to, now)?;
        if let Packet::Frame { has_verdicts, .. } = packet {
            self.frame_has_verdicts = has_verdicts;
        }
        Some(packet)
    }

    pub(crate) fn link_up(
        &mut self,
        now: Nanos,
        cluster: &mut Cluster,
        connection: usize,
        side: usize,
        bytes: &[u8],
    ) -> CheckResult {
        let ends = self.connections[connection].ends;
        let (core, may_close) = (ends[side], !is_standing(cluster, ends));
        let Ok(Handshake::Groups(hello)) = Handshake::decode(bytes) else {
            return Err(Violation::new("handshakes can be read", "cannot decode the group table"));
        };
        let cores = cluster.nodes[cluster.node_of(ends[1 - side])].cores.len() as u16;
        if let Some(live) = &mut cluster.cores[core.0].live {
            live.core.set_links_on_demand(hello.node, self.is_on_demand.then_some(cores));
        }
        cluster.input(now, core, CoreEvent::LinkUp { hello: &hello });
        let Some(live) = &mut cluster.cores[core.0].live else { return Ok(()) };
        let Some(link) = live.core.link_of(hello.node, hello.core) else {
            return Err(Violation::new(
                "a link comes up",
                format!("to core {} of node {}", hello.core.0, hello.node),
            ));
        };
        live.core.send_echo_delays(link);
        if self.is_on_demand {
            live.core.allow_quiet(link, may_close);
        }
        self.connections[connection].is_wanted &= side != 0;
        if live.connections.len() <= usize::from(link.0) {
            live.connections.resize(usize::from(link.0) + 1, usize::MAX);
        }
        live.connections[usize::from(link.0)] = connection;
        self.connections[connection].links[side] = Some(link);
        Ok(())
    }

    pub(crate) fn remember_end(
        &self,
        cluster: &mut Cluster,
        core: CoreAt,
        connection: usize,
        side: usize,
        link: LinkId,
    ) {
        let peer = &cluster.cores[self.connections[connection].ends[1 - side].0];
        let (peer_node, peer_core) = (peer.node, peer.id);
        let (peer_id, boot) = (cluster.nodes[peer_node].id, cluster.nodes[peer_node].boot);
        let state = &cluster.cores[core.0];
        let Some(live) = &state.live else { return };
        let end = live.core.peer_durable_end(link);
        let _ = cluster.nodes[state.node].memory.remember_end(peer_id, peer_core, boot, end);
    }

    /// Resets a connection. Each side notices after its own delay; then they reconnect.
    pub(crate) fn reset(&mut self, timeline: &mut Timeline, connection: usize, notice: [Nanos; 2]) {
        let state = &mut self.connections[connection];
        if !state.is_open {
            return;
        }
        state.close();
        let generation = state.generation;
        for (side, notice) in notice.into_iter().enumerate() {
            let event = WorldEvent::Down { connection: connection as u32, generation, side: side as u8 };
            timeline.put_after(notice, event);
        }
        let first = notice[0].max(notice[1]);
        self.connect_later(timeline, connection, first..first + 30 * MILLISECOND);
    }

    pub(crate) fn side_down(
        &mut self,
        now: Nanos,
        cluster: &mut Cluster,
        connection: usize,
        generation: u32,
        side: usize,
    ) -> CheckResult {
        let node = self.nodes_of(cluster, connection)[side];
        let stalled_until = cluster.stalled_until(self.connections[connection].ends[side]);
        let state = &mut self.connections[connection];
        if state.generation != generation || state.is_open || !cluster.nodes[node].is_up {
            return Ok(());
        }
        if stalled_until > now {
            return Ok(()); // The core notices when it resumes.
        }
        if let Some(link) = state.links[side].take() {
            let core = state.ends[side];
            cluster.input(now, core, CoreEvent::LinkDown { link });
        }
        Ok(())
    }

    /// Resets a stopped node's connections. Peers notice quickly if its kernel survived, and possibly late if
    /// not.
    pub(crate) fn node_is_gone(
        &mut self,
        timeline: &mut Timeline,
        cluster: &Cluster,
        node: usize,
        silently: bool,
    ) {
        for connection in 0..self.connections.len() {
            let nodes = self.nodes_of(cluster, connection);
            let Some(side) = (0..2).find(|&side| nodes[side] == node) else { continue };
            let slow = match self.slow_to_notice {
                Some(slow) => nodes[1 - side] == slow,
                None => silently && chance(&mut self.random, 2),
            };
            let patience = if slow { 400 * MILLISECOND } else { 2 * MILLISECOND };
            let mut notice = [0; 2];
            notice[1 - side] = self.random.below(patience);
            if self.slow_to_notice.is_some() && slow {
                notice[1 - side] = patience;
            }
            self.reset(timeline, connection, notice);
            self.connections[connection].links[side] = None;
            self.connections[connection].is_wanted &= side != 0;
        }
    }

    /// Delivers the events held up by a pause or a blocked route.
    pub(crate) fn deliver_delayed(&mut self, timeline: &mut Timeline) {
        for connection in 0..self.connections.len() {
            let state = &self.connections[connection];
            let (generation, is_open) = (state.generation, state.is_open);
            let hung = state.links.map(|link| link.is_some());
            for to in [0, 1_usize] {
                let at = timeline.now() + self.random.below(MILLISECOND);
                let connection = connection as u32;
                if is_open {
                    timeline.put(at, WorldEvent::Arrive { connection, generation, to: to as u8 });
                } else if hung[to] {
                    timeline.put(at, WorldEvent::Down { connection, generation, side: to as u8 });
                }
            }
        }
    }

    /// Resets the connections that cross a cut.
    pub(crate) fn reset_cut_connections(&mut self, timeline: &mut Timeline, cluster: &Cluster) {
        for connection in 0..self.connections.len() {
            let [a, b] = self.nodes_of(cluster, connection);
            if self.route(a, b).is_cut || self.route(b, a).is_cut {
                let notice = [(); 2].map(|()| self.random.below(50 * MILLISECOND));
                self.reset(timeline, connection, notice);
            }
        }
    }

    /// Whether an active filter drops this frame.
    fn is_muted(&self, cluster: &Cluster, from: usize, to: CoreAt, frame: &[u8]) -> bool {
        self.muted.iter().any(|muted| {
            let is_meant = match *muted {
                FrameFilter::Leader { from: speaker, to: hearer, .. } => {
                    (speaker, hearer) == (from, cluster.node_of(to))
                }
                FrameFilter::Repairs { to: hearer } => hearer == cluster.node_of(to),
            };
            is_meant && parse_own_frame(frame).is_ok_and(|frame| says(cluster, muted, to, &frame))
        })
    }
}

/// Opens connections and sends packets over them.
pub(crate) struct Links<'a> {
    pub(crate) setup: &'a Setup,
    pub(crate) timeline: &'a mut Timeline,
    pub(crate) cluster: &'a mut Cluster,
    pub(crate) network: &'a mut Network,
    pub(crate) trace: &'a mut Trace,
    pub(crate) reached: &'a mut Counts,
}

impl Links<'_> {
    pub(crate) fn connect(&mut self, connection: usize) -> CheckResult {
        let nodes = self.network.nodes_of(self.cluster, connection);
        let [a, b] = nodes;
        let state = &self.network.connections[connection];
        if state.is_open || !(state.is_kept || state.is_wanted) {
            return Ok(());
        }
        let route_is_clear = !self.network.route(a, b).is_cut && !self.network.route(b, a).is_cut;
        let is_ready = |node: usize, core: CoreAt| {
            self.cluster.nodes[node].responds(self.timeline.now())
                && self.cluster.stalled_until(core) <= self.timeline.now()
        };
        let ready = nodes.iter().zip(state.ends).all(|(&node, core)| is_ready(node, core));
        if !route_is_clear || !ready || state.links != [None, None] {
            self.network.connect_later(self.timeline, connection, 10 * MILLISECOND..30 * MILLISECOND);
            return Ok(());
        }
        let hellos = [
            self.network.hello(self.cluster, connection, 0),
            self.network.hello(self.cluster, connection, 1),
        ];
        for side in [0, 1] {
            if !self.judge(connection, side, &hellos[1 - side])? {
                self.network.connections[connection].is_refused = true;
                self.network.connect_later(self.timeline, connection, 200 * MILLISECOND..2_000 * MILLISECOND);
                return Ok(());
            }
        }
        self.network.connections[connection].is_open = true;
        self.network.connections[connection].is_refused = false;
        self.network.connections[connection].generation += 1;
        for side in [0, 1] {
            let core = self.network.connections[connection].ends[side];
            let Some(live) = &self.cluster.cores[core.0].live else { continue };
            let mut bytes = Vec::new();
            Handshake::Groups(live.core.hello()).encode(&mut bytes);
            self.send(connection, 1 - side, Packet::Groups(bytes), false);
        }
        Ok(())
    }

    /// Whether one side accepts the other. It must refuse if either has lost data, and accept otherwise.
    fn judge(&mut self, connection: usize, side: usize, hello: &Hello) -> Result<bool, Box<Violation>> {
        let own_hello = self.network.hello(self.cluster, connection, side);
        let members: Vec<NodeId> = self.cluster.nodes.iter().map(|node| node.id).collect();
        let own = Own {
            cluster: CLUSTER,
            node: own_hello.node,
            incarnation: own_hello.incarnation,
            boot: own_hello.boot,
            names: &own_hello.names,
            cores: own_hello.cores,
            durable_end: own_hello.durable_end,
            members: &members,
            dialled: (side == 0).then_some((hello.node, hello.core)),
        };
        let nodes = self.network.nodes_of(self.cluster, connection);
        if self.cluster.disaster.have_returned
            && nodes.iter().any(|node| self.cluster.disaster.intact.contains(node))
        {
            return Ok(self.meet(nodes[side], nodes[1 - side]));
        }
        let has_lost_data = nodes.iter().any(|&node| self.cluster.nodes[node].has_lost_data);
        let node = &mut self.cluster.nodes[nodes[side]];
        match judge(&own, &node.memory, hello) {
            Ok(_) if has_lost_data => Err(Violation::new(
                "a node that lost data is refused",
                format!("node {} accepted node {} in boot {}", own.node, hello.node, hello.boot),
            )
            .on_node(own.node)),
            Ok(_) => {
                let _ = node.memory.remember(hello);
                Ok(true)
            }
            Err(reject) if has_lost_data => {
                let reject = reject.to_string();
                self.reached.tally("handshakes refused");
                if !self.network.connections[connection].is_refused {
                    let told = own.node.0 as usize - 1;
                    self.trace.note(
                        self.timeline.now(),
                        self.cluster.nodes[told].id,
                        format!("refuses node {}: {reject}", hello.node),
                    );
                }
                Ok(false)
            }
            Err(reject) => Err(Violation::new(
                "an intact node is accepted",
                format!("node {} refuses node {}: {reject}", own.node, hello.node),
            )
            .on_node(own.node)),
        }
    }

    /// Whether a node accepts a peer by their histories alone, as if no survivor had known the nodes that were lost.
    fn meet(&mut self, node: usize, peer: usize) -> bool {
        let [own, theirs] = [node, peer].map(|node| self.cluster.disaster.standing(node));
        let (left_out, is_accepted) = match own.meet(false, self.cluster.nodes[peer].id, &theirs.claim(false))
        {
            Meeting::Accept => (None, true),
            Meeting::Become(new) => (new.is_left_out.then_some(node), true),
            Meeting::LeftOut => (Some(node), false),
            Meeting::PeerLeftOut => (Some(peer), false),
            Meeting::NotYet | Meeting::Unrelated => (None, false),
        };
        if let Some(node) = left_out {
            self.cluster.disaster.standings.entry(node).or_default().is_left_out = true;
            self.cluster.nodes[node].registry.set_left_out(true);
        }
        is_accepted
    }

    fn send(&mut self, connection: usize, to: usize, packet: Packet, overtakes: bool) {
        let takes = self.setup.shape.frame_takes(&mut self.network.random);
        let [a, b] = self.network.nodes_of(self.cluster, connection);
        let (from_node, to_node) = if to == 1 { (a, b) } else { (b, a) };
        let slow = self.network.route(from_node, to_node).trouble.delay;
        let extra = if slow > 0 { self.network.random.below(slow) } else { 0 };
        let state = &mut self.network.connections[connection];
        let arrival = state.put(to, self.timeline.now() + takes + extra, packet, overtakes);
        let generation = state.generation;
        let (connection, to) = (connection as u32, to as u8);
        self.timeline.put(arrival, WorldEvent::Arrive { connection, generation, to });
    }

    /// In some of the network profile's runs with configured groups, a snapshot's last parts come again
    /// after the receiver has the whole file. Other duplicates hardly ever outlast their transfer.
    pub(crate) fn maybe_repeat_parts(
        &mut self,
        connection: usize,
        to: usize,
        frame: &[u8],
        view: &FrameView<'_>,
    ) {
        let (plan, shape) = (&self.setup.plan, &self.setup.shape);
        // Every other seed to which `--all-profiles` gives this profile.
        let is_chosen = plan.profile == Profile::Network && plan.seed % 12 == 8 && !shape.is_dynamic;
        if !is_chosen || !shape.has_whims || shape.is_faultless {
            return;
        }
        let last_parts = &mut self.network.connections[connection].last_parts;
        if view.snapshot_parts().next().is_some() && view.snapshot_offers().next().is_none() {
            last_parts[to] = Some(frame.to_vec());
        }
        if view.snapshot_answers().any(|(_, answer)| answer.verdict == SnapshotVerdict::Here)
            && let Some(bytes) = last_parts[1 - to].take()
        {
            self.send(
                connection,
                1 - to,
                Packet::Frame { bytes, damaged: false, has_verdicts: false },
                false,
            );
        }
    }

    /// Sends a frame, subject to the link's faults.
    pub(crate) fn send_frame(&mut self, connection: usize, to: usize, frame: &[u8], has_verdicts: bool) {
        let [a, b] = self.network.nodes_of(self.cluster, connection);
        let trouble =
            if to == 1 { self.network.route(a, b).trouble } else { self.network.route(b, a).trouble };
        if self.network.is_muted(
            self.cluster,
            if to == 1 { a } else { b },
            self.network.connections[connection].ends[to],
            frame,
        ) {
            self.reached.tally("frames lost");
            self.network.connections[connection].is_disturbed = true;
            return;
        }
        let mut bytes = self.network.spare_frames.pop().unwrap_or_default();
        bytes.clear();
        bytes.extend_from_slice(frame);
        if trouble == LinkTrouble::default() {
            self.send(connection, to, Packet::Frame { bytes, damaged: false, has_verdicts }, false);
            return;
        }
        let random = &mut self.network.random;
        let mut strikes = |permille: u16| random.below(1_000) < u64::from(permille);
        let (lost, twice) = (strikes(trouble.lost_permille), strikes(trouble.twice_permille));
        let (overtakes, damaged) = (strikes(trouble.overtakes_permille), strikes(trouble.damaged_permille));
        for (happened, what) in
            [(lost, "frames lost"), (twice, "frames doubled"), (overtakes, "frames reordered")]
        {
            if happened {
                self.reached.tally(what);
                self.network.connections[connection].is_disturbed = true;
            }
        }
        if lost {
            return;
        }
        if twice {
            self.send(
                connection,
                to,
                Packet::Frame { bytes: bytes.clone(), damaged: false, has_verdicts },
                false,
            );
        }
        if damaged {
            let bit = self.network.random.below(bytes.len() as u64 * 8) as usize;
            bytes[bit / 8] ^= 1 << (bit % 8);
            self.reached.tally("frames damaged");
        }
        self.send(connection, to, Packet::Frame { bytes, damaged, has_verdicts }, overtakes);
    }
}
