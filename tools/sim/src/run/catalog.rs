//! What the catalog must achieve in a healed cluster.

use std::collections::BTreeMap;

use logdrive_catalog::{Catalog, Change, Hold, Phase};
use logdrive_shard::GroupId;

use super::event_loop::run_for;
use super::liveness::settle;
use crate::check::{CheckResult, Violation};
use crate::clock::{MILLISECOND, Nanos, SECOND};
use crate::cluster::directory::{CATALOG, Stage};
use crate::cluster::quorums::groups_with_quorum;
use crate::counts::Tally;
use crate::oracle::arrival::{waits, why_pending};
use crate::oracle::catalog::why_outdated;
use crate::world::requests::ask_for_catalog;
use crate::world::state::World;

const POLL_INTERVAL: Nanos = 100 * MILLISECOND;

/// The catalog ends an operation that has lacked a node for this long.
pub(super) const STALL_MAX: Nanos = 30 * SECOND;

/// The planner's first pauses after failures, without a policy.
const PAUSES_MAX: Nanos = 50 * SECOND;

/// Runs until the catalog exists, has ended its operations and matches the groups, and placement has arrived.
pub(super) fn catalog_catches_up(world: &mut World) -> CheckResult {
    if !world.setup.shape.has_catalog {
        return Ok(());
    }
    let has_lost_node = world.cluster.nodes.iter().any(|node| node.has_lost_data);
    // A silent node might hold a catalog, and a damaged log may take no new groups. So none is founded until such a node is replaced.
    let has_damage = (0..world.nodes()).any(|node| world.holds_damage(node));
    let is_excused = ((has_lost_node || has_damage)
        && world.cluster.directory[CATALOG].stage < Stage::Established)
        || !world.cluster.groups().eq(groups_with_quorum(world.now(), &world.cluster));
    if is_excused {
        world.reached.tally("catalog: final check skipped");
        return Ok(());
    }
    let limit = world.setup.longest_heal() + if has_lost_node { 2 * STALL_MAX } else { 0 };
    let began = world.now();
    let (mut end, mut has_paused, mut leads) = (began + limit, false, BTreeMap::new());
    loop {
        let why = match read_catalog(world)? {
            Some(catalog) => {
                if has_slow_merge_advanced(world, &catalog, &mut leads) {
                    end = world.now() + limit;
                }
                match why_outdated(world, &catalog).or_else(|| why_pending(world, CATALOG, &catalog)) {
                    Some(why) => why,
                    None => break count_operations(world, &catalog),
                }
            }
            None => "it cannot be read".to_owned(),
        };
        has_paused |= waits(world, CATALOG).iter().flatten().any(|wait| wait.hold == Hold::Failure);
        if world.now() >= end + if has_paused { PAUSES_MAX } else { 0 } {
            let what = format!("after {} ms: {why}", (world.now() - began) / MILLISECOND);
            return Err(Violation::new("the catalog comes to match the groups", what).in_group(CATALOG));
        }
    }
    settle(world, limit)
}

/// Under a tight limit on uncommitted entries, a merge fills the lower group's log for minutes. Returns whether one has gained a whole
/// batch on the upper group's lead, which `leads` keeps by operation.
fn has_slow_merge_advanced(world: &World, catalog: &Catalog, leads: &mut BTreeMap<u64, u64>) -> bool {
    const BATCH_ENTRIES: u64 = 1024;
    if u64::from(world.setup.settings.shard.uncommitted_entries_max) >= BATCH_ENTRIES {
        return false;
    }
    let last = |id: u64| {
        let group = Some(GroupId(id)).filter(|it| world.cluster.directory.contains(*it))?;
        let (core, slot) = world.replica(world.leader_of(group)?, group)?;
        Some(core.group_status(slot).raft.last.0)
    };
    let mut has_advanced = false;
    for operation in catalog.under_way() {
        if let Change::Merge { group, upper } = operation.change
            && let (Some(left), Some(right)) = (last(group), last(upper))
        {
            let lead = right.saturating_sub(left);
            let known = leads.entry(operation.id).or_insert(lead);
            if lead + BATCH_ENTRIES <= *known {
                (*known, has_advanced) = (lead, true);
            }
        }
    }
    has_advanced
}

/// Lets [`POLL_INTERVAL`] pass, and reads the catalog at its end.
fn read_catalog(world: &mut World) -> Result<Option<Catalog>, Box<Violation>> {
    let reading = POLL_INTERVAL / 10;
    run_for(world, POLL_INTERVAL - reading)?;
    let leader = world.leader_of(CATALOG).map(|leader| world.cluster.nodes[leader].id);
    let attempt = leader.map(|leader| ask_for_catalog(world, leader)).transpose()?;
    run_for(world, reading)?;
    let attempt = attempt.filter(|attempt| matches!(world.answer(*attempt), Some(Ok(_))));
    let decoded = attempt.map(|attempt| Catalog::decode(&world.client_history().op_of(attempt).reply[8..]));
    decoded.transpose().map_err(|error| Violation::new("the catalog can be read", error.to_string()))
}

fn count_operations(world: &mut World, catalog: &Catalog) {
    let has_slots = world.setup.shape.has_slots;
    world.reached.tally(if has_slots {
        "catalog: matches hash slots"
    } else {
        "catalog: matches key ranges"
    });
    for operation in &catalog.operations {
        world.reached.tally(match (&operation.change, operation.reason.is_some()) {
            _ if operation.phase != Phase::Done => "catalog: operations failed",
            (Change::Split { .. } | Change::SplitAt { .. }, true) => "catalog: splits by policy",
            (Change::Split { .. } | Change::SplitAt { .. }, false) => "catalog: splits on request",
            (Change::Merge { .. }, true) => "catalog: merges by policy",
            (Change::Merge { .. }, false) => "catalog: merges on request",
            (Change::Move { .. }, true) => "catalog: moves by policy",
            (Change::Move { .. }, false) => "catalog: moves on request",
            _ => "catalog: creations and removals",
        });
    }
}
