//! The mesh between a node's cores, and client connections. Endpoints and lanes are production code
//! ([`logdrive::mesh`]). This module schedules the lanes and shadows their contents to detect lost,
//! duplicated, reordered or misdelivered answers.

use std::collections::{BTreeSet, VecDeque};

use logdrive::api::{Busy, Completions, Error};
use logdrive::core::{CoreId, Event as CoreEvent, ResourceUsage, Slot};
use logdrive::mesh::{Batch, Kind, Lane, Owner, PortKey};
use logdrive_shard::{GroupId, LogIndex, NodeId};

use super::clock::{MICROSECOND, MILLISECOND, Nanos};
use super::dynamic::operator::is_operation;
use super::node::CoreAt;
use super::observer::{CheckResult, Violation, ensure};
use super::operators::is_change;
use super::queue::WorldEvent;
use super::random::{chance, within};
use super::trace::TraceEvent;
use super::turn::UNTRACKED_TOKEN;
use super::world::World;

/// Typical lane latencies. Each lane draws one per boot.
const PACES: [Nanos; 4] = [2 * MICROSECOND, 20 * MICROSECOND, 200 * MICROSECOND, 2 * MILLISECOND];
/// Maximum extra delay when a lane is occasionally served late.
const RARELY: Nanos = 20 * MILLISECOND;
/// A client reconnects once in this many requests.
const LEAVES_ONE_IN: u64 = 16;
/// One request in this many has a very short timeout.
const HURRIES_ONE_IN: u64 = 32;

/// The client number of requests made by the simulator itself.
pub(super) const ANONYMOUS_CLIENT: u32 = u32::MAX;

type AttemptResult = Result<LogIndex, Error>;

/// A client's connection to a port of a core.
pub(super) struct ClientConnection {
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
pub(super) struct SimMeshQueue {
    lane: Lane,
    pace: Nanos,
    /// A poll of the lane is scheduled.
    is_scheduled: bool,
    requests: VecDeque<RequestInFlight>,
    answers: VecDeque<AnswerInFlight>,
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

impl World {
    // -- client connections ---------------------------------------------------------------------------------

    /// Returns the client's connection to a random core of the node; `None` if the node is down.
    pub(super) fn connect_client(&mut self, client: u32, node: usize) -> Option<u32> {
        let cores = self.nodes[node].cores.clone();
        let at = CoreAt(cores.start + self.random.mesh.below(cores.len() as u64) as usize);
        if let Some(&door) = self.client_connection_ids.get(&(client, at)) {
            // The anonymous client never disconnects, because it needs all its answers.
            if client == ANONYMOUS_CLIENT || !chance(&mut self.random.mesh, LEAVES_ONE_IN) {
                return Some(door);
            }
            self.disconnect_client(door);
        }
        let live = self.cores[at.0].live.as_mut()?;
        let key = live.mesh.key(Some(live.core.add_port()));
        let door = self.next_client_connection;
        live.mesh.open(key, door);
        self.next_client_connection += 1;
        self.client_connections.insert(door, ClientConnection { client, at, key, waits: BTreeSet::new() });
        self.client_connection_ids.insert((client, at), door);
        Some(door)
    }

    /// Closes a connection. Its unanswered requests keep an unknown outcome.
    pub(super) fn disconnect_client(&mut self, door: u32) {
        let Some(ClientConnection { client, at, key, .. }) = self.client_connections.remove(&door) else {
            return;
        };
        self.client_connection_ids.remove(&(client, at));
        if let Some(live) = &mut self.cores[at.0].live
            && live.mesh.close(key)
        {
            live.core.remove_port(key.port());
        }
    }

    /// Draws a client timeout, occasionally too short for any answer.
    pub(super) fn patience(&mut self) -> Nanos {
        match chance(&mut self.random.mesh, HURRIES_ONE_IN) {
            true => within(&mut self.random.mesh, 1..20 * MILLISECOND),
            false => self.shape.patience,
        }
    }

    /// After a timeout, the client either disconnects or reuses its connection.
    pub(super) fn on_client_timeout(&mut self, attempt: u64) {
        if let Some(door) = self.client_history.attempts[attempt as usize].door
            && chance(&mut self.random.mesh, 2)
        {
            self.disconnect_client(door);
        }
    }

