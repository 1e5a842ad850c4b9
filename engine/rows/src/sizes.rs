//! How large a range is, and where its middle is. Replicas may differ in both.
//!
//! An exact size would cost a read for every write. So a large range of small values notes the changes of only one key in [`SAMPLED`], and
//! counts them as often. Errors could add up, so the rows are counted once [`GUESSES_MAX`] times their size was written in this way.
//!
//! The store's [`Estimate`] finds the middle, and divides the size at a split. Rows are also counted where that fails, and after the range
//! has shrunk by half. Each snapshot or digest corrects the size, since it reads all rows anyway.

use std::sync::{Arc, OnceLock};

use logdrive_api::KeyRange;
use xxhash_rust::xxh3::xxh3_64;

use crate::layout::{Extent, Lane, PREFIX_BYTES};
use crate::rows::Partitions;
use crate::store::Store;

/// Up to this size, a range reads the old row for every write, and looks for its middle when it is asked.
pub(crate) const SMALL_BYTES: u64 = 256 << 10;
/// A sample could miss values of this size, so a range that has one reads every old row.
const LARGE_VALUE_BYTES: usize = 4 << 10;
const SAMPLED: u64 = 16;
/// A larger range has a thinner sample, which still covers [`SMALL_BYTES`], because its old rows are likely to come from the disk.
const SAMPLED_MAX: u64 = 128;
/// What a row takes beside its key and value.
const ROW_OVERHEAD_BYTES: usize = 16;
/// The most candidates for the middle that a count keeps.
const MARKS_MAX: usize = 64;
/// An estimate above this many times the known size is mostly of dead rows.
const INFLATION_MAX: u64 = 3;

/// A count thus reads an eighth of what was written.
const GUESSES_MAX: u64 = 8;
/// A span that is deleted by an estimate counts as this many writes of its size.
pub(crate) const GUESSES_PER_SPAN: u64 = GUESSES_MAX / 2;
/// A summary has the way to the next count in this many steps.
const STEPS_TO_COUNT: u64 = 127;

/// What a pass over all rows has found, less the size that the range had assumed at its start, and whether it has met large values.
pub(crate) type Correction = Arc<OnceLock<(i64, bool)>>;

pub(crate) fn is_large(value: &[u8]) -> bool {
    value.len() >= LARGE_VALUE_BYTES
}

