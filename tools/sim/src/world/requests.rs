//! Hands requests to cores, and shows them to the checks.

use std::time::Duration;

use logdrive::api::{ReadPolicy, SessionCall};
use logdrive::core::{Event as CoreEvent, LEVEL_WITH_TIME};
use logdrive::mesh::{Kind, SessionKind};
use logdrive_shard::{GroupId, Intent, LogIndex, NodeId, Role};

use super::state::World;
use crate::check::{ChangedSlot, CheckResult, Violation};
use crate::clock::MILLISECOND;
use crate::cluster::directory::CATALOG;
use crate::cluster::node::CoreAt;
use crate::cluster::timeline::WorldEvent;
use crate::random::chance;
use crate::trace::TraceEvent;
use crate::workload::commands::UNTRACKED_TOKEN;
use crate::workload::mesh::ANONYMOUS_CLIENT;
use crate::workload::ops::{ClientOp, ClientOpKind};

/// The writes of one burst. Together they fill all the writes that a log may have in flight, several times over.
const BURST_WRITES: u32 = 300;

/// Submits an operation directly to the group's core, as the embedding program does. Returns the attempt
/// number.
pub(crate) fn ask(
    world: &mut World,
    kind: ClientOpKind,
    group: GroupId,
    node: NodeId,
) -> Result<u64, Box<Violation>> {
    ask_through(world, kind, group, node, None)
}

/// Like [`World::ask`], but from an anonymous client connected to a random core.
pub(crate) fn ask_somewhere(
    world: &mut World,
    kind: ClientOpKind,
    group: GroupId,
    node: NodeId,
) -> Result<u64, Box<Violation>> {
    let door = world.mesh.connect_client(&mut world.cluster, ANONYMOUS_CLIENT, node.0 as usize - 1);
    ask_through(world, kind, group, node, door)
}

/// Reads the whole catalog at a node. Returns the attempt number.
pub(crate) fn ask_for_catalog(world: &mut World, node: NodeId) -> Result<u64, Box<Violation>> {
    let op = world.requests().begin_verbatim(ClientOpKind::ReadLinearizable, CATALOG, ANONYMOUS_CLIENT, &[]);
    send_attempt(world, op, CATALOG, node, None, None)
}

/// Submits a write to one key. Returns the attempt number.
pub(crate) fn write_key(
    world: &mut World,
    key: u32,
    group: GroupId,
    node: NodeId,
) -> Result<u64, Box<Violation>> {
    let op = world.requests().begin_op_on(ClientOpKind::Propose, group, ANONYMOUS_CLIENT, Some(key..key + 1));
    send_attempt(world, op, group, node, None, None)
}

fn ask_through(
    world: &mut World,
    kind: ClientOpKind,
    group: GroupId,
    node: NodeId,
    door: Option<u32>,
) -> Result<u64, Box<Violation>> {
    let op = world.requests().begin_op(kind, group, ANONYMOUS_CLIENT);
    send_attempt(world, op, group, node, None, door)
}

/// Hands an operation to a node, through a connection if it has one.
fn send_attempt(
    world: &mut World,
    op: u64,
    group: GroupId,
    node: NodeId,
    call: Option<SessionCall>,
    door: Option<u32>,
) -> Result<u64, Box<Violation>> {
    let token = begin_attempt(world, op, group, node)?;
    let (kind, payload) = (world.history.client_history().op_of(token).kind, payload_of(world, token));
    let kind = match (kind, call) {
        (ClientOpKind::InSession, Some(call)) => Kind::Session(SessionKind::Command(call)),
        (ClientOpKind::OpenSession, _) => Kind::Session(SessionKind::Open),
        (ClientOpKind::Propose | ClientOpKind::InSession, _) => Kind::Propose,
        (ClientOpKind::ReadLinearizable, _) => Kind::Read(ReadPolicy::Linearizable),
        (ClientOpKind::ReadLease, _) => Kind::Read(ReadPolicy::LeaderLease),
        (ClientOpKind::ReadFollower, _) => Kind::Read(ReadPolicy::Follower),
        (ClientOpKind::ReadLocal, _) => {
            Kind::Read(ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO })
        }
    };
    hand_over(world, token, door, kind, &payload);
    Ok(token)
}

/// Enters an attempt in the history, and returns its number.
pub(super) fn begin_attempt(
    world: &mut World,
    op: u64,
    group: GroupId,
    node: NodeId,
) -> Result<u64, Box<Violation>> {
    let attempt = world.history.add_attempt(op, group, node);
    let kind = kind_name(world.history.client_history().ops[op as usize].kind);
    world.trace.record(world.timeline.now(), node, Some(group), TraceEvent::Asks { attempt, kind });
    world.notify(|observer, world| observer.asked(world, attempt))?;
    Ok(attempt)
}

