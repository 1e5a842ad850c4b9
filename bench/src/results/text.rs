//! Results in words: the verdict, the table of points and the page for the terminal.

use super::stages::Stages;
use super::written::Written;
use super::{Figure, Point, Results, Run, SearchSummary, nodes, scaling};
use crate::format::{bytes, count, micros, plural};
use crate::latency::{Distribution, Percentile};
use crate::report::{self, latency_row};
use crate::stats;
use crate::terminal::{self, sparkline, wrap};

const SPARKLINE_COLUMNS: usize = 56;
/// Warn if the rates of single seconds differ by more than this share of the mean.
const SWING_SHARE_MAX: f64 = 0.2;

impl Results {
    /// Sets the verdict of a `run` and adds its notes and warnings.
    pub(crate) fn conclude(&mut self) {
        self.verdict = match &self.main_points()[..] {
            _ if !self.searches.is_empty() => {
                self.searches.iter().map(|it| search_verdict(it, &self.points)).collect::<Vec<_>>().join(" ")
            }
            [point] => point_verdict(point),
            points => sweep_verdict(points),
        };
        self.show_failures();
        self.verdict += &stage_verdict(&self.main_points()).unwrap_or_default();
        let repeated = self.points.iter().map(|point| point.runs.len());
        if repeated.chain(self.searches.iter().map(|search| search.rates.len())).all(|runs| runs < 2) {
            self.verdict += " A single run proves little: --repeat 5 shows the spread.";
        }
        if let Some(message) = self.failed_check().map(str::to_owned) {
            self.fail_check(&message);
        }
        self.explain_runs();
    }

    /// Adds the notes and warnings that follow from the runs themselves.
    pub(crate) fn explain_runs(&mut self) {
        let runs = || self.points.iter().flat_map(|point| &point.runs);
        let (all, void) = (runs().count(), runs().filter(|run| run.void).count());
        let open = runs().filter(|run| run.offered_per_s.is_some()).count();
        let unanswered: f64 = runs().map(|run| run.totals.unanswered as f64).sum();
        let is_silent = |run: &Run| {
            run.timeline.iter().take(run.totals.seconds as usize).any(|period| period.completed == 0)
        };
        if runs().any(|run| run.offered_per_s.is_none() && is_silent(run)) {
            self.warn("the system stalled: no request completed for at least one whole second".to_owned());
        }
        self.warn_of_disturbances();
        self.show_failures();
        if open < all {
            self.note(
                "closed loop: each client waits for its answer, so a stall affects one request per client, \
                 not all that would have arrived during it (coordinated omission); --rate avoids this",
            );
        }
        if open > 0 {
            self.note(
                "open loop: latency counts from when a request was due and service time from when it was sent; lateness \
                 is the delay that the generator itself caused",
            );
        }
        if self.points.iter().any(|point| point.runs.len() > 1) {
            self.note("figures are medians; spread is the range of the throughput (open loop: of the p99) over its median");
        }
        if void > 0 {
            self.warn(format!(
                "void runs: {void} of {all}. The generator's p99 lateness exceeded a tenth of the p99 latency; give it a CPU or a \
                 machine of its own, or add --generators"
            ));
        }
        if unanswered > 0.0 {
            self.warn(format!(
                "{} requests were never answered; their latency is the time they had waited when the run \
                 ended",
                count(unanswered)
            ));
        }
    }

    /// Adds the requests that did not succeed to the verdict, once.
    fn show_failures(&mut self) {
        const FAILED: &str = "FAILED or got no answer";
        let mut runs = self.points.iter().flat_map(|point| &point.runs);
        let failed: f64 =
            runs.clone().map(|run| run.totals.failed as f64 + run.totals.unanswered as f64).sum();
        if failed > 0.0 && !self.verdict.contains(FAILED) {
            let first = runs.find_map(|run| Some(format!(" (first, {})", run.first_error.as_ref()?)));
            self.verdict +=
                &format!(" {} {FAILED}{}.", plural(failed as u64, "request"), first.unwrap_or_default());
        }
    }

