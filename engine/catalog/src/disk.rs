//! Hosting the catalog beside a machine on disk.
//!
//! The catalog is in memory, and is stored among the engine's records: one for each group, and one for all the rest. A commit writes only
//! those that have changed.

use std::collections::BTreeSet;

use logdrive::GroupId;
use logdrive::api::{
    ApplyEntry, DiskFault, DiskMachine, DiskResult, DiskSettings, KeyRange, RecordWrite, Replies, Shortage,
    SnapshotStream, is_system_group,
};

use crate::live::Live;
use crate::machine::{WithCatalog, outside_catalog_entry};
use crate::probe::{Probe, Probed};
use crate::snapshot::Loader;
use crate::state::Catalog;
use crate::to_json;

/// The engine's keys start with a core, and none has this number.
const NO_CORE: [u8; 2] = [0xff; 2];
/// The most records that one commit deletes.
const DELETED_MAX: usize = 4096;

/// The handle of a group in a [`WithCatalog`] on disk.
#[derive(Debug)]
pub struct HostedGroup<G> {
    inner: G,
    catalog: Option<Box<Stored>>,
}

#[derive(Debug)]
struct Stored {
    id: GroupId,
    live: Live,
    loader: Loader,
    /// The groups that have changed since the last commit; `None` if nothing has.
    staged: Option<BTreeSet<u64>>,
}

impl Stored {
    fn read(id: GroupId, records: Vec<(Vec<u8>, Vec<u8>)>) -> Result<Stored, serde_json::Error> {
        let head = head_key(id);
        let found = records.iter().find(|(key, _)| *key == head);
        let mut catalog: Catalog =
            found.map_or(Ok(Catalog::default()), |(_, json)| serde_json::from_slice(json))?;
        for (key, json) in &records {
            if let Some(Ok(group)) = key.strip_prefix(&head[..]).map(<[u8; 8]>::try_from) {
                catalog.groups.insert(u64::from_be_bytes(group), serde_json::from_slice(json)?);
            }
        }
        // No request should have to wait for this.
        catalog.index();
        Ok(Stored { id, live: Live::new(catalog), loader: Loader::default(), staged: None })
    }

    fn take_staged(&mut self, records: &mut Vec<RecordWrite>) {
        let Some(groups) = self.staged.take() else { return };
        let catalog = self.live.get();
        records.push((head_key(self.id), Some(to_json(&catalog.without_groups()))));
        records
            .extend(groups.iter().map(|id| (group_key(self.id, *id), catalog.groups.get(id).map(to_json))));
    }
}

fn head_key(catalog: GroupId) -> Vec<u8> {
    [&NO_CORE[..], &catalog.0.to_be_bytes(), &[1]].concat()
}

fn group_key(catalog: GroupId, group: u64) -> Vec<u8> {
    [&head_key(catalog)[..], &group.to_be_bytes()].concat()
}

/// The inner machine gets the catalog's group too, as one that stays empty.
#[deny(clippy::missing_trait_methods)]
impl<M: DiskMachine> DiskMachine for WithCatalog<M> {
    type Group = HostedGroup<M::Group>;

    fn open(&self, id: GroupId) -> DiskResult<Self::Group> {
        let mut group = HostedGroup { inner: self.inner.open(id)?, catalog: None };
        if is_system_group(id) {
            let stored = Stored::read(id, self.inner.records(&head_key(id))?)
                .map_err(|error| DiskFault::Damaged.because(format!("a record of the catalog: {error}")))?;
            group.catalog = Some(Box::new(stored));
        }
        Ok(group)
    }

    fn apply(
        &self,
        group: &mut Self::Group,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        let Some(stored) = &mut group.catalog else {
            return self.inner.apply(&mut group.inner, entries, replies);
        };
        let staged = stored.staged.get_or_insert_default();
        for entry in entries {
            replies.push(&stored.live.apply(entry.payload, |group| _ = staged.insert(group)));
        }
        Ok(())
    }

