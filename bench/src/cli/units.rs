//! Numbers with units on the command line: `256k`, `2m`, `5ms`, `90%`.
//!
//! The units are those of `node.toml`, except that every size is binary: `2m` and `2MB` are 2 MiB.

use std::ops::RangeInclusive;

use logdrive_config::{micros_in, split_prefix, split_unit};

use crate::format;
use crate::latency::{LatencyLimit, Percentile};
use crate::load::Sizes;

/// The longest run, in seconds: a week.
const SECONDS_MAX: f64 = 604_800.0;
/// Allowed value sizes. Every value begins with an 8-byte number.
pub(crate) const VALUE_BYTES: RangeInclusive<u64> = 8..=4 << 20;

fn split(text: &str) -> Option<(f64, &str)> {
    let (number, unit) = split_unit(text);
    let number: f64 = number.parse().ok()?;
    (number.is_finite() && number >= 0.0).then_some((number, unit))
}

fn scaled(text: &str, base: f64, suffixes: &[&str]) -> Option<f64> {
    let (number, unit) = split(text)?;
    let (power, _) = Some(split_prefix(unit)).filter(|(_, rest)| suffixes.contains(&rest.as_str()))?;
    let value = number * base.powi(power as i32);
    (power > 0 || value.fract() == 0.0).then_some(value.round())
}

fn within<T: TryFrom<u64>>(
    value: f64,
    range: &RangeInclusive<u64>,
    show: fn(f64) -> String,
) -> Result<T, String> {
    let fitting = Some(value as u64).filter(|value| range.contains(value));
    fitting.and_then(|value| T::try_from(value).ok()).ok_or_else(|| {
        format!("must be from {} to {}", show(*range.start() as f64), show(*range.end() as f64))
    })
}

/// A parser of counts, where `k` is 1,000.
pub(crate) fn count<T: TryFrom<u64>>(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| {
        let value = scaled(text, 1000.0, &[""]).ok_or("expected a whole number such as 500, 50k or 2m")?;
        within(value, &range, format::count)
    }
}

/// A parser of sizes, where `k` is 1,024 bytes.
pub(crate) fn size(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u32, String> + Clone {
    move |text| {
        let value =
            scaled(text, 1024.0, &["", "B", "IB"]).ok_or("expected a size such as 128, 256k or 2m")?;
        within(value, &range, format::bytes)
    }
}

/// A size of state or of a disk.
pub(crate) fn large_size(text: &str) -> Result<u64, String> {
    let value = scaled(text, 1024.0, &["", "B", "IB"]).ok_or("expected a size such as 500MiB or 50GiB")?;
    within(value, &(1 << 16..=1 << 50), format::bytes)
}

/// A size, or 0 for no cap.
pub(crate) fn memory_cap(text: &str) -> Result<u64, String> {
    if text == "0" { Ok(0) } else { large_size(text) }
}

/// `128` or `100..4k`.
pub(crate) fn sizes(text: &str) -> Result<Sizes, String> {
    let (min, max) = text.split_once("..").unwrap_or((text, text));
    let (min, max) = (size(VALUE_BYTES)(min)?, size(VALUE_BYTES)(max)?);
    if min <= max { Ok(Sizes { min, max }) } else { Err("put the smaller size first".to_owned()) }
}

/// A time in seconds; a bare number is seconds.
pub(crate) fn seconds(text: &str) -> Result<f64, String> {
    let expected = "expected a time such as 10, 500ms or 2m";
    let (number, unit) = split(text).ok_or(expected)?;
    let micros = micros_in(if unit.is_empty() { "s" } else { unit }).ok_or(expected)? as f64;
    // Either way, it is rounded only once.
    let value = if micros < 1e6 { number / (1e6 / micros) } else { number * (micros / 1e6) };
    if value <= SECONDS_MAX { Ok(value) } else { Err("must be at most a week".to_owned()) }
}

pub(crate) fn positive_seconds(text: &str) -> Result<f64, String> {
    let value = seconds(text)?;
    if value >= 0.1 { Ok(value) } else { Err("must be at least 0.1 s".to_owned()) }
}

/// A latency in seconds. The unit is required: a bare `5` could mean anything.
pub(crate) fn delay(text: &str) -> Result<f64, String> {
    match (seconds(text)?, split(text)) {
        (value, Some((_, ""))) if value > 0.0 => Err(format!("add a unit, as in {text}ms")),
        (value, _) if value > 60.0 => Err("must be at most 60 s".to_owned()),
        (value, _) => Ok(value),
    }
}

/// `90%` or `0.9`.
pub(crate) fn share(text: &str) -> Result<f64, String> {
    match split(text) {
        Some((number, "%")) if number <= 100.0 => Ok(number / 100.0),
        Some((number, "")) if number <= 1.0 => Ok(number),
        _ => Err("expected a share from 0% to 100%".to_owned()),
    }
}

/// `p99=5ms`.
pub(crate) fn limit(text: &str) -> Result<LatencyLimit, String> {
    let expected = "expected p50, p90, p99, p99.9 or max with a time, as in p99=5ms";
    let (name, time) = text.split_once('=').ok_or(expected)?;
    let percentile = Percentile::named(name).ok_or(expected)?;
    let micros = delay(time)? * 1e6;
    if micros > 0.0 {
        Ok(LatencyLimit { percentile, micros })
    } else {
        Err("the limit must be above zero".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_decimal_and_sizes_binary() {
        let (count, size) = (count::<u64>(1..=1 << 40), size(0..=16 << 20));
        assert_eq!(["7", "50k", "1.5M"].map(|text| count(text).unwrap()), [7, 50_000, 1_500_000]);
        assert_eq!(
            ["256k", "2m", "1 MiB", "9b"].map(|text| size(text).unwrap()),
            [256 << 10, 2 << 20, 1 << 20, 9]
        );
        assert_eq!(["1kB", "+1_024", "1.024e3", "1e0k"].map(|text| size(text).unwrap()), [1024; 4]);
        for bad in ["", "k", "-1", "1.5", "nan", "inf", "1e99", "3x", "é", "17m"] {
            assert!(size(bad).is_err(), "{bad}");
        }
        assert_eq!(sizes("100..4k"), Ok(Sizes { min: 100, max: 4096 }));
        assert!(sizes("4k..100").is_err());
    }

    #[test]
    fn durations_shares_and_limits_are_parsed() {
        assert_eq!(["3", "500ms", "2m"].map(|text| seconds(text).unwrap()), [3.0, 0.5, 120.0]);
        assert_eq!((share("90%"), share("0.5")), (Ok(0.9), Ok(0.5)));
        assert!(share("90").is_err() && share("101%").is_err());
        assert_eq!(limit("p99.9=5ms"), Ok(LatencyLimit { percentile: Percentile::P999, micros: 5000.0 }));
        assert_eq!(limit("p99=5"), Err("add a unit, as in 5ms".to_owned()));
        assert!(limit("p42=5ms").is_err() && limit("p99=0").is_err());
    }
}
