//! The zero-copy request parser.
//!
//! General RESP crates build a tree of owned frames. Requests are only ever arrays of bulk strings or inline lines, so this
//! parser works in the receive buffer without copying or allocating. It resumes where it stopped, so its cost is linear however a
//! request is fragmented.

/// Longest line: an inline request, or the number after `*` or `$`. As in Redis.
const LINE_BYTES_MAX: usize = 64 * 1024;
/// Spans kept allocated between requests.
const SPANS_KEPT: usize = 1_024;
/// A larger length is a protocol error, as in Redis.
const LENGTH_MAX: i64 = 512 << 20;
const COUNT_MAX: i64 = i32::MAX as i64;

/// Malformed input. As in Redis, the client gets an error and the connection closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("too big inline request")]
    InlineTooLong,
    #[error("unbalanced quotes in request")]
    UnbalancedQuotes,
    #[error("too big mbulk count string")]
    CountTooLong,
    #[error("invalid multibulk length")]
    Count,
    #[error("too big bulk count string")]
    LengthTooLong,
    #[error("expected '$', got '{found}'")]
    ExpectedBulk { found: char },
    #[error("invalid bulk length")]
    Length,
    #[error("expected CRLF")]
    ExpectedCrlf,
}

/// A request that exceeds a limit. It is read and discarded, and the connection stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TooLarge {
    #[error("an argument of {bytes} bytes is over the limit of {limit} (limits.payload_bytes)")]
    Argument { bytes: u32, limit: u32 },
    #[error("the request is over the limit of {limit} bytes (clients.request_bytes_max)")]
    Request { limit: u32 },
    #[error("{count} arguments are over the limit of {limit} (clients.arguments_max)")]
    Arguments { count: u32, limit: u32 },
    #[error("the node has no memory for the request")]
    NoMemory,
}

/// Bounds of one request.
#[derive(Clone, Copy, Debug)]
pub struct RequestLimits {
    pub arguments_max: u32,
    pub argument_bytes_max: u32,
    pub request_bytes_max: u32,
}

/// What [`Parser::parse`] found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parsed {
    /// More input is needed.
    Incomplete,
    /// A complete request of this many bytes, available from [`Parser::arguments`] until the next call. An empty line has no
    /// arguments.
    Request(usize),
    /// This many bytes of an oversized request can be discarded. Pass the following bytes to the next call.
    Skipped(usize),
    /// The last bytes of an oversized request.
    Refused(usize, TooLarge),
}

#[derive(Clone, Copy, Debug)]
enum ParseState {
    Start,
    /// Expecting a length, with this many arguments remaining.
    Length(u32),
    /// Expecting an argument: its length, and the number of arguments after it.
    Bytes(u32, u32),
}

/// The arguments of a request.
#[derive(Clone, Copy, Debug)]
pub struct Arguments<'a> {
    data: &'a [u8],
    spans: &'a [(u32, u32)],
}

impl<'a> Arguments<'a> {
    /// `spans` holds each argument's start and end in `data`.
    #[inline]
    pub fn new(data: &'a [u8], spans: &'a [(u32, u32)]) -> Arguments<'a> {
        Arguments { data, spans }
    }

    #[inline]
    pub fn len(self) -> usize {
        self.spans.len()
    }

    #[inline]
    pub fn is_empty(self) -> bool {
        self.spans.is_empty()
    }

    /// Argument `n`; panics beyond the end.
    #[inline]
    pub fn get(self, n: usize) -> &'a [u8] {
        let (start, end) = self.spans[n];
        &self.data[start as usize..end as usize]
    }

    /// The arguments without the first `n`.
    #[inline]
    pub fn behind(self, n: usize) -> Arguments<'a> {
        Arguments { spans: &self.spans[n.min(self.spans.len())..], ..self }
    }

    /// The arguments from `n` on.
    #[inline]
    pub fn from(self, n: usize) -> impl ExactSizeIterator<Item = &'a [u8]> + Clone {
        let data = self.data;
        self.spans[n.min(self.spans.len())..]
            .iter()
            .map(move |&(start, end)| &data[start as usize..end as usize])
    }
}

