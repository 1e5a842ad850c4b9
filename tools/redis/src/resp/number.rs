//! Numbers in the forms that Redis accepts because it leaves their parsing to the C library.

use std::ffi::CString;

/// A floating-point argument.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Float {
    /// Never NaN.
    pub(crate) value: f64,
    /// False if the text is empty, begins with a space, or is beyond a double's range. Only the bounds of a range may be like that.
    pub(crate) is_proper: bool,
}

impl Float {
    pub(crate) fn parse(text: &[u8]) -> Option<Float> {
        let (terminated, mut end) = (CString::new(text).ok()?, std::ptr::null_mut());
        // SAFETY: the string ends in a zero byte and outlives the call, `end` may be written, and errno belongs to this thread.
        let (value, is_in_range) = unsafe {
            *libc::__errno_location() = 0;
            (libc::strtod(terminated.as_ptr(), &raw mut end), *libc::__errno_location() != libc::ERANGE)
        };
        let is_whole = end.addr() - terminated.as_ptr().addr() == text.len();
        let is_proper =
            text.first().is_some_and(u8::is_ascii_graphic) && (is_in_range || value.is_subnormal());
        (is_whole && !value.is_nan()).then_some(Float { value, is_proper })
    }
}

/// Whether a text can only be a decimal number that every parser reads alike, or no number at all.
#[inline]
pub(crate) fn is_plain(text: &[u8]) -> bool {
    (1..=32).contains(&text.len()) && text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'-' | b'+'))
}

/// The cursor of a scan. An empty one is 0, and a negative one wraps around.
pub(crate) fn cursor(text: &[u8]) -> Option<u64> {
    let parse = |digits| std::str::from_utf8(digits).ok()?.parse().ok();
    match text {
        [] => Some(0),
        [b'-', b'0'..=b'9', ..] => parse(&text[1..]).map(u64::wrapping_neg),
        _ => parse(text),
    }
}
