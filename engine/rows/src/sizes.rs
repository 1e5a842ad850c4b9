//! How large a range is, and where its middle is. Replicas may differ in both.
//!
//! An exact size would cost a read for every write. So a large range reads the old row for only one key in [`SAMPLED`], and counts that
//! change as often. It is counted anew in the background after a split, and whenever it has changed by half.

use logdrive_api::KeyRange;
use xxhash_rust::xxh3::xxh3_64;

use crate::rows::Partitions;

/// Up to this size, a range reads the old row for every write, and looks for its middle when it is asked.
pub(crate) const SMALL_BYTES: u64 = 256 << 10;
/// A value of this size always counts exactly, and so does a deletion.
const LARGE_VALUE_BYTES: usize = 4 << 10;
const SAMPLED: i64 = 16;
/// What a row takes beside its key and value.
const ROW_OVERHEAD_BYTES: usize = 16;
/// The most candidates for the middle that a count keeps.
const MARKS_MAX: usize = 64;

pub(crate) fn row_bytes(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len() + ROW_OVERHEAD_BYTES) as u64
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sizes {
    pub(crate) row_bytes: u64,
    /// By how much the rows may still grow and shrink until they are counted. 0: a count is due.
    pub(crate) slack_bytes: u64,
    /// As of the last count; empty if there was none.
    pub(crate) middle: Vec<u8>,
    pub(crate) id_bytes: u64,
    /// The ids are counted, and the expired ones deleted, once those before this time have expired. All ones without ids.
    pub(crate) sweep_at: u64,
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes {
            row_bytes: 0,
            slack_bytes: SMALL_BYTES / 2,
            middle: Vec::new(),
            id_bytes: 0,
            sweep_at: u64::MAX,
        }
    }
}

impl Sizes {
    pub(crate) fn total(&self) -> u64 {
        self.row_bytes + self.id_bytes
    }

    /// How many times a write counts. With 0, the old row need not be read.
    pub(crate) fn weight_of(&self, key: &[u8], value: Option<&[u8]>) -> i64 {
        if self.row_bytes <= SMALL_BYTES || value.is_none_or(|value| value.len() >= LARGE_VALUE_BYTES) {
            return 1;
        }
        if xxh3_64(key).is_multiple_of(SAMPLED as u64) { SAMPLED } else { 0 }
    }

    pub(crate) fn add(&mut self, bytes: i64) {
        self.row_bytes = self.row_bytes.saturating_add_signed(bytes);
        self.slack_bytes = self.slack_bytes.saturating_sub(bytes.unsigned_abs());
    }

    /// A guess at either half of a split.
    pub(crate) fn halved(&self) -> Sizes {
        let sweep_at = if self.sweep_at == u64::MAX { u64::MAX } else { 0 };
        Sizes {
            row_bytes: self.row_bytes / 2,
            slack_bytes: 0,
            middle: Vec::new(),
            id_bytes: self.id_bytes / 2,
            sweep_at,
        }
    }

    pub(crate) fn merge(&mut self, upper: &Sizes) {
        self.row_bytes += upper.row_bytes;
        self.id_bytes += upper.id_bytes;
        (self.slack_bytes, self.sweep_at) = (0, self.sweep_at.min(upper.sweep_at));
    }

    pub(crate) fn set_counted(&mut self, count: &Count) {
        (self.row_bytes, self.slack_bytes) = (count.bytes, count.bytes.max(SMALL_BYTES) / 2);
        self.middle = count.middle().unwrap_or_default();
    }
}

/// A pass over the rows of a range, in their order.
#[derive(Debug, Default)]
pub(crate) struct Count {
    pub(crate) bytes: u64,
    /// Keys at which the range can split, each with the bytes before it.
    marks: Vec<(u64, Vec<u8>)>,
    /// The least distance between two marks.
    stride_bytes: u64,
    /// The last key that was considered for a mark.
    considered: Option<Vec<u8>>,
}

impl Count {
    pub(crate) fn add(&mut self, partitions: Partitions<'_>, key: &[u8], value: &[u8]) {
        let before = self.bytes;
        self.bytes += row_bytes(key, value);
        if self.marks.last().is_some_and(|(at, _)| before < at + self.stride_bytes) {
            return;
        }
        let bound = partitions.of(key);
        let bound = &bound[..bound.len().min(KeyRange::BOUND_BYTES_MAX)];
        if self.considered.as_deref() == Some(bound) {
            return;
        }
        // A split before the first partition would divide nothing.
        if self.considered.replace(bound.to_vec()).is_some() {
            self.marks.push((before, bound.to_vec()));
        }
        if self.marks.len() >= MARKS_MAX {
            self.marks = std::mem::take(&mut self.marks).into_iter().step_by(2).collect();
            self.stride_bytes = self.bytes / (MARKS_MAX as u64 / 2);
        }
    }

    pub(crate) fn middle(&self) -> Option<Vec<u8>> {
        self.marks.iter().min_by_key(|(at, _)| at.abs_diff(self.bytes / 2)).map(|(_, key)| key.clone())
    }
}
