//! The cost of key-value snapshots: freezing, writing to disk, loading, and the effect on foreground writes.
//!
//! The first part isolates that cost: one group on one thread, with the real state machine, snapshot store and disk but no
//! consensus. The second part adds a new node to a running one. For a cluster under load, use `run --machine kv
//! --snapshot-every`.

mod catch_up;
mod single_group;

use anyhow::{Context, Result};
use serde::Serialize;

use self::catch_up::CatchUp;
use self::single_group::{Foreground, SingleGroup};
use crate::benchmark::{Benchmark, Report};
use crate::cli::SnapshotArgs;
use crate::disk_probe;
use crate::format::{bytes, count, micros, nanos, plural};
use crate::latency::LatencySummary;
use crate::progress;
use crate::report::{self, ProbeReport};
use crate::usage::{CpuUse, Usage};
use crate::{signals, space};

/// A generous estimate of the overhead per key, in memory and on disk.
const KEY_OVERHEAD_BYTES: u64 = 64;
/// Snapshot files that coexist: the newest and its replacement.
const FILES: u64 = 2;
/// Space for the two-node part, in snapshot sizes: both logs, two snapshots on one node and one on the other.
const FILES_OF_NODES: u64 = 7;

/// The results for one key count.
#[derive(Debug, Default, Serialize)]
struct KeysReport {
    keys: u64,
    /// As reported by the state machine.
    state_bytes: u64,
    file_bytes: u64,
    freeze_us: LatencySummary,
    digest_ms: f64,
    /// From `freeze` until the file is durable under its final name, without other load.
    write_seconds: f64,
    write_bytes_per_s: f64,
    /// From opening the file until the loaded state is in place.
    load_seconds: f64,
    load_bytes_per_s: f64,
    /// Write latency, from the intended start until the write is applied.
    foreground_us: LatencySummary,
    /// The same during back-to-back snapshots.
    foreground_with_snapshots_us: LatencySummary,
    /// Each round's p99 without and with snapshots.
    p99_rounds_us: Vec<(f64, f64)>,
    p99_ratios: Vec<f64>,
    foreground_per_s: f64,
    foreground_with_snapshots_per_s: f64,
    snapshots_meanwhile: u64,
    /// The duration of a snapshot slice.
    slices_us: LatencySummary,
    /// The peak state size while keys changed during snapshots.
    state_bytes_max: u64,
    /// The loaded state has the same digest.
    ok: bool,
    /// `None` if Ctrl-C came before this part finished.
    catch_up: Option<CatchUp>,
}

#[derive(Debug, Serialize)]
struct SnapshotReport {
    value_bytes: u32,
    rate: u64,
    seconds_each: f64,
    rounds: u32,
    own_time: bool,
    keys: Vec<KeysReport>,
    cpu: CpuUse,
    disk_probe: Vec<ProbeReport>,
}

