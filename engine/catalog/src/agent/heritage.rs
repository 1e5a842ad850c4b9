//! A node's part in a [doubt](crate::doubt): it remembers the rules, and as the catalog's leader it collects and checks them.

use std::collections::BTreeSet;
use std::time::Duration;

use logdrive_shard::Moment;

use super::{Agent, Reports};
use crate::CATALOG_GROUPS;
use crate::command::{Command, Request, Update};
use crate::doubt::{CustodyStep, Disputes, DoubtOverview, Heritage, Life, Source, TERM_JUMP, Testimony};
use crate::state::Catalog;

/// After this long, the operator hears what keeps the rules in doubt, and repairs begin. Trust does not depend on it.
const PATIENCE: Duration = Duration::from_secs(4);

#[derive(Debug, Default)]
pub(super) struct Heir {
    /// The cluster has feature level 8.
    pub(super) has_level: bool,
    known: Option<Heritage>,
    testimony: Option<Testimony>,
    /// Only while this node leads a catalog in doubt.
    check: Option<Check>,
}

#[derive(Debug)]
struct Check {
    of: (Option<Life>, Option<Source>),
    /// The numbers of nodes and lost groups. A recovery changes them, and then awaits a new verdict.
    counts: (usize, usize),
    begins_at: Moment,
    /// What the last pass over the ranges has found.
    reasons: Option<Vec<String>>,
}

impl Agent {
    /// Takes the rules in this node's replica of an earlier catalog.
    pub(crate) fn on_heritage(&mut self, heritage: Heritage) {
        if self.heir.known.as_ref().is_none_or(|known| known.source < heritage.source) {
            self.heir.known = Some(heritage);
            self.wake_if(true);
        }
    }

    /// Notes that this node has read its replicas of earlier catalogs for `life`. The agent does not know all key ranges.
    pub(crate) fn testify(&mut self, life: Life, marks_of_key_ranges: u64) {
        let marks = match self.options.has_keys {
            true => marks_of_key_ranges,
            false => self.own.leads.iter().map(|(group, it)| it.mark(*group)).fold(0, u64::wrapping_add),
        };
        let is_news = self.heir.testimony.replace(Testimony { life, marks }) != self.heir.testimony;
        self.wake_if(is_news);
    }

    /// Takes the result of a pass over the ranges that `began` then.
    pub(crate) fn on_disputes(&mut self, began: Moment, Disputes { mut reasons, marks, .. }: Disputes) {
        if reasons.is_empty() {
            reasons.extend(self.missing_evidence(marks));
        }
        if let Some(check) = self.heir.check.as_mut().filter(|check| check.begins_at <= began) {
            let verdict = (reasons.is_empty() || check.begins_at.after(PATIENCE) <= began).then_some(reasons);
            let is_news = std::mem::replace(&mut check.reasons, verdict) != check.reasons;
            self.wake_if(is_news);
        }
    }

    /// Why it proves nothing that an index with these marks agrees with the rules: both may be outdated.
    fn missing_evidence(&self, marks: u64) -> Option<String> {
        let life = self.heir.check.as_ref().and_then(|check| check.of.0);
        let told = |node: u32| self.bulletin(node)?.testimony.filter(|it| Some(it.life) == life);
        let silent = Vec::from_iter(self.nodes.keys().copied().filter(|node| told(*node).is_none()));
        if !silent.is_empty() {
            return Some(format!("nodes {silent:?} have not answered, and may know newer rules"));
        }
        let led = self.nodes.keys().filter_map(|node| told(*node)).map(|it| it.marks);
        (led.fold(0, u64::wrapping_add) != marks).then(|| {
            "some ranges have no leader, are changing, or have yet to report where they are".to_owned()
        })
    }

    /// Whether the planner must wait. Its repairs would change what the ranges show of their rules.
    pub(crate) fn is_checking_rules(&self) -> bool {
        self.catalog.as_ref().is_some_and(|catalog| {
            let is_unchecked = self.heir.check.as_ref().is_none_or(|check| check.reasons.is_none());
            self.new_life(catalog).is_some()
                || self.needs_pause(catalog)
                || (catalog.has_doubt() && is_unchecked && self.has_regions(catalog))
        })
    }

    fn has_regions(&self, catalog: &Catalog) -> bool {
        let has_any = self.bulletins.values().chain([&self.own]).any(|it| it.region.is_some())
            || catalog.custody.doubt.is_some()
            || catalog.nodes.values().any(|node| node.region.is_some());
        has_any && (self.options.has_keys || self.options.has_slots)
    }

    /// The life of the catalog that this node leads, if its state has yet to learn of it.
    fn new_life(&self, catalog: &Catalog) -> Option<Life> {
        let group = self.led_catalog()?.0;
        let life = (group, self.own.leads[&group].record.version.0 / TERM_JUMP);
        let is_new = life != catalog.custody.life.unwrap_or((CATALOG_GROUPS.start, 0));
        (is_new && self.heir.has_level && self.has_regions(catalog)).then_some(life)
    }

    /// Below feature level 8, a pause stands in for the doubt of a recovered catalog. Its own record has a term of the earlier life
    /// until the pause has begun.
    fn needs_pause(&self, catalog: &Catalog) -> bool {
        let Some(group) = self.led_catalog().map(|it| it.0).filter(|_| !self.heir.has_level) else {
            return false;
        };
        let jumps = self.own.leads[&group].record.version.0 / TERM_JUMP;
        let listed = catalog.nodes.values().filter_map(|node| node.region.as_ref());
        catalog.groups.get(&group).is_some_and(|known| known.version.0 / TERM_JUMP < jumps)
            && (catalog.rules.is_some() || self.options.patience().is_some())
            && self.has_regions(catalog)
            && BTreeSet::from_iter(listed.chain(self.directory.regions.values())).len() > 1
    }

