//! The catalog in a store on disk.
//!
//! It is in memory, and is stored among the engine's records: one for each group, and one for all the rest. A commit writes only those
//! that have changed.

use std::collections::BTreeSet;

use logdrive::GroupId;
use logdrive::api::{ApplyEntry, DiskFault, DiskMachine, DiskResult, RecordWrite, Replies, SnapshotStream};

use crate::live::Live;
use crate::snapshot::Loader;
use crate::state::Catalog;
use crate::to_json;

/// The engine's keys start with a core, and none has this number.
const NO_CORE: [u8; 2] = [0xff; 2];
/// The most records that one commit deletes.
const DELETED_MAX: usize = 4096;

/// One catalog group of a machine on disk. Its methods stand for those of [`DiskMachine`].
#[doc(hidden)]
#[derive(Debug)]
pub struct StoredCatalog {
    id: GroupId,
    live: Live,
    loader: Loader,
    /// The groups that have changed since the last commit; `None` if nothing has.
    staged: Option<BTreeSet<u64>>,
    /// The records have all groups but the staged ones.
    has_records: bool,
}

impl StoredCatalog {
    /// Reads the records. Without any, it starts from `older`.
    pub fn open(
        store: &impl DiskMachine,
        id: GroupId,
        older: impl FnOnce() -> DiskResult<Catalog>,
    ) -> DiskResult<StoredCatalog> {
        let read = read(id, &store.records(&head_key(id))?)
            .map_err(|error| DiskFault::Damaged.because(format!("a record of the catalog: {error}")))?;
        let has_records = read.is_some();
        let catalog = read.map_or_else(older, Ok)?;
        // No request should have to wait for this.
        catalog.index();
        Ok(StoredCatalog {
            id,
            live: Live::new(catalog),
            loader: Loader::default(),
            staged: None,
            has_records,
        })
    }

    /// Applies entries, and stages their changes.
    pub fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        let staged = self.staged.get_or_insert_default();
        for entry in entries {
            replies.push(&self.live.apply(entry.payload, |group| _ = staged.insert(group)));
        }
    }

    /// Below feature level 6, returns the whole catalog in place of its staged changes: for a host whose older builds read it as one value.
    pub fn take_whole(&mut self) -> Option<Vec<u8>> {
        let catalog = self.live.get();
        (!catalog.has_level_6()).then(|| {
            self.staged = None;
            catalog.encode()
        })
    }

    /// Appends the records to commit.
    pub fn take_staged(&mut self, records: &mut Vec<RecordWrite>) {
        let Some(mut groups) = self.staged.take() else { return };
        let catalog = self.live.get();
        if !std::mem::replace(&mut self.has_records, true) {
            groups.extend(catalog.groups.keys());
        }
        records.push((head_key(self.id), Some(to_json(&catalog.without_groups()))));
        records
            .extend(groups.iter().map(|id| (group_key(self.id, *id), catalog.groups.get(id).map(to_json))));
    }

    /// See [`Catalog::query`].
    pub fn query(&self, request: &[u8]) -> Vec<u8> {
        self.live.get().query(request)
    }

    /// The result for `holdings`.
    pub fn holdings(&self) -> logdrive::api::Holdings {
        self.live.get().holdings()
    }

    /// See [`Catalog::digest`].
    pub fn digest(&self) -> u64 {
        self.live.get().digest()
    }

    /// The present state.
    pub fn snapshot(&self) -> SnapshotStream {
        Box::new(self.live.freeze().map(Ok))
    }

    /// Takes all of the next bytes of a snapshot. Groups that come in frames are written at once.
    pub fn load(&mut self, store: &impl DiskMachine, bytes: &[u8]) -> DiskResult<usize> {
        let (catalog, mut records) = (self.id, Vec::new());
        self.loader
            .push(bytes, |id, record| records.push((group_key(catalog, id), Some(to_json(record)))))?;
        store.commit(&mut [], &records).map(|()| bytes.len())
    }

    /// Stages the rest of the snapshot.
    pub fn finish_load(&mut self) -> DiskResult<()> {
        self.has_records = self.loader.has_frames();
        self.live = Live::new(std::mem::take(&mut self.loader).finish()?);
        self.staged = Some(BTreeSet::new());
        Ok(())
    }

    /// Deletes the records of a catalog group.
    pub fn destroy(store: &impl DiskMachine, id: GroupId) -> DiskResult<()> {
        let deleted: Vec<RecordWrite> =
            store.records(&head_key(id))?.into_iter().map(|(key, _)| (key, None)).collect();
        deleted.chunks(DELETED_MAX).try_for_each(|records| store.commit(&mut [], records))
    }
}

fn read(id: GroupId, records: &[(Vec<u8>, Vec<u8>)]) -> Result<Option<Catalog>, serde_json::Error> {
    let head = head_key(id);
    let Some((_, json)) = records.iter().find(|(key, _)| *key == head) else { return Ok(None) };
    let mut catalog: Catalog = serde_json::from_slice(json)?;
    for (key, json) in records {
        if let Some(Ok(group)) = key.strip_prefix(&head[..]).map(<[u8; 8]>::try_from) {
            catalog.groups.insert(u64::from_be_bytes(group), serde_json::from_slice(json)?);
        }
    }
    Ok(Some(catalog))
}

fn head_key(catalog: GroupId) -> Vec<u8> {
    [&NO_CORE[..], &catalog.0.to_be_bytes(), &[1]].concat()
}

fn group_key(catalog: GroupId, group: u64) -> Vec<u8> {
    [&head_key(catalog)[..], &group.to_be_bytes()].concat()
}
