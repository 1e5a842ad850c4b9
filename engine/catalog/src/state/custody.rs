//! The entries that begin and end a [doubt](crate::doubt) about the rules.

use logdrive_api::slots::SLOTS;

use super::Catalog;
use crate::CATALOG_GROUPS;
use crate::doubt::{CustodyStep, Doubt, Heritage, Life, Source};
use crate::keys::Keys;
use crate::record::GroupRecord;
use crate::rule::{Rule, Rules};

impl Catalog {
    /// Whether any keys stay in their regions because their rules are in doubt.
    pub fn has_doubt(&self) -> bool {
        self.custody.doubt.is_some()
            || (self.has_lost_rules() && !self.rules.as_ref().is_some_and(|it| it.cover(&self.all_keys())))
    }

    /// Whether some keys of this group do.
    pub(crate) fn is_held(&self, record: &GroupRecord) -> bool {
        match &self.custody.doubt {
            Some(doubt) => record.range().is_some_and(|keys| !doubt.open.overlapping(&keys).is_empty()),
            None => {
                let is_ruled = |keys: &Keys| self.rules.as_ref().is_some_and(|rules| rules.cover(keys));
                self.has_lost_rules() && record.range().is_some_and(|keys| !is_ruled(&keys))
            }
        }
    }

    /// `None` if regions play no part in placing groups.
    pub(crate) fn rules_in_use(&self) -> Option<&Rules> {
        self.rules.as_ref().or_else(|| self.has_doubt().then_some(Rules::NONE))
    }

    /// Below feature level 8, no entry can record a doubt. A rebuilt catalog then holds all keys that have no rule.
    fn has_lost_rules(&self) -> bool {
        let mut regions = self.nodes.values().map(|node| &node.region);
        let has_spans = || self.has_keys || self.groups.get(&1).is_none_or(|first| first.range().is_some());
        self.custody.life.is_none()
            && self.groups.last_key_value().is_some_and(|(own, _)| *own > CATALOG_GROUPS.start)
            && regions.next().is_some_and(|first| regions.any(|other| other != first))
            && has_spans()
    }

    /// What this replica of `group` can pass on to a successor.
    pub(crate) fn heritage(&self, group: u64) -> Option<Heritage> {
        let is_known = match &self.custody.doubt {
            Some(doubt) => doubt.source.is_some(),
            None => !self.nodes.is_empty() && !self.has_doubt(),
        };
        is_known.then(|| Heritage { source: (group, self.revision), rules: self.rules().to_vec() })
    }

    fn all_keys(&self) -> Keys {
        Keys::of_slots(&(0..SLOTS)).filter(|_| !self.has_keys).unwrap_or_default()
    }

    pub(super) fn take_custody_step(&mut self, step: CustodyStep) {
        match step {
            CustodyStep::Begin { life, is_blank } => self.begin_life(life, is_blank),
            CustodyStep::Inherit(heritage) => self.inherit(&heritage),
            CustodyStep::Trust => self.custody.doubt = None,
        }
    }

    fn begin_life(&mut self, life: Life, is_blank: bool) {
        if self.custody.life.replace(life) == Some(life) || std::mem::take(&mut self.custody.is_restored) {
            return;
        }
        self.begin_doubt(self.heritage(life.0).filter(|_| !is_blank).map(|own| own.source));
        // The index may be as old as the rules, and so may the planner's operations.
        self.recalls += 1;
        for at in 0..self.operations.len() {
            let operation = &self.operations[at];
            if operation.reason.is_some() && !self.keeps_home(&operation.change, operation.copies.as_deref())
            {
                self.operations[at].cancel("its rule may be outdated");
            }
        }
    }

    /// Without a source, the rules that it has were set after the loss, and stay.
    fn begin_doubt(&mut self, source: Option<Source>) {
        let mut open = Rules::default();
        open.set(Rule { keys: self.all_keys(), ..Rule::for_keys(&[], None, &["?"]) });
        self.rules().iter().filter(|_| source.is_none()).for_each(|rule| open.clear(&rule.keys));
        self.custody.doubt = (!open.all().is_empty()).then_some(Doubt { open, source });
    }

    fn inherit(&mut self, heritage: &Heritage) {
        let doubt = self.custody.doubt.as_mut().filter(|doubt| doubt.source < Some(heritage.source));
        let Some(doubt) = doubt else { return };
        doubt.source = Some(heritage.source);
        for Rule { keys, .. } in doubt.open.all() {
            self.rules.iter_mut().for_each(|rules| rules.clear(keys));
            for rule in heritage.rules.iter().filter_map(|rule| rule.within(keys)) {
                self.rules.get_or_insert_default().set(rule);
            }
        }
        // No operator may confirm or replace rules that they have not seen.
        self.revision += 1;
    }

    /// Ends the doubt about a span. Returns how many are still open.
    pub(super) fn decide_span(&mut self, keys: &Keys) -> usize {
        self.custody.doubt.iter_mut().for_each(|doubt| doubt.open.clear(keys));
        self.custody.doubt.take_if(|doubt| doubt.open.all().is_empty());
        self.custody.doubt.as_ref().map_or(0, |doubt| doubt.open.all().len())
    }

    pub(super) fn restore_with_rules(&mut self) {
        if self.has_lost_rules() {
            self.begin_doubt(None);
        }
        let kept = (self.rules.take(), self.custody.doubt.take());
        self.forget_cluster();
        (self.rules, self.custody.doubt) = kept;
        self.custody.is_restored = true;
    }
}
