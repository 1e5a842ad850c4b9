//! The templates of a workload file: text with placeholders in braces.

use logdrive_shard::Random;
use serde::{Deserialize, Serialize};

use super::Sizes;

const BYTES_MAX: usize = 4 << 20;
const DIGITS_MAX: usize = 64;
const EXPECTED: &str = "use n, hash, beyond, unique or LOW..HIGH, each with an optional :DIGITS, :beBYTES or :leBYTES; or value, \
    bytes:SIZE, text:SIZE or hex:BYTES. `{{` is an opening brace";

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Template {
    text: String,
    parts: Vec<Part>,
}

#[derive(Clone, Debug, PartialEq)]
enum Part {
    Literal(Vec<u8>),
    Number(Number, Format),
    /// Random bytes that begin with a hash of the key.
    Value,
    Bytes(usize),
    Letters(usize),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Number {
    Key,
    Hash,
    Beyond,
    Unique,
    Between(u64, u64),
}

/// Each with a width.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Format {
    Decimal(usize),
    BigEndian(usize),
    LittleEndian(usize),
}

/// What the placeholders of one request stand for.
pub(crate) struct Filler {
    /// The number of its key.
    pub(crate) number: u64,
    /// The distance from `{hash}` to `{beyond}`.
    pub(super) reach: u64,
    pub(super) random: Random,
    unique: u64,
    value: Sizes,
}

/// Different numbers have different hashes.
pub(crate) fn hash(number: u64) -> u64 {
    Random::new(number).next_u64()
}

/// The same in every build.
pub(crate) fn digest(bytes: &[u8]) -> u64 {
    hash(bytes.iter().fold(1, |sum: u64, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)))
}

/// Whether `{value}` can have given these bytes for this key.
pub(crate) fn is_value_of(key: &[u8], bytes: &[u8], sizes: Sizes) -> bool {
    (sizes.min as usize..=sizes.max as usize).contains(&bytes.len())
        && bytes.starts_with(&digest(key).to_le_bytes())
}

impl Filler {
    /// A `{unique}` number is the time at the start, a count, and in its last byte the `generator`. It stays below 2^63.
    pub(crate) fn new(seed: u64, generator: u8, value: Sizes) -> Filler {
        let unique = crate::clock::unix_millis() << 20 | u64::from(generator);
        Filler { number: 0, reach: 0, random: Random::new(hash(seed)), unique, value }
    }

    pub(super) fn between(&mut self, low: u64, high: u64) -> u64 {
        match (high - low).checked_add(1) {
            Some(count) => low + self.random.below(count),
            None => self.random.next_u64(),
        }
    }

    fn draw(&mut self, number: Number) -> u64 {
        match number {
            Number::Key => self.number,
            Number::Hash => hash(self.number),
            Number::Beyond => hash(self.number).saturating_add(self.reach),
            Number::Between(low, high) => self.between(low, high),
            Number::Unique => {
                self.unique += 1 << 8;
                self.unique
            }
        }
    }

    fn append_noise(&mut self, out: &mut Vec<u8>, bytes: usize) {
        let (start, end) = (out.len(), out.len() + bytes);
        out.resize(start + bytes.next_multiple_of(8), 0);
        for word in out[start..].as_chunks_mut().0 {
            *word = self.random.next_u64().to_le_bytes();
        }
        out.truncate(end);
    }
}

impl Template {
    /// The bytes for a request to `key`.
    pub(crate) fn fill(&self, key: &[u8], filler: &mut Filler) -> Vec<u8> {
        let mut out = Vec::with_capacity(2 * self.text.len());
        for part in &self.parts {
            match *part {
                Part::Literal(ref bytes) => out.extend_from_slice(bytes),
                Part::Number(number, format) => match (filler.draw(number), format) {
                    (number, Format::Decimal(digits)) => put_decimal(&mut out, number, digits),
                    (number, Format::BigEndian(bytes)) => out.extend(&number.to_be_bytes()[8 - bytes..]),
                    (number, Format::LittleEndian(bytes)) => out.extend(&number.to_le_bytes()[..bytes]),
                },
                Part::Value => {
                    let bytes = filler.between(filler.value.min.into(), filler.value.max.into());
                    out.extend(digest(key).to_le_bytes());
                    filler.append_noise(&mut out, bytes as usize - 8);
                }
                Part::Bytes(bytes) => filler.append_noise(&mut out, bytes),
                Part::Letters(count) => out.extend((0..count).map(|_| b'a' + filler.random.below(26) as u8)),
            }
        }
        out
    }

