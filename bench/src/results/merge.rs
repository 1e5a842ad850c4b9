//! Combines several result files.

use anyhow::{Context, Result, ensure};

use super::{Period, Results, Run};
use crate::latency::Distribution;

/// Warn if generators overlapped for less than this fraction of the time.
const OVERLAP_MIN: f64 = 0.9;

/// Collects the notes, warnings and checks of all files, with the first file's environment.
fn combined(files: &[(String, Results)], joint: &str) -> Results {
    let mut all = Results::new("report", files[0].1.environment.clone());
    all.title = files.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(joint);
    for (name, results) in files {
        let machine = &results.environment;
        let origin = format!("{} x {}, commit {}", machine.cores, machine.cpu_model, machine.commit);
        all.fact("result", format!("{name}: {} ({origin}). {}", results.title, results.verdict));
        if results.failed_check().is_some() {
            all.fields.insert("check".to_owned(), results.fields["check"].clone());
        }
        all.interrupted |= results.interrupted;
        results.notes.iter().for_each(|note| all.note(note));
        results.warnings.iter().for_each(|warning| all.warn(warning.clone()));
    }
    all
}

/// Keeps the points apart, each named after its file.
pub(super) fn side_by_side(files: Vec<(String, Results)>) -> Results {
    let mut all = combined(&files, " beside ");
    for (name, mut results) in files {
        let points = results.points.iter_mut().flat_map(|point| [&mut point.label, &mut point.series]);
        for label in points.chain(results.searches.iter_mut().map(|search| &mut search.label)) {
            *label = format!("{name} {label}").trim_end().to_owned();
        }
        all.points.extend(results.points);
        all.searches.extend(results.searches);
    }
    all.conclude();
    all
}

/// Adds up the runs of generators that worked at the same time. Histograms are added; percentiles are never averaged.
pub(super) fn add_up(files: Vec<(String, Results)>) -> Result<Results> {
    let mut all = combined(&files, " merged with ");
    let shape = |results: &Results| results.points.iter().map(|point| point.runs.len()).collect::<Vec<_>>();
    all.points = files[0].1.points.clone();
    for (index, (name, results)) in files.iter().enumerate().skip(1) {
        let identity = |results: &Results| {
            let run = &results.points[0].runs[0];
            (run.started_unix_ms, run.latency.histogram.clone())
        };
        ensure!(
            files[..index].iter().all(|(_, other)| identity(other) != identity(results)),
            "{name} has the same run as an earlier file"
        );
        ensure!(
            shape(results) == shape(&all),
            "{name} differs in its points or repetitions from {}",
            files[0].0
        );
        let mut overlap = 1.0_f64;
        for (sum, part) in all.points.iter_mut().zip(&results.points) {
            if let Some((sum, part)) = sum.workload.as_mut().zip(part.workload) {
                sum.clients = sum.clients.saturating_add(part.clients);
                sum.rate = sum.rate.zip(part.rate).map(|(a, b)| a + b);
            }
            for (sum, part) in sum.runs.iter_mut().zip(&part.runs) {
                overlap =
                    overlap.min(add_run(sum, part.clone()).with_context(|| format!("cannot merge {name}"))?);
            }
        }
        if overlap < OVERLAP_MIN {
            let percent = overlap * 100.0;
            all.warn(format!(
                "{name} overlapped the others for only {percent:.0} % of the time: use `run --start-at`"
            ));
        }
    }
    all.conclude();
    Ok(all)
}

/// Returns the share of the time in which both were running.
fn add_run(sum: &mut Run, mut later: Run) -> Result<f64> {
    if later.started_unix_ms < sum.started_unix_ms {
        std::mem::swap(sum, &mut later);
    }
    let delay = (later.started_unix_ms - sum.started_unix_ms) as f64 / 1e3;
    let ends = (sum.totals.seconds, delay + later.totals.seconds);
    ensure!(delay < ends.0, "the runs did not overlap in time; leave out --merge to show them side by side");
    ensure!(sum.period_seconds == later.period_seconds, "the runs have very different lengths");
    ensure!(
        sum.offered_per_s.is_some() == later.offered_per_s.is_some(),
        "one loop is open, the other closed"
    );
    let seconds = ends.0.max(ends.1);
    let due = |run: &Run| run.offered_per_s.map(|rate| rate * run.totals.seconds);
    sum.offered_per_s = due(sum).zip(due(&later)).map(|(a, b)| (a + b) / seconds);
    sum.completed = sum.completed.saturating_add(later.completed);
    sum.totals.add(&later.totals);
    sum.totals.seconds = seconds;
    add_times(&mut sum.latency, &later.latency)?;
    for (sum, part) in [
        (&mut sum.reads, later.reads),
        (&mut sum.service, later.service),
        (&mut sum.lateness, later.lateness),
    ] {
        match (sum.as_mut(), part) {
            (Some(sum), Some(part)) => add_times(sum, &part)?,
            (None, part) => *sum = part,
            _ => {}
        }
    }
    for (name, part) in later.operations {
        match sum.operations.get_mut(&name) {
            Some(sum) => add_times(sum, &part)?,
            None => _ = sum.operations.insert(name, part),
        }
    }
    sum.first_error = sum.first_error.take().or(later.first_error);
    let offset = ((delay / f64::from(sum.period_seconds)).round() as usize).min(sum.timeline.len());
    for (index, period) in later.timeline.into_iter().enumerate() {
        match sum.timeline.get_mut(offset + index) {
            Some(sum) => add_period(sum, &period)?,
            None => sum.timeline.push(period),
        }
    }
    *sum = std::mem::take(sum).judged();
    Ok((ends.0.min(ends.1) - delay) / seconds)
}

fn add_period(sum: &mut Period, part: &Period) -> Result<()> {
    sum.completed = sum.completed.saturating_add(part.completed);
    // All generators watched the same system.
    sum.snapshots = sum.snapshots.max(part.snapshots);
    sum.elections = sum.elections.max(part.elections);
    add_times(&mut sum.latency, &part.latency)
}

fn add_times(sum: &mut Distribution, part: &Distribution) -> Result<()> {
    let mut both = sum.decode()?;
    both.add(&part.decode()?);
    *sum = both.encode();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::Latencies;

    /// Two seconds with `each` requests of one latency.
    fn run(started_unix_ms: u64, each: u64, nanos: u64) -> Run {
        let times = |count| {
            let mut latencies = Latencies::default();
            latencies.record_n(nanos, count);
            latencies.encode()
        };
        let timeline = vec![Period { completed: each, latency: times(each), ..Period::default() }; 2];
        let (completed, latency) = (2 * each, times(2 * each));
        let mut run =
            Run { started_unix_ms, completed, latency, timeline, period_seconds: 1, ..Run::default() };
        run.totals.seconds = 2.0;
        run
    }

    #[test]
    fn runs_are_aligned_in_time_and_their_histograms_added() {
        let mut sum = run(1000, 30, 9000);
        assert_eq!(add_run(&mut sum, run(0, 570, 1000)).unwrap(), 1.0 / 3.0);
        assert_eq!(sum.timeline.iter().map(|period| period.completed).collect::<Vec<_>>(), [570, 600, 30]);
        assert_eq!((sum.per_s, sum.latency.us.p90, sum.latency.us.p99), (400.0, 1.0, 9.0));
        assert!(add_run(&mut sum, run(3000, 1, 1)).is_err());
    }
}
