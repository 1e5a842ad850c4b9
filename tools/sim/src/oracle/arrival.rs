//! Placement arrives: with enough healthy nodes, every group comes to have its voters, and the planner comes to rest. Whatever is still
//! missing, the overview names it with a true reason. `doctor` prints that. The rules are checked in `catalog`.

use logdrive_catalog::{Catalog, GroupRecord, Hold, Lack, Wait};
use logdrive_shard::{GroupId, NodeId};

use crate::workload::catalog::options;
use crate::world::state::World;

/// What the leader of the catalog's group `own` says that the groups wait for.
pub(crate) fn waits(world: &World, own: GroupId) -> Option<Vec<Wait>> {
    let directory = world.services.shared.borrow().nodes.get(&world.leader_of(own)?)?.service.directory();
    directory.overview.as_ref()?.waits.clone()
}

/// `None` once it has arrived, or has said why it cannot. `catalog` must match the groups.
pub(crate) fn why_pending(world: &World, own: GroupId, catalog: &Catalog) -> Option<String> {
    let Some(waits) = waits(world, own) else {
        let level = world.services.host(world.leader_of(own)?)?.desk.borrow().level;
        return (level >= logdrive::levels::KEY_RANGES).then(|| "the overview has no account".to_owned());
    };
    let options = options(world.plan(), NodeId(1));
    let is_lost = |node: &u32| world.has_lost_data(*node as usize - 1);
    let is_draining = |node: &u32| catalog.nodes.get(node).is_none_or(|it| it.draining);
    let has_damage = (0..world.nodes()).any(|node| world.holds_damage(node));
    let healthy = catalog.nodes.keys().filter(|node| !is_lost(node) && !is_draining(node)).count();
    let has_loss = catalog.nodes.keys().any(is_lost);
    let is_short = |(group, record): &(&u64, &GroupRecord)| {
        let wanted = match catalog.rule_of(record) {
            Some(rule) => rule.replicas,
            None if **group != own.0 => catalog.replicas(),
            None if catalog.rules().is_empty() => catalog.replicas().min(3),
            None => 3.min(catalog.nodes.len() as u8),
        };
        record.voters.iter().filter(|node| !is_lost(node)).count() < wanted.into()
            || record.voters.iter().any(is_draining)
    };
    let short = Vec::from_iter(catalog.groups.iter().filter(is_short));
    if waits.iter().filter(|it| it.lack <= Lack::Drain).map(|it| it.groups).sum::<u64>() < short.len() as u64
    {
        return Some(format!("{short:?} lack voters, but the overview names only {waits:?}"));
    }
    let largest =
        catalog.groups.values().map(|it| it.voters.len()).fold(catalog.replicas().into(), usize::max);
    let may_last = |wait: &&Wait| match wait.hold {
        Hold::NoQuorum | Hold::Outage => has_loss,
        Hold::NodeDown => has_loss && (options.replace_after.is_none() || options.region.is_some()),
        Hold::NoNode => {
            let lacks_zone = options.zone.is_some() && healthy < catalog.nodes.len();
            healthy < largest || lacks_zone || !catalog.rules().is_empty()
        }
        // Only runs with rows have an operator who confirms the rules.
        Hold::Doubt => world.plan().has_recovery(),
        Hold::Command => options.policy.is_none(),
        // A damaged log may take no new group, and the simulated machine splits only at the slots of its keys.
        Hold::Failure => {
            let is_refused =
                wait.examples.iter().all(|it| it.contains("cannot split the group with this argument"));
            has_damage || (is_refused && wait.lack >= Lack::Rule && world.setup.shape.has_slots)
        }
        hold => hold == Hold::NoKey,
    };
    if let Some(wait) = waits.iter().find(|wait| !may_last(wait)) {
        return Some(wait.to_string());
    }
    let can_spread = !catalog.rules().is_empty() && healthy >= 3 && !has_loss && !has_damage;
    if let Some((_, record)) = short.iter().find(|(group, _)| **group == own.0 && can_spread) {
        return Some(format!("the catalog stays on {record:?}"));
    }
    world.mark("catalog: placement arrived", waits.is_empty());
    None
}