/// One connection's parser state.
#[derive(Debug)]
pub struct Parser {
    limits: RequestLimits,
    state: ParseState,
    /// The number of bytes of the current request parsed so far.
    position: usize,
    /// The arguments parsed so far. Offsets refer to `unescaped` for an inline request, and otherwise to the start of the
    /// request.
    spans: Vec<(u32, u32)>,
    unescaped: Vec<u8>,
    inline: bool,
    /// The last call returned a request, so the next call starts a new one.
    done: bool,
    /// Why the current request is being skipped.
    too_large: Option<TooLarge>,
}

impl Parser {
    #[inline]
    pub fn new(limits: RequestLimits) -> Parser {
        Parser {
            limits,
            state: ParseState::Start,
            position: 0,
            spans: Vec::new(),
            unescaped: Vec::new(),
            inline: false,
            done: false,
            too_large: None,
        }
    }

    /// Continues parsing. `input` must start at the first byte of the current request or, after [`Parsed::Skipped`], at the first
    /// byte not skipped.
    #[inline]
    pub fn parse(&mut self, input: &[u8]) -> Result<Parsed, ProtocolError> {
        if self.done {
            self.reset();
        }
        let parsed = match (self.state, input.first()) {
            (ParseState::Start, None) => return Ok(Parsed::Incomplete),
            (ParseState::Start, Some(b'*')) => match self.read_count(input)? {
                Some(0) => Parsed::Request(self.position),
                Some(_) => self.read_arguments(input)?,
                None => Parsed::Incomplete,
            },
            (ParseState::Start, Some(_)) => self.read_inline(input)?,
            _ => self.read_arguments(input)?,
        };
        self.done = matches!(parsed, Parsed::Request(_) | Parsed::Refused(..));
        Ok(parsed)
    }

    /// The arguments of the request just returned. Pass the same `input`.
    #[inline]
    pub fn arguments<'a>(&'a self, input: &'a [u8]) -> Arguments<'a> {
        Arguments { data: if self.inline { &self.unescaped } else { input }, spans: &self.spans }
    }

    /// Skips the incomplete request. Returns false if it is skipped already, or is a line, which is short.
    #[inline]
    pub fn refuse(&mut self) -> bool {
        let refuses = self.too_large.is_none() && !matches!(self.state, ParseState::Start);
        if refuses {
            (self.too_large, self.spans) = (Some(TooLarge::NoMemory), Vec::new());
        }
        refuses
    }

    /// Frees the arguments of the request just returned.
    #[inline]
    pub fn forget_request(&mut self) {
        if self.done {
            self.reset();
        }
    }

