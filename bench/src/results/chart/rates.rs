//! The charts that have a rate or a cost on their axes: throughput over time, scaling, and what snapshots trade.

use super::{Axis, COLOURS, LEFT, Plot, RIGHT, TOP};
use crate::format::{bytes, count, escape, micros};
use crate::results::scaling::Scaling;
use crate::results::{Figure, Point, Run};
use crate::stats;

/// A vertical axis of requests per second, from zero.
fn rate_axis(plot: &mut Plot, highest: f64) -> Axis {
    let axis = Axis { pixels: (plot.bottom, TOP), ..Axis::linear(highest) };
    for &tick in &axis.ticks {
        plot.line("grid", &[(LEFT, axis.at(tick)), (RIGHT, axis.at(tick))]);
        // The margin has room for six digits.
        let label = if tick < 1e6 { count(tick) } else { format!("{} M", tick / 1e6) };
        plot.text("end", (LEFT - 8.0, axis.at(tick) + 4.0), &format!("{label}/s"));
    }
    axis
}

/// The requests per second of each period.
pub(in crate::results) fn throughput_over_time(run: &Run) -> String {
    let (length, rates) = (f64::from(run.period_seconds), run.rates());
    let mut plot = Plot::new(
        "Throughput over time",
        170.0,
        Axis::linear(length * run.timeline.len() as f64),
        "seconds",
        count,
    );
    let (y, mut curve) = (rate_axis(&mut plot, stats::range(&rates).1), Vec::new());
    for (index, &rate) in rates.iter().enumerate() {
        let place = (plot.x.at((index as f64 + 0.5) * length), y.at(rate));
        let tip = format!("second {}: {}/s", (index + 1) as f64 * length, count(rate));
        plot.dot("c3", place, if rates.len() > 120 { 1 } else { 3 }, &tip);
        curve.push(place);
    }
    plot.line("c3", &curve);
    plot.finish()
}

/// The measured throughput, beside a dashed line for an efficiency of 100 %.
pub(in crate::results) fn scaling(scaling: &Scaling<'_>) -> String {
    let measured: Vec<(f64, f64)> =
        scaling.points.iter().map(|(size, point)| (*size, point.median(Figure::Throughput))).collect();
    let (least, most) = (measured[0].0, measured[measured.len() - 1].0);
    let unit = format!("{} {}", scaling.axis, scaling.rest);
    let mut plot = Plot::new("Throughput against size", 260.0, Axis::linear(most), &unit, count);
    let y = rate_axis(&mut plot, measured.iter().map(|point| point.1).fold(scaling.ideal(most), f64::max));
    let place = |(size, rate): (f64, f64)| (plot.x.at(size), y.at(rate));
    let ideal = [least, most].map(|size| place((size, scaling.ideal(size))));
    let curve: Vec<_> = measured.iter().copied().map(place).collect();
    plot.line("c5 p50", &ideal);
    plot.line("c0", &curve);
    for (place, (size, rate)) in curve.into_iter().zip(measured) {
        plot.dot("c0", place, 5, &format!("{size} {}: {}/s", scaling.axis, count(rate)));
    }
    plot.finish()
}

/// Throughput and p99 against restart time and against disk space. The limits are in seconds and bytes.
pub(in crate::results) fn trade(points: &[Point], limits: [Option<f64>; 2]) -> String {
    const MIB: f64 = (1 << 20) as f64;
    let points: Vec<(&Point, [f64; 2])> =
        points.iter().filter_map(|point| Some((point, point.recovery()?))).collect();
    let axes =
        [("restart time", 1e3, "restart in ms"), ("disk space", 1.0 / MIB, "disk space of a node in MiB")];
    let mut html = String::new();
    for (cost, (name, scale, unit)) in axes.into_iter().enumerate().filter(|_| !points.is_empty()) {
        let most = points.iter().map(|(_, costs)| costs[cost]).chain(limits[cost]).fold(0.0, f64::max);
        for figure in [Figure::Throughput, Figure::P99] {
            let mut plot = Plot::new(
                &format!("{figure} against {name}"),
                200.0,
                Axis::linear(most * scale),
                unit,
                count,
            );
            let values: Vec<f64> = points.iter().map(|(point, _)| point.median(figure)).collect();
            let y = match figure {
                Figure::Throughput => rate_axis(&mut plot, stats::range(&values).1),
                Figure::Latency(_) => plot.latency_axis(&values),
            };
            plot.text("label", (LEFT, TOP - 10.0), &format!("{figure} against {name}"));
            if let Some((limit, end)) = limits[cost].zip(plot.x.ticks.last().copied()) {
                plot.band("noise", (limit * scale, end), (TOP, plot.bottom - TOP), "over the limit");
            }
            for (number, ((point, costs), value)) in points.iter().zip(values).enumerate() {
                let place = (plot.x.at(costs[cost] * scale), y.at(value));
                let (restart, disk) = (micros(costs[0] * 1e6), bytes(costs[1]));
                let tip = format!(
                    "{}: {figure} {}, restart {restart}, disk {disk}",
                    point.name(),
                    figure.show(value)
                );
                plot.dot(&format!("c{}", number % COLOURS), place, 5, &tip);
                plot.text("middle", (place.0, place.1 + 18.0), &(number + 1).to_string());
            }
            html += &plot.finish();
        }
    }
    let entry = |(number, (point, _)): (usize, &(&Point, _))| {
        format!(r#"<li><i class="c{}"></i>{}: {}</li>"#, number % COLOURS, number + 1, escape(point.name()))
    };
    let legend: String = points.iter().enumerate().map(entry).collect();
    if html.is_empty() { html } else { format!(r#"<ul class="legend">{legend}</ul>{html}"#) }
}
