//! What a core keeps of its traces.

use logdrive_shard::Moment;
use logdrive_wal::Histogram;

use crate::core::stages::{SLOWEST_KEPT, Trace, minute_of};

/// The slowest requests are kept for the current minute and the five before it.
const MINUTES: usize = 6;

/// The stages of the requests that one core's clients have sent.
#[derive(Clone, Debug, Default)]
pub struct StageReading {
    /// The samples, by kind and stage.
    pub histograms: [[Histogram; 6]; 3],
    /// The time of the core's workers, by kind of work.
    pub work_nanos: [u64; 3],
    /// A ring of minutes, each with its highest rank first.
    slowest: [Vec<Trace>; MINUTES],
}

impl StageReading {
    /// The slowest recent requests.
    pub fn slowest(&self, now: Moment) -> impl Iterator<Item = &Trace> {
        self.slowest.iter().flatten().filter(move |it| minute_of(it.ended) + MINUTES as u64 > minute_of(now))
    }

    /// Takes a trace whose reply has left.
    pub fn record(&mut self, mut trace: Trace, now: Moment) {
        trace.end_at(now);
        if trace.is_sample {
            let histograms = self.histograms[trace.kind as usize].iter_mut();
            histograms.zip(trace.nanos).for_each(|(histogram, nanos)| histogram.record(nanos));
        }
        let (kept, rank) = (&mut self.slowest[minute_of(now) as usize % MINUTES], trace.rank());
        if kept.first().is_some_and(|first| minute_of(first.ended) != minute_of(now)) {
            kept.clear();
        }
        if kept.get(SLOWEST_KEPT - 1).is_none_or(|last| last.rank() < rank) {
            kept.truncate(SLOWEST_KEPT - 1);
            kept.insert(kept.partition_point(|it| it.rank() >= rank), trace);
        }
    }
}
