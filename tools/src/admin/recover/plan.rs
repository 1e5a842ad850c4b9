//! The plan of a recovery as an operator reads it: the library's, with hash slots or keys.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;

use logdrive::maintenance::{GroupRecovery, RecoveryPlan, SetAside};
use logdrive_catalog::{CATALOG_GROUPS, GroupRecord};
use logdrive_server::base::backups::utc;
use logdrive_server::base::output::{align, count, listed, printable};
use logdrive_server::base::product::{Keyspace, Product};
use logdrive_server::base::units::Bytes;
use logdrive_server::diagnosis::report::{AsideFile, Report};
use logdrive_shard::{GroupId, NodeId};
use serde::Serialize;

use super::keys::KeyMap;
use super::slots::{Gap, SlotMap, Survey};
use crate::admin::cluster::{ClusterClient, words};

/// The most rows of a table. The JSON has all.
const SHOWN_MAX: usize = 20;

/// What a recovery would do, or has done.
#[derive(Debug, Default, Serialize)]
pub(super) struct Plan {
    #[serde(skip)]
    pub(super) product: Product,
    #[serde(flatten)]
    pub(super) keys: KeyMap,
    pub(super) lost: Vec<u32>,
    pub(super) survivors: Vec<u32>,
    /// The groups that can still commit, apart from the catalog.
    untouched: Vec<u64>,
    pub(super) groups: Vec<Recovered>,
    pub(super) hindered: Vec<Hindered>,
    pub(super) without_survivor: Vec<Unrecoverable>,
    /// The children of splits that are called off.
    unborn: Vec<u64>,
    /// The groups that continue from a quarantined replica, including the catalog.
    from_quarantined: Vec<u64>,
    /// See [`RecoveryPlan::may_overlap`].
    may_overlap: Vec<(u64, u64)>,
    pub(super) catalog: CatalogFate,
    pub(super) set_aside: Vec<Aside>,
    earlier_files: Vec<EarlierFile>,
    saved_entries: Vec<Aside>,
    /// By survivor: when it last heard a lost node.
    last_contact_ms: BTreeMap<u32, u64>,
    last_backup_ms: Option<u64>,
}

/// See [`SetAside`].
#[derive(Debug, Serialize)]
pub(super) struct Aside {
    group: u64,
    node: u32,
    bytes: u64,
    obstacle: Option<String>,
    file: Option<String>,
}

#[derive(Debug, Serialize)]
struct EarlierFile {
    node: u32,
    #[serde(flatten)]
    file: AsideFile,
}

/// See [`GroupRecovery`].
#[derive(Debug, Default, Serialize)]
pub(super) struct Recovered {
    pub(super) group: u64,
    slots: Option<Range<u16>>,
    node: u32,
    last: u64,
    commit: u64,
    damaged: bool,
    end_before_damage: Option<u64>,
    pub(super) old_voters: Vec<u32>,
    voters: Vec<u32>,
    cuts: Vec<u64>,
    from_parent: Option<u64>,
    quarantined: Vec<u32>,
}

/// See [`logdrive::maintenance::HinderedGroup`].
#[derive(Debug, Serialize)]
pub(super) struct Hindered {
    pub(super) group: u64,
    node: u32,
    why: String,
    only_waits: bool,
}

