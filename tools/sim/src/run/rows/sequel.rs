//! What a recovered or restored cluster must do: come to rest, run no request again, and give programs all their guarantees.

use std::time::Duration;

use logdrive_shard::{GroupId, Random};

use super::client::{Checked, Client, wait, wait_for_all};
use super::rules;
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::{MILLISECOND, SECOND};
use crate::machine::journal::lock;
use crate::machine::keys::ordered_name;
use crate::machine::rows::Versions;
use crate::oracle::by_key::ByKey;
use crate::oracle::convergence::why_group_unsettled;
use crate::plan::fault::Stop;
use crate::random::chance;
use crate::run::aftermath::is_held;
use crate::run::catalog::STALL_MAX;
use crate::run::event_loop::run_for;
use crate::run::heal::heal;
use crate::run::liveness::{check_no_difference, run_final_check};
use crate::run::mending::placement_arrives;
use crate::workload::programs::builtin::LONG;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// `versions` are those that the cluster serves now.
pub(super) fn go_on(world: &mut World, versions: Versions, random: &mut Random) -> CheckResult {
    come_to_rest(world)?;
    rules::end_doubt(world, come_to_rest)?;
    repeat_old_requests(world, versions)?;
    lock(&world.services.shared.borrow().executed).continue_from(versions);
    world.observe(Box::<ByKey>::default());
    world.programs.replace(world.services.programs(&world.setup.shape));
    world.programs.resume(&world.setup.plan, &mut world.timeline);
    let ranges = Client::new(world)?.list(world)?;
    run_for(world, SECOND)?;
    if chance(random, 2) && !world.setup.shape.is_faultless {
        (0..world.nodes()).try_for_each(|node| stop_node(world, node, Stop::PowerLoss))?;
        heal(world)?;
    }
    world.programs.stop();
    come_to_rest(world)?;
    let client = Client::new(world)?;
    let (served, has_changed) = (client.versions(world)?, client.list(world)? != ranges);
    let executed = lock(&world.services.shared.borrow().executed).versions();
    ensure(served == executed, "later writes survive", || format!("versions {served:?} of {executed:?}"))?;
    world.mark("rows: written afterwards", served != versions);
    world.mark("rows: ranges changed afterwards", has_changed);
    std::mem::take(&mut world.programs.finally).into_iter().try_for_each(|it| run_final_check(world, it))?;
    rules::rebuild(world, come_to_rest)?;
    if world.plan().has_recovery() {
        placement_arrives(world)?;
    }
    check_no_difference(world)
}

fn repeat_old_requests(world: &mut World, before: Versions) -> CheckResult {
    let (client, requests) = (&Client::new(world)?, world.services.shared.borrow().acknowledged.clone());
    let calls = requests.into_iter().map(|(key, command)| async move {
        client.ranges.for_key(&ordered_name(key)).propose_by(command, client.deadline(LONG)).await
    });
    let answers = wait_for_all(world, calls, LONG)?;
    world.mark("rows: old ids repeated", answers.iter().any(Result::is_ok));
    let after = client.versions(world)?;
    ensure(after == before, "no request runs again after a recovery or restore", || {
        format!("versions {before:?}, and now {after:?}")
    })
}

fn come_to_rest(world: &mut World) -> CheckResult {
    let end = world.now() + world.setup.longest_heal() + STALL_MAX;
    while let Some((group, why)) = why_restless(world)? {
        if world.now() >= end {
            return Err(
                Violation::new("every group has a leader, and the catalog lists it", why).in_group(group)
            );
        }
        run_for(world, 100 * MILLISECOND)?;
    }
    Ok(())
}

fn why_restless(world: &mut World) -> Checked<Option<(GroupId, String)>> {
    for group in world.cluster.directory.ids().filter(|group| is_held(world, *group)) {
        if let Some(why) = why_group_unsettled(world.now(), &world.cluster, group) {
            return Ok(Some((group, why)));
        }
    }
    let client = Client::new(world)?;
    let catalog = match wait(world, client.ranges.catalog_by(client.deadline(Duration::from_secs(1))))? {
        Ok(catalog) => catalog,
        Err(error) => return Ok(Some((error.group, error.to_string()))),
    };
    if let Some(operation) = catalog.under_way().next() {
        return Ok(Some((GroupId(operation.change.group().unwrap_or(1)), operation.to_string())));
    }
    let (listed, found) = (client.list(world)?, client.walk(world)?);
    let is_whole = listed == found && found.last().is_some_and(|(_, keys)| keys.end.is_none());
    Ok((!is_whole).then(|| (GroupId(1), format!("the catalog lists {listed:?} for {found:?}"))))
}
