//! A cache of the length and expiry time of strings, so that a write need not read the row that it replaces.
//!
//! A key takes 20 bytes here, whatever its length. It is known by 87 bits of a hash with a secret of this process: a lookup meets
//! another key's entry less than once in 10^21 times. Only commits add entries, and every commit of a head row replaces or removes its
//! entry, so none is ever outdated.

use logdrive::kv::stored::Outline;
use ring::rand::{SecureRandom, SystemRandom};
use xxhash_rust::xxh3::xxh3_128_with_secret;

use crate::lock::lock;
use crate::shards::{self, Padded};

const WAYS: usize = 8;
/// A table grows in one step, so it must be small.
const TABLE_BYTES_MAX: usize = 1 << 20;
const FIRST_BUCKETS: usize = 16;
const SECRET_BYTES: usize = 192;

// The fields of an entry, beside its print.
const CHECK_BITS: u32 = 24;
const LENGTH_BITS: u32 = 24;
const END_BITS: u32 = 48;
const NO_END: u64 = (1 << END_BITS) - 1;

pub(crate) struct Outlines {
    tables: Box<[Padded<Vec<Bucket>>]>,
    buckets_max: usize,
    secret: [u8; SECRET_BYTES],
}

#[derive(Clone, Copy, Default)]
struct Bucket {
    /// 0 if the way is free.
    prints: [u64; WAYS],
    fields: [[u8; 12]; WAYS],
}

impl Outlines {
    /// It takes memory only as it fills.
    pub(crate) fn new(bytes_max: usize) -> std::io::Result<Outlines> {
        let count = bytes_max.div_ceil(TABLE_BYTES_MAX).max(shards::all().len());
        let mut secret = [0; SECRET_BYTES];
        SystemRandom::new().fill(&mut secret).map_err(|_| std::io::Error::other("no random bytes"))?;
        let buckets_max = (bytes_max / count / size_of::<Bucket>()).max(1);
        Ok(Outlines { tables: (0..count).map(|_| Padded::default()).collect(), buckets_max, secret })
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<Outline> {
        let (table, print, check) = self.locate(key);
        let table = lock(&self.tables[table].0);
        let bucket = table.get(scale(print, table.len()))?;
        let (found, outline) = unpack(bucket.fields[bucket.way_of(print)?]);
        (found == check).then_some(outline)
    }

    /// Notes that a row was written or deleted.
    pub(crate) fn update(&self, key: &[u8], row: Option<&[u8]>) {
        if !Outline::applies_to(key) {
            return;
        }
        let (table, print, check) = self.locate(key);
        let fields = row.and_then(Outline::of).and_then(|outline| pack(check, outline));
        let table = &mut *lock(&self.tables[table].0);
        let Some(fields) = fields else {
            let at = scale(print, table.len());
            if let Some(bucket) = table.get_mut(at)
                && let Some(way) = bucket.way_of(print)
            {
                bucket.prints[way] = 0;
            }
            return;
        };
        let has_room = |bucket: &Bucket| bucket.way_for(print).is_some();
        if table.len() < self.buckets_max && !table.get(scale(print, table.len())).is_some_and(has_room) {
            *table = resized(table, (2 * table.len()).max(FIRST_BUCKETS).min(self.buckets_max));
        }
        insert(table, print, fields);
    }

    /// Call it if rows have vanished without a commit.
    pub(crate) fn clear(&self) {
        self.tables.iter().for_each(|table| *lock(&table.0) = Vec::new());
    }

    /// A key's table, its print, and the further bits that confirm it.
    fn locate(&self, key: &[u8]) -> (usize, u64, u32) {
        let hash = xxh3_128_with_secret(key, &self.secret);
        let (high, low) = ((hash >> 64) as u64, hash as u64);
        (scale(high, self.tables.len()), low | 1, high as u32 & ((1 << CHECK_BITS) - 1))
    }
}

impl Bucket {
    fn way_of(&self, print: u64) -> Option<usize> {
        self.prints.iter().position(|other| *other == print)
    }

