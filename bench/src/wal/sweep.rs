//! Measures the log with each combination of batch size and writes in flight.

use anyhow::Result;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use serde::Serialize;

use super::driver::{DiscardRecovered, LoadShape, LogDriver};
use super::setup::{open, options};
use crate::benchmark::{Benchmark, Report};
use crate::cli::{LogArgs, WalSweepArgs};
use crate::directory::DataDir;
use crate::format::{bytes, count, micros};
use crate::progress;
use crate::report;
use crate::stats::{median, spread};
use crate::usage::{CpuUse, Usage};
use crate::{signals, space};

/// Durable writes in flight.
const WRITES: [u32; 4] = [1, 2, 4, 8];
/// Maximum batch sizes in bytes.
const BATCHES: [u32; 6] = [4 << 10, 16 << 10, 64 << 10, 256 << 10, 1 << 20, 4 << 20];
const SEGMENTS: u32 = 12;
const SEGMENT_MIB: u64 = 64;
/// The entry size of the saturating load, which always has one full batch waiting.
const FULL_PAYLOAD: u32 = 1024;
/// A typical load, under which batches find their natural size.
const USUAL: LoadShape = LoadShape { streams: 1024, payload: 128, in_flight: 256 };
/// Warn if a setting's rounds vary by more than this fraction of their median.
const SPREAD_MAX: f64 = 0.5;

#[derive(Clone, Debug, Default, Serialize)]
struct SweepCell {
    writes_in_flight: u32,
    batch_bytes_max: u32,
    /// Under the saturating load.
    full_bytes_per_s: f64,
    full_p50_us: f64,
    full_p99_us: f64,
    /// With 256 appends of 128 bytes in flight.
    usual_appends_per_s: f64,
    usual_p50_us: f64,
    usual_p99_us: f64,
    /// The range of the rounds' rates over their median; absent after a single round.
    full_spread: Option<f64>,
    usual_spread: Option<f64>,
}

#[derive(Debug, Serialize)]
struct SweepReport {
    seconds_each: f64,
    rounds: u32,
    seed: u64,
    cells: Vec<SweepCell>,
    cpu: CpuUse,
}

impl Report for SweepReport {
    fn title(&self) -> String {
        format!(
            "logdrive-bench wal-sweep: batch size x writes in flight; medians of {} rounds of {} s each",
            self.rounds, self.seconds_each
        )
    }
    fn rows(&self) -> Vec<(&'static str, String)> {
        let header = ["batch", "in flight", "full batches", "spread", "p99", "256 x 128 B", "spread", "p99"];
        let percent =
            |spread: Option<f64>| spread.map_or("?".to_owned(), |spread| format!("{:.0} %", 100.0 * spread));
        let mut lines = vec![header.map(str::to_owned).to_vec()];
        lines.extend(self.cells.iter().map(|cell| {
            vec![
                bytes(cell.batch_bytes_max.into()),
                cell.writes_in_flight.to_string(),
                format!("{}/s", bytes(cell.full_bytes_per_s)),
                percent(cell.full_spread),
                micros(cell.full_p99_us),
                format!("{}/s", count(cell.usual_appends_per_s)),
                percent(cell.usual_spread),
                micros(cell.usual_p99_us),
            ]
        }));
        let mut rows = report::table_rows(&lines);
        rows.extend(report::machine_rows(&self.cpu));
        rows
    }
    fn notes(&self) -> Vec<String> {
        vec![
            format!(
                "full batches: enough {FULL_PAYLOAD}-byte appends to 1,024 streams that a full batch is \
                 always waiting; shows bytes written per second and append latency"
            ),
            "256 x 128 B: 256 appends in flight to 1,024 streams; a batch holds whatever arrived during \
             earlier writes, and the setting only caps its size"
                .to_owned(),
            "spread: the range of a setting's rounds over their median; smaller differences are noise"
                .to_owned(),
            format!("{SEGMENTS} segments of {SEGMENT_MIB} MiB, prepared up front and recycled"),
        ]
    }
}

