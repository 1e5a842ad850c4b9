//! The mesh between a node's cores, and client connections. Endpoints and lanes are production code
//! ([`logdrive::mesh`]). This module schedules the lanes and shadows their contents to detect lost,
//! duplicated, reordered or misdelivered answers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use logdrive::api::Error;
use logdrive::core::{CoreId, Event as CoreEvent, Slot};
use logdrive::mesh::{Batch, Kind, Lane, PortKey};
use logdrive_shard::{GroupId, LogIndex, NodeId, Random};

use super::clients::Clients;
use super::history::RequestHistory;
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::{MICROSECOND, MILLISECOND, Nanos};
use crate::cluster::node::CoreAt;
use crate::cluster::state::Cluster;
use crate::cluster::timeline::{Timeline, WorldEvent};
use crate::counts::{Counts, Tally};
use crate::plan::inputs::Plan;
use crate::plan::setup::Setup;
use crate::random::{RandomPurpose, chance, stream, within};
use crate::trace::{Trace, TraceEvent};

/// Typical lane latencies. Each lane draws one per boot.
const PACES: [Nanos; 4] = [2 * MICROSECOND, 20 * MICROSECOND, 200 * MICROSECOND, 2 * MILLISECOND];

/// Maximum extra delay when a lane is occasionally served late.
const RARELY: Nanos = 20 * MILLISECOND;

/// A client reconnects once in this many requests.
const LEAVES_ONE_IN: u64 = 16;

/// One request in this many has a very short timeout.
const HURRIES_ONE_IN: u64 = 32;

/// The client number of requests made by the simulator itself.
pub(crate) const ANONYMOUS_CLIENT: u32 = u32::MAX;

type AttemptResult = Result<LogIndex, Error>;

/// A client's connection to a port of a core.
struct ClientConnection {
    client: u32,
    at: CoreAt,
    key: PortKey,
    /// Attempts that were not answered.
    waits: BTreeSet<u64>,
}

/// A record of a request in a lane.
struct RequestInFlight {
    attempt: u64,
    slot: Slot,
    crc: u32,
}

/// A record of an answer in a lane.
struct AnswerInFlight {
    attempt: u64,
    result: AttemptResult,
    crc: u32,
}

/// A lane between two cores, with its latency and expected contents. Lasts for one boot.
struct SimMeshQueue {
    lane: Lane,
    pace: Nanos,
    /// A poll of the lane is scheduled.
    is_scheduled: bool,
    requests: VecDeque<RequestInFlight>,
    answers: VecDeque<AnswerInFlight>,
}

/// The lanes of all nodes, and the connections of all clients.
pub(crate) struct SimMesh {
    /// By node, then by `sender * cores + receiver`; empty while the node is down.
    lanes: Vec<Vec<SimMeshQueue>>,
    /// Client connections by number. The next field finds the number by client and core.
    connections: BTreeMap<u32, ClientConnection>,
    connection_ids: BTreeMap<(u32, CoreAt), u32>,
    next_connection: u32,
    random: Random,
    spare_batch: Batch,
}

impl SimMesh {
    pub(crate) fn new(plan: &Plan) -> SimMesh {
        SimMesh {
            lanes: (0..plan.nodes).map(|_| Vec::new()).collect(),
            connections: BTreeMap::new(),
            connection_ids: BTreeMap::new(),
            next_connection: 0,
            random: stream(plan.seed, RandomPurpose::Mesh, 0),
            spare_batch: Batch::default(),
        }
    }

