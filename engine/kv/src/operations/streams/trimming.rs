//! The options that XADD and XTRIM share.

use crate::operations::options::{is, number};
use crate::reply::Failure;
use crate::stream::{Id, Stream};

/// `~` removes whole batches, which end at this many entries or bytes. These are the default sizes of Redis's nodes.
pub(super) const BATCH_ENTRIES: u64 = 100;
const BATCH_BYTES: usize = 4 << 10;

/// The most entries that `~` removes without a LIMIT.
const DEFAULT_LIMIT: u64 = 100 * BATCH_ENTRIES;

#[derive(Clone, Copy)]
enum Threshold {
    Len(u64),
    MinId(Id),
}

#[derive(Default)]
pub(super) struct Trim {
    threshold: Option<Threshold>,
    is_approximate: bool,
    /// 0 means no limit.
    limit: Option<u64>,
}

impl Trim {
    /// Takes an option off the front of `arguments`. Returns false if they begin with something else.
    pub(super) fn take_option(&mut self, arguments: &mut &[&[u8]]) -> Result<bool, Failure> {
        let [word, first, ref rest @ ..] = **arguments else { return Ok(false) };
        let unsigned = |text, failure| u64::try_from(number(text)?).map_err(|_| failure);
        if is(word, "limit") {
            (self.limit, *arguments) = (Some(unsigned(first, Failure::NegativeTrimLimit)?), rest);
            return Ok(true);
        }
        if !is(word, "maxlen") && !is(word, "minid") {
            return Ok(false);
        }
        if self.threshold.is_some() {
            return Err(Failure::LengthAndId);
        }
        let (text, rest) = match (first, rest) {
            (b"~" | b"=", [text, rest @ ..]) => (*text, rest),
            _ => (first, rest),
        };
        self.threshold = Some(match is(word, "maxlen") {
            true => Threshold::Len(unsigned(text, Failure::NegativeTrimLength)?),
            false => Threshold::MinId(Id::parse(text)?),
        });
        (self.is_approximate, *arguments) = (first == b"~", rest);
        Ok(true)
    }

    /// Checks that the options go together.
    pub(super) fn check(&self, needs_threshold: bool) -> Result<(), Failure> {
        match (self.threshold, self.limit) {
            (None, Some(1..)) => Err(Failure::LimitWithoutThreshold),
            (None, _) if needs_threshold => Err(Failure::NoThreshold),
            (_, Some(_)) if !self.is_approximate => Err(Failure::LimitOfExactTrim),
            _ => Ok(()),
        }
    }

    pub(super) fn is_given(&self) -> bool {
        self.threshold.is_some()
    }

    /// The entries beyond the threshold, up to the limit of `~`.
    pub(super) fn count_max(&self, stream: &Stream) -> u64 {
        let count = match self.threshold {
            None => 0,
            Some(Threshold::Len(len)) => stream.header().len.saturating_sub(len),
            Some(Threshold::MinId(id)) => stream.count_before(id),
        };
        let limit = self.limit.unwrap_or(DEFAULT_LIMIT);
        if self.is_approximate && limit > 0 { count.min(limit) } else { count }
    }

    /// Returns the number of entries removed.
    pub(super) fn apply(&self, stream: &mut Stream) -> u64 {
        let mut count = self.count_max(stream);
        if self.is_approximate && count > 0 {
            count = whole_batches(stream, count);
        }
        stream.trim(count);
        count
    }
}

/// How many of the first `count` entries form whole batches. The end of the stream also ends a batch.
fn whole_batches(stream: &Stream, count: u64) -> u64 {
    let header = stream.header();
    if count == header.len {
        return count;
    }
    // Batches are counted from the first entry ever added, so an exact trim does not shift them.
    let gone = header.added.cast_unsigned().saturating_sub(header.len);
    let (mut whole, mut bytes) = (0, 0);
    for (seen, entry) in (1..=count).zip(stream.entries_from(Id::MIN)) {
        bytes += entry.body.len();
        if (gone + seen).is_multiple_of(BATCH_ENTRIES) || bytes >= BATCH_BYTES {
            (whole, bytes) = (seen, 0);
        }
    }
    whole
}
