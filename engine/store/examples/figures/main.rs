//! Measures a node in memory, a node on disk and the store alone, then a sleeping `apply`, a restart and a soak.
//! See `docs/internals/measurements.md`.
//!
//! Each measurement runs in a process of its own, which ends without closing anything. The data is removed afterwards.

#![allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

mod alone;
mod collections;
mod node;
mod overwrites;
mod sleep;
mod workload;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::{Parser, ValueEnum};
use logdrive::api::{CoreSettings, DiskResult};

use self::workload::Workload;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Clone, Parser)]
struct Args {
    /// Where to create the temporary directory. It must be on the disk to be measured.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// The number of groups.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=16_384))]
    groups: u64,
    /// The number of unacknowledged writes.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=16_384))]
    in_flight: u64,
    /// The store's memory.
    #[arg(long, default_value_t = 512)]
    memory_mib: u32,
    /// The duration of each throughput measurement; 0 skips them.
    #[arg(long, default_value_t = 10)]
    seconds: u32,
    /// The number of keys that those measurements choose from.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// The duration of the measurements with and without a group that sleeps; 0 skips them.
    #[arg(long, default_value_t = 10)]
    sleep_seconds: u32,
    /// The size of the state for the restart and the soak, in values of 1 KiB; 0 skips both.
    #[arg(long, default_value_t = 1024)]
    state_mib: u32,
    /// The duration of the soak.
    #[arg(long, default_value_t = 60)]
    soak_seconds: u32,
    /// The soak's requests per second: half overwrites, half checked reads.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..))]
    soak_rate: u32,
    /// Measures only point commands and expiry, with these numbers of elements, such as 10000,100000,1000000.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..=2_000_000))]
    elements: Vec<u64>,
    /// The feature level for that.
    #[arg(long, default_value_t = logdrive::node::LEVEL_MAX)]
    level: u16,
    /// Measures only the CPU time and the bytes written per overwrite of 128 bytes, without and with a TTL.
    #[arg(long, conflicts_with = "elements")]
    overwrites: bool,
    #[arg(long, hide = true)]
    phase: Option<Phase>,
    #[arg(long, hide = true, default_value_t = 1024)]
    value_bytes: usize,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Phase {
    Memory,
    Disk,
    Alone,
    AloneReading,
    Awake,
    Asleep,
    Empty,
    Fill,
    Restart,
    Soak,
}

fn main() -> DiskResult<()> {
    let args = Args::parse();
    if let Some(phase) = args.phase {
        let workload = Workload::new(args, phase);
        return if matches!(phase, Phase::Alone | Phase::AloneReading) {
            alone::run(&workload)
        } else {
            node::run(workload)
        };
    }
    let new_dir = || tempfile::tempdir_in(&args.dir);
    if args.overwrites {
        let workload = Workload::new(Args { value_bytes: 128, ..args.clone() }, Phase::Alone);
        return [false, true]
            .into_iter()
            .try_for_each(|has_ttl| overwrites::run(new_dir()?.path(), &workload, has_ttl));
    }
    if !args.elements.is_empty() {
        return args
            .elements
            .iter()
            .try_for_each(|count| collections::run(new_dir()?.path(), *count, args.level));
    }
    println!("{} groups, {} in flight, {} MiB for the store", args.groups, args.in_flight, args.memory_mib);
    for bytes in [128, 1024].into_iter().filter(|_| args.seconds > 0) {
        let rate = |phase| measure(new_dir()?.path(), phase, bytes, "writes/s").map(|result| result.figure);
        rate("memory")?;
        let percent = 100.0 * rate("disk")?;
        let (blind, reading) = (percent / rate("alone")?, percent / rate("alone-reading")?);
        println!(
            "the disk node reaches {blind:.0} % of the store alone, or {reading:.0} % if that also reads each key first"
        );
    }
    if args.sleep_seconds > 0 && args.groups > 1 {
        let slowest = |phase| measure(new_dir()?.path(), phase, 128, "µs for the slowest round of writes");
        let (awake, asleep) = (slowest("awake")?.figure, slowest("asleep")?.figure);
        println!("a group that sleeps for a second adds {:.1} ms to that", (asleep - awake).max(0.0) / 1e3);
    }
    if args.state_mib > 0 {
        let empty_mib =
            measure(new_dir()?.path(), "empty", 1024, "ms until every group has a leader")?.peak_mib;
        let dir = new_dir()?;
        let restart = || measure(dir.path(), "restart", 1024, "ms until every group has answered a read");
        let times = f64::from(args.state_mib) / f64::from(args.memory_mib);
        println!("{} MiB of state, {times:.1} times the store's memory", args.state_mib);
        measure(dir.path(), "fill", 1024, "writes/s")?;
        restart()?;
        if args.soak_seconds > 0 {
            let peak_mib = measure(dir.path(), "soak", 1024, "requests/s")?.peak_mib;
            let (store_mib, cache_mib) =
                (u64::from(args.memory_mib), CoreSettings::default().cache_bytes_max >> 20);
            println!(
                "in {} s, memory peaked at {peak_mib} of {} MiB: {store_mib} for the store, {cache_mib} for entries, {empty_mib} for an empty node",
                args.soak_seconds,
                store_mib + cache_mib + empty_mib
            );
            restart()?;
        }
    }
    Ok(())
}

struct Measured {
    figure: f64,
    peak_mib: u64,
}

/// Runs a phase in a child process, and prints and returns its figures.
fn measure(dir: &Path, phase: &str, bytes: usize, unit: &str) -> DiskResult<Measured> {
    let output = Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .args(["--phase", phase, "--value-bytes", &bytes.to_string()])
        .current_dir(dir)
        .stderr(Stdio::inherit())
        .output()?;
    let text = String::from_utf8(output.stdout)?;
    let [figure, peak_mib, details] = text.trim().splitn(3, ' ').collect::<Vec<_>>()[..] else {
        return Err(format!("{phase} failed ({})", output.status).into());
    };
    println!("{phase:<14}{bytes:>5} B {figure:>9} {unit}; {details}; peak memory {peak_mib} MiB");
    Ok(Measured { figure: figure.parse()?, peak_mib: peak_mib.parse()? })
}

/// Reports a phase's figure to the parent. Exits without destructors, so the files are as after `kill -9`.
fn finish(figure: f64, details: &str) -> ! {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let peak = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
    let peak_kib: u64 = peak.and_then(|kib| kib.parse().ok()).unwrap_or(0);
    println!("{figure:.0} {} {details}CPU {:.1} s", peak_kib >> 10, cpu_seconds());
    std::process::exit(0)
}

/// The CPU time of the process so far.
fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    stat.split(' ').skip(13).take(2).flat_map(str::parse::<f64>).sum::<f64>() / 100.0
}
