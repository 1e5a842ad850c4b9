//! The keys and values of the records.

use logdrive_shard::Random;

use crate::payload::{Payloads, SEQUENCE_BYTES};

/// The decimal digits of a position.
const DIGITS: usize = 20;
/// The records that one workload inserts are numbered apart from those of the next.
const ROUND_SHIFT: u32 = 40;

pub(super) type Row = (Vec<u8>, Vec<u8>);

/// As in YCSB, a key is a prefix and the hash of the record's number, here called its position. A value begins with that position.
#[derive(Clone)]
pub(super) struct Records {
    pub(super) prefix: String,
    /// The number that are loaded.
    pub(super) count: u64,
    pub(super) value_bytes: usize,
}

impl Records {
    /// Different records have different positions. `round` counts the workloads of a run.
    pub(super) fn position(&self, number: u64, round: u64) -> u64 {
        Random::new(if number < self.count { number } else { number + (round << ROUND_SHIFT) }).next_u64()
    }

    pub(super) fn key(&self, position: u64) -> Vec<u8> {
        let mut key = [self.prefix.as_bytes(), &[b'0'; DIGITS]].concat();
        let mut rest = position;
        for digit in key[self.prefix.len()..].iter_mut().rev() {
            *digit += (rest % 10) as u8;
            rest /= 10;
        }
        key
    }

    /// Above all keys.
    pub(super) fn end(&self) -> Vec<u8> {
        [self.prefix.as_bytes(), b":"].concat()
    }

    /// An end for a scan that leaves it `rows` rows in all but one case in a million. etcd visits every key below a scan's end,
    /// whatever its limit.
    pub(super) fn scan_end(&self, position: u64, rows: usize) -> Vec<u8> {
        let width = (u64::MAX / self.count).checked_mul(2 * rows as u64 + 20);
        width.and_then(|width| position.checked_add(width)).map_or_else(|| self.end(), |end| self.key(end))
    }

    /// The rows to load, in the order of their keys.
    pub(super) fn rows(&self, seed: u64) -> impl Iterator<Item = Row> {
        let mut positions = Vec::from_iter((0..self.count).map(|number| self.position(number, 0)));
        positions.sort_unstable();
        let mut values = Payloads::new(seed, u16::MAX, self.value_bytes);
        positions
            .into_iter()
            .map(move |position| (self.key(position), values.next_marked(position.to_le_bytes()).to_vec()))
    }

    /// Whether the value is one that was written to this key.
    pub(super) fn is_sound(&self, key: &[u8], value: &[u8]) -> bool {
        let mark = value.first_chunk::<SEQUENCE_BYTES>().map(|mark| u64::from_le_bytes(*mark));
        value.len() == self.value_bytes && mark.is_some_and(|position| self.key(position) == key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_belong_to_their_keys_and_scans_get_their_rows() {
        let records = Records { prefix: "user".to_owned(), count: 2_000, value_bytes: 16 };
        let rows = Vec::from_iter(records.rows(1));
        assert_eq!(records.key(u64::MAX), b"user18446744073709551615");
        assert!(rows.is_sorted_by(|low, high| low.0 < high.0 && !records.is_sound(&low.0, &high.1)));
        assert!(
            rows.iter()
                .all(|(key, value)| records.is_sound(key, value) && !records.is_sound(key, &value[..15]))
        );
        for scan in [2, 10, 100].into_iter().flat_map(|length| rows.windows(length)) {
            let position = u64::from_le_bytes(*scan[0].1.first_chunk().unwrap());
            assert!(scan[scan.len() - 1].0 < records.scan_end(position, scan.len()));
        }
    }
}
