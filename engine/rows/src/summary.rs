//! What a range knows without reading its rows.

use logdrive_api::{DiskResult, KeyRange, RecordWrite};
use logdrive_shard::GroupId;
use logdrive_shard::bytes::Reader;

use crate::RequestId;
use crate::layout::{SUMMARIES, damaged, key_of};
use crate::numbers::Numbers;
use crate::sizes::Sizes;
use crate::store::Store;

// The flags of a header.
const REFOUNDED: u8 = 1;
const HAS_NUMBERS: u8 = 2;

/// The replicated state of a range, apart from its rows and ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) keys: KeyRange,
    /// The index of the last entry that was applied to any of its keys, plus one for each split or merge since. A key's indexes only
    /// rise, so replicas with equal headers are at the same state.
    pub(crate) index: u64,
    /// The highest version of a command that has run.
    pub(crate) version: u32,
    pub(crate) time: u64,
    /// Ids before this time count as absent, and are refused. It never falls.
    pub(crate) expired_below: u64,
    /// An absent id before this time may have run in a history that was lost. It never falls.
    pub(crate) lost_below: u64,
    /// History was lost, and the next timestamp raises `lost_below`.
    pub(crate) is_refounded: bool,
    pub(crate) numbers: Option<Box<Numbers>>,
}

impl Header {
    /// Takes an entry's timestamp; 0 for none.
    pub(crate) fn advance(&mut self, timestamp: u64) {
        self.time = self.time.max(timestamp);
        self.expired_below = self.expired_below.max(self.time.saturating_sub(RequestId::LIFETIME_MS));
        if timestamp > 0 && std::mem::take(&mut self.is_refounded) {
            self.lost_below = self.lost_below.max(self.time.saturating_add(RequestId::AHEAD_MS_MAX));
            // Two recoveries may start from the same state.
            self.numbers.iter_mut().for_each(|numbers| numbers.rename_doubt(timestamp));
        }
    }

    /// Puts all numbers in doubt.
    pub(crate) fn doubt(&mut self) {
        let numbers = self.numbers.get_or_insert_default();
        numbers.in_doubt = u32::MAX;
        numbers.rename_doubt(self.index);
    }

    pub(crate) fn merge(&mut self, upper: &Header) {
        self.keys.merge(upper.keys.clone());
        self.index = self.index.max(upper.index).saturating_add(1);
        self.version = self.version.max(upper.version);
        self.time = self.time.max(upper.time);
        self.expired_below = self.expired_below.max(upper.expired_below);
        self.lost_below = self.lost_below.max(upper.lost_below);
        self.is_refounded |= upper.is_refounded;
        if let Some(upper) = &upper.numbers {
            self.numbers.get_or_insert_default().merge(upper);
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let numbers = [self.index, self.time, self.expired_below, self.lost_below];
        out.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        out.extend_from_slice(&self.version.to_le_bytes());
        out.push(u8::from(self.is_refounded) * REFOUNDED + u8::from(self.numbers.is_some()) * HAS_NUMBERS);
        self.numbers.iter().for_each(|numbers| numbers.encode(out));
        self.keys.save(out);
    }

    /// With the bytes after it.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(Header, &[u8])> {
        let mut reader = Reader::new(bytes);
        let [index, time, expired_below, lost_below] = reader.numbers(u64::from_le_bytes)?;
        let (version, flags) = (reader.u32()?, reader.u8()?);
        let is_refounded = flags & REFOUNDED != 0;
        let numbers =
            if flags & HAS_NUMBERS == 0 { None } else { Some(Box::new(Numbers::decode(&mut reader)?)) };
        let (keys, rest) = KeyRange::load(reader.rest()).ok()?;
        Some((Header { keys, index, version, time, expired_below, lost_below, is_refounded, numbers }, rest))
    }
}

/// The row that describes a range on this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    pub(crate) header: Header,
    pub(crate) sizes: Sizes,
    /// The group that has taken over its rows in a merge, or 0.
    pub(crate) absorbed_by: u64,
}

impl Summary {
    pub(crate) fn read(store: &dyn Store, group: GroupId) -> DiskResult<Option<Summary>> {
        let row = store.get(&key_of(SUMMARIES, group))?;
        row.map(|row| Summary::decode(&row).ok_or_else(|| damaged("summary"))).transpose()
    }

    pub(crate) fn row(group: GroupId, header: &Header, sizes: &Sizes, absorbed_by: u64) -> RecordWrite {
        let Sizes { row_bytes, ref middle, id_bytes, sweep_at, .. } = *sizes;
        let mut out = Vec::with_capacity(192);
        header.encode(&mut out);
        let numbers = [absorbed_by, row_bytes, sizes.packed_slack(), id_bytes, sweep_at];
        out.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        out.extend_from_slice(middle);
        (key_of(SUMMARIES, group), Some(out))
    }

    fn decode(row: &[u8]) -> Option<Summary> {
        let (header, rest) = Header::decode(row)?;
        let mut reader = Reader::new(rest);
        let [absorbed_by, row_bytes, slack_bytes, id_bytes, sweep_at] = reader.numbers(u64::from_le_bytes)?;
        let sizes =
            Sizes { row_bytes, middle: reader.rest().to_vec(), id_bytes, sweep_at, ..Sizes::default() }
                .with_packed_slack(slack_bytes);
        Some(Summary { header, sizes, absorbed_by })
    }
}

/// Roughly the size of all ranges in a store.
pub fn stored_bytes(store: &dyn Store) -> DiskResult<u64> {
    let bytes = |row: &[u8]| Summary::decode(row).map_or(0, |summary| summary.sizes.total());
    store.range(vec![SUMMARIES]..vec![SUMMARIES + 1])?.map(|row| Ok(bytes(&row?.1))).sum()
}
