//! Hosting the catalog beside another state machine.

use std::collections::BTreeMap;

use logdrive::GroupId;
use logdrive::api::{
    ApplyEntry, BadSnapshot, BytesLoading, BytesView, Replies, StateMachine, is_system_group,
};

use crate::command::PREFIX;
use crate::state::Catalog;

/// A state machine that holds the catalog's group, and passes all others to `M`.
#[derive(Debug, Default)]
pub struct WithCatalog<M> {
    inner: M,
    /// By slot. After a rebuild, a node may have the old catalog too.
    catalogs: BTreeMap<u32, Catalog>,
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
}

impl<M> WithCatalog<M> {
    /// Wraps a machine, which must [support dynamic groups](StateMachine::supports_dynamic_groups).
    pub fn new(inner: M) -> WithCatalog<M> {
        WithCatalog { inner, catalogs: BTreeMap::new(), configured: 0 }
    }

    #[inline]
    fn catalog(&self, slot: u32) -> Option<&Catalog> {
        if slot < self.configured { None } else { self.catalogs.get(&slot) }
    }
}

/// The inner machine gets the catalog's slot too, as a group that stays empty.
#[deny(clippy::missing_trait_methods)]
impl<M: StateMachine> StateMachine for WithCatalog<M> {
    type View = Hosted<BytesView, M::View>;
    type Loading = Hosted<BytesLoading, M::Loading>;

    fn open(&mut self, groups: &[GroupId]) {
        self.configured = groups.len() as u32;
        self.inner.open(groups);
    }

    fn add_group(&mut self, slot: u32, group: GroupId) {
        self.catalogs.remove(&slot);
        if is_system_group(group) {
            self.catalogs.insert(slot, Catalog::default());
        }
        self.inner.add_group(slot, group);
    }

    fn forget(&mut self, slot: u32) {
        self.catalogs.entry(slot).and_modify(|catalog| *catalog = Catalog::default());
        self.inner.forget(slot);
    }

    fn apply(&mut self, mut entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        while !self.catalogs.is_empty()
            && let Some(at) = entries.iter().position(|entry| is_system_group(entry.group))
        {
            self.inner.apply(&entries[..at], replies);
            replies.push(&self.catalogs.entry(entries[at].slot).or_default().apply(entries[at].payload));
            entries = &entries[at + 1..];
        }
        self.inner.apply(entries, replies);
    }

    fn feeds_replies(&self) -> bool {
        self.inner.feeds_replies()
    }

    fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>) {
        match self.catalog(slot) {
            Some(catalog) => reply.extend(catalog.encode()),
            None => self.inner.query(slot, request, reply),
        }
    }

    fn query_at(&self, time: u64, slot: u32, request: &[u8], reply: &mut Vec<u8>) -> bool {
        let Some(catalog) = self.catalog(slot) else {
            return self.inner.query_at(time, slot, request, reply);
        };
        reply.extend(catalog.encode());
        false
    }

    fn digest(&self, slot: u32) -> u64 {
        self.catalog(slot).map_or_else(|| self.inner.digest(slot), Catalog::digest)
    }

    fn freeze(&mut self, slot: u32) -> Self::View {
        match self.catalog(slot) {
            Some(catalog) => Hosted::Catalog(BytesView::new(catalog.encode())),
            None => Hosted::Inner(self.inner.freeze(slot)),
        }
    }

    fn write_view(&self, view: &mut Self::View, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        match view {
            Hosted::Catalog(view) => view.write(bytes_max, out),
            Hosted::Inner(view) => self.inner.write_view(view, bytes_max, out),
        }
    }

    fn release(&mut self, view: Self::View) {
        if let Hosted::Inner(view) = view {
            self.inner.release(view);
        }
    }

    fn begin_load(&mut self, slot: u32) -> Self::Loading {
        match self.catalog(slot) {
            Some(_) => Hosted::Catalog(BytesLoading::new(usize::MAX)),
            None => Hosted::Inner(self.inner.begin_load(slot)),
        }
    }

    fn load_part(&mut self, loading: &mut Self::Loading, bytes: &[u8]) -> Result<(), BadSnapshot> {
        match loading {
            Hosted::Catalog(loading) => loading.push(bytes),
            Hosted::Inner(loading) => self.inner.load_part(loading, bytes),
        }
    }

    fn finish_load(&mut self, slot: u32, loading: Self::Loading) -> Result<(), BadSnapshot> {
        match loading {
            Hosted::Catalog(loading) => {
                Catalog::decode(loading.bytes()).map(|catalog| _ = self.catalogs.insert(slot, catalog))
            }
            Hosted::Inner(loading) => self.inner.finish_load(slot, loading),
        }
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        // An appended time does no harm, and the inner machine's payloads may begin in any way.
        self.inner
            .time_at(payload)
            .filter(|place| *place == payload.len() || payload.first_chunk() != Some(PREFIX))
    }

    fn accepts_split(&self, slot: u32, argument: &[u8]) -> bool {
        self.catalog(slot).is_none() && self.inner.accepts_split(slot, argument)
    }

    fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        if self.catalog(slot).is_some() { None } else { self.inner.entry_moved(slot, payload) }
    }

    fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
        if self.catalog(slot).is_some() { None } else { self.inner.query_moved(slot, request) }
    }

    fn split(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Vec<u8>> {
        self.inner.split(slot, child, argument)
    }

    fn built_bytes_max(&self, payload: &[u8], state_bytes: u64) -> u64 {
        self.inner.built_bytes_max(payload, state_bytes)
    }

    fn may_grow(&self, payload: &[u8]) -> bool {
        self.inner.may_grow(payload)
    }

    fn memory_overdraft_permille(&self) -> u32 {
        self.inner.memory_overdraft_permille()
    }

    fn shortage(&self) -> Option<logdrive::api::Shortage> {
        self.inner.shortage()
    }

    fn split_in_memory(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Self::Loading> {
        self.inner.split_in_memory(slot, child, argument).map(Hosted::Inner)
    }

    fn costly(&self) -> Option<fn(&[u8]) -> bool> {
        self.inner.costly()
    }

    fn query_cost(&self, request: &[u8]) -> u64 {
        self.inner.query_cost(request)
    }

    fn prefetch_queries(&self, reads: &mut [(u32, &[u8])]) {
        self.inner.prefetch_queries(reads);
    }

    fn time_entry(&self) -> &[u8] {
        self.inner.time_entry()
    }

    fn correction_entry(&self) -> &[u8] {
        self.inner.correction_entry()
    }

    fn applied_time(&self, slot: u32) -> u64 {
        if self.catalog(slot).is_some() { 0 } else { self.inner.applied_time(slot) }
    }

    fn reads_time(&self) -> bool {
        self.inner.reads_time()
    }

    fn next_end(&self, behind: Option<(u64, u32)>) -> Option<(u64, u32)> {
        self.inner.next_end(behind)
    }

    fn tidy(&mut self) -> bool {
        self.inner.tidy()
    }

    fn state_bytes(&self, slot: u32) -> u64 {
        self.inner.state_bytes(slot)
    }

    fn key_range(&self, slot: u32) -> Option<logdrive::api::KeyRange> {
        self.inner.key_range(slot).filter(|_| self.catalog(slot).is_none())
    }

    fn split_key(&self, slot: u32) -> Option<Vec<u8>> {
        self.inner.split_key(slot)
    }

    fn supports_dynamic_groups(&self) -> bool {
        self.inner.supports_dynamic_groups()
    }

    fn supports_splits(&self) -> bool {
        self.inner.supports_splits()
    }

    fn has_split(&self) -> bool {
        self.inner.has_split()
    }
}
