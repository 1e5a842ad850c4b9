//! What a range keeps beside its rows, for a machine that reaches all of them.

use logdrive_shard::bytes::Reader;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(crate) const SLOTS: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Numbers {
    /// They never fall.
    pub(crate) values: [u64; SLOTS],
    /// A bit for each slot.
    pub(crate) in_doubt: u32,
    /// Names the recoveries that have caused the doubt.
    doubt_id: u64,
}

impl Numbers {
    pub(crate) const ZERO: Numbers = Numbers { values: [0; SLOTS], in_doubt: 0, doubt_id: 0 };

    pub(crate) fn doubt(&self, slot: usize) -> Option<u64> {
        (self.in_doubt & (1 << slot) != 0).then_some(self.doubt_id)
    }

    /// Makes all earlier ids invalid.
    pub(crate) fn rename_doubt(&mut self, salt: u64) {
        self.doubt_id = xxh3_64_with_seed(&salt.to_le_bytes(), self.doubt_id);
    }

    pub(crate) fn merge(&mut self, upper: &Numbers) {
        self.values.iter_mut().zip(upper.values).for_each(|(own, other)| *own = other.max(*own));
        if self.in_doubt == 0 {
            self.doubt_id = upper.doubt_id;
        } else if upper.in_doubt != 0 && upper.doubt_id != self.doubt_id {
            self.rename_doubt(upper.doubt_id);
        }
        self.in_doubt |= upper.in_doubt;
    }

    /// Each commit writes them, so zeros are left out.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let used = self.values.iter().rfold(0, |bits, value| (bits << 1) | u32::from(*value > 0));
        out.extend_from_slice(&self.doubt_id.to_le_bytes());
        out.extend_from_slice([self.in_doubt, used].map(u32::to_le_bytes).as_flattened());
        out.extend(self.values.into_iter().filter(|value| *value > 0).flat_map(u64::to_le_bytes));
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Option<Numbers> {
        let (doubt_id, in_doubt, used, mut values) =
            (reader.u64()?, reader.u32()?, reader.u32()?, [0; SLOTS]);
        for slot in (0..SLOTS).filter(|slot| used & (1 << slot) != 0) {
            values[slot] = reader.u64()?;
        }
        Some(Numbers { values, in_doubt, doubt_id })
    }
}