/// `logdrive-bench snapshot`. Returns false if a loaded state differs from the original.
pub(crate) fn run(arguments: &SnapshotArgs) -> Result<bool> {
    let most = arguments.keys.iter().copied().max().unwrap_or(0);
    let file_bytes = most * (u64::from(arguments.value) + KEY_OVERHEAD_BYTES);
    let check_space =
        |path: &_| space::check(path, file_bytes * FILES.max(FILES_OF_NODES), "--keys or --value");
    let mut benchmark = Benchmark::start("snapshot", &arguments.output, check_space)?;
    let disk_probe =
        if arguments.no_probe { Vec::new() } else { disk_probe::brief(benchmark.directory.path())? };
    benchmark.warnings.extend(memory_warning(file_bytes, benchmark.environment.memory_bytes));
    let bar = progress::spinner("snapshot");
    let usage = Usage::now();
    let mut keys = Vec::new();
    for &number in arguments.keys.iter().take_while(|_| !signals::interrupted()) {
        let path = benchmark.directory.subdirectory(&format!("snapshots-{number}"))?;
        let mut found = measure(SingleGroup::new(&path, number, arguments)?, arguments, &bar)?;
        bar.set_message(format!("{}: adding a node", plural(number, "key")));
        bar.tick();
        let catch_up = signals::check().and_then(|()| catch_up::measure(&path, number, arguments));
        found.catch_up = if signals::interrupted() { catch_up.ok() } else { Some(catch_up?) };
        keys.push(found);
        std::fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    let cpu = Usage::now().since(&usage);
    bar.finish_and_clear();
    benchmark.warnings.extend(report::machine_warnings(&cpu));
    benchmark.warnings.extend(keys.iter().filter_map(|keys| keys.lag_warning(arguments.rate)));
    let ok = keys.iter().all(KeysReport::is_ok);
    let report = SnapshotReport {
        value_bytes: arguments.value,
        rate: arguments.rate,
        seconds_each: arguments.seconds,
        rounds: arguments.rounds,
        own_time: arguments.own_time,
        keys,
        cpu,
        disk_probe,
    };
    benchmark.deliver(&report)?;
    Ok(ok)
}

fn measure(
    mut single_group: SingleGroup,
    arguments: &SnapshotArgs,
    bar: &indicatif::ProgressBar,
) -> Result<KeysReport> {
    let keys = single_group.keys();
    let say = |what: &str| {
        bar.set_message(format!("{}: {what}", plural(keys, "key")));
        bar.tick();
    };
    say("filling");
    single_group.fill();
    say("freezing");
    let freeze_us = single_group.freeze()?;
    let digest_ms = single_group.digest().as_secs_f64() * 1e3;
    let state_bytes = single_group.state_bytes();
    say("writing");
    let (written, file_bytes) = single_group.write()?;
    say("loading");
    let (loaded, ok) = single_group.load()?;
    let (mut quiet, mut busy, mut rounds) = (Foreground::default(), Foreground::default(), Vec::new());
    signals::offer_early_stop(bar);
    for round in 1..=arguments.rounds {
        say(&format!("writes without a snapshot, round {round}"));
        let without = single_group.foreground(arguments.rate, arguments.seconds, false)?;
        say(&format!("writes with snapshots, round {round}"));
        let with = single_group.foreground(arguments.rate, arguments.seconds, true)?;
        // A round that was cut short would distort the ratio.
        if signals::interrupted() {
            break;
        }
        rounds.push((without.latencies.summary().p99, with.latencies.summary().p99));
        quiet.add(&without);
        busy.add(&with);
    }
    Ok(KeysReport {
        keys,
        state_bytes,
        file_bytes,
        freeze_us,
        digest_ms,
        write_seconds: written.as_secs_f64(),
        write_bytes_per_s: file_bytes as f64 / written.as_secs_f64(),
        load_seconds: loaded.as_secs_f64(),
        load_bytes_per_s: file_bytes as f64 / loaded.as_secs_f64(),
        foreground_us: quiet.latencies.summary(),
        foreground_with_snapshots_us: busy.latencies.summary(),
        p99_ratios: rounds.iter().map(|(without, with)| with / without.max(0.001)).collect(),
        p99_rounds_us: rounds,
        foreground_per_s: quiet.per_s(),
        foreground_with_snapshots_per_s: busy.per_s(),
        snapshots_meanwhile: busy.snapshots,
        slices_us: busy.slices.summary(),
        state_bytes_max: busy.state_bytes_max,
        ok,
        catch_up: None,
    })
}

/// Formats the per-round ratios of the p99 with snapshots to the p99 without, and their median.
fn p99_ratio_text(rounds: &[(f64, f64)]) -> String {
    let ratios: Vec<f64> = rounds.iter().map(|(without, with)| with / without.max(1e-3)).collect();
    let mut sorted = ratios.clone();
    sorted.sort_by(f64::total_cmp);
    let median = sorted.get(sorted.len() / 2).copied().unwrap_or_default();
    let ratios: Vec<String> = ratios.iter().map(|ratio| format!("{ratio:.2}")).collect();
    format!("p99 {median:.2} x (median of {})", ratios.join(", "))
}

/// Loading a snapshot keeps two copies of the state in memory.
fn memory_warning(state_bytes: u64, memory_bytes: u64) -> Option<String> {
    (state_bytes * 3 > memory_bytes).then(|| {
        format!(
            "the largest state needs about {}, and twice that while loading, but the machine has {}: it may \
             swap",
            bytes(state_bytes as f64 * 1.5),
            bytes(memory_bytes as f64)
        )
    })
}

fn latency(latency: &LatencySummary) -> String {
    let [p50, p99, p999, max] =
        [latency.p50, latency.p99, latency.p999, latency.max].map(|us| nanos(us * 1e3));
    format!("p50 {p50}, p99 {p99}, p99.9 {p999}, max {max}")
}

fn duration_and_rate(seconds: f64, bytes_per_s: f64) -> String {
    format!("{} ({}/s)", micros(seconds * 1e6), bytes(bytes_per_s))
}

fn catch_up_rows(result: &CatchUp) -> [(&'static str, String); 5] {
    let size = result.transfer_bytes as f64;
    let transfer = duration_and_rate(result.transfer_seconds, size / result.transfer_seconds.max(1e-3));
    let (ratios, each) = (p99_ratio_text(&result.p99_rounds_us), micros(result.beside_writes_seconds * 1e6));
    let slowdown = result.writes_meanwhile_us.p99 / result.writes_us.p99.max(1e-3);
    [
        ("  transfer", format!("{transfer}, {}", bytes(size))),
        ("  catch-up", micros(result.catch_up_seconds * 1e6)),
        ("  durable", latency(&result.writes_us)),
        ("  snapshots", format!("{}; {ratios}; {each} each", latency(&result.writes_with_snapshots_us))),
        ("  new node", format!("{}; p99 {slowdown:.2} x", latency(&result.writes_meanwhile_us))),
    ]
}

impl KeysReport {
    fn is_ok(&self) -> bool {
        self.ok && self.catch_up.as_ref().is_none_or(|catch_up| catch_up.ok)
    }

    /// A warning if writes fell behind their schedule, which invalidates the latencies.
    fn lag_warning(&self, rate: u64) -> Option<String> {
        let (quiet, busy) = (self.foreground_per_s, self.foreground_with_snapshots_per_s);
        if quiet < rate as f64 * 0.98 {
            return Some(format!(
                "with {}, this machine sustained only {} of {} writes/s even without snapshots, so the \
                 latencies reflect a growing queue; lower --rate",
                plural(self.keys, "key"),
                count(quiet),
                count(rate as f64)
            ));
        }
        (busy < quiet * 0.98).then(|| {
            format!(
                "with {}, snapshots made writes fall behind: {} instead of {} per second",
                plural(self.keys, "key"),
                count(busy),
                count(quiet)
            )
        })
    }

    fn rows(&self) -> Vec<(&'static str, String)> {
        let write = duration_and_rate(self.write_seconds, self.write_bytes_per_s);
        let mut rows = vec![
            ("keys", format!("{}, {} in memory", count(self.keys as f64), bytes(self.state_bytes as f64))),
            ("  freeze", latency(&self.freeze_us)),
            ("  write", format!("{write}, a file of {}", bytes(self.file_bytes as f64))),
            ("  load", duration_and_rate(self.load_seconds, self.load_bytes_per_s)),
            ("  digest", micros(self.digest_ms * 1e3)),
        ];
        if !self.p99_rounds_us.is_empty() {
            let meanwhile = format!(
                "{}; {}; {}; {} peak memory",
                latency(&self.foreground_with_snapshots_us),
                p99_ratio_text(&self.p99_rounds_us),
                plural(self.snapshots_meanwhile, "snapshot"),
                bytes(self.state_bytes_max as f64)
            );
            rows.extend([
                ("  writes", latency(&self.foreground_us)),
                ("  meanwhile", meanwhile),
                ("  slices", latency(&self.slices_us)),
            ]);
        }
        rows.extend(self.catch_up.iter().flat_map(catch_up_rows));
        let check = if self.is_ok() { "ok: the states match" } else { "FAILED: the states differ" };
        rows.push(("  check", check.to_owned()));
        rows
    }
}

impl Report for SnapshotReport {
    fn title(&self) -> String {
        format!(
            "logdrive-bench snapshot: one group, keys of {}, values of {}, {} writes/s for {} s without and {} s with \
             snapshots, {}",
            bytes(single_group::KEY_BYTES as f64),
            bytes(self.value_bytes.into()),
            count(self.rate as f64),
            self.seconds_each,
            self.seconds_each,
            plural(self.rounds.into(), "round")
        )
    }
    fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows: Vec<_> = self.keys.iter().flat_map(KeysReport::rows).collect();
        rows.extend(report::machine_rows(&self.cpu));
        rows.extend(report::probe_rows(&self.disk_probe));
        rows
    }
    fn notes(&self) -> Vec<String> {
        let slices = logdrive::api::SnapshotSettings::default();
        let own_time =
            "writes, meanwhile and slices are measured in thread CPU time, which excludes other processes";
        let own_time = self.own_time.then(|| own_time.to_owned());
        let notes = vec![
            "freeze: one call, each after a write; write: from freezing until the file is durable, \
             unthrottled; load: from opening the file until the state is in use"
                .to_owned(),
            format!(
                "meanwhile: write latency during back-to-back snapshots, throttled to {} in every {} as on \
                 a busy core; rounds with and without snapshots alternate; slices: the duration of each \
                 piece of snapshot work, which a write may have to wait for",
                micros(slices.slice_time.as_secs_f64() * 1e6),
                micros(slices.slice_interval.as_secs_f64() * 1e6)
            ),
            "writes set random keys at a fixed rate (open loop); latency counts from when a write was due, \
             so a stall affects every write that arrives during it"
                .to_owned(),
            "the rows up to slices use one thread with the state machine and snapshot store, without \
             consensus; see `run --machine kv --snapshot-every` for a cluster under load"
                .to_owned(),
            "the later rows use two nodes in this process over unthrottled loopback TCP. transfer: from the \
             first byte that a new learner receives to the last; catch-up: from adding it until it reaches \
             the leader's applied index of that time; durable: write latency of a single client; snapshots: \
             the same during back-to-back snapshots, in alternating rounds; new node: the same while the \
             learner starts and catches up"
                .to_owned(),
            "digest: the scan of all keys that `logdrive group digest` runs on the group's core on each \
             member"
                .to_owned(),
        ];
        own_time.into_iter().chain(notes).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{Cli, Command};
    use clap::Parser;

    #[test]
    fn snapshot_benchmark_measures_freeze_through_load() {
        let directory = tempfile::tempdir().unwrap();
        let line = ["logdrive-bench", "snapshot", "--keys", "3000", "--rate", "1000", "--seconds", "0.2"];
        let Command::Snapshot(arguments) = Cli::parse_from(line).command else { panic!("not snapshot") };
        let mut single_group = SingleGroup::new(directory.path(), 3000, &arguments).unwrap();
        single_group.snapshots_min = 1;
        let found = measure(single_group, &arguments, &indicatif::ProgressBar::hidden()).unwrap();
        assert!(found.snapshots_meanwhile > 0, "{found:?}");
        assert!(found.ok, "{found:?}");
        assert_eq!(found.keys, 3000);
        assert!(found.file_bytes > 3000 * 144, "{found:?}");
        assert!(found.write_bytes_per_s > 0.0 && found.load_bytes_per_s > 0.0, "{found:?}");
        assert!(found.freeze_us.max > 0.0 && found.foreground_us.p50 > 0.0, "{found:?}");
        let rows = found.rows();
        assert!(rows.iter().any(|(label, text)| *label == "  meanwhile" && text.contains("snapshot")));
    }

    #[test]
    #[ignore = "long"]
    fn snapshot_catch_up_of_new_node_is_measured() {
        // The target directory is on a real disk.
        let binary = std::env::current_exe().unwrap();
        let directory = tempfile::tempdir_in(binary.parent().unwrap()).unwrap();
        let line = ["logdrive-bench", "snapshot", "--keys", "3000", "--seconds", "0.2"];
        let Command::Snapshot(arguments) = Cli::parse_from(line).command else { panic!("not snapshot") };
        let found = catch_up::measure(directory.path(), 3000, &arguments).unwrap();
        assert!(found.ok && found.transfer_bytes > 3000 * 144, "{found:?}");
        assert!(found.catch_up_seconds > 0.0 && found.beside_writes_seconds > 0.0, "{found:?}");
        assert!(found.writes_us.p50 > 0.0 && found.writes_meanwhile_us.p50 > 0.0, "{found:?}");
    }

    #[test]
    fn lagging_writes_and_low_memory_trigger_warnings() {
        let report = |quiet, busy| KeysReport {
            keys: 10,
            foreground_per_s: quiet,
            foreground_with_snapshots_per_s: busy,
            ..KeysReport::default()
        };
        assert_eq!(report(1000.0, 999.0).lag_warning(1000), None);
        assert!(report(500.0, 500.0).lag_warning(1000).unwrap().contains("--rate"));
        assert!(report(1000.0, 900.0).lag_warning(1000).unwrap().contains("900 instead of 1,000"));
        assert!(memory_warning(1 << 30, 2 << 30).unwrap().contains("swap"));
        assert_eq!(memory_warning(1 << 20, 2 << 30), None);
    }
}
