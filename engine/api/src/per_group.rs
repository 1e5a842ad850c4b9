//! Builds a state machine from the state of one small group.

use logdrive_shard::GroupId;

use super::{ApplyEntry, BadSnapshot, BytesLoading, BytesView, Replies, StateMachine};

/// The state of one group, small enough (a few kilobytes) to copy for every snapshot or digest. [`PerGroup`]
/// turns it into a [`StateMachine`].
pub trait GroupState: Default + 'static {
    /// The expected maximum output of [`save`](GroupState::save). A larger state is still saved and loaded, because its entries were
    /// acknowledged, but its snapshots log a warning. To bound the state, have `apply` refuse to grow it.
    const BYTES_MAX: usize = 1 << 20;

    /// Whether the state implements `split`, `entry_moved` and `query_moved`.
    const SPLITS: bool = false;

    /// Applies an entry and appends the reply. The result must depend only on the entries.
    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>);
    /// Answers a read; appends the reply.
    fn query(&self, request: &[u8], reply: &mut Vec<u8>);
    /// Appends the serialised state. Equal states must give equal bytes, because the digest is computed from
    /// them.
    fn save(&self, out: &mut Vec<u8>);
    /// Restores a saved state. The bytes are untrusted, so validate them; [`exactly`](super::exactly) helps
    /// with fixed sizes.
    fn load(bytes: &[u8]) -> Result<Self, BadSnapshot>;

    /// See [`StateMachine::state_bytes`]. The default ignores memory on the heap.
    fn state_bytes(&self) -> u64 {
        size_of::<Self>() as u64
    }

    /// See [`StateMachine::accepts_split`].
    fn accepts_split(&self, _argument: &[u8]) -> bool {
        true
    }

    /// Removes and returns the part that goes to `child`. See [`StateMachine::split`].
    fn split(&mut self, _child: GroupId, _argument: &[u8]) -> Option<Self> {
        None
    }

    /// See [`StateMachine::entry_moved`].
    fn entry_moved(&self, _payload: &[u8]) -> Option<GroupId> {
        None
    }

    /// See [`StateMachine::query_moved`].
    fn query_moved(&self, _request: &[u8]) -> Option<GroupId> {
        None
    }
}

/// One [`GroupState`] per group, each starting from its default value.
#[derive(Clone, Debug, Default)]
pub struct PerGroup<S> {
    groups: Vec<S>,
    /// The size of the last state that was reported as too large. The next warning comes at twice that.
    warned_bytes: usize,
}

impl<S> PerGroup<S> {
    /// The state of a group, or `None` before [`StateMachine::open`] or for an unknown slot.
    pub fn state(&self, slot: u32) -> Option<&S> {
        self.groups.get(slot as usize)
    }
}

impl<S: GroupState> PerGroup<S> {
    fn saved(&self, slot: u32) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.groups[slot as usize].save(&mut bytes);
        bytes
    }
}

impl<S: GroupState> StateMachine for PerGroup<S> {
    type View = BytesView;
    type Loading = BytesLoading;

    fn open(&mut self, groups: &[GroupId]) {
        self.groups.clear();
        self.groups.resize_with(groups.len(), S::default);
    }

