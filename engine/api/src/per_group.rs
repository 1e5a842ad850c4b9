//! Builds a state machine from the state of one small group.

use std::collections::BTreeSet;
use std::ops::Bound;

use logdrive_shard::GroupId;

use super::digest::DigestHash;
use super::snapshot::cannot_merge;
use super::stamp::{CORRECTION_ENTRY, TIME_ENTRY, advance_clock, command_of, load_clock, save_clock};
use super::{ApplyEntry, BadSnapshot, BytesLoading, BytesView, GroupClock, Replies, Stamp, StateMachine};

/// The state of one group, small enough to copy for every snapshot or digest. [`PerGroup`]
/// turns it into a [`StateMachine`].
///
/// It needs `apply`, `query`, `save` and `load`. The rest is optional:
///
/// | part | items |
/// |---|---|
/// | terms | `advance` |
/// | time | `USES_TIME`, `advance`, `next_expiry` |
/// | splits | `SPLITS`, `accepts_split`, `split`, `entry_moved`, `query_moved` |
/// | key ranges | `key_range`, `split_key`, `state_bytes` |
/// | merges | `MERGES`, `accepts_merge`, `merge` |
/// | replies in change feeds | `FEEDS_REPLIES` |
pub trait GroupState: Default + 'static {
    /// The expected maximum output of [`save`](GroupState::save). A larger state is still saved and loaded, because its entries were
    /// acknowledged, but its snapshots log a warning. To bound the state, have `apply` refuse to grow it.
    const BYTES_MAX: usize = 1 << 20;

    /// Whether the state implements `split`, `entry_moved` and `query_moved`.
    const SPLITS: bool = false;

    /// Whether the state implements `accepts_merge` and `merge`.
    const MERGES: bool = false;

    /// Whether entries carry the time for [`advance`](GroupState::advance). Payloads need no room for it. Switch it on with all
    /// nodes stopped, and never off again.
    const USES_TIME: bool = false;

    /// See [`StateMachine::feeds_replies`].
    const FEEDS_REPLIES: bool = false;

    /// The version of the bytes that `save` writes. With one, a replica that differs is quarantined: see [`DigestScheme`](crate::DigestScheme).
    const DIGEST_VERSION: Option<u16> = None;

    /// Applies an entry and appends the reply; the buffer may hold earlier ones. The result must depend only on the entries.
    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>);
    /// Answers a read; appends the reply.
    fn query(&self, request: &[u8], reply: &mut Vec<u8>);
    /// Appends the serialised state. Equal states must give equal bytes, because the digest is computed from
    /// them.
    fn save(&self, out: &mut Vec<u8>);
    /// Restores a saved state. The bytes are untrusted, so validate them; [`exactly`](super::exactly) helps
    /// with fixed sizes.
    fn load(bytes: &[u8]) -> Result<Self, BadSnapshot>;

    /// Called before each `apply`, with the entry's term and time. Keep what `apply` needs of them, and drop what has expired.
    fn advance(&mut self, _stamp: Stamp) {}

    /// The earliest time at which `advance` would drop something. From then on, it is called without an `apply` before any
    /// linearizable read, and within about a second otherwise.
    fn next_expiry(&self) -> Option<u64> {
        None
    }

    /// See [`StateMachine::state_bytes`]. The default ignores memory on the heap.
    fn state_bytes(&self) -> u64 {
        size_of::<Self>() as u64
    }

    /// See [`StateMachine::key_range`].
    fn key_range(&self) -> Option<&crate::KeyRange> {
        None
    }

    /// See [`StateMachine::split_key`].
    fn split_key(&self) -> Option<Vec<u8>> {
        None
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

    /// Whether `right` is a neighbour of this state. With a `key_range`, only the next group gets this far. See [`StateMachine::accepts_merge`].
    fn accepts_merge(&self, _right: &Self) -> bool {
        false
    }

    /// Takes over the data of `right`. See [`StateMachine::merge`]. A state that uses the time adds `shift_ms` to the deadlines of
    /// `right`, and keeps nothing that has expired in either state.
    fn merge(&mut self, _right: Self, _shift_ms: i64) {}
}

/// One [`GroupState`] per group, each starting from its default value.
#[derive(Clone, Debug, Default)]
pub struct PerGroup<S> {
    groups: Vec<S>,
    /// By slot, if the states use the time: the clock, and the time of day of the next expiry.
    times: Vec<(GroupClock, Option<u64>)>,
    expiries: BTreeSet<(u64, u32)>,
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
        self.saved_with_clock_of(slot, &self.groups[slot as usize])
    }

    fn saved_with_clock_of(&self, slot: u32, state: &S) -> Vec<u8> {
        let mut bytes = Vec::new();
        state.save(&mut bytes);
        if S::USES_TIME {
            save_clock(self.clock(slot), &mut bytes);
        }
        bytes
    }

    fn loaded(saved: &[u8]) -> Result<(S, GroupClock), BadSnapshot> {
        let (state, clock) = if S::USES_TIME { load_clock(saved) } else { (saved, GroupClock::default()) };
        Ok((S::load(state)?, clock))
    }

    fn clock(&self, slot: u32) -> GroupClock {
        self.times.get(slot as usize).map(|time| time.0).unwrap_or_default()
    }

    /// Stores a group's clock and its next expiry, after its state has changed. `has_only_advanced` if `advance` was the last to see it.
    fn note_time(&mut self, slot: u32, clock: GroupClock, has_only_advanced: bool) {
        if !S::USES_TIME {
            return;
        }
        // An expiry that `advance` has passed and kept would otherwise be due for ever.
        let expiry = self.groups[slot as usize].next_expiry();
        let expiry = expiry.filter(|expiry| *expiry > clock.now() || !has_only_advanced);
        let expiry = expiry.map(|expiry| clock.time_of_day_at(expiry.max(clock.now().saturating_add(1))));
        self.times.resize(self.groups.len(), Default::default());
        let (_, before) = std::mem::replace(&mut self.times[slot as usize], (clock, expiry));
        if before != expiry {
            before.map(|before| self.expiries.remove(&(before, slot)));
            self.expiries.extend(expiry.map(|expiry| (expiry, slot)));
        }
    }
}

