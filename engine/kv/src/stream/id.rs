//! The ids of a stream's entries.

use crate::reply::Failure;

/// Redis accepts no longer id, even if it is padded with zeros.
const TEXT_BYTES_MAX: usize = 127;

/// Milliseconds in the upper half, and a sequence number in the lower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id(u128);

/// An id as `milliseconds-sequence`.
pub(crate) struct IdText {
    /// Two numbers of up to 20 digits, and a dash.
    bytes: [u8; 41],
    start: usize,
}

impl Id {
    pub(crate) const MIN: Id = Id(0);
    pub(crate) const MAX: Id = Id(u128::MAX);

    pub(crate) fn new(millis: u64, sequence: u64) -> Id {
        Id(u128::from(millis) << 64 | u128::from(sequence))
    }

    pub(crate) fn millis(self) -> u64 {
        (self.0 >> 64) as u64
    }

    pub(crate) fn sequence(self) -> u64 {
        self.0 as u64
    }

    pub(crate) fn next(self) -> Option<Id> {
        self.0.checked_add(1).map(Id)
    }

    /// Parses `milliseconds[-sequence]`.
    pub(crate) fn parse(text: &[u8]) -> Result<Id, Failure> {
        Id::parse_with(text, 0)
    }

    /// Also accepts `-` and `+`. `sequence` stands in for a missing one.
    pub(crate) fn parse_bound(text: &[u8], sequence: u64) -> Result<Id, Failure> {
        match text {
            b"-" => Ok(Id::MIN),
            b"+" => Ok(Id::MAX),
            _ => Id::parse_with(text, sequence),
        }
    }

    /// The first id of an interval. A leading `(` excludes the one that is given.
    pub(crate) fn parse_start(text: &[u8]) -> Result<Id, Failure> {
        match text.strip_prefix(b"(") {
            Some(text) => Id::parse(text)?.next().ok_or(Failure::IntervalStart),
            None => Id::parse_bound(text, 0),
        }
    }

    /// The last id of an interval.
    pub(crate) fn parse_end(text: &[u8]) -> Result<Id, Failure> {
        match text.strip_prefix(b"(") {
            Some(text) => {
                Id::parse_with(text, u64::MAX)?.0.checked_sub(1).map(Id).ok_or(Failure::IntervalEnd)
            }
            None => Id::parse_bound(text, u64::MAX),
        }
    }

    fn parse_with(text: &[u8], sequence: u64) -> Result<Id, Failure> {
        let text = std::str::from_utf8(text).ok().filter(|text| text.len() <= TEXT_BYTES_MAX);
        let text = text.ok_or(Failure::NotAnId)?;
        let number = |text: &str| text.trim_ascii_start().parse::<u64>().map_err(|_| Failure::NotAnId);
        match text.split_once('-') {
            Some((millis, sequence)) => Ok(Id::new(number(millis)?, number(sequence)?)),
            None => Ok(Id::new(number(text)?, sequence)),
        }
    }

    /// A form that sorts bytewise.
    pub(crate) fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// The id that a name ends with.
    pub(crate) fn at_end_of(name: &[u8]) -> Id {
        Id(name.last_chunk().copied().map_or(0, u128::from_be_bytes))
    }

    pub(crate) fn text(self) -> IdText {
        let mut text = IdText { bytes: [b'-'; 41], start: 41 };
        text.prepend(self.sequence());
        text.start -= 1;
        text.prepend(self.millis());
        text
    }
}

impl IdText {
    fn prepend(&mut self, mut number: u64) {
        loop {
            self.start -= 1;
            self.bytes[self.start] = b'0' + (number % 10) as u8;
            number /= 10;
            if number == 0 {
                return;
            }
        }
    }
}

impl AsRef<[u8]> for IdText {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}
