//! Conversions between Lua values and RESP.

use logdrive_port::resp::request::decimal;
use logdrive_shard::bytes::Reader;

use super::lua::{Error, Index, Kind, Result, Stack};
use super::memory::{Held, message};
use super::meter::NUMBER_WORK;
use super::numbers::{leading, truncated};
use super::session::DEPTH_MAX;
use crate::resp::reply::{Protocol, Writer};

/// What RESP adds to a value, at most.
const FRAMING_BYTES: usize = 24;

/// How often a result is copied before it leaves the state machine, counting the growth of its buffer.
const RESULT_COPIES: usize = 3;

/// The price of a value, which covers building and parsing its RESP.
const VALUE_WORK: usize = 6;

/// Pushes a table with one field, such as `err`.
pub(super) fn push_tagged_text(stack: &mut Stack<'_>, tag: &str, text: &[u8]) -> Result<Index> {
    stack.push_text(text)?;
    wrap(stack, tag)
}

/// Replaces the top value with a table that has it as its only field.
fn wrap(stack: &mut Stack<'_>, tag: &str) -> Result<Index> {
    let table = stack.push_table(0)? - 1;
    stack.insert(table);
    stack.set_field(table, tag).map(|()| table)
}

/// Pushes the reply that `input` starts with, and removes it from there.
pub(super) fn push_reply(stack: &mut Stack<'_>, input: &mut Reader<'_>) -> Result<Index> {
    stack.charge(VALUE_WORK)?;
    let end = memchr::memchr(b'\r', input.rest()).unwrap_or(input.left());
    let Some((kind, line)) = take(input, end)?.split_first() else {
        return Err(Error::new("an empty reply"));
    };
    let number = decimal(line).unwrap_or_default();
    match kind {
        b'+' => push_tagged_text(stack, "ok", line),
        b'-' => push_tagged_text(stack, "err", line),
        b':' => stack.push_number(number as f64),
        b'_' => stack.push_nil(),
        b',' => {
            stack.charge(NUMBER_WORK)?;
            stack.push_number(leading(line).map_or(f64::NAN, |(number, _)| number))?;
            wrap(stack, "double")
        }
        _ if number < 0 => stack.push_boolean(false),
        b'$' => stack.push_text(take(input, number as usize)?),
        b'=' => {
            let text = take(input, number as usize)?;
            let table = push_tagged_text(stack, "string", text.get(4..).unwrap_or_default())?;
            stack.push_text(text.get(..3).unwrap_or_default())?;
            stack.set_field(table, "format")?;
            wrap(stack, "verbatim_string")
        }
        b'%' | b'~' => {
            let table = stack.push_table(0)?;
            for _ in 0..number {
                push_reply(stack, input)?;
                if *kind == b'%' { push_reply(stack, input) } else { stack.push_boolean(true) }?;
                stack.set(table)?;
            }
            wrap(stack, if *kind == b'%' { "map" } else { "set" })
        }
        _ => {
            let table = stack.push_table(number as usize)?;
            for n in 1..=number {
                push_reply(stack, input)?;
                stack.set_element(table, n as i32)?;
            }
            Ok(table)
        }
    }
}

/// Removes `len` bytes and the line break behind them.
fn take<'r>(input: &mut Reader<'r>, len: usize) -> Result<&'r [u8]> {
    input.bytes(len + 2).map(|line| &line[..len]).ok_or_else(|| Error::new("a truncated reply"))
}

/// Writes what a script returns. Many references to one string or table can make that far larger than the value.
pub(super) fn write(
    stack: &mut Stack<'_>,
    out: &mut Vec<u8>,
    protocol: Protocol,
    value: Index,
) -> Result<()> {
    Converter { held: Held::new(stack.meter), writer: Writer::new(out, protocol), stack }.value(value, 0)
}

struct Converter<'s, 'a> {
    stack: &'s mut Stack<'a>,
    writer: Writer<'s>,
    held: Held<'a>,
}

/// The members of a table that remain to be written.
enum Members {
    None,
    Elements(i32),
    /// Those of the table at this index.
    Pairs(Index),
    Keys(Index),
}

impl Converter<'_, '_> {
    fn value(&mut self, value: Index, depth: usize) -> Result<()> {
        let top = self.stack.top();
        match self.head(value, depth)? {
            Members::None => {}
            Members::Elements(len) => {
                for n in 1..=len {
                    let element = self.stack.push_element(value, n)?;
                    self.value(element, depth + 1)?;
                    self.stack.pop();
                }
            }
            members @ (Members::Pairs(table) | Members::Keys(table)) => {
                let pairs = self.stack.pairs(table)?;
                while self.stack.advance(&pairs)? {
                    self.value(pairs.key, depth + 1)?;
                    if matches!(members, Members::Pairs(_)) {
                        self.value(pairs.value, depth + 1)?;
                    }
                }
            }
        }
        self.stack.truncate(top);
        Ok(())
    }