pub(crate) fn row_bytes(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len() + ROW_OVERHEAD_BYTES) as u64
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sizes {
    pub(crate) row_bytes: u64,
    /// By how much the rows may still grow and shrink until `middle` is outdated.
    pub(crate) slack_bytes: u64,
    pub(crate) has_large_values: bool,
    /// The size of the changes since the last count whose effect was only estimated. All ones demands a count.
    pub(crate) guessed_bytes: u64,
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
            has_large_values: false,
            guessed_bytes: 0,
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

    pub(crate) fn note_value(&mut self, value: &[u8]) {
        self.has_large_values |= is_large(value);
    }

    /// How many times a write counts. With 0, the old row need not be read.
    pub(crate) fn weight_of(&self, key: &[u8]) -> i64 {
        if self.row_bytes <= SMALL_BYTES || self.has_large_values {
            return 1;
        }
        let sampled = 1 << (self.row_bytes / SMALL_BYTES).clamp(SAMPLED, SAMPLED_MAX).ilog2();
        if xxh3_64(key).is_multiple_of(sampled) { sampled as i64 } else { 0 }
    }

    pub(crate) fn add(&mut self, bytes: i64) {
        self.row_bytes = self.row_bytes.saturating_add_signed(bytes);
        self.slack_bytes = self.slack_bytes.saturating_sub(bytes.unsigned_abs());
    }

    pub(crate) fn note_guess(&mut self, bytes: u64) {
        self.guessed_bytes = self.guessed_bytes.saturating_add(bytes);
    }

    pub(crate) fn is_count_due(&self) -> bool {
        self.guessed_bytes >= self.step_bytes().saturating_mul(STEPS_TO_COUNT)
    }

    /// The slack, whose lowest byte gives way to the steps towards a count and the flag for large values.
    pub(crate) fn packed_slack(&self) -> u64 {
        let steps = self.guessed_bytes.div_ceil(self.step_bytes()).min(STEPS_TO_COUNT);
        self.slack_bytes & !0xff | steps << 1 | u64::from(self.has_large_values)
    }

    pub(crate) fn with_packed_slack(self, packed: u64) -> Sizes {
        let guessed_bytes = match (packed & 0xff) >> 1 {
            STEPS_TO_COUNT => u64::MAX,
            steps => steps * self.step_bytes(),
        };
        Sizes { slack_bytes: packed & !0xff, guessed_bytes, has_large_values: packed & 1 == 1, ..self }
    }

    fn step_bytes(&self) -> u64 {
        self.row_bytes.max(SMALL_BYTES).saturating_mul(GUESSES_MAX) / STEPS_TO_COUNT
    }

    /// The lower and the upper part of a split, if the upper one has this share.
    pub(crate) fn divided(&self, share: f64) -> [Sizes; 2] {
        let [rows, ids] =
            [self.row_bytes, self.id_bytes].map(|all| ((all as f64 * share).round() as u64).min(all));
        [(self.row_bytes - rows, self.id_bytes - ids), (rows, ids)].map(|(row_bytes, id_bytes)| Sizes {
            row_bytes,
            id_bytes,
            slack_bytes: 0,
            guessed_bytes: (self.guessed_bytes as f64 * row_bytes as f64 / self.row_bytes.max(1) as f64)
                as u64,
            middle: Vec::new(),
            ..*self
        })
    }

    pub(crate) fn merge(&mut self, upper: &Sizes) {
        self.row_bytes += upper.row_bytes;
        self.id_bytes += upper.id_bytes;
        self.note_guess(upper.guessed_bytes);
        self.has_large_values |= upper.has_large_values;
        (self.slack_bytes, self.sweep_at) = (0, self.sweep_at.min(upper.sweep_at));
    }

    pub(crate) fn set_counted(&mut self, count: &Count) {
        (self.row_bytes, self.slack_bytes) = (count.bytes, count.bytes.max(SMALL_BYTES) / 2);
        (self.has_large_values, self.guessed_bytes) = (count.has_large_values, 0);
        self.middle = count.middle().unwrap_or_default();
    }
}

/// Where the bytes of a range lie, according to its store.
pub(crate) struct Estimate<'a> {
    store: &'a dyn Store,
    extents: Vec<(&'a Extent, u64)>,
    bytes: u64,
}

impl<'a> Estimate<'a> {
    /// `None` unless it says something about the live rows.
    pub(crate) fn of(store: &'a dyn Store, live: &'a [Extent], sizes: &Sizes) -> Option<Estimate<'a>> {
        let measure = |extent: &'a Extent| Some((extent, store.span_bytes(&extent.span(Lane::Rows))?));
        let extents: Vec<_> = live.iter().map(measure).collect::<Option<_>>()?;
        let bytes = extents.iter().map(|(_, bytes)| bytes).sum();
        (1..=sizes.row_bytes.saturating_mul(INFLATION_MAX)).contains(&bytes).then_some(Estimate {
            store,
            extents,
            bytes,
        })
    }

    /// The share of the rows from `key` on.
    pub(crate) fn share_from(&self, key: &[u8]) -> Option<f64> {
        let spans = self.extents.iter().filter_map(|(extent, _)| extent.part(Lane::Rows, key, None));
        Some(spans.map(|span| self.store.span_bytes(&span)).sum::<Option<u64>>()? as f64 / self.bytes as f64)
    }

    /// A bound near the middle. A large partition may be in the way.
    pub(crate) fn middle(&self, partitions: Partitions<'_>) -> Option<Vec<u8>> {
        let mut passed = 0;
        let (extent, _) = self.extents.iter().find(|(_, bytes)| {
            passed += bytes;
            passed > self.bytes / 2
        })?;
        let stored_key = self.store.span_middle(&extent.span(Lane::Rows))?;
        let bound = bound_between(&[], partitions.of(stored_key.get(PREFIX_BYTES..)?));
        (0.2..0.8).contains(&self.share_from(bound)?).then(|| bound.to_vec())
    }
}

