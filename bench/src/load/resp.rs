//! RESP2, parsed in place. An open loop must send without waiting and time each reply, which a blocking client library cannot do.

use std::io::Write;

use anyhow::{Context, Result, bail, ensure};

const LINE_BYTES_MAX: usize = 64 << 10;
const LENGTH_MAX: i64 = 64 << 20;
const DEPTH_MAX: u32 = 8;
const NOT_RESP: &str =
    "the server does not speak the Redis protocol: name a client port, with --ca if it has TLS";

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RespValue<'a> {
    /// A simple or a bulk string.
    Text(&'a [u8]),
    Error(&'a [u8]),
    Integer(i64),
    Nil,
    Array(Vec<RespValue<'a>>),
}

impl<'a> RespValue<'a> {
    /// The items of an array; none for anything else.
    pub(crate) fn items(&self) -> &[RespValue<'a>] {
        if let RespValue::Array(items) = self { items } else { &[] }
    }
}

/// Takes one value off the front of `input`, or leaves `input` alone if the value is incomplete.
pub(crate) fn take<'a>(input: &mut &'a [u8]) -> Result<Option<RespValue<'a>>> {
    let mut rest = *input;
    let value = parse(&mut rest, 0)?;
    if value.is_some() {
        *input = rest;
    }
    Ok(value)
}

fn parse<'a>(input: &mut &'a [u8], depth: u32) -> Result<Option<RespValue<'a>>> {
    let Some((&kind, rest)) = input.split_first() else { return Ok(None) };
    ensure!(b"+-:$*".contains(&kind) && depth < DEPTH_MAX, NOT_RESP);
    let Some(end) = rest.windows(2).position(|pair| pair == b"\r\n") else {
        ensure!(rest.len() < LINE_BYTES_MAX, NOT_RESP);
        return Ok(None);
    };
    let line = &rest[..end];
    *input = &rest[end + 2..];
    let number: i64 = match kind {
        b'+' => return Ok(Some(RespValue::Text(line))),
        b'-' => return Ok(Some(RespValue::Error(line))),
        _ => str::from_utf8(line).ok().and_then(|line| line.parse().ok()).context(NOT_RESP)?,
    };
    Ok(match (kind, number) {
        (b':', _) => Some(RespValue::Integer(number)),
        (_, -1) => Some(RespValue::Nil),
        (b'$', 0..=LENGTH_MAX) => {
            input.split_off(..number as usize + 2).map(|text| RespValue::Text(&text[..number as usize]))
        }
        (_, 0..=LENGTH_MAX) => {
            let items: Result<Option<Vec<_>>> = (0..number).map(|_| parse(input, depth + 1)).collect();
            items?.map(RespValue::Array)
        }
        _ => bail!(NOT_RESP),
    })
}

pub(crate) fn put_command(out: &mut Vec<u8>, words: &[impl AsRef<[u8]>]) {
    put_line(out, format_args!("*{}", words.len()));
    words.iter().for_each(|word| put_bulk(out, word.as_ref()));
}

pub(crate) fn put_bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    put_line(out, format_args!("${}", bytes.len()));
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

pub(crate) fn put_line(out: &mut Vec<u8>, line: std::fmt::Arguments<'_>) {
    // Writing to a vector cannot fail.
    let _ = out.write_fmt(line);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_parsed_only_when_complete() {
        let whole = b"*4\r\n$3\r\na\r\n\r\n:-7\r\n$-1\r\n-NO\r\n";
        for cut in 0..whole.len() {
            let mut part = &whole[..cut];
            assert_eq!(take(&mut part).unwrap(), None);
            assert_eq!(part.len(), cut);
        }
        let value = take(&mut &whole[..]).unwrap().unwrap();
        assert_eq!(
            value.items(),
            [RespValue::Text(b"a\r\n"), RespValue::Integer(-7), RespValue::Nil, RespValue::Error(b"NO")]
        );
    }

    #[test]
    fn other_protocols_and_absurd_sizes_are_errors() {
        for bad in ["HTTP/1.1 400", "$99999999999\r\n", "*-2\r\n", "$x\r\n", &"*1\r\n".repeat(100)] {
            assert!(take(&mut bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