    fn warn_of_disturbances(&mut self) {
        // A failover disturbs its runs on purpose.
        let points = self.points.iter().filter(|point| !point.extra && self.benchmark != "failover");
        let runs = points.flat_map(|point| point.runs.iter().map(move |run| (point, run)));
        let elections = runs.clone().fold(0.0, |sum, (_, run)| sum + run.elections() as f64);
        let held_back = runs.clone().find_map(|(point, run)| {
            let cause = nodes::held_back(&run.nodes, run.totals.refused.out_of_space)?;
            Some(if point.label.is_empty() { cause } else { format!("{}: {cause}", point.label) })
        });
        let crowded = runs.clone().find_map(|(_, run)| nodes::crowded(&run.nodes));
        let swings =
            runs.filter(|(_, run)| run.offered_per_s.is_none() || run.overloaded).map(|(point, run)| {
                let (low, high) = stats::range(&run.rates());
                ((high - low) / run.per_s.max(1.0), low, high, point.label.clone())
            });
        let widest = swings.filter(|swing| swing.0 > SWING_SHARE_MAX).max_by(|a, b| a.0.total_cmp(&b.0));
        if let Some((_, low, high, label)) = widest {
            let of = if label.is_empty() { label } else { format!(" of {label}") };
            self.warn(format!(
                "the rate{of} was not steady: it ranged from {} to {} per second",
                count(low),
                count(high)
            ));
        }
        held_back.into_iter().chain(crowded).for_each(|cause| self.warn(cause));
        if elections > 0.0 {
            self.warn(format!("{} took place during the measurement", plural(elections as u64, "election")));
        }
    }
}

/// Of several points, the one with the highest throughput shows what limits it.
fn stage_verdict(points: &[&Point]) -> Option<String> {
    let point = points.iter().max_by_key(|point| point.median(Figure::Throughput) as u64)?;
    let run = point.runs.get(point.typical()).filter(|_| !point.has_failures())?;
    // An operation may make several requests.
    let requests = run.nodes.iter().filter_map(|node| node.requests_per_s).sum::<f64>().max(run.per_s);
    let mean_us = run.service.as_ref().unwrap_or(&run.latency).us.mean * run.per_s / requests.max(1e-9);
    let mut verdict = stages_of(run).verdict(requests * run.totals.seconds, mean_us)?;
    if let Some((share, _)) = nodes::starved(&run.nodes) {
        verdict = format!(
            "Other programs took {:.0} % of the CPUs, which slows every stage: first repeat the run on an idle machine. {verdict}",
            100.0 * share
        );
    }
    Some(if points.len() > 1 { format!(" {}: {verdict}", point.name()) } else { format!(" {verdict}") })
}

fn stages_of(run: &Run) -> Stages {
    Stages::sum(run.nodes.iter().filter_map(|node| node.stages.as_ref()))
}

fn search_verdict(search: &SearchSummary, points: &[Point]) -> String {
    let prefix = if search.label.is_empty() { String::new() } else { format!("{}: ", search.label) };
    let (rate, (low, high)) = (search.rate, stats::range(&search.rates));
    let range = match search.rates.len() {
        1 => String::new(),
        searches => format!(" ({searches} searches found {} to {})", count(low), count(high)),
    };
    if rate > 0.0 {
        let bound = if search.is_lower_bound { "at least " } else { "" };
        let label = format!("{} rate={rate}", search.label);
        let is_void = points.iter().any(|point| point.label == label.trim_start() && point.is_void());
        let doubt = if is_void { ", but that measurement is void: the generator sent too late" } else { "" };
        format!(
            "{prefix}The highest rate that meets {} is {bound}{}/s{range}{doubt}.",
            search.limit,
            count(rate)
        )
    } else {
        let doubt = if search.is_lower_bound { ", but the generator was too late to be sure" } else { "" };
        format!("{prefix}No rate met {}{range}{doubt}.", search.limit)
    }
}

fn figures(point: &Point) -> String {
    format!(
        "{} requests/s at a p99 of {}",
        count(point.median(Figure::Throughput)),
        micros(point.median(Figure::P99))
    )
}

fn point_verdict(point: &Point) -> String {
    let (figure, mut text) = (point.figure(), figures(point));
    let values = point.values(figure);
    if values.len() > 1 {
        let (low, high) = stats::range(&values);
        text += &format!(
            " (medians of {} runs; {figure} {} to {})",
            values.len(),
            figure.show(low),
            figure.show(high)
        );
    }
    if point.is_void() {
        format!("Void: measured {text}, but the generator sent too late for that to be reliable.")
    } else if point.has_failures() {
        format!("Failing: {text}.")
    } else if point.is_overloaded() {
        format!("Overloaded: the system fell behind the load and reached {text}.")
    } else {
        text + "."
    }
}

