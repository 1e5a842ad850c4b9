//! The store on disk, with a count of its entries.

use std::sync::Arc;

use logdrive::api::{ApplyEntry, DiskMachine, DiskResult, Replies};
use logdrive_store::{KvGroup, KvStore};

use super::applied::Applied;

pub(super) struct CountingStore {
    inner: Arc<KvStore>,
    applied: Arc<Applied>,
}

impl CountingStore {
    pub(super) fn new(inner: Arc<KvStore>, applied: Arc<Applied>) -> CountingStore {
        CountingStore { inner, applied }
    }
}

impl DiskMachine for CountingStore {
    type Group = KvGroup;

    logdrive::api::forward_disk_machine! { to inner, except [apply] }

    fn apply(
        &self,
        group: &mut KvGroup,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        self.inner.apply(group, entries, replies).map(|()| self.applied.add(entries))
    }
}
