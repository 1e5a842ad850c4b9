//! Carries out the calls of programs. The production [`Route`] chooses the nodes and decides when a call ends.

use logdrive::api::{Action, Error, ReadPolicy, SYSTEM_GROUPS};
use logdrive::mesh::{Kind, SessionKind};
use logdrive::runtime::{Route, Step, View};
use logdrive_shard::{GroupId, NodeId};

use super::remote_feeds::read_changes;
use super::requests::{begin_attempt, hand_over, payload_of};
use super::state::World;
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::Nanos;
use crate::counts::Tally;
use crate::random::chance;
use crate::workload::mesh::ANONYMOUS_CLIENT;
use crate::workload::ops::ClientOpKind;
use crate::workload::programs::builtin::Piped;
use crate::workload::programs::client::{CallResult, NewCall};
use crate::workload::programs::state::{AttemptResult, Call, Due, Keyed};

/// One connection in this many breaks before the answer.
const BREAKS_ONE_IN: u64 = 100;

pub(super) fn begin_call(world: &mut World, new: NewCall) -> CheckResult {
    let NewCall { group, node, members, request, patience, promise } = new;
    let route = Route::of(group, &request).via(members);
    let keeps_catalog = world.cluster.disaster.keeps_catalog;
    if keeps_catalog && !world.cluster.directory.contains(group) {
        world.cluster.directory.claim(group, None);
    }
    // No port takes a read of changes, or an operation. They are kept like any other read.
    let has_no_port =
        route.action().is_read() || (keeps_catalog && matches!(route.action(), Action::Operate { .. }));
    let Some(kind) = route.kind().or(has_no_port.then_some(Kind::Read(ReadPolicy::Follower))) else {
        return Err(Violation::new("client logic only writes and reads", format!("{request:?}")));
    };
    ensure(world.cluster.directory.contains(group), "client logic calls groups that exist", || {
        format!("group {group}")
    })?;
    let kind = match kind {
        // The clocks of this run break leases.
        Kind::Read(ReadPolicy::LeaderLease) if !world.setup.shape.leases_hold => {
            Kind::Read(ReadPolicy::Linearizable)
        }
        kind => kind,
    };
    let is_local = patience.is_none();
    let mut call =
        Call { route, kind, request, node, is_local, op: None, promise: Some(promise), outcome: None };
    call.op = call.request.is_command().then(|| command_op(world, &call));
    let number = world.programs.calls.len();
    world.programs.calls.push(call);
    let Some(patience) = patience else {
        return on_request(world, number, group, world.cluster.nodes[node].id, world.boot(node));
    };
    world.programs.schedule(&mut world.timeline, patience, Due::Deadline { call: number });
    take_step(world, number);
    Ok(())
}

/// Begins an operation if it belongs to the catalog, the range client or a client by key. The payloads of other programs are shorter
/// than a probe.
fn catalog_op(
    world: &mut World,
    kind: ClientOpKind,
    group: GroupId,
    payload: &[u8],
    is_local: bool,
) -> Option<u64> {
    if !world.setup.shape.has_catalog || kind == ClientOpKind::OpenSession {
        return None;
    }
    let is_for_rows = world.setup.shape.has_rows && Keyed::decode(payload).is_none();
    if is_local || SYSTEM_GROUPS.contains(&group.0) || is_for_rows || payload.len() > size_of::<Piped>() {
        return Some(world.requests().begin_verbatim(kind, group, ANONYMOUS_CLIENT, payload));
    }
    let keyed = Keyed::decode(payload)?;
    if let Some(op) = world.programs.keyed_ops.get(&keyed) {
        world.reached.tally("catalog: writes by key that took several calls");
        return Some(*op);
    }
    let key = u32::from(keyed.key);
    let op = world.requests().begin_op_on(kind, group, ANONYMOUS_CLIENT, Some(key..key + 1));
    world.programs.keyed_ops.extend(kind.is_write().then_some((keyed, op)));
    Some(op)
}

/// The operation of a command. It is new unless a session repeats the command.
fn command_op(world: &mut World, call: &Call) -> u64 {
    let (group, payload) = (call.route.group, call.request.payload());
    if let Some(op) = catalog_op(world, call.op_kind(), group, payload, call.is_local) {
        return op;
    }
    let record = &world.cluster.directory[group];
    let key = match (call.kind, call.op_kind()) {
        (Kind::Session(SessionKind::Command(named)), ClientOpKind::InSession) => {
            Some((record.root, named.session, named.sequence, payload.to_vec()))
        }
        _ => None,
    };
    if let Some(op) = key.as_ref().and_then(|key| world.programs.session_ops.get(key)) {
        return *op;
    }
    let piped = Piped::decode(payload).filter(|_| world.plan().has_programs());
    let op = match piped {
        Some(Piped { pipeline, .. }) => {
            // A group that was absorbed has passed the session on, or the call that opened it.
            let owned = world.cluster.directory.heir(group).owned();
            let keys = world.programs.pipeline_keys.entry(pipeline).or_insert(owned).clone();
            world.requests().begin_op_on(call.op_kind(), group, ANONYMOUS_CLIENT, Some(keys))
        }
        None => {
            world.requests().begin_op_with(call.op_kind(), group, ANONYMOUS_CLIENT, Some(payload.to_vec()))
        }
    };
    world.programs.session_ops.extend(key.map(|key| (key, op)));
    op
}

