//! Runs the catalog's service on each node: it polls the tasks, carries their bulletins, and answers their errands.

use std::sync::Arc;

use logdrive::api::{Error, GroupOperation};
use logdrive::kv::slots::Split;
use logdrive_shard::{GroupId, Moment};

use super::local_calls::take_lease;
use super::state::World;
use crate::check::CheckResult;
use crate::clock::{MICROSECOND, MILLISECOND, Nanos};
use crate::cluster::node::CoreAt;
use crate::counts::Tally;
use crate::machine::journal::lock;
use crate::machine::keys::SLOTS_PER_KEY;
use crate::workload::catalog::host::{Errand, SimHost};
use crate::workload::programs::client::SimClient;
use crate::workload::programs::state::Due;
use crate::workload::programs::task::Task;

/// How often a service is tried again while a core that it needs gets no CPU.
const STALL_POLL: Nanos = 10 * MILLISECOND;

const REPEATS_ONE_IN: u64 = 200;

/// Starts the service of a node that has started. One that its peers refuse could affect nobody. Without
/// rows, the services pause from a disaster until its recovery has been checked.
pub(crate) fn start_service(world: &mut World, node: usize) {
    let has_ended = world.cluster.disaster.has_struck && !world.cluster.disaster.keeps_catalog;
    if world.setup.shape.has_catalog && !world.has_lost_data(node) && !has_ended {
        let host = SimHost::new(&world.cluster, SimClient::new(GroupId(1), node, &world.programs.mailbox));
        if world.cluster.disaster.keeps_catalog {
            // The node may have been running without it.
            let id = world.cluster.nodes[node].id;
            let held = world.cluster.directory.ids().filter(|group| world.replica(node, *group).is_some());
            host.on_turn(
                held.map(|group| (group, world.cluster.leader_seen_by(id, group))).collect(),
                Vec::new(),
            );
        }
        schedule(world, node, &host, 0);
        world.services.start(&world.setup.plan, node, host);
    }
}

fn schedule(world: &mut World, node: usize, host: &SimHost, delay: Nanos) {
    if !std::mem::replace(&mut host.desk.borrow_mut().is_scheduled, true) {
        let due = Due::Service { node, boot: world.boot(node) };
        world.programs.schedule(&mut world.timeline, delay, due);
    }
}

fn runs(world: &World, at: CoreAt) -> bool {
    world.cluster.stalled_until(at) <= world.now()
}

/// Carries out the errands of a service, as far as their cores run.
pub(super) fn serve_errands(world: &mut World, node: usize, boot: u64) -> CheckResult {
    let Some(host) = world.services.host(node).filter(|_| world.boot(node) == boot) else { return Ok(()) };
    host.desk.borrow_mut().is_scheduled = false;
    let errands = std::mem::take(&mut host.desk.borrow_mut().errands);
    for errand in errands {
        let group = match errand {
            Errand::List(_) | Errand::Clock(_) => GroupId(1),
            Errand::Status(group, _)
            | Errand::Counters(group, _)
            | Errand::Operate(group, ..)
            | Errand::MoveToCore(group, ..)
            | Errand::Lease(group, _) => group,
        };
        let is_known = world.cluster.directory.contains(group);
        if is_known
            && (!runs(world, world.home(node, group).0) || world.cluster.is_between_cores(node, group))
        {
            host.desk.borrow_mut().errands.push(errand);
            schedule(world, node, &host, STALL_POLL);
            continue;
        }
        let home = is_known.then(|| world.home(node, group));
        let replica = home.and_then(|(at, slot)| {
            let core = &mut world.cluster.cores[at.0].live.as_mut()?.core;
            core.resolve(slot).map(|slot| (core, slot))
        });
        let replica = replica.ok_or(Error::NoSuchGroup);
        match errand {
            Errand::Status(_, reply) => reply.send(replica.map(|(core, slot)| core.group_status(slot))),
            Errand::Counters(_, reply) => reply.send(replica.map(|(core, slot)| core.group_counters(slot))),
            Errand::MoveToCore(_, to, reply) => {
                let (at, marks) = (world.home(node, group).0, Arc::clone(&world.buggify.marks));
                let (now, id) = (world.timeline.now(), world.cluster.nodes[node].id);
                world.trace.note(now, id, format!("moves group {group} to core {}", to.0));
                world.services.core_move_seen = now;
                world.cluster.move_to_core(now, at, group, to, move |moved| {
                    lock(&marks).tally_by("catalog: moves between cores", moved.is_ok().into());
                    reply.send(moved);
                });
            }
            Errand::Lease(_, reply) => reply.send(take_lease(world, node, group)),
            Errand::Clock(reply) => reply.send(Moment(world.node_time(node))),
            Errand::List(reply) => {
                let mut list = Vec::new();
                world
                    .cores_of(node)
                    .filter_map(|at| world.core(at))
                    .for_each(|core| core.group_list(&mut list));
                reply.send(list.iter().map(|group| group.id).collect());
            }
            Errand::Operate(_, operation, reply) if cuts_a_key(group, &operation) => {
                world.reached.tally("catalog: splits refused");
                reply.send(Err(Error::BadSplit));
            }
            Errand::Operate(_, operation, reply) => {
                let needed = match &operation {
                    GroupOperation::Move { voters: nodes } | GroupOperation::SetCopies { nodes } => {
                        Some(nodes.clone())
                    }
                    _ => None,
                };
                let token = world.group_operations().relay(node, group, operation)?;
                let (at, _) = world.home(node, group);
                world.services.late_moves.extend(needed.map(|nodes| (token, (at.0, nodes))));
                world.services.operations.insert(token, reply);
            }
        }
    }
    Ok(())
}

