//! Opening a core on a store.
//!
//! Recovery treats a group's record as a snapshot that is already loaded, and applies nothing. So a store that is newer than the log
//! replaces it, and one that the log no longer reaches needs its leader. A snapshot file that is newer than the record wins.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use logdrive_shard::{GroupId, Moment};

use super::handler::StoreHandler;
use crate::base::errors::OpenError;
use crate::base::options::CoreOptions;
use crate::mutant;
use crate::owners::apply::disk::front::DiskFront;
use crate::owners::apply::disk::reading::Reading;
use crate::owners::apply::disk::worker::record::{Identity, Owner, Record};
use crate::owners::apply::disk::worker::replica::{saved_for_feeds, wipe};
use crate::owners::apply::disk::worker::store::{DiskStore, attempt};
use crate::owners::apply::disk::{DiskGroup, Faults, OnDisk};

impl OnDisk {
    /// Reads the records of a core's groups from its store.
    pub(crate) fn open(
        now: Moment,
        options: &CoreOptions,
        store: DiskStore,
    ) -> Result<(OnDisk, BTreeMap<GroupId, Record>), OpenError> {
        let owner =
            Owner { cluster: options.cluster, node: options.node, core: options.core, store_id: store.id() };
        // What a killed process left in the page cache is about to count as durable.
        let synced = if mutant::STORE_TRUSTED_AT_START.on() { Ok(()) } else { store.sync() };
        let records = synced
            .and_then(|()| attempt(|| owner.read(&store, None)))
            .map_err(|why| OpenError::Store { why: why.why })?;
        let front = DiskFront::new(store.clone());

        let disk = OnDisk {
            faults: Faults::new(now, store.settings()),
            reading: Reading::new(&store),
            store,
            owner,
            front,
            groups: Vec::new(),
            ready: VecDeque::new(),
            postponed: BTreeSet::new(),
            retry_at: Moment::NEVER,
            jobs: Vec::new(),
            spare_batches: Default::default(),
            lent_bytes: 0,
            loans: 0,
            probes: 0,
            old_loans: 0,
            heavy_jobs: 0,
            strides: Default::default(),
            jumps: BTreeMap::new(),
        };
        Ok((disk, records))
    }

    pub(crate) fn front(&self) -> DiskFront {
        self.front.clone()
    }
}

impl StoreHandler<'_> {
    fn start_on_disk(&mut self, slot: u32, record: Option<&Record>) {
        let (applied, life) = (self.parts.groups[slot].applied, self.parts.log.generation(slot).life);
        let stored = record.filter(|record| record.life == life).and_then(|record| record.base.as_ref());
        let wipe_after = record.filter(|_| applied.0 == 0).map(|_| self.parts.log.wal().last_ticket());
        *self.backend.group(slot) =
            DiskGroup { wipe_after, needs_summary: applied.0 > 0, ..DiskGroup::default() };
        self.start_from_store(slot, stored.map(|base| base.index).unwrap_or_default());
        self.parts.groups.queue_apply(slot);
    }

    /// Starts a replica whose records have come from another core.
    pub(crate) fn start_arrived(&mut self, slot: u32) {
        self.backend.group(slot).needs_summary = true;
        self.start_from_store(slot, self.parts.groups[slot].applied);
    }

    /// Deletes the data of groups that the previous run had left, and that have no slot any more.
    fn wipe_buried(&mut self, records: &BTreeMap<GroupId, Record>) {
        for (&group, &Record { life, ref base, .. }) in records {
            let tombstone = self.parts.groups.table().tombstones().get(&group);
            // Without a tombstone, only a deletion that has begun is finished. A store that has gone back may need whole rows for a merge.
            let is_forgotten =
                self.parts.log.ended_ids.contains(group) && self.parts.groups.slot_of(group).is_none();
            let is_buried = tombstone.is_some_and(|tombstone| life < tombstone.generation.life)
                || (is_forgotten && base.is_none());
            let is_nameless = tombstone.is_some_and(|tombstone| tombstone.state.is_empty());
            let has_departed = self.parts.groups.table().departed(group).is_some();
            let OnDisk { store, owner, .. } = self.backend.on_disk();
            let id = Identity { owner: *owner, group, life };
            let deleted = attempt(|| match is_buried {
                // The lost record may have been the mark of a move, and the data another core's.
                true if !is_nameless || !store.has_records_elsewhere(id)? => wipe(store, id),
                false if has_departed => store.delete_records(id),
                _ => Ok(()),
            });
            if let Err(why) = deleted {
                tracing::warn!(%group, %why, "cannot delete the data of a group that left this node; will retry at the next start");
                self.parts.dynamic.forgetting.unwiped.insert(group);
            }
        }
    }

    /// Starts all groups from their records, once recovery has opened them.
    pub(crate) fn start_all_on_disk(&mut self, records: &BTreeMap<GroupId, Record>) {
        for slot in 0..self.rafts.len() as u32 {
            self.backend.add_slot(slot);
            if !self.parts.groups.table().is_free(slot) {
                let (group, applied) = (self.parts.groups.id(slot), self.parts.groups[slot].applied);
                let id = Identity {
                    owner: self.backend.on_disk().owner,
                    group,
                    life: self.parts.log.generation(slot).life,
                };
                let record = records.get(&group);
                let is_current = |record: &&Record| {
                    record.life == id.life && record.base.as_ref().is_some_and(|base| base.index == applied)
                };
                self.sessions.install(
                    slot,
                    applied,
                    record.filter(is_current).map(|record| saved_for_feeds(id, record)).unwrap_or_default(),
                );
                self.start_on_disk(slot, record);
            }
        }
        self.wipe_buried(records);
    }
}
