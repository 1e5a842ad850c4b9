//! Result files: reading them, and the `report` command.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::Value;

use super::{Point, Results, Run, export, html, merge};
use crate::latency::Distribution;
use crate::load::recorder::RunTotals;
use crate::report::{FORMAT, check_path, write_file, write_json};
use crate::terminal;

pub(crate) fn load(path: &Path) -> Result<Results> {
    let name = path.display();
    let bytes = std::fs::read(path).with_context(|| format!("cannot read {name}"))?;
    let mut results: Results = serde_json::from_str(&String::from_utf8_lossy(&bytes))
        .with_context(|| format!("{name} is not a result of logdrive-bench (write one with --json)"))?;
    ensure!(results.format == FORMAT, "{name} has format {}: use the program that wrote it", results.format);
    results.points.retain(|point| !point.runs.is_empty());
    if results.points.is_empty() {
        let run = summary_run(&results).with_context(|| {
            format!(
                "{name} (from `{}`) has no runs: use a result of run, compare, tune or failover",
                results.benchmark
            )
        })?;
        results.add(Point { runs: vec![run], ..Point::default() });
        results.title = results.environment.command_line.join(" ");
        results.conclude();
    }
    Ok(results)
}

/// Reconstructs the single run of a file from the first release, which has only top-level figures.
fn summary_run(results: &Results) -> Option<Run> {
    let number = |name: &str| results.fields.get(name).and_then(Value::as_f64);
    let (per_s, seconds) = (number("committed_per_s")?, number("measured_seconds").or(number("seconds"))?);
    let us = serde_json::from_value(results.fields.get("latency_us")?.clone()).ok()?;
    Some(Run {
        started_unix_ms: results.environment.started_unix_seconds.saturating_mul(1000),
        completed: (per_s * seconds).round() as u64,
        per_s,
        latency: Distribution { us, histogram: String::new() },
        totals: RunTotals { seconds, ..RunTotals::default() },
        ..Run::default()
    })
}

#[derive(Args, Clone, Debug)]
pub(crate) struct ReportArgs {
    /// Results that `run`, `compare`, `tune` or `failover` wrote with --json. Several are shown side by side.
    #[arg(required = true, value_name = "RESULT")]
    pub(crate) results: Vec<PathBuf>,
    /// The results come from generators that loaded one system at the same time: add them up.
    #[arg(long)]
    pub(crate) merge: bool,
    /// The HTML file (default, if no other output is named: the first result's name with .html).
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
    /// Write a line per run as CSV.
    #[arg(long, value_name = "FILE")]
    pub(crate) csv: Option<PathBuf>,
    /// Write the latencies as an HdrHistogram interval log.
    #[arg(long, value_name = "FILE")]
    pub(crate) hlog: Option<PathBuf>,
    /// Write the combined result as JSON.
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
}

/// `logdrive-bench report`.
pub(crate) fn report(arguments: &ReportArgs) -> Result<()> {
    let ReportArgs { results: paths, csv, hlog, json, .. } = arguments;
    let is_default = csv.is_none() && hlog.is_none() && json.is_none();
    let page = arguments.html.clone().or_else(|| is_default.then(|| paths[0].with_extension("html")));
    let files = paths.iter().map(|path| Ok((path.with_extension("").display().to_string(), load(path)?)));
    let mut files = files.collect::<Result<Vec<_>>>()?;
    for (option, path) in [("--html", &page), ("--csv", csv), ("--hlog", hlog), ("--json", json)] {
        check_path(option, path.as_deref())?;
        let real = path.as_ref().and_then(|path| path.canonicalize().ok());
        let is_input = real.is_some() && paths.iter().any(|input| input.canonicalize().ok() == real);
        ensure!(!is_input, "{option} would overwrite a result: name another file");
    }
    let results = match files.len() {
        1 => files.remove(0).1,
        _ if arguments.merge => merge::add_up(files)?,
        _ => merge::side_by_side(files),
    };
    page.iter().try_for_each(|path| write_file(path, html::page(&results).as_bytes()))?;
    csv.iter().try_for_each(|path| write_file(path, export::csv(&results).as_bytes()))?;
    json.iter().try_for_each(|path| write_json(&results, path))?;
    hlog.iter().try_for_each(|path| write_file(path, &export::hlog(&results)?))?;
    terminal::note(&results.verdict);
    for path in [&page, csv, hlog, json].into_iter().flatten() {
        terminal::note(&format!("wrote {}", path.display()));
    }
    Ok(())
}