    /// Drops a stopped node's lanes and client connections.
    pub(super) fn end_mesh(&mut self, node: usize) {
        let cores = self.nodes[node].cores.clone();
        self.client_connection_ids.retain(|(_, at), _| !cores.contains(&at.0));
        self.client_connections.retain(|_, door| !cores.contains(&door.at.0));
        let lanes = std::mem::take(&mut self.nodes[node].lanes);
        let lost = lanes.iter().filter(|lane| lane.lane.waiting() != (0, 0)).count() as u64;
        self.reach_often("mesh: lanes lost with a node", lost);
    }

    /// Creates the lanes for a new boot.
    pub(super) fn begin_mesh(&mut self, node: usize) {
        let cores = self.nodes[node].cores.len();
        let random = &mut self.random.mesh;
        self.nodes[node].lanes = (0..cores * cores)
            .map(|_| SimMeshQueue {
                lane: Lane::default(),
                pace: PACES[random.below(PACES.len() as u64) as usize],
                is_scheduled: false,
                requests: VecDeque::new(),
                answers: VecDeque::new(),
            })
            .collect();
    }

    // -- requests --------------------------------------------------------------------------------------------------------

    /// Submits a request at the client's core, which forwards it if another core owns the group.
    pub(super) fn ask_at(
        &mut self,
        door: u32,
        attempt: u64,
        home: (CoreAt, Slot),
        kind: Kind,
        payload: &[u8],
    ) {
        let Some(ClientConnection { at, key, waits, .. }) = self.client_connections.get_mut(&door) else {
            return;
        };
        let ((owner, slot), at, key) = (home, *at, *key);
        waits.insert(attempt);
        self.client_history.attempts[attempt as usize].door = Some(door);
        if at == owner {
            self.input(at, kind.event(key.port(), attempt, slot, payload));
            return;
        }
        let (from, to) = (self.cores[at.0].id, self.cores[owner.0].id);
        let Some(live) = &mut self.cores[at.0].live else { return };
        match live.mesh.ask(to, slot, key, attempt, kind, payload) {
            Ok(()) => {
                let crc = crc32c::crc32c(payload);
                self.lane(at, from, to).requests.push_back(RequestInFlight { attempt, slot, crc });
            }
            Err(error) => live.refusals.push((door, attempt, error)),
        }
        self.wake(at);
    }

    fn lane(&mut self, at: CoreAt, from: CoreId, to: CoreId) -> &mut SimMeshQueue {
        let node = &mut self.nodes[self.cores[at.0].node];
        &mut node.lanes[usize::from(from.0) * node.cores.len() + usize::from(to.0)]
    }

    // -- output of a turn -----------------------------------------------------------------------------------

    /// Delivers a turn's answers to local ports, and puts traffic for other cores into the lanes.
    pub(super) fn take_answers(&mut self, at: CoreAt) -> CheckResult {
        let Some(live) = &mut self.cores[at.0].live else { return Ok(()) };
        let mut ports = Vec::new();
        live.core.ports_with_answers(&mut ports);
        let mut answers = std::mem::take(&mut self.scratch.answers);
        for port in ports {
            let Some(live) = &mut self.cores[at.0].live else { break };
            answers.clear();
            live.core.take_answers(port, &mut answers);
            match *live.mesh.owner(port) {
                Owner::Embedder => self.deliver_to_embedder(at, &answers)?,
                Owner::Client(door) => {
                    for (completion, reply) in answers.iter() {
                        self.core_answers(completion.token, completion.result, reply)?;
                        self.client_reached(Some(door), completion.token, completion.result)?;
                    }
                }
                Owner::Core(other) => self.answers_leave(at, other, &answers)?,
                Owner::Nobody => self.reach("answers to nobody"),
            }
        }
        answers.clear();
        self.scratch.answers = answers;
        self.deliver_refusals(at)?;
        self.fill_lanes(at)
    }

    fn deliver_to_embedder(&mut self, at: CoreAt, answers: &Completions) -> CheckResult {
        for (completion, reply) in
            answers.iter().filter(|(completion, _)| completion.token != UNTRACKED_TOKEN)
        {
            if is_operation(completion.token) {
                self.operation_answered(at, completion.token, completion.result.map(drop))?;
                continue;
            }
            if is_change(completion.token) {
                self.change_answered(at, completion.token, completion.result)?;
                continue;
            }
            self.core_answers(completion.token, completion.result, reply)?;
            self.client_history.attempts[completion.token as usize].told = true;
        }
        Ok(())
    }