    fn forget(&mut self, slot: u32) {
        self.groups[slot as usize] = S::default();
    }

    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        for entry in entries {
            let group = &mut self.groups[entry.slot as usize];
            replies.push_with(|reply| group.apply(entry, reply));
        }
    }

    fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>) {
        self.groups[slot as usize].query(request, reply);
    }

    fn digest(&self, slot: u32) -> u64 {
        let bytes = self.saved(slot);
        // Two checksums with different seeds make 64 bits.
        u64::from(crc32c::crc32c(&bytes)) | u64::from(crc32c::crc32c_append(!0x9E37_79B9, &bytes[..])) << 32
    }

    fn freeze(&mut self, slot: u32) -> BytesView {
        let saved = self.saved(slot);
        if saved.len() > S::BYTES_MAX.max(self.warned_bytes.saturating_mul(2)) {
            self.warned_bytes = saved.len();
            tracing::warn!(
                bytes = saved.len(),
                bytes_max = S::BYTES_MAX,
                "a group's state exceeds `GroupState::BYTES_MAX`, and each snapshot copies all of it while the core waits: raise \
                 that limit, split the group, or implement `StateMachine`"
            );
        }
        BytesView::new(saved)
    }

    fn write_view(&self, view: &mut BytesView, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        view.write(bytes_max, out)
    }

    fn release(&mut self, _view: BytesView) {}

    fn begin_load(&mut self, _slot: u32) -> BytesLoading {
        // What was saved must load.
        BytesLoading::new(usize::MAX)
    }

    fn load_part(&mut self, loading: &mut BytesLoading, bytes: &[u8]) -> Result<(), BadSnapshot> {
        loading.push(bytes)
    }

    fn finish_load(&mut self, slot: u32, loading: BytesLoading) -> Result<(), BadSnapshot> {
        self.groups[slot as usize] = S::load(loading.bytes())?;
        Ok(())
    }

    fn state_bytes(&self, slot: u32) -> u64 {
        self.state(slot).map_or(0, S::state_bytes)
    }

    fn supports_dynamic_groups(&self) -> bool {
        true
    }

    fn add_group(&mut self, slot: u32, _group: GroupId) {
        self.groups.resize_with(self.groups.len().max(slot as usize + 1), S::default);
    }

    fn supports_splits(&self) -> bool {
        S::SPLITS
    }

    fn accepts_split(&self, slot: u32, argument: &[u8]) -> bool {
        self.groups[slot as usize].accepts_split(argument)
    }

    fn split(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        self.groups[slot as usize].split(child, argument)?.save(&mut bytes);
        Some(bytes)
    }

    fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        self.groups[slot as usize].entry_moved(payload)
    }

    fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
        self.groups[slot as usize].query_moved(request)
    }
}

#[cfg(test)]
mod tests {
    use logdrive_shard::LogIndex;

    use super::*;
    use crate::exactly;

    #[derive(Default)]
    struct Sum(u64);

    impl GroupState for Sum {
        const BYTES_MAX: usize = 8;

        fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
            self.0 += entry.payload.len() as u64;
            self.save(reply);
        }

        fn query(&self, _request: &[u8], reply: &mut Vec<u8>) {
            self.save(reply);
        }

        fn save(&self, out: &mut Vec<u8>) {
            out.extend_from_slice(&self.0.to_le_bytes());
        }

        fn load(bytes: &[u8]) -> Result<Sum, BadSnapshot> {
            Ok(Sum(u64::from_le_bytes(exactly(bytes)?)))
        }
    }

    fn add(machine: &mut PerGroup<Sum>, payload: &[u8]) {
        let mut replies = Replies::default();
        let entry = ApplyEntry { slot: 1, group: GroupId(2), index: LogIndex(1), payload };
        machine.apply(&[entry], &mut replies);
        assert_eq!(replies.get(0), machine.state(1).unwrap().0.to_le_bytes());
    }

    #[test]
    fn view_is_frozen_and_loads_into_another_machine() {
        let (mut from, mut to) = (PerGroup::<Sum>::default(), PerGroup::<Sum>::default());
        from.open(&[GroupId(1), GroupId(2)]);
        to.open(&[GroupId(1), GroupId(2)]);
        add(&mut from, b"abc");
        let digest = from.digest(1);
        let mut view = from.freeze(1);
        add(&mut from, b"de");
        let mut bytes = Vec::new();
        while !from.write_view(&mut view, 3, &mut bytes) {}
        from.release(view);

        let mut loading = to.begin_load(1);
        for part in bytes.chunks(5) {
            to.load_part(&mut loading, part).unwrap();
        }
        assert_eq!(to.state(1).unwrap().0, 0, "the old state is in use until the load is finished");
        to.finish_load(1, loading).unwrap();
        assert_eq!((to.state(1).unwrap().0, to.state(0).unwrap().0, to.digest(1)), (3, 0, digest));
        assert_ne!(digest, from.digest(1));
    }

    #[test]
    fn a_bad_snapshot_leaves_the_old_state() {
        let mut machine = PerGroup::<Sum>::default();
        machine.open(&[GroupId(1), GroupId(2)]);
        add(&mut machine, b"abc");
        let mut loading = machine.begin_load(1);
        machine.load_part(&mut loading, &[7; 5]).unwrap();
        assert_eq!(machine.finish_load(1, loading), Err(BadSnapshot::Truncated { bytes: 5 }));
        let mut loading = machine.begin_load(1);
        machine.load_part(&mut loading, &[7; 9]).unwrap();
        assert_eq!(machine.finish_load(1, loading), Err(BadSnapshot::Trailing { at: 8 }));
        assert_eq!(machine.state(1).unwrap().0, 3);
        machine.forget(1);
        assert_eq!(machine.state(1).unwrap().0, 0);
    }
}