fn sweep_verdict(points: &[&Point]) -> String {
    let most = points.iter().max_by_key(|point| point.median(Figure::Throughput) as u64);
    match most.and_then(|point| Some((point, flaw(point)?))) {
        Some((point, flaw)) => format!(
            "{} completed the most, {}/s, but was {flaw}. Of the other points: {}",
            point.name(),
            count(point.median(Figure::Throughput)),
            valid_verdict(points)
        ),
        None => valid_verdict(points),
    }
}

fn flaw(point: &Point) -> Option<&'static str> {
    [(point.has_failures(), "failing"), (point.is_overloaded(), "overloaded"), (point.is_void(), "void")]
        .into_iter()
        .find(|flaw| flaw.0)
        .map(|flaw| flaw.1)
}

fn valid_verdict(points: &[&Point]) -> String {
    let valid = || points.iter().filter(|point| !point.is_void() && !point.is_overloaded());
    let fastest = valid().max_by_key(|point| point.median(Figure::Throughput) as u64);
    let quickest = valid().min_by_key(|point| point.median(Figure::P99) as u64);
    let Some((fastest, quickest)) = fastest.zip(quickest) else {
        return "all are void or overloaded too.".to_owned();
    };
    let offered = |point: &Point| point.runs.first().and_then(|run| run.offered_per_s);
    if offered(quickest).is_some() && offered(quickest) == offered(fastest) && quickest.label != fastest.label
    {
        return format!("{} had the lowest latency: {}.", quickest.name(), figures(quickest));
    }
    let most = format!("{} had the highest throughput: {}", fastest.name(), figures(fastest));
    if quickest.label == fastest.label {
        return most + ".";
    }
    format!("{most}; {} had the lowest p99, {}.", quickest.name(), micros(quickest.median(Figure::P99)))
}

/// A row for each point under a row of column names. Columns without any value are left out.
fn points_table(points: &[Point]) -> Vec<Vec<String>> {
    let header = [
        "",
        "requests/s",
        "p50",
        "p99",
        "p99.9",
        "service p99",
        "late p99",
        "cpu/request",
        "memory",
        "restart",
        "disk",
        "elections",
        "runs",
        "spread",
        "",
    ];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    let is_sweep = points.iter().filter(|point| !point.extra).count() > 1;
    for point in points {
        let p99 = |of: fn(&Run) -> &Option<Distribution>| {
            let values: Vec<f64> =
                point.runs.iter().filter_map(|run| Some(of(run).as_ref()?.us.p99)).collect();
            if values.is_empty() { String::new() } else { micros(stats::median(values)) }
        };
        // A single point has these among its facts, and the row of an open loop is wide enough already.
        let cost = |of: fn(&Run) -> Option<f64>, show: fn(f64) -> String| {
            let values: Vec<f64> =
                point.runs.iter().filter(|run| run.offered_per_s.is_none()).filter_map(of).collect();
            if values.is_empty() || !is_sweep { String::new() } else { show(stats::median(values)) }
        };
        let values = point.values(point.figure());
        let (elections, recovery) =
            (point.runs.iter().map(Run::elections).fold(0, u64::saturating_add), point.recovery());
        rows.push(vec![
            point.name().to_owned(),
            count(point.median(Figure::Throughput)),
            micros(point.median(Figure::P50)),
            micros(point.median(Figure::P99)),
            micros(point.median(Figure::Latency(Percentile::P999))),
            p99(|run| &run.service),
            p99(|run| &run.lateness),
            cost(|run| run.cpu_us_per_request, |cpu| format!("{cpu:.1} us")),
            cost(|run| Some(run.resident_bytes? as f64), bytes),
            recovery.map_or(String::new(), |[restart, _]| micros(restart * 1e6)),
            recovery.map_or(String::new(), |[_, disk]| bytes(disk)),
            if elections > 0 { count(elections as f64) } else { String::new() },
            if point.runs.len() > 1 { values.len().to_string() } else { String::new() },
            if values.len() > 1 { format!("{:.0} %", 100.0 * stats::spread(&values)) } else { String::new() },
            flaw(point).unwrap_or_default().to_owned(),
        ]);
    }
    without_empty_columns(rows)
}

