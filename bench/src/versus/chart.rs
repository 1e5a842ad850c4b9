//! Throughput against p99 for all systems, as an SVG file that can also be part of a page.
//!
//! Libraries and servers get a panel each, with the same axes. The chart has its own background, so it is legible on any page.

use std::collections::BTreeSet;

use super::results::{Figures, Row};
use super::system::System;
use crate::format::{count, escape, micros, plural};
use crate::stats;

const WIDTH: f64 = 880.0;
const HEIGHT: f64 = 460.0;
const LEFT: f64 = 72.0;
const RIGHT: f64 = WIDTH - 28.0;
const TOP: f64 = 112.0;
const BOTTOM: f64 = HEIGHT - 72.0;
/// Between the panels.
const GAP: f64 = 44.0;
/// The width of a character of the legend, at most.
const CHARACTER: f64 = 7.4;

const STYLE: &str = "\
.versus { --paper: #fff; --ink: #1b222c; --soft: #525d6b; --rule: #e2e6eb; font: 13px system-ui, sans-serif; }
@media (prefers-color-scheme: dark) { .versus { --paper: #14181e; --ink: #e6eaf0; --soft: #a5b0be; --rule: #2c343f; } }
.versus .paper { fill: var(--paper, #fff); }
.versus text { fill: var(--soft, #525d6b); }
.versus .title { fill: var(--ink, #1b222c); font-size: 17px; font-weight: 600; }
.versus .panel { fill: var(--ink, #1b222c); font-weight: 600; }
.versus .grid { stroke: var(--rule, #e2e6eb); }
.versus .middle { text-anchor: middle; }
.versus .end { text-anchor: end; }";

/// A logarithmic axis between powers of ten.
#[derive(Clone, Copy)]
struct Axis {
    powers: (i32, i32),
    pixels: (f64, f64),
}

impl Axis {
    fn enclosing(values: &[f64], pixels: (f64, f64)) -> Axis {
        let (low, high) = stats::range(values);
        let first = (low.log10().floor() as i32).clamp(0, 11);
        Axis { powers: (first, (high.log10().ceil() as i32).clamp(first + 1, 12)), pixels }
    }

    fn at(self, value: f64) -> f64 {
        let (first, last) = (f64::from(self.powers.0), f64::from(self.powers.1));
        let share = (value.max(1.0).log10().clamp(first, last) - first) / (last - first);
        (self.pixels.0 + share * (self.pixels.1 - self.pixels.0)).round()
    }

    fn ticks(self) -> impl Iterator<Item = f64> {
        (self.powers.0..=self.powers.1).map(|power| 10_f64.powi(power))
    }
}

pub(super) fn draw(rows: &[Row], subtitle: &str) -> String {
    let title = "Durable writes: throughput against p99 latency";
    let mut svg = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" class="versus" width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{title}">
<style>
{STYLE}
</style>
<rect class="paper" width="{WIDTH}" height="{HEIGHT}" rx="8"/>
"#
    );
    svg += &(text("title", (20.0, 30.0), title) + &text("", (20.0, 51.0), subtitle));
    let all = |figure: fn(Figures) -> f64| rows.iter().map(|row| figure(row.median())).collect::<Vec<_>>();
    let y = Axis::enclosing(&all(|figures| figures.p99_us), (BOTTOM, TOP));
    svg.extend(y.ticks().map(|tick| {
        text("end", (LEFT - 8.0, y.at(tick) + 4.0), &micros(tick).replace(".00", "").replace("us", "µs"))
    }));

    let panels: BTreeSet<System> = rows.iter().map(|row| row.system.counterpart()).collect();
    let width = (RIGHT - LEFT + GAP) / panels.len() as f64;
    for (index, ours) in panels.into_iter().enumerate() {
        let left = LEFT + width * index as f64;
        svg += &panel(
            rows,
            ours,
            Axis::enclosing(&all(|figures| figures.committed_per_s), (left, left + width - GAP)),
            y,
        );
    }
    let loads: BTreeSet<u32> = rows.iter().map(|row| row.clients).collect();
    let loads: Vec<String> = loads.into_iter().map(|clients| count(clients.into())).collect();
    let lead = if loads.len() == 1 { "Clients" } else { "Clients along each line" };
    let caption = format!("Lower right is better. {lead}: {}.", loads.join("; "));
    svg + &text("middle", (WIDTH / 2.0, HEIGHT - 12.0), &caption) + "</svg>\n"
}

/// The systems that are compared with `ours`.
fn panel(rows: &[Row], ours: System, x: Axis, y: Axis) -> String {
    let (left, right) = x.pixels;
    let heading = if ours == System::Logdrive { "Libraries" } else { "Servers" };
    let mut svg = text("panel", (left, TOP - 34.0), heading);
    svg.extend(
        y.ticks().map(|tick| format!("<path class=\"grid\" d=\"M{left} {}H{right}\"/>\n", y.at(tick))),
    );
    for tick in x.ticks() {
        let label = [(1e6, "M"), (1e3, "k"), (1.0, "")].into_iter().find(|(unit, _)| tick >= *unit);
        let label = label.map(|(unit, suffix)| format!("{}{suffix}", tick / unit)).unwrap_or_default();
        svg += &format!("<path class=\"grid\" d=\"M{} {TOP}V{BOTTOM}\"/>\n", x.at(tick));
        svg += &text("middle", (x.at(tick), BOTTOM + 18.0), &label);
    }
    svg += &text("middle", ((left + right) / 2.0, BOTTOM + 37.0), "writes per second");

    let systems: BTreeSet<System> =
        rows.iter().map(|row| row.system).filter(|system| system.counterpart() == ours).collect();
    let (mut legend, mut lines) = (left + 5.0, Vec::new());
    for system in systems {
        let name = if system == System::Redis || system == System::Valkey {
            format!("one {}", system.name())
        } else {
            system.name().replace(" server", "")
        };
        svg += &(marker(system, "key", (legend, TOP - 18.0), &name)
            + &text("", (legend + 10.0, TOP - 14.0), &name));
        legend += 26.0 + CHARACTER * name.len() as f64;
        lines.push(line(rows, system, x, y));
    }
    // logdrive is drawn last, on top.
    svg.extend(lines.into_iter().rev());
    svg
}

fn line(rows: &[Row], system: System, x: Axis, y: Axis) -> String {
    let (mut points, mut markers) = (String::new(), String::new());
    for row in rows.iter().filter(|row| row.system == system) {
        let Figures { committed_per_s, p99_us, .. } = row.median();
        let (place, load) = ((x.at(committed_per_s), y.at(p99_us)), plural(row.clients.into(), "client"));
        points += &format!("{},{} ", place.0, place.1);
        markers += &marker(
            system,
            "point",
            place,
            &format!("{}, {load}: {}/s, p99 {}", system.name(), count(committed_per_s), micros(p99_us)),
        );
    }
    let width = if system == system.counterpart() { 3 } else { 2 };
    let dashes = if system == System::Limit { r#" stroke-dasharray="5 4""# } else { "" };
    format!(
        "<polyline points=\"{points}\" fill=\"none\" stroke=\"{}\" stroke-width=\"{width}\"{dashes}/>\n{markers}",
        look(system).0
    )
}

/// A colour and a shape, so that the lines can be told apart without colour vision.
fn look(system: System) -> (&'static str, &'static str) {
    let (circle, square) = ("m-5 0a5 5 0 1 0 10 0a5 5 0 1 0-10 0", "m-4-4h8v8h-8z");
    let (triangle, diamond) = ("m0-6l6 10h-12z", "m0-6l6 6l-6 6l-6-6z");
    match system {
        System::Logdrive | System::LogdriveServer => ("#2680d9", circle),
        System::RaftRs => ("#dd6218", square),
        System::Openraft => ("#009e73", triangle),
        System::Limit => ("#7c8796", diamond),
        System::Etcd => ("#c363a5", square),
        System::Redis => ("#a88900", triangle),
        System::Valkey => ("#8a6fe8", diamond),
    }
}

fn marker(system: System, class: &str, (x, y): (f64, f64), tip: &str) -> String {
    let (colour, shape) = look(system);
    format!(
        "<path class=\"{class}\" d=\"M{x:.0} {y}{shape}\" fill=\"{colour}\"><title>{}</title></path>\n",
        escape(tip)
    )
}

fn text(class: &str, (x, y): (f64, f64), text: &str) -> String {
    // XML forbids control characters.
    format!(
        "<text class=\"{class}\" x=\"{x:.0}\" y=\"{y}\">{}</text>\n",
        escape(&text.replace(char::is_control, " "))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axis_encloses_its_values_in_powers_of_ten() {
        let axis = Axis::enclosing(&[130.0, 9_000.0], (0.0, 200.0));
        assert_eq!(
            axis.ticks().map(|tick| (tick, axis.at(tick))).collect::<Vec<_>>(),
            [(1e2, 0.0), (1e3, 100.0), (1e4, 200.0)]
        );
        for odd in [0.0, -1.0, f64::NAN, 1e300] {
            assert!((0.0..=200.0).contains(&Axis::enclosing(&[odd], (0.0, 200.0)).at(odd)), "{odd}");
        }
    }
}
