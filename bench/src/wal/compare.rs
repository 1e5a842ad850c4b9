//! Compares the log with the raw disk and raft-engine. They take turns under the same load on the same disk.

use anyhow::Result;
use logdrive_wal::{DurableWrites, RingOptions};
use serde::Serialize;

use super::driver::{DiscardRecovered, LoadShape, LogDriver};
use super::raft_engine::{self, RaftEngine};
use super::raw_disk::{RawDisk, WritePattern};
use super::setup::{open, options};
use super::shapes::shapes;
use crate::benchmark::{Benchmark, Report};
use crate::cli::WalArgs;
use crate::directory::DataDir;
use crate::format::{bytes, count, micros};
use crate::progress;
use crate::report;
use crate::stats::median;
use crate::usage::{CpuUse, Usage};
use crate::{signals, space};

/// The default segment count; the raw disk and raft-engine get the same space. With 10,000 streams and 16 KiB entries, a stream
/// can go 1.5 GiB between appends, so a smaller log would have to rewrite live entries.
const SEGMENTS: u32 = 32;
/// The warm-up time as a fraction of a measurement.
const WARMUP_SHARE: f64 = 0.25;

/// Medians of one shape.
#[derive(Clone, Debug, Default, Serialize)]
struct ShapeReport {
    in_flight: u32,
    payload_bytes: u32,
    streams: u64,
    appends_per_s: f64,
    payload_bytes_per_s: f64,
    p50_us: f64,
    p99_us: f64,
    durable_writes_per_s: f64,
    mean_write_bytes: f64,
    /// The time-weighted mean.
    mean_writes_in_flight: f64,
    /// Includes padding.
    written_bytes_per_s: f64,
    /// The raw disk's bandwidth for the same writes.
    limit_bytes_per_s: f64,
    /// The log's bandwidth over the raw disk's: the median of the per-round ratios.
    share_of_limit: f64,
    cpu_us_per_append: f64,
    /// Latency of evenly spaced appends at half the closed loop's rate.
    half_load_p50_us: f64,
    half_load_p99_us: f64,
    /// Latency of evenly spaced raw writes of the same size, at half the log's write rate.
    limit_half_load_p50_us: f64,
    limit_half_load_p99_us: f64,
    /// With one thread per append in flight.
    raft_engine: Option<RaftEngineReport>,
    /// With a few threads that submit ready-made batches.
    raft_engine_batched: Option<RaftEngineReport>,
}

#[derive(Clone, Debug, Default, Serialize)]
struct RaftEngineReport {
    threads: u32,
    appends_per_s: f64,
    p50_us: f64,
    p99_us: f64,
    /// The log's append rate over raft-engine's: the median of the per-round ratios.
    ours_times: f64,
}

#[derive(Debug, Serialize)]
struct CompareReport {
    seconds_each: f64,
    rounds: u32,
    seed: u64,
    writes_in_flight: u32,
    batch_bytes_max: u32,
    durable_writes: String,
    segment_bytes: u64,
    segments: u32,
    shapes: Vec<ShapeReport>,
    cpu: CpuUse,
}