    /// Returns the client's connection to a random core of the node; `None` if the node is down.
    pub(crate) fn connect_client(&mut self, cluster: &mut Cluster, client: u32, node: usize) -> Option<u32> {
        let cores = cluster.nodes[node].cores.clone();
        let at = CoreAt(cores.start + self.random.below(cores.len() as u64) as usize);
        if let Some(&door) = self.connection_ids.get(&(client, at)) {
            // The anonymous client never disconnects, because it needs all its answers.
            if client == ANONYMOUS_CLIENT || !chance(&mut self.random, LEAVES_ONE_IN) {
                return Some(door);
            }
            self.disconnect_client(cluster, door);
        }
        let live = cluster.cores[at.0].live.as_mut()?;
        let key = live.mesh.key(Some(live.core.add_port()));
        let door = self.next_connection;
        live.mesh.open(key, door);
        self.next_connection += 1;
        self.connections.insert(door, ClientConnection { client, at, key, waits: BTreeSet::new() });
        self.connection_ids.insert((client, at), door);
        Some(door)
    }

    /// Closes a connection. Its unanswered requests keep an unknown outcome.
    fn disconnect_client(&mut self, cluster: &mut Cluster, door: u32) {
        let Some(ClientConnection { client, at, key, .. }) = self.connections.remove(&door) else {
            return;
        };
        self.connection_ids.remove(&(client, at));
        if let Some(live) = &mut cluster.cores[at.0].live
            && live.mesh.close(key)
        {
            live.core.remove_port(key.port());
        }
    }

    /// Whether a client connection is still open.
    pub(crate) fn is_connected(&self, door: u32) -> bool {
        self.connections.contains_key(&door)
    }

    /// Draws a client timeout, occasionally too short for any answer.
    pub(crate) fn patience(&mut self, setup: &Setup) -> Nanos {
        match chance(&mut self.random, HURRIES_ONE_IN) {
            true => within(&mut self.random, 1..20 * MILLISECOND),
            false => setup.shape.patience,
        }
    }

    /// After a timeout, the client either disconnects or reuses its connection.
    pub(crate) fn on_client_timeout(
        &mut self,
        cluster: &mut Cluster,
        history: &RequestHistory,
        attempt: u64,
    ) {
        if let Some(door) = history.client_history().attempts[attempt as usize].door
            && chance(&mut self.random, 2)
        {
            self.disconnect_client(cluster, door);
        }
    }

    /// Creates the lanes for a new boot.
    pub(crate) fn begin_boot(&mut self, cluster: &Cluster, node: usize) {
        let cores = cluster.nodes[node].cores.len();
        let random = &mut self.random;
        self.lanes[node] = (0..cores * cores)
            .map(|_| SimMeshQueue {
                lane: Lane::default(),
                pace: PACES[random.below(PACES.len() as u64) as usize],
                is_scheduled: false,
                requests: VecDeque::new(),
                answers: VecDeque::new(),
            })
            .collect();
    }

    /// Drops a stopped node's lanes and client connections.
    pub(crate) fn end_boot(&mut self, cluster: &Cluster, reached: &mut Counts, node: usize) {
        let cores = cluster.nodes[node].cores.clone();
        self.connection_ids.retain(|(_, at), _| !cores.contains(&at.0));
        self.connections.retain(|_, door| !cores.contains(&door.at.0));
        let lanes = std::mem::take(&mut self.lanes[node]);
        let lost = lanes.iter().filter(|lane| lane.lane.waiting() != (0, 0)).count() as u64;
        reached.tally_by("mesh: lanes lost with a node", lost);
    }

    fn lane(&mut self, cluster: &Cluster, at: CoreAt, from: CoreId, to: CoreId) -> &mut SimMeshQueue {
        let node = cluster.cores[at.0].node;
        &mut self.lanes[node][usize::from(from.0) * cluster.nodes[node].cores.len() + usize::from(to.0)]
    }

    /// Records an answer that a core is about to put into its lane to another core.
    pub(crate) fn expect_answer(
        &mut self,
        cluster: &Cluster,
        at: CoreAt,
        to: CoreId,
        attempt: u64,
        result: AttemptResult,
        reply: &[u8],
    ) {
        let (from, crc) = (cluster.cores[at.0].id, crc32c::crc32c(reply));
        self.lane(cluster, at, from, to).answers.push_back(AnswerInFlight { attempt, result, crc });
    }

