//! Latency histograms: recorded in nanoseconds per source, merged, and reported in microseconds.

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use hdrhistogram::Histogram;
use hdrhistogram::serialization::{Deserializer, Serializer, V2DeflateSerializer};
use serde::{Deserialize, Serialize};

/// More requests than any run can have; keeps sums of counts from overflowing.
const COUNT_MAX: u64 = 1 << 50;
/// The top of the histogram's range; longer latencies are clamped to it.
const LATENCY_NANOS_MAX: u64 = 100_000_000_000;
/// Significant digits: a recorded value is at most 0.1 % off.
const DIGITS: u8 = 3;

/// A latency histogram.
#[derive(Clone, Debug)]
pub(crate) struct Latencies {
    histogram: Histogram<u64>,
    /// The exact maximum; the histogram rounds its own up.
    max_nanos: u64,
}

impl Default for Latencies {
    fn default() -> Latencies {
        let histogram =
            Histogram::new_with_bounds(1, LATENCY_NANOS_MAX, DIGITS).expect("the bounds are valid");
        Latencies { histogram, max_nanos: 0 }
    }
}

impl Latencies {
    pub(crate) fn record(&mut self, nanos: u64) {
        self.record_n(nanos, 1);
    }

    /// Records the same latency `count` times.
    pub(crate) fn record_n(&mut self, nanos: u64, count: u64) {
        self.histogram.saturating_record_n(nanos.max(1), count);
        self.max_nanos = self.max_nanos.max(nanos);
    }

    pub(crate) fn add(&mut self, other: &Latencies) {
        // Ignoring an error here would silently falsify the report.
        self.histogram.add(&other.histogram).expect("all histograms have the same bounds");
        self.max_nanos = self.max_nanos.max(other.max_nanos);
    }

    pub(crate) fn histogram(&self) -> &Histogram<u64> {
        &self.histogram
    }

    pub(crate) fn encode(&self) -> Distribution {
        let mut bytes = Vec::new();
        V2DeflateSerializer::new().serialize(&self.histogram, &mut bytes).expect("counts are far below 2^63");
        Distribution { us: self.summary(), histogram: BASE64_STANDARD.encode(bytes) }
    }

    pub(crate) fn count(&self) -> u64 {
        self.histogram.len()
    }

    pub(crate) fn summary(&self) -> LatencySummary {
        let at = |quantile: f64| {
            // A bucket's upper end may be above the largest value in it.
            self.histogram.value_at_quantile(quantile).min(self.max_nanos) as f64 / 1_000.0
        };
        LatencySummary {
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            max: self.max_nanos as f64 / 1_000.0,
            mean: if self.histogram.is_empty() { 0.0 } else { self.histogram.mean() / 1_000.0 },
        }
    }
}

/// Percentiles in microseconds; all zero if nothing was recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LatencySummary {
    pub(crate) p50: f64,
    pub(crate) p90: f64,
    pub(crate) p99: f64,
    pub(crate) p999: f64,
    pub(crate) max: f64,
    pub(crate) mean: f64,
}

/// The serialised form of [`Latencies`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Distribution {
    pub(crate) us: LatencySummary,
    /// Nanoseconds, in HdrHistogram's compressed encoding and Base64.
    pub(crate) histogram: String,
}

impl Distribution {
    pub(crate) fn decode(&self) -> Result<Latencies> {
        let damaged = "a histogram is missing or damaged";
        let bytes = BASE64_STANDARD.decode(&self.histogram).context(damaged)?;
        let histogram: Histogram<u64> = Deserializer::new().deserialize(&mut &bytes[..]).context(damaged)?;
        ensure!(histogram.len() < COUNT_MAX, damaged);
        let mut latencies =
            Latencies { max_nanos: (self.us.max * 1e3).round() as u64, ..Latencies::default() };
        latencies.histogram.add(histogram).context(damaged)?;
        Ok(latencies)
    }
}

impl Serialize for Latencies {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.encode().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Latencies {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Latencies, D::Error> {
        Distribution::deserialize(deserializer)?.decode().map_err(serde::de::Error::custom)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Percentile {
    P50,
    P90,
    P99,
    P999,
    Max,
}

impl Percentile {
    pub(crate) fn named(name: &str) -> Option<Percentile> {
        let name = if name == "p999" { "p99.9" } else { name };
        [Self::P50, Self::P90, Self::P99, Self::P999, Self::Max]
            .into_iter()
            .find(|known| known.name() == name)
    }

    pub(crate) fn name(self) -> &'static str {
        ["p50", "p90", "p99", "p99.9", "max"][self as usize]
    }

    pub(crate) fn of(self, latency: &LatencySummary) -> f64 {
        [latency.p50, latency.p90, latency.p99, latency.p999, latency.max][self as usize]
    }
}

/// The highest acceptable value of a percentile.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct LatencyLimit {
    pub(crate) percentile: Percentile,
    pub(crate) micros: f64,
}

impl std::fmt::Display for LatencyLimit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} <= {}", self.percentile.name(), crate::format::micros(self.micros))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_of_a_known_distribution() {
        let mut latencies = Latencies::default();
        for micros in 1..=1_000u64 {
            latencies.record(micros * 1_000);
        }
        let summary = latencies.summary();
        let near = |value: f64, wanted: f64| (value - wanted).abs() <= wanted * 0.002;
        assert!(near(summary.p50, 500.0), "{summary:?}");
        assert!(near(summary.p90, 900.0), "{summary:?}");
        assert!(near(summary.p99, 990.0), "{summary:?}");
        assert!(near(summary.p999, 999.0), "{summary:?}");
        assert!(near(summary.mean, 500.5), "{summary:?}");
        assert_eq!(summary.max, 1_000.0);
    }

    #[test]
    fn per_core_latencies_merge() {
        let mut all = Latencies::default();
        for core in 1..=3u64 {
            let mut one = Latencies::default();
            one.record(core * 1_000_000);
            all.add(&one);
        }
        assert_eq!(all.count(), 3);
        assert_eq!(all.summary().max, 3_000.0);
    }

    #[test]
    fn empty_summary_is_zero_and_outliers_are_recorded() {
        let mut latencies = Latencies::default();
        assert_eq!(latencies.summary(), LatencySummary::default());
        latencies.record(3 * LATENCY_NANOS_MAX);
        assert_eq!(latencies.count(), 1);
        assert_eq!(latencies.summary().max, 3.0 * LATENCY_NANOS_MAX as f64 / 1_000.0);
    }

    #[test]
    fn quantiles_never_exceed_the_maximum() {
        let mut latencies = Latencies::default();
        latencies.record(123_456_789);
        let summary = latencies.summary();
        assert!(summary.p999 <= summary.max, "{summary:?}");
    }
}