    pub(super) fn is_value(&self) -> bool {
        self.parts == [Part::Value]
    }

    /// Whether the key's number decides all of its bytes.
    pub(super) fn is_fixed(&self) -> bool {
        self.parts
            .iter()
            .all(|part| matches!(part, Part::Literal(_) | Part::Number(Number::Key | Number::Hash, _)))
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }
}

impl TryFrom<String> for Template {
    type Error = String;

    fn try_from(text: String) -> Result<Template, String> {
        let (mut rest, mut parts) = (text.as_str(), Vec::new());
        while let Some((before, after)) = rest.split_once('{') {
            parts.push(Part::Literal(before.into()));
            if let Some(after) = after.strip_prefix('{') {
                parts.push(Part::Literal(b"{".into()));
                rest = after;
            } else {
                let (name, after) =
                    after.split_once('}').ok_or(format!("a brace is not closed: {EXPECTED}"))?;
                parts.push(placeholder(name).ok_or(format!("`{{{name}}}` is no placeholder: {EXPECTED}"))?);
                rest = after;
            }
        }
        parts.push(Part::Literal(rest.into()));
        parts.retain(|part| *part != Part::Literal(Vec::new()));
        Ok(Template { text, parts })
    }
}

impl From<Template> for String {
    fn from(template: Template) -> String {
        template.text
    }
}

fn put_decimal(out: &mut Vec<u8>, mut number: u64, digits: usize) {
    let (mut text, mut start) = ([b'0'; DIGITS_MAX], DIGITS_MAX);
    while number > 0 {
        start -= 1;
        (text[start], number) = (b'0' + (number % 10) as u8, number / 10);
    }
    out.extend_from_slice(&text[start.min(DIGITS_MAX - digits)..]);
}

fn placeholder(text: &str) -> Option<Part> {
    let (name, detail) = text.split_once(':').unwrap_or((text, ""));
    let up_to = |text: &str, most: usize| text.parse().ok().filter(|size| (1..=most).contains(size));
    let number = match name {
        "value" if detail.is_empty() => return Some(Part::Value),
        "bytes" => return up_to(detail, BYTES_MAX).map(Part::Bytes),
        "text" => return up_to(detail, BYTES_MAX).map(Part::Letters),
        "hex" => {
            let byte = |at| u8::from_str_radix(detail.get(at..at + 2)?, 16).ok();
            return (0..detail.len()).step_by(2).map(byte).collect::<Option<_>>().map(Part::Literal);
        }
        "n" => Number::Key,
        "hash" => Number::Hash,
        "beyond" => Number::Beyond,
        "unique" => Number::Unique,
        _ => {
            let (low, high) = name.split_once("..")?;
            let (low, high) = (low.parse().ok()?, high.parse().ok()?);
            (low <= high).then_some(Number::Between(low, high))?
        }
    };
    let format = match detail.split_at_checked(2) {
        Some(("be", bytes)) => Format::BigEndian(up_to(bytes, 8)?),
        Some(("le", bytes)) => Format::LittleEndian(up_to(bytes, 8)?),
        _ if detail.is_empty() => Format::Decimal(1),
        _ => Format::Decimal(up_to(detail, DIGITS_MAX)?),
    };
    Some(Part::Number(number, format))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_give_text_and_binary() {
        let sizes = Sizes { min: 20, max: 20 };
        let mut filler = Filler { number: 258, ..Filler::new(1, 0, sizes) };
        let mut fill = |text: &str| Template::try_from(text.to_owned()).map(|it| it.fill(b"k", &mut filler));
        assert_eq!(
            fill("{{{n}} {n:5}{n:be3}{n:le2}{hex:00fF}{7..7}").unwrap(),
            b"{258} 00258\0\x01\x02\x02\x01\0\xff7"
        );
        assert_eq!(fill("{bytes:9}{text:3}{0..18446744073709551615:be8}").unwrap().len(), 20);
        assert_ne!(fill("{unique}"), fill("{unique}"));
        let value = fill("{value}").unwrap();
        assert!(is_value_of(b"k", &value, sizes));
        assert!(!is_value_of(b"l", &value, sizes) && !is_value_of(b"k", &value[..19], sizes));
        for bad in
            ["{", "{}", "{n:be9}", "{n:é}", "{2..1}", "{hex:f}", "{hex:aé}", "{bytes:99999999}", "{n:99999}"]
        {
            assert!(fill(bad).is_err(), "{bad}");
        }
    }
}
