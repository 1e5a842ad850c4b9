//! Lua patterns that count their work. The C implementation cannot be interrupted, so backtracking over a long string could block a
//! core for minutes.
//!
//! The semantics are those of Lua 5.1 (reference manual, section 5.4.1).

/// Captures of one pattern.
const CAPTURES_MAX: usize = 32;
/// The maximum recursion depth of a match.
const DEPTH_MAX: usize = 200;
/// Examining this many bytes of a set is one unit of work.
const SET_BYTES: usize = 8;

/// Why matching was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PatternError {
    #[error("malformed pattern (ends with '%')")]
    EndsWithEscape,
    #[error("malformed pattern (missing ']')")]
    OpenSet,
    #[error("missing '[' after '%f' in pattern")]
    NoSetBehindFrontier,
    #[error("unbalanced pattern")]
    Unbalanced,
    #[error("invalid capture index")]
    NoSuchCapture,
    #[error("invalid pattern capture")]
    NotOpen,
    #[error("unfinished capture")]
    Unfinished,
    #[error("too many captures")]
    TooManyCaptures,
    #[error("pattern too complex")]
    TooComplex,
    #[error("the script has reached its limit")]
    Stopped,
}

type Result<T> = std::result::Result<T, PatternError>;

/// The result of one capture group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Capture {
    Open(usize),
    Position(usize),
    Text(usize, usize),
}

/// A text that is searched for a pattern.
pub(super) struct Matcher<'a, C> {
    text: &'a [u8],
    pattern: &'a [u8],
    captures: [Capture; CAPTURES_MAX],
    level: usize,
    depth: usize,
    /// Called with the work of each step; false ends the search.
    continues: C,
}

