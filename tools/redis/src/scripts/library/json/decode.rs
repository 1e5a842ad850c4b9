//! `cjson.decode`. It builds the values straight in Lua's heap.

use crate::scripts::lua::{Error, Index, Result, Stack};
use crate::scripts::memory::Buffer;
use crate::scripts::meter::{NUMBER_WORK, PARSED_BYTES};
use crate::scripts::numbers;
use crate::scripts::session::{DEPTH_MAX, JsonSettings};

pub(super) fn decode(stack: &mut Stack<'_>) -> Result<Index> {
    let text = stack.text_argument(1)?;
    if matches!(text, [0, _, ..] | [_, 0, ..]) {
        return Err(Error::new("JSON parser does not support UTF-16 or UTF-32"));
    }
    stack.charge(text.len() / (2 * PARSED_BYTES))?;
    let mut decoder = Decoder { settings: stack.session.json.get(), stack, text, at: 0, start: 0 };
    let token = decoder.token()?;
    decoder.value(token, 0)?;
    decoder.expect(Token::End, "the end").map(|()| 1)
}

/// Reading a string or another scalar pushes its value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    /// One of `{}[],:`.
    Mark(u8),
    Text,
    Number,
    Boolean,
    Null,
    End,
    Invalid(&'static str),
}

impl Token {
    fn name(self) -> &'static str {
        match self {
            Token::Mark(b'{') => "T_OBJ_BEGIN",
            Token::Mark(b'}') => "T_OBJ_END",
            Token::Mark(b'[') => "T_ARR_BEGIN",
            Token::Mark(b']') => "T_ARR_END",
            Token::Mark(b':') => "T_COLON",
            Token::Mark(_) => "T_COMMA",
            Token::Text => "T_STRING",
            Token::Number => "T_NUMBER",
            Token::Boolean => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(reason) => reason,
        }
    }
}

struct Decoder<'s, 'a> {
    stack: &'s mut Stack<'a>,
    settings: JsonSettings,
    text: &'a [u8],
    at: usize,
    /// Where the last token starts, or where it is invalid.
    start: usize,
}

impl Decoder<'_, '_> {
    /// Completes the value that starts with `token`, at the top of the stack.
    fn value(&mut self, token: Token, depth: usize) -> Result<()> {
        let close = match token {
            Token::Text | Token::Number | Token::Boolean | Token::Null => return Ok(()),
            Token::Mark(b'[') => b']',
            Token::Mark(b'{') => b'}',
            _ => return Err(self.unexpected(token, "value")),
        };
        let (table, mut len) = (self.open(depth + 1)?, 0);
        while let Some(token) = self.next_member(close, len == 0)? {
            self.value(token, depth + 1)?;
            len += 1;
            if close == b']' { self.stack.set_element(table, len) } else { self.stack.set(table) }?;
        }
        Ok(())
    }

    fn open(&mut self, depth: usize) -> Result<Index> {
        if depth > self.settings.decode_depth_max.min(DEPTH_MAX) {
            let text = format!("Found too many nested data structures ({depth}) at character {}", self.at);
            return Err(Error::new(text));
        }
        self.stack.push_table(0)
    }

    /// Reads up to the first token of a member's value. In an object, that pushes its name.
    fn next_member(&mut self, close: u8, is_first: bool) -> Result<Option<Token>> {
        let token = match self.token()? {
            token if token == Token::Mark(close) => return Ok(None),
            token if is_first => token,
            Token::Mark(b',') => self.token()?,
            token if close == b']' => return Err(self.unexpected(token, "comma or array end")),
            token => return Err(self.unexpected(token, "comma or object end")),
        };
        match token {
            _ if close == b']' => Ok(Some(token)),
            Token::Text => self.expect(Token::Mark(b':'), "colon").and_then(|()| self.token().map(Some)),
            _ => Err(self.unexpected(token, "object key string")),
        }
    }

    fn expect(&mut self, expected: Token, name: &str) -> Result<()> {
        let token = self.token()?;
        if token == expected { Ok(()) } else { Err(self.unexpected(token, name)) }
    }

