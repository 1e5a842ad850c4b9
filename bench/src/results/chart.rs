//! The charts of the HTML report, as inline SVG. Colours and fonts are in the page's style sheet.

pub(super) mod rates;

use super::{Figure, Point, Run};
use crate::format::{count, escape, micros};
use crate::stats;

const WIDTH: f64 = 880.0;
const LEFT: f64 = 76.0;
const RIGHT: f64 = WIDTH - 40.0;
const TOP: f64 = 28.0;
/// Room below the plot for ticks and the axis's name.
const BELOW: f64 = 46.0;
const ROW: f64 = 44.0;
const COLOURS: usize = 6;

/// Maps values to pixels. The ticks ascend and enclose all values.
struct Axis {
    ticks: Vec<f64>,
    scale: fn(f64) -> f64,
    pixels: (f64, f64),
}

/// 1, 2, 5, 10 and so on.
fn round_numbers() -> impl Iterator<Item = f64> {
    (0..15).flat_map(|power| [1.0, 2.0, 5.0].map(|digit| digit * 10_f64.powi(power)))
}

impl Axis {
    /// Horizontal, from zero.
    fn linear(highest: f64) -> Axis {
        let step = round_numbers().find(|step| step * 7.0 >= highest).unwrap_or(1.0);
        let steps = ((highest / step).ceil() as u32).clamp(1, 7);
        Axis {
            ticks: (0..=steps).map(|n| f64::from(n) * step).collect(),
            scale: |value| value,
            pixels: (LEFT, RIGHT),
        }
    }

    /// Vertical and logarithmic.
    fn latency(values: &[f64], bottom: f64) -> Axis {
        let (low, high) = stats::range(values);
        let marks: Vec<f64> = round_numbers().step_by(if high > low * 200.0 { 3 } else { 1 }).collect();
        let first = marks.partition_point(|mark| *mark <= low).clamp(1, marks.len() - 1) - 1;
        let last = marks.partition_point(|mark| *mark < high).clamp(first + 1, marks.len() - 1);
        Axis {
            ticks: marks[first..=last].to_vec(),
            scale: |value| value.max(1.0).ln(),
            pixels: (bottom, TOP),
        }
    }

    fn at(&self, value: f64) -> f64 {
        let [low, value, high] = [self.ticks[0], value, self.ticks[self.ticks.len() - 1]].map(self.scale);
        let pixel = self.pixels.0 + (value - low) / (high - low) * (self.pixels.1 - self.pixels.0);
        (pixel * 10.0).round() / 10.0
    }
}

struct Plot {
    x: Axis,
    bottom: f64,
    svg: String,
}

impl Plot {
    fn new(title: &str, bottom: f64, x: Axis, unit: &str, show: fn(f64) -> String) -> Plot {
        let svg = format!(
            r#"<svg viewBox="0 0 {WIDTH} {}" role="img" aria-label="{}">"#,
            bottom + BELOW,
            escape(title)
        );
        let mut plot = Plot { x, bottom, svg };
        for tick in plot.x.ticks.clone() {
            let x = plot.x.at(tick);
            plot.line("grid", &[(x, TOP), (x, bottom)]);
            plot.text("middle", (x, bottom + 18.0), &show(tick));
        }
        plot.text("middle", ((LEFT + RIGHT) / 2.0, bottom + 38.0), unit);
        plot
    }

    fn latency_axis(&mut self, values: &[f64]) -> Axis {
        let axis = Axis::latency(values, self.bottom);
        for &tick in &axis.ticks {
            let y = axis.at(tick);
            self.line("grid", &[(LEFT, y), (RIGHT, y)]);
            self.text("end", (LEFT - 8.0, y + 4.0), &round_micros(tick));
        }
        axis
    }