/// A group of which nothing is left.
#[derive(Debug, Serialize)]
pub(super) struct Unrecoverable {
    pub(super) group: u64,
    /// With those of its lost children. `None` if it had none, or if a parent's older copy covers them.
    pub(super) slots: Option<Range<u16>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum CatalogFate {
    #[default]
    Untouched,
    Recovered,
    Rebuilt,
}

/// The groups that have state, each with the node that it continues from unless it is left alone. The survey adds new children.
fn living(plan: &RecoveryPlan, survey: &Survey) -> BTreeMap<u64, Option<u32>> {
    let is_given_up = |group: &u64| {
        [&plan.without_survivor, &plan.unborn]
            .iter()
            .any(|groups| groups.binary_search(&GroupId(*group)).is_ok())
    };
    let others = survey.replicated.iter().copied().filter(|group| !is_given_up(group));
    let recovered = plan.groups.iter().filter(|planned| !starts_empty(plan, planned));
    let recovered = recovered.map(|planned| (planned.group.0, Some(planned.node.0)));
    plan.healthy
        .iter()
        .map(|group| group.0)
        .chain(others)
        .map(|group| (group, None))
        .chain(recovered)
        .collect()
}

/// Whether a group stays only for a feed. While any is hindered, the recovery cannot tell which has the latest data of its slots.
pub(super) fn stays_merged(plan: &RecoveryPlan, survey: &Survey, group: u64) -> bool {
    plan.hindered.is_empty()
        && survey.is_merged(group)
        && plan.groups.iter().all(|planned| planned.group.0 != group)
}

fn slot_map(plan: &RecoveryPlan, survey: &Survey, living: &BTreeMap<u64, Option<u32>>) -> SlotMap {
    let mut owners = living.clone();
    owners.retain(|group, _| !stays_merged(plan, survey, *group));
    // These slots are not lost: the survivor below them has the merge in its log, and has yet to apply it.
    let lags = |it: &GroupRecovery| survey.applied(it.node.0, it.group.0) < it.last.0;
    let is_pending = |gap: &Gap| {
        living.contains_key(&gap.group)
            && plan.groups.iter().any(|planned| planned.group.0 == gap.below && lags(planned))
            && plan.without_survivor.binary_search(&GroupId(gap.group)).is_err()
    };
    for gap in survey.map(&owners).gaps.into_iter().filter(is_pending) {
        owners.entry(gap.group).or_default();
    }
    survey.map(&owners)
}

fn starts_empty(plan: &RecoveryPlan, planned: &GroupRecovery) -> bool {
    plan.without_survivor.binary_search(&planned.group).is_ok()
}

impl Plan {
    pub(super) fn new(lost: &[u32], plan: &RecoveryPlan, survey: &Survey) -> Plan {
        let living = living(plan, survey);
        let map = slot_map(plan, survey, &living);
        let nodes = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
        let is_data = |group: &u64| !CATALOG_GROUPS.contains(group);
        let ids = |groups: &[GroupId]| groups.iter().map(|group| group.0).filter(is_data).collect::<Vec<_>>();
        // A replica that has missed its merge is in no list of the plan, and its slots belong to the group below.
        let is_absorbed = |group: u64| {
            let planned =
                plan.groups.iter().map(|it| it.group).chain(plan.hindered.iter().map(|it| it.group));
            planned.chain(plan.healthy.iter().copied()).all(|other| other.0 != group)
        };
        let slots = |group: u64| {
            let upper = map.overlaps.iter().find(|(lower, upper)| *lower == group && is_absorbed(*upper));
            let own = map.owners.get(&group)?;
            Some(own.start..upper.and_then(|(_, upper)| map.owners.get(upper)).unwrap_or(own).end)
        };
        let recovered = |planned: &GroupRecovery| Recovered {
            group: planned.group.0,
            slots: slots(planned.group.0),
            node: planned.node.0,
            last: planned.last.0,
            commit: planned.commit.0,
            damaged: planned.is_damaged,
            end_before_damage: planned.end_before_damage.map(|end| end.0),
            old_voters: nodes(&planned.old_voters),
            voters: nodes(&planned.voters),
            cuts: ids(&planned.cuts),
            from_parent: planned.from_parent.map(|parent| parent.0),
            quarantined: nodes(&planned.quarantined),
        };
        let unborn = ids(&plan.unborn);
        let gone = survey
            .mentioned()
            .into_iter()
            .filter(|group| !living.contains_key(group) && !unborn.contains(group));
        let mut gone: BTreeMap<_, _> = gone
            .chain(ids(&plan.without_survivor))
            .map(|group| (group, map.owners.get(&group).cloned()))
            .collect();
        gone.extend(map.gaps.iter().map(|gap| (gap.group, Some(gap.slots.clone()))));
        // The nodes ignore one that had been replaced.
        let is_current = |(group, _): &(&u64, _)| Some(**group) >= survey.catalog();
        let catalog = match living.range(CATALOG_GROUPS).next_back().filter(is_current) {
            Some((_, None)) => CatalogFate::Untouched,
            Some(_) => CatalogFate::Recovered,
            None if plan.hindered.iter().any(|it| !is_data(&it.group.0)) => CatalogFate::Recovered,
            None => CatalogFate::Rebuilt,
        };
        let kept =
            plan.groups.iter().filter(|planned| is_data(&planned.group.0) && !starts_empty(plan, planned));
        let doubtful = plan.groups.iter().filter(|planned| planned.quarantined.contains(&planned.node));
        let aside = |SetAside { group, node, bytes, obstacle, file, .. }| Aside {
            group: group.0,
            node: node.0,
            bytes,
            obstacle,
            file,
        };
        Plan {
            product: survey.product.clone(),
            keys: KeyMap::new(plan),
            lost: lost.to_vec(),
            survivors: nodes(&plan.survivors),
            untouched: ids(&plan.healthy),
            groups: kept.map(recovered).collect(),
            hindered: plan
                .hindered
                .iter()
                .map(|it| Hindered {
                    group: it.group.0,
                    node: it.node.0,
                    why: it.why.clone(),
                    only_waits: it.only_waits,
                })
                .collect(),
            without_survivor: gone.into_iter().map(|(group, slots)| Unrecoverable { group, slots }).collect(),
            unborn,
            from_quarantined: doubtful.map(|planned| planned.group.0).collect(),
            may_overlap: plan.may_overlap.iter().map(|(old, other)| (old.0, other.0)).collect(),
            catalog,
            set_aside: plan.set_aside.iter().cloned().map(aside).collect(),
            earlier_files: Vec::new(),
            saved_entries: plan.saved_entries.iter().cloned().map(aside).collect(),
            last_contact_ms: plan.last_contacts_ms.iter().map(|(node, time)| (node.0, *time)).collect(),
            last_backup_ms: plan.last_backup_ms,
        }
    }

