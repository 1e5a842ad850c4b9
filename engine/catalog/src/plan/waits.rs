//! Saying what a group still lacks after a round, and what holds it.

use super::draft::{Draft, size};
use super::regions::explain;
use super::repair::successors;
use crate::CATALOG_GROUPS;
use crate::account::{Hold, Lack, Wait};
use crate::record::{GroupRecord, Hindrance, Stage};

/// A group that the round has examined.
pub(super) struct Examined<'a> {
    pub(super) group: u64,
    pub(super) record: &'a GroupRecord,
    /// A rule decides about its replicas.
    pub(super) has_rule: bool,
    /// How it breaks a rule.
    pub(super) problem: Option<String>,
}

impl Examined<'_> {
    /// Adds the group to `waits`, unless it is as it should be.
    pub(super) fn account(&self, draft: &Draft<'_>, is_outage: bool, waits: &mut Vec<Wait>) {
        let Some(lack) = self.lack(draft) else { return };
        let first = draft.catalog.groups.get(&1).filter(|_| self.follows_first(draft));
        let first = first.map(|record| Examined { group: 1, record, has_rule: false, problem: None });
        let hold = match &first {
            Some(first) if first.record.voters == self.record.voters => first.hold(draft, lack),
            // It cannot follow onto a node that is down.
            Some(first) if first.record.voters.iter().any(|node| !draft.is_up(*node)) => {
                first.hold(draft, Lack::Voters)
            }
            Some(_) => Hold::Operation,
            None => self.hold(draft, lack),
        };
        let is_named = |node: &u32| match hold {
            Hold::NodeDown => draft.is_awaited(*node),
            _ => trouble_of(draft, *node).is_some(),
        };
        let wait =
            Wait::entry(waits, lack, if is_outage && hold == Hold::NodeDown { Hold::Outage } else { hold });
        wait.groups += 1;
        wait.nodes.extend(first.iter().chain([self]).flat_map(|it| it.concerned(lack)).filter(is_named));
        if wait.examples.len() < Wait::EXAMPLES_MAX {
            wait.examples.push(explain(draft, self.group, &self.describe(draft, lack)));
        }
    }

    fn lack(&self, draft: &Draft<'_>) -> Option<Lack> {
        let (Examined { group, record, .. }, policy) = (self, &draft.situation.policy);
        let is_measured = !draft.situation.only_replaces && record.range().is_some();
        // A copy that a program has placed is the program's to move.
        let places_copies = draft.catalog.rules.is_some() || self.has_rule;
        let placed = || record.members().filter(|it| places_copies || record.voters.contains(it));
        let up = record.voters.iter().filter(|node| draft.is_up(**node)).count();
        [
            (Lack::Voters, up < draft.voters_wanted(*group, record)),
            (Lack::Drain, placed().any(|node| draft.is_leaving(node))),
            (Lack::Room, placed().any(|node| draft.is_full(node))),
            (Lack::Rule, self.problem.is_some()),
            (Lack::Split, is_measured && record.bytes() > policy.range_bytes_max),
            (Lack::Load, is_measured && record.load() > policy.range_load_max),
            (Lack::Balance, !draft.is_free(*group)),
        ]
        .into_iter()
        .find_map(|(lack, applies)| applies.then_some(lack))
    }

    /// The members that have a part in a lack.
    fn concerned(&self, lack: Lack) -> impl Iterator<Item = u32> {
        self.record.members().take(if lack == Lack::Voters { self.record.voters.len() } else { usize::MAX })
    }

    /// The round has tried all that it could, so a group that nothing else holds has nowhere to go.
    fn hold(&self, draft: &Draft<'_>, lack: Lack) -> Hold {
        let (&Examined { group, record, .. }, needs_move) = (self, lack <= Lack::Rule);
        let is_first_in_line = draft.has_slot(group, record) && (lack != Lack::Rule || draft.splits_left > 0);
        match hindrance(draft, record).filter(|_| matches!(lack, Lack::Split | Lack::Load)) {
            _ if !draft.has_quorum(&record.voters) => Hold::NoQuorum,
            _ if draft.busy.contains(&group) => Hold::Operation,
            Some(Hindrance::NoKey) => Hold::NoKey,
            Some(Hindrance::OneEnd) => Hold::OneEnd,
            _ if needs_move && self.concerned(lack).any(|node| draft.is_awaited(node)) => Hold::NodeDown,
            _ if lack < Lack::Rule && !self.is_automatic(draft) => self.hold_without_policy(draft, lack),
            _ if draft.situation.is_paused => Hold::Paused,
            // A split is tried only after a move has found no node.
            _ if !draft.is_free(group) && (lack >= Lack::Rule || !was_last_split(draft, group)) => {
                Hold::Failure
            }
            _ if needs_move && is_first_in_line && draft.catalog.is_held(record) => Hold::Doubt,
            _ if needs_move && is_first_in_line => Hold::NoNode,
            _ => Hold::Turn,
        }
    }

    fn is_automatic(&self, draft: &Draft<'_>) -> bool {
        self.has_rule
            || !draft.situation.only_replaces
            || self.record.voters.iter().any(|it| draft.clears(*it))
    }

    fn hold_without_policy(&self, draft: &Draft<'_>, lack: Lack) -> Hold {
        let &Examined { group, record, .. } = self;
        let can_leave = |node| draft.is_full(node) && successors(draft, group, record, node).next().is_some();
        let has_target = match lack {
            Lack::Room => record.members().any(can_leave),
            _ => draft.hosts.len() >= draft.voters_wanted(group, record),
        };
        if has_target { Hold::Command } else { Hold::NoNode }
    }

    fn describe(&self, draft: &Draft<'_>, lack: Lack) -> String {
        let record = self.record;
        if matches!(lack, Lack::Split | Lack::Load) {
            return format!("it has {} and {} requests/s", size(record.bytes()), record.load());
        }
        let troubles =
            record.members().filter_map(|it| Some(format!(", node {it} {}", trouble_of(draft, it)?)));
        let place = format!("its voters are {:?}{}", record.voters, String::from_iter(troubles));
        self.problem.clone().filter(|_| lack != Lack::Room).unwrap_or(place)
    }

    /// Whether it is the catalog's group, and takes its voters from group 1.
    fn follows_first(&self, draft: &Draft<'_>) -> bool {
        CATALOG_GROUPS.contains(&self.group) && !self.has_rule && draft.catalog.follows_first()
    }
}