/// For a sweep: how steady each point was, and what it wrote for each byte of payload.
fn strain_table(points: &[&Point]) -> Vec<Vec<String>> {
    let header = ["", "slowest s/mean", "max/p50", "log turns", "written/byte: log"];
    let mut rows =
        vec![Vec::from_iter(header.iter().chain(&Written::NAMES[1..]).map(|name| (*name).to_owned()))];
    for point in points {
        let median = |of: &dyn Fn(&Run) -> Option<f64>, digits: usize| {
            let values: Vec<f64> = point.runs.iter().filter_map(of).collect();
            if values.is_empty() { String::new() } else { format!("{:.digits$}", stats::median(values)) }
        };
        let mut row = vec![
            point.name().to_owned(),
            median(&|run| run.slowest_second_to_mean, 2),
            median(&|run| run.slowest_request_to_median, 0),
            median(&|run| run.log_turns, 1),
        ];
        let part = |at: usize| median(&|run| Some(run.written_per_payload_byte?.parts()[at]), 2);
        row.extend((0..Written::NAMES.len()).map(part));
        rows.push(row);
    }
    Some(without_empty_columns(rows)).filter(|rows| rows[0].len() > 1).unwrap_or_default()
}

fn without_empty_columns(mut rows: Vec<Vec<String>>) -> Vec<Vec<String>> {
    for column in (1..rows[0].len()).rev() {
        if rows[1..].iter().all(|row| row[column].is_empty()) {
            rows.iter_mut().for_each(|row| _ = row.remove(column));
        }
    }
    rows
}

/// The details of a single point's typical run, then the results' own facts.
pub(super) fn facts(results: &Results) -> Vec<(&str, String)> {
    let mut rows = Vec::new();
    if let [point] = results.main_points()[..]
        && let Some(run) = point.runs.get(point.typical())
    {
        if point.runs.len() > 1 {
            rows.push(("median run", format!("number {} of {}", point.typical() + 1, point.runs.len())));
        }
        rows.push(("latency", latency_row(&run.latency.us)));
        for (label, times) in
            [("reads", &run.reads), ("service time", &run.service), ("lateness", &run.lateness)]
        {
            rows.extend(times.as_ref().map(|times| (label, latency_row(&times.us))));
        }
        rows.extend(database_facts(run));
        let p99s: Vec<f64> = run.timeline.iter().map(|period| period.latency.us.p99).collect();
        if p99s.len() > 1 {
            let (line, top) = (sparkline(&p99s, SPARKLINE_COLUMNS), stats::range(&p99s).1);
            rows.push(("p99 by second", format!("{line}  up to {}", micros(top))));
        }
        let rates = run.rates();
        if rates.len() > 1 {
            let (line, top) = (sparkline(&rates, SPARKLINE_COLUMNS), stats::range(&rates).1);
            rows.push(("rate", format!("{line}  up to {}/s", count(top))));
        }
        let slowest = [
            run.slowest_second_to_mean.map(|share| format!("second: {share:.2} of the mean rate")),
            run.slowest_request_to_median.map(|times| format!("request: {times:.0} times the median")),
        ];
        rows.extend(
            slowest
                .into_iter()
                .flatten()
                .reduce(|all, next| all + "; " + &next)
                .map(|text| ("slowest", text)),
        );
        rows.extend(run.written_per_payload_byte.map(|written| ("written", written.describe())));
        rows.extend(
            run.log_turns
                .map(|turns| ("log turns", format!("{turns:.1} (space freed over the largest size)"))),
        );
        rows.push(("elections", count(run.elections() as f64)));
        let refused = run.totals.refused;
        let space = nodes::held_back(&run.nodes, refused.out_of_space).map(|cause| format!("space; {cause}"));
        let limit = space.or_else(|| run.bottleneck());
        rows.extend(limit.map(|text| ("ran out first", text)));
        let [busy, moved, unknown, full] =
            [refused.busy, refused.not_leader, refused.unknown, refused.out_of_space]
                .map(|n| count(n as f64));
        let text = format!(
            "{busy} busy, {moved} not leader, {unknown} unknown outcome, {full} out of space (whole run)"
        );
        // A database's client retries by itself.
        rows.extend(run.operations.is_empty().then_some(("refused", text)));
    }
    rows.extend(results.facts.iter().map(|(label, text)| (label.as_str(), text.clone())));
    rows
}

