//! The report of `versus`, as text and as HTML.

use anyhow::Result;

use super::chart;
use super::options::VersusArgs;
use super::results::{Real, Results, Row};
use crate::format::{bytes, count, elements, escape, fill_template, micros, plural};
use crate::report::{environment_rows, footer, write_file, write_json};
use crate::{signals, stats, terminal};

const TEMPLATE: &str = include_str!("report.html");
const NOTES: [&str; 6] = [
    "a write counts once it is durable on two of three nodes and applied; Redis and Valkey are one server that syncs each write, \
     and the I/O limit has neither Raft nor a state machine",
    "with real state, a library keeps a key-value map, and its clients are tokio tasks that write to any group; otherwise it keeps \
     a checksum, and its clients run on the leaders' threads",
    "all nodes and clients share this machine's CPUs and one disk; each client waits for its answer (a closed loop)",
    "figures are medians of the rounds, and spread is the range of their rates over the median; a difference within the spread may be noise",
    "ratio is logdrive's rate over the row's: the library's for libraries, and the server's for servers",
    "logdrive runs with its default settings on a new log; docs/measure/rivals.md describes the rivals and their tuning",
];

type Table = Vec<Vec<String>>;

/// Prints the report and writes the requested files. A failure of one does not keep the others from being written.
pub(super) fn deliver(results: &Results, arguments: &VersusArgs) -> Result<()> {
    let mut json = serde_json::to_value(results)?;
    (json["losses"], json["interrupted"]) = (losses(results).into(), signals::interrupted().into());
    let charted = results.cases().next().unwrap_or_default();
    let svg = chart::draw(charted, &title(results));
    let outcomes = [
        arguments.output.data.json.as_ref().map(|path| write_json(&json, path)),
        arguments.output.html.as_ref().map(|path| write_file(path, html(results, &svg).as_bytes())),
        arguments.svg.as_ref().map(|path| write_file(path, svg.as_bytes())),
        Some(terminal::print(&text(results))),
    ];
    outcomes.into_iter().flatten().collect()
}

fn title(results: &Results) -> String {
    let (conditions, machine) = (results.conditions, &results.environment);
    let real = results.all().next().and_then(|row| row.real);
    format!(
        "{}, values of {}; {} s after {} s of warm-up; everything on {} x {}",
        real.map_or(plural(conditions.groups, "group"), Real::describe),
        bytes(conditions.value_bytes.into()),
        conditions.seconds,
        conditions.warmup_seconds,
        machine.cores,
        machine.cpu_model
    )
}

fn verdict(results: &Results) -> String {
    let compared = results.all().filter(|row| results.ours(row).is_some()).count();
    format!(
        "logdrive loses {} of {} on throughput or p99",
        losses(results).len(),
        plural(compared as u64, "comparison")
    )
}

/// A sentence for each row that beats logdrive in throughput or p99.
fn losses(results: &Results) -> Vec<String> {
    let loss = |row: &Row| {
        let (ours, theirs) = (results.ours(row)?, row.median());
        let rate = (theirs.committed_per_s > ours.committed_per_s).then(|| {
            format!("{}/s against {}/s", count(theirs.committed_per_s), count(ours.committed_per_s))
        });
        let latency = (theirs.p99_us < ours.p99_us)
            .then(|| format!("p99 {} against {}", micros(theirs.p99_us), micros(ours.p99_us)));
        let figures: Vec<String> = [rate, latency].into_iter().flatten().collect();
        let (winner, loser, load) =
            (row.system.name(), row.system.counterpart().name(), row.load().describe());
        (!figures.is_empty()).then(|| format!("{winner} beats {loser} with {load}: {}", figures.join("; ")))
    };
    results.all().filter_map(loss).collect()
}

fn heading(rows: &[Row]) -> Option<String> {
    rows.first()?.real.map(|real| format!("real state and clients, {}", real.describe()))
}

/// Of the rows of one case.
fn figures(results: &Results, rows: &[Row]) -> Table {
    let cells = |row: &Row| {
        let median = row.median();
        let rates: Vec<f64> = row.rounds.iter().map(|round| round.committed_per_s).collect();
        let ratio = results
            .ours(row)
            .map(|ours| ours.committed_per_s / median.committed_per_s)
            .filter(|ratio| ratio.is_finite());
        vec![
            row.system.name().to_owned(),
            count(row.clients.into()),
            count(median.committed_per_s),
            if rates.len() > 1 { format!("{:.0} %", 100.0 * stats::spread(&rates)) } else { "-".to_owned() },
            micros(median.p50_us),
            micros(median.p99_us),
            ratio.map(|ratio| format!("{ratio:.2} x")).unwrap_or_default(),
        ]
    };
    let head = ["system", "clients", "writes/s", "spread", "p50", "p99", "ratio"];
    std::iter::once(head.map(String::from).to_vec()).chain(rows.iter().map(cells)).collect()
}

/// Empty if nothing was tuned.
fn tuning(results: &Results) -> Table {
    let mut rows: Vec<&Row> = results.all().filter(|row| !row.tuning.is_empty()).collect();
    rows.sort_by_key(|row| row.system);
    let cells = |row: &Row| {
        let rates: Vec<f64> = row.tuning.iter().map(|attempt| attempt.committed_per_s).collect();
        let real = row.real.map(|real| format!(" ({})", real.describe())).unwrap_or_default();
        let name = format!("{} {}", row.system.name(), row.settings).trim_end().to_owned() + &real;
        vec![name, count(row.clients.into()), count(rates[0]), count(stats::range(&rates).1)]
    };
    let head = ["settings that tuning chose", "clients", "untuned/s", "tuned/s"].map(String::from).to_vec();
    (!rows.is_empty()).then_some(head).into_iter().chain(rows.into_iter().map(cells)).collect()
}

fn text(results: &Results) -> String {
    let losses: String = losses(results).iter().map(|loss| terminal::wrap("  - ", loss)).collect();
    let case = |rows| {
        let heading = heading(rows).map(|heading| terminal::wrap("", &heading));
        heading.unwrap_or_default() + &terminal::table(&figures(results, rows))
    };
    let parts = [
        terminal::wrap("", &format!("logdrive-bench versus: {}", title(results))),
        results.cases().map(case).collect::<Vec<_>>().join("\n"),
        terminal::wrap("", &verdict(results)) + &losses,
        terminal::table(&tuning(results)),
        footer(&results.environment, &NOTES.map(String::from), &results.warnings),
    ];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("\n")
}

fn html(results: &Results, chart: &str) -> String {
    let rows = |table: Table| -> String {
        let row = |(index, cells): (usize, &Vec<String>)| {
            format!("<tr>{}</tr>", elements(if index == 0 { "th" } else { "td" }, cells))
        };
        table.iter().enumerate().map(row).collect()
    };
    let case = |case: &[Row]| {
        let heading = elements("h3", heading(case).as_slice());
        format!("{heading}<div class=\"scroll\"><table>{}</table></div>", rows(figures(results, case)))
    };
    let machine =
        environment_rows(&results.environment).into_iter().map(|(label, text)| format!("{label}: {text}"));
    fill_template(TEMPLATE, |name| match name {
        "verdict" => escape(&verdict(results)),
        "warnings" => elements("li", &results.warnings),
        "chart" => chart.to_owned(),
        "figures" => results.cases().map(case).collect(),
        "losses" => elements("li", &losses(results)),
        "tuning" => rows(tuning(results)),
        "machine" => elements("li", &machine.clone().collect::<Vec<_>>()),
        "notes" => elements("li", &NOTES.map(String::from)),
        _ => unreachable!("the template has an unknown slot: {name}"),
    })
}
