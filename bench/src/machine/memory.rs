//! A state machine in memory that counts its entries, and may have key ranges.

use std::sync::Arc;

use logdrive::api::{ApplyEntry, BadSnapshot, KeyRange, Replies, StateMachine};
use logdrive::kv::{CommandView, KvMachine, QueryView};
use logdrive_shard::GroupId;

use super::applied::Applied;

/// With key ranges, a snapshot begins with its range, padded to this size. The bounds of a range have 8 bytes.
const HEADER_BYTES: usize = 32;

pub(crate) struct CountingMachine<M> {
    inner: M,
    applied: Arc<Applied>,
    /// By slot, if the machine has key ranges.
    ranges: Option<Vec<KeyRange>>,
}

/// A view or a load, with the header that is still to be written, or that has been read so far.
pub(crate) struct Headed<T> {
    header: Vec<u8>,
    inner: T,
}

impl CountingMachine<KvMachine> {
    pub(super) fn with_ranges(applied: Arc<Applied>) -> CountingMachine<KvMachine> {
        CountingMachine { inner: KvMachine::new(), applied, ranges: Some(Vec::new()) }
    }
}

impl<M> CountingMachine<M> {
    pub(crate) fn new(inner: M, applied: Arc<Applied>) -> CountingMachine<M> {
        CountingMachine { inner, applied, ranges: None }
    }

    /// Entries applied so far.
    pub(crate) fn applied(&self) -> u64 {
        self.applied.entries()
    }

    fn range(&self, slot: u32) -> Option<&KeyRange> {
        self.ranges.as_ref()?.get(slot as usize)
    }

    fn set_range(&mut self, slot: u32, range: KeyRange) {
        if let Some(ranges) = &mut self.ranges {
            ranges.resize(ranges.len().max(slot as usize + 1), KeyRange::default());
            ranges[slot as usize] = range;
        }
    }
}

fn header(range: &KeyRange) -> Vec<u8> {
    let mut header = Vec::new();
    range.save(&mut header);
    header.resize(HEADER_BYTES, 0);
    header
}

impl<M: StateMachine> StateMachine for CountingMachine<M> {
    type View = Headed<M::View>;
    type Loading = Headed<M::Loading>;

    logdrive::api::forward_state_machine! {
        to inner,
        except [apply open add_group forget freeze write_view release begin_load load_part finish_load
            holdings key_range entry_moved query_moved supports_splits has_split accepts_split split
            split_in_memory supports_merges]
    }

    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        self.inner.apply(entries, replies);
        self.applied.add(entries);
    }

    fn open(&mut self, groups: &[GroupId]) {
        (0..groups.len() as u32).for_each(|slot| self.set_range(slot, KeyRange::default()));
        self.inner.open(groups);
    }

    fn add_group(&mut self, slot: u32, group: GroupId) {
        self.set_range(slot, KeyRange::default());
        self.inner.add_group(slot, group);
    }

    fn forget(&mut self, slot: u32) {
        self.set_range(slot, KeyRange::default());
        self.inner.forget(slot);
    }

    fn freeze(&mut self, slot: u32) -> Self::View {
        Headed { header: self.range(slot).map(header).unwrap_or_default(), inner: self.inner.freeze(slot) }
    }

    fn write_view(&self, view: &mut Self::View, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        out.append(&mut view.header);
        self.inner.write_view(&mut view.inner, bytes_max, out)
    }

    fn release(&mut self, view: Self::View) {
        self.inner.release(view.inner);
    }

    fn begin_load(&mut self, slot: u32) -> Self::Loading {
        Headed { header: Vec::new(), inner: self.inner.begin_load(slot) }
    }

    fn load_part(&mut self, loading: &mut Self::Loading, bytes: &[u8]) -> Result<(), BadSnapshot> {
        let missing = if self.ranges.is_some() { HEADER_BYTES - loading.header.len() } else { 0 };
        let (header, rest) = bytes.split_at(missing.min(bytes.len()));
        loading.header.extend_from_slice(header);
        self.inner.load_part(&mut loading.inner, rest)
    }

    fn finish_load(&mut self, slot: u32, loading: Self::Loading) -> Result<(), BadSnapshot> {
        let range =
            if self.ranges.is_some() { KeyRange::load(&loading.header)?.0 } else { KeyRange::default() };
        self.inner.finish_load(slot, loading.inner).map(|()| self.set_range(slot, range))
    }

    fn holdings(&self, slot: u32) -> logdrive::api::Holdings {
        self.key_range(slot).into()
    }

    fn key_range(&self, slot: u32) -> Option<KeyRange> {
        self.range(slot).cloned()
    }

    fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        let range = self.range(slot)?;
        match CommandView::decode(payload).ok()? {
            CommandView::Set { key, .. } => range.moved(key),
            CommandView::SetMany { mut pairs } => range.moved(pairs.next()?.0),
            _ => None,
        }
    }

    fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
        let range = self.range(slot)?;
        if let QueryView::Get { key } = QueryView::decode(request).ok()? { range.moved(key) } else { None }
    }

    fn supports_splits(&self) -> bool {
        self.ranges.is_some()
    }

    fn has_split(&self) -> bool {
        self.ranges.is_some()
    }

    fn accepts_split(&self, slot: u32, key: &[u8]) -> bool {
        key.len() == size_of::<u64>() && self.range(slot).is_some_and(|range| range.accepts_split(key))
    }

    /// The benchmark splits its ranges while they are empty, so both halves simply keep all keys.
    fn split(&mut self, slot: u32, child: GroupId, key: &[u8]) -> Option<Vec<u8>> {
        let mut state = header(&self.ranges.as_mut()?.get_mut(slot as usize)?.split(child, key));
        let mut view = self.inner.freeze(slot);
        while !self.inner.write_view(&mut view, 1 << 20, &mut state) {}
        self.inner.release(view);
        Some(state)
    }

    fn split_in_memory(&mut self, _slot: u32, _child: GroupId, _key: &[u8]) -> Option<Self::Loading> {
        None
    }

    fn supports_merges(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use logdrive_shard::LogIndex;

    use super::*;
    use crate::machine::{MachineKind, Requests, key_in_range};

    #[test]
    fn snapshot_keeps_range_and_keys_and_entries_are_counted() {
        let (applied, upper) = (Arc::<Applied>::default(), GroupId(2));
        let mut machine = CountingMachine::with_ranges(Arc::clone(&applied));
        machine.open(&[GroupId(1)]);
        machine.split(0, upper, &key_in_range(upper, 0).to_be_bytes()).unwrap();
        let write = |group| Requests::new(MachineKind::Kv).write(key_in_range(group, 7), b"value").to_vec();
        let (payload, empty) = (&write(GroupId(1))[..], machine.digest(0));
        machine.apply(
            &[ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(1), payload }],
            &mut Replies::default(),
        );
        assert_eq!((applied.entries(), applied.payload_bytes()), (1, payload.len() as u64));

        let (mut view, mut bytes) = (machine.freeze(0), Vec::new());
        while !machine.write_view(&mut view, 16, &mut bytes) {}
        machine.add_group(1, GroupId(3));
        let mut loading = machine.begin_load(1);
        bytes.chunks(5).for_each(|part| machine.load_part(&mut loading, part).unwrap());
        machine.finish_load(1, loading).unwrap();
        assert!(machine.digest(1) == machine.digest(0) && machine.digest(1) != empty);
        assert_eq!([payload, &write(upper)].map(|it| machine.entry_moved(1, it)), [None, Some(upper)]);
    }
}