    /// The request for that pause. It must precede any update.
    pub(super) fn pause_request(&self, catalog: &Catalog) -> Option<Command> {
        (!catalog.is_paused && self.needs_pause(catalog))
            .then(|| Command::Request(Request { is_paused: Some(true), ..catalog.request(u64::MAX) }))
    }

    /// Calls off what the earlier life has planned, and notes the new term, so that an operator can end the pause.
    fn complete_pause(&self, group: u64, catalog: &Catalog, update: &mut Update) {
        let planned = catalog.under_way().filter(|it| it.reason.is_some() && it.can_be_cancelled());
        update.stalled.extend(planned.map(|it| (it.id, "its rule may be outdated".to_owned())));
        let mut own = self.own.leads[&group].record.clone();
        if !catalog.lacks(group, &own) {
            // The index ignores a record in which only the term is new. The next update corrects this.
            own.preferred_leader = own.preferred_leader.xor(Some(self.options.node));
        }
        update.groups.insert(group, own);
    }

    /// Adds the leader's next step to `update`.
    pub(super) fn guard_rules(&self, catalog: &Catalog, reports: &Reports<'_>, update: &mut Update) {
        let Some(group) = self.led_catalog().map(|it| it.0).filter(|_| self.has_regions(catalog)) else {
            return;
        };
        if self.needs_pause(catalog) {
            return self.complete_pause(group, catalog, update);
        }
        let is_rebuilt = group > CATALOG_GROUPS.start && catalog.custody.life.is_none();
        if !self.heir.has_level {
            // Only its own record tells the state that it was rebuilt.
            let is_untold = is_rebuilt && !catalog.groups.contains_key(&group);
            return update.groups.extend(is_untold.then(|| (group, self.own.leads[&group].record.clone())));
        }
        // Nodes that have never heard of a catalog found the first one again.
        let has_past = reports.get(&1).is_some_and(|(_, first)| {
            first.next.is_some() || !first.record.copies.is_empty() || first.record.version.0 >= TERM_JUMP
        });
        let is_founded_again = has_past && catalog.nodes.is_empty() && catalog.recalls == 0;
        update.custody = match self.new_life(catalog).or(is_founded_again.then_some((group, 0))) {
            Some(life) => Some(CustodyStep::Begin { life, is_blank: is_rebuilt || is_founded_again }),
            None => catalog.custody.doubt.as_ref().and_then(|doubt| {
                let told = self.nodes.keys().filter_map(|node| self.bulletin(*node)?.heritage.as_ref());
                let newer = told.filter(|it| Some(it.source) > doubt.source).max_by_key(|it| it.source);
                let check =
                    self.heir.check.as_ref().filter(|it| it.of == (catalog.custody.life, doubt.source));
                let agrees = check.and_then(|check| check.reasons.as_ref()).is_some_and(Vec::is_empty);
                newer.cloned().map(CustodyStep::Inherit).or(agrees.then_some(CustodyStep::Trust))
            }),
        };
    }

    /// Adds the doubt to this leader's overview.
    pub(super) fn show_doubt(&mut self, now: Moment) {
        let Some(catalog) =
            self.catalog.as_ref().filter(|it| self.own.overview.is_some() && self.has_regions(it))
        else {
            return self.heir.check = None;
        };
        let (source, can_confirm) =
            (catalog.custody.doubt.as_ref().and_then(|it| it.source), self.heir.has_level);
        let (of, is_new) = ((catalog.custody.life, source), self.new_life(catalog).is_some());
        let counts = (catalog.nodes.len(), catalog.lost.len());
        let check = self.heir.check.take().filter(|check| (check.of, check.counts) == (of, counts));
        let first = Check { of, counts, begins_at: now, reasons: None };
        self.heir.check = (is_new || catalog.has_doubt()).then(|| check.unwrap_or(first));
        let has_old_plans = is_new || self.needs_pause(catalog);
        let Some(overview) = &mut self.own.overview else { return };
        overview.running.retain(|operation| !has_old_plans || operation.reason.is_none());
        let Some(check) = &self.heir.check else {
            return overview.revision =
                (can_confirm && !catalog.nodes.is_empty()).then_some(catalog.revision);
        };
        let reasons = check.reasons.clone().unwrap_or_default();
        overview.is_current &= !reasons.is_empty();
        overview.doubt =
            Some(DoubtOverview { is_checking: reasons.is_empty(), can_confirm, reasons, life: of.0, source });
    }

    /// Remembers the rules of a catalog that trusts them, and offers them to one that does not.
    pub(super) fn remember_rules(&mut self) {
        let Some((group, overview)) = self.own.catalog.zip(self.directory.overview.as_ref()) else { return };
        if let Some(revision) = overview.revision {
            let rules = overview.rules.iter().map(|found| found.rule.clone()).collect();
            self.heir.known = Some(Heritage { source: (group, revision), rules });
        }
        let doubt = overview.doubt.as_ref().filter(|doubt| doubt.can_confirm);
        let offer =
            self.heir.known.as_ref().filter(|known| doubt.is_some_and(|it| it.source < Some(known.source)));
        let testimony = self.heir.testimony.filter(|told| doubt.is_some_and(|it| it.life == Some(told.life)));
        if (self.own.heritage.as_ref(), self.own.testimony) != (offer, testimony) {
            (self.own.heritage, self.own.testimony, self.due) = (offer.cloned(), testimony, Moment(0));
        }
    }
}

#[cfg(test)]
#[path = "heritage_tests.rs"]
mod tests;
