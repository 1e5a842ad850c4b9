//! Counters by key, as a machine in memory and as one on a pretended disk.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use logdrive::GroupId;
use logdrive::api::{
    ApplyEntry, BadSnapshot, DiskMachine, DiskResult, GroupState, KeyRange, RecordWrite, Replies,
    SnapshotStream,
};

/// An entry is `+key` or `-key`, which deletes. A query is a key, and its reply has the counters from there on.
#[derive(Clone, Default)]
pub(crate) struct Ledger {
    range: KeyRange,
    counters: BTreeMap<String, u64>,
}

fn text(key: &[u8]) -> String {
    String::from_utf8(key.to_vec()).unwrap()
}

impl GroupState for Ledger {
    const SPLITS: bool = true;
    const MERGES: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, _: &mut Vec<u8>) {
        let (sign, key) = entry.payload.split_first().unwrap();
        assert!(self.range.contains(key), "{} has reached {:?}", text(key), self.range);
        match sign {
            b'+' => *self.counters.entry(text(key)).or_default() += 1,
            _ => _ = self.counters.remove(&text(key)),
        }
    }

    fn query(&self, from: &[u8], reply: &mut Vec<u8>) {
        assert!(self.range.contains(from), "{} has reached {:?}", text(from), self.range);
        serde_json::to_writer(reply, &Vec::from_iter(self.counters.range(text(from)..))).unwrap();
    }

    fn save(&self, out: &mut Vec<u8>) {
        self.range.save(out);
        serde_json::to_writer(out, &self.counters).unwrap();
    }

    fn load(bytes: &[u8]) -> Result<Ledger, BadSnapshot> {
        let (range, json) = KeyRange::load(bytes)?;
        Ok(Ledger { range, counters: serde_json::from_slice(json).unwrap() })
    }

    fn state_bytes(&self) -> u64 {
        100 * self.counters.len() as u64
    }

    fn key_range(&self) -> Option<&KeyRange> {
        Some(&self.range)
    }

    fn split_key(&self) -> Option<Vec<u8>> {
        self.counters.keys().nth(self.counters.len() / 2).map(|key| key.clone().into())
    }

    fn accepts_split(&self, key: &[u8]) -> bool {
        // The default accepts keys of any length too.
        self.range.accepts_long_split(key)
    }

    fn split(&mut self, child: GroupId, key: &[u8]) -> Option<Ledger> {
        let counters = self.counters.extract_if(.., |name, _| name.as_bytes() >= key).collect();
        Some(Ledger { range: self.range.split(child, key), counters })
    }

    fn accepts_merge(&self, right: &Ledger) -> bool {
        self.range.accepts_merge(&right.range)
    }

    fn merge(&mut self, mut right: Ledger, _: i64) {
        self.counters.append(&mut right.counters);
        self.range.merge(right.range);
    }

    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        self.range.moved(&payload[1..])
    }

    fn query_moved(&self, key: &[u8]) -> Option<GroupId> {
        self.range.moved(key)
    }
}

/// It outlives the engine, as a disk does.
#[derive(Clone, Default)]
pub(crate) struct Store(Arc<Mutex<Committed>>);

#[derive(Default)]
struct Committed {
    ledgers: BTreeMap<GroupId, Ledger>,
    records: BTreeMap<Vec<u8>, Vec<u8>>,
}

pub(crate) struct Handle {
    group: GroupId,
    ledger: Ledger,
    loading: Vec<u8>,
}

impl DiskMachine for Store {
    type Group = Handle;

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        let records = &self.0.lock().unwrap().records;
        let found = records.range(prefix.to_vec()..).take_while(|(key, _)| key.starts_with(prefix));
        Ok(found.map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn open(&self, group: GroupId) -> DiskResult<Handle> {
        let ledger = self.0.lock().unwrap().ledgers.get(&group).cloned().unwrap_or_default();
        Ok(Handle { group, ledger, loading: Vec::new() })
    }

    fn apply(
        &self,
        handle: &mut Handle,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        entries.iter().for_each(|entry| replies.push_with(|reply| handle.ledger.apply(entry, reply)));
        Ok(())
    }

    fn commit(&self, handles: &mut [&mut Handle], records: &[RecordWrite]) -> DiskResult<()> {
        let mut committed = self.0.lock().unwrap();
        committed.ledgers.extend(handles.iter().map(|handle| (handle.group, handle.ledger.clone())));
        for (key, value) in records.iter().cloned() {
            match value {
                Some(value) => committed.records.insert(key, value),
                None => committed.records.remove(&key),
            };
        }
        Ok(())
    }

    fn sync(&self) -> DiskResult<()> {
        Ok(())
    }

    fn query(&self, handle: &Handle, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        handle.ledger.query(request, reply);
        Ok(())
    }

    fn snapshot(&self, handle: &Handle) -> DiskResult<SnapshotStream> {
        let mut bytes = Vec::new();
        handle.ledger.save(&mut bytes);
        Ok(Box::new([Ok(bytes)].into_iter()))
    }

    fn load(&self, handle: &mut Handle, bytes: &[u8]) -> DiskResult<usize> {
        handle.loading.extend(bytes);
        Ok(bytes.len())
    }

    fn finish_load(&self, handle: &mut Handle) -> DiskResult<()> {
        handle.ledger = Ledger::load(&std::mem::take(&mut handle.loading))?;
        Ok(())
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        self.0.lock().unwrap().ledgers.remove(&group);
        Ok(())
    }

    fn state_bytes(&self, handle: &Handle) -> u64 {
        handle.ledger.state_bytes()
    }

    fn key_range(&self, handle: &Handle) -> Option<KeyRange> {
        Some(handle.ledger.range.clone())
    }

    fn split_key(&self, handle: &Handle) -> DiskResult<Option<Vec<u8>>> {
        Ok(handle.ledger.split_key())
    }

    fn supports_splits(&self) -> bool {
        true
    }

    fn accepts_split(&self, handle: &Handle, key: &[u8]) -> bool {
        handle.ledger.accepts_split(key)
    }

    fn fork(&self, parent: &Handle, child: &mut Handle, key: &[u8]) -> DiskResult<()> {
        let mut counters = parent.ledger.counters.clone();
        counters.retain(|name, _| name.as_bytes() >= key);
        child.ledger = Ledger { range: parent.ledger.range.upper_part(key), counters };
        Ok(())
    }

    fn split(&self, parent: &mut Handle, child: GroupId, key: &[u8]) -> DiskResult<()> {
        parent.ledger.split(child, key);
        Ok(())
    }

    fn entry_moved(&self, handle: &Handle, payload: &[u8]) -> Option<GroupId> {
        handle.ledger.entry_moved(payload)
    }

    fn router(&self, handle: &Handle) -> Option<logdrive::api::Router> {
        let range = handle.ledger.range.clone();
        Some(Box::new(move |payload| range.moved(&payload[1..])))
    }

    fn query_moved(&self, handle: &Handle, key: &[u8]) -> Option<GroupId> {
        handle.ledger.query_moved(key)
    }

    fn supports_merges(&self) -> bool {
        true
    }

    fn accepts_merge(&self, handle: &Handle, right: GroupId, state: &[u8]) -> bool {
        handle.ledger.range.next() == Some(right)
            && Ledger::load(state).is_ok_and(|right| handle.ledger.accepts_merge(&right))
    }

    fn merge(&self, handle: &mut Handle, _: GroupId, state: &[u8]) -> DiskResult<()> {
        handle.ledger.merge(Ledger::load(state)?, 0);
        Ok(())
    }
}
