//! The catalog after a recovery: the operator mends it, and it must then place and route as before.

use std::rc::Rc;
use std::time::Duration;

use logdrive::api::{Caller, Error, GroupOperation, ReadPolicy, Request};
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership, SLOTS};
use logdrive::maintenance::{RecoverOptions, RecoveryPlan};
use logdrive_catalog::{CATALOG_GROUPS, Catalog, Change, Command, Hold, Host};
use logdrive_shard::{GroupId, Random};

use super::aftermath::{LOCAL_READ, ask, is_held, keys_of};
use super::catalog::STALL_MAX;
use super::event_loop::run_for;
use super::liveness::{check_no_difference, run_final_check};
use super::rows::client::{Checked, Client, wait};
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::{MILLISECOND, SECOND};
use crate::machine::keys::{KEYS, ordered_name};
use crate::oracle::arrival::{waits, why_pending};
use crate::oracle::convergence::why_group_unsettled;
use crate::plan::fault::Stop;
use crate::workload::programs::builtin::LONG;
use crate::workload::slots::first_slot;
use crate::world::services::start_service;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// Ends a run without rows. Its services have paused, because the checks of its recovery follow each group.
pub(super) fn catalog_goes_on(world: &mut World, done: &RecoveryPlan, random: &mut Random) -> CheckResult {
    // Such a node must be replaced before a move to it can end.
    let is_in_doubt = |node| {
        !world.has_lost_data(node)
            && world.cluster.directory.ids().any(|id| world.waits_for_lost_voter(node, id))
    };
    if !world.setup.shape.has_catalog || (0..world.nodes()).any(is_in_doubt) {
        return Ok(());
    }
    world.cluster.disaster.keeps_catalog = true;
    world.keep_observers(|observer| observer.name() != "commands");
    for node in 0..world.nodes() {
        if world.has_lost_data(node) {
            world.cluster.nodes[node].stays_down = true;
            stop_node(world, node, Stop::Kill)?;
        } else {
            start_service(world, node);
        }
    }
    run_for(world, SECOND)?;
    let has_lost_keys = match world.setup.shape.has_slots {
        true => mend_slots(world, done, random)?,
        false => mend_ranges(world, done, random.next_u64())?,
    };
    until(world, "the catalog comes to match the recovered groups", why_outdated)?;
    let programs = world.services.programs(&world.setup.shape);
    programs.clients.into_iter().try_for_each(|logic| run_final_check(world, logic))?;
    until(world, "the catalog goes on after a recovery", why_outdated)?;
    programs.finally.into_iter().try_for_each(|logic| run_final_check(world, logic))?;
    world.mark("catalog: replaced", !is_held(world, GroupId(CATALOG_GROUPS.start)));
    world.mark("catalog: lost keys served again", has_lost_keys);
    placement_arrives(world)?;
    check_no_difference(world)
}

pub(super) fn placement_arrives(world: &mut World) -> CheckResult {
    until(world, "placement arrives after a recovery", |world, group, catalog| {
        // At level 7, a recovered catalog with regions waits for the operator.
        if waits(world, group).iter().flatten().any(|wait| wait.hold == Hold::Paused) {
            let mut request = catalog.request(world.now());
            request.is_paused = Some(false);
            call(world, group, Request::write(Command::Request(request).encode()))?;
            return Ok(Some("placement is paused".to_owned()));
        }
        Ok(why_pending(world, group, catalog))
    })
}

/// Returns whether any keys were lost.
pub(super) fn mend_ranges(world: &mut World, done: &RecoveryPlan, token: u64) -> Checked<bool> {
    let mut options = RecoverOptions::new(&world.cluster.disaster.lost);
    options.discard_lost_groups = true;
    let client = Client::new(world)?;
    let lost = wait(world, client.ranges.mend(&options, done, client.deadline(2 * LONG), token))?
        .map_err(|error| Violation::new("the catalog can be mended", format!("{error:?}, after {done:?}")))?;
    Ok(!lost.is_empty())
}