/// A bound between two partitions. It is long only if no short one divides them.
fn bound_between<'k>(lower: &[u8], upper: &'k [u8]) -> &'k [u8] {
    let shared = lower.iter().zip(upper).take_while(|(a, b)| a == b).count();
    let len = (shared + 1).max(KeyRange::BOUND_BYTES_MAX).min(upper.len());
    if KeyRange::is_reclaim(&upper[..len]) {
        return upper.get(..=len).unwrap_or(&upper[..len - 1]);
    }
    &upper[..len]
}

/// A pass over the rows of a range, in their order.
#[derive(Debug, Default)]
pub(crate) struct Count {
    pub(crate) bytes: u64,
    has_large_values: bool,
    /// Keys at which the range can split, each with the bytes before it.
    marks: Vec<(u64, Vec<u8>)>,
    /// The least distance between two marks.
    stride_bytes: u64,
    /// The last partition that was considered for a mark.
    considered: Option<Vec<u8>>,
}

impl Count {
    pub(crate) fn note_value(&mut self, value: &[u8]) {
        self.has_large_values |= is_large(value);
    }

    pub(crate) fn add(&mut self, partitions: Partitions<'_>, key: &[u8], value: &[u8]) {
        let before = self.bytes;
        self.bytes += row_bytes(key, value);
        self.note_value(value);
        if self.marks.last().is_some_and(|(at, _)| before < at + self.stride_bytes) {
            return;
        }
        let partition = partitions.of(key);
        if self.considered.as_deref() == Some(partition) {
            return;
        }
        // A split before the first partition would divide nothing.
        if let Some(lower) = self.considered.replace(partition.to_vec()) {
            self.marks.push((before, bound_between(&lower, partition).to_vec()));
        }
        if self.marks.len() >= MARKS_MAX {
            self.marks = std::mem::take(&mut self.marks).into_iter().step_by(2).collect();
            self.stride_bytes = self.bytes / (MARKS_MAX as u64 / 2);
        }
    }

    pub(crate) fn middle(&self) -> Option<Vec<u8>> {
        // Any short bound goes first, because the feature level or the settings may rule out a long one.
        self.marks
            .iter()
            .min_by_key(|(at, key)| (KeyRange::is_long_bound(key), at.abs_diff(self.bytes / 2)))
            .map(|(_, key)| key.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn middle_is_long_only_if_no_short_bound_divides_the_rows() {
        let (mut count, partitions) = (Count::default(), Partitions(&|key: &[u8]| key.len()));
        for n in 0..20 {
            count.add(partitions, format!("{n:0300}").as_bytes(), b"");
        }
        assert_eq!(count.middle(), Some(format!("{:0299}", 1).into_bytes()));
        count.add(partitions, b"z", b"");
        assert_eq!(count.middle(), Some(b"z".to_vec()));
    }

    #[test]
    fn large_range_reads_few_old_rows_and_knows_its_size() {
        let (mut sizes, keys) = (Sizes::default(), || (0..100_000_u32).map(u32::to_be_bytes));
        keys().for_each(|key| sizes.add(1000 * sizes.weight_of(&key)));
        assert!(sizes.row_bytes.abs_diff(100_000_000) < 8_000_000, "{sizes:?}");
        assert!(keys().filter(|key| sizes.weight_of(key) > 0).count() < 1000);
    }
}