/// The checks count in keys, so the simulator refuses a split between the hash slots of one, as a machine may refuse any.
fn cuts_a_key(group: GroupId, operation: &GroupOperation) -> bool {
    let GroupOperation::Split { argument, .. } = operation else { return false };
    Split::decode(argument)
        .is_some_and(|split| split.halves(None, group).1.slots().start % SLOTS_PER_KEY != 0)
}

/// Polls the services that were woken. Each runs on the first core of its node.
pub(super) fn poll_services(world: &mut World) {
    for node in (0..world.nodes()).filter(|_| world.setup.shape.has_catalog).collect::<Vec<_>>() {
        let Some(host) = world.services.host(node) else { continue };
        let mut tasks = world.services.tasks.remove(&node).unwrap_or_default();
        while take_spawned(&host, &mut tasks) {
            if !runs(world, world.cluster.core_at(node, 0)) {
                schedule(world, node, &host, STALL_POLL);
                break;
            }
            bring_news(world, node, &host);
            tasks.retain_mut(|task| !task.is_woken() || task.poll().is_pending());
        }
        world.services.tasks.insert(node, tasks);
        if let Some((_, arrives_at @ None)) = &mut host.desk.borrow_mut().published {
            *arrives_at = Some(world.now() + world.programs.latency());
        }
        if !host.desk.borrow().errands.is_empty() && !host.desk.borrow().is_scheduled {
            let delay = world.programs.random.below(200 * MICROSECOND);
            schedule(world, node, &host, delay);
        }
    }
}

/// Adds the new tasks, and returns whether any task is to be polled.
fn take_spawned(host: &SimHost, tasks: &mut Vec<Task>) -> bool {
    for spawned in host.take_spawned() {
        tasks.push(Task::of(Box::pin(async {
            spawned.await;
            Ok(())
        })));
    }
    tasks.iter().any(Task::is_woken)
}

/// Tells a service the time and the state of its node, and gives it the bulletins that have arrived.
fn bring_news(world: &World, node: usize, host: &SimHost) {
    let (mut desk, cores) = (host.desk.borrow_mut(), || world.cores_of(node).filter_map(|at| world.core(at)));
    (desk.now, desk.level) = (Moment(world.node_time(node)), world.cluster.nodes[node].level);
    desk.removed = world.cluster.disaster.removed_on(node).to_vec();
    desk.is_disk_hung = cores().any(|core| core.is_disk_hung());
    desk.refuses_leaders = cores().any(|core| core.refuses_leaders());
    let ids = world.cluster.nodes.iter().map(|other| other.id);
    desk.heard = ids.filter(|id| cores().next().is_some_and(|first| first.hears(*id))).collect();
    for (&other, handles) in world.services.shared.borrow().nodes.iter().filter(|(other, _)| **other != node)
    {
        let id = world.cluster.nodes[other].id;
        if let Some((bulletin, Some(arrives_at))) = &handles.host.desk.borrow().published
            && *arrives_at <= world.now()
            && desk.heard.contains(&id)
            && !world.network.is_blocked(other, node)
        {
            // Gossip repeats a bulletin, and the service cannot tell that from a new one.
            desk.bulletins
                .insert(id, if host.chance(REPEATS_ONE_IN) { bulletin[..].into() } else { bulletin.clone() });
        }
    }
}