    /// The number of hash slots that no survivor has.
    pub(super) fn lost_slots(&self) -> u64 {
        self.without_survivor
            .iter()
            .filter_map(|gone| gone.slots.as_ref())
            .map(|slots| slots.len() as u64)
            .sum()
    }

    pub(super) fn text(&self, empties_slots: bool, deletes_unsaved: bool) -> String {
        let mut text = format!("surviving nodes: {}\n", listed(&self.survivors));
        if !self.lost.is_empty() {
            let _ = writeln!(text, "lost nodes, to be removed for good: {}", listed(&self.lost));
        }
        let _ = writeln!(text, "groups that can still commit, and are not touched: {}", self.untouched.len());
        let _ = writeln!(text, "groups that continue from one survivor: {}", self.groups.len());
        let _ = writeln!(text, "groups without a survivor: {}", self.without_survivor.len());
        text += match self.catalog {
            CatalogFate::Untouched => "the catalog is not touched\n",
            CatalogFate::Recovered => "the catalog continues from a survivor\n",
            CatalogFate::Rebuilt => "the catalog has no survivor, and is rebuilt from the groups\n",
        };
        if !self.groups.is_empty() {
            let _ = write!(text, "\n{}", self.groups_text());
        }
        if self.groups.iter().any(|group| group.damaged) {
            text += "\nDAMAGE has cut logs short. The groups certainly lose the entries after it. Those that are intact are saved in \
                     --entries-dir, unless their node runs 0.1.3 or older: copy its directory first. A backup may be the better choice.\n";
        }
        if !self.groups.is_empty() || !self.without_survivor.is_empty() {
            let _ = write!(text, "\n{}", self.ages_text());
        }
        text += &self.copies_text();
        if !self.set_aside.is_empty() {
            let _ = write!(text, "\n{}", self.aside_text(deletes_unsaved));
        }
        if !self.from_quarantined.is_empty() {
            let _ = writeln!(
                text,
                "\nThese groups have only QUARANTINED survivors, whose data differed from the other members' and may be wrong: {}\n\
                 The recovery ends their quarantine. A backup may be the better choice.",
                listed(&self.from_quarantined)
            );
        }
        text += &self.overlaps_text();
        if !self.hindered.is_empty() {
            let _ = write!(text, "\n{}", self.hindered_text());
        }
        if !self.unborn.is_empty() {
            let _ = writeln!(
                text,
                "\nthe splits for these groups are called off, and their parents keep the keys: {}",
                listed(&self.unborn)
            );
        }
        if !self.without_survivor.is_empty() {
            let _ = write!(text, "\n{}", self.losses_text(empties_slots));
        }
        text += &self.earlier_files_text();
        if self.product.keyspace == Keyspace::Ranges {
            text += &self.keys.losses_text(!self.lost.is_empty());
        }
        if !self.lost.is_empty() {
            text += "\nMake sure that the lost nodes stay off. They serve their own clients until they reach a survivor.\n";
        }
        text
    }

