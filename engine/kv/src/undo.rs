//! How a view gets back the long strings that were changed in place.
//!
//! A copy for each EXPIRE, APPEND or SETRANGE would let a few kilobytes of commands double the memory of a group.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use super::record::Record;

/// A shorter string is copied.
const STRING_BYTES_MIN: usize = 1 << 10;

/// The approximate memory of a key's or a patch's bookkeeping.
const OVERHEAD_BYTES: usize = 64;

#[derive(Default)]
pub(super) struct Undo {
    /// By order.
    keys: BTreeMap<u32, Vec<Original>>,
    bytes: usize,
}

/// A string at the freeze, as far as it differs.
struct Original {
    key: Box<[u8]>,
    end: u64,
    len: usize,
    /// The bytes that were overwritten and their offsets, oldest first.
    patches: Vec<(usize, Box<[u8]>)>,
    bytes: usize,
}

impl Undo {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Prepares for a change of the expiry, or of the bytes in `written`. Returns false if a copy of the record is cheaper.
    pub(super) fn note(&mut self, record: &Record, written: Range<usize>) -> bool {
        let Some(value) = record.content().string().ok().filter(|value| value.len() >= STRING_BYTES_MIN)
        else {
            return false;
        };
        let (key, same_order) = (record.key(), self.keys.entry(record.order()).or_default());
        let at = same_order.iter().position(|original| *original.key == *key).unwrap_or_else(|| {
            let (end, len, bytes) = (record.end(), value.len(), key.len() + OVERHEAD_BYTES);
            same_order.push(Original { key: key.into(), end, len, patches: Vec::new(), bytes });
            self.bytes += bytes;
            same_order.len() - 1
        });
        let original = &mut same_order[at];
        let lost = &value[written.start.min(original.len)..written.end.min(original.len)];
        if !lost.is_empty() {
            let bytes = lost.len() + OVERHEAD_BYTES;
            if original.bytes + bytes > original.len / 2 {
                return false;
            }
            original.patches.push((written.start, lost.into()));
            original.bytes += bytes;
            self.bytes += bytes;
        }
        true
    }

    /// The record as it was at the freeze.
    #[inline]
    pub(super) fn restore<'a>(&self, record: &'a Record) -> Cow<'a, Record> {
        let mut same_order = self.keys.get(&record.order()).into_iter().flatten();
        let original = same_order.find(|original| *original.key == *record.key());
        let Some((original, Ok(value))) = original.map(|original| (original, record.content().string()))
        else {
            return Cow::Borrowed(record);
        };
        let mut restored =
            Record::new(record.key(), &value[..original.len], original.end, record.epoch(), record.order());
        original.patches.iter().rev().for_each(|(at, bytes)| restored.write(*at, bytes));
        Cow::Owned(restored)
    }

    /// Forgets the keys below `order`.
    pub(super) fn drop_below(&mut self, order: u64) {
        while let Some(first) = self.keys.first_entry().filter(|first| u64::from(*first.key()) < order) {
            self.bytes -= first.remove().iter().map(|original| original.bytes).sum::<usize>();
        }
    }
}
