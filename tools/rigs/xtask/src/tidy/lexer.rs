//! Splits Rust source into token trees, without its comments.
//!
//! A full parser would not look inside macro calls, and is too slow for a test that is compiled without optimisation.

#[derive(Debug, PartialEq)]
pub(super) enum Token<'a> {
    /// A name or keyword.
    Word(&'a str),
    /// The text between a string's quotes.
    Text(&'a str),
    /// `::`
    PathSeparator,
    Punct(u8),
    /// The opening bracket, and what it encloses.
    Group(u8, Vec<Tree<'a>>),
    /// A lifetime, a character or `..`.
    Other,
}

#[derive(Debug, PartialEq)]
pub(super) struct Tree<'a> {
    pub(super) token: Token<'a>,
    pub(super) line: usize,
}

pub(super) fn lex(source: &str) -> Vec<Tree<'_>> {
    Lexer { source, bytes: source.as_bytes(), position: 0, line: 1 }.trees()
}

struct Lexer<'a> {
    source: &'a str,
    bytes: &'a [u8],
    position: usize,
    line: usize,
}

impl<'a> Lexer<'a> {
    /// Reads up to a closing bracket or the end of the source.
    fn trees(&mut self) -> Vec<Tree<'a>> {
        let mut trees = Vec::new();
        while !self.at_end() {
            let line = self.line;
            let token = match (self.take(), self.peek()) {
                (b' ' | b'\n' | b'\t' | b'\r', _) => continue,
                (b'/', b'/' | b'*') => {
                    self.skip_comment();
                    continue;
                }
                (b')' | b']' | b'}', _) => break,
                (open @ (b'(' | b'[' | b'{'), _) => Token::Group(open, self.trees()),
                (b':', b':') => {
                    self.take();
                    Token::PathSeparator
                }
                (b'.', b'.') => {
                    self.take();
                    Token::Other
                }
                (b'"', _) => self.string(),
                (b'\'', _) => self.lifetime_or_character(),
                (byte, _) if is_word(byte) => self.word(self.position - 1),
                (byte, _) => Token::Punct(byte),
            };
            trees.push(Tree { token, line });
        }
        trees
    }

    fn skip_comment(&mut self) {
        if self.take() == b'/' {
            while !self.at_end() && self.take() != b'\n' {}
            return;
        }
        let mut depth = 1;
        while depth > 0 && !self.at_end() {
            depth += match (self.take(), self.peek()) {
                (b'/', b'*') => 1,
                (b'*', b'/') => -1,
                _ => continue,
            };
            self.take();
        }
    }

    fn string(&mut self) -> Token<'a> {
        let start = self.position;
        self.skip_past(b'"');
        Token::Text(self.source.get(start..self.position - 1).unwrap_or_default())
    }

    fn lifetime_or_character(&mut self) -> Token<'a> {
        if is_word(self.peek()) {
            self.skip_word();
            if self.peek() == b'\'' {
                self.take();
            }
        } else {
            self.skip_past(b'\'');
        }
        Token::Other
    }

    /// A word, a raw identifier or a raw string.
    fn word(&mut self, start: usize) -> Token<'a> {
        self.skip_word();
        let word = &self.source[start..self.position];
        if !matches!(self.peek(), b'"' | b'#') || !matches!(word, "r" | "br" | "cr") {
            return Token::Word(word);
        }
        let mut closing = String::from('"');
        while self.peek() == b'#' {
            closing.push(char::from(self.take()));
        }
        if self.peek() != b'"' {
            return self.word(self.position);
        }
        let rest = &self.source[self.position + 1..];
        let text = rest.split_once(&closing).map_or(rest, |(text, _)| text);
        for _ in 0..1 + text.len() + closing.len() {
            self.take();
        }
        Token::Text(text)
    }

    fn skip_word(&mut self) {
        while is_word(self.peek()) {
            self.position += 1;
        }
    }

    fn skip_past(&mut self, quote: u8) {
        while !self.at_end() {
            match self.take() {
                b'\\' => _ = self.take(),
                byte if byte == quote => break,
                _ => {}
            }
        }
    }

    fn at_end(&self) -> bool {
        self.position >= self.bytes.len()
    }

    fn peek(&self) -> u8 {
        if self.at_end() { 0 } else { self.bytes[self.position] }
    }

    fn take(&mut self) -> u8 {
        let byte = self.peek();
        self.position += 1;
        self.line += usize::from(byte == b'\n');
        byte
    }
}

fn is_word(byte: u8) -> bool {
    matches!(byte, b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | 0x80..)
}
