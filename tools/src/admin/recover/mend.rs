//! Bringing the catalog's map in line with the recovered groups.

use std::collections::BTreeSet;

use logdrive::maintenance::RecoveryPlan;
use logdrive_catalog::{CATALOG_GROUPS, Change, GroupRecord};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::printable;
use logdrive_server::base::product::Keyspace;
use logdrive_shard::GroupId;

use super::plan::{CatalogFate, Plan, stays_merged};
use super::slots::{Gap, Survey};
use crate::admin::args::CommonArgs;
use crate::admin::cluster::{ClusterClient, Deadline};
use crate::admin::placement::losses::{Losses, RecoveredCatalog};

pub(super) const REPEAT: &str = "the recovery is not finished: repeat this command, and it continues";

/// What the library's recovery has left.
pub(super) struct Outcome<'a> {
    pub(super) plan: &'a Plan,
    pub(super) recovered: &'a RecoveryPlan,
    pub(super) done: &'a Plan,
    /// Slots without a survivor go to new, empty groups.
    pub(super) empties_slots: bool,
}

/// How the catalog differs from the groups.
struct Difference {
    /// The dynamic groups that nodes must stop routing to.
    lost: BTreeSet<u64>,
    /// The lost slots that can go to new groups now.
    changes: Vec<Change>,
    /// What is still to be waited for.
    obstacle: Option<String>,
}

/// Drops the lost groups from the catalog, gives their slots to new ones if that is wanted, and waits until it lists what the groups
/// hold.
pub(super) fn mend_catalog(
    common: &CommonArgs,
    cluster: &mut ClusterClient,
    outcome: &Outcome<'_>,
    deadline: Deadline,
) -> Result<RecoveredCatalog, Failure> {
    let done = outcome.done;
    let is_rebuilt = done.catalog == CatalogFate::Rebuilt;
    if done.hindered.iter().any(|hindered| CATALOG_GROUPS.contains(&hindered.group)) {
        let what = "the recovery is not complete, because the catalog's best copy is unusable";
        return Err(Failure::with_help(Exit::Unhealthy, what, done.hindered_text()));
    }
    // The catalog of key ranges is replaced already, and knows its losses, unless a range is hindered. Then it only learns of the lost nodes.
    let has_ranges = done.product.keyspace == Keyspace::Ranges;
    let is_partial = has_ranges && !done.hindered.is_empty();
    let mut catalog = RecoveredCatalog::open(common, is_rebuilt && (!has_ranges || is_partial))?;
    // A new catalog knows only the shrunken groups. Nodes that never heard of the old one may have founded it by now.
    let is_new = is_rebuilt || outcome.plan.catalog == CatalogFate::Rebuilt;
    let replicas = done.groups.iter().map(|group| group.old_voters.len() as u8).max();
    let replicas = replicas.filter(|replicas| *replicas > 0 && is_new);
    let mut losses = Losses { groups: BTreeSet::new(), nodes: done.lost.iter().copied().collect(), replicas };
    loop {
        // The catalog mentions groups too, so it was read first.
        let survey = Survey::take(cluster, &done.product, &done.lost)
            .map_err(|error| Failure::with_help(Exit::Unhealthy, printable(&error.to_string()), REPEAT))?;
        let Difference { lost, changes, obstacle } = outcome.compare(&catalog, &survey);
        losses.groups = if has_ranges { BTreeSet::new() } else { lost };
        let knows_all = if is_new && !catalog.is_in_charge(survey.catalog()) {
            // A successor inherits nothing of this, so it is said again.
            catalog.tell(&mut losses.clone(), Vec::new())?;
            false
        } else {
            catalog.tell(&mut losses, changes)? && !done.lost.iter().any(|node| catalog.has_node(*node))
        };
        let untold = || (!knows_all).then(|| "the catalog is not up to date yet".to_owned());
        let Some(what) = obstacle.filter(|_| !is_partial).or_else(untold) else {
            return Ok(catalog);
        };
        if deadline.is_over() {
            return Err(Failure::with_help(
                Exit::TimedOut,
                format!("the groups are recovered, but {what}"),
                REPEAT,
            ));
        }
        catalog.pause()?;
        // A catalog that has just been replaced may have taken the request.
        losses.replicas = losses.replicas.or(replicas.filter(|replicas| *replicas != catalog.replicas()));
    }
}

impl Outcome<'_> {
    fn stays_down(&self, group: u64) -> bool {
        !self.empties_slots && self.recovered.without_survivor.binary_search(&GroupId(group)).is_ok()
    }

    fn is_hindered(&self, group: u64) -> bool {
        self.done.hindered.iter().any(|hindered| hindered.group == group)
    }

    fn compare(&self, catalog: &RecoveredCatalog, survey: &Survey) -> Difference {
        let mut living = survey.replicated.clone();
        living.extend(self.recovered.healthy.iter().map(|group| group.0));
        living.extend(self.done.groups.iter().map(|group| group.group));
        living.retain(|group| !self.stays_down(*group));
        let is_merged = |group| stays_merged(self.recovered, survey, group);
        let owners = living.iter().filter(|group| !is_merged(**group));
        let map = survey.map(&owners.map(|group| (*group, None)).collect());
        // Giving a group up is for good, while a later recovery may need its data. So a merged one is kept if that is possible.
        let is_replaced = |record: &GroupRecord| {
            survey.is_replaced(record.slots.start, &map, |owner, slots| catalog.has_slots(owner, slots))
        };
        // If a gap names it, the group below has gone back to before the merge.
        let is_in_the_way = |group: u64| {
            map.gaps.iter().any(|gap| gap.group == group) || catalog.record(group).is_some_and(is_replaced)
        };
        living.retain(|group| !(is_merged(*group) && is_in_the_way(*group)));
        let mut lost = survey.mentioned();
        lost.extend(catalog.groups());
        lost.retain(|group| !living.contains(group) && !survey.is_configured(*group));
        let mut gaps = map.gaps;
        // Slots that stay down must not be routed to the group below them.
        let stays_down = |gap: &mut Gap| !self.empties_slots || self.is_hindered(gap.below);
        gaps.extract_if(.., stays_down).for_each(|gap| _ = lost.remove(&gap.group));
        let unlisted = map.owners.iter().find(|(group, slots)| {
            !self.stays_down(**group) && !self.is_hindered(**group) && !catalog.has_slots(**group, slots)
        });
        let uncopied = self.done.groups.iter().find(|group| {
            catalog
                .record(group.group)
                .is_some_and(|record| !group.has_settled(record, survey, &self.done.lost))
        });
        // Until the catalog lists all groups, it could give out the id of one.
        let is_ready =
            |gap: &&Gap| unlisted.is_none() && lost.contains(&gap.group) && catalog.is_idle(gap.below);
        let reclaim = |gap: &Gap| Change::Reclaim {
            group: gap.below,
            lost: gap.group,
            end: gap.slots.end,
            next: gap.above,
        };
        let changes = gaps.iter().filter(is_ready).map(reclaim).collect();
        let obstacle = if let Some((lower, upper)) =
            map.overlaps.iter().find(|(lower, _)| !self.is_hindered(*lower))
        {
            Some(format!("group {lower} has slots of group {upper}"))
        } else if let Some(group) = uncopied.map(|group| group.group).or(unlisted.map(|(group, _)| *group)) {
            Some(format!("group {group} is still being copied, or the catalog does not list it yet"))
        } else {
            gaps.first().map(|gap| format!("the slots of group {} have no new group yet", gap.group))
        };
        Difference { lost, changes, obstacle }
    }
}
