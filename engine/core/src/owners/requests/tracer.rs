//! Picks the requests whose stages are reported. It decides when a request ends, so a rare slow one is not left to chance.
//!
//! No decision of the core depends on anything here.

use logdrive_api::stopwatch::Stopwatch;
use logdrive_shard::{GroupId, Moment};

use crate::api::{Error, is_system_group};
use crate::base::stages::{RequestKind, SLOWEST_KEPT, Sampling, Stamps, Trace, minute_of};
use crate::ids::PortId;
use crate::owners::groups::Groups;

/// 2^32 over the golden ratio. Its multiples spread evenly, and fall into step with no pattern of requests.
const STRIDE: u32 = 0x9E37_79B9;

#[derive(Debug, Default)]
pub(crate) struct Tracer {
    /// `None` while nothing is traced.
    stopwatch: Option<Stopwatch>,
    sampling: Sampling,
    /// The core's time.
    pub(crate) now: Moment,
    /// The arrival of the proposal that is being appended, if it has waited.
    pub(crate) waited_since: Option<Moment>,
    /// The time in the user's code of the requests that are being answered.
    code_nanos: u64,
    /// For a machine in memory: how far its calls have run past `now`, and the stopwatch after the latest.
    ahead_nanos: u64,
    lap: u64,
    position: u32,
    sample_up_to: u32,
    /// The highest ranks of this minute, and what a request needs to join them.
    minute: u64,
    ranks: [u64; SLOWEST_KEPT],
    floor: u64,
    /// At most one for each answer of a turn.
    traces: Vec<Trace>,
}

impl Tracer {
    pub(crate) fn start(&mut self, sampling: Sampling, stopwatch: Stopwatch) {
        (self.sampling, self.stopwatch) = (sampling, (sampling.one_in > 0).then_some(stopwatch));
        self.sample_up_to = u32::MAX / sampling.one_in.max(1);
    }

    #[inline(always)]
    pub(crate) fn is_on(&self) -> bool {
        self.stopwatch.is_some()
    }

    /// A machine in memory is about to get this turn's calls.
    #[inline]
    pub(crate) fn begin_calls(&mut self) {
        self.lap = self.stopwatch.map_or(0, |read| read());
    }

    /// One of those calls has returned.
    #[inline(always)]
    pub(crate) fn on_called(&mut self) {
        if let Some(read) = self.stopwatch {
            let before = std::mem::replace(&mut self.lap, read());
            self.code_nanos = self.lap.saturating_sub(before);
            self.ahead_nanos += self.code_nanos;
        }
    }

    #[inline]
    pub(crate) fn end_calls(&mut self) {
        (self.code_nanos, self.ahead_nanos) = (0, 0);
    }

    /// The requests of a worker's call are about to be answered. Returns a mark for [`Tracer::end_writes`].
    #[inline]
    pub(crate) fn on_worker_called(&mut self, code_nanos: u64) -> usize {
        self.code_nanos = code_nanos;
        self.traces.len()
    }

    /// Gives the writes since `mark` their keys, unless another leader's entry has replaced theirs.
    #[inline]
    pub(crate) fn end_writes<'a>(&mut self, mark: usize, command_at: impl Fn(u64) -> Option<&'a [u8]>) {
        for trace in self.traces[mark..]
            .iter_mut()
            .filter(|trace| !matches!(trace.error, Some(Error::NotLeader { .. })))
        {
            trace.describe(&self.sampling, command_at(trace.index).unwrap_or_default());
        }
        self.end_calls();
    }

    #[inline(always)]
    pub(crate) fn on_write(
        &mut self,
        from: (PortId, u64),
        stamps: &Stamps,
        index: u64,
        error: Option<&Error>,
    ) {
        if self.picks(stamps) {
            self.trace(from, stamps, (RequestKind::Write, index), &[], error);
        }
    }

    #[inline(always)]
    pub(crate) fn on_read(
        &mut self,
        from: (PortId, u64),
        stamps: &Stamps,
        request: &[u8],
        error: Option<&Error>,
    ) {
        if self.picks(stamps) {
            self.trace(from, stamps, (RequestKind::Read, 0), request, error);
        }
    }

    /// Hands over the traces of a turn.
    pub(crate) fn drain(&mut self, groups: &Groups, take: &mut dyn FnMut(Trace)) {
        if self.minute != minute_of(self.now) {
            (self.minute, self.ranks, self.floor) = (minute_of(self.now), [0; SLOWEST_KEPT], 0);
        }
        for trace in &self.traces {
            let group = groups.id(trace.slot);
            if is_system_group(group) {
                continue;
            }
            if trace.rank() > self.floor {
                self.ranks[0] = trace.rank();
                self.ranks.sort_unstable();
                // Without a margin, a growing queue would make every request the slowest so far.
                self.floor = self.ranks[0] + self.ranks[0] / 16;
            }
            take(Trace { group, ..*trace });
        }
        self.traces.clear();
    }

    #[inline(always)]
    fn picks(&mut self, stamps: &Stamps) -> bool {
        self.is_on() && {
            self.position = self.position.wrapping_add(STRIDE);
            let rank = self.now.0.saturating_sub(stamps.arrived.0) + self.ahead_nanos + self.code_nanos;
            self.position <= self.sample_up_to || rank > self.floor
        }
    }

    #[cold]
    fn trace(
        &mut self,
        from: (PortId, u64),
        stamps: &Stamps,
        (kind, index): (RequestKind, u64),
        request: &[u8],
        error: Option<&Error>,
    ) {
        let (ended, is_sample) = (Moment(self.now.0 + self.ahead_nanos), self.position <= self.sample_up_to);
        let (nanos, error, slot) = (stamps.divide(kind, ended, self.code_nanos), error.copied(), stamps.slot);
        let mut trace =
            Trace { from, group: GroupId(0), kind, is_sample, ended, nanos, error, slot, index, key: None };
        trace.describe(&self.sampling, request);
        self.traces.push(trace);
    }
}
