//! The last resort for an entry that kills the process: it runs out of memory, aborts or overflows its stack.
//!
//! Every replica dies at such an entry, and again after every restart. So calls of the state machine are noted in the node's
//! [`CrashMarker`](crate::CrashMarker), and each start after a death narrows the search:
//!
//! | the process died in a call for | the next start |
//! |---|---|
//! | several groups, or nobody knows where | gives each group calls of its own, for the entries that are already in its log |
//! | some entries of one group | suspects them, and applies them one at a time |
//! | one suspect, and that was the third death | stops the group before that entry, as a [panic](super::panics) does |
//!
//! Entries that the process survives are no longer suspects.
//!
//! **The verdict may be wrong.** A kill from outside looks just like the kernel's kill for lack of memory, and a slow entry attracts
//! such kills. So no stop is final. The entry is tried again after a pause, and by every start that has a new executable or does not
//! follow a death in a call. A retry that fails costs one more restart.

use std::time::Duration;

use logdrive_shard::{Group, LogIndex, NodeId};

use crate::api::FROM_CRASHES;
use crate::consensus::fitness::maybe_misplaced;
use crate::consensus::stops::{lift_stop, stop_group};
use crate::owners::machine::crash_marker::{Entries, Suspect};
use crate::owners::machine::panic_guard::PanicGuard;
use crate::parts::Parts;

/// The pause before the first retry. Each retry that fails makes it four times as long.
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(6 * 3600);

/// Stops the groups whose entries have killed the process too often. Call it once the groups have started.
pub(crate) fn stop_after_crashes(parts: &mut Parts, rafts: &[Group], guard: &mut PanicGuard) {
    guard.suspects.retain(|group| parts.groups.slot_of(group).is_some());
    for slot in 0..rafts.len() as u32 {
        if parts.groups.table().is_free(slot) {
            continue;
        }
        let (group, applied) = (parts.groups.id(slot), parts.groups[slot].applied.0);
        let last = rafts[slot as usize].last_index().0;
        guard.suspects.on_opened(Entries { group, first: applied + 1, last });
        if let Some(suspect) = guard.suspects.stopping(group, applied)
            && parts.stops.failure(slot).is_none()
        {
            let pause = pause_before_retry(rafts, parts.me, slot, &suspect);
            let message = format!(
                "{FROM_CRASHES}{} times while applying it (out of memory, an abort, a stack overflow or a kill). It is tried again \
                 {} s after this start, or when you restart the node",
                suspect.deaths(),
                pause.as_secs()
            );
            stop_group(parts, rafts, slot, LogIndex(suspect.index), message);
            guard.suspects.retry_at(parts.now.after(pause), slot);
        }
    }
}

/// Members wait for different times, so that they do not all die at once and take the other groups with them.
fn pause_before_retry(rafts: &[Group], me: NodeId, slot: u32, suspect: &Suspect) -> Duration {
    let members = rafts[slot as usize].membership().members();
    let rank = 1 + members.filter(|node| *node < me).count() as u32;
    PAUSE_MAX.min(PAUSE_MIN * (1 << (2 * suspect.failed_retries().min(8)))) * rank
}

#[inline]
pub(crate) fn retry_crashed_when_due(parts: &mut Parts, rafts: &[Group], guard: &mut PanicGuard) {
    while let Some(slot) = guard.suspects.take_retry(parts.now) {
        if let Some(unloaded) = guard.unloaded.get_mut(&slot) {
            // It tries again as soon as it has its snapshot.
            unloaded.stop.take_if(|stop| stop.message.starts_with(FROM_CRASHES));
        }
        retry_crashed(parts, rafts, slot);
    }
}

#[cold]
fn retry_crashed(parts: &mut Parts, rafts: &[Group], slot: u32) {
    let Some(failure) = parts.stops.failure(slot).filter(|it| it.message.starts_with(FROM_CRASHES)) else {
        return;
    };
    tracing::warn!(group = %failure.group, index = %failure.index, "trying again the entry at which the process died");
    lift_stop(parts, slot);
    parts.groups.queue_apply(slot);
    maybe_misplaced(parts, rafts, slot);
}
