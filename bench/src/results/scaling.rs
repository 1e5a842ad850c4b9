//! Throughput against cores or nodes, for a sweep that varies those.

use super::{Figure, Point};
use crate::format::count;

/// The sizes that a sweep can vary, as its labels name them.
const AXES: [(&str, &[&str]); 2] = [("cores per node", &["cores-per-node", "cores"]), ("nodes", &["nodes"])];

/// The points that differ only in one size, smallest first.
pub(super) struct Scaling<'a> {
    pub(super) axis: &'static str,
    /// What they have in common, of the sweep's choices.
    pub(super) rest: String,
    pub(super) points: Vec<(f64, &'a Point)>,
}

pub(super) fn find(points: &[Point]) -> Vec<Scaling<'_>> {
    let mut all: Vec<Scaling<'_>> = Vec::new();
    for (axis, names) in AXES {
        let size_in =
            |choice: &str| choice.split_once('=').filter(|(name, _)| names.contains(name))?.1.parse().ok();
        for point in points.iter().filter(|point| point.figure() == Figure::Throughput) {
            let Some(size) = point.label.split(' ').find_map(size_in) else { continue };
            let rest = point
                .label
                .split(' ')
                .filter(|choice| size_in(choice).is_none())
                .collect::<Vec<_>>()
                .join(" ");
            match all.iter_mut().find(|known| known.axis == axis && known.rest == rest) {
                Some(known) => known.points.push((size, point)),
                None => all.push(Scaling { axis, rest, points: vec![(size, point)] }),
            }
        }
    }
    all.retain(|scaling| scaling.points.len() > 1);
    all.iter_mut().for_each(|scaling| scaling.points.sort_by(|a, b| a.0.total_cmp(&b.0)));
    all
}

impl Scaling<'_> {
    /// The throughput that `size` would have if it grew in proportion from the smallest.
    pub(super) fn ideal(&self, size: f64) -> f64 {
        self.points[0].1.median(Figure::Throughput) * size / self.points[0].0
    }

    pub(super) fn table(&self) -> Vec<Vec<String>> {
        let title =
            if self.rest.is_empty() { self.axis.to_owned() } else { format!("{}, {}", self.axis, self.rest) };
        let mut rows =
            vec![[&title, "requests/s", "efficiency", "ran out first"].map(str::to_owned).to_vec()];
        for &(size, point) in &self.points {
            let (rate, run) = (point.median(Figure::Throughput), point.runs.get(point.typical()));
            let limit = run.and_then(super::Run::bottleneck);
            let efficiency = format!("{:.0} %", 100.0 * rate / self.ideal(size).max(1.0));
            rows.push(vec![count(size), count(rate), efficiency, limit.unwrap_or_default()]);
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::Run;

    #[test]
    fn efficiency_compares_points_that_differ_only_in_size() {
        let point = |(label, per_s): (&str, f64)| Point {
            label: label.to_owned(),
            runs: vec![Run { per_s, ..Run::default() }],
            ..Point::default()
        };
        let points =
            [("cores=4 value=1k", 300.0), ("cores=1 value=1k", 100.0), ("cores=1 value=4k", 50.0)].map(point);
        let tables: Vec<_> = find(&points).iter().map(Scaling::table).collect();
        assert_eq!(tables.len(), 1);
        assert_eq!(tables[0][0][0], "cores per node, value=1k");
        assert_eq!(tables[0][1..], [["1", "100", "100 %", ""], ["4", "300", "75 %", ""]]);
    }
}