fn was_last_split(draft: &Draft<'_>, group: u64) -> bool {
    draft
        .catalog
        .operations
        .iter()
        .rfind(|it| it.change.group() == Some(group))
        .is_some_and(|it| it.is_split())
}

fn trouble_of(draft: &Draft<'_>, node: u32) -> Option<&'static str> {
    match draft.catalog.nodes.get(&node) {
        None => Some("was removed"),
        Some(_) if !draft.is_up(node) => Some("is down"),
        Some(record) if record.draining => Some("is draining"),
        Some(_) => draft.is_full(node).then_some("is full"),
    }
}

/// Why a range is not split. Appended keys leave a cold neighbour behind, so a range without one splits at once.
pub(super) fn hindrance(draft: &Draft<'_>, record: &GroupRecord) -> Option<Hindrance> {
    let (usage, index) = (record.usage.as_ref()?, draft.catalog.index());
    // Below feature level 8, no leader says for how long it has had no key.
    let lacks_key = !draft.situation.has_level_8 && usage.stage != Stage::New && usage.split_key.is_none();
    let hindrance = usage.hindrance.or(lacks_key.then_some(Hindrance::NoKey))?;
    if hindrance == Hindrance::NoKey {
        return Some(hindrance);
    }
    let keys = record.keys.as_ref()?;
    let lower = index.last_within(std::ops::Bound::Excluded(&keys.start)).map(|(_, group)| group);
    let upper = keys.end.as_ref().and_then(|end| index.starts.get(end)).copied();
    let mut neighbours = lower.into_iter().chain(upper).filter_map(|group| draft.catalog.groups.get(&group));
    neighbours.any(|it| it.stage() == Stage::New || it.load() < record.load() / 8).then_some(hindrance)
}
