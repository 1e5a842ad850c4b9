//! Advancing all work on whole groups.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::additions::poll_additions;
use super::claims::poll_claims;
use super::damage::poll_untouched_logs;
use super::inquiry::end_inquiries;
use super::intents::{bury_cancelled, poll_intents};
use super::merge::end_merge_steps;
use super::operations::poll_operations;
use super::schedule::poll_interval;
use super::search::search_when_due;
use super::seeds::poll_seeds;
use super::slots::{poll_bindings, release_vacant_slots};
use super::watches::poll_watches;
use crate::host::Host;
use crate::owners::dynamic::Dynamic;
use crate::states::States;

/// The pause between two polls, for each request, intent and seed that a poll visits.
const REST_PER_ITEM: Duration = Duration::from_micros(10);

/// Advances all work on whole groups. Call it after the log's completions were handled, and before groups are flushed.
#[cold]
pub(crate) fn poll_dynamic(host: &mut Host, states: &mut States) {
    let Dynamic { operations, additions, intents, seeds, .. } = &host.dynamic;
    let items = operations.len() + additions.len() + intents.len() + seeds.len();
    host.dynamic.rests_until = host.parts.now.after(REST_PER_ITEM * items as u32);
    host.dynamic.next_poll = host.parts.now.after(poll_interval(&host.config));
    let has_rung = host.dynamic.bell.swap(false, Ordering::AcqRel);
    poll_bindings(&host.parts, &mut host.dynamic);
    poll_untouched_logs(&mut host.parts, &host.rafts, &mut host.dynamic);
    bury_cancelled(host, states);
    poll_claims(&host.parts, &host.rafts, &mut host.dynamic, &mut states.snapshots);
    poll_seeds(host, states);
    poll_intents(host, states);
    poll_operations(host, states);
    poll_additions(host, states);
    poll_watches(host, states, has_rung);
    end_merge_steps(host);
    end_inquiries(&mut host.dynamic);
    release_vacant_slots(host, &mut states.machine, &states.backend, &states.snapshots);
    search_when_due(&mut host.parts, &host.rafts, &host.config, &mut host.dynamic);
    if host.dynamic.is_idle() {
        host.dynamic.next_poll = host.dynamic.search.due;
    }
}
