//! Listing the keys of a table in steps.

use super::Table;
use crate::record::Record;

/// The size limit for the keys that one scan returns. The last key may exceed it.
pub(crate) const SCAN_BYTES_MAX: usize = 1 << 20;

/// How many pattern-matching steps cost as much as examining one short key.
pub(crate) const MATCH_STEPS_PER_ITEM: usize = 1 << 10;

impl Table {
    /// Examines about `looks_max` records starting at order `from`. Returns the `wanted` keys and the next
    /// cursor, or `None` at the end.
    ///
    /// Keys with the same order are returned together, so concurrent insertions cause no misses or
    /// duplicates. Matching may take key length times `pattern_len` steps, so a long key counts as several
    /// records.
    pub(crate) fn scan(
        &self,
        from: u32,
        looks_max: usize,
        pattern_len: usize,
        wanted: impl Fn(&Record) -> bool,
    ) -> (Vec<&[u8]>, Option<u32>) {
        let (mut looks, mut bytes, mut keys) = (0, 0, Vec::new());
        let mut next = u64::from(from);
        while let Ok(start) = u32::try_from(next) {
            if looks >= looks_max {
                return (keys, Some(start));
            }
            let (chunk, end, _) = self.range_from(start);
            let mut records: Vec<&Record> = chunk.iter().filter(|record| record.order() >= start).collect();
            records.sort_unstable_by_key(|record| record.order());
            for same in records.chunk_by(|a, b| a.order() == b.order()) {
                if looks >= looks_max || bytes >= SCAN_BYTES_MAX {
                    return (keys, Some(same[0].order()));
                }
                let cost = |record: &&Record| {
                    1 + record.key().len().saturating_mul(pattern_len) / MATCH_STEPS_PER_ITEM
                };
                looks += same.iter().map(cost).sum::<usize>();
                for record in same.iter().filter(|record| record.is_live(self.clock) && wanted(record)) {
                    bytes += record.key().len();
                    keys.push(record.key());
                }
            }
            // An empty chunk also counts.
            looks += 1;
            next = end;
        }
        (keys, None)
    }
}