impl<S: GroupState> StateMachine for PerGroup<S> {
    type View = BytesView;
    type Loading = BytesLoading;

    fn open(&mut self, groups: &[GroupId]) {
        *self = PerGroup::default();
        self.groups.resize_with(groups.len(), S::default);
    }

    fn forget(&mut self, slot: u32) {
        self.groups[slot as usize] = S::default();
        self.note_time(slot, GroupClock::default(), false);
    }

    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        for entry in entries {
            let mut clock = if S::USES_TIME { self.clock(entry.slot) } else { GroupClock::default() };
            let command =
                if S::USES_TIME { advance_clock(&mut clock, entry.payload) } else { Some(entry.payload) };
            let group = &mut self.groups[entry.slot as usize];
            group.advance(Stamp::new(replies.term(), clock.now()));
            match command {
                Some(payload) => {
                    replies.push_with(|reply| group.apply(&ApplyEntry { payload, ..*entry }, reply))
                }
                None => replies.push(&[]),
            }
            self.note_time(entry.slot, clock, command.is_none());
        }
    }

    fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>) {
        self.groups[slot as usize].query(request, reply);
    }

    fn digest(&self, slot: u32) -> u64 {
        let bytes = self.saved(slot);
        if DigestHash::wanted() == DigestHash::Xxh3 {
            return DigestHash::Xxh3.of(&bytes);
        }
        // Two checksums with different seeds make 64 bits.
        u64::from(crc32c::crc32c(&bytes)) | u64::from(crc32c::crc32c_append(!0x9E37_79B9, &bytes[..])) << 32
    }

    fn digest_scheme(&self, _slot: u32) -> crate::DigestScheme {
        crate::DigestScheme::blocking(S::DIGEST_VERSION)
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
        let (state, clock) = Self::loaded(loading.bytes())?;
        self.groups[slot as usize] = state;
        self.note_time(slot, clock, false);
        Ok(())
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        S::USES_TIME.then_some(payload.len())
    }

    fn time_entry(&self) -> &[u8] {
        if S::USES_TIME { TIME_ENTRY } else { &[] }
    }

    fn correction_entry(&self) -> &[u8] {
        if S::USES_TIME { CORRECTION_ENTRY } else { &[] }
    }

    fn applied_time(&self, slot: u32) -> u64 {
        self.clock(slot).time_of_day()
    }

    fn query_at(&self, time: u64, slot: u32, request: &[u8], reply: &mut Vec<u8>) -> bool {
        self.query(slot, request, reply);
        S::USES_TIME
            && self.times.get(slot as usize).and_then(|time| time.1).is_some_and(|expiry| expiry <= time)
    }

    fn next_end(&self, behind: Option<(u64, u32)>) -> Option<(u64, u32)> {
        let after = (behind.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        if S::USES_TIME { self.expiries.range(after).next().copied() } else { None }
    }

    fn feeds_replies(&self) -> bool {
        S::FEEDS_REPLIES
    }

    fn state_bytes(&self, slot: u32) -> u64 {
        self.state(slot).map_or(0, S::state_bytes)
    }

    fn key_range(&self, slot: u32) -> Option<crate::KeyRange> {
        self.state(slot)?.key_range().cloned()
    }

    fn split_key(&self, slot: u32) -> Option<Vec<u8>> {
        self.state(slot)?.split_key()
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
        let part = self.groups[slot as usize].split(child, argument)?;
        self.note_time(slot, self.clock(slot), false);
        Some(self.saved_with_clock_of(slot, &part))
    }

    fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        self.groups[slot as usize].entry_moved(if S::USES_TIME { command_of(payload)? } else { payload })
    }

    fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
        self.groups[slot as usize].query_moved(request)
    }

    fn supports_merges(&self) -> bool {
        S::MERGES
    }

    fn accepts_merge(&self, slot: u32, right: GroupId, state: &[u8]) -> bool {
        let own = &self.groups[slot as usize];
        own.key_range().is_none_or(|range| range.next() == Some(right))
            && Self::loaded(state).is_ok_and(|(right, _)| own.accepts_merge(&right))
    }

    fn merge(&mut self, slot: u32, right: GroupId, state: &[u8]) -> Result<(), BadSnapshot> {
        if !S::MERGES {
            return Err(cannot_merge(right));
        }
        let (state, clock) = Self::loaded(state)?;
        let (clock, shift_ms) = self.clock(slot).merged(clock);
        self.groups[slot as usize].merge(state, shift_ms);
        self.note_time(slot, clock, false);
        Ok(())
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
    fn digest_uses_xxh3_only_on_request() {
        let mut machine = PerGroup::<Sum>::default();
        machine.open(&[GroupId(1), GroupId(2)]);
        add(&mut machine, b"abc");
        let saved = 3u64.to_le_bytes();
        assert_eq!(DigestHash::Xxh3.during(|| machine.digest(1)), xxhash_rust::xxh3::xxh3_64(&saved));
        assert_eq!(machine.digest(1) as u32, crc32c::crc32c(&saved));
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
