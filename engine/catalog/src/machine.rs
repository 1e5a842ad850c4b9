//! Hosting the catalog beside another state machine.

use std::collections::BTreeMap;

use logdrive::GroupId;
use logdrive::api::{
    ApplyEntry, BadSnapshot, BytesLoading, BytesView, Plan, Replies, StateMachine, is_system_group,
};

use crate::command::PREFIX;
use crate::live::{Live, View};
use crate::probe::{Probe, Probed};
use crate::snapshot::Loader;

/// A state machine that holds the catalog's group, and passes all others to `M`. That may be in memory or on disk.
#[derive(Debug, Default)]
pub struct WithCatalog<M> {
    pub(crate) inner: M,
    /// By slot. After a rebuild, a node may have the old catalog too.
    catalogs: BTreeMap<u32, Live>,
    /// The slots below this one belong to configured groups.
    configured: u32,
}

/// A view or a load of [`WithCatalog`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Hosted<C, I> {
    /// Of the catalog.
    Catalog(C),
    /// Of another group.
    Inner(I),
    #[doc(hidden)]
    Frames(Box<View>),
    #[doc(hidden)]
    Loader(Box<Loader>),
}

const ONLY_OURS: &str = "views and loads return to the machine that made them";

/// An appended time does no harm to an entry of the catalog, and the inner machine's payloads may begin in any way.
#[inline]
pub(crate) fn outside_catalog_entry(time_at: Option<usize>, payload: &[u8]) -> Option<usize> {
    time_at.filter(|place| *place == payload.len() || payload.first_chunk() != Some(PREFIX))
}

impl<M> WithCatalog<M> {
    /// Wraps a machine, which must [support dynamic groups](StateMachine::supports_dynamic_groups).
    pub fn new(inner: M) -> WithCatalog<M> {
        WithCatalog { inner, catalogs: BTreeMap::new(), configured: 0 }
    }

    #[inline]
    fn catalog(&self, slot: u32) -> Option<&Live> {
        if slot < self.configured { None } else { self.catalogs.get(&slot) }
    }
}

impl<M: StateMachine> WithCatalog<M> {
    /// `query` answers the machine's own part of a scan.
    #[cold]
    fn probe(
        &self,
        slot: u32,
        probe: Probe<'_>,
        reply: &mut Vec<u8>,
        query: impl FnOnce(&[u8], &mut Vec<u8>),
    ) {
        Probed {
            range: self.inner.key_range(slot),
            merges: self.inner.supports_merges(),
            is_in_place: false,
        }
        .write(reply);
        match probe {
            Probe::Range | Probe::Locate { .. } => {}
            Probe::SplitKey => reply.extend(self.inner.split_key(slot).unwrap_or_default()),
            Probe::Scan { request, .. } => {
                let mut own = Vec::new();
                query(request, &mut own);
                reply.extend(own);
            }
        }
    }
}

/// The inner machine gets the catalog's slot too, as a group that stays empty.
impl<M: StateMachine> StateMachine for WithCatalog<M> {
    type View = Hosted<BytesView, M::View>;
    type Loading = Hosted<BytesLoading, M::Loading>;

    logdrive::api::forward_state_machine! {
        to inner,
        except [open add_group forget apply query query_at digest digest_scheme freeze write_view release
            begin_load load_part finish_load time_at accepts_split entry_moved query_moved split_in_memory
            query_cost plan_entry plan_query holdings applied_time key_range accepts_merge]
    }

    fn open(&mut self, groups: &[GroupId]) {
        self.configured = groups.len() as u32;
        self.inner.open(groups);
    }

    fn add_group(&mut self, slot: u32, group: GroupId) {
        self.catalogs.remove(&slot);
        if is_system_group(group) {
            self.catalogs.insert(slot, Live::default());
        }
        self.inner.add_group(slot, group);
    }

    fn forget(&mut self, slot: u32) {
        self.catalogs.entry(slot).and_modify(|catalog| *catalog = Live::default());
        self.inner.forget(slot);
    }

    fn apply(&mut self, mut entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        while !self.catalogs.is_empty()
            && let Some(at) = entries.iter().position(|entry| is_system_group(entry.group))
        {
            self.inner.apply(&entries[..at], replies);
            replies
                .push(&self.catalogs.entry(entries[at].slot).or_default().apply(entries[at].payload, drop));
            entries = &entries[at + 1..];
        }
        self.inner.apply(entries, replies);
    }

    fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>) {
        match (self.catalog(slot), Probe::decode(request)) {
            (None, None) => self.inner.query(slot, request, reply),
            (None, Some(probe)) => {
                self.probe(slot, probe, reply, |own, out| self.inner.query(slot, own, out))
            }
            (Some(catalog), _) => reply.extend(catalog.get().query(request)),
        }
    }

    fn query_at(&self, time: u64, slot: u32, request: &[u8], reply: &mut Vec<u8>) -> bool {
        let mut has_expired = false;
        match (self.catalog(slot), Probe::decode(request)) {
            (None, None) => return self.inner.query_at(time, slot, request, reply),
            (None, Some(probe)) => self.probe(slot, probe, reply, |own, out| {
                has_expired = self.inner.query_at(time, slot, own, out)
            }),
            (Some(catalog), _) => reply.extend(catalog.get().query(request)),
        }
        has_expired
    }

    fn digest(&self, slot: u32) -> u64 {
        self.catalog(slot).map_or_else(|| self.inner.digest(slot), |catalog| catalog.get().digest())
    }

    fn digest_scheme(&self, slot: u32) -> logdrive::api::DigestScheme {
        if self.catalog(slot).is_some() { Default::default() } else { self.inner.digest_scheme(slot) }
    }

    fn freeze(&mut self, slot: u32) -> Self::View {
        match self.catalog(slot) {
            Some(catalog) if catalog.get().has_level_6() => Hosted::Frames(Box::new(catalog.freeze())),
            Some(catalog) => Hosted::Catalog(BytesView::new(catalog.get().encode())),
            None => Hosted::Inner(self.inner.freeze(slot)),
        }
    }

    fn write_view(&self, view: &mut Self::View, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        match view {
            Hosted::Catalog(view) => view.write(bytes_max, out),
            Hosted::Inner(view) => self.inner.write_view(view, bytes_max, out),
            Hosted::Frames(view) => view.next().map(|frame| out.extend(frame)).is_none(),
            Hosted::Loader(_) => unreachable!("{ONLY_OURS}"),
        }
    }

    fn release(&mut self, view: Self::View) {
        if let Hosted::Inner(view) = view {
            self.inner.release(view);
        }
    }

    fn begin_load(&mut self, slot: u32) -> Self::Loading {
        match self.catalog(slot) {
            Some(_) => Hosted::Loader(Box::default()),
            None => Hosted::Inner(self.inner.begin_load(slot)),
        }
    }

    fn load_part(&mut self, loading: &mut Self::Loading, bytes: &[u8]) -> Result<(), BadSnapshot> {
        match loading {
            Hosted::Loader(loader) => loader.push(bytes, |_, _| {}),
            Hosted::Inner(loading) => self.inner.load_part(loading, bytes),
            Hosted::Catalog(_) | Hosted::Frames(_) => unreachable!("{ONLY_OURS}"),
        }
    }

    fn finish_load(&mut self, slot: u32, loading: Self::Loading) -> Result<(), BadSnapshot> {
        match loading {
            Hosted::Loader(loader) => {
                loader.finish().map(|catalog| _ = self.catalogs.insert(slot, Live::new(catalog)))
            }
            Hosted::Inner(loading) => self.inner.finish_load(slot, loading),
            Hosted::Catalog(_) | Hosted::Frames(_) => unreachable!("{ONLY_OURS}"),
        }
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        outside_catalog_entry(self.inner.time_at(payload), payload)
    }

    fn accepts_split(&self, slot: u32, argument: &[u8]) -> bool {
        self.catalog(slot).is_none() && self.inner.accepts_split(slot, argument)
    }

    fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        if self.catalog(slot).is_some() { None } else { self.inner.entry_moved(slot, payload) }
    }

    fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
        match (self.catalog(slot), Probe::decode(request)) {
            (None, None) => self.inner.query_moved(slot, request),
            (None, Some(Probe::Scan { key, .. } | Probe::Locate { key })) => {
                self.inner.key_range(slot)?.moved(key)
            }
            _ => None,
        }
    }

    fn split_in_memory(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Self::Loading> {
        self.inner.split_in_memory(slot, child, argument).map(Hosted::Inner)
    }

    fn query_cost(&self, request: &[u8]) -> u64 {
        match Probe::decode(request) {
            None => self.inner.query_cost(request),
            Some(Probe::Scan { request, .. }) => self.inner.query_cost(request),
            Some(_) => 0,
        }
    }

    fn plan_entry(&self, entry: &ApplyEntry<'_>, can_wait: bool) -> Plan {
        if is_system_group(entry.group) { Plan::Now(0) } else { self.inner.plan_entry(entry, can_wait) }
    }

    fn plan_query(&self, time: u64, slot: u32, request: &[u8], can_wait: bool) -> Plan {
        match (self.catalog(slot), Probe::decode(request)) {
            (None, None) => self.inner.plan_query(time, slot, request, can_wait),
            _ => Plan::Now(0),
        }
    }

    fn holdings(&self, slot: u32) -> logdrive::api::Holdings {
        self.catalog(slot).map_or_else(|| self.inner.holdings(slot), |catalog| catalog.get().holdings())
    }

    fn applied_time(&self, slot: u32) -> u64 {
        if self.catalog(slot).is_some() { 0 } else { self.inner.applied_time(slot) }
    }

    fn key_range(&self, slot: u32) -> Option<logdrive::api::KeyRange> {
        self.inner.key_range(slot).filter(|_| self.catalog(slot).is_none())
    }

    fn accepts_merge(&self, slot: u32, right: GroupId, state: &[u8]) -> bool {
        self.catalog(slot).is_none()
            && !is_system_group(right)
            && self.inner.accepts_merge(slot, right, state)
    }
}