    pub(super) fn overlaps_text(&self) -> String {
        if self.may_overlap.is_empty() {
            return String::new();
        }
        let shown = self.may_overlap.iter().take(SHOWN_MAX);
        let pairs = Vec::from_iter(shown.map(|(recovered, other)| format!("{recovered} and {other}")));
        let more = if self.may_overlap.len() > SHOWN_MAX { "; --json has the others" } else { "" };
        format!(
            "\nThese groups may CLAIM THE SAME KEYS, because no survivor knows where they were split: {}{more}\n\
             The second of each pair has the newer data. A backup may be the better choice.\n",
            pairs.join(", ")
        )
    }

    fn groups_text(&self) -> String {
        let mut groups: Vec<_> = self.groups.iter().collect();
        groups.sort_by_key(|group| {
            group.cuts.is_empty()
                && group.from_parent.is_none()
                && group.commit <= group.last
                && !group.damaged
                && group.quarantined.is_empty()
        });
        let head = ["group", "survivor", "voters", "may be lost"];
        let mut text = self.table_with_spans(
            &head,
            groups.iter().map(|it| (it.group, &it.slots, it.row(self.product.is_redis()))),
        );
        if groups.len() > SHOWN_MAX {
            let mut alike = BTreeMap::<_, u64>::new();
            for group in groups {
                *alike.entry((group.node, &group.old_voters, &group.voters)).or_default() += 1;
            }
            let row = |((node, old, new), groups): ((u32, &Vec<u32>, &Vec<u32>), u64)| {
                vec![
                    groups.to_string(),
                    format!("node {node}"),
                    format!("{} -> {}", listed(old), listed(new)),
                ]
            };
            let _ =
                write!(text, "\n{}", table(&["groups", "survivor", "voters"], alike.into_iter().map(row)));
        }
        text + "\nLater writes are lost even if they were acknowledged. Writes in the survivor's log are kept even if they were not.\n"
    }

    pub(super) fn hindered_text(&self) -> String {
        let row = |it: &Hindered| vec![it.group.to_string(), format!("node {}", it.node), printable(&it.why)];
        let (waiting, broken): (Vec<_>, Vec<_>) = self.hindered.iter().partition(|it| it.only_waits);
        let mut text = table(&["group", "best copy", "why it stays down"], self.hindered.iter().map(row));
        text += "\nFix the cause and repeat this command.";
        if !waiting.is_empty() {
            let _ = write!(text, " Copies that only wait, and are intact: {}.", waiting.len());
        }
        if !broken.is_empty() {
            text += " To delete a broken copy instead, add --give-up GROUP.";
        }
        text + "\n"
    }

    /// What one needs to choose between the survivors and a backup.
    fn ages_text(&self) -> String {
        let mut text = String::new();
        for node in self.survivors.iter().filter(|_| !self.lost.is_empty()) {
            let _ = match self.last_contact_ms.get(node) {
                Some(time) => writeln!(
                    text,
                    "node {node} last heard a lost node at about {}, so it lacks their writes since then",
                    utc(*time)
                ),
                None => writeln!(text, "node {node} does not know when it last heard a lost node"),
            };
        }
        text + &match self.last_backup_ms {
            Some(time) => {
                format!("the last complete backup that a survivor took part in is of {}\n", utc(time))
            }
            None => "no survivor knows of a backup\n".to_owned(),
        }
    }

    fn copies_text(&self) -> String {
        let copies = Vec::from_iter(self.groups.iter().filter(|it| !it.old_voters.contains(&it.node)));
        if copies.is_empty() {
            return String::new();
        }
        let lag = match copies.iter().filter(|it| it.commit > it.last).count() {
            0 => "None is known to have lagged then.".to_owned(),
            behind => {
                format!("Of these, {behind} lagged then already: the table has the entries that they lack.")
            }
        };
        format!(
            "\nGroups that continue from a COPY: {}. A copy lacks the writes since its node last heard the lost ones. {lag}\nEach has stopped \
             at its own point, so together they are no consistent cut. Each will have one voter, until you give it a new home with \
             `logdrive rule set`.\n",
            copies.len()
        )
    }

