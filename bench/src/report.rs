//! Results: JSON for programs, a table for people.

use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use anyhow::{Context, Result, bail};
use serde::Serialize;

use crate::environment::Environment;
use crate::format::{bytes, count, micros, plural};
use crate::latency::LatencySummary;
use crate::terminal::{self, wrap};
use crate::usage::{CpuUse, MachineUse};

/// Incremented when a JSON field is removed or changes its meaning.
pub(crate) const FORMAT: u32 = 1;
/// The label of a row that needs the full width.
pub(crate) const WIDE: &str = " ";
pub(crate) const INTERRUPTED: &str = "interrupted: the figures cover only part of the benchmark";

/// Log activity during the measurement.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct LogReport {
    /// The total for all logs.
    pub(crate) durable_writes_per_s: f64,
    /// The mean write size, including padding.
    pub(crate) mean_batch_bytes: f64,
    pub(crate) bytes_per_s: f64,
    /// Records (entries, states, compactions) per write.
    pub(crate) mean_batch_records: f64,
    pub(crate) writes_in_flight: u32,
    pub(crate) segment_bytes: u64,
    /// Segments zeroed per log before the measurement.
    pub(crate) prepared_segments: u64,
    pub(crate) prepare_seconds: f64,
    /// In the fullest log at the end.
    pub(crate) used_bytes_max: u64,
    /// The run was cut short because it used up the prepared segments.
    pub(crate) outgrown: bool,
}

impl LogReport {
    /// Derives rates and means from the counters' increase over `seconds`.
    pub(crate) fn from_counts(writes: u64, write_bytes: u64, records: u64, seconds: f64) -> LogReport {
        let per = |value: u64, by: f64| if by > 0.0 { value as f64 / by } else { 0.0 };
        LogReport {
            durable_writes_per_s: per(writes, seconds),
            mean_batch_bytes: per(write_bytes, writes as f64),
            bytes_per_s: per(write_bytes, seconds),
            mean_batch_records: per(records, writes as f64),
            ..LogReport::default()
        }
    }
}

/// The raw disk's figures for one write size and queue depth.
#[derive(Clone, Debug, PartialEq, Serialize, serde::Deserialize)]
pub(crate) struct ProbeReport {
    pub(crate) write_bytes: u64,
    pub(crate) in_flight: u32,
    pub(crate) durable_writes_per_s: f64,
    pub(crate) bytes_per_s: f64,
    pub(crate) latency_us: LatencySummary,
}

/// The result of checking that all acknowledged writes are present.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct CheckReport {
    pub(crate) ok: bool,
    /// What was compared, and the result, in words.
    pub(crate) message: String,
    /// Proposals or appends acknowledged in the whole run, warm-up and drain included.
    pub(crate) acknowledged: u64,
    /// Entries found, per node or log.
    pub(crate) found: Vec<u64>,
}

/// A failed data check that ends a command.
#[derive(Debug)]
pub(crate) struct CheckFailed(pub(crate) String);

impl std::fmt::Display for CheckFailed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the data check FAILED: {}", self.0)
    }
}

impl std::error::Error for CheckFailed {}

pub(crate) fn labelled(rows: &[(&str, String)]) -> String {
    let indent = |label: &str| if label == WIDE { "  ".to_owned() } else { format!("  {label:<13} ") };
    rows.iter().map(|(label, text)| wrap(&indent(label), text)).collect()
}

/// Converts a table to report rows, followed by an empty row.
pub(crate) fn table_rows(cells: &[Vec<String>]) -> Vec<(&'static str, String)> {
    terminal::table(cells)
        .split('\n')
        .map(|line| (WIDE, line.strip_prefix("  ").unwrap_or(line).to_owned()))
        .collect()
}

/// The environment, notes and warnings that end every report.
pub(crate) fn footer(environment: &Environment, notes: &[String], warnings: &[String]) -> String {
    let mut text = format!("environment\n{}\nhow to read this\n", labelled(&environment_rows(environment)));
    text.extend(notes.iter().map(|note| wrap("  - ", note)));
    for (index, warning) in warnings.iter().enumerate() {
        if !warnings[..index].contains(warning) {
            text += &format!("\n{}", wrap("warning: ", warning));
        }
    }
    text
}

pub(crate) fn latency_row(latency: &LatencySummary) -> String {
    format!(
        "p50 {}  p90 {}  p99 {}  p99.9 {}  max {}",
        micros(latency.p50),
        micros(latency.p90),
        micros(latency.p99),
        micros(latency.p999),
        micros(latency.max)
    )
}