    /// The size of its allocations.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        self.spans.capacity() * size_of::<(u32, u32)>() + self.unescaped.capacity()
    }

    #[inline]
    fn reset(&mut self) {
        self.state = ParseState::Start;
        self.position = 0;
        self.inline = false;
        self.done = false;
        self.too_large = None;
        self.spans.clear();
        self.spans.shrink_to(SPANS_KEPT);
        self.unescaped = Vec::new();
    }

    /// Reads `*count`. A negative count becomes zero. Returns `None` if it is incomplete.
    #[inline]
    fn read_count(&mut self, input: &[u8]) -> Result<Option<u32>, ProtocolError> {
        let Some(line) = line(input, 1, ProtocolError::CountTooLong)? else { return Ok(None) };
        let count = decimal(line).filter(|count| *count <= COUNT_MAX).ok_or(ProtocolError::Count)?;
        self.position = line.len() + 3;
        let count = count.max(0) as u32;
        let limit = self.limits.arguments_max;
        if count > limit {
            self.too_large = Some(TooLarge::Arguments { count, limit });
        }
        self.state = ParseState::Length(count);
        // The count is untrusted, so reserve only a little and grow as arguments arrive.
        self.spans.reserve(count.min(16) as usize);
        Ok(Some(count))
    }

    #[inline]
    fn read_arguments(&mut self, input: &[u8]) -> Result<Parsed, ProtocolError> {
        loop {
            match self.state {
                ParseState::Start => unreachable!("a count was read"),
                ParseState::Length(0) => {
                    return Ok(match self.too_large {
                        None => Parsed::Request(self.position),
                        Some(why) => Parsed::Refused(self.position, why),
                    });
                }
                ParseState::Length(count) => {
                    let Some(len) = self.read_length(input)? else { return Ok(self.incomplete()) };
                    self.state = ParseState::Bytes(len, count - 1);
                }
                ParseState::Bytes(len, after) if self.too_large.is_some() => {
                    let there = (input.len() - self.position).min(len as usize);
                    self.position += there;
                    self.state = ParseState::Bytes(len - there as u32, after);
                    // Input remains only if the argument was complete.
                    let Some(crlf) = input.get(self.position..self.position + 2) else {
                        return Ok(self.incomplete());
                    };
                    self.end_argument(crlf, after)?;
                }
                ParseState::Bytes(len, after) => {
                    let end = self.position + len as usize;
                    let Some(crlf) = input.get(end..end + 2) else { return Ok(Parsed::Incomplete) };
                    self.spans.push((self.position as u32, end as u32));
                    self.position = end;
                    self.end_argument(crlf, after)?;
                }
            }
        }
    }

    /// Reads `$length`. Returns `None` if it is incomplete.
    #[inline]
    fn read_length(&mut self, input: &[u8]) -> Result<Option<u32>, ProtocolError> {
        let Some(&kind) = input.get(self.position) else { return Ok(None) };
        if kind != b'$' {
            let found = if kind.is_ascii_graphic() { char::from(kind) } else { '?' };
            return Err(ProtocolError::ExpectedBulk { found });
        }
        let Some(line) = line(input, self.position + 1, ProtocolError::LengthTooLong)? else {
            return Ok(None);
        };
        let len = decimal(line).filter(|len| (0..=LENGTH_MAX).contains(len)).ok_or(ProtocolError::Length)?;
        let len = len as u32;
        self.position += line.len() + 3;
        if self.too_large.is_none() {
            let RequestLimits { argument_bytes_max, request_bytes_max, .. } = self.limits;
            let end = self.position as u64 + u64::from(len) + 2;
            if len > argument_bytes_max {
                self.too_large = Some(TooLarge::Argument { bytes: len, limit: argument_bytes_max });
            } else if end > u64::from(request_bytes_max) {
                self.too_large = Some(TooLarge::Request { limit: request_bytes_max });
            }
        }
        Ok(Some(len))
    }

    /// Checks the CRLF after an argument.
    #[inline]
    fn end_argument(&mut self, crlf: &[u8], after: u32) -> Result<(), ProtocolError> {
        if crlf != b"\r\n" {
            return Err(ProtocolError::ExpectedCrlf);
        }
        self.position += 2;
        self.state = ParseState::Length(after);
        Ok(())
    }

    /// Requests more input, and releases the bytes read so far if the request is oversized.
    #[inline]
    fn incomplete(&mut self) -> Parsed {
        if self.too_large.is_none() || self.position == 0 {
            return Parsed::Incomplete;
        }
        Parsed::Skipped(std::mem::take(&mut self.position))
    }

    #[inline]
    fn read_inline(&mut self, input: &[u8]) -> Result<Parsed, ProtocolError> {
        let Some(len) = input[self.position..].iter().position(|&byte| byte == b'\n') else {
            self.position = input.len();
            let too_long = input.len() > LINE_BYTES_MAX;
            return if too_long { Err(ProtocolError::InlineTooLong) } else { Ok(Parsed::Incomplete) };
        };
        let end = self.position + len;
        if end > LINE_BYTES_MAX {
            return Err(ProtocolError::InlineTooLong);
        }
        let line = &input[..end];
        self.inline = true;
        self.split_words(line.strip_suffix(b"\r").unwrap_or(line))?;
        self.position = end + 1;
        Ok(Parsed::Request(end + 1))
    }

    /// Splits an inline request into words as `sdssplitargs` of Redis does: "..." with \n \r \t \b \a \xHH and \" escapes,
    /// '...' with \' only; a closing quote must be followed by a space or the end.
    #[inline]
    fn split_words(&mut self, line: &[u8]) -> Result<(), ProtocolError> {
        let mut at = 0;
        loop {
            while line.get(at).is_some_and(|byte| byte.is_ascii_whitespace() || *byte == 0x0b) {
                at += 1;
            }
            if at == line.len() {
                return Ok(());
            }
            let start = self.unescaped.len() as u32;
            at = self.read_word(line, at)?;
            self.spans.push((start, self.unescaped.len() as u32));
        }
    }

    #[inline]
    fn read_word(&mut self, line: &[u8], mut at: usize) -> Result<usize, ProtocolError> {
        let is_space = |byte: u8| byte.is_ascii_whitespace() || byte == 0x0b || byte == 0;
        let mut quote = None;
        loop {
            let Some(&byte) = line.get(at) else {
                return if quote.is_none() { Ok(at) } else { Err(ProtocolError::UnbalancedQuotes) };
            };
            let rest = &line[at..];
            match (quote, byte) {
                (None, byte) if is_space(byte) => return Ok(at + 1),
                (None, b'"' | b'\'') => quote = Some(byte),
                (Some(open), byte) if open == byte => {
                    if rest.get(1).is_some_and(|&next| !is_space(next)) {
                        return Err(ProtocolError::UnbalancedQuotes);
                    }
                    return Ok(at + 1);
                }
                (Some(b'\''), b'\\') if rest.get(1) == Some(&b'\'') => {
                    self.unescaped.push(b'\'');
                    at += 1;
                }
                (Some(b'"'), b'\\') if rest.len() > 1 => {
                    let (value, taken) = unescape(rest);
                    self.unescaped.push(value);
                    at += taken;
                    continue;
                }
                (_, byte) => self.unescaped.push(byte),
            }
            at += 1;
        }
    }
}

