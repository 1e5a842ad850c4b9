//! The state machine: values by number.

use std::collections::BTreeMap;

use logdrive::GroupId;
use logdrive::api::{ApplyEntry, BadSnapshot, GroupState, KeyRange};

/// An entry is a key of 8 bytes and its value; an empty value deletes. A query is a key, and its reply is the length of the value. With
/// one more byte, the reply is the number of keys from there on.
#[derive(Default)]
pub(crate) struct Rows {
    range: KeyRange,
    values: BTreeMap<[u8; 8], Vec<u8>>,
    bytes: u64,
}

impl Rows {
    fn new(range: KeyRange, values: BTreeMap<[u8; 8], Vec<u8>>) -> Rows {
        Rows { range, bytes: values.values().map(|value| value.len() as u64).sum(), values }
    }
}

impl GroupState for Rows {
    const BYTES_MAX: usize = 1 << 30;
    const SPLITS: bool = true;
    const MERGES: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, _: &mut Vec<u8>) {
        let Some((key, value)) = entry.payload.split_first_chunk() else { return };
        let before =
            if value.is_empty() { self.values.remove(key) } else { self.values.insert(*key, value.into()) };
        self.bytes = self.bytes + value.len() as u64 - before.map_or(0, |value| value.len() as u64);
    }

    fn query(&self, request: &[u8], reply: &mut Vec<u8>) {
        let found = match request.split_first_chunk::<8>() {
            Some((key, [])) => self.values.get(key).map_or(0, Vec::len),
            Some((key, _)) => self.values.range(*key..).count(),
            None => 0,
        };
        reply.extend((found as u64).to_le_bytes());
    }

    fn save(&self, out: &mut Vec<u8>) {
        self.range.save(out);
        for (key, value) in &self.values {
            out.extend([&key[..], &(value.len() as u32).to_le_bytes(), value].concat());
        }
    }

    fn load(bytes: &[u8]) -> Result<Rows, BadSnapshot> {
        let ((range, mut rest), mut values) = (KeyRange::load(bytes)?, BTreeMap::new());
        while !rest.is_empty() {
            let row = rest.split_first_chunk().and_then(|(key, rest)| {
                let (len, rest) = rest.split_first_chunk()?;
                Some((*key, rest.split_at_checked(u32::from_le_bytes(*len) as usize)?))
            });
            let (key, (value, after)) = row.ok_or(BadSnapshot::Truncated { bytes: bytes.len() as u64 })?;
            values.insert(key, value.to_vec());
            rest = after;
        }
        Ok(Rows::new(range, values))
    }

    fn state_bytes(&self) -> u64 {
        self.bytes
    }

    fn key_range(&self) -> Option<&KeyRange> {
        Some(&self.range)
    }

    fn split_key(&self) -> Option<Vec<u8>> {
        self.values.keys().nth(self.values.len() / 2).map(|key| key.to_vec())
    }

    fn accepts_split(&self, key: &[u8]) -> bool {
        key.len() >= 8 && self.range.accepts_split(key)
    }

    fn split(&mut self, child: GroupId, key: &[u8]) -> Option<Rows> {
        let upper = Rows::new(self.range.split(child, key), self.values.split_off(key.first_chunk()?));
        self.bytes -= upper.bytes;
        Some(upper)
    }

    fn accepts_merge(&self, upper: &Rows) -> bool {
        self.range.accepts_merge(&upper.range)
    }

    fn merge(&mut self, mut upper: Rows, _: i64) {
        self.values.append(&mut upper.values);
        self.bytes += upper.bytes;
        self.range.merge(upper.range);
    }

    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        self.range.moved(payload.get(..8)?)
    }

    fn query_moved(&self, request: &[u8]) -> Option<GroupId> {
        self.range.moved(request.get(..8)?)
    }
}
