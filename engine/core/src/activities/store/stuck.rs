//! Calls of a machine on disk that do not return. Nothing can end one, so its replica steps aside until it does.
//!
//! Their time is counted in probes of the store, so a process that was paused blames no call.

use super::backpressure::fail_disk_reads;
use super::handler::StoreHandler;
use crate::api::Busy;
use crate::base::errors::busy;
use crate::consensus::fitness::maybe_misplaced;
use crate::owners::apply::disk::PROBE_AFTER;

/// A job is stuck once it has been out for this many whole intervals between probes.
const STUCK_AFTER_PROBES: u64 = 6;
/// One that may go through its whole group gets a further interval for this much data.
const BYTES_PER_PROBE: u64 = 5 << 20;

impl StoreHandler<'_> {
    /// Call at each probe. It visits the groups only if a job has been out since the last one.
    #[cold]
    pub(crate) fn find_stuck_calls(&mut self) {
        let disk = self.backend.on_disk();
        let probes = disk.probes;
        disk.probes += 1;
        if std::mem::replace(&mut disk.old_loans, disk.loans) == 0 {
            return;
        }
        for slot in 0..disk.groups.len() as u32 {
            let group = self.backend.group(slot);
            let age = probes - group.lent_at_probe;
            let is_late = group
                .call_bytes
                .is_some_and(|bytes| u64::from(age) >= STUCK_AFTER_PROBES + bytes / BYTES_PER_PROBE);
            // Deleting a replica that has left may take long, and nothing waits for it.
            if group.is_lent && is_late && self.rafts[slot as usize].is_member() {
                let (call, applied) = (group.call, self.parts.groups[slot].applied);
                let seconds = (PROBE_AFTER * age).as_secs();
                self.on_stuck(slot, format!("{call} after index {applied} has not returned for {seconds} s"));
            }
        }
    }

    /// Ends the requests that wait for the group, because they count against the limits of the whole core.
    fn on_stuck(&mut self, slot: u32, why: String) {
        if !self.parts.problems.has_stuck_call(slot) {
            tracing::error!(
                group = %self.parts.groups.id(slot),
                why,
                "the state machine blocks this replica; another takes over if it can. If this lasts, correct the program and restart the node"
            );
        }
        self.parts.problems.stuck_calls.insert(slot, why);
        self.parts.requests.abort_appended(&mut self.parts.groups[slot], slot);
        self.parts.requests.refuse_reads(&mut self.parts.groups, slot, busy(Busy::ApplyQueue));
        fail_disk_reads(&mut self.parts.requests, self.backend, slot, busy(Busy::ApplyQueue));
        maybe_misplaced(self.parts, self.rafts, slot);
    }
}
