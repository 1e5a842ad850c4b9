//! Replies that are deeper than a list of values.
//!
//! Such a reply is a [`Reply::Value`](super::Reply::Value) that holds tokens in depth-first order. Each is a tag byte and its data:
//!
//! ```text
//! * % &   array, map, keyed array: the number of elements or pairs (u32)
//! $ -     text, error: length (u32), bytes
//! :       integer (i64)
//! , _ .   pair, nil, nil array: nothing
//! ```
//!
//! Integers are little-endian. Replies are stored, so the tags never change.

use logdrive_shard::bytes::Reader;

use super::reply::{Failure, VALUES_BYTES_MAX, begin_value};
use super::reply_limit::{limit, note_oversized};

const ARRAY: u8 = b'*';
const MAP: u8 = b'%';
const KEYED: u8 = b'&';
const PAIR: u8 = b',';
const TEXT: u8 = b'$';
const ERROR: u8 = b'-';
const INTEGER: u8 = b':';
const NIL: u8 = b'_';
const NIL_ARRAY: u8 = b'.';

/// The most tokens in one reply. Building and converting more would hold up the core.
const TOKENS_MAX: usize = 1 << 21;

/// How many tokens beyond the caller's limit are measured.
const MEASURED_MAX: usize = 4_096;

/// A part of a nested reply. The elements of an array or a map follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Token<'a> {
    /// An array with this many elements.
    Array(u32),
    /// A map with this many names, each followed by its value.
    Map(u32),
    /// This many [`Token::Pair`]s: a map in RESP3, and an array of pairs in RESP2.
    Keyed(u32),
    /// A key and its value, within [`Token::Keyed`].
    Pair,
    /// A byte string.
    Text(&'a [u8]),
    /// A failure whose message quotes the request. It is the whole reply, and nothing was changed.
    Error(&'a [u8]),
    /// A number.
    Integer(i64),
    /// A missing value.
    Nil,
    /// A missing array.
    NilArray,
}

/// The tokens of a nested reply; see [`Operation::has_nested_reply`](super::Operation::has_nested_reply).
#[derive(Clone, Debug)]
pub struct Tokens<'a>(Reader<'a>);

impl<'a> Tokens<'a> {
    /// Reads the content of a [`Reply::Value`](super::Reply::Value). The tokens end at the first invalid one.
    pub fn new(value: &'a [u8]) -> Tokens<'a> {
        Tokens(Reader::new(value))
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        Some(match self.0.u8()? {
            ARRAY => Token::Array(self.0.u32()?),
            MAP => Token::Map(self.0.u32()?),
            KEYED => Token::Keyed(self.0.u32()?),
            PAIR => Token::Pair,
            TEXT => Token::Text(self.0.prefixed()?),
            ERROR => Token::Error(self.0.prefixed()?),
            INTEGER => Token::Integer(i64::from_le_bytes(self.0.array()?)),
            NIL => Token::Nil,
            NIL_ARRAY => Token::NilArray,
            _ => return None,
        })
    }
}

/// Appends a nested reply. Beyond the limit on replies it only measures. After a failure, the caller must drop what was appended.
pub(super) struct Builder<'o> {
    out: &'o mut Vec<u8>,
    bytes: usize,
    bytes_max: usize,
    tokens: usize,
    /// The tokens that did not fit.
    measured: usize,
}

/// An array whose length is not known yet.
#[must_use]
pub(super) struct Open(usize);

impl<'o> Builder<'o> {
    pub(super) fn new(out: &'o mut Vec<u8>) -> Builder<'o> {
        begin_value(out);
        Builder { out, bytes: 1, bytes_max: limit().min(VALUES_BYTES_MAX), tokens: 0, measured: 0 }
    }

    /// The size so far.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn put(&mut self, token: Token<'_>) {
        let len = |bytes: &[u8]| (bytes.len() as u32).to_le_bytes();
        match token {
            Token::Array(count) => self.append(ARRAY, &count.to_le_bytes(), &[]),
            Token::Map(count) => self.append(MAP, &count.to_le_bytes(), &[]),
            Token::Keyed(count) => self.append(KEYED, &count.to_le_bytes(), &[]),
            Token::Pair => self.append(PAIR, &[], &[]),
            Token::Text(text) => self.append(TEXT, &len(text), text),
            Token::Error(text) => self.append(ERROR, &len(text), text),
            Token::Integer(number) => self.append(INTEGER, &number.to_le_bytes(), &[]),
            Token::Nil => self.append(NIL, &[], &[]),
            Token::NilArray => self.append(NIL_ARRAY, &[], &[]),
        }
    }

    pub(super) fn text(&mut self, text: impl AsRef<[u8]>) {
        self.put(Token::Text(text.as_ref()));
    }

    /// Appends a name of a map, and its value or the start of that.
    pub(super) fn field(&mut self, name: &str, value: Token<'_>) {
        self.text(name);
        self.put(value);
    }

    /// Appends a token whose count [`Builder::close`] gives later.
    pub(super) fn open(&mut self, token: fn(u32) -> Token<'static>) -> Open {
        let at = self.out.len() + 1;
        self.put(token(0));
        Open(at)
    }

    pub(super) fn close(&mut self, open: Open, count: usize) {
        if let Some(place) = self.out.get_mut(open.0..open.0 + size_of::<u32>()) {
            place.copy_from_slice(&(count as u32).to_le_bytes());
        }
    }

    /// Appends an array with one element for each item.
    pub(super) fn array<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut put: impl FnMut(&mut Self, T) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (open, mut count) = (self.open(Token::Array), 0);
        for item in items {
            put(self, item)?;
            self.check()?;
            count += 1;
        }
        self.close(open, count);
        Ok(())
    }

    /// Fails if going on is of no use.
    pub(super) fn check(&self) -> Result<(), Failure> {
        if self.tokens > TOKENS_MAX {
            return Err(Failure::TooManyElements);
        }
        if self.measured > MEASURED_MAX || self.bytes > VALUES_BYTES_MAX {
            note_oversized(self.bytes, std::iter::repeat(0), VALUES_BYTES_MAX);
            return Err(Failure::ReplyTooLarge);
        }
        Ok(())
    }

    /// Fails unless all tokens so far are in the reply.
    pub(super) fn finish(&self) -> Result<(), Failure> {
        if self.measured > 0 {
            note_oversized(self.bytes, std::iter::empty(), VALUES_BYTES_MAX);
            return Err(Failure::ReplyTooLarge);
        }
        Ok(())
    }

    #[inline]
    fn append(&mut self, tag: u8, head: &[u8], body: &[u8]) {
        self.bytes += 1 + head.len() + body.len();
        self.tokens += 1;
        if self.bytes > self.bytes_max {
            self.measured += 1;
            return;
        }
        self.out.push(tag);
        self.out.extend_from_slice(head);
        self.out.extend_from_slice(body);
    }
}