    fn unexpected(&self, token: Token, expected: &str) -> Error {
        Error::new(format!("Expected {expected} but found {} at character {}", token.name(), self.start + 1))
    }

    fn token(&mut self) -> Result<Token> {
        self.stack.charge(2)?;
        self.at += self.text[self.at..].iter().take_while(|byte| b" \t\n\r".contains(byte)).count();
        self.start = self.at;
        let rest = &self.text[self.at..];
        let (token, len) = match rest {
            [] | [0, ..] => (Token::End, 0),
            [mark @ (b'{' | b'}' | b'[' | b']' | b',' | b':'), ..] => (Token::Mark(*mark), 1),
            [b'"', ..] => return self.string(),
            [b't', b'r', b'u', b'e', ..] => self.stack.push_boolean(true).map(|_| (Token::Boolean, 4))?,
            [b'f', b'a', b'l', b's', b'e', ..] => {
                self.stack.push_boolean(false).map(|_| (Token::Boolean, 5))?
            }
            [b'n', b'u', b'l', b'l', ..] => self.stack.push_null().map(|_| (Token::Null, 4))?,
            [first, ..] => {
                let is_plain = matches!(first, b'-' | b'0'..=b'9');
                match (is_plain, is_beyond_json(rest), self.settings.decodes_invalid == 1) {
                    (true, true, false) => (Token::Invalid("invalid number"), 0),
                    (true, ..) | (false, true, true) => self.number(rest)?,
                    _ => (Token::Invalid("invalid token"), 0),
                }
            }
        };
        self.at += len;
        Ok(token)
    }

    fn number(&mut self, rest: &[u8]) -> Result<(Token, usize)> {
        let Some((number, len)) = numbers::leading(rest) else {
            return Ok((Token::Invalid("invalid number"), 0));
        };
        self.stack.charge(NUMBER_WORK / 2 + len / PARSED_BYTES)?;
        self.stack.push_number(number).map(|_| (Token::Number, len))
    }

    fn string(&mut self) -> Result<Token> {
        let mut out = Buffer::new(self.stack.meter);
        self.at += 1;
        loop {
            let rest = &self.text[self.at..];
            let (plain, rest) = rest.split_at(memchr::memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len()));
            self.at += plain.len();
            let mut letter = [0; 4];
            let escaped = match rest {
                [b'"', ..] => {
                    self.at += 1;
                    let text = if out.is_empty() { plain } else { out.put(plain).map(|()| &*out)? };
                    return self.stack.push_text(text).map(|_| Token::Text);
                }
                [b'\\', b'u', ..] => unicode_escape(rest)
                    .map(|(found, len)| (found.encode_utf8(&mut letter).as_bytes(), len))
                    .ok_or("invalid unicode escape code"),
                [b'\\', behind @ ..] => b"\"\\/bfnrt"
                    .iter()
                    .position(|known| Some(known) == behind.first())
                    .map(|n| (&b"\"\\/\x08\x0c\n\r\t"[n..=n], 2))
                    .ok_or("invalid escape code"),
                _ => Err("unexpected end of string"),
            };
            let (bytes, len) = match escaped {
                Ok(escaped) => escaped,
                Err(reason) => {
                    self.start = self.at;
                    return Ok(Token::Invalid(reason));
                }
            };
            self.stack.charge(3)?;
            out.put(plain)?;
            out.put(bytes)?;
            self.at += len;
        }
    }
}

/// Whether a text starts with a number that C reads, but that JSON does not have.
fn is_beyond_json(text: &[u8]) -> bool {
    match text.strip_prefix(b"-").unwrap_or(text) {
        [b'0', b'x' | b'X' | b'0'..=b'9', ..] => true,
        [a, b, c, ..] if [b"inf", b"nan"].iter().any(|word| [*a, *b, *c].eq_ignore_ascii_case(*word)) => true,
        _ => text.starts_with(b"+"),
    }
}

/// Reads `\uXXXX`, or a surrogate pair of those. Returns the character and the bytes read.
fn unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        digits.iter().try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
    };
    let found = char::decode_utf16([Some(unit(0)?), unit(6)].into_iter().flatten()).next()?.ok()?;
    Some((found, 6 * found.len_utf16()))
}