impl<'a, C: FnMut(usize) -> bool> Matcher<'a, C> {
    pub(super) fn new(text: &'a [u8], pattern: &'a [u8], continues: C) -> Matcher<'a, C> {
        let captures = [Capture::Open(0); CAPTURES_MAX];
        Matcher { text, pattern, captures, level: 0, depth: 0, continues }
    }

    /// The end of the match that begins at `start`.
    pub(super) fn match_at(&mut self, start: usize) -> Result<Option<usize>> {
        (self.level, self.depth) = (0, 0);
        self.run(start, 0)
    }

    /// The captures of the last match, or the whole match if the pattern has none.
    pub(super) fn captures(&self, start: usize, end: usize) -> Result<Vec<Capture>> {
        match &self.captures[..self.level] {
            [] => Ok(vec![Capture::Text(start, end)]),
            found if found.iter().any(|capture| matches!(capture, Capture::Open(_))) => {
                Err(PatternError::Unfinished)
            }
            found => Ok(found.to_vec()),
        }
    }

    /// Whether the pattern has captures of its own.
    pub(super) fn has_captures(&self) -> bool {
        self.level > 0
    }

    fn run(&mut self, mut at: usize, mut item: usize) -> Result<Option<usize>> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(PatternError::TooComplex);
        }
        let found = loop {
            self.step(0)?;
            let next = self.pattern.get(item + 1).copied();
            match (self.pattern.get(item), next) {
                (None, _) => break Some(at),
                (Some(b'('), Some(b')')) => break self.open(Capture::Position(at), at, item + 2)?,
                (Some(b'('), _) => break self.open(Capture::Open(at), at, item + 1)?,
                (Some(b')'), _) => break self.close(at, item + 1)?,
                (Some(b'%'), Some(b'b')) => match self.balanced(at, item + 2)? {
                    Some(end) => (at, item) = (end, item + 4),
                    None => break None,
                },
                (Some(b'%'), Some(b'f')) => {
                    item += 2;
                    if self.pattern.get(item) != Some(&b'[') {
                        return Err(PatternError::NoSetBehindFrontier);
                    }
                    let end = self.item_end(item)?;
                    self.step_over(end - item)?;
                    let before = if at == 0 { 0 } else { self.text[at - 1] };
                    let here = self.text.get(at).copied().unwrap_or(0);
                    if self.in_set(before, item, end - 1) || !self.in_set(here, item, end - 1) {
                        break None;
                    }
                    item = end;
                }
                (Some(b'%'), Some(digit @ b'0'..=b'9')) => {
                    let Capture::Text(start, end) = self.capture(digit)? else { break None };
                    let text = &self.text[start..end];
                    self.step_over(text.len() / SET_BYTES)?;
                    if !self.text[at..].starts_with(text) {
                        break None;
                    }
                    (at, item) = (at + text.len(), item + 2);
                }
                (Some(b'$'), None) => break (at == self.text.len()).then_some(at),
                _ => {
                    let end = self.item_end(item)?;
                    self.step_over(end - item)?;
                    let fits = self.fits(at, item, end);
                    match self.pattern.get(end) {
                        Some(b'?') => {
                            if fits && let Some(found) = self.run(at + 1, end + 1)? {
                                break Some(found);
                            }
                            item = end + 1;
                        }
                        Some(b'*') => break self.longest(at, item, end)?,
                        Some(b'+') => break if fits { self.longest(at + 1, item, end)? } else { None },
                        Some(b'-') => break self.shortest(at, item, end)?,
                        _ if fits => (at, item) = (at + 1, end),
                        _ => break None,
                    }
                }
            }
        };
        self.depth -= 1;
        Ok(found)
    }

    /// Charges for a step that examines a set of `bytes`.
    #[inline]
    fn step(&mut self, bytes: usize) -> Result<()> {
        if (self.continues)(1 + bytes / SET_BYTES) { Ok(()) } else { Err(PatternError::Stopped) }
    }

    /// The same, where a short set is covered by a step that is charged anyway.
    #[inline]
    fn step_over(&mut self, bytes: usize) -> Result<()> {
        if bytes < SET_BYTES { Ok(()) } else { self.step(bytes) }
    }

    fn open(&mut self, capture: Capture, at: usize, item: usize) -> Result<Option<usize>> {
        let place = self.captures.get_mut(self.level).ok_or(PatternError::TooManyCaptures)?;
        *place = capture;
        self.level += 1;
        let found = self.run(at, item)?;
        if found.is_none() {
            self.level -= 1;
        }
        Ok(found)
    }

    fn close(&mut self, at: usize, item: usize) -> Result<Option<usize>> {
        let open =
            self.captures[..self.level].iter().rposition(|capture| matches!(capture, Capture::Open(_)));
        let open = open.ok_or(PatternError::NotOpen)?;
        let Capture::Open(start) = self.captures[open] else { return Err(PatternError::NotOpen) };
        self.captures[open] = Capture::Text(start, at);
        let found = self.run(at, item)?;
        if found.is_none() {
            self.captures[open] = Capture::Open(start);
        }
        Ok(found)
    }

    fn capture(&self, digit: u8) -> Result<Capture> {
        let number = usize::from(digit - b'0');
        match number.checked_sub(1).and_then(|n| self.captures[..self.level].get(n)) {
            Some(Capture::Open(_)) | None => Err(PatternError::NoSuchCapture),
            Some(capture) => Ok(*capture),
        }
    }

    fn longest(&mut self, at: usize, item: usize, end: usize) -> Result<Option<usize>> {
        let mut count = 0;
        while self.fits(at + count, item, end) {
            count += 1;
            self.step(end - item)?;
        }
        loop {
            if let Some(found) = self.run(at + count, end + 1)? {
                return Ok(Some(found));
            }
            match count.checked_sub(1) {
                Some(fewer) => count = fewer,
                None => return Ok(None),
            }
        }
    }

    fn shortest(&mut self, mut at: usize, item: usize, end: usize) -> Result<Option<usize>> {
        loop {
            if let Some(found) = self.run(at, end + 1)? {
                return Ok(Some(found));
            }
            self.step_over(end - item)?;
            if !self.fits(at, item, end) {
                return Ok(None);
            }
            at += 1;
        }
    }

    /// The end of a text that begins and ends with the two characters of `%bxy`, balanced.
    fn balanced(&mut self, at: usize, item: usize) -> Result<Option<usize>> {
        let &[open, close, ..] = &self.pattern[item..] else { return Err(PatternError::Unbalanced) };
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1;
        for (n, byte) in self.text[at + 1..].iter().enumerate() {
            self.step(0)?;
            if *byte == close {
                depth -= 1;
                if depth == 0 {
                    return Ok(Some(at + n + 2));
                }
            } else if *byte == open {
                depth += 1;
            }
        }
        Ok(None)
    }

    /// Where the item that begins at `item` ends: a character, a class, or a set.
    fn item_end(&self, item: usize) -> Result<usize> {
        match self.pattern[item] {
            b'%' if item + 1 == self.pattern.len() => Err(PatternError::EndsWithEscape),
            b'%' => Ok(item + 2),
            b'[' => {
                let mut at = item + 1;
                if self.pattern.get(at) == Some(&b'^') {
                    at += 1;
                }
                // A leading bracket is a member of the set.
                loop {
                    let byte = *self.pattern.get(at).ok_or(PatternError::OpenSet)?;
                    at += if byte == b'%' { 2 } else { 1 };
                    if self.pattern.get(at) == Some(&b']') {
                        return Ok(at + 1);
                    }
                }
            }
            _ => Ok(item + 1),
        }
    }

    fn fits(&self, at: usize, item: usize, end: usize) -> bool {
        let Some(&byte) = self.text.get(at) else { return false };
        match self.pattern[item] {
            b'.' => true,
            b'%' => in_class(byte, self.pattern[item + 1]),
            b'[' => self.in_set(byte, item, end - 1),
            other => other == byte,
        }
    }

    /// Whether a byte is in the set between the brackets at `open` and `close`.
    fn in_set(&self, byte: u8, open: usize, close: usize) -> bool {
        let mut at = open + 1;
        let is_wanted = self.pattern[at] != b'^';
        at += usize::from(!is_wanted);
        while at < close {
            match self.pattern[at..close] {
                [b'%', class, ..] => {
                    if in_class(byte, class) {
                        return is_wanted;
                    }
                    at += 2;
                }
                [low, b'-', high, ..] => {
                    if (low..=high).contains(&byte) {
                        return is_wanted;
                    }
                    at += 3;
                }
                _ => {
                    if self.pattern[at] == byte {
                        return is_wanted;
                    }
                    at += 1;
                }
            }
        }
        !is_wanted
    }
}