    fn commit(&self, groups: &mut [&mut Self::Group], records: &[RecordWrite]) -> DiskResult<()> {
        let mut own = Vec::new();
        groups
            .iter_mut()
            .flat_map(|group| &mut group.catalog)
            .for_each(|stored| stored.take_staged(&mut own));
        let mut inner: Vec<_> = groups.iter_mut().map(|group| &mut group.inner).collect();
        if own.is_empty() {
            return self.inner.commit(&mut inner, records);
        }
        own.extend_from_slice(records);
        self.inner.commit(&mut inner, &own)
    }

    fn query(&self, group: &Self::Group, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        self.query_at(0, group, request, reply).map(drop)
    }

    fn query_at(
        &self,
        time: u64,
        group: &Self::Group,
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        if let Some(stored) = &group.catalog {
            reply.extend(stored.live.get().query(request));
            return Ok(false);
        }
        let Some(probe) = Probe::decode(request) else {
            return self.inner.query_at(time, &group.inner, request, reply);
        };
        Probed { range: self.inner.key_range(&group.inner), merges: self.inner.supports_merges() }
            .write(reply);
        match probe {
            Probe::Range | Probe::Locate { .. } => {}
            Probe::SplitKey => reply.extend(self.inner.split_key(&group.inner)?.unwrap_or_default()),
            Probe::Scan { request, .. } => {
                let mut own = Vec::new();
                let has_expired = self.inner.query_at(time, &group.inner, request, &mut own)?;
                reply.extend(own);
                return Ok(has_expired);
            }
        }
        Ok(false)
    }

    fn query_moved(&self, group: &Self::Group, request: &[u8]) -> Option<GroupId> {
        match Probe::decode(request) {
            _ if group.catalog.is_some() => None,
            None => self.inner.query_moved(&group.inner, request),
            Some(Probe::Scan { key, .. } | Probe::Locate { key }) => {
                self.inner.key_range(&group.inner)?.moved(key)
            }
            Some(_) => None,
        }
    }

    fn entry_moved(&self, group: &Self::Group, payload: &[u8]) -> Option<GroupId> {
        if group.catalog.is_some() { None } else { self.inner.entry_moved(&group.inner, payload) }
    }

    fn snapshot(&self, group: &Self::Group) -> DiskResult<SnapshotStream> {
        match &group.catalog {
            Some(stored) => Ok(Box::new(stored.live.freeze().map(Ok))),
            None => self.inner.snapshot(&group.inner),
        }
    }

    fn load(&self, group: &mut Self::Group, bytes: &[u8]) -> DiskResult<usize> {
        let Some(stored) = &mut group.catalog else { return self.inner.load(&mut group.inner, bytes) };
        let (catalog, mut records) = (stored.id, Vec::new());
        stored
            .loader
            .push(bytes, |id, record| records.push((group_key(catalog, id), Some(to_json(record)))))?;
        self.inner.commit(&mut [], &records).map(|()| bytes.len())
    }

    fn finish_load(&self, group: &mut Self::Group) -> DiskResult<()> {
        let Some(stored) = &mut group.catalog else { return self.inner.finish_load(&mut group.inner) };
        let catalog = std::mem::take(&mut stored.loader).finish()?;
        // Groups that came in frames are written already.
        stored.staged = Some(catalog.groups.keys().copied().take_while(|_| !catalog.has_keys).collect());
        stored.live = Live::new(catalog);
        Ok(())
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        if is_system_group(group) {
            let records = self.inner.records(&head_key(group))?;
            let deleted: Vec<RecordWrite> = records.into_iter().map(|(key, _)| (key, None)).collect();
            deleted.chunks(DELETED_MAX).try_for_each(|records| self.inner.commit(&mut [], records))?;
        }
        self.inner.destroy(group)
    }