/// `logdrive-bench wal-sweep`.
pub(crate) fn run(arguments: &WalSweepArgs) -> Result<bool> {
    let check_space = |path: &_| space::check(path, u64::from(SEGMENTS) * (SEGMENT_MIB << 20), "");
    let mut benchmark = Benchmark::start("wal-sweep", &arguments.output, check_space)?;
    let bar = progress::spinner("wal-sweep");
    let usage = Usage::now();
    let settings: Vec<(u32, u32)> =
        BATCHES.iter().flat_map(|&batch| WRITES.map(|writes| (batch, writes))).collect();
    let mut rounds = vec![Vec::new(); settings.len()];
    let (mut order, mut random) =
        (Vec::from_iter(0..settings.len()), SmallRng::seed_from_u64(arguments.seed));
    for round in 1..=arguments.rounds {
        // A disturbance must not hit the same setting in every round.
        order.shuffle(&mut random);
        for &index in order.iter().take_while(|_| !signals::interrupted()) {
            let (batch, writes) = settings[index];
            bar.set_message(format!(
                "round {round} of {}: {} x {writes}",
                arguments.rounds,
                bytes(batch.into())
            ));
            bar.tick();
            let (cell, refusals) = measure(arguments, &benchmark.directory, writes, batch)?;
            rounds[index].extend((!signals::interrupted()).then_some(cell));
            benchmark.warnings.extend(refusals);
            signals::keep_results();
        }
    }
    let cells: Vec<SweepCell> = rounds.iter().filter_map(|rounds| summarise(rounds)).collect();
    let is_doubtful = |cell: &&SweepCell| {
        [cell.full_spread, cell.usual_spread].iter().any(|s| s.is_none_or(|s| s > SPREAD_MAX))
    };
    if let doubtful @ 1.. = cells.iter().filter(is_doubtful).count() {
        benchmark.warnings.push(format!(
            "{doubtful} settings have a spread that is unknown or above 50 %: raise --rounds and --seconds"
        ));
    }
    let cpu = Usage::now().since(&usage);
    bar.finish_and_clear();
    benchmark.warnings.extend(report::machine_warnings(&cpu));
    let report = SweepReport {
        seconds_each: arguments.seconds,
        rounds: arguments.rounds,
        seed: arguments.seed,
        cells,
        cpu,
    };
    benchmark.deliver(&report)?;
    Ok(true)
}

/// Reopens the sweep's log with one setting and measures both loads.
fn measure(
    arguments: &WalSweepArgs,
    directory: &DataDir,
    writes: u32,
    batch: u32,
) -> Result<(SweepCell, Option<String>)> {
    let path = directory.subdirectory("wal")?;
    let log = LogArgs {
        writes_in_flight: writes,
        batch_bytes: batch,
        batch_bytes_min: 0,
        segment_mib: SEGMENT_MIB,
        segments: Some(SEGMENTS),
    };
    let mut driver =
        LogDriver::new(open(&path, &options(&log, SEGMENTS), &mut DiscardRecovered)?, arguments.seed);
    driver.skip_recovered(1024)?;
    let outstanding = (u64::from(batch) * u64::from(writes + 1)).div_ceil(u64::from(FULL_PAYLOAD));
    let full = LoadShape { streams: 1024, payload: FULL_PAYLOAD, in_flight: outstanding.max(8) as u32 };
    let warmup = arguments.seconds / 4.0;
    driver.set_load(full, arguments.seed)?;
    let full = driver.closed_loop(warmup, arguments.seconds, &mut |_, _| ())?;
    driver.set_load(USUAL, arguments.seed)?;
    let usual = driver.closed_loop(warmup, arguments.seconds, &mut |_, _| ())?;
    let refusals = driver.refusals();
    driver.close()?;
    let (of_full, of_usual) = (full.latencies.summary(), usual.latencies.summary());
    let cell = SweepCell {
        writes_in_flight: writes,
        batch_bytes_max: batch,
        full_bytes_per_s: full.writes.write_bytes as f64 / full.seconds,
        full_p50_us: of_full.p50,
        full_p99_us: of_full.p99,
        usual_appends_per_s: usual.latencies.count() as f64 / usual.seconds,
        usual_p50_us: of_usual.p50,
        usual_p99_us: of_usual.p99,
        ..SweepCell::default()
    };
    Ok((cell, refusals))
}

/// The medians and spreads of one setting's rounds.
fn summarise(rounds: &[SweepCell]) -> Option<SweepCell> {
    let all = |figure: fn(&SweepCell) -> f64| rounds.iter().map(figure).collect::<Vec<_>>();
    Some(SweepCell {
        full_bytes_per_s: median(all(|c| c.full_bytes_per_s)),
        full_p50_us: median(all(|c| c.full_p50_us)),
        full_p99_us: median(all(|c| c.full_p99_us)),
        usual_appends_per_s: median(all(|c| c.usual_appends_per_s)),
        usual_p50_us: median(all(|c| c.usual_p50_us)),
        usual_p99_us: median(all(|c| c.usual_p99_us)),

        full_spread: (rounds.len() > 1).then(|| spread(&all(|c| c.full_bytes_per_s))),
        usual_spread: (rounds.len() > 1).then(|| spread(&all(|c| c.usual_appends_per_s))),
        ..*rounds.first()?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noisy_round_affects_spread_but_not_result() {
        let rounds = [12e3, 600e3, 612e3]
            .map(|usual_appends_per_s| SweepCell { usual_appends_per_s, ..SweepCell::default() });
        let cell = summarise(&rounds).unwrap();
        assert_eq!((cell.usual_appends_per_s, cell.usual_spread), (600e3, Some(1.0)));
        assert_eq!(summarise(&rounds[..1]).unwrap().usual_spread, None);
    }
}