/// The same for hash slots, with the requests that `logdrive recover --empty-lost` sends.
fn mend_slots(world: &mut World, done: &RecoveryPlan, random: &mut Random) -> Checked<bool> {
    if !world.cluster.directory.ids().any(|id| CATALOG_GROUPS.contains(&id.0) && is_held(world, id)) {
        let create = GroupOperation::Create { voters: done.survivors.iter().copied().take(3).collect() };
        call(world, GroupId(CATALOG_GROUPS.start + 1), Request::operate(create))?;
    }
    let (mut lost_nodes, mut has_lost_keys) = (world.cluster.disaster.lost.clone(), false);
    until(world, "the catalog can be mended", |world, group, catalog| {
        let mut owners = Vec::new();
        for id in data_groups(world) {
            let Some(leader) = world.leader_of(id) else {
                return Ok(Some(format!("group {id} has no leader")));
            };
            // The query follows an attempt number, and its reply a counter.
            let query = [&[u8::MAX; 8], OWNERSHIP_QUERY].concat();
            match ask(world, leader, id, LOCAL_READ, &query)? {
                Some(Ok(reply)) => owners.extend(Ownership::decode(&reply[8..]).map(|own| (id.0, own))),
                // It was merged, and stays for a feed.
                Some(Err(Error::Moved { .. })) => {}
                // Its slots would count as lost.
                other => return Ok(Some(format!("group {id} answers {other:?}"))),
            }
        }
        owners.sort_by_key(|(_, own)| own.slots().start);
        let is_listed =
            |(id, own): &(u64, Ownership)| catalog.groups.get(id).is_some_and(|it| it.slots == own.slots());
        let mut request = catalog.request(random.next_u64());
        request.lost_nodes.extend(lost_nodes.iter().map(|node| node.0));
        request.lost_groups.extend(catalog.groups.keys().filter(|id| is_lost(world, GroupId(**id))));
        for (at, &(group, own)) in owners.iter().enumerate() {
            let above = owners.get(at + 1);
            let (end, next) = (above.map_or(SLOTS, |(_, it)| it.slots().start), above.map(|(id, _)| *id));
            if let Some(GroupId(lost)) = own.next().filter(|it| own.slots().end < end && is_lost(world, *it))
            {
                request.lost_groups.insert(lost);
                // Until the catalog lists all groups, it could give out the id of one.
                let is_ready = owners.iter().all(is_listed) && catalog.under_way().next().is_none();
                request.changes.extend(is_ready.then_some(Change::Reclaim { group, lost, end, next }));
                has_lost_keys = true;
            }
        }
        if request.lost_nodes.is_empty() && request.lost_groups.is_empty() {
            return why_outdated(world, group, catalog);
        }
        let command = Command::Request(request);
        let reply = call(world, group, Request::write(command.encode()))?;
        let reply: Option<logdrive_catalog::Reply> = reply.and_then(|it| serde_json::from_slice(&it).ok());
        lost_nodes.retain(|_| !matches!(reply, Some(Ok(_))));
        let (unlisted, open) = (owners.iter().find(|it| !is_listed(it)), catalog.under_way().next());
        Ok(Some(format!("{command:?} got {reply:?}; not listed: {unlisted:?}; under way: {open:?}")))
    })?;
    Ok(has_lost_keys)
}

/// Runs until `why_not` finds nothing. It gets the catalog's group and state.
fn until(
    world: &mut World,
    assertion: &'static str,
    mut why_not: impl FnMut(&mut World, GroupId, &Catalog) -> Checked<Option<String>>,
) -> CheckResult {
    let end = world.now() + world.setup.longest_heal() + 2 * STALL_MAX;
    loop {
        run_for(world, 100 * MILLISECOND)?;
        let known =
            world.services.shared.borrow().nodes.values().find_map(|it| it.service.directory().catalog);
        let group = GroupId(known.unwrap_or(CATALOG_GROUPS.start));
        let reply = call(world, group, Request::read(ReadPolicy::Linearizable, Vec::new()))?;
        let why = match reply.and_then(|reply| Catalog::decode(&reply).ok()) {
            Some(catalog) => why_not(world, group, &catalog)?,
            None => Some(format!("group {group} cannot be read")),
        };
        let Some(why) = why else { return Ok(()) };
        ensure(world.now() < end, assertion, || why)?;
    }
}

/// The reply of that very group, if it gives one soon.
fn call(world: &mut World, group: GroupId, request: Request) -> Checked<Option<Vec<u8>>> {
    let host = world.services.shared.borrow().nodes.values().next().map(|it| Rc::clone(&it.host));
    let client = host.ok_or_else(|| Violation::new("a survivor runs", String::new()))?.client(group);
    let answer = wait(world, client.call(request, Duration::from_secs(1)))?;
    Ok(answer.ok().filter(|answer| answer.group == group).map(|answer| answer.reply))
}

/// As for `logdrive recover`, an empty replica counts: it may belong to a split that is under way.
fn is_lost(world: &World, group: GroupId) -> bool {
    let hosts = |node| world.replica(node, group).is_some() || world.cluster.is_between_cores(node, group);
    !(0..world.nodes()).any(hosts)
}

fn data_groups(world: &World) -> Vec<GroupId> {
    let groups = world.cluster.directory.ids().filter(|group| !CATALOG_GROUPS.contains(&group.0));
    groups.filter(|group| is_held(world, *group)).collect()
}

/// `None` if the listed groups are at rest, and have their listed keys, which are all keys once.
fn why_outdated(world: &mut World, _: GroupId, catalog: &Catalog) -> Checked<Option<String>> {
    if let Some(operation) = catalog.under_way().next() {
        return Ok(Some(operation.to_string()));
    }
    let mut all = 0;
    for (id, record) in catalog.data_groups() {
        let has = |key: &u32| match &record.keys {
            Some(keys) => keys.contains(&ordered_name(*key)),
            None => record.slots.contains(&first_slot(*key)),
        };
        let listed: u16 = (0..KEYS as u32).filter(has).map(|key| 1 << key).sum();
        let why = why_group_unsettled(world.now(), &world.cluster, GroupId(id));
        let (Some(leader), None) = (world.leader_of(GroupId(id)), &why) else {
            return Ok(Some(format!("group {id} is {record:?}: {why:?}")));
        };
        let keys = keys_of(world, leader, GroupId(id))?;
        if listed != 0 && (keys != Some(listed) || all & listed != 0) {
            return Ok(Some(format!("after the keys {all:#x}, group {id} has {keys:x?}, and is {record:?}")));
        }
        all |= listed;
    }
    Ok((all != u16::MAX).then(|| format!("it lists only the keys {all:#018b}")))
}
