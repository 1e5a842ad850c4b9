//! A machine on disk behind the interface of one in memory.

use std::collections::BTreeMap;

use logdrive::api::{
    ApplyEntry, BadSnapshot, DiskMachine, DiskResult, KeyRange, Replies, SnapshotStream, StateMachine,
};
use logdrive_shard::GroupId;

/// What the invariants of a [`DiskMachine`] get. It commits each command at once, and panics if the machine returns an error.
pub struct Blocking<D: DiskMachine> {
    /// By slot.
    groups: BTreeMap<u32, (GroupId, D::Group)>,
    machine: D,
}

const KNOWN: &str = "the caller names only slots that it has added";

fn must<T>(method: &str, result: DiskResult<T>) -> T {
    result.unwrap_or_else(|error| panic!("`{method}` failed: {error}"))
}

impl<D: DiskMachine> Blocking<D> {
    pub(crate) fn new(machine: D) -> Blocking<D> {
        Blocking { groups: BTreeMap::new(), machine }
    }

    /// The machine.
    pub fn machine(&self) -> &D {
        &self.machine
    }

    /// The handle of the group in a slot.
    pub fn group(&self, slot: u32) -> &D::Group {
        &self.groups[&slot].1
    }
}

impl<D: DiskMachine> StateMachine for Blocking<D> {
    type View = SnapshotStream;
    type Loading = Vec<Vec<u8>>;

    fn open(&mut self, groups: &[GroupId]) {
        (0..).zip(groups).for_each(|(slot, group)| self.add_group(slot, *group));
    }

    fn forget(&mut self, slot: u32) {
        let (group, _) = self.groups.remove(&slot).expect(KNOWN);
        must("destroy", self.machine.destroy(group));
        self.add_group(slot, group);
    }

    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        for entry in entries {
            let group = &mut self.groups.get_mut(&entry.slot).expect(KNOWN).1;
            let mut own = Replies::default();
            own.set_term(0, replies.term());
            must("apply", self.machine.apply(group, &[*entry], &mut own));
            (0..own.len()).for_each(|n| replies.push(own.get(n)));
            must("commit", self.machine.commit(&mut [group], &[]));
        }
    }

    fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>) {
        must("query", self.machine.query(self.group(slot), request, reply));
    }

    fn digest(&self, slot: u32) -> u64 {
        must("digest", self.machine.digest(self.group(slot)))
    }

    fn freeze(&mut self, slot: u32) -> SnapshotStream {
        must("snapshot", self.machine.snapshot(self.group(slot)))
    }

    fn write_view(&self, view: &mut SnapshotStream, _: usize, out: &mut Vec<u8>) -> bool {
        view.next().map(|piece| out.extend(must("snapshot", piece))).is_none()
    }

    fn release(&mut self, _: SnapshotStream) {}

    fn begin_load(&mut self, _: u32) -> Vec<Vec<u8>> {
        Vec::new()
    }

    fn load_part(&mut self, parts: &mut Vec<Vec<u8>>, bytes: &[u8]) -> Result<(), BadSnapshot> {
        parts.push(bytes.to_vec());
        Ok(())
    }

    fn finish_load(&mut self, slot: u32, parts: Vec<Vec<u8>>) -> Result<(), BadSnapshot> {
        self.forget(slot);
        let (group, mut bytes, mut used) = (&mut self.groups.get_mut(&slot).expect(KNOWN).1, Vec::new(), 0);
        for part in parts {
            bytes.extend(part);
            while used < bytes.len()
                && let more @ 1.. = must("load", self.machine.load(group, &bytes[used..]))
            {
                used += more;
            }
            must("commit", self.machine.commit(&mut [group], &[]));
        }
        if used != bytes.len() {
            return Err(BadSnapshot::Trailing { at: used as u64 });
        }
        must("finish_load", self.machine.finish_load(group));
        must("commit", self.machine.commit(&mut [group], &[]));
        Ok(())
    }

    fn feeds_replies(&self) -> bool {
        self.machine.feeds_replies()
    }

    fn supports_dynamic_groups(&self) -> bool {
        true
    }

    fn add_group(&mut self, slot: u32, group: GroupId) {
        self.groups.insert(slot, (group, must("open", self.machine.open(group))));
    }

    fn supports_splits(&self) -> bool {
        self.machine.supports_splits()
    }

    fn accepts_split(&self, slot: u32, argument: &[u8]) -> bool {
        self.machine.accepts_split(self.group(slot), argument)
    }

    fn split(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Vec<u8>> {
        let (parent, mut forked) =
            (&mut self.groups.get_mut(&slot).expect(KNOWN).1, must("open", self.machine.open(child)));
        must("fork", self.machine.fork(parent, &mut forked, argument));
        if !self.machine.forks_in_place() {
            must("commit", self.machine.commit(&mut [&mut forked], &[]));
        }
        must("split", self.machine.split(parent, child, argument));
        must("commit", self.machine.commit(&mut [parent, &mut forked], &[]));
        let pieces = must("snapshot", self.machine.snapshot(&forked));
        let bytes = pieces.flat_map(|piece| must("snapshot", piece)).collect();
        drop(forked);
        must("destroy", self.machine.destroy(child));
        Some(bytes)
    }

    fn merge(&mut self, slot: u32, right: GroupId, state: &[u8]) -> Result<(), BadSnapshot> {
        let group = &mut self.groups.get_mut(&slot).expect(KNOWN).1;
        must("merge", self.machine.merge(group, right, state));
        must("commit", self.machine.commit(&mut [group], &[]));
        Ok(())
    }

    fn key_range(&self, slot: u32) -> Option<KeyRange> {
        self.machine.key_range(self.group(slot))
    }

    fn split_key(&self, slot: u32) -> Option<Vec<u8>> {
        must("split_key", self.machine.split_key(self.group(slot)))
    }

    fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        self.machine.entry_moved(self.group(slot), payload)
    }

    fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
        self.machine.query_moved(self.group(slot), request)
    }
}