    fn digest(&self, group: &Self::Group) -> DiskResult<u64> {
        match &group.catalog {
            Some(stored) => Ok(stored.live.get().digest()),
            None => self.inner.digest(&group.inner),
        }
    }

    fn accepts_split(&self, group: &Self::Group, argument: &[u8]) -> bool {
        group.catalog.is_none() && self.inner.accepts_split(&group.inner, argument)
    }

    fn key_range(&self, group: &Self::Group) -> Option<KeyRange> {
        self.inner.key_range(&group.inner).filter(|_| group.catalog.is_none())
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        outside_catalog_entry(self.inner.time_at(payload), payload)
    }

    fn applied_time(&self, group: &Self::Group) -> u64 {
        if group.catalog.is_some() { 0 } else { self.inner.applied_time(&group.inner) }
    }

    fn split_key(&self, group: &Self::Group) -> DiskResult<Option<Vec<u8>>> {
        self.inner.split_key(&group.inner)
    }

    fn fork(&self, parent: &Self::Group, child: &mut Self::Group, argument: &[u8]) -> DiskResult<()> {
        self.inner.fork(&parent.inner, &mut child.inner, argument)
    }

    fn split(&self, parent: &mut Self::Group, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        self.inner.split(&mut parent.inner, child, argument)
    }

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        self.inner.records(prefix)
    }

    fn sync(&self) -> DiskResult<()> {
        self.inner.sync()
    }

    fn recover(&self) -> DiskResult<()> {
        self.inner.recover()
    }

    fn scrub(&self) -> DiskResult<Vec<GroupId>> {
        self.inner.scrub()
    }

    fn discard_damage(&self, group: GroupId, is_replaced: bool) -> DiskResult<()> {
        self.inner.discard_damage(group, is_replaced)
    }

    fn headroom_bytes(&self) -> u64 {
        self.inner.headroom_bytes()
    }

    fn state_bytes(&self, group: &Self::Group) -> u64 {
        self.inner.state_bytes(&group.inner)
    }

    fn may_grow(&self, payload: &[u8]) -> bool {
        self.inner.may_grow(payload)
    }

    fn shortage(&self) -> Option<Shortage> {
        self.inner.shortage()
    }

    fn is_commit_due(&self, group: &Self::Group) -> bool {
        self.inner.is_commit_due(&group.inner)
    }

    fn feeds_replies(&self) -> bool {
        self.inner.feeds_replies()
    }

    fn is_costly(&self, payload: &[u8]) -> bool {
        self.inner.is_costly(payload)
    }

    fn needs_tidying(&self, group: &Self::Group) -> bool {
        self.inner.needs_tidying(&group.inner)
    }

    fn tidy(&self, group: &mut Self::Group) -> DiskResult<()> {
        self.inner.tidy(&mut group.inner)
    }

    fn time_entry(&self) -> &[u8] {
        self.inner.time_entry()
    }

    fn correction_entry(&self) -> &[u8] {
        self.inner.correction_entry()
    }

    fn next_expiry(&self, group: &Self::Group) -> Option<u64> {
        self.inner.next_expiry(&group.inner)
    }

    fn supports_splits(&self) -> bool {
        self.inner.supports_splits()
    }

    fn supports_merges(&self) -> bool {
        self.inner.supports_merges()
    }

    fn accepts_merge(&self, group: &Self::Group, right: GroupId, state: &[u8]) -> bool {
        group.catalog.is_none()
            && !is_system_group(right)
            && self.inner.accepts_merge(&group.inner, right, state)
    }

    fn merge(&self, group: &mut Self::Group, right: GroupId, state: &[u8]) -> DiskResult<()> {
        self.inner.merge(&mut group.inner, right, state)
    }

    fn set_level(&self, level: u16) {
        self.inner.set_level(level);
    }

    fn settings(&self) -> DiskSettings {
        self.inner.settings()
    }
}
