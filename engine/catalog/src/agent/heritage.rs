//! A node's part in a [doubt](crate::doubt): it remembers the rules, and as the catalog's leader it collects and checks them.

use std::time::Duration;

use logdrive_shard::Moment;

use super::{Agent, Reports};
use crate::CATALOG_GROUPS;
use crate::command::Update;
use crate::doubt::{CustodyStep, DoubtOverview, Heritage, Life, Source, TERM_JUMP};
use crate::state::Catalog;

/// How long the nodes have to tell their rules, and the ranges to report again.
const GRACE: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Heir {
    /// The cluster has feature level 8.
    pub(super) has_level: bool,
    known: Option<Heritage>,
    /// Only while this node leads a catalog in doubt.
    check: Option<Check>,
}

#[derive(Debug)]
struct Check {
    of: (Option<Life>, Option<Source>),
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

    /// Takes the result of a pass over the ranges that `began` then.
    pub(crate) fn on_disputes(&mut self, began: Moment, reasons: Vec<String>) {
        if let Some(check) = self.heir.check.as_mut().filter(|check| check.begins_at <= began) {
            let is_news = check.reasons.replace(reasons) != check.reasons;
            self.wake_if(is_news);
        }
    }

    /// Whether the planner must wait. Its repairs would change what the ranges show of their rules.
    pub(crate) fn is_checking_rules(&self) -> bool {
        self.catalog.as_ref().is_some_and(|catalog| {
            let is_unchecked = self.heir.check.as_ref().is_none_or(|check| check.reasons.is_none());
            self.new_life(catalog).is_some()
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

    /// Adds the leader's next step to `update`.
    pub(super) fn guard_rules(&self, catalog: &Catalog, reports: &Reports<'_>, update: &mut Update) {
        let Some(group) = self.led_catalog().map(|it| it.0).filter(|_| self.has_regions(catalog)) else {
            return;
        };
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
        let check = self.heir.check.take().filter(|check| check.of == of);
        let first = Check { of, begins_at: now.after(GRACE), reasons: None };
        self.heir.check = (is_new || catalog.has_doubt()).then(|| check.unwrap_or(first));
        let Some(overview) = &mut self.own.overview else { return };
        let Some(check) = &self.heir.check else {
            return overview.revision =
                (can_confirm && !catalog.nodes.is_empty()).then_some(catalog.revision);
        };
        let reasons = check.reasons.clone().unwrap_or_default();
        overview.is_current &= !reasons.is_empty();
        overview.running.retain(|operation| !is_new || operation.reason.is_none());
        overview.doubt =
            Some(DoubtOverview { is_checking: reasons.is_empty(), can_confirm, reasons, source });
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
        if self.own.heritage.as_ref() != offer {
            (self.own.heritage, self.due) = (offer.cloned(), Moment(0));
        }
    }
}
