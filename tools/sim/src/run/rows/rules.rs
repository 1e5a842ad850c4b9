//! Rules outlast a restore and a rebuild of the catalog, and no key changes its regions while they are in doubt.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use logdrive::api::{Caller, GroupOperation, Request};
use logdrive::levels::KEPT_RULES;
use logdrive::runtime::RestoreOptions;
use logdrive_catalog::{Catalog, Command, Key, Keys, Overview, restore_wrapped_rules};
use logdrive_shard::{GroupId, NodeId};

use super::client::{Checked, Client, wait};
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::{MILLISECOND, SECOND};
use crate::machine::commands::HEADER;
use crate::run::catalog::STALL_MAX;
use crate::run::event_loop::run_for;
use crate::workload::catalog::options;
use crate::world::state::World;

/// The attempt number of a restore's entry, which no client proposes.
const NO_ATTEMPT: [u8; 8] = [0xfe; 8];
const PATIENCE: Duration = Duration::from_secs(1);

/// Runs the world until the groups and the catalog are at rest.
type Rest = fn(&mut World) -> CheckResult;

fn keeps_rules(world: &World) -> bool {
    world.plan().has_regions() && world.plan().recovery_level() >= KEPT_RULES
}

fn region(world: &World, node: u32) -> String {
    options(world.plan(), NodeId(node)).region.unwrap_or_default()
}

/// Returns whether the backup has rules, or a doubt about them.
pub(super) fn prepare_restore(world: &World, dir: &Path, options: &mut RestoreOptions) -> Checked<bool> {
    let regions = BTreeMap::from_iter((1..=world.nodes() as u32).map(|node| (node, region(world, node))));
    let has_rules = keeps_rules(world)
        && restore_wrapped_rules(dir, &regions, options, (HEADER, NO_ATTEMPT.len()))
            .map_err(|error| Violation::new("a backup can be restored", format!("{error:?}")))?;
    let entry = options.system_entry.get_or_insert_with(|| Command::Restored.encode());
    entry.splice(..0, NO_ATTEMPT);
    Ok(has_rules)
}

pub(super) fn check_restored(world: &mut World, has_rules: bool) -> CheckResult {
    if !has_rules {
        return Ok(());
    }
    let catalog = read(world)?;
    world.mark("rules: restored", true);
    ensure(!catalog.rules().is_empty() || catalog.has_doubt(), "rules survive a restore", || {
        format!("{catalog:?}")
    })
}

/// Lets the catalog check its rules. If they stay in doubt, the planner gets a while, and then the operator confirms them.
pub(super) fn end_doubt(world: &mut World, rest: Rest) -> CheckResult {
    if !keeps_rules(world) {
        return Ok(());
    }
    let before = homes(world)?;
    let verdict = retry(world, "the catalog checks its rules", |world| {
        Ok(overview(world).filter(|(_, it)| it.doubt.as_ref().is_none_or(|doubt| !doubt.is_checking)))
    })?;
    world.mark("rules: trusted", verdict.1.doubt.is_none() && !verdict.1.rules.is_empty());
    run_for(world, SECOND)?;
    rest(world)?;
    let after = homes(world)?;
    if !read(world)?.has_doubt() {
        return Ok(());
    }
    for start in before.iter().chain(&after).map(|(keys, _)| &keys.start) {
        let [was, is] = [&before, &after].map(|homes| home_of(homes, start));
        ensure(
            was.zip(is).is_none_or(|(was, is)| is.is_subset(was)),
            "keys in doubt stay in their regions",
            || format!("{before:?}, and now {after:?}"),
        )?;
    }
    retry(world, "a confirmation ends the doubt", |world| {
        let (catalog, client) = (read(world)?, Client::new(world)?);
        let mut request = catalog.request(world.now());
        request.confirms_rules = true;
        _ = wait(world, client.ranges.submit_by(&Command::Request(request), client.deadline(PATIENCE)))?;
        Ok((!catalog.has_doubt()).then_some(()))
    })?;
    world.mark("rules: confirmed", true);
    rest(world)
}

/// Replaces a catalog that has rules, as `logdrive cluster rebuild-catalog` does.
pub(super) fn rebuild(world: &mut World, rest: Rest) -> CheckResult {
    let before = keeps_rules(world).then(|| read(world)).transpose()?;
    let Some(before) = before.filter(|catalog| !catalog.rules().is_empty()) else { return Ok(()) };
    let (old, _) = retry(world, "the catalog has a leader", |world| Ok(overview(world)))?;
    let voters = before.nodes.keys().filter(|node| !world.has_lost_data(**node as usize - 1));
    let create =
        Request::operate(GroupOperation::Create { voters: voters.take(3).copied().map(NodeId).collect() });
    retry(world, "the catalog can be rebuilt", |world| {
        let new = Client::new(world)?.any.for_group(GroupId(old + 1));
        _ = wait(world, new.call(create.clone(), PATIENCE))?;
        Ok(overview(world).filter(|(group, _)| *group > old))
    })?;
    rest(world)?;
    end_doubt(world, rest)?;
    let after = read(world)?;
    world.mark("rules: inherited", true);
    ensure(after.rules() == before.rules(), "rules survive a rebuild", || {
        format!("{:?}, and now {after:?}", before.rules())
    })
}

/// The regions of each range's replicas.
fn homes(world: &mut World) -> Checked<Vec<(Keys, BTreeSet<String>)>> {
    let ranges = Client::new(world)?.walk(world)?;
    let home = |(group, keys)| {
        let (core, slot) = world.replica(world.leader_of(group)?, group)?;
        Some((keys, core.membership(slot).0.members().map(|node| region(world, node.0)).collect()))
    };
    Ok(ranges.into_iter().filter_map(home).collect())
}

fn home_of<'a>(homes: &'a [(Keys, BTreeSet<String>)], key: &Key) -> Option<&'a BTreeSet<String>> {
    homes.iter().find(|(keys, _)| keys.contains(key)).map(|(_, home)| home)
}

/// The catalog's group and overview, as the operator's node has them.
fn overview(world: &World) -> Option<(u64, Overview)> {
    let directory = world.services.shared.borrow().nodes.values().next()?.service.directory();
    directory.catalog.zip(directory.overview.clone())
}

fn read(world: &mut World) -> Checked<Catalog> {
    retry(world, "the catalog has a leader", |world| {
        let client = Client::new(world)?;
        Ok(wait(world, client.ranges.catalog_by(client.deadline(PATIENCE)))?.ok())
    })
}

fn retry<T>(
    world: &mut World,
    assertion: &'static str,
    mut attempt: impl FnMut(&mut World) -> Checked<Option<T>>,
) -> Checked<T> {
    let end = world.now() + world.setup.longest_heal() + STALL_MAX;
    loop {
        if let Some(result) = attempt(world)? {
            return Ok(result);
        }
        ensure(world.now() < end, assertion, || format!("{:?}", overview(world)))?;
        run_for(world, 100 * MILLISECOND)?;
    }
}
