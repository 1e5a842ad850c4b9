//! The calls that trace the stages of requests.

use logdrive_api::stopwatch::Stopwatch;
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::base::stages::{Sampling, Trace};
use crate::state::Core;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Starts to trace requests. `stopwatch` times the calls of a machine in memory, and affects nothing but the traces.
    pub fn trace_requests(&mut self, sampling: Sampling, stopwatch: Stopwatch) {
        self.inner.parts.requests.tracer().start(sampling, stopwatch);
    }

    /// Takes the traces of the answered requests. While requests are traced, call it after every turn.
    pub fn take_traces(&mut self, take: &mut dyn FnMut(Trace)) {
        self.inner.parts.requests.tracer().drain(&self.inner.parts.groups, take);
    }
}
