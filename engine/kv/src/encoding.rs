//! The length-prefixed strings that commands and queries are made of.

use logdrive_shard::bytes::Reader;

/// The payload is not a command or query of a version this build knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a command or query of a known version")]
pub struct Malformed;

/// Strings of a decoded list, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Strings<'a>(Reader<'a>);

impl<'a> Strings<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Strings<'a> {
        Strings(Reader::new(bytes))
    }

    /// Checks that the strings fill the bytes exactly, and returns them with their count.
    pub(super) fn checked(self) -> Result<(Strings<'a>, usize), Malformed> {
        let mut rest = self.clone();
        let count = rest.by_ref().count();
        if rest.0.left() == 0 { Ok((self, count)) } else { Err(Malformed) }
    }

    /// Reads exactly `N` strings, with nothing left over.
    pub(super) fn exactly<const N: usize>(&mut self) -> Result<[&'a [u8]; N], Malformed> {
        let mut strings: [&[u8]; N] = [&[]; N];
        for string in &mut strings {
            *string = self.next().ok_or(Malformed)?;
        }
        if self.0.left() == 0 { Ok(strings) } else { Err(Malformed) }
    }
}

impl<'a> Iterator for Strings<'a> {
    type Item = &'a [u8];

    /// The next string, or `None` at the end or at malformed bytes.
    fn next(&mut self) -> Option<&'a [u8]> {
        self.0.prefixed()
    }
}

/// Keys and values of a decoded list, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pairs<'a>(Strings<'a>);

impl<'a> Pairs<'a> {
    /// Keys and values that fill the bytes exactly.
    pub(super) fn checked(strings: Strings<'a>) -> Result<Pairs<'a>, Malformed> {
        match strings.checked()? {
            (strings, count) if count % 2 == 0 => Ok(Pairs(strings)),
            _ => Err(Malformed),
        }
    }
}

impl<'a> Iterator for Pairs<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        Some((self.0.next()?, self.0.next()?))
    }
}

/// The bytes of a 64-bit number.
pub(super) fn number(bytes: &[u8]) -> Result<[u8; 8], Malformed> {
    bytes.try_into().map_err(|_| Malformed)
}

/// The length fits in 32 bits, because `payload_bytes_max` limits a payload before it is proposed.
pub(super) fn put_string(out: &mut Vec<u8>, string: &[u8]) {
    out.extend_from_slice(&(string.len() as u32).to_le_bytes());
    out.extend_from_slice(string);
}

pub(super) fn put_pairs(out: &mut Vec<u8>, pairs: &[(&[u8], &[u8])]) {
    for (key, value) in pairs {
        put_string(out, key);
        put_string(out, value);
    }
}