    fn way_for(&self, print: u64) -> Option<usize> {
        self.way_of(print).or_else(|| self.way_of(0))
    }
}

/// In a full bucket, it replaces a random entry.
fn insert(table: &mut [Bucket], print: u64, fields: [u8; 12]) {
    let bucket = &mut table[scale(print, table.len())];
    let way = bucket.way_for(print).unwrap_or((print >> 1) as usize % WAYS);
    (bucket.prints[way], bucket.fields[way]) = (print, fields);
}

fn resized(table: &[Bucket], buckets: usize) -> Vec<Bucket> {
    let mut resized = vec![Bucket::default(); buckets];
    let entries = table.iter().flat_map(|bucket| bucket.prints.into_iter().zip(bucket.fields));
    entries.filter(|(print, _)| *print != 0).for_each(|(print, fields)| insert(&mut resized, print, fields));
    resized
}

/// Maps a hash to `0..count`, by its high bits.
fn scale(hash: u64, count: usize) -> usize {
    ((u128::from(hash) * count as u128) >> 64) as usize
}

/// `None` if a field is too large.
fn pack(check: u32, Outline { end, value_bytes }: Outline) -> Option<[u8; 12]> {
    let fits = value_bytes < 1 << LENGTH_BITS && (end < NO_END || end == u64::MAX);
    let bits =
        (u128::from(end & NO_END) << LENGTH_BITS | value_bytes as u128) << CHECK_BITS | u128::from(check);
    bits.to_le_bytes().first_chunk().copied().filter(|_| fits)
}

fn unpack(fields: [u8; 12]) -> (u32, Outline) {
    let mut bytes = [0; 16];
    bytes[..12].copy_from_slice(&fields);
    let field = |from: u32, bits: u32| (u128::from_le_bytes(bytes) >> from) as u64 & ((1 << bits) - 1);
    let end =
        Some(field(CHECK_BITS + LENGTH_BITS, END_BITS)).filter(|end| *end != NO_END).unwrap_or(u64::MAX);
    (field(0, CHECK_BITS) as u32, Outline { end, value_bytes: field(CHECK_BITS, LENGTH_BITS) as usize })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::DATA;

    fn head_key(n: u64) -> Vec<u8> {
        [&[DATA][..], &[0; 17], &n.to_be_bytes()].concat()
    }

    fn expiring(end: u64, value_bytes: usize) -> Vec<u8> {
        [&[0x10][..], &end.to_be_bytes(), &vec![0; value_bytes]].concat()
    }

    #[test]
    fn full_cache_forgets_keys_but_never_mistakes_one() {
        let outlines = Outlines::new(200_000).unwrap();
        let known = |count: u64, round: u64| {
            (0..count)
                .for_each(|n| outlines.update(&head_key(n), Some(&expiring(n + round, n as usize % 50))));
            let found = (0..count + 1000).filter_map(|n| Some((n, outlines.get(&head_key(n))?)));
            let is_right = |(n, outline): &(u64, Outline)| {
                assert!(*n < count && *outline == Outline { end: n + round, value_bytes: *n as usize % 50 });
            };
            found.inspect(is_right).count()
        };
        assert!(known(5_000, 0) > 4_500);
        assert!((8_000..=10_000).contains(&known(40_000, 1)));
    }

    #[test]
    fn row_without_an_outline_removes_the_earlier_one() {
        let (outlines, key) = (Outlines::new(1 << 20).unwrap(), head_key(1));
        let (collection, long_key) = (vec![1; 20], vec![0x20; 20]);
        let too_large = [expiring(NO_END, 1), expiring(1 << 60, 1), expiring(1, 1 << LENGTH_BITS)];
        for row in too_large.into_iter().chain([collection, long_key]).map(Some).chain([None]) {
            outlines.update(&key, Some(b"\0value"));
            assert_eq!(outlines.get(&key), Some(Outline { end: u64::MAX, value_bytes: 5 }));
            outlines.update(&key, row.as_deref());
            assert_eq!(outlines.get(&key), None);
        }
    }
}