pub(crate) fn log_rows(log: &LogReport, logs: u64) -> Vec<(&'static str, String)> {
    let of = if logs > 1 { format!(" (total of {logs} logs)") } else { String::new() };
    let outgrown = if log.outgrown { ", NOT enough: see the warning" } else { "" };
    vec![
        (
            "log",
            format!(
                "{} durable writes/s of {} on average ({:.1} records), {}/s{of}, at most {} in flight",
                count(log.durable_writes_per_s),
                bytes(log.mean_batch_bytes),
                log.mean_batch_records,
                bytes(log.bytes_per_s),
                log.writes_in_flight
            ),
        ),
        (
            "prepared",
            format!(
                "{} of {} per log in {:.1} s; {} in use at the end{outgrown}",
                plural(log.prepared_segments, "segment"),
                bytes(log.segment_bytes as f64),
                log.prepare_seconds,
                bytes(log.used_bytes_max as f64)
            ),
        ),
    ]
}

pub(crate) fn cpu_rows(cpu: &CpuUse, per_million: f64) -> Vec<(&'static str, String)> {
    let mut text = format!("{per_million:.2} s per million");
    if cpu.seconds() > 0.0 {
        let share = 100.0 * cpu.system_seconds / cpu.seconds();
        text.push_str(&format!(" ({share:.0} % of it in the kernel)"));
    }
    let mut rows = vec![("cpu", text)];
    rows.extend(machine_rows(cpu));
    rows
}

/// Machine-wide CPU usage during the measurement.
pub(crate) fn machine_rows(cpu: &CpuUse) -> Vec<(&'static str, String)> {
    let text = |machine: &MachineUse| {
        format!(
            "{:.0} % this process, {:.0} % others and kernel threads, {:.0} % idle, {:.0} % stolen",
            machine.ours_percent, machine.others_percent, machine.idle_percent, machine.stolen_percent
        )
    };
    cpu.machine.iter().map(|machine| ("machine", text(machine))).collect()
}

pub(crate) fn probe_rows(probes: &[ProbeReport]) -> Vec<(&'static str, String)> {
    let text = |p: &ProbeReport| {
        format!(
            "{:>9} x {} {:>7} writes/s {:>10}/s p50 {:>8} p99 {:>8} max {:>8}",
            bytes(p.write_bytes as f64),
            p.in_flight,
            count(p.durable_writes_per_s),
            bytes(p.bytes_per_s),
            micros(p.latency_us.p50),
            micros(p.latency_us.p99),
            micros(p.latency_us.max)
        )
    };
    let label = |n: usize| if n == 0 { "raw disk" } else { "" };
    probes.iter().enumerate().map(|(n, probe)| (label(n), text(probe))).collect()
}

pub(crate) fn check_row(check: &CheckReport) -> (&'static str, String) {
    let verdict = if check.ok { "ok" } else { "FAILED" };
    ("check", format!("{verdict}: {}", check.message))
}

pub(crate) fn environment_rows(environment: &Environment) -> Vec<(&'static str, String)> {
    let e = environment;
    let virtual_machine = if e.virtual_machine { ", virtual" } else { "" };
    let governor = e.governor.as_ref().map(|g| format!(", governor {g}")).unwrap_or_default();
    let memlock = e.memlock_bytes.map_or("no limit".to_owned(), |b| bytes(b as f64));
    let model = e.disk_model.as_ref().map(|m| format!(" {m}")).unwrap_or_default();
    let rotational = if e.disk_rotational == Some(true) { ", rotational" } else { "" };
    let cache = e.disk_write_cache.as_ref().map(|c| format!(", cache {c}")).unwrap_or_default();
    let yes = |yes: bool| if yes { "yes" } else { "NO" };
    let mut rows = vec![
        ("kernel", e.kernel.clone()),
        ("cpu", format!("{} x {}{virtual_machine}{governor}", e.cores, e.cpu_model)),
        ("load before", format!("{:.2}", e.load_average_before)),
        ("memory", format!("{}, locked memory: {memlock}", bytes(e.memory_bytes as f64))),
    ];
    if e.has_disk() {
        rows.extend([
            ("disk", format!("{}{model}{rotational}{cache}", e.disk)),
            ("file system", format!("{} ({}), {}", e.file_system, e.mount_options, e.directory)),
            ("log on disk", e.log_disk.clone()),
            ("O_DIRECT", yes(e.o_direct).to_owned()),
            ("durable", yes(e.durable).to_owned()),
        ]);
    }
    rows.extend([("build", e.describe_build()), ("command", e.command_line.join(" "))]);
    rows
}