/// The byte an escape in double quotes stands for, and its length.
#[inline]
fn unescape(escape: &[u8]) -> (u8, usize) {
    let hex =
        |byte: Option<&u8>| byte.and_then(|&byte| char::from(byte).to_digit(16)).map(|digit| digit as u8);
    if let (b'x', Some(high), Some(low)) = (escape[1], hex(escape.get(2)), hex(escape.get(3))) {
        return (high << 4 | low, 4);
    }
    let value = match escape[1] {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => other,
    };
    (value, 2)
}

/// The bytes from `start` up to CRLF, `None` if it is not there yet.
#[inline]
fn line(input: &[u8], start: usize, too_long: ProtocolError) -> Result<Option<&[u8]>, ProtocolError> {
    let rest = &input[start.min(input.len())..];
    match rest.iter().take(LINE_BYTES_MAX).position(|&byte| byte == b'\r') {
        Some(end) => match rest.get(end + 1) {
            Some(b'\n') => Ok(Some(&rest[..end])),
            Some(_) => Err(ProtocolError::ExpectedCrlf),
            None => Ok(None),
        },
        None if rest.len() >= LINE_BYTES_MAX => Err(too_long),
        None => Ok(None),
    }
}

/// A decimal number the way Redis reads them: no sign but minus, no leading zeros, no spaces.
#[inline]
pub fn decimal(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    match digits {
        [] => return None,
        [b'0'] => return (!negative).then_some(0),
        [b'0', ..] => return None,
        _ => {}
    }
    let mut value = 0i64;
    for &byte in digits {
        if !byte.is_ascii_digit() {
            return None;
        }
        let digit = i64::from(byte - b'0');
        value = value.checked_mul(10)?;
        value = if negative { value.checked_sub(digit)? } else { value.checked_add(digit)? };
    }
    Some(value)
}

/// Whether an argument is this keyword, in any case.
#[inline]
pub fn is(argument: &[u8], text: &str) -> bool {
    argument.eq_ignore_ascii_case(text.as_bytes())
}

#[cfg(test)]
mod tests;