    fn answers_leave(&mut self, at: CoreAt, other: CoreId, answers: &Completions) -> CheckResult {
        let id = self.cores[at.0].id;
        for (completion, reply) in answers.iter() {
            let Some(live) = &mut self.cores[at.0].live else { return Ok(()) };
            let Some(attempt) = live.remote_attempts.remove(&(other, completion.token)) else {
                let what = format!("token {} of core {}", completion.token, other.0);
                return Err(Violation::new("a core answers only requests it received", what)
                    .on_node(self.node_id(at)));
            };
            self.core_answers(attempt, completion.result, reply)?;
            let (result, crc) = (completion.result, crc32c::crc32c(reply));
            self.lane(at, id, other).answers.push_back(AnswerInFlight { attempt, result, crc });
        }
        if let Some(live) = &mut self.cores[at.0].live {
            live.mesh.answered(other, answers);
        }
        Ok(())
    }

    /// Answers the requests that the full mesh rejected.
    fn deliver_refusals(&mut self, at: CoreAt) -> CheckResult {
        let refusals = match &mut self.cores[at.0].live {
            Some(live) if !live.refusals.is_empty() => std::mem::take(&mut live.refusals),
            _ => return Ok(()),
        };
        for (door, attempt, error) in refusals {
            ensure(
                matches!(error, Error::Busy { why: Busy::Mesh, .. }),
                "the mesh refuses requests only when full",
                || error.to_string(),
            )?;
            self.reach("mesh: lanes full");
            // Skip clients that have since disconnected.
            if self.client_connections.contains_key(&door) {
                self.core_answers(attempt, Err(error), &[])?;
                self.client_reached(Some(door), attempt, Err(error))?;
            }
        }
        Ok(())
    }

    fn fill_lanes(&mut self, at: CoreAt) -> CheckResult {
        let state = &mut self.cores[at.0];
        let (node, from) = (state.node, usize::from(state.id.0));
        let Some(live) = &mut state.live else { return Ok(()) };
        let cores = self.nodes[node].cores.len();
        let lanes = &mut self.nodes[node].lanes;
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
        let at_most = self.shape.mesh.requests_max as usize;
        ensure(most <= at_most, "queues and budgets are within their bounds", || {
            format!("requests or answers in a lane: {most} of {at_most}")
        })
        .map_err(|broken| broken.on_node(self.node_id(at)))?;
        self.reach_often("mesh: batches that met in a lane", met);
        called.into_iter().for_each(|lane| self.schedule_lane(node, lane));
        Ok(())
    }

    /// Schedules the receiving core's next poll of a lane.
    fn schedule_lane(&mut self, node: usize, lane: usize) {
        let (_, to) = ends_of(lane, self.nodes[node].cores.len());
        let slow = self.cores[self.nodes[node].cores.start + to].turn_takes;
        let pace = self.nodes[node].lanes[lane].pace;
        let random = &mut self.random.mesh;
        let delay = within(random, 0..2 * pace) + if chance(random, 64) { random.below(RARELY) } else { 0 };
        self.queue
            .put(self.now + delay + slow, WorldEvent::PollMesh { node: node as u32, lane: lane as u32 });
    }

    /// Schedules the non-empty lanes of a resumed process.
    pub(super) fn reschedule_lanes(&mut self, node: usize) {
        for lane in 0..self.nodes[node].lanes.len() {
            if self.nodes[node].lanes[lane].lane.waiting() != (0, 0) {
                self.nodes[node].lanes[lane].is_scheduled = true;
                self.schedule_lane(node, lane);
            }
        }
    }

    // -- receiving ------------------------------------------------------------------------------------------