    fn aside_text(&self, deletes_unsaved: bool) -> String {
        let row = |it: &Aside| {
            let fate = match &it.obstacle {
                Some(why) if deletes_unsaved => format!("is DELETED: {}", printable(why)),
                Some(why) => format!("may FAIL to be set aside: {}", printable(why)),
                None => "is set aside in a file".to_owned(),
            };
            vec![it.group.to_string(), format!("node {}", it.node), Bytes(it.bytes).to_string(), fate]
        };
        let text = table(
            &["group", "copy", "size", "before it is cut or replaced, it"],
            self.set_aside.iter().map(row),
        );
        let is_doubtful = !deletes_unsaved && self.set_aside.iter().any(|it| it.obstacle.is_some());
        let advice = "The recovery stops if one cannot be written. Fix the cause first, or add --delete-unsaved to lose it.\n";
        text + "\nThese states may have the last copy of some keys.\n" + if is_doubtful { advice } else { "" }
    }

    pub(super) fn files_text(&self) -> String {
        let row = |it: &Aside| {
            vec![it.group.to_string(), it.node.to_string(), printable(it.file.as_deref().unwrap_or("-"))]
        };
        table(&["group", "node", "state set aside in"], self.set_aside.iter().map(row))
            + &format!("\n{}\n", printable(&self.product.aside_advice()))
    }

    /// Finds the files that the survivors had before. A node that gives no report adds none.
    pub(super) fn find_earlier_files(&mut self, cluster: &mut ClusterClient) {
        for node in cluster.nodes().to_vec().into_iter().filter(|it| self.survivors.contains(&it.node)) {
            let report = cluster.ask::<Report>(&node.address, &words(&["REPORT"], &[])).unwrap_or_default();
            self.earlier_files
                .extend(report.set_aside.into_iter().map(|file| EarlierFile { node: node.node, file }));
        }
    }

    /// A file has the keys that its group had then, so any of them may have those of a lost group.
    fn earlier_files_text(&self) -> String {
        if self.earlier_files.is_empty() {
            return String::new();
        }
        let row = |EarlierFile { node, file }: &EarlierFile| {
            let group = file.group.map_or("-".to_owned(), |group| group.to_string());
            vec![group, node.to_string(), Bytes(file.bytes).to_string(), printable(&file.path)]
        };
        format!(
            "\n{}\nThese files may have an older copy of lost keys, also of groups that were split off later.\n{}\n",
            table(&["group", "node", "size", "set aside earlier in"], self.earlier_files.iter().map(row)),
            printable(&self.product.aside_advice())
        )
    }

    /// A table that begins with each group's id, and its slots or keys if the cluster has any.
    fn table_with_spans<'a>(
        &self,
        head: &[&str],
        rows: impl ExactSizeIterator<Item = (u64, &'a Option<Range<u16>>, Vec<String>)>,
    ) -> String {
        let has_slots = self.product.is_redis();
        let name =
            (self.product.keyspace != Keyspace::Plain).then_some(if has_slots { "slots" } else { "keys" });
        let rows = rows.map(|(group, slots, rest)| {
            let span =
                name.map(|_| if has_slots { slots_text(slots.as_ref()) } else { self.keys.text(group) });
            [group.to_string()].into_iter().chain(span).chain(rest).collect()
        });
        table(&[&head[..1], name.as_slice(), &head[1..]].concat(), rows)
    }

    fn losses_text(&self, empties_slots: bool) -> String {
        let mut gone: Vec<_> = self.without_survivor.iter().collect();
        gone.sort_by_key(|gone| gone.slots.is_none());
        let row = |gone: &&Unrecoverable| {
            let fate = match (&gone.slots, empties_slots) {
                (_, true) if !self.product.is_redis() => "ALL ITS DATA IS LOST; it is given up",
                (_, false) if !self.product.is_redis() => "ALL ITS DATA IS LOST; it stays down",
                (None, _) => "is dropped; any slots go with the group below it",
                (Some(_), true) => "ALL KEYS ARE LOST; the slots become empty",
                (Some(_), false) => "ALL KEYS ARE LOST; the slots stay down",
            };
            vec![fate.to_owned()]
        };
        let mut text = self.table_with_spans(
            &["group", "without a survivor"],
            gone.iter().map(|it| (it.group, &it.slots, row(it))),
        );
        if !self.product.is_redis() && !empties_slots {
            text += "\nTo go on without that data, add --empty-lost.\n";
        }
        if self.lost_slots() > 0 && !empties_slots {
            let _ = writeln!(
                text,
                "\nTo serve these {} again, without their keys, add --empty-lost-slots.",
                count(self.lost_slots(), "slot")
            );
        }
        text
    }
}

impl Recovered {
    /// Whether the other survivors have joined the group, and the catalog's `record` says so. It changes only if the voters differ.
    pub(super) fn has_settled(&self, record: &GroupRecord, survey: &Survey, lost: &[u32]) -> bool {
        let old_end = self.last.max(self.commit);
        match record.voters == self.voters {
            true => self.voters.iter().all(|node| survey.applied(*node, self.group) > old_end),
            false => record.version.1 > old_end && !record.voters.iter().any(|node| lost.contains(node)),
        }
    }

