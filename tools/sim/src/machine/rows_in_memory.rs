//! The rows as a machine in memory: `PerGroup`, with a `RowMachine` for each group.

use logdrive::api::{
    ApplyEntry, BadSnapshot, BytesLoading, BytesView, DiskMachine, GroupState, KeyRange, PerGroup, Replies,
    StateMachine,
};
use logdrive_shard::GroupId;

use super::blocking::Blocking;
use super::keys::decode_split;
use super::rows::{RegisterRows, empty_machine};

/// A range's id within its own machine. No group has it.
const OWN: GroupId = GroupId(u64::MAX);

/// Where rows send the keys below their range.
const FIRST: GroupId = GroupId(1);

/// One range, in slot 0 of its machine.
pub(super) struct RowsInMemory {
    rows: Blocking<RegisterRows>,
    keys: KeyRange,
    /// The group to ask for lower keys.
    below: GroupId,
}

impl Default for RowsInMemory {
    fn default() -> RowsInMemory {
        let mut rows = Blocking::new(empty_machine());
        rows.add_group(0, OWN);
        RowsInMemory { rows, keys: KeyRange::default(), below: FIRST }
    }
}

impl RowsInMemory {
    fn of(snapshot: Vec<u8>, below: GroupId) -> Result<RowsInMemory, BadSnapshot> {
        let mut rows = RowsInMemory::default().rows;
        rows.finish_load(0, vec![snapshot])?;
        Ok(RowsInMemory { keys: rows.key_range(0).unwrap_or_default(), rows, below })
    }

    fn snapshot(&self) -> Vec<u8> {
        let pieces =
            self.rows.machine().snapshot(self.rows.group(0)).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        pieces.expect("a store in memory can be read").concat()
    }

    /// A range with all keys is of another family than any that could absorb it.
    fn is_guest(&self) -> bool {
        self.keys == KeyRange::default()
    }

    fn route(&self, moved: Option<GroupId>) -> Option<GroupId> {
        moved.map(|group| if group == FIRST { self.below } else { group })
    }
}

impl GroupState for RowsInMemory {
    const SPLITS: bool = true;
    const MERGES: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        let mut replies = Replies::default();
        self.rows.apply(&[ApplyEntry { slot: 0, ..*entry }], &mut replies);
        reply.extend_from_slice(replies.get(0));
    }

    fn query(&self, request: &[u8], reply: &mut Vec<u8>) {
        self.rows.query(0, request, reply);
    }

    fn save(&self, out: &mut Vec<u8>) {
        out.extend(self.below.0.to_le_bytes().into_iter().chain(self.snapshot()));
    }

    fn load(bytes: &[u8]) -> Result<RowsInMemory, BadSnapshot> {
        let (below, rest) =
            bytes.split_first_chunk().ok_or(BadSnapshot::Truncated { bytes: bytes.len() as u64 })?;
        RowsInMemory::of(rest.to_vec(), GroupId(u64::from_le_bytes(*below)))
    }

    fn state_bytes(&self) -> u64 {
        self.rows.machine().state_bytes(self.rows.group(0))
    }

    fn key_range(&self) -> Option<&KeyRange> {
        Some(&self.keys)
    }

    fn split_key(&self) -> Option<Vec<u8>> {
        self.rows.split_key(0)
    }

    fn accepts_split(&self, argument: &[u8]) -> bool {
        self.rows.accepts_split(0, decode_split(argument).0)
    }

    fn split(&mut self, child: GroupId, argument: &[u8]) -> Option<RowsInMemory> {
        let (key, parent) = decode_split(argument);
        let upper = self.rows.split(0, child, key)?;
        self.keys = self.rows.key_range(0)?;
        RowsInMemory::of(upper, parent.unwrap_or(self.below)).ok()
    }

    fn accepts_merge(&self, right: &RowsInMemory) -> bool {
        self.keys.accepts_merge(&right.keys) || right.keys.accepts_merge(&self.keys) || right.is_guest()
    }

    /// Of a guest, only its count and its sessions remain.
    fn merge(&mut self, mut right: RowsInMemory, _: i64) {
        if right.keys.accepts_merge(&self.keys) {
            std::mem::swap(self, &mut right);
        }
        if let Some(next) = self.keys.next().filter(|_| !right.is_guest()) {
            self.rows.merge(0, next, &right.snapshot()).expect("`Blocking` panics instead of failing");
            self.keys.merge(right.keys);
        }
    }

    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        self.route(self.rows.entry_moved(0, payload))
    }

    fn query_moved(&self, request: &[u8]) -> Option<GroupId> {
        self.route(self.rows.query_moved(0, request))
    }
}

/// Lets a range also absorb its lower neighbour or a guest. The engine allows a user's machine that, but
/// `PerGroup` and all other machines of ours refuse it.
#[derive(Default)]
pub(super) struct MergingFreely(PerGroup<RowsInMemory>);

impl StateMachine for MergingFreely {
    type View = BytesView;
    type Loading = BytesLoading;

    logdrive::api::forward_state_machine! { to 0, except [accepts_merge] }

    fn accepts_merge(&self, slot: u32, _: GroupId, state: &[u8]) -> bool {
        let ranges = self.0.state(slot).zip(RowsInMemory::load(state).ok());
        ranges.is_some_and(|(own, right)| own.accepts_merge(&right))
    }
}
