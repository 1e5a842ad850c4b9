//! `cjson.encode`.

use crate::scripts::lua::{Error, Index, Kind, Result, Stack};
use crate::scripts::memory::Buffer;
use crate::scripts::meter::{NUMBER_WORK, PARSED_BYTES};
use crate::scripts::numbers;
use crate::scripts::session::{DEPTH_MAX, JsonSettings};

pub(super) fn encode(stack: &mut Stack<'_>) -> Result<Index> {
    let mut encoder = Encoder { out: Buffer::new(stack.meter), settings: stack.session.json.get(), stack };
    encoder.value(1, 0)?;
    encoder.stack.push_text(&*encoder.out).map(|_| 1)
}

struct Encoder<'s, 'a> {
    stack: &'s mut Stack<'a>,
    out: Buffer<'a>,
    settings: JsonSettings,
}

fn refusal(kind: Kind, reason: &str) -> Error {
    Error::new(format!("Cannot serialise {}: {reason}", kind.name()))
}

impl Encoder<'_, '_> {
    fn value(&mut self, value: Index, depth: usize) -> Result<()> {
        if self.stack.kind(value) != Kind::Table {
            return self.scalar(value);
        }
        match self.array_len(value, depth + 1)? {
            0 => self.object(value, depth + 1),
            len => self.array(value, len, depth + 1),
        }
    }

    fn array(&mut self, table: Index, len: i32, depth: usize) -> Result<()> {
        for n in 1..=len {
            self.put(if n == 1 { b"[" } else { b"," })?;
            let element = self.stack.push_element(table, n)?;
            self.value(element, depth)?;
            self.stack.pop();
        }
        self.put(b"]")
    }

    fn object(&mut self, table: Index, depth: usize) -> Result<()> {
        self.put(b"{")?;
        let (pairs, start) = (self.stack.pairs(table)?, self.out.len());
        while self.stack.advance(&pairs)? {
            self.name(pairs.key, self.out.len() == start)?;
            self.value(pairs.value, depth)?;
        }
        self.put(b"}")
    }

    /// The length of a table that is an array, perhaps with gaps, or else 0.
    fn array_len(&mut self, table: Index, depth: usize) -> Result<i32> {
        if depth > self.settings.encode_depth_max.min(DEPTH_MAX) {
            return Err(Error::new(format!("Cannot serialise, excessive nesting ({depth})")));
        }
        let (pairs, mut count, mut last) = (self.stack.pairs(table)?, 0_usize, 0);
        while self.stack.advance(&pairs)? {
            let key = (self.stack.kind(pairs.key) == Kind::Number).then(|| self.stack.number(pairs.key));
            let Some(key) = key.flatten().filter(|key| *key >= 1.0 && key.fract() == 0.0) else {
                self.stack.truncate(pairs.key - 1);
                return Ok(0);
            };
            (count, last) = (count + 1, last.max(key as usize));
        }
        let JsonSettings { converts_sparse, sparse_ratio, sparse_safe, .. } = self.settings;
        match sparse_ratio > 0 && last > count * sparse_ratio && last > sparse_safe {
            // An index of more than 31 bits makes an object.
            _ if last > i32::MAX as usize => Ok(0),
            true if converts_sparse == 0 => Err(refusal(Kind::Table, "excessively sparse array")),
            true => Ok(0),
            false => Ok(last as i32),
        }
    }

    fn name(&mut self, key: Index, is_first: bool) -> Result<()> {
        self.put(if is_first { b"" } else { b"," })?;
        match self.stack.kind(key) {
            Kind::Text => self.text(key)?,
            Kind::Number => {
                self.put(b"\"")?;
                self.number(key)?;
                self.put(b"\"")?;
            }
            other => return Err(refusal(other, "table key must be a number or string")),
        }
        self.put(b":")
    }

    fn scalar(&mut self, value: Index) -> Result<()> {
        match self.stack.kind(value) {
            Kind::Nil | Kind::Null => self.put(b"null"),
            Kind::Boolean => self.put(if self.stack.is_true(value) { b"true" } else { b"false" }),
            Kind::Number => self.number(value),
            Kind::Text => self.text(value),
            other => Err(refusal(other, "type not supported")),
        }
    }

    fn number(&mut self, value: Index) -> Result<()> {
        self.stack.charge(NUMBER_WORK)?;
        let number = self.stack.number_argument(value)?;
        match self.settings.encodes_invalid {
            0 if !number.is_finite() => Err(refusal(Kind::Number, "must not be NaN or Inf")),
            1 if number.is_nan() => self.put(b"nan"),
            2 if !number.is_finite() => self.put(b"null"),
            _ => self.put(numbers::text(number, self.settings.digits).as_bytes()),
        }
    }

    fn text(&mut self, value: Index) -> Result<()> {
        let (stack, out) = (&*self.stack, &mut self.out);
        let mut rest = stack.text(value).unwrap_or_default();
        stack.charge(2 + rest.len() / (2 * PARSED_BYTES))?;
        out.put(b"\"")?;
        while let Some(at) = rest.iter().position(|byte| matches!(byte, ..0x20 | b'"' | b'\\' | b'/' | 0x7f))
        {
            stack.charge(2)?;
            out.put(&rest[..at])?;
            let hex = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
            match rest[at] {
                byte @ (b'"' | b'\\' | b'/') => out.put(&[b'\\', byte])?,
                byte @ (0x08..=0x0a | 0x0c | 0x0d) => {
                    out.put(&[b'\\', b"btn fr"[usize::from(byte - 0x08)]])?
                }
                byte => out.put(&[b'\\', b'u', b'0', b'0', hex(byte >> 4), hex(byte & 15)])?,
            }
            rest = &rest[at + 1..];
        }
        out.put(rest)?;
        Ok(out.put(b"\"")?)
    }

    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        self.stack.charge(1)?;
        Ok(self.out.put(bytes)?)
    }
}
