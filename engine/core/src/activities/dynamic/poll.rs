//! Advancing all work on whole groups.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::handler::DynamicHandler;
use super::inquiry::end_inquiries;
use super::orphans::poll_orphans;
use super::search::search_when_due;
use crate::activities::lifecycle::damage::poll_untouched_logs;
use crate::activities::lifecycle::slots::poll_bindings;
use crate::activities::merges::steps::end_merge_steps;
use crate::activities::snapshots::claims::poll_claims;
use crate::consensus::schedule::poll_interval;
use crate::owners::dynamic::Dynamic;

/// The pause between two polls, for each request, intent, seed and search that a poll visits.
const REST_PER_ITEM: Duration = Duration::from_micros(10);

impl DynamicHandler<'_> {
    /// Advances all work on whole groups. Call it after the log's completions were handled, and before groups are flushed.
    #[cold]
    pub(crate) fn poll_dynamic(&mut self) {
        let Dynamic { operations, additions, intents, seeds, .. } = &self.parts.dynamic;
        let items = operations.len()
            + additions.len()
            + intents.len()
            + seeds.len()
            + self.parts.retirements.searches.len();
        self.parts.dynamic.rests_until = self.parts.now.after(REST_PER_ITEM * items as u32);
        self.parts.dynamic.next_poll = self.parts.now.after(poll_interval(&self.parts.config));
        let has_rung = self.parts.dynamic.bell.swap(false, Ordering::AcqRel);
        poll_bindings(self.parts);
        poll_untouched_logs(self.parts, self.rafts);
        self.poll_cancellations();
        self.bury_cancelled();
        poll_orphans(self.parts);
        poll_claims(self.parts, self.rafts, self.snapshots);
        self.split_handler().poll_seeds();
        self.poll_intents();
        self.poll_operations();
        self.poll_additions();
        self.merge_handler().poll_watches(has_rung);
        if has_rung {
            self.lifecycle_handler().show_glimpses();
        }
        self.lifecycle_handler().poll_searches();
        end_merge_steps(self.parts, self.rafts);
        end_inquiries(&mut self.parts.dynamic);
        self.lifecycle_handler().release_vacant_slots();
        self.lifecycle_handler().poll_forgetting();
        search_when_due(self.parts, self.rafts);
        if self.parts.dynamic.is_idle() && self.parts.retirements.searches.is_empty() {
            self.parts.dynamic.next_poll =
                self.parts.dynamic.search.due.min(self.parts.dynamic.forgetting.next_work());
        }
    }
}