    pub(crate) fn fill_lanes(
        &mut self,
        setup: &Setup,
        timeline: &mut Timeline,
        cluster: &mut Cluster,
        reached: &mut Counts,
        at: CoreAt,
    ) -> CheckResult {
        let state = &mut cluster.cores[at.0];
        let (node, from) = (state.node, usize::from(state.id.0));
        let Some(live) = &mut state.live else { return Ok(()) };
        let cores = cluster.nodes[node].cores.len();
        let lanes = &mut self.lanes[node];
        let (mut called, mut met, mut most) = (Vec::new(), 0, 0);
        live.mesh.leave(|to, batch| {
            let number = from * cores + usize::from(to.0);
            let lane = &mut lanes[number];
            met += u64::from(lane.lane.waiting() != (0, 0));
            lane.lane.put(batch);
            let (requests, answers) = lane.lane.waiting();
            most = most.max(requests).max(answers);
            if !std::mem::replace(&mut lane.is_scheduled, true) {
                called.push(number);
            }
        });
        let at_most = setup.shape.mesh.requests_max as usize;
        ensure(most <= at_most, "queues and budgets are within their bounds", || {
            format!("requests or answers in a lane: {most} of {at_most}")
        })
        .map_err(|broken| broken.on_node(cluster.node_id(at)))?;
        reached.tally_by("mesh: batches that met in a lane", met);
        called.into_iter().for_each(|lane| self.schedule_lane(timeline, cluster, node, lane));
        Ok(())
    }

    /// Schedules the receiving core's next poll of a lane.
    fn schedule_lane(&mut self, timeline: &mut Timeline, cluster: &Cluster, node: usize, lane: usize) {
        let (_, to) = ends_of(lane, cluster.nodes[node].cores.len());
        let slow = cluster.cores[cluster.nodes[node].cores.start + to].turn_takes;
        let pace = self.lanes[node][lane].pace;
        let random = &mut self.random;
        let delay = within(random, 0..2 * pace) + if chance(random, 64) { random.below(RARELY) } else { 0 };
        timeline.put_after(delay + slow, WorldEvent::PollMesh { node: node as u32, lane: lane as u32 });
    }

    /// Schedules the non-empty lanes of a resumed process.
    pub(crate) fn reschedule_lanes(&mut self, timeline: &mut Timeline, cluster: &Cluster, node: usize) {
        for lane in 0..self.lanes[node].len() {
            if self.lanes[node][lane].lane.waiting() != (0, 0) {
                self.lanes[node][lane].is_scheduled = true;
                self.schedule_lane(timeline, cluster, node, lane);
            }
        }
    }

    /// Describes a request that is in transit or unanswered at a node.
    pub(crate) fn why_unsettled(
        &self,
        cluster: &Cluster,
        history: &RequestHistory,
        node: usize,
    ) -> Option<(Option<GroupId>, String)> {
        let id: NodeId = cluster.nodes[node].id;
        for at in cluster.cores_of(node) {
            let live = cluster.cores[at.0].live.as_ref()?;
            let (asks, asked) = (live.mesh.unanswered(), live.mesh.asked());
            if asks > 0 || asked > 0 {
                let core = cluster.cores[at.0].id.0;
                let what = format!(
                    "core {core} of node {id} awaits {asks} answers from other cores and owes {asked}"
                );
                return Some((None, what));
            }
        }
        let cores = &cluster.nodes[node].cores;
        let door =
            self.connections.values().find(|door| cores.contains(&door.at.0) && !door.waits.is_empty())?;
        let attempt = *door.waits.first()?;
        let group = history.group_of_attempt(attempt);
        Some((Some(group), format!("attempt {attempt} at node {id} is not answered")))
    }
}

