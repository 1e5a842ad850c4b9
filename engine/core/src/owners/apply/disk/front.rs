//! What a core may ask a machine on disk without waiting.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;
use std::rc::Rc;

use logdrive_shard::GroupId;

use super::worker::batch::Summary;
use super::worker::store::DiskStore;
use crate::api::{ApplyEntry, BadSnapshot, Replies, Router, StateMachine};

const OFF_THE_CORE: &str = "the state of a machine on disk is reached only through jobs";

/// Stands in for the state machine of a core whose state is on disk. It knows the machine's format for time, and each group's size and
/// next expiry. It holds no state, so loading a snapshot into it only verifies the file.
///
/// It is a [`StateMachine`] so that it can be the `M` of a core. That core never applies, queries or freezes through it, and those
/// methods panic.
#[derive(Clone, Debug)]
pub struct DiskFront {
    store: DiskStore,
    known: Rc<RefCell<Known>>,
}

#[derive(Default)]
struct Known {
    /// By slot.
    summaries: Vec<Summary>,
    expiries: BTreeSet<(u64, u32)>,
    routers: BTreeMap<u32, Router>,
}

impl fmt::Debug for Known {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Known").field("summaries", &self.summaries).finish_non_exhaustive()
    }
}

impl DiskFront {
    pub(crate) fn new(store: DiskStore) -> DiskFront {
        DiskFront { store, known: Rc::default() }
    }

    pub(crate) fn set_router(&self, slot: u32, router: Option<Router>) {
        let routers = &mut self.known.borrow_mut().routers;
        routers.remove(&slot);
        routers.extend(router.map(|router| (slot, router)));
    }

    pub(crate) fn update(&self, slot: u32, summary: Summary) {
        let Known { summaries, expiries, .. } = &mut *self.known.borrow_mut();
        summaries.resize(summaries.len().max(slot as usize + 1), Summary::default());
        let before = std::mem::replace(&mut summaries[slot as usize], summary).next_expiry;
        if before != summary.next_expiry {
            if let Some(before) = before {
                expiries.remove(&(before, slot));
            }
            expiries.extend(summary.next_expiry.map(|time| (time, slot)));
        }
    }
}

impl StateMachine for DiskFront {
    type View = ();
    type Loading = ();

    fn open(&mut self, _: &[GroupId]) {}
    fn forget(&mut self, _: u32) {}
    fn apply(&mut self, _: &[ApplyEntry<'_>], _: &mut Replies) {
        unreachable!("{OFF_THE_CORE}")
    }
    fn query(&self, _: u32, _: &[u8], _: &mut Vec<u8>) {
        unreachable!("{OFF_THE_CORE}")
    }
    fn digest(&self, _: u32) -> u64 {
        0
    }
    fn freeze(&mut self, _: u32) {
        unreachable!("{OFF_THE_CORE}")
    }
    fn write_view(&self, _: &mut (), _: usize, _: &mut Vec<u8>) -> bool {
        unreachable!("{OFF_THE_CORE}")
    }
    fn release(&mut self, _: ()) {}
    fn begin_load(&mut self, _: u32) {}
    fn load_part(&mut self, _: &mut (), _: &[u8]) -> Result<(), BadSnapshot> {
        Ok(())
    }
    fn finish_load(&mut self, _: u32, _: ()) -> Result<(), BadSnapshot> {
        Ok(())
    }
    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        self.store.machine().time_at(payload)
    }
    fn time_entry(&self) -> &[u8] {
        self.store.machine().time_entry()
    }
    fn correction_entry(&self) -> &[u8] {
        self.store.machine().correction_entry()
    }
    fn applied_time(&self, slot: u32) -> u64 {
        self.known.borrow().summaries.get(slot as usize).map_or(0, |summary| summary.applied_time)
    }
    fn reads_time(&self) -> bool {
        !self.time_entry().is_empty()
    }
    fn next_end(&self, behind: Option<(u64, u32)>) -> Option<(u64, u32)> {
        let after = (behind.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.known.borrow().expiries.range(after).next().copied()
    }
    fn feeds_replies(&self) -> bool {
        self.store.machine().feeds_replies()
    }
    fn may_grow(&self, payload: &[u8]) -> bool {
        self.store.machine().may_grow(payload)
    }
    fn shortage(&self) -> Option<crate::api::Shortage> {
        self.store.machine().shortage()
    }
    fn state_bytes(&self, slot: u32) -> u64 {
        self.known.borrow().summaries.get(slot as usize).map_or(0, |summary| summary.state_bytes)
    }
    fn supports_dynamic_groups(&self) -> bool {
        true
    }
    fn supports_splits(&self) -> bool {
        self.store.machine().supports_splits()
    }
    fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        self.known.borrow().routers.get(&slot)?(payload)
    }
    fn supports_merges(&self) -> bool {
        self.store.machine().supports_merges()
    }
}
