//! The one number by which runs are compared.

use std::fmt;
use std::str::FromStr;

use crate::format::{count, micros};
use crate::latency::Percentile;
use crate::stats::Interval;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Figure {
    Throughput,
    Latency(Percentile),
}

impl Figure {
    pub(crate) const P50: Figure = Figure::Latency(Percentile::P50);
    pub(crate) const P99: Figure = Figure::Latency(Percentile::P99);

    pub(crate) fn show(self, value: f64) -> String {
        if self == Figure::Throughput { format!("{}/s", count(value)) } else { micros(value) }
    }

    /// Turns a change of this figure into an interval in which higher is better.
    pub(crate) fn gain(self, change: Interval) -> Interval {
        if self == Figure::Throughput { change } else { change.inverse() }
    }
}

impl FromStr for Figure {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Figure, Self::Err> {
        match Percentile::named(name) {
            Some(percentile) => Ok(Figure::Latency(percentile)),
            None if name == "throughput" => Ok(Figure::Throughput),
            None => Err("expected throughput, p50, p90, p99, p99.9 or max"),
        }
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if let Figure::Latency(percentile) = self { percentile.name() } else { "throughput" })
    }
}
