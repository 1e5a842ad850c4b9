//! Results for other tools: CSV (RFC 4180) and HdrHistogram's interval log.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, ensure};
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};

use super::Results;
use crate::latency::Distribution;

const COLUMNS: &str = "point,run,started_unix_ms,seconds,offered_per_s,per_s,p50_us,p90_us,p99_us,p999_us,max_us,\
                       read_p99_us,service_p99_us,lateness_p99_us,unanswered,void,overloaded";

pub(super) fn csv(results: &Results) -> String {
    let mut text = format!("{COLUMNS}\n");
    for point in &results.points {
        for (number, run) in (1..).zip(&point.runs) {
            let p99 = |times: &Option<Distribution>| times.as_ref().map(|times| times.us.p99);
            let us = run.latency.us;
            let numbers = [Some(run.totals.seconds), run.offered_per_s]
                .into_iter()
                .chain([run.per_s, us.p50, us.p90, us.p99, us.p999, us.max].map(Some))
                .chain([&run.reads, &run.service, &run.lateness].map(p99));
            let mut cells = vec![quoted(point.name()), format!("{number}"), run.started_unix_ms.to_string()];
            cells.extend(
                numbers.map(|number| number.map(|number| format!("{number:.3}")).unwrap_or_default()),
            );
            cells.extend([
                run.totals.unanswered.to_string(),
                run.void.to_string(),
                run.overloaded.to_string(),
            ]);
            text += &(cells.join(",") + "\n");
        }
    }
    text
}

/// Quotes a cell so that spreadsheets do not treat it as a formula.
fn quoted(text: &str) -> String {
    let guard = if text.starts_with(['=', '+', '-', '@', '\t', '\r']) { "'" } else { "" };
    format!("\"{guard}{}\"", text.replace('"', "\"\""))
}

/// One histogram of nanoseconds per period, in time order, tagged with its point's label.
pub(super) fn hlog(results: &Results) -> Result<Vec<u8>> {
    let mut runs: Vec<_> =
        results.points.iter().flat_map(|point| point.runs.iter().map(move |run| (point, run))).collect();
    runs.retain(|(_, run)| !run.timeline.is_empty());
    runs.sort_by_key(|(_, run)| run.started_unix_ms);
    ensure!(!runs.is_empty(), "--hlog: the result has no histograms; repeat the run with this version");
    let first = runs[0].1.started_unix_ms;
    let start = UNIX_EPOCH + Duration::from_millis(first);
    let (mut bytes, mut serializer) = (Vec::new(), V2DeflateSerializer::new());
    let mut log = IntervalLogWriterBuilder::new()
        .add_comment("[logdrive-bench: latency in nanoseconds from the intended start]")
        .with_start_time(start)
        .with_base_time(start)
        .with_max_value_divisor(1e6)
        .begin_log_with(&mut bytes, &mut serializer)?;
    for (point, run) in runs {
        let tag = point.label.replace(|c: char| c == ',' || !c.is_ascii_graphic(), "_");
        let length = Duration::from_secs(run.period_seconds.into());
        let whole = Duration::try_from_secs_f64(run.totals.seconds)?;
        for (index, period) in (0..).zip(&run.timeline) {
            let at = Duration::from_millis(run.started_unix_ms - first) + length * index;
            let length = length.min(whole.saturating_sub(length * index));
            let tag = Tag::new(&tag).filter(|tag| !tag.is_empty());
            log.write_histogram(period.latency.decode()?.histogram(), at, length, tag)?;
        }
    }
    Ok(bytes)
}