pub(super) fn take_step(world: &mut World, number: usize) {
    let (programs, cluster) = (&mut world.programs, &world.cluster);
    let call = &mut programs.calls[number];
    if call.promise.as_ref().is_none_or(|promise| !promise.is_awaited()) {
        return;
    }
    let (group, me) = (call.route.group, cluster.nodes[call.node].id);
    let view = View {
        me,
        has_slot: cluster.replica(call.node, group).is_some(),
        leader: cluster.leader_seen_by(me, group),
        last_served: programs.last_served.get(&(call.node, group)).copied().unwrap_or(NodeId::NONE),
    };
    let removed = cluster.disaster.removed_on(call.node);
    let nodes = || cluster.nodes.iter().map(|node| node.id).filter(|id| !removed.contains(id)).collect();
    let (delay, due) = match call.route.next(&view, nodes) {
        Step::Ask(node) if removed.contains(&node) => {
            (0, Due::Result { call: number, node, result: Err(Error::NoSuchGroup) })
        }
        Step::Ask(node) => {
            let state = &cluster.nodes[node.0 as usize - 1];
            // A paused process is suspected only after a while.
            let is_reached =
                state.responds(world.timeline.now()) || (state.is_up && chance(&mut programs.random, 3));
            let (from, to) = (call.node, node.0 as usize - 1);
            let is_cut_off = world.network.is_blocked(from, to)
                || world.network.is_blocked(to, from)
                || state.has_lost_data;
            if is_reached && !(is_cut_off && world.setup.shape.has_catalog) {
                call.route.on_sent();
                (programs.latency(), Due::Request { call: number, group, node, boot: state.boot })
            } else {
                (0, Due::Result { call: number, node, result: Err(Error::Unavailable) })
            }
        }
        Step::Pause(pause) => (pause.as_nanos() as Nanos, Due::Step { call: number }),
        Step::Fail(error) => return fail(world, number, error),
    };
    programs.schedule(&mut world.timeline, delay, due);
}

/// Hands a request to its node, even if the call has ended meanwhile.
pub(super) fn on_request(
    world: &mut World,
    call: usize,
    group: GroupId,
    node: NodeId,
    boot: u64,
) -> CheckResult {
    let at = node.0 as usize - 1;
    let lost = Due::Result { call, node, result: Err(Error::Indeterminate) };
    if call < world.programs.first_live_call || !world.is_up(at) || world.boot(at) != boot {
        world.programs.schedule(&mut world.timeline, 0, lost);
        return Ok(());
    }
    let known = &world.programs.calls[call];
    if let Action::Changes { from, bytes_max, wait } = *known.route.action() {
        read_changes(world, call, at, (group, from, bytes_max), wait);
        return Ok(());
    }
    if let Action::Operate { operation } = known.route.action().clone() {
        let token = world.group_operations().relay(at, group, operation)?;
        world.programs.attempts.insert(token, call);
        world.programs.unanswered.insert(token, node);
        return Ok(());
    }
    let (kind, op, op_kind, is_local, payload) =
        (known.kind, known.op, known.op_kind(), known.is_local, known.request.payload().to_vec());
    let op = op.or_else(|| catalog_op(world, op_kind, group, &payload, is_local));
    let is_for_machine = op_kind != ClientOpKind::OpenSession;
    let op = op.unwrap_or_else(|| match world.plan().has_programs() && world.programs.is_final() {
        // Another key may have gone to a group that was removed.
        true => {
            let keys = world.cluster.directory[group].owned();
            world.requests().begin_op_on(op_kind, group, ANONYMOUS_CLIENT, Some(keys))
        }
        false => world.requests().begin_op_with(
            op_kind,
            group,
            ANONYMOUS_CLIENT,
            is_for_machine.then(|| payload.clone()),
        ),
    });
    let door =
        if is_local { None } else { world.mesh.connect_client(&mut world.cluster, ANONYMOUS_CLIENT, at) };
    world.programs.attempts.insert(world.client_history().attempts.len() as u64, call);
    let attempt = begin_attempt(world, op, group, node)?;
    let payload = if is_for_machine { payload_of(world, attempt) } else { payload };
    hand_over(world, attempt, door, kind, &payload);
    if !is_local && !world.programs.is_final() && chance(&mut world.programs.random, BREAKS_ONE_IN) {
        world.programs.schedule(&mut world.timeline, 0, lost);
    } else {
        world.programs.unanswered.insert(attempt, node);
    }
    Ok(())
}

pub(super) fn on_result(world: &mut World, number: usize, node: NodeId, result: AttemptResult) {
    // A small log is full now and then, which a final check need not expect.
    let result = match result {
        Err(Error::OutOfSpace { .. }) if world.programs.is_final() => Err(Error::Unavailable),
        result => result,
    };
    let call = &mut world.programs.calls[number];
    if call.promise.is_none() {
        return;
    }
    match result {
        Ok((index, mut reply)) => {
            if call.op_kind() != ClientOpKind::OpenSession && call.route.kind().is_some() {
                // The simulator's counter is no part of the machine's reply.
                reply.drain(..8);
            }
            world
                .programs
                .last_served
                .extend((!call.is_local).then_some(((call.node, call.route.group), node)));
            let answer = call.route.answer(node, index, reply);
            end_call(call, Ok(answer));
        }
        Err(error) if call.is_local => end_call(call, Err(call.route.failure(error))),
        Err(error) => match call.route.on_failure(node, error) {
            Ok(()) => take_step(world, number),
            Err(error) => fail(world, number, error),
        },
    }
}

pub(super) fn on_deadline(world: &mut World, call: usize) {
    let error = world.programs.calls[call].route.on_deadline();
    fail(world, call, error);
}

fn fail(world: &mut World, call: usize, error: Error) {
    let call = &mut world.programs.calls[call];
    if call.promise.is_some() {
        world.reached.tally("calls failed");
        end_call(call, Err(call.route.failure(error)));
    }
}

fn end_call(call: &mut Call, result: CallResult) {
    call.outcome = result.as_ref().err().map(|failure| failure.outcome);
    if let Some(promise) = call.promise.take() {
        promise.send(result);
    }
}
