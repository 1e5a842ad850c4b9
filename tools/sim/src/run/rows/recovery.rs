//! Recovers a cluster of rows as `logdrive recover --empty-lost` does, and checks that no survivor has discarded a last copy.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive::maintenance::{RecoveryPlan, SplitArgument};
use logdrive_shard::{GroupId, Random};

use super::client::{Checked, Client, wait_for_all};
use super::plots::Plot;
use super::restore::maybe_restore;
use super::sequel::go_on;
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::SECOND;
use crate::cluster::directory::CATALOG;
use crate::machine::keys::KEYS;
use crate::machine::rows::{Versions, rows_in_file, stored_rows};
use crate::random::{RandomPurpose, chance, stream};
use crate::run::aftermath::{Survived, is_held};
use crate::run::backups::Backups;
use crate::run::event_loop::{run_for, start_world};
use crate::run::heal::heal;
use crate::run::mending::mend_ranges;
use crate::run::recovery::{
    CALM_MAX, DISTURBED_MAX, attempt_recovery, choose_survivors, destroy_others, follow_up,
};
use crate::world::state::World;

/// The rows in the survivors' stores, by node and range.
type Copies = Vec<(usize, GroupId, Versions)>;

/// The phases of a run with rows and a recovery.
pub(crate) fn phases(world: &mut World) -> CheckResult {
    let mut random = stream(world.plan().seed, RandomPurpose::Heal, 1);
    start_world(world)?;
    let mut backups = Backups::new(world.plan())?;
    let survivors = choose_survivors(world, &mut backups, &mut random)?;
    (world.cluster.disaster.has_struck, world.cluster.disaster.keeps_catalog) = (true, true);
    // That check follows the groups through the directory.
    world.keep_observers(|observer| observer.outlasts_recovery() && observer.name() != "commands");
    world.clients.stop();
    world.programs.stop();
    let survivors = Plot::play(world, &mut random)?.unwrap_or(survivors);
    destroy_others(world, &survivors)?;
    let mut copies = Copies::new();
    for node in survivors.into_iter().filter(|node| !world.disk_lied(*node)) {
        let stored = stored_rows(&world.cluster.nodes[node].journal);
        copies.extend(stored.into_iter().map(|(group, rows)| (node, group, rows)));
    }
    heal(world)?;
    // The nodes are left to themselves until the operator comes.
    run_for(world, SECOND + random.below(2 * SECOND))?;
    let done = recover_once(world, &mut random)?;
    let has_lost_keys = mend_ranges(world, &done, random.next_u64())?;
    world.mark("rows: recovered", true);
    world.mark("rows: lost keys served again", has_lost_keys);
    world.mark("rows: catalogs replaced", !is_held(world, CATALOG));
    let served = Client::new(world)?.versions(world)?;
    check_kept(world, &copies, served)?;
    go_on(world, served, &mut random)?;
    backups.after_healing(world, false)?;
    maybe_restore(world, &backups)
}

/// Stops at the first success without faults. A further recovery could clear up what that one has left.
fn recover_once(world: &mut World, random: &mut Random) -> Checked<RecoveryPlan> {
    let is_calm = chance(random, 2) || world.faults().is_empty();
    let (disturbed, mut last) = (if is_calm { 0 } else { random.below(DISTURBED_MAX) }, None);
    for attempt in 0..disturbed + CALM_MAX {
        let (argument, random) = (split_argument(world)?, Random::new(random.next_u64()));
        let result =
            attempt_recovery(world, random, attempt < disturbed, argument, &mut Some(Survived::default()))?;
        follow_up(world, &result)?;
        match result {
            Ok((_, done)) if attempt >= disturbed && done.hindered.is_empty() => return Ok(done),
            _ => last = Some(result),
        }
        heal(world)?;
        run_for(world, 2 * world.setup.election_base())?;
    }
    Err(Violation::new("a recovery succeeds once faults have ended", format!("{last:?}")))
}

/// Asks for all first keys beforehand, because the recovery holds the world.
fn split_argument(world: &mut World) -> Checked<SplitArgument> {
    let ranges = &Client::new(world)?.ranges;
    let calls =
        world.cluster.directory.ids().map(|id| async move { Some((id, ranges.first_key(id).await?)) });
    let known =
        BTreeMap::from_iter(wait_for_all(world, calls, Duration::from_secs(1))?.into_iter().flatten());
    Ok(Box::new(move |_, child, _| known.get(&child).cloned()))
}

/// Each row that a survivor had is served or set aside, in that version or a later one, unless the operator has given its range up.
fn check_kept(world: &World, copies: &Copies, served: Versions) -> CheckResult {
    let (disaster, mut saved) = (&world.cluster.disaster, Vec::new());
    for core in world.cluster.cores.iter().filter(|core| !world.has_lost_data(core.node)) {
        let files = core.snapshots.list().into_iter().filter(|(name, _)| name.ends_with(".evidence"));
        saved.extend(files.filter_map(|(name, _)| rows_in_file(&core.snapshots.read_file(&name)?)));
    }
    world.mark(
        "rows: last copies set aside",
        saved.iter().any(|rows| (0..KEYS).any(|key| rows[key] > served[key])),
    );
    for &(node, group, rows) in copies.iter().filter(|copy| !disaster.given_up.contains(&copy.1)) {
        let is_lost = |key: &usize| saved.iter().chain([&served]).all(|it| it[*key] < rows[*key]);
        let lost = Vec::from_iter((0..KEYS).filter(is_lost));
        ensure(lost.is_empty(), "no survivor discards the last copy of a row", || {
            format!("keys {lost:?}: it had the versions {rows:?}, and {served:?} are served")
        })
        .map_err(|broken| broken.in_group(group).on_node(world.cluster.nodes[node].id))?;
    }
    Ok(())
}
