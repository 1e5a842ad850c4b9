//! Opening a core on a store.
//!
//! Recovery treats a group's record as a snapshot that is already loaded, and applies nothing. So a store that is newer than the log
//! replaces it, and one that the log no longer reaches needs its leader. A snapshot file that is newer than the record wins.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use logdrive_shard::{GroupId, Moment};
use logdrive_wal::Disk;

use super::faults::Faults;
use super::front::DiskFront;
use super::worker::record::{Identity, Owner, Record};
use super::worker::replica::wipe;
use super::worker::store::{DiskStore, attempt};
use super::{DiskGroup, OnDisk};
use crate::api::StateMachine;
use crate::core::base::errors::OpenError;
use crate::core::base::options::{CoreOptions, Disks};
use crate::core::machine::panic_guard::PanicGuard;
use crate::core::state::Core;
use crate::mutant;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Like [`Core::open`], for a machine on disk. `wrap` makes the core's `M` from the stand-in; `|front| front` will do.
    ///
    /// The caller must run the jobs from [`Core::take_disk_jobs`], and pass them to [`Core::complete_disk_job`].
    ///
    /// # Errors
    /// [`OpenError`].
    #[inline(never)]
    pub fn open_on_disk(
        now: Moment,
        options: CoreOptions,
        disks: Disks<D>,
        store: DiskStore,
        wrap: fn(DiskFront) -> M,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, OpenError> {
        let owner = Owner { cluster: options.cluster, node: options.node, core: options.core };
        // What a killed process left in the page cache is about to count as durable.
        let synced = if mutant::STORE_TRUSTED_AT_START.on() { Ok(()) } else { store.sync() };
        let records = synced
            .and_then(|()| attempt(|| owner.read(&store, None)))
            .map_err(|why| OpenError::Store { why: why.why })?;
        let front = DiskFront::new(store.clone());
        let (machine, guard) = (wrap(front.clone()), PanicGuard::new(None, store.marker().clone()));
        let disk = OnDisk {
            faults: Faults::new(now, store.settings()),
            store,
            owner,
            front,
            groups: Vec::new(),
            ready: VecDeque::new(),
            postponed: BTreeSet::new(),
            retry_at: Moment::NEVER,
            jobs: Vec::new(),
            spare_batches: Vec::new(),
            lent_bytes: 0,
            heavy_jobs: 0,
        };
        let mut core =
            Core::open_on(now, options, disks, (machine, guard), Some((disk, &records)), progress)?;
        for slot in 0..core.raft.len() as u32 {
            core.on_disk().add_slot(slot);
            if !core.parts.groups.table().is_free(slot) {
                core.start_on_disk(slot, records.get(&core.parts.groups.id(slot)));
            }
        }
        core.wipe_buried(&records);
        Ok(core)
    }

    fn start_on_disk(&mut self, slot: u32, record: Option<&Record>) {
        let (applied, life) = (self.parts.groups[slot].applied, self.parts.log.generation(slot).life);
        let stored = record.filter(|record| record.life == life).and_then(|record| record.base.as_ref());
        let wipe_after = record.filter(|_| applied.0 == 0).map(|_| self.parts.log.wal().last_ticket());
        *self.disk_group(slot) =
            DiskGroup { wipe_after, needs_summary: applied.0 > 0, ..DiskGroup::default() };
        self.start_from_store(slot, stored.map(|base| base.index).unwrap_or_default());
        self.parts.groups.queue_apply(slot);
    }

    /// Deletes the data of groups that the previous run had left, and that have no slot any more.
    fn wipe_buried(&mut self, records: &BTreeMap<GroupId, Record>) {
        for (&group, &Record { life, .. }) in records {
            let tombstone = self.parts.groups.table().tombstones().get(&group);
            if tombstone.is_some_and(|tombstone| life < tombstone.generation.life) {
                let OnDisk { store, owner, .. } = self.on_disk();
                if let Err(why) = attempt(|| wipe(store, Identity { owner: *owner, group, life })) {
                    tracing::warn!(%group, %why, "cannot delete the data of a group that left this node; will retry at the next start");
                }
            }
        }
    }
}