fn database_facts(run: &Run) -> impl Iterator<Item = (&str, String)> {
    let cost = || {
        let [read, written] = [run.read_bytes_per_request?, run.written_bytes_per_request?].map(bytes);
        let [nodes, clients] =
            [run.cpu_us_per_request?, run.totals.generator_cpus * 1e6 / run.per_s].map(micros);
        Some(("per request", format!("{nodes} of CPU (clients: {clients}), {read} read, {written} written")))
    };
    let rejected = Some(run.totals.rejected).filter(|count| *count > 0);
    let shares = run.totals.shares.map(|it| {
        let starved = plural(it.starved, "client");
        ("per client", format!("{} to {} transfers; {starved} starved (whole run)", it.least, it.most))
    });
    cost()
        .into_iter()
        .chain(shares)
        .chain(rejected.map(|it| ("rejected", format!("{} by the machine (whole run)", count(it as f64)))))
}

/// The latencies of each operation of a workload file.
fn operations_table(run: &Run) -> Vec<Vec<String>> {
    let header = ["operation", "p50", "p99", "p99.9", "max"].map(str::to_owned).to_vec();
    let rows = run.operations.iter().map(|(name, Distribution { us, .. })| {
        [name.clone()].into_iter().chain([us.p50, us.p99, us.p999, us.max].map(micros)).collect()
    });
    (!run.operations.is_empty()).then_some(header).into_iter().chain(rows).collect()
}

/// For several points of a database: what a request cost, and the backlog of all nodes.
fn cost_table(points: &[&Point]) -> Vec<Vec<String>> {
    let header = ["", "read/request", "written/request", "backlog, start", "end"];
    let figures: [fn(&Run) -> Option<f64>; 4] = [
        |run| run.read_bytes_per_request,
        |run| run.written_bytes_per_request,
        |run| run.nodes.iter().filter_map(|node| Some(node.backlog_start_bytes? as f64)).reduce(|a, b| a + b),
        |run| run.nodes.iter().filter_map(|node| Some(node.backlog_end_bytes? as f64)).reduce(|a, b| a + b),
    ];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    for point in points {
        let values = figures.map(|of| Vec::from_iter(point.runs.iter().filter_map(of)));
        let cells = values.map(|it| if it.is_empty() { String::new() } else { bytes(stats::median(it)) });
        rows.push([point.name().to_owned()].into_iter().chain(cells).collect());
    }
    Some(without_empty_columns(rows)).filter(|rows| rows[0].len() > 1).unwrap_or_default()
}

/// The command's own table, the points, any scaling, and the nodes of a single point's typical run or the strain of a sweep.
pub(super) fn tables(results: &Results) -> Vec<Vec<Vec<String>>> {
    let mut tables = vec![results.table.clone(), points_table(&results.points)];
    tables.extend(scaling::find(&results.points).iter().map(scaling::Scaling::table));
    match &results.main_points()[..] {
        [point] => {
            tables.extend(
                point.runs.get(point.typical()).iter().flat_map(|run| {
                    [operations_table(run), stages_of(run).table(), nodes::table(&run.nodes)]
                }),
            )
        }
        points if results.benchmark == "run" => tables.extend([strain_table(points), cost_table(points)]),
        points if results.benchmark == "compare" => tables.push(cost_table(points)),
        _ => {}
    }
    tables.retain(|rows| !rows.is_empty());
    tables
}

pub(super) fn page(results: &Results) -> String {
    let blocks = [
        wrap("", &format!("logdrive-bench {}: {}", results.benchmark, results.title)),
        wrap("", &results.verdict),
        tables(results).iter().map(|rows| terminal::table(rows)).collect::<Vec<_>>().join("\n"),
        report::labelled(&facts(results)),
        report::footer(&results.environment, &results.notes, &results.warnings),
    ];
    blocks.into_iter().filter(|block| !block.trim().is_empty()).collect::<Vec<_>>().join("\n")
}
