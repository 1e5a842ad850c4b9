//! Sizes and times with units.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, Visitor};

/// A number of bytes: `1048576`, `"1 MiB"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bytes(pub u64);

const UNITS: [(&str, u32); 5] = [("B", 0), ("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40)];

/// Units of time, in microseconds.
const TIME_UNITS: [(&[&str], u64); 7] = [
    (&["us", "µs", "μs", "usec", "microsecond", "microseconds"], 1),
    (&["ms", "msec", "millisecond", "milliseconds"], 1_000),
    (&["s", "sec", "secs", "second", "seconds"], 1_000_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000_000),
    (&["d", "day", "days"], 86_400_000_000),
    (&["w", "week", "weeks"], 604_800_000_000),
];

/// Splits `1_500 ms` into its number, without the underscores, and the rest. The number may have a sign and
/// an exponent, which only the benchmark accepts.
pub fn split_unit(text: &str) -> (String, &str) {
    let (text, is_numeric) = (text.trim(), |c: char| c.is_ascii_digit() || "._+-".contains(c));
    let rest = text.trim_start_matches(is_numeric);
    let exponent = rest.strip_prefix(['e', 'E']).filter(|it| it.starts_with(is_numeric));
    let rest = exponent.unwrap_or(rest).trim_start_matches(is_numeric);
    (text[..text.len() - rest.len()].replace('_', ""), rest.trim())
}

/// Splits `MiB` into the power of its prefix, which is 2, and the rest in upper case.
pub fn split_prefix(unit: &str) -> (u32, String) {
    let upper = unit.to_ascii_uppercase();
    let power = (1..).zip(['K', 'M', 'G', 'T']).find(|(_, prefix)| upper.starts_with(*prefix));
    power.map_or((0, upper.clone()), |(power, _)| (power, upper[1..].to_owned()))
}

/// The microseconds in a unit of time.
pub fn micros_in(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_lowercase();
    TIME_UNITS.iter().find(|(names, _)| names.contains(&unit.as_str())).map(|(_, micros)| *micros)
}

/// A decimal number, `digits / scale`, and the unit that follows it.
struct Quantity<'a> {
    digits: u128,
    scale: u128,
    unit: &'a str,
}

impl<'a> Quantity<'a> {
    /// `expected` says what the text should have been.
    fn parse(text: &'a str, expected: &str) -> Result<Quantity<'a>, String> {
        if text.contains(',') {
            return Err(format!(
                "the comma in `{text}` is ambiguous: write decimals with a point, and thousands without a separator"
            ));
        }
        let text = text.trim();
        let (number, unit) = split_unit(text);
        let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
        let digits = format!("{whole}{fraction}").parse::<u64>().ok().filter(|_| !number.contains('+'));
        match digits.zip(10_u64.checked_pow(fraction.len() as u32)) {
            // Without a unit, "1.000" is more likely a thousand than one.
            Some((digits, scale)) if scale == 1 || !unit.is_empty() => {
                Ok(Quantity { digits: digits.into(), scale: scale.into(), unit })
            }
            _ => Err(format!("`{text}` is not {expected}")),
        }
    }
}

impl Bytes {
    /// Fractions of a byte are dropped.
    pub fn parse(text: &str) -> Result<Bytes, String> {
        let expected = "a size: write a number and B, KiB, MiB, GiB or TiB, as in \"1.5 GiB\"";
        let Quantity { digits, scale, unit } = Quantity::parse(text, expected)?;
        let factor = bytes_in(unit)?;
        if factor == 1 && scale > 1 {
            return Err(format!("`{text}` is not a whole number of bytes"));
        }
        u64::try_from(digits * factor / scale).map(Bytes).map_err(|_| format!("`{text}` is too large"))
    }
}

/// A bare `G` is a power of 1000 to Kubernetes, and one of 1024 to systemd and Docker.
fn bytes_in(unit: &str) -> Result<u128, String> {
    let ((power, rest), upper) = (split_prefix(unit), unit.to_ascii_uppercase());
    match (power, rest.as_str()) {
        (0, "" | "B" | "BYTE" | "BYTES") => Ok(1),
        (1.., "I" | "IB") => Ok(1024_u128.pow(power)),
        (_, "B") => Ok(1000_u128.pow(power)),
        (_, "") => Err(format!(
            "`{unit}` is ambiguous: write {upper}iB for a power of 1024, or {upper}B for one of 1000"
        )),
        _ => Err(format!("`{unit}` is not a unit: use B, KiB, MiB, GiB or TiB, or kB, MB, GB or TB")),
    }
}

/// A time such as `1.5 s` or `1h30m`, as a whole number of the `wanted` unit.
pub fn duration_in(wanted: &str, text: &str) -> Result<u64, String> {
    let micros = |unit: &str| match micros_in(unit) {
        Some(micros) => Ok(u128::from(micros)),
        None if unit.is_empty() => Err(format!("`{text}` lacks a unit: use us, ms, s, min, h or d")),
        None => Err(format!("`{unit}` is not a unit of time: use us, ms, s, min, h or d")),
    };
    let fractional = || format!("`{text}` is not a whole number of {wanted}");
    let (mut rest, mut total, mut previous) = (text, 0_u128, u128::MAX);
    loop {
        let Quantity { digits, scale, unit } =
            Quantity::parse(rest, "a time: write a number and a unit, as in \"30ms\"")?;
        let (unit, after) = unit.split_at(unit.find(|c: char| c.is_ascii_digit()).unwrap_or(unit.len()));
        let factor = micros(unit.trim_end())?;
        if factor >= previous {
            return Err(format!("the units in `{text}` must go from large to small, as in \"1h30m\""));
        }
        if !(digits * factor).is_multiple_of(scale) {
            return Err(fractional());
        }
        (rest, total, previous) = (after, total + digits * factor / scale, factor);
        if rest.is_empty() {
            break;
        }
    }
    let divisor = micros(wanted)?;
    if !total.is_multiple_of(divisor) {
        return Err(fractional());
    }
    u64::try_from(total / divisor).map_err(|_| format!("`{text}` is too large"))
}

impl fmt::Display for Bytes {
    /// Uses the largest unit that gives a value of at least 1, with one decimal if needed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shift_of = |shift: u32| self.0 >> shift > 0;
        let (name, shift) = UNITS.iter().rev().find(|(_, shift)| shift_of(*shift)).unwrap_or(&UNITS[0]);
        let unit = 1u64 << shift;
        if self.0.is_multiple_of(unit) {
            write!(f, "{} {name}", self.0 >> shift)
        } else {
            write!(f, "{:.1} {name}", self.0 as f64 / unit as f64)
        }
    }
}

struct BytesVisitor;

impl Visitor<'_> for BytesVisitor {
    type Value = Bytes;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a size: a number of bytes, or a string such as \"64 MiB\"")
    }

    fn visit_i64<E: Error>(self, bytes: i64) -> Result<Bytes, E> {
        u64::try_from(bytes).map(Bytes).map_err(|_| E::custom(format!("a size of {bytes} bytes is negative")))
    }

    fn visit_u64<E: Error>(self, bytes: u64) -> Result<Bytes, E> {
        Ok(Bytes(bytes))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Bytes, E> {
        Bytes::parse(text).map_err(E::custom)
    }
}

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        deserializer.deserialize_any(BytesVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_may_have_several_parts() {
        for text in ["1h30m", "1 hr 29 mins 60 secs", "1.5H", "1h30m0s", "5_400s"] {
            assert_eq!(duration_in("s", text), Ok(5_400), "{text}");
        }
        for bad in ["", "1h30", "30m1h", "1h1h", "1 000 s", "1h-5m", "1s1ms", "1:30", "1 month"] {
            assert!(duration_in("s", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes_are_read_and_written() {
        for (text, bytes, shown) in [
            ("0", 0, "0 B"),
            ("4096", 4096, "4 KiB"),
            ("64 MiB", 64 << 20, "64 MiB"),
            ("1TiB", 1 << 40, "1 TiB"),
            ("1.5 GiB", 3 << 29, "1.5 GiB"),
            ("1Gi", 1 << 30, "1 GiB"),
            ("1GB", 1_000_000_000, "953.7 MiB"),
            ("1_024 bytes", 1024, "1 KiB"),
            (" 1500 B ", 1500, "1.5 KiB"),
        ] {
            let read = Bytes::parse(text).expect(text);
            assert_eq!(read, Bytes(bytes), "{text}");
            assert_eq!(read.to_string(), shown);
        }
        for bad in
            ["", "MiB", "-1", "1,5 GiB", "1.5", "1.000 B", "1.2.3 GiB", "64 M", "1 Gbit", "99999999 TiB"]
        {
            assert!(Bytes::parse(bad).is_err(), "{bad}");
        }
    }
}
