//! One run: merges the load sources' per-second reports with the system's counters.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use anyhow::{Result, bail, ensure};

use super::sample::NodeSample;
use super::sources::Sources;
use crate::latency::Latencies;
use crate::load::recorder::{LoadEvent, RunTotals, RunWindow, Slice};
use crate::progress::ProgressDisplay;
use crate::results::{Period, Run};
use crate::{clock, signals};

/// Longer runs get longer periods.
const PERIODS_MAX: f64 = 1800.0;
/// How long the sources may take to finish after the load ends.
const DRAIN_SECONDS_MAX: u64 = 60;

/// Watches the system during a run.
pub(crate) trait RunObserver {
    /// Of the same nodes each time.
    fn samples(&mut self) -> Result<Vec<NodeSample>>;

    /// Called every few milliseconds with the seconds measured so far, negative in the warm-up. `Break` ends the run.
    fn on_tick(&mut self, _seconds: f64) -> Result<ControlFlow<()>> {
        Ok(ControlFlow::Continue(()))
    }

    /// The measured time is over.
    fn on_end(&mut self) {}

    /// All sources have reported a second of the measured time.
    fn on_second(&mut self, _slice: &Slice, _progress: &ProgressDisplay) {}
}

pub(crate) fn measure(
    mut sources: Sources,
    observer: &mut dyn RunObserver,
    progress: &mut ProgressDisplay,
) -> Result<Run> {
    let window = sources.window;
    let started_unix_ms = clock::unix_millis() + window.begin / 1_000_000 - clock::shared_nanos() / 1_000_000;
    let period_seconds = (sources.workload.seconds / PERIODS_MAX).ceil().max(1.0) as u32;
    let mut collector = Collector {
        window,
        observer,
        progress,
        pending: BTreeMap::new(),
        whole: Slice::default(),
        period: Slice::default(),
        events: Vec::new(),
        first: Vec::new(),
        last: Vec::new(),
        run: Run { started_unix_ms, period_seconds, offered_per_s: sources.workload.rate, ..Run::default() },
    };
    let (mut running, mut ended_at, mut totals) = (sources.count, None, RunTotals::default());
    while running > 0 || ended_at.is_none() {
        let now = clock::shared_nanos();
        let is_over = now >= window.end
            || sources.requests.is_some_and(|requests| collector.whole.completed >= requests)
            || sources.turns.is_some_and(|turns| collector.has_turned(turns));
        if let Some(ended_at) = ended_at {
            let waited = (now - ended_at) / 1_000_000_000;
            ensure!(
                waited < DRAIN_SECONDS_MAX,
                "requests were still unanswered {waited} s after the load ended"
            );
        } else if collector.watch(now)?.is_break() || is_over || signals::interrupted() {
            sources.stop();
            ended_at = Some(now);
            collector.observer.on_end();
            collector.sample()?;
        }
        for event in sources.poll()? {
            match event {
                LoadEvent::Slice(slice) => collector.on_slice(&slice, sources.count),
                LoadEvent::Done(part) => {
                    totals.add(&part);
                    running -= 1;
                }
                LoadEvent::Failed(reason) => bail!(reason),
                LoadEvent::Ready(_) => {}
            }
        }
    }
    Ok(collector.finish(totals))
}

struct Collector<'a> {
    window: RunWindow,
    observer: &'a mut dyn RunObserver,
    progress: &'a mut ProgressDisplay,
    /// Incomplete seconds, each with the number of sources that have reported it.
    pending: BTreeMap<i64, (usize, Slice)>,
    whole: Slice,
    period: Slice,
    /// The snapshots and elections so far, at the start of each period and at the end.
    events: Vec<(u64, u64)>,
    first: Vec<NodeSample>,
    /// The latest, with the peaks of the run.
    last: Vec<NodeSample>,
    run: Run,
}

impl Collector<'_> {
    fn watch(&mut self, now: u64) -> Result<ControlFlow<()>> {
        let RunWindow { start, begin, end } = self.window;
        self.progress.advance(now.saturating_sub(start) as f64 / (end - start) as f64);
        while self.events.len() as i64 * i64::from(self.run.period_seconds) <= self.window.second(now) {
            self.sample()?;
        }
        self.observer.on_tick((now as i64 - begin as i64) as f64 / 1e9)
    }

    fn has_turned(&self, turns: u32) -> bool {
        let of_nodes = self.last.iter().zip(&self.first).filter_map(|(last, first)| last.log_turns(first));
        of_nodes.reduce(f64::min).is_some_and(|least| least >= turns.into())
    }

    fn sample(&mut self) -> Result<()> {
        let mut nodes = self.observer.samples()?;
        self.events.push((
            nodes.iter().map(|node| node.snapshots).sum(),
            nodes.iter().map(|node| node.elections).sum(),
        ));
        nodes.iter_mut().zip(&self.last).for_each(|(node, previous)| node.follow(previous));
        if self.first.is_empty() {
            self.first.clone_from(&nodes);
        }
        self.last = nodes;
        Ok(())
    }

    fn on_slice(&mut self, slice: &Slice, sources: usize) {
        self.run.first_error = self.run.first_error.take().or_else(|| slice.first_error.clone());
        let (reported, sum) = self.pending.entry(slice.second).or_default();
        sum.second = slice.second;
        sum.add(slice);
        *reported += 1;
        // Each source reports in order, so seconds complete in order.
        if *reported == sources
            && let Some((_, sum)) = self.pending.remove(&slice.second)
        {
            self.on_second(&sum);
        }
    }

    fn on_second(&mut self, slice: &Slice) {
        let rate = slice.completed as f64 / self.window.covered(slice.second).max(1e-3);
        self.progress.second(slice.second < 0, rate, slice.latency.summary().p99);
        if slice.second < 0 {
            return;
        }
        if slice.second > 0 && slice.second % i64::from(self.run.period_seconds) == 0 {
            self.close_period();
        }
        self.observer.on_second(slice, self.progress);
        self.whole.add(slice);
        self.period.add(slice);
    }

    fn close_period(&mut self) {
        let Slice { completed, latency, .. } = std::mem::take(&mut self.period);
        self.run.timeline.push(Period { completed, latency: latency.encode(), ..Period::default() });
    }

    fn finish(mut self, totals: RunTotals) -> Run {
        // Sources that were stopped may have ended in different seconds.
        std::mem::take(&mut self.pending).values().for_each(|(_, slice)| self.on_second(slice));
        self.close_period();
        for (period, events) in self.run.timeline.iter_mut().zip(self.events.windows(2)) {
            period.snapshots = events[1].0.saturating_sub(events[0].0);
            period.elections = events[1].1.saturating_sub(events[0].1);
        }
        self.run.nodes = self.last.iter().zip(&self.first).map(|(last, first)| last.since(first)).collect();
        let Slice { completed, latency, reads, service, lateness, operations, .. } = self.whole;
        self.run.operations = operations.into_iter().map(|(name, times)| (name, times.encode())).collect();
        let [reads, service, lateness] =
            [reads, service, lateness].map(|times| times.as_ref().map(Latencies::encode));
        Run { completed, latency: latency.encode(), reads, service, lateness, totals, ..self.run }.judged()
    }
}