fn in_class(byte: u8, class: u8) -> bool {
    let is_in = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_in != class.is_ascii_uppercase()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn find(text: &str, pattern: &str) -> Result<Option<(usize, usize)>> {
        let mut matcher = Matcher::new(text.as_bytes(), pattern.as_bytes(), |_| true);
        for start in 0..=text.len() {
            if let Some(end) = matcher.match_at(start)? {
                matcher.captures(start, end)?;
                return Ok(Some((start, end)));
            }
        }
        Ok(None)
    }

    #[test]
    fn slow_pattern_stops_at_the_limit() {
        let text = "a".repeat(10_000);
        let mut steps = 0;
        let mut matcher = Matcher::new(text.as_bytes(), b".-.-.-.-b", |work| {
            steps += work;
            steps < 100_000
        });
        assert_eq!(matcher.match_at(0), Err(PatternError::Stopped));
    }

    proptest! {
        #[test]
        fn patterns_match_as_in_lua(text in "[ab1 ()]{0,12}", pattern in r"(%a|%d|%s|%W|a|b|\.|\[ab\]|\[\^a\]|\[%d-\]|\(|\)|%b\(\)|%f\[a\]|%1|\$|%)([*+?-]|)(%a|b|1|\)|)") {
            // Without any of these a pattern is plain text to Lua.
            prop_assume!(pattern.contains(['^', '$', '*', '+', '?', '.', '(', '[', '%', '-']));
            let lua = mlua::Lua::new();
            let search: mlua::Function = lua.globals().get::<mlua::Table>("string").unwrap().get("find").unwrap();
            let expected = search.call::<(Option<usize>, Option<usize>)>((text.as_str(), pattern.as_str()));
            match (find(&text, &pattern), expected) {
                (Ok(found), Ok((start, end))) => {
                    let expected = start.zip(end).map(|(start, end)| (start - 1, end));
                    // The caller handles anchors.
                    prop_assert_eq!(found, expected, "{:?} in {:?}", pattern, text);
                }
                (Err(_), Err(_)) => {}
                (found, expected) => prop_assert!(false, "{found:?} {expected:?}: {pattern:?} in {text:?}"),
            }
        }
    }
}