/// The payload of an attempt's command, or the request of its read.
pub(super) fn payload_of(world: &mut World, attempt: u64) -> Vec<u8> {
    let history = world.history.client_history();
    let (&ClientOp { kind, key, .. }, node) =
        (history.op_of(attempt), history.attempts[attempt as usize].node);
    let has_time = world.cluster.nodes[node.0 as usize - 1].level >= LEVEL_WITH_TIME;
    world.clients.payload(&world.setup, &world.history, attempt, kind, key, has_time)
}

/// Passes an attempt to its node, through a connection if it has one.
pub(super) fn hand_over(world: &mut World, attempt: u64, door: Option<u32>, kind: Kind, payload: &[u8]) {
    let node = world.history.client_history().attempts[attempt as usize].node;
    let (at, slot) =
        world.cluster.request_target(node.0 as usize - 1, world.history.group_of_attempt(attempt));
    if let Some(door) = door {
        world.lanes().ask_at(door, attempt, (at, slot), kind, payload);
    } else if let Some(port) = world.cluster.cores[at.0].live.as_ref().map(|live| live.port) {
        world.cluster.input(world.timeline.now(), at, kind.event(port, attempt, slot, payload));
    }
}

/// Lets a client send its next request, unless it is still waiting for an answer.
pub(crate) fn client_acts(world: &mut World, at: usize) -> CheckResult {
    if !world.clients.is_due(world.timeline.now(), at) {
        return Ok(());
    }
    if let Some(attempt) = world.clients.give_up(at) {
        world.mesh.on_client_timeout(&mut world.cluster, &world.history, attempt);
    }
    let Some((group, node)) =
        world.clients.choose_target(&world.setup, &mut world.timeline, &world.cluster, at)
    else {
        return Ok(());
    };
    let door = world.mesh.connect_client(&mut world.cluster, at as u32, node);
    let node = world.cluster.nodes[node].id;
    let (op, call) = world.requests().next_op(at, group);
    let attempt = send_attempt(world, op, group, node, call, door)?;
    let patience = world.mesh.patience(&world.setup);
    world.clients.await_answer(&mut world.timeline, at, attempt, patience);
    Ok(())
}

/// Hands many large writes at once to the leader of a random group.
pub(crate) fn burst(world: &mut World) -> CheckResult {
    let group = world.cluster.group(world.group_operator.random().next_u64() as u32);
    let leader = world.leader_of(group).filter(|&node| world.cluster.is_participating(world.now(), node));
    let Some(node) = leader.map(|leader| world.cluster.nodes[leader].id) else { return Ok(()) };
    world.clients.is_bursting = true;
    let asked = (0..BURST_WRITES).try_for_each(|_| ask(world, ClientOpKind::Propose, group, node).map(drop));
    world.clients.is_bursting = false;
    asked
}

/// Sends requests to leaders that have just appended or committed a cut, a removal or a step of a merge.
pub(super) fn race_with_intents(world: &mut World, at: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
    if !world.setup.shape.is_dynamic || world.cluster.disaster.keeps_catalog {
        return Ok(());
    }
    for &ChangedSlot { slot, before, now } in changed.iter().filter(|it| it.now.role == Role::Leader) {
        let Some(live) = &world.cluster.cores[at.0].live else { break };
        let (port, (membership, index)) = (live.port, live.core.membership(slot));
        let is_merging = membership.intent().and_then(Intent::merge_partner).is_some();
        if (!is_merging && !matches!(membership.intent(), Some(Intent::Split { .. } | Intent::Remove)))
            || world.cluster.disaster.serves_old_history(world.cluster.node_of(at))
        {
            continue;
        }
        if before.commit < index && index <= now.commit && chance(world.group_operator.random(), 8) {
            let choice = world.group_operator.random().next_u64() as u32;
            let node = world.cluster.node_of(at);
            world.operators.change(world.timeline.now(), &mut world.cluster, now.id, node, choice);
        }
        if index <= before.last {
            continue;
        }
        if is_merging && chance(world.group_operator.random(), 12) {
            let (node, delay) =
                (world.cluster.node_of(at) as u32, world.group_operator.random().below(MILLISECOND));
            world.timeline.put_after(delay, WorldEvent::RepeatFault { node });
        }
        for kind in [ClientOpKind::Propose, ClientOpKind::Propose, ClientOpKind::ReadLinearizable] {
            if chance(world.group_operator.random(), 2) {
                ask(world, kind, now.id, world.cluster.node_id(at))?;
            }
        }
        if chance(world.group_operator.random(), 4) {
            world.cluster.input(
                world.timeline.now(),
                at,
                CoreEvent::Snapshot { port, token: UNTRACKED_TOKEN, slot },
            );
        }
    }
    Ok(())
}

fn kind_name(kind: ClientOpKind) -> &'static str {
    match kind {
        ClientOpKind::Propose => "proposes",
        ClientOpKind::InSession => "proposes in a session",
        ClientOpKind::OpenSession => "opens a session",
        ClientOpKind::ReadLinearizable => "reads",
        ClientOpKind::ReadLease => "reads under a lease",
        ClientOpKind::ReadFollower => "reads at a follower",
        ClientOpKind::ReadLocal => "reads locally",
    }
}
