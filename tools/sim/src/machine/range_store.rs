//! Ranges of keys as a machine on disk.

use std::collections::BTreeMap;
use std::sync::Mutex;

use logdrive::api::{ApplyEntry, DiskMachine, DiskResult, GroupState, RecordWrite, Replies, SnapshotStream};
use logdrive::kv::stored::Rows;
use logdrive_shard::GroupId;

use super::journal::lock;
use super::range::{KeyRange, STATE_BYTES};
use super::stored::MapRows;

/// The committed state of a node.
#[derive(Default)]
pub(crate) struct RangeStore {
    /// A snapshot repeats the state this often, so that a load takes several commits.
    copies: usize,
    groups: Mutex<BTreeMap<GroupId, KeyRange>>,
    records: MapRows,
}

impl RangeStore {
    pub(crate) fn new(filler_bytes: u32) -> RangeStore {
        RangeStore { copies: 1 + filler_bytes as usize / STATE_BYTES, ..RangeStore::default() }
    }
}

fn saved(range: &KeyRange) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(STATE_BYTES);
    range.save(&mut bytes);
    bytes
}

fn last_copy(snapshot: &[u8]) -> DiskResult<KeyRange> {
    Ok(KeyRange::load(snapshot.last_chunk::<STATE_BYTES>().ok_or("the snapshot is too short")?)?)
}

impl DiskMachine for RangeStore {
    type Group = (GroupId, KeyRange);

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        Ok(self.records.with_prefix(prefix))
    }

    fn open(&self, group: GroupId) -> DiskResult<Self::Group> {
        Ok((group, lock(&self.groups).get(&group).cloned().unwrap_or_default()))
    }

    fn apply(
        &self,
        (_, range): &mut Self::Group,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        entries.iter().for_each(|entry| replies.push_with(|reply| range.apply(entry, reply)));
        Ok(())
    }

    fn commit(&self, groups: &mut [&mut Self::Group], records: &[RecordWrite]) -> DiskResult<()> {
        lock(&self.groups).extend(groups.iter().map(|(group, range)| (*group, range.clone())));
        self.records.write(records.to_vec())
    }

    fn sync(&self) -> DiskResult<()> {
        Ok(())
    }

    fn query(&self, (_, range): &Self::Group, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        range.query(request, reply);
        Ok(())
    }

    fn snapshot(&self, (_, range): &Self::Group) -> DiskResult<SnapshotStream> {
        Ok(Box::new(std::iter::repeat_n(saved(range), self.copies).map(Ok)))
    }

    fn load(&self, (_, range): &mut Self::Group, bytes: &[u8]) -> DiskResult<usize> {
        let (copies, rest) = bytes.as_chunks::<STATE_BYTES>();
        if let Some(copy) = copies.last() {
            *range = KeyRange::load(copy)?;
        }
        Ok(bytes.len() - rest.len())
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        lock(&self.groups).remove(&group);
        Ok(())
    }

    fn digest(&self, (_, range): &Self::Group) -> DiskResult<u64> {
        Ok(crc32c::crc32c(&saved(range)).into())
    }

    fn supports_splits(&self) -> bool {
        true
    }

    fn key_range(&self, (_, range): &Self::Group) -> Option<logdrive::api::KeyRange> {
        range.key_range().cloned()
    }

    fn split_key(&self, (_, range): &Self::Group) -> DiskResult<Option<Vec<u8>>> {
        Ok(range.split_key())
    }

    fn accepts_split(&self, (_, range): &Self::Group, argument: &[u8]) -> bool {
        range.accepts_split(argument)
    }

    fn fork(
        &self,
        (_, parent): &Self::Group,
        (child, range): &mut Self::Group,
        argument: &[u8],
    ) -> DiskResult<()> {
        *range = parent.clone().split(*child, argument).ok_or("the range cannot be split")?;
        Ok(())
    }

    fn split(&self, (_, parent): &mut Self::Group, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        parent.split(child, argument);
        Ok(())
    }

    fn supports_merges(&self) -> bool {
        true
    }

    fn accepts_merge(&self, (_, range): &Self::Group, _: GroupId, state: &[u8]) -> bool {
        last_copy(state).is_ok_and(|right| range.accepts_merge(&right))
    }

    fn merge(&self, (_, range): &mut Self::Group, _: GroupId, state: &[u8]) -> DiskResult<()> {
        range.merge(last_copy(state)?, 0);
        Ok(())
    }

    fn entry_moved(&self, (_, range): &Self::Group, payload: &[u8]) -> Option<GroupId> {
        range.entry_moved(payload)
    }

    fn query_moved(&self, (_, range): &Self::Group, request: &[u8]) -> Option<GroupId> {
        range.query_moved(request)
    }
}