    /// Writes a scalar, or the head of an aggregate.
    fn head(&mut self, value: Index, depth: usize) -> Result<Members> {
        self.stack.charge(VALUE_WORK)?;
        self.held.add(FRAMING_BYTES + RESULT_COPIES * self.stack.text(value).map_or(0, <[u8]>::len))?;
        let (is_true, writer) = (self.stack.is_true(value), &mut self.writer);
        match self.stack.kind(value) {
            Kind::Boolean if self.stack.session.protocol.get() == Protocol::Resp3 => {
                match writer.protocol() {
                    Protocol::Resp2 => writer.integer(is_true.into()),
                    Protocol::Resp3 => writer.encoded(if is_true { b"#t\r\n" } else { b"#f\r\n" }),
                }
            }
            Kind::Boolean if is_true => writer.integer(1),
            Kind::Number => writer.integer(truncated(self.stack.number_argument(value)?)),
            Kind::Text => writer.bulk(self.stack.text(value).unwrap_or_default()),
            Kind::Table if depth < DEPTH_MAX => return self.table_head(value),
            Kind::Table => writer.error("ERR reached lua stack limit"),
            _ => writer.null(),
        }
        Ok(Members::None)
    }

    /// A table is an array up to its first nil, unless one of these fields says otherwise.
    fn table_head(&mut self, table: Index) -> Result<Members> {
        if let Some(text) = self.line(table, "err")? {
            self.writer.error(text);
        } else if let Some(text) = self.line(table, "ok")? {
            self.writer.encoded(&[b"+", &text[..], b"\r\n"].concat());
        } else if let Some(number) = self.field(table, "double", Kind::Number)? {
            self.stack.charge(NUMBER_WORK)?;
            self.writer.double(self.stack.number_argument(number)?);
        } else if let Some(text) = self.line(table, "big_number")? {
            match self.writer.protocol() {
                Protocol::Resp2 => self.writer.bulk(text),
                Protocol::Resp3 => self.writer.encoded(&[b"(", &text[..], b"\r\n"].concat()),
            }
        } else if !self.maybe_write_verbatim(table)? {
            return self.aggregate_head(table);
        }
        Ok(Members::None)
    }

    fn aggregate_head(&mut self, table: Index) -> Result<Members> {
        if let Some(map) = self.field(table, "map", Kind::Table)? {
            return self.count(map).map(|count| self.writer.map(count)).map(|()| Members::Pairs(map));
        }
        if let Some(set) = self.field(table, "set", Kind::Table)? {
            return self.count(set).map(|count| self.writer.set(count)).map(|()| Members::Keys(set));
        }
        let mut len = 0;
        loop {
            let element = self.stack.push_element(table, len + 1)?;
            if self.stack.lacks(element) {
                self.writer.array(len as usize);
                return Ok(Members::Elements(len));
            }
            self.stack.pop();
            len += 1;
        }
    }

    fn maybe_write_verbatim(&mut self, table: Index) -> Result<bool> {
        let Some(inner) = self.field(table, "verbatim_string", Kind::Table)? else { return Ok(false) };
        let (Some(mut format), Some(text)) =
            (self.line(inner, "format")?, self.field(inner, "string", Kind::Text)?)
        else {
            return Ok(false);
        };
        let text = self.stack.text(text).unwrap_or_default();
        self.held.add(RESULT_COPIES * text.len())?;
        format.resize(3, b' ');
        match self.writer.protocol() {
            Protocol::Resp2 => self.writer.bulk(text),
            Protocol::Resp3 => [format!("={}\r\n", text.len() + 4).as_bytes(), &format, b":", text, b"\r\n"]
                .iter()
                .for_each(|part| self.writer.encoded(part)),
        }
        Ok(true)
    }

    /// Pushes a field if it is of this kind.
    fn field(&mut self, table: Index, name: &str, kind: Kind) -> Result<Option<Index>> {
        let field = self.stack.push_field(table, name)?;
        if self.stack.kind(field) == kind {
            return Ok(Some(field));
        }
        self.stack.pop();
        Ok(None)
    }

    /// A field that is a string, cut to the length of a message and without line breaks.
    fn line(&mut self, table: Index, name: &str) -> Result<Option<Vec<u8>>> {
        let Some(field) = self.field(table, name, Kind::Text)? else { return Ok(None) };
        let text = message(self.stack.text(field).unwrap_or_default());
        self.held.add(RESULT_COPIES * text.len())?;
        Ok(Some(text.iter().map(|byte| if b"\r\n".contains(byte) { b' ' } else { *byte }).collect()))
    }

    fn count(&mut self, table: Index) -> Result<usize> {
        let (pairs, mut count) = (self.stack.pairs(table)?, 0);
        while self.stack.advance(&pairs)? {
            count += 1;
        }
        Ok(count)
    }
}
