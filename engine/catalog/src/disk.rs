//! Hosting the catalog beside a machine on disk.

use std::any::Any;

use logdrive::GroupId;
use logdrive::api::views::{ReadPlan, ReadView};
use logdrive::api::{
    ApplyEntry, DiskMachine, DiskResult, KeyRange, RecordWrite, Replies, SnapshotStream, is_system_group,
};

use crate::machine::{WithCatalog, outside_catalog_entry};
use crate::probe::{Probe, Probed};
use crate::state::Catalog;
use crate::stored::StoredCatalog;

/// The handle of a group in a [`WithCatalog`] on disk.
#[derive(Debug)]
pub struct HostedGroup<G> {
    inner: G,
    catalog: Option<Box<StoredCatalog>>,
}

/// A view of the inner machine, and its bounds at that instant.
struct HostedView {
    inner: Box<dyn ReadView>,
    probed: Probed,
}

impl ReadView for HostedView {
    fn moved(&self, request: &[u8]) -> Option<GroupId> {
        match Probe::decode(request) {
            Some(Probe::Scan { key, .. }) => self.probed.range.as_ref()?.moved(key),
            _ => self.inner.moved(request),
        }
    }

    fn revoke(&self) {
        self.inner.revoke();
    }
}

fn probed<M: DiskMachine>(machine: &M, group: &M::Group) -> Probed {
    Probed {
        range: machine.key_range(group),
        merges: machine.supports_merges(),
        is_in_place: machine.forks_in_place(),
    }
}

/// The inner machine gets the catalog's group too, as one that stays empty.
impl<M: DiskMachine> DiskMachine for WithCatalog<M> {
    type Group = HostedGroup<M::Group>;

    logdrive::api::forward_disk_machine! {
        to inner, handles (group => &group.inner, &mut group.inner),
        except [open apply commit query query_at query_moved entry_moved snapshot load finish_load destroy
            digest digest_scheme accepts_split key_range time_at holdings applied_time refound accepts_merge
            state_in_place router view query_view]
    }

    fn open(&self, id: GroupId) -> DiskResult<Self::Group> {
        let mut group = HostedGroup { inner: self.inner.open(id)?, catalog: None };
        if is_system_group(id) {
            let stored = StoredCatalog::open(&self.inner, id, || Ok(Catalog::default()))?;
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
        stored.apply(entries, replies);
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
            reply.extend(stored.query(request));
            return Ok(false);
        }
        let Some(probe) = Probe::decode(request) else {
            return self.inner.query_at(time, &group.inner, request, reply);
        };
        probed(&self.inner, &group.inner).write(reply);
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

    fn plan_read(&self, request: &[u8]) -> ReadPlan {
        match Probe::decode(request) {
            None => self.inner.plan_read(request),
            Some(Probe::Scan { request, .. }) => match self.inner.plan_read(request) {
                // The cached reply lacks the bounds.
                ReadPlan::Row(_) => ReadPlan::Plain,
                plan => plan,
            },
            Some(_) => ReadPlan::InOrder,
        }
    }

    fn view(&self, group: &Self::Group) -> Option<Box<dyn ReadView>> {
        let inner = if group.catalog.is_some() { None } else { self.inner.view(&group.inner) }?;
        Some(Box::new(HostedView { inner, probed: probed(&self.inner, &group.inner) }))
    }

    fn query_view(
        &self,
        time: u64,
        view: &dyn ReadView,
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        let HostedView { inner, probed } =
            (view as &dyn Any).downcast_ref().ok_or("the view is another machine's")?;
        let Some(Probe::Scan { request, .. }) = Probe::decode(request) else {
            return self.inner.query_view(time, &**inner, request, reply);
        };
        let mut own = Vec::new();
        let has_expired = self.inner.query_view(time, &**inner, request, &mut own)?;
        probed.write(reply);
        reply.extend(own);
        Ok(has_expired)
    }

    fn entry_moved(&self, group: &Self::Group, payload: &[u8]) -> Option<GroupId> {
        if group.catalog.is_some() { None } else { self.inner.entry_moved(&group.inner, payload) }
    }

    fn router(&self, group: &Self::Group) -> Option<logdrive::api::Router> {
        if group.catalog.is_some() { None } else { self.inner.router(&group.inner) }
    }

    fn snapshot(&self, group: &Self::Group) -> DiskResult<SnapshotStream> {
        match &group.catalog {
            Some(stored) => Ok(stored.snapshot()),
            None => self.inner.snapshot(&group.inner),
        }
    }

    fn load(&self, group: &mut Self::Group, bytes: &[u8]) -> DiskResult<usize> {
        let Some(stored) = &mut group.catalog else { return self.inner.load(&mut group.inner, bytes) };
        stored.load(&self.inner, bytes)
    }

    fn finish_load(&self, group: &mut Self::Group) -> DiskResult<()> {
        let Some(stored) = &mut group.catalog else { return self.inner.finish_load(&mut group.inner) };
        stored.finish_load()
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        if is_system_group(group) {
            StoredCatalog::destroy(&self.inner, group)?;
        }
        self.inner.destroy(group)
    }

    fn digest(&self, group: &Self::Group) -> DiskResult<u64> {
        match &group.catalog {
            Some(stored) => Ok(stored.digest()),
            None => self.inner.digest(&group.inner),
        }
    }

    fn digest_scheme(&self, group: &Self::Group) -> logdrive::api::DigestScheme {
        if group.catalog.is_some() { Default::default() } else { self.inner.digest_scheme(&group.inner) }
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

    fn holdings(&self, group: &Self::Group) -> logdrive::api::Holdings {
        group.catalog.as_ref().map_or_else(|| self.inner.holdings(&group.inner), |stored| stored.holdings())
    }

    fn applied_time(&self, group: &Self::Group) -> u64 {
        if group.catalog.is_some() { 0 } else { self.inner.applied_time(&group.inner) }
    }

    fn refound(&self, group: &mut Self::Group) -> DiskResult<()> {
        if group.catalog.is_some() { Ok(()) } else { self.inner.refound(&mut group.inner) }
    }

    fn accepts_merge(&self, group: &Self::Group, right: GroupId, state: &[u8]) -> bool {
        group.catalog.is_none()
            && !is_system_group(right)
            && self.inner.accepts_merge(&group.inner, right, state)
    }

    fn state_in_place(&self, group: &Self::Group) -> DiskResult<Option<Vec<u8>>> {
        if group.catalog.is_some() { Ok(None) } else { self.inner.state_in_place(&group.inner) }
    }
}
