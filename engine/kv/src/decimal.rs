//! Number parsing and formatting for the increment commands.
//!
//! INCRBYFLOAT uses fixed-point decimals with 17 fractional digits, as many as Redis prints. Sums are exact
//! and identical on every machine. Redis uses hardware floating point, whose rounding errors show in large
//! numbers.

use std::io::Write;

/// The number of fractional digits.
const PLACES: i32 = 17;
const ONE: i128 = 10_i128.pow(PLACES as u32);

/// The maximum number of significant digits.
const DIGITS_MAX: i32 = 38;

/// A number, in units of the last digit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Decimal(i128);

impl Decimal {
    pub(super) const ZERO: Decimal = Decimal(0);

    /// Parses digits with an optional sign, point and exponent. Returns `None` for anything else, and for
    /// magnitudes of about 10^21 or more.
    pub(super) fn parse(text: &[u8]) -> Option<Decimal> {
        let (negative, rest) = match text {
            [b'-', rest @ ..] => (true, rest),
            [b'+', rest @ ..] => (false, rest),
            _ => (false, text),
        };
        let exponent_at = rest.iter().position(|byte| matches!(byte, b'e' | b'E'));
        let (digits, exponent) = match exponent_at {
            Some(at) => (&rest[..at], exponent(&rest[at + 1..])?),
            None => (rest, 0),
        };
        let point = digits.iter().position(|byte| *byte == b'.').unwrap_or(digits.len());
        let (whole, fraction) = (&digits[..point], digits.get(point + 1..).unwrap_or_default());
        if whole.len() + fraction.len() == 0 || !whole.iter().chain(fraction).all(u8::is_ascii_digit) {
            return None;
        }
        // The place of the next digit, counted from the last one that is kept.
        let mut place = i32::try_from(whole.len()).ok()?.checked_add(exponent)?.checked_add(PLACES)?;
        let mut sum = 0_i128;
        for digit in whole.iter().chain(fraction) {
            place -= 1;
            let digit = i128::from(digit - b'0');
            match place {
                _ if digit == 0 => {}
                0..DIGITS_MAX => sum = sum.checked_add(digit.checked_mul(10_i128.pow(place as u32))?)?,
                DIGITS_MAX.. => return None,
                // Rounds the last digit.
                -1 => sum = sum.checked_add(i128::from(digit >= 5))?,
                _ => break,
            }
        }
        Some(Decimal(if negative { -sum } else { sum }))
    }

    pub(super) fn add(self, other: Decimal) -> Option<Decimal> {
        self.0.checked_add(other.0).map(Decimal)
    }

    /// The shortest form without an exponent.
    pub(super) fn write(self, out: &mut Vec<u8>) {
        let (whole, fraction) = (self.0.unsigned_abs() / ONE as u128, self.0.unsigned_abs() % ONE as u128);
        let sign = if self.0 < 0 { "-" } else { "" };
        let written = match fraction {
            0 => write!(out, "{sign}{whole}"),
            _ => write!(out, "{sign}{whole}.{fraction:017}"),
        };
        written.expect("writing to a vector does not fail");
        if fraction > 0 {
            let digits = out.iter().rposition(|byte| *byte != b'0').map_or(0, |last| last + 1);
            out.truncate(digits);
        }
    }
}

fn exponent(text: &[u8]) -> Option<i32> {
    let digits = text.strip_prefix(b"-").or(text.strip_prefix(b"+")).unwrap_or(text);
    let is_number = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
    let text = std::str::from_utf8(text).ok().filter(|_| is_number)?;
    text.parse::<i32>().ok().filter(|exponent| (-9_999..10_000).contains(exponent))
}

/// The longest number that INCRBYFLOAT accepts, as in Redis.
pub(super) const DECIMAL_BYTES_MAX: usize = 5 << 10;

/// A buffer for an integer's digits and sign.
pub(super) type Digits = [u8; 20];

/// An integer's decimal form, without an allocation.
pub(super) fn decimal(number: i64, digits: &mut Digits) -> &[u8] {
    let mut left = &mut digits[..];
    write!(left, "{number}").expect("a 64-bit integer has at most 19 digits and a sign");
    let len = size_of::<Digits>() - left.len();
    &digits[..len]
}

/// Parses an integer as Redis does, accepting only the canonical decimal form.
pub(super) fn integer(text: &[u8]) -> Option<i64> {
    if text.len() > size_of::<Digits>() {
        return None;
    }
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let shortest = match digits {
        [b'0'] => text.len() == 1,
        [first, ..] => *first != b'0' && digits.iter().all(u8::is_ascii_digit),
        [] => false,
    };
    if shortest { std::str::from_utf8(text).ok()?.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(a: &str, b: &str) -> Option<String> {
        let sum = Decimal::parse(a.as_bytes())?.add(Decimal::parse(b.as_bytes())?)?;
        let mut out = Vec::new();
        sum.write(&mut out);
        Some(String::from_utf8(out).unwrap())
    }

    #[test]
    fn sums_match_redis_documentation() {
        for (a, b, expected) in [
            ("10.50", "0.1", "10.6"),
            ("10.6", "-5", "5.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("0.1", "0.2", "0.3"),
            ("3", "1.5", "4.5"),
            ("-1", "1", "0"),
            ("-0.5", "0.25", "-0.25"),
            (".5", "1.", "1.5"),
            ("1e-17", "0", "0.00000000000000001"),
            ("1e-18", "0", "0"),
            ("5e-18", "0", "0.00000000000000001"),
            ("100000000000000000000", "1e0", "100000000000000000001"),
        ] {
            assert_eq!(sum(a, b).as_deref(), Some(expected), "{a} + {b}");
        }
    }

    #[test]
    fn invalid_or_oversized_numbers_are_rejected() {
        for text in [
            "",
            "-",
            ".",
            "abc",
            "1 ",
            " 1",
            "1e",
            "e5",
            "1e5.0",
            "1.2.3",
            "0x10",
            "inf",
            "nan",
            "1e22",
            "1e99999999999",
        ] {
            assert_eq!(Decimal::parse(text.as_bytes()), None, "{text}");
        }
        let digits = [b"0.".to_vec(), vec![b'9'; 1 << 20]].concat();
        assert_eq!(Decimal::parse(&digits), Some(Decimal(ONE)));
    }
}
