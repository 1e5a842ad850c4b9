//! The HTML report: one file without scripts or external resources.

use super::chart::rates;
use super::{Figure, Results, chart, scaling, text};
use crate::format::{elements, escape, fill_template};
use crate::report::environment_rows;

const TEMPLATE: &str = include_str!("report.html");
/// Timelines beyond this number start collapsed.
const OPEN_TIMELINES: usize = 4;

pub(super) fn page(results: &Results) -> String {
    let decisive = results.fields.get("figure").and_then(|figure| figure.as_str()?.parse().ok());
    let latency = decisive.filter(|figure| *figure != Figure::Throughput).unwrap_or(Figure::P99);
    let slot = |name: &str| match name {
        "command" => escape(&results.benchmark),
        "title" => escape(&results.title),
        "verdict" => escape(&results.verdict),
        "warnings" => elements("li", &results.warnings),
        "tables" => text::tables(results).iter().map(|rows| table(rows)).collect(),
        "scaling" => scaling::find(&results.points).iter().map(rates::scaling).collect(),
        "trade" => {
            let limit = |name| results.fields.get("limits")?[name].as_f64();
            rates::trade(&results.points, ["restart_seconds", "disk_bytes"].map(limit))
        }
        "load" => chart::latency_against_load(&results.points),
        "timelines" => timelines(results),
        "runs" => chart::runs(&results.points, Figure::Throughput) + &chart::runs(&results.points, latency),
        "facts" => definitions(&text::facts(results)),
        "machine" => definitions(&environment_rows(&results.environment)),
        "notes" => elements("li", &results.notes),
        _ => unreachable!("the template has an unknown slot: {name}"),
    };
    fill_template(TEMPLATE, slot)
}

fn table(rows: &[Vec<String>]) -> String {
    let Some((head, rows)) = rows.split_first() else { return String::new() };
    let body: String = rows.iter().map(|row| format!("<tr>{}</tr>", elements("td", row))).collect();
    format!(r#"<div class="scroll"><table><tr>{}</tr>{body}</table></div>"#, elements("th", head))
}

fn definitions(rows: &[(&str, String)]) -> String {
    rows.iter().map(|(label, text)| format!("<dt>{}</dt><dd>{}</dd>", escape(label), escape(text))).collect()
}

fn timelines(results: &Results) -> String {
    let mut html = String::new();
    for (index, point) in results.points.iter().enumerate() {
        let Some(run) = point.runs.get(point.typical()).filter(|run| !run.timeline.is_empty()) else {
            continue;
        };
        let (open, name) = (if index < OPEN_TIMELINES { " open" } else { "" }, escape(point.name()));
        let charts = rates::throughput_over_time(run) + &chart::timeline(run);
        html += &format!("<details{open}><summary>{name}</summary>{charts}</details>");
    }
    if html.is_empty() { "<p>This result has no per-second figures.</p>".to_owned() } else { html }
}
