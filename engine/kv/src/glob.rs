//! Glob patterns for KEYS and SCAN.

/// The maximum pattern length. Matching a long key takes one step for each of its bytes and every 64 bytes of the pattern.
pub const PATTERN_BYTES_MAX: usize = 1_024;

/// Up to this product of the two lengths, backtracking is never much slower than building an automaton.
const BACKTRACKED_MAX: usize = 1 << 18;

/// Whether `text` matches `pattern`. `*` matches any bytes, `?` one byte, and `[a-z]` or `[^a-z]` one byte of
/// a class; `\` escapes the next byte. This follows Redis 7, even for unterminated classes.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let is_long = text.len() > 256 && text.len().saturating_mul(pattern.len()) > BACKTRACKED_MAX;
    if is_long && pattern.contains(&b'*') { run_automaton(pattern, text) } else { backtrack(pattern, text) }
}

/// Follows all ways to match at once. Bit `n` of the state says that the first `n` elements other than stars match the text so far.
fn run_automaton(mut pattern: &[u8], text: &[u8]) -> bool {
    let words = pattern.len() / 64 + 1;
    // For each byte, the states that it leads into. A star lets its state stay.
    let (mut entered, mut stays, mut last) = (vec![0_u64; 256 * words], vec![0_u64; words], 0);
    while let Some((first, rest)) = pattern.split_first() {
        if *first == b'*' {
            stays[last / 64] |= 1 << (last % 64);
            pattern = rest;
            continue;
        }
        last += 1;
        for byte in (0..=u8::MAX).filter(|byte| one(pattern, *byte).0) {
            entered[usize::from(byte) * words + last / 64] |= 1 << (last % 64);
        }
        pattern = one(pattern, 0).1;
    }
    let mut state = vec![0_u64; words];
    state[0] = 1;
    for byte in text {
        let (mut carry, mut any) = (0, 0);
        for ((word, entered), stays) in
            state.iter_mut().zip(&entered[usize::from(*byte) * words..]).zip(&stays)
        {
            (*word, carry) = (((*word << 1 | carry) & entered) | (*word & stays), *word >> 63);
            any |= *word;
        }
        if any == 0 {
            return false;
        }
    }
    state[last / 64] >> (last % 64) & 1 == 1
}

fn backtrack(mut pattern: &[u8], mut text: &[u8]) -> bool {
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
            (Some((byte, rest)), false) => {
                let (is_match, behind) = one(pattern, *byte);
                is_match.then_some((behind, rest))
            }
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

/// Matches one byte against the pattern's first element, which must not be a star. Also returns the rest of the pattern.
fn one(pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    match pattern {
        [b'?', rest @ ..] => (true, rest),
        [b'[', class @ ..] => in_class(class, byte),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte, rest),
        [] => (false, pattern),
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
    fn long_pattern_matches_long_key() {
        // Backtracking would take a hundred million steps.
        let mut text = vec![b'a'; 100_000];
        let pattern = [&b"*"[..], &[b'a'; 1_000], b"b"].concat();
        assert!(!matches(&pattern, &text));
        text.push(b'b');
        assert!(matches(&pattern, &text));
    }

    proptest::proptest! {
        #[test]
        fn automaton_agrees_with_backtracking(
            pattern in r"([ab*?*]|\[\^?[ab-]{0,3}\]?|\\[*a]?){0,6}",
            text in "[ab*]{0,6}",
            padding in 58..66_usize,
        ) {
            let [pattern, text] = [pattern, text].map(|end| ("a".repeat(padding) + &end).into_bytes());
            assert_eq!(run_automaton(&pattern, &text), backtrack(&pattern, &text));
        }
    }
}