    fn row(&self, has_slots: bool) -> Vec<String> {
        let mut loss = match self.from_parent {
            Some(parent) => format!("writes after its split from group {parent}"),
            None => format!("writes after entry {}", self.last),
        };
        if self.commit > self.last {
            let _ = write!(loss, "; certainly those up to entry {}", self.commit);
        }
        if self.damaged {
            let end = self
                .end_before_damage
                .map_or_else(|| "the end of the log".to_owned(), |end| format!("entry {end}"));
            let _ = write!(loss, "; after DAMAGE, certainly those up to {end}");
        }
        if !self.cuts.is_empty() {
            let data = if has_slots { "slots" } else { "keys" };
            let _ =
                write!(loss, "; it missed the split of group {}, which keeps its {data}", listed(&self.cuts));
        }
        if !self.quarantined.is_empty() {
            let _ = write!(loss, "; node {} is quarantined", listed(&self.quarantined));
        }
        let voters = format!("{} -> {}", listed(&self.old_voters), listed(&self.voters));
        vec![format!("node {}", self.node), voters, loss]
    }
}

fn slots_text(slots: Option<&Range<u16>>) -> String {
    slots.map_or_else(|| "-".to_owned(), |slots| format!("{}-{}", slots.start, slots.end - 1))
}

fn table(head: &[&str], rows: impl ExactSizeIterator<Item = Vec<String>>) -> String {
    let more = rows.len().saturating_sub(SHOWN_MAX);
    let mut shown = vec![head.iter().map(|name| (*name).to_owned()).collect()];
    shown.extend(rows.take(SHOWN_MAX));
    shown.extend((more > 0).then(|| vec![format!("and {more} more; --json lists all groups")]));
    align(&shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_for_many_groups_fits_a_screen_and_shows_the_unusual_ones() {
        let group = |group| Recovered {
            group,
            node: 1 + group as u32 % 2,
            cuts: if group == 9_000 { vec![10_001] } else { Vec::new() },
            ..Recovered::default()
        };
        let text = Plan { groups: (1..=10_000).map(group).collect(), ..Plan::default() }.text(false, false);
        assert!(text.lines().count() < 40, "{text}");
        assert!(
            text.contains("missed the split of group 10001") && text.contains("5000    node 2"),
            "{text}"
        );
    }

    #[test]
    fn plan_says_how_far_copies_lag() {
        let text = |commit| {
            let group = Recovered { node: 4, last: 70, commit, old_voters: vec![1], ..Recovered::default() };
            Plan { groups: vec![group], ..Plan::default() }.text(false, false)
        };
        assert!(text(70).contains("None is known to have lagged") && text(70).contains("no consistent cut"));
        assert!(
            text(95).contains("1 lagged then") && text(95).contains("70; certainly those up to entry 95")
        );
    }

    #[test]
    fn plan_names_quarantined_survivors() {
        let groups = vec![Recovered { group: 7, node: 3, quarantined: vec![3], ..Recovered::default() }];
        let text = Plan { groups, from_quarantined: vec![7], ..Plan::default() }.text(false, false);
        assert!(text.contains("node 3 is quarantined") && text.contains("may be wrong: 7\n"), "{text}");
    }

    #[test]
    fn plan_names_groups_that_may_share_keys() {
        let text = Plan { may_overlap: vec![(1, 102)], ..Plan::default() }.text(false, false);
        assert!(text.contains("SAME KEYS") && text.contains("split: 1 and 102\n"), "{text}");
    }

    #[test]
    fn copy_that_only_waits_for_room_is_not_offered_to_give_up() {
        let text = |only_waits| {
            let hindered = vec![Hindered { group: 7, node: 1, why: "no room".into(), only_waits }];
            Plan { hindered, ..Plan::default() }.text(false, false)
        };
        assert!(text(true).contains("are intact: 1.") && !text(true).contains("--give-up"), "{}", text(true));
        assert!(
            text(false).contains("--give-up GROUP") && !text(false).contains("intact"),
            "{}",
            text(false)
        );
    }
}