    fn text(&mut self, class: &str, (x, y): (f64, f64), text: &str) {
        self.svg += &format!(r#"<text class="{class}" x="{x}" y="{y}">{}</text>"#, escape(text));
    }

    fn line(&mut self, class: &str, points: &[(f64, f64)]) {
        let points: String = points.iter().map(|(x, y)| format!("{x},{y} ")).collect();
        self.svg += &format!(r#"<polyline class="{class}" points="{points}"/>"#);
    }

    fn dot(&mut self, class: &str, (x, y): (f64, f64), radius: u8, tip: &str) {
        let tip = escape(tip);
        self.svg += &format!(
            r#"<circle class="{class}" cx="{x}" cy="{y}" r="{radius}"><title>{tip}</title></circle>"#
        );
    }

    /// A band between two values of the horizontal axis.
    fn band(&mut self, class: &str, (from, to): (f64, f64), (y, height): (f64, f64), tip: &str) {
        let (x, width, tip) = (self.x.at(from), (self.x.at(to) - self.x.at(from)).max(2.0), escape(tip));
        self.svg += &format!(
            r#"<rect class="{class}" x="{x}" y="{y}" width="{width:.1}" height="{height}"><title>{tip}</title></rect>"#
        );
    }

    fn finish(self) -> String {
        format!(r#"<div class="scroll">{}</svg></div>"#, self.svg)
    }
}

fn round_micros(value: f64) -> String {
    micros(value).replace(".00", "")
}

/// The p99 and p50 of every point over its throughput, a line for each series.
pub(super) fn latency_against_load(points: &[Point]) -> String {
    let medians = |figure| points.iter().map(|point| point.median(figure)).collect::<Vec<_>>();
    let x = Axis::linear(stats::range(&medians(Figure::Throughput)).1);
    let mut plot = Plot::new("Latency against load", 290.0, x, "requests completed per second", count);
    let y = plot.latency_axis(&[medians(Figure::P50), medians(Figure::P99)].concat());
    let (mut drawn, mut legend) = (Vec::new(), String::new());
    for series in points.iter().map(|point| &point.series) {
        if drawn.contains(&series) {
            continue;
        }
        let colour = format!("c{}", drawn.len() % COLOURS);
        drawn.push(series);
        legend += &format!(
            r#"<li><i class="{colour}"></i>{}</li>"#,
            escape(if series.is_empty() { "run" } else { series })
        );
        let mut members: Vec<&Point> = points.iter().filter(|point| point.series == *series).collect();
        members.sort_by_key(|point| {
            point.workload.map(|load| (load.rate.map(|rate| rate as u64), load.clients))
        });
        for (figure, radius) in [(Figure::P50, 3), (Figure::P99, 5)] {
            let mut curve = Vec::new();
            for point in &members {
                let (rate, latency) = (point.median(Figure::Throughput), point.median(figure));
                let (place, void) =
                    ((plot.x.at(rate), y.at(latency)), if point.is_void() { " void" } else { "" });
                let tip = format!("{}: {}/s, {figure} {}{void}", point.name(), count(rate), micros(latency));
                plot.dot(&format!("{colour} {figure}{void}"), place, radius, &tip);
                curve.extend((!point.is_void()).then_some(place));
            }
            plot.line(&format!("{colour} {figure}"), &curve);
        }
    }
    if drawn.len() == 1 {
        return plot.finish();
    }
    format!(r#"{}<ul class="legend">{legend}</ul>"#, plot.finish())
}

/// The p99 of each period, with snapshots and elections marked above it.
pub(super) fn timeline(run: &Run) -> String {
    let length = f64::from(run.period_seconds);
    let mut plot =
        Plot::new("p99 over time", 200.0, Axis::linear(length * run.timeline.len() as f64), "seconds", count);
    let p99s: Vec<f64> =
        run.timeline.iter().map(|period| period.latency.us.p99).filter(|p99| *p99 > 0.0).collect();
    let (y, mut curve) = (plot.latency_axis(&p99s), Vec::new());
    for (index, period) in run.timeline.iter().enumerate() {
        let span = (index as f64 * length, (index + 1) as f64 * length);
        if period.snapshots > 0 {
            plot.band(
                "snapshot",
                span,
                (16.0, 8.0),
                &format!("{} snapshots", count(period.snapshots as f64)),
            );
        }
        if period.elections > 0 {
            plot.band("election", span, (4.0, 8.0), "leaders changed");
        }
        let p99 = period.latency.us.p99;
        if p99 > 0.0 {
            let place = (plot.x.at((span.0 + span.1) / 2.0), y.at(p99));
            let tip = format!(
                "second {}: p99 {}, {} requests",
                span.1,
                micros(p99),
                count(period.completed as f64)
            );
            plot.dot("c0", place, if p99s.len() > 120 { 1 } else { 3 }, &tip);
            curve.push(place);
        } else {
            plot.band("noise", span, (TOP, plot.bottom - TOP), "no request completed");
            plot.line("c0", &std::mem::take(&mut curve));
        }
    }
    plot.line("c0", &curve);
    plot.finish()
}

/// A row for each point: its runs as dots over the band that they span.
pub(super) fn runs(points: &[Point], figure: Figure) -> String {
    let all: Vec<f64> = points.iter().flat_map(|point| &point.runs).map(|run| figure.of(run)).collect();
    let (x, bottom) = (Axis::linear(stats::range(&all).1), TOP + ROW * points.len() as f64);
    let mut plot = match figure {
        Figure::Throughput => Plot::new("Throughput of every run", bottom, x, "requests per second", count),
        Figure::Latency(_) => {
            Plot::new("Latency of every run", bottom, x, &format!("{figure} latency"), round_micros)
        }
    };
    for (row, point) in points.iter().enumerate() {
        let (y, values, median) = (TOP + ROW * row as f64 + 29.0, point.values(figure), point.median(figure));
        plot.text("label", (LEFT + 4.0, y - 15.0), &format!("{}: {}", point.name(), figure.show(median)));
        let spread = format!("spread {:.0} %", 100.0 * stats::spread(&values));
        plot.band("noise", stats::range(&values), (y - 9.0, 18.0), &spread);
        plot.line("median", &[(plot.x.at(median), y - 11.0), (plot.x.at(median), y + 11.0)]);
        for (index, run) in point.runs.iter().enumerate() {
            let place = (plot.x.at(figure.of(run)), y + [0.0, -4.0, 4.0][index % 3]);
            let class = if run.void { "run c0 void" } else { "run c0" };
            plot.dot(class, place, 4, &format!("run {}: {}", index + 1, run.line()));
        }
    }
    plot.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axes_enclose_their_values_with_round_ticks() {
        let x = Axis::linear(61_000.0);
        assert_eq!((x.ticks.len(), x.at(0.0), x.at(70_000.0)), (8, LEFT, RIGHT));
        let y = Axis::latency(&[130.0, 9_000.0], TOP + 200.0);
        assert_eq!([100.0, 1_000.0, 10_000.0].map(|value| y.at(value) - TOP), [200.0, 100.0, 0.0]);
        for odd in [0.0, -1.0, f64::NAN, 1e300] {
            assert!(Axis::linear(odd).at(1.0).is_finite() && Axis::latency(&[odd], 99.0).at(1.0).is_finite());
        }
    }
}
