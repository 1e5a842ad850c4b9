//! Glob patterns for KEYS and SCAN.

/// The maximum pattern length. Matching can take time proportional to pattern length times key length.
pub const PATTERN_BYTES_MAX: usize = 1_024;

/// Whether `text` matches `pattern`. `*` matches any bytes, `?` one byte, and `[a-z]` or `[^a-z]` one byte of
/// a class; `\` escapes the next byte. This follows Redis 7, even for unterminated classes.
pub fn matches(mut pattern: &[u8], mut text: &[u8]) -> bool {
    // The backtracking point: the pattern after the last star, and the text if that star consumes one more
    // byte. Earlier stars never need to consume more.
    let mut retry: Option<(&[u8], &[u8])> = None;
    loop {
        if let Some((b'*', rest)) = pattern.split_first() {
            pattern = rest;
            retry = Some((rest, text));
            continue;
        }
        let matched = match (text.split_first(), pattern.is_empty()) {
            (None, true) => return true,
            (None, false) => return false,
            (Some(_), true) => None,
            (Some((byte, rest)), false) => one(pattern, *byte).map(|pattern| (pattern, rest)),
        };
        (pattern, text) = match (matched, retry) {
            (Some(next), _) => next,
            (None, Some((behind, from))) => {
                let Some((_, from)) = from.split_first() else { return false };
                retry = Some((behind, from));
                (behind, from)
            }
            (None, None) => return false,
        };
    }
}

/// Matches one byte against the pattern's first element, which must exist and not be a star. Returns the rest
/// of the pattern.
fn one(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [b'?', rest @ ..] => Some(rest),
        [b'[', class @ ..] => {
            let (is_in, rest) = in_class(class, byte);
            is_in.then_some(rest)
        }
        [b'\\', escaped, rest @ ..] => (*escaped == byte).then_some(rest),
        [literal, rest @ ..] => (*literal == byte).then_some(rest),
        [] => None,
    }
}

/// `class` starts just after a `[`. Returns whether the byte matches, and the pattern after the class.
fn in_class(class: &[u8], byte: u8) -> (bool, &[u8]) {
    let (negated, mut rest) = match class {
        [b'^', rest @ ..] => (true, rest),
        _ => (false, class),
    };
    let mut found = false;
    loop {
        rest = match rest {
            [] => break,
            [b']', behind @ ..] => {
                rest = behind;
                break;
            }
            [b'\\', escaped, behind @ ..] => {
                found |= *escaped == byte;
                behind
            }
            [from, b'-', to, behind @ ..] => {
                found |= (*from.min(to)..=*from.max(to)).contains(&byte);
                behind
            }
            [literal, behind @ ..] => {
                found |= *literal == byte;
                behind
            }
        };
    }
    (found != negated, rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, text, expected) in [
            ("", "", true),
            ("", "a", false),
            ("*", "", true),
            ("*", "anything", true),
            ("a*", "abc", true),
            ("*c", "abc", true),
            ("*b*", "abc", true),
            ("a*d", "abc", false),
            ("a**c", "abc", true),
            ("*ab", "aab", true),
            ("*a*b*a", "aabba", true),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-c]llo", "hbllo", true),
            ("h[c-a]llo", "hbllo", true),
            ("h[a-c]llo", "hdllo", false),
            ("[\\]]", "]", true),
            ("a\\*c", "a*c", true),
            ("a\\*c", "abc", false),
            ("[ab", "a", true),
            ("[ab", "c", false),
            ("key:*:x", "key:12:34:x", true),
            ("key:*:x", "key:12:34:y", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn many_stars_match_in_quadratic_time() {
        let text = vec![b'a'; 20_000];
        let pattern = [b"a*".repeat(100), b"b".to_vec()].concat();
        assert!(!matches(&pattern, &text));
    }
}