/// Carries requests and answers between the cores of a node, and hands answers to clients.
pub(crate) struct Lanes<'a> {
    pub(crate) setup: &'a Setup,
    pub(crate) timeline: &'a mut Timeline,
    pub(crate) cluster: &'a mut Cluster,
    pub(crate) mesh: &'a mut SimMesh,
    pub(crate) clients: &'a mut Clients,
    pub(crate) history: &'a mut RequestHistory,
    pub(crate) trace: &'a mut Trace,
    pub(crate) reached: &'a mut Counts,
}

impl Lanes<'_> {
    /// Submits a request at the client's core, which forwards it if another core owns the group.
    pub(crate) fn ask_at(
        &mut self,
        door: u32,
        attempt: u64,
        home: (CoreAt, Slot),
        kind: Kind,
        payload: &[u8],
    ) {
        let Some(ClientConnection { at, key, waits, .. }) = self.mesh.connections.get_mut(&door) else {
            return;
        };
        let ((owner, slot), at, key) = (home, *at, *key);
        waits.insert(attempt);
        self.history.set_door(attempt, door);
        if at == owner {
            self.cluster.input(self.timeline.now(), at, kind.event(key.port(), attempt, slot, payload));
            return;
        }
        let (from, to) = (self.cluster.cores[at.0].id, self.cluster.cores[owner.0].id);
        let Some(live) = &mut self.cluster.cores[at.0].live else { return };
        match live.mesh.ask(to, slot, key, attempt, kind, payload) {
            Ok(()) => {
                let crc = crc32c::crc32c(payload);
                self.mesh.lane(self.cluster, at, from, to).requests.push_back(RequestInFlight {
                    attempt,
                    slot,
                    crc,
                });
            }
            Err(error) => live.refusals.push((door, attempt, error)),
        }
        self.cluster.wake(self.timeline.now(), at);
    }

    /// Lets a core poll a lane.
    pub(crate) fn serve_lane(&mut self, node: usize, number: usize) -> CheckResult {
        let cores = self.cluster.nodes[node].cores.clone();
        let (_, to) = ends_of(number, cores.len());
        let paused_until = self.cluster.stalled_until(CoreAt(cores.start + to));
        // The poll may have been scheduled before the node stopped.
        let Some(lane) = self.mesh.lanes[node].get_mut(number) else { return Ok(()) };
        if paused_until > self.timeline.now() {
            if paused_until < Nanos::MAX {
                self.timeline
                    .put(paused_until, WorldEvent::PollMesh { node: node as u32, lane: number as u32 });
            }
            return Ok(());
        }
        lane.is_scheduled = false;
        let mut batch = std::mem::take(&mut self.mesh.spare_batch);
        if lane.lane.take(&mut batch) {
            let (from, to) = ends_of(number, cores.len());
            self.trace.mix(self.timeline.now() ^ 3 << 62 ^ number as u64);
            self.take_batch(CoreId(from as u16), CoreAt(cores.start + to), number, &batch)?;
        }
        batch.clear();
        self.mesh.spare_batch = batch;
        Ok(())
    }

    fn take_batch(&mut self, from: CoreId, to: CoreAt, number: usize, batch: &Batch) -> CheckResult {
        let state = &mut self.cluster.cores[to.0];
        let (node, now, id) = (state.node, state.read_clock, self.cluster.nodes[state.node].id);
        let Some(live) = &mut state.live else { return Ok(()) };
        let SimMeshQueue { requests, answers, .. } = &mut self.mesh.lanes[node][number];
        let (core, remote_attempts) = (&mut live.core, &mut live.remote_attempts);
        let (mut wrong, mut wrong_answer) = (None, None);
        let (mut crossed, mut told) = (Vec::new(), Vec::new());
        live.mesh.take(
            from,
            batch,
            |event| {
                let (token, slot, crc) = crc_of(&event);
                match requests.pop_front() {
                    Some(sent) if (Some(sent.slot), sent.crc) == (slot, crc) => {
                        remote_attempts.insert((from, token), sent.attempt);
                        crossed.push(sent.attempt);
                    }
                    Some(sent) => wrong = Some(format!("expected attempt {}", sent.attempt)),
                    None => wrong = Some(format!("unexpected request for slot {slot:?}")),
                }
                let taken = core.handle(now, event);
                debug_assert!(taken.is_ok(), "only frames are refused");
                Ok(())
            },
            |door, answer, reply| match answers.pop_front() {
                Some(AnswerInFlight { attempt, result, crc })
                    if (attempt, result, crc) == (answer.token, answer.result, crc32c::crc32c(reply)) =>
                {
                    told.push((door.copied(), attempt, result));
                }
                Some(sent) => wrong_answer = Some(format!("expected the answer to attempt {}", sent.attempt)),
                None => wrong_answer = Some(format!("unexpected answer to attempt {}", answer.token)),
            },
        );
        let wrong = wrong.or(wrong_answer);
        ensure(wrong.is_none(), "lanes preserve content and order", || wrong.unwrap_or_default())
            .map_err(|broken| broken.on_node(id))?;
        self.reached.tally_by("mesh: requests", crossed.len() as u64);
        self.reached.tally_by("mesh: answers", told.len() as u64);
        for attempt in crossed {
            let group = self.history.group_of_attempt(attempt);
            self.trace.record(
                self.timeline.now(),
                id,
                Some(group),
                TraceEvent::Crosses { attempt, from: from.0 },
            );
        }
        told.into_iter()
            .try_for_each(|(door, attempt, result)| self.client_reached(door, attempt, result))?;
        self.cluster.wake(self.timeline.now(), to);
        Ok(())
    }

    /// Checks and delivers an answer. `door` is the connection that the mesh chose; `None` if it found none.
    pub(crate) fn client_reached(
        &mut self,
        door: Option<u32>,
        attempt: u64,
        result: AttemptResult,
    ) -> CheckResult {
        let what = self.history.client_history().attempts[attempt as usize];
        let (group, node) = (self.history.group_of_attempt(attempt), what.node);
        let broken =
            |assertion, what: String| Err(Violation::new(assertion, what).in_group(group).on_node(node));
        let asked_by = what.door.filter(|door| self.mesh.connections.contains_key(door));
        if door.is_none() && asked_by.is_none() {
            self.reached.tally("mesh: answers to clients that left");
            return Ok(());
        }
        let waited = asked_by == door
            && asked_by
                .and_then(|door| self.mesh.connections.get_mut(&door))
                .is_some_and(|door| door.waits.remove(&attempt));
        if !waited || what.told {
            let text = format!("attempt {attempt} was sent on {asked_by:?} but answered on {door:?}");
            return broken("each answer reaches its client once", text);
        }
        if what.answer != Some(result) {
            let text = format!("attempt {attempt}: sent {:?}, received {result:?}", what.answer);
            return broken("answers reach clients unchanged", text);
        }
        self.history.mark_told(attempt);
        self.clients.deliver_to_client(
            self.setup,
            self.timeline,
            self.cluster,
            self.history,
            attempt,
            result,
        );
        Ok(())
    }
}

fn ends_of(lane: usize, cores: usize) -> (usize, usize) {
    (lane / cores, lane % cores)
}

/// A request's token, slot and payload checksum.
fn crc_of(event: &CoreEvent<'_>) -> (u64, Option<Slot>, u32) {
    use logdrive_shard::SessionOp;
    match *event {
        CoreEvent::Propose { token, slot, payload, .. } => (token, Some(slot), crc32c::crc32c(payload)),
        CoreEvent::Read { token, slot, request, .. } => (token, Some(slot), crc32c::crc32c(request)),
        CoreEvent::Session { token, slot, op: SessionOp::Command { command, .. }, .. } => {
            (token, Some(slot), crc32c::crc32c(command))
        }
        CoreEvent::Session { token, slot, .. } => (token, Some(slot), crc32c::crc32c(&[])),
        _ => (0, None, 0),
    }
}
