//! What a source of load reports: a slice for each second, then its totals.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive::api::{Error, Retry};
use serde::{Deserialize, Serialize};

use super::Workload;
use crate::latency::Latencies;

const SECOND_NANOS: i64 = 1_000_000_000;
/// The pause before a retry, unless the engine names one.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(1);

/// The times of a run on [`crate::clock::shared_nanos`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct RunWindow {
    /// The warm-up starts.
    pub(crate) start: u64,
    /// The measurement begins.
    pub(crate) begin: u64,
    pub(crate) end: u64,
}

impl RunWindow {
    /// Starts in the near future, so that all sources receive it in time.
    pub(crate) fn soon(workload: &Workload) -> RunWindow {
        let start = crate::clock::shared_nanos() + 10_000_000;
        let begin = start + (workload.warmup * 1e9) as u64;
        RunWindow { start, begin, end: begin + (workload.seconds * 1e9) as u64 }
    }

    /// The same window later, or on a clock that is ahead.
    pub(crate) fn shifted(self, nanos: i64) -> RunWindow {
        let [start, begin, end] =
            [self.start, self.begin, self.end].map(|at| at.saturating_add_signed(nanos));
        RunWindow { start, begin, end }
    }

    /// The second of the measurement that a moment falls in; negative during the warm-up.
    pub(crate) fn second(&self, at: u64) -> i64 {
        (at.min(self.end - 1) as i64 - self.begin as i64).div_euclid(SECOND_NANOS)
    }

    /// The part of a second that lies within the run.
    pub(crate) fn covered(&self, second: i64) -> f64 {
        let from = self.begin as i64 + second * SECOND_NANOS;
        ((from + SECOND_NANOS).min(self.end as i64) - from.max(self.start as i64)) as f64 / 1e9
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LoadEvent {
    /// A generator is connected and waits for its window. The totals are those of loading the keys.
    Ready(RunTotals),
    Slice(Box<Slice>),
    Done(RunTotals),
    Failed(String),
}

/// The requests that completed in one second. The last slice also holds the latencies of those that outlasted the run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Slice {
    pub(crate) second: i64,
    pub(crate) completed: u64,
    /// From the intended start.
    pub(crate) latency: Latencies,
    /// The reads among them.
    pub(crate) reads: Option<Latencies>,
    /// Open loop: from the actual start.
    pub(crate) service: Option<Latencies>,
    /// Open loop: the delay that the generator itself caused.
    pub(crate) lateness: Option<Latencies>,
    /// By their names in a workload file.
    pub(crate) operations: BTreeMap<String, Latencies>,
    /// Why the source's first failed request did so, if any failed in this second.
    pub(crate) first_error: Option<String>,
}

impl Slice {
    pub(crate) fn record(&mut self, nanos: u64, is_read: bool) {
        self.latency.record(nanos);
        if is_read {
            self.reads.get_or_insert_default().record(nanos);
        }
    }

    pub(crate) fn add(&mut self, other: &Slice) {
        self.completed += other.completed;
        self.latency.add(&other.latency);
        for (name, part) in &other.operations {
            self.operations.entry(name.clone()).or_default().add(part);
        }
        let sums = [&mut self.reads, &mut self.service, &mut self.lateness];
        for (sum, part) in sums.into_iter().zip([&other.reads, &other.service, &other.lateness]) {
            if let Some(part) = part {
                sum.get_or_insert_default().add(part);
            }
        }
    }
}

/// Attempts that were not acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refusals {
    /// Over a limit; nothing was appended.
    pub(crate) busy: u64,
    /// The node did not lead the group; nothing was appended.
    pub(crate) not_leader: u64,
    /// Leadership or the connection was lost: the write may or may not be applied.
    pub(crate) unknown: u64,
    /// The log was full.
    pub(crate) out_of_space: u64,
}

impl Refusals {
    /// Counts an error of the engine. Returns the pause before a retry, or why the run must end.
    #[cold]
    pub(crate) fn count(&mut self, error: Error) -> Result<Duration, String> {
        match error {
            Error::Busy { .. } | Error::CommitLagging { .. } => self.busy += 1,
            Error::NotLeader { .. } | Error::Unavailable => self.not_leader += 1,
            Error::Indeterminate | Error::Timeout => self.unknown += 1,
            Error::OutOfSpace { .. } => self.out_of_space += 1,
            other => return Err(format!("a request failed: {other}")),
        }
        Ok(if let Retry::After(pause) = error.retry() { pause } else { RETRY_PAUSE })
    }
}

/// Counts of a whole run, warm-up included.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RunTotals {
    /// The measured time; less than planned if the run was stopped.
    pub(crate) seconds: f64,
    /// Writes.
    pub(crate) acknowledged: u64,
    pub(crate) refused: Refusals,
    /// Requests that were due and never succeeded.
    pub(crate) unanswered: u64,
    /// Values that were read back and checked.
    pub(crate) verified: u64,
    /// Those that were missing or belonged to another key.
    pub(crate) wrong: u64,
    /// The share of its time that the busiest generator spent on a CPU.
    pub(crate) generator_busy: f64,
    /// The generators wrote only keys with lower numbers.
    pub(crate) keys_end: u64,
    /// Requests that ended with an error.
    pub(crate) failed: u64,
    /// Requests that a machine rejected, as its workload allows. They count as completed.
    pub(crate) rejected: u64,
    /// New keys of a workload file.
    pub(crate) inserted: u64,
    /// The CPU seconds per second of all generators.
    pub(crate) generator_cpus: f64,
    /// Only for transfers in a closed loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) shares: Option<Shares>,
}