/// Checks an output path up front, so that a long run does not lose its result.
pub(crate) fn check_path(option: &str, path: Option<&Path>) -> Result<()> {
    let Some(path) = path else { return Ok(()) };
    if path.is_dir() || path.file_name().is_none() {
        bail!("{option} {}: is a directory; name a file", path.display());
    }
    if !parent(path).is_dir() {
        bail!("{option} {}: there is no directory {}", path.display(), parent(path).display());
    }
    if !path.exists() {
        tempfile::tempfile_in(parent(path))
            .with_context(|| format!("{option} {}: cannot write there", path.display()))?;
    }
    Ok(())
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

pub(crate) fn write_json(report: &impl Serialize, path: &Path) -> Result<()> {
    let text = serde_json::to_string_pretty(report).context("cannot encode the report as JSON")? + "\n";
    write_file(path, text.as_bytes())
}

/// An existing file is replaced atomically and keeps its owner and permissions.
pub(crate) fn write_file(path: &Path, bytes: &[u8]) -> Result<()> {
    // A pipe or a device is written to; it must not be replaced by a file.
    let is_stream = path.exists() && !path.is_file();
    match if is_stream { std::fs::write(path, bytes) } else { replace(path, bytes) } {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        written => written.with_context(|| format!("cannot write {}", path.display())),
    }
}

fn replace(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let (old, path) = (path.metadata().ok(), path.canonicalize().unwrap_or_else(|_| path.to_owned()));
    let permissions = old.as_ref().map_or(PermissionsExt::from_mode(0o666), std::fs::Metadata::permissions);
    let mut new = tempfile::Builder::new().permissions(permissions).tempfile_in(parent(&path))?;
    if let Some(old) = old {
        // Best effort: only root can change the owner.
        let _ = fchown(&new, Some(old.uid()), Some(old.gid()));
        new.as_file().set_permissions(old.permissions())?;
    }
    new.write_all(bytes)?;
    new.as_file().sync_all()?;
    new.persist(path)?;
    Ok(())
}

/// Warns if other load on the machine distorted the figures.
pub(crate) fn machine_warnings(cpu: &CpuUse) -> Vec<String> {
    /// Warning thresholds, as percentages of all CPUs.
    const OTHERS_PERCENT_MAX: f64 = 15.0;
    const STOLEN_PERCENT_MAX: f64 = 2.0;
    let mut warnings = Vec::new();
    let Some(machine) = &cpu.machine else { return warnings };
    if machine.others_percent > OTHERS_PERCENT_MAX {
        warnings.push(others_warning(machine.others_percent));
    }
    if machine.stolen_percent > STOLEN_PERCENT_MAX {
        warnings.push(format!(
            "the hypervisor stole {:.0} % of the CPU time: repeat the run later",
            machine.stolen_percent
        ));
    }
    warnings
}

pub(crate) fn others_warning(percent: f64) -> String {
    format!(
        "other processes and kernel threads used {percent:.0} % of the CPU time: an idle machine would give better figures"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_come_from_counts() {
        let log = LogReport::from_counts(1_000, 16_384_000, 50_000, 2.0);
        assert_eq!(log.durable_writes_per_s, 500.0);
        assert_eq!(log.mean_batch_bytes, 16_384.0);
        assert_eq!(log.bytes_per_s, 8_192_000.0);
        assert_eq!(log.mean_batch_records, 50.0);
        let nothing = LogReport::from_counts(0, 0, 0, 0.0);
        assert_eq!(nothing, LogReport::default(), "no division by zero");
    }

    #[test]
    fn unwritable_report_path_fails_before_run() {
        let directory = tempfile::tempdir().unwrap();
        assert!(check_path("--json", None).is_ok());
        assert!(check_path("--json", Some(Path::new("result.json"))).is_ok());
        assert!(check_path("--json", Some(&directory.path().join("result.json"))).is_ok());
        assert!(check_path("--json", Some(directory.path())).is_err());
        let error =
            check_path("--json", Some(&directory.path().join("no/result.json"))).unwrap_err().to_string();
        assert!(error.contains("there is no directory"), "{error}");
    }

    #[test]
    fn busy_machine_triggers_warning() {
        let use_of = |others_percent, stolen_percent| CpuUse {
            user_seconds: 1.0,
            system_seconds: 1.0,
            machine: Some(MachineUse {
                ours_percent: 50.0,
                others_percent,
                idle_percent: 0.0,
                stolen_percent,
            }),
        };
        assert!(machine_warnings(&use_of(5.0, 0.0)).is_empty());
        assert!(machine_warnings(&use_of(40.0, 0.0))[0].contains("40 %"));
        assert!(machine_warnings(&use_of(5.0, 30.0))[0].contains("hypervisor"));
    }
}