impl Report for CompareReport {
    fn title(&self) -> String {
        format!(
            "logdrive-bench wal: the log, the raw disk and raft-engine; medians of {} rounds of {} s each",
            self.rounds, self.seconds_each
        )
    }
    fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows = Vec::new();
        let mut table = |header: &str, cells: fn(&ShapeReport) -> Vec<String>| {
            let mut lines =
                vec![format!("in flight|bytes|streams|{header}").split('|').map(str::to_owned).collect()];
            for shape in &self.shapes {
                let load = vec![
                    shape.in_flight.to_string(),
                    shape.payload_bytes.to_string(),
                    shape.streams.to_string(),
                ];
                lines.push([load, cells(shape)].concat());
            }
            rows.extend(report::table_rows(&lines));
        };
        table("appends/s|payload/s|p50|p99|cpu us", log_cells);
        table("writes|raw disk/s|log/raw", raw_disk_cells);
        table("half p50|p99|ratio|raw p50|p99", half_load_cells);
        if self.shapes.iter().any(|shape| shape.raft_engine.is_some()) {
            table("raft-eng/s|p50|speedup|batched/s|p50|speedup", raft_engine_cells);
        }
        rows.push(("durable", format!("{}, for both the log and the raw disk", self.durable_writes)));
        rows.extend(report::machine_rows(&self.cpu));
        rows
    }
    fn notes(&self) -> Vec<String> {
        vec![
            format!(
                "in flight: concurrent single-entry appends to random streams, in a closed loop; an append \
                 counts once it is durable. The log uses one thread and up to {} concurrent writes of up to \
                 {}",
                self.writes_in_flight,
                bytes(self.batch_bytes_max.into())
            ),
            "writes: the log's mean queue depth and write size; raw disk: the same size and depth (rounded \
             up) through the same ring into identically prepared segments; log/raw: the ratio of their \
             bandwidths"
                .to_owned(),
            "half: latency from the intended start for evenly spaced appends at half the closed loop's \
             rate, from a thread that yields but never sleeps; ratio: p99 / p50, meaningful only if the \
             loop kept up; raw: the same for raw writes at half the log's write rate, which shows the \
             machine's part in that ratio"
                .to_owned(),
            "raft-eng: raft-engine 0.4 without compression, with prepared and recycled files and one thread \
             per append in flight, so that it does its own group commit like the log; speedup: the log's \
             rate over its rate"
                .to_owned(),
            "batched: raft-engine with group commit done by the callers: 1, 2, 4 or 16 threads (whichever \
             was fastest in a trial) each write their share of the appends as one batch"
                .to_owned(),
            format!(
                "all three use at most {} segments of {} and discard old entries at the same pace; ratios \
                 are medians over the rounds in which both sides made progress, or NaN if there were none",
                self.segments,
                bytes(self.segment_bytes as f64)
            ),
        ]
    }
}

fn log_cells(shape: &ShapeReport) -> Vec<String> {
    vec![
        count(shape.appends_per_s),
        bytes(shape.payload_bytes_per_s),
        micros(shape.p50_us),
        micros(shape.p99_us),
        format!("{:.2}", shape.cpu_us_per_append),
    ]
}

fn raw_disk_cells(shape: &ShapeReport) -> Vec<String> {
    vec![
        format!("{:.1} x {}", shape.mean_writes_in_flight, bytes(shape.mean_write_bytes)),
        bytes(shape.limit_bytes_per_s),
        format!("{:.0} %", 100.0 * shape.share_of_limit),
    ]
}

fn half_load_cells(shape: &ShapeReport) -> Vec<String> {
    vec![
        micros(shape.half_load_p50_us),
        micros(shape.half_load_p99_us),
        format!("{:.1}", shape.half_load_p99_us / shape.half_load_p50_us),
        micros(shape.limit_half_load_p50_us),
        micros(shape.limit_half_load_p99_us),
    ]
}

fn raft_engine_cells(shape: &ShapeReport) -> Vec<String> {
    let cells = |raft_engine: &RaftEngineReport| {
        [
            count(raft_engine.appends_per_s),
            micros(raft_engine.p50_us),
            format!("{:.1}", raft_engine.ours_times),
        ]
    };
    shape.raft_engine.iter().chain(&shape.raft_engine_batched).flat_map(cells).collect()
}

/// The three systems being compared.
struct Contenders {
    ours: LogDriver,
    raw_disk: RawDisk,
    raft_engine: Option<RaftEngine>,
    arguments: WalArgs,
    /// The durable write method of both the log and the raw disk.
    durable_writes: String,
}

