//! Runs many seeds in parallel. Each run stays on one thread and is independent of the others.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use super::single::run;
use crate::plan::inputs::Plan;
use crate::report::outcome::Outcome;
use crate::report::summary::Summary;
use crate::report::text;

/// Maximum number of failures reported in full. The rest are only counted.
const REPORTS_MAX: u64 = 20;

/// A run normally takes seconds. After this long it is either very large or stuck inside one call to
/// production code, where no check can see it.
const HANG_AFTER: Duration = Duration::from_secs(300);

/// How often the watchdog checks for hung runs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How to run and report a range of seeds.
#[derive(Clone, Copy, Debug)]
pub struct MultiRunOptions {
    /// Number of parallel runs.
    pub jobs: u32,
    /// Stop at the first failure.
    pub until_broken: bool,
    /// Print one JSON object per line.
    pub json: bool,
}

struct Reporter<'a> {
    summary: Summary,
    /// The failed run with the lowest seed.
    first: Option<Outcome>,
    out: &'a mut (dyn Write + Send),
}

/// Runs all seeds, reporting failures to `out` as they occur. Returns the totals, the failed run with the
/// lowest seed, and the elapsed time.
pub fn run_many(
    seeds: std::ops::Range<u64>,
    options: MultiRunOptions,
    plan: &(dyn Fn(u64) -> Plan + Sync),
    out: &mut (dyn Write + Send),
) -> (Summary, Option<Outcome>, Duration) {
    let next = AtomicU64::new(seeds.start);
    let stop = AtomicBool::new(false);
    let took = stopwatch();
    let bar = bar(seeds.end - seeds.start);
    let reporter = Mutex::new(Reporter { summary: Summary::default(), first: None, out });
    let running = Mutex::new(RunningSeeds::default());
    // The watchdog exits when the last job drops its sender.
    let (job, jobs) = channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            watch(jobs, POLL_INTERVAL, &running, &took, &|seed| {
                bar.suspend(|| eprintln!("{}", hung(&plan(seed))));
            });
        });
        for job in vec![job; options.jobs as usize] {
            let (running, reporter, next, stop, bar, took) = (&running, &reporter, &next, &stop, &bar, &took);
            scope.spawn(move || {
                let _job = job;
                while !stop.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    running.lock().unwrap_or_else(PoisonError::into_inner).begins(seed, took());
                    let outcome = run(&plan(seed));
                    running.lock().unwrap_or_else(PoisonError::into_inner).ends(seed);
                    stop.fetch_or(options.until_broken && outcome.broken.is_some(), Ordering::Relaxed);
                    let mut reporter = reporter.lock().unwrap_or_else(PoisonError::into_inner);
                    bar.suspend(|| reporter.take(outcome, options.json));
                    show(bar, &reporter.summary, took());
                }
            });
        }
    });
    bar.finish_and_clear();
    let reporter = reporter.into_inner().unwrap_or_else(PoisonError::into_inner);
    (reporter.summary, reporter.first, took())
}

/// Reports hung seeds until all jobs have finished.
fn watch(
    jobs: Receiver<()>,
    look: Duration,
    running: &Mutex<RunningSeeds>,
    took: &dyn Fn() -> Duration,
    report: &dyn Fn(u64),
) {
    while jobs.recv_timeout(look) == Err(RecvTimeoutError::Timeout) {
        let late = running.lock().unwrap_or_else(PoisonError::into_inner).hung(took());
        late.into_iter().for_each(report);
    }
}

/// Start times of the running seeds that have not been reported as hung.
#[derive(Default)]
struct RunningSeeds(BTreeMap<u64, Duration>);

impl RunningSeeds {
    fn begins(&mut self, seed: u64, now: Duration) {
        self.0.insert(seed, now);
    }

    fn ends(&mut self, seed: u64) {
        self.0.remove(&seed);
    }

    /// Removes and returns the seeds that have run too long.
    fn hung(&mut self, now: Duration) -> Vec<u64> {
        let late: Vec<u64> =
            self.0.iter().filter(|(_, since)| now - **since >= HANG_AFTER).map(|(seed, _)| *seed).collect();
        late.iter().for_each(|seed| self.ends(*seed));
        late
    }
}

fn hung(plan: &Plan) -> String {
    format!(
        "seed {} of profile {} has run for {} s; unless the cluster is very large, it has hung. Inspect it (gdb -p {}), stop it, and repeat with: {}",
        plan.seed,
        plan.profile,
        HANG_AFTER.as_secs(),
        std::process::id(),
        plan.command()
    )
}

impl Reporter<'_> {
    fn take(&mut self, outcome: Outcome, json: bool) {
        self.summary.add(&outcome);
        if outcome.broken.is_none() {
            return;
        }
        if self.summary.broken <= REPORTS_MAX {
            // Ignore write errors: the reader may have closed the pipe.
            let _ = match json {
                true => writeln!(self.out, "{}", text::json(&outcome)),
                false => write!(self.out, "{}", text::failure(&outcome)),
            };
        }
        if self.first.as_ref().is_none_or(|first| outcome.plan.seed < first.plan.seed) {
            self.first = Some(outcome);
        }
    }
}

/// A progress bar on stderr, hidden unless that is a terminal.
fn bar(runs: u64) -> ProgressBar {
    let bar = ProgressBar::new(runs);
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} seeds, {msg}, {eta} left");
    if let Ok(style) = style {
        bar.set_style(style);
    }
    bar
}

fn show(bar: &ProgressBar, summary: &Summary, took: Duration) {
    let seconds = took.as_secs_f64().max(1e-9);
    let Summary { runs, broken, simulated, .. } = summary;
    let broken = match broken {
        0 => String::new(),
        count => format!("{count} BROKEN, "),
    };
    let (seeds, times) = (*runs as f64 / seconds, simulated / seconds);
    bar.set_message(format!("{broken}{seeds:.2} seeds/s, {times:.0} simulated s/s"));
    bar.set_position(*runs);
}

/// Measures real time, for printed rates and the watchdog.
#[allow(clippy::disallowed_methods, reason = "rates of real time are printed; no run sees it")]
pub(super) fn stopwatch() -> impl Fn() -> Duration + Sync {
    let start = std::time::Instant::now();
    move || start.elapsed()
}

#[doc(hidden)]
#[deprecated(note = "renamed to `MultiRunOptions`")]
pub type Manner = MultiRunOptions;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_run_is_reported_once() {
        let at = Duration::from_secs;
        let mut running = RunningSeeds::default();
        running.begins(7, at(0));
        running.begins(8, at(200));
        running.begins(9, at(0));
        running.ends(9);
        assert!(running.hung(at(299)).is_empty());
        assert_eq!(running.hung(at(300)), [7]);
        assert!(running.hung(at(499)).is_empty());
        assert_eq!(running.hung(at(500)), [8]);
    }

    #[test]
    fn watchdog_reports_stall_and_exits_with_job() {
        let running = Mutex::new(RunningSeeds::default());
        running.lock().unwrap().begins(7, Duration::ZERO);
        let (job, jobs) = channel();
        // The report ends the job, so the test finishes only if a report is made.
        let job = Mutex::new(Some(job));
        let reporter = Mutex::new(Vec::new());
        watch(jobs, Duration::from_millis(1), &running, &|| HANG_AFTER, &|seed| {
            reporter.lock().unwrap().push(seed);
            job.lock().unwrap().take();
        });
        assert_eq!(*reporter.lock().unwrap(), [7]);
    }
}
