//! Numbers as C writes and reads them, which is what scripts that were written for Redis expect.

/// The significant digits of Lua's own conversions.
pub(super) const LUA_DIGITS: usize = 14;
/// Those of a command's argument: enough to tell all doubles apart.
pub(super) const EXACT_DIGITS: usize = 17;

/// C's `%.{digits}g`, for 1 to 17 digits.
pub(super) fn text(number: f64, digits: usize) -> String {
    if !number.is_finite() {
        let sign = if number.is_sign_negative() { "-" } else { "" };
        return format!("{sign}{}", if number.is_nan() { "nan" } else { "inf" });
    }
    let whole = number as i64;
    if whole != 0 && whole as f64 == number && whole.unsigned_abs() < 10_u64.pow(digits as u32) {
        return whole.to_string();
    }
    let trim = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    match exponent.parse::<i32>().unwrap_or(0) {
        exponent if (-4..digits as i32).contains(&exponent) => {
            trim(&format!("{number:.*}", (digits as i32 - 1 - exponent) as usize))
        }
        exponent => format!("{}e{exponent:+03}", trim(mantissa)),
    }
}

/// C's `strtod`: the number that `text` starts with, and its length.
pub(super) fn leading(text: &[u8]) -> Option<(f64, usize)> {
    let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
    let mut copy: Vec<u8> = text.iter().copied().take_while(is_part).collect();
    copy.push(0);
    let (start, mut end) = (copy.as_ptr().cast(), std::ptr::null_mut());
    // SAFETY: `copy` ends with a zero byte, and `end` is a place for a pointer.
    let number = unsafe { libc::strtod(start, &mut end) };
    let len = end.addr() - start.addr();
    (len > 0).then_some((number, len))
}

/// C's conversion to a 64-bit integer on x86-64, where Redis mostly runs.
pub(super) fn truncated(number: f64) -> i64 {
    if number < -(i64::MIN as f64) { number as i64 } else { i64::MIN }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn numbers_are_written_as_by_printf(
            number in prop_oneof![any::<f64>(), -1e18..1e18, -1.0..1.0, any::<i32>().prop_map(f64::from)],
            digits in 1_usize..=17,
        ) {
            let mut out = [0_u8; 64];
            // SAFETY: the format takes an int and a double, and the size is that of `out`.
            let len = unsafe { libc::snprintf(out.as_mut_ptr().cast(), 64, c"%.*g".as_ptr(), digits as i32, number) };
            prop_assert_eq!(super::text(number, digits), String::from_utf8_lossy(&out[..len as usize]));
        }
    }
}