/// `one` is the load for `--shapes one`.
pub(super) fn run(arguments: &WalArgs, one: LoadShape) -> Result<bool> {
    let segments = arguments.log.segments.unwrap_or(SEGMENTS).max(space::SEGMENTS_MIN);
    let segment_bytes = arguments.log.segment_mib << 20;
    let log_bytes = u64::from(segments) * segment_bytes;
    // Space for the log, the raw disk's segments, and raft-engine's prepared and active files.
    let check_space = |path: &_| space::check(path, 4 * log_bytes, "--segments or --segment-mib");
    let mut benchmark = Benchmark::start("wal", &arguments.output, check_space)?;
    let shapes = shapes(arguments.shapes, one);
    let bar = progress::spinner("wal");
    bar.set_message("preparing segments");
    let mut contenders = prepare(arguments, &benchmark.directory, segments, &mut benchmark.warnings)?;
    let mut rounds: Vec<Vec<ShapeReport>> = vec![Vec::new(); shapes.len()];
    let mut threads = vec![0; shapes.len()];
    let usage = Usage::now();
    for round in 0..arguments.rounds {
        for (number, &shape) in shapes.iter().enumerate().take_while(|_| !signals::interrupted()) {
            bar.set_message(format!(
                "round {} of {}, shape {} of {}",
                round + 1,
                arguments.rounds,
                number + 1,
                shapes.len()
            ));
            bar.tick();
            let measured = contenders.measure(shape, &mut threads[number]);
            if !signals::interrupted() {
                rounds[number].push(measured?);
            }
            signals::keep_results();
        }
    }
    let cpu = Usage::now().since(&usage);
    let durable_writes = contenders.durable_writes.clone();
    benchmark.warnings.extend(contenders.ours.refusals());
    drop(contenders);
    bar.finish_and_clear();
    benchmark.warnings.extend(report::machine_warnings(&cpu));
    let report = CompareReport {
        seconds_each: arguments.seconds,
        rounds: arguments.rounds,
        seed: arguments.seed,
        writes_in_flight: arguments.log.writes_in_flight,
        batch_bytes_max: arguments.log.batch_bytes,
        durable_writes,
        segment_bytes,
        segments,
        shapes: rounds.iter().filter(|rounds| !rounds.is_empty()).map(|rounds| median_of(rounds)).collect(),
        cpu,
    };
    benchmark.deliver(&report)?;
    Ok(true)
}

fn prepare(
    arguments: &WalArgs,
    directory: &DataDir,
    segments: u32,
    warnings: &mut Vec<String>,
) -> Result<Contenders> {
    let options = options(&arguments.log, segments);
    let mut ours = LogDriver::new(
        open(&directory.subdirectory("ours")?, &options, &mut DiscardRecovered)?,
        arguments.seed,
    );
    let how = ours.wal.disk().facts().durable_writes;
    let ring = RingOptions {
        buffers: arguments.log.writes_in_flight,
        // As large as a long batch.
        buffer_bytes: arguments.log.batch_bytes.max(1 << 20),
        // Use the log's method: a separate probe might choose the other one.
        durable_writes: if how.is_linked() { DurableWrites::Fsync } else { DurableWrites::Dsync },
        ..RingOptions::default()
    };
    let raw_disk = RawDisk::new(&directory.subdirectory("limit")?, segments, options.segment_bytes, ring)?;
    let raft_engine = match raft_engine::find() {
        _ if arguments.no_peers => None,
        Some(program) => {
            Some(RaftEngine::start(&program, &directory.subdirectory("raft-engine")?, options.budget_bytes)?)
        }
        None => {
            warnings.push(raft_engine::advice());
            None
        }
    };
    let durable_writes = how.to_string();
    Ok(Contenders { ours, raw_disk, raft_engine, arguments: arguments.clone(), durable_writes })
}

impl Contenders {
    /// Measures one shape once. `threads` caches raft-engine's best thread count, found in the first round.
    fn measure(&mut self, shape: LoadShape, threads: &mut u32) -> Result<ShapeReport> {
        let (seconds, seed) = (self.arguments.seconds, self.arguments.seed);
        let warmup = seconds * WARMUP_SHARE;
        self.ours.set_load(shape, seed)?;
        let closed = self.ours.closed_loop(warmup, seconds, &mut |_, _| ())?;
        let writes = closed.writes.writes.max(1) as f64;
        let written = closed.writes.write_bytes as f64;
        let in_flight_mean = closed.mean_in_flight;
        // Round up, but ignore a small excess caused by completions that had not been reaped yet.
        let in_flight = ((in_flight_mean - 0.1).ceil() as u32).clamp(1, self.arguments.log.writes_in_flight);
        let pattern = WritePattern { mean_bytes: written / writes, in_flight };
        let limit_bytes_per_s = self.raw_disk.measure(pattern, warmup, seconds)?;
        let appends_per_s = closed.latencies.count() as f64 / closed.seconds;
        let half = self.ours.open_loop(appends_per_s / 2.0, warmup, seconds)?.summary();
        let half_rate = writes / closed.seconds / 2.0;
        let raw_half = self.raw_disk.open_loop(pattern, half_rate, warmup, seconds)?.summary();
        let latency = closed.latencies.summary();
        let mut report = ShapeReport {
            in_flight: shape.in_flight,
            payload_bytes: shape.payload,
            streams: shape.streams,
            appends_per_s,
            payload_bytes_per_s: appends_per_s * f64::from(shape.payload),
            p50_us: latency.p50,
            p99_us: latency.p99,
            durable_writes_per_s: writes / closed.seconds,
            mean_write_bytes: written / writes,
            mean_writes_in_flight: in_flight_mean,
            written_bytes_per_s: written / closed.seconds,
            limit_bytes_per_s,
            share_of_limit: written / closed.seconds / limit_bytes_per_s,
            cpu_us_per_append: closed.cpu.seconds() * 1e6 / closed.latencies.count().max(1) as f64,
            half_load_p50_us: half.p50,
            half_load_p99_us: half.p99,
            limit_half_load_p50_us: raw_half.p50,
            limit_half_load_p99_us: raw_half.p99,
            ..ShapeReport::default()
        };
        if let Some(raft_engine) = &mut self.raft_engine {
            if *threads == 0 {
                *threads = raft_engine.fastest_threads(shape, seconds / 2.0)?;
            }
            let mut with = |threads| -> Result<Option<RaftEngineReport>> {
                let answer = raft_engine.measure(shape, threads, warmup, seconds)?;
                let theirs = if answer.appends_per_s > 0.0 { answer.appends_per_s } else { f64::NAN };
                Ok(Some(RaftEngineReport {
                    threads,
                    appends_per_s: answer.appends_per_s,
                    p50_us: answer.p50_us,
                    p99_us: answer.p99_us,
                    ours_times: appends_per_s / theirs,
                }))
            };
            report.raft_engine = with(RaftEngine::callers(shape))?;
            report.raft_engine_batched = with(*threads)?;
        }
        Ok(report)
    }
}

