//! The points at which a machine in memory and a machine on disk take different paths.

use super::aside::poll_helpers;
use super::catch_up::settle_catch_up_memory;
use super::handler::ApplyHandler;

impl ApplyHandler<'_> {
    /// Applies the committed entries and answers the reads that are ready, or queues both for the jobs of a machine on disk.
    #[inline]
    pub(crate) fn apply_and_serve(&mut self) {
        if self.backend.disk.is_some() {
            self.queue_committed();
            self.compare_handler().follow_differences();
            self.read_handler().queue_ready_reads();
            self.read_handler().poll_concurrent_reads();
        } else {
            poll_helpers(self.parts, &mut self.backend.helpers);
            self.parts.requests.tracer().begin_calls();
            self.apply_committed();
            self.compare_handler().follow_differences();
            settle_catch_up_memory(self.parts);
            self.read_handler().serve_reads();
            self.parts.requests.tracer().end_calls();
        }
    }

    /// Keeps the memory that a restart needs within the node's room. A machine on disk loads nothing at a restart.
    #[inline]
    pub(crate) fn watch_restart_memory(&mut self) {
        if self.backend.disk.is_none() {
            self.snapshot_handler().watch_shrinkage();
        }
    }

    /// Makes this turn's jobs, if the machine is on disk.
    #[inline]
    pub(crate) fn dispatch_jobs(&mut self) {
        if self.backend.disk.is_some() {
            self.dispatch_disk_jobs();
        }
    }
}