    /// Lets a core poll a lane.
    pub(super) fn serve_lane(&mut self, node: usize, number: usize) -> CheckResult {
        let cores = self.nodes[node].cores.clone();
        let (_, to) = ends_of(number, cores.len());
        let paused_until = self.stalled_until(CoreAt(cores.start + to));
        // The poll may have been scheduled before the node stopped.
        let Some(lane) = self.nodes[node].lanes.get_mut(number) else { return Ok(()) };
        if paused_until > self.now {
            if paused_until < Nanos::MAX {
                self.queue.put(paused_until, WorldEvent::PollMesh { node: node as u32, lane: number as u32 });
            }
            return Ok(());
        }
        lane.is_scheduled = false;
        let mut batch = std::mem::take(&mut self.scratch.batch);
        if lane.lane.take(&mut batch) {
            let (from, to) = ends_of(number, cores.len());
            self.trace.mix(self.now ^ 3 << 62 ^ number as u64);
            self.take_batch(CoreId(from as u16), CoreAt(cores.start + to), number, &batch)?;
        }
        batch.clear();
        self.scratch.batch = batch;
        Ok(())
    }

    fn take_batch(&mut self, from: CoreId, to: CoreAt, number: usize, batch: &Batch) -> CheckResult {
        let state = &mut self.cores[to.0];
        let (node, now, id) = (state.node, state.read_clock, self.nodes[state.node].id);
        let Some(live) = &mut state.live else { return Ok(()) };
        let SimMeshQueue { requests, answers, .. } = &mut self.nodes[node].lanes[number];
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
        self.reach_often("mesh: requests", crossed.len() as u64);
        self.reach_often("mesh: answers", told.len() as u64);
        for attempt in crossed {
            let group = self.group_of_attempt(attempt);
            self.trace.record(self.now, id, Some(group), TraceEvent::Crosses { attempt, from: from.0 });
        }
        told.into_iter()
            .try_for_each(|(door, attempt, result)| self.client_reached(door, attempt, result))?;
        self.wake(to);
        Ok(())
    }

    /// Checks and delivers an answer. `door` is the connection that the mesh chose; `None` if it found none.
    fn client_reached(&mut self, door: Option<u32>, attempt: u64, result: AttemptResult) -> CheckResult {
        let what = self.client_history.attempts[attempt as usize];
        let (group, node) = (self.group_of_attempt(attempt), what.node);
        let broken =
            |assertion, what: String| Err(Violation::new(assertion, what).in_group(group).on_node(node));
        let asked_by = what.door.filter(|door| self.client_connections.contains_key(door));
        if door.is_none() && asked_by.is_none() {
            self.reach("mesh: answers to clients that left");
            return Ok(());
        }
        let waited = asked_by == door
            && asked_by
                .and_then(|door| self.client_connections.get_mut(&door))
                .is_some_and(|door| door.waits.remove(&attempt));
        if !waited || what.told {
            let text = format!("attempt {attempt} was sent on {asked_by:?} but answered on {door:?}");
            return broken("each answer reaches its client once", text);
        }
        if what.answer != Some(result) {
            let text = format!("attempt {attempt}: sent {:?}, received {result:?}", what.answer);
            return broken("answers reach clients unchanged", text);
        }
        self.client_history.attempts[attempt as usize].told = true;
        self.deliver_to_client(attempt, result);
        Ok(())
    }

    // -- inspection -----------------------------------------------------------------------------------------

    /// Usage of each bounded mesh resource at a core.
    pub fn mesh_held(&self, at: CoreAt) -> Vec<ResourceUsage> {
        self.cores[at.0].live.as_ref().map_or_else(Vec::new, |live| live.mesh.resource_usage().to_vec())
    }

    /// Describes a request that is in transit or unanswered at a node.
    pub(super) fn why_mesh_unsettled(&self, node: usize) -> Option<(Option<GroupId>, String)> {
        let id: NodeId = self.nodes[node].id;
        for at in self.cores_of(node) {
            let live = self.cores[at.0].live.as_ref()?;
            let (asks, asked) = (live.mesh.unanswered(), live.mesh.asked());
            if asks > 0 || asked > 0 {
                let core = self.cores[at.0].id.0;
                let what = format!(
                    "core {core} of node {id} awaits {asks} answers from other cores and owes {asked}"
                );
                return Some((None, what));
            }
        }
        let cores = &self.nodes[node].cores;
        let door = self
            .client_connections
            .values()
            .find(|door| cores.contains(&door.at.0) && !door.waits.is_empty())?;
        let attempt = *door.waits.first()?;
        let group = self.group_of_attempt(attempt);
        Some((Some(group), format!("attempt {attempt} at node {id} is not answered")))
    }
}