/// Each figure's median over the rounds.
fn median_of(rounds: &[ShapeReport]) -> ShapeReport {
    let of = |figure: fn(&ShapeReport) -> f64| median(rounds.iter().map(figure).collect());
    let first = rounds.first().cloned().unwrap_or_default();
    ShapeReport {
        appends_per_s: of(|r| r.appends_per_s),
        payload_bytes_per_s: of(|r| r.payload_bytes_per_s),
        p50_us: of(|r| r.p50_us),
        p99_us: of(|r| r.p99_us),
        durable_writes_per_s: of(|r| r.durable_writes_per_s),
        mean_write_bytes: of(|r| r.mean_write_bytes),
        mean_writes_in_flight: of(|r| r.mean_writes_in_flight),
        written_bytes_per_s: of(|r| r.written_bytes_per_s),
        limit_bytes_per_s: of(|r| r.limit_bytes_per_s),
        share_of_limit: of(|r| r.share_of_limit),
        cpu_us_per_append: of(|r| r.cpu_us_per_append),
        half_load_p50_us: of(|r| r.half_load_p50_us),
        half_load_p99_us: of(|r| r.half_load_p99_us),
        limit_half_load_p50_us: of(|r| r.limit_half_load_p50_us),
        limit_half_load_p99_us: of(|r| r.limit_half_load_p99_us),
        raft_engine: median_of_raft_engine(rounds.iter().filter_map(|r| r.raft_engine.as_ref())),
        raft_engine_batched: median_of_raft_engine(
            rounds.iter().filter_map(|r| r.raft_engine_batched.as_ref()),
        ),
        ..first
    }
}

fn median_of_raft_engine<'a>(rounds: impl Iterator<Item = &'a RaftEngineReport>) -> Option<RaftEngineReport> {
    let rounds: Vec<&RaftEngineReport> = rounds.collect();
    let of = |figure: fn(&RaftEngineReport) -> f64| median(rounds.iter().map(|r| figure(r)).collect());
    rounds.first().map(|first| RaftEngineReport {
        threads: first.threads,
        appends_per_s: of(|r| r.appends_per_s),
        p50_us: of(|r| r.p50_us),
        p99_us: of(|r| r.p99_us),
        ours_times: of(|r| r.ours_times),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_ignores_nan_and_is_computed_per_field() {
        assert!(median(vec![]).is_nan());
        assert_eq!(median(vec![f64::NAN, 3.0, f64::NAN]), 3.0);
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
        let round = |appends_per_s, ours_times| ShapeReport {
            appends_per_s,
            raft_engine: Some(RaftEngineReport { ours_times, ..RaftEngineReport::default() }),
            ..ShapeReport::default()
        };
        let middle = median_of(&[round(5.0, 9.0), round(1.0, 2.0), round(3.0, 4.0)]);
        assert_eq!(middle.appends_per_s, 3.0);
        assert_eq!(middle.raft_engine.map(|p| p.ours_times), Some(4.0));
    }
}