/// How many requests a single client has completed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Shares {
    pub(crate) least: u64,
    pub(crate) most: u64,
    /// The number of clients that have completed none.
    pub(crate) starved: u64,
}

impl Shares {
    pub(super) fn of_client(completed: u64) -> Shares {
        Shares { least: completed, most: completed, starved: u64::from(completed == 0) }
    }

    pub(super) fn join(self, other: Shares) -> Shares {
        let starved = self.starved.saturating_add(other.starved);
        Shares { least: self.least.min(other.least), most: self.most.max(other.most), starved }
    }
}

impl RunTotals {
    pub(crate) fn add(&mut self, other: &RunTotals) {
        self.seconds = self.seconds.max(other.seconds);
        self.generator_busy = self.generator_busy.max(other.generator_busy);
        self.keys_end = self.keys_end.max(other.keys_end);
        self.shares = self.shares.into_iter().chain(other.shares).reduce(Shares::join);
        self.generator_cpus += other.generator_cpus;
        for (sum, part) in [
            (&mut self.failed, other.failed),
            (&mut self.rejected, other.rejected),
            (&mut self.inserted, other.inserted),
            (&mut self.acknowledged, other.acknowledged),
            (&mut self.refused.busy, other.refused.busy),
            (&mut self.refused.not_leader, other.refused.not_leader),
            (&mut self.refused.unknown, other.refused.unknown),
            (&mut self.refused.out_of_space, other.refused.out_of_space),
            (&mut self.unanswered, other.unanswered),
            (&mut self.verified, other.verified),
            (&mut self.wrong, other.wrong),
        ] {
            *sum = sum.saturating_add(part);
        }
    }
}

/// Cuts a source's requests into slices. Every second gets one, even an empty one.
pub(crate) struct Recorder {
    pub(crate) window: RunWindow,
    slice: Box<Slice>,
    emit: Box<dyn Fn(LoadEvent) + Send>,
}

impl Recorder {
    pub(crate) fn new(window: RunWindow, emit: impl Fn(LoadEvent) + Send + 'static) -> Recorder {
        let slice = Box::new(Slice { second: window.second(window.start), ..Slice::default() });
        Recorder { window, slice, emit: Box::new(emit) }
    }

    /// Emits all earlier slices and returns the one for `now`.
    pub(crate) fn at(&mut self, now: u64) -> &mut Slice {
        while self.slice.second < self.window.second(now) {
            self.emit_slice();
        }
        &mut self.slice
    }

    /// Counts a request that was still being refused at the end. After a short wait, that is backpressure and no failure.
    pub(crate) fn give_up(&mut self, started: u64, now: u64, is_read: bool, totals: &mut RunTotals) {
        let waited = now.saturating_sub(started);
        self.at(now).record(waited, is_read);
        totals.unanswered += u64::from(waited >= SECOND_NANOS as u64);
    }

    /// Ends the window early.
    pub(crate) fn stop(&mut self, now: u64) {
        self.window.end = self.window.end.min(now);
    }

    pub(crate) fn finish(&mut self, totals: RunTotals) {
        self.at(self.window.end);
        self.emit_slice();
        let seconds = self.window.end.saturating_sub(self.window.begin) as f64 / 1e9;
        (self.emit)(LoadEvent::Done(RunTotals { seconds, ..totals }));
    }

    fn emit_slice(&mut self) {
        let next = Box::new(Slice { second: self.slice.second + 1, ..Slice::default() });
        (self.emit)(LoadEvent::Slice(std::mem::replace(&mut self.slice, next)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_refused_until_the_end_counts_with_its_wait() {
        let (end, mut totals) = (14_000_000_000, RunTotals::default());
        let mut recorder = Recorder::new(RunWindow { start: 0, begin: 0, end }, drop);
        [0, end - 1_000].into_iter().for_each(|started| recorder.give_up(started, end, false, &mut totals));
        let latency = &recorder.at(end).latency;
        assert_eq!((latency.count(), latency.summary().max, totals.unanswered), (2, 14e6, 1));
    }

    #[test]
    fn idle_seconds_are_reported_and_late_replies_count_in_last_second() {
        let at = |seconds: f64| (seconds * 1e9) as u64;
        let window = RunWindow { start: at(9.5), begin: at(10.0), end: at(13.0) };
        let (sender, events) = std::sync::mpsc::channel();
        let mut recorder = Recorder::new(window, move |event| sender.send(event).unwrap());
        for moment in [9.6, 10.0, 12.5, 20.0] {
            recorder.at(at(moment)).record(1, false);
        }
        recorder.finish(RunTotals::default());
        let slices = events.try_iter().filter_map(|event| match event {
            LoadEvent::Slice(slice) => Some((slice.second, slice.latency.count())),
            _ => None,
        });
        assert_eq!(slices.collect::<Vec<_>>(), [(-1, 1), (0, 1), (1, 0), (2, 2)]);
        assert_eq!((window.covered(-1), window.covered(2)), (0.5, 1.0));
    }
}
