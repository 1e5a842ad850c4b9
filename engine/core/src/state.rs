//! The [`Core`] itself: a typed shell, and the methods that only forward to one part.
//!
//! The inside holds an erased disk and machine, so it is compiled once. The price is an indirect call per disk operation, batch of
//! entries and proposal. `D` and `M` only give the accessors their types.

use std::marker::PhantomData;
use std::{fmt, ptr};

use logdrive_shard::GroupId;
use logdrive_wal::{Disk, ErasedDisk, Wal};

use crate::activities::install::reset::store_mut;
use crate::api::{Completions, StateMachine};
use crate::base::context::RequestContext;
use crate::base::erased_machine::ErasedMachine;
use crate::consensus::prefetch::prefetch_leader;
use crate::ids::{PortId, Slot};
use crate::inner::Inner;
use crate::snapshot::SnapshotStore;

/// One core: its groups, their log and their state machine.
pub struct Core<D: Disk, M: StateMachine> {
    pub(crate) inner: Inner,
    /// Invariant: both disks were erased from a `D`, and the machine from an `M`.
    pub(crate) types: PhantomData<(D, M, M::View, M::Loading)>,
}

/// The core that the runtime drives, for any disk and any state machine.
pub type ErasedCore = Core<ErasedDisk, ErasedMachine>;

impl<D: Disk, M: StateMachine> fmt::Debug for Core<D, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Core")
            .field("core", &self.inner.parts.core_id)
            .field("groups", &self.inner.rafts.len())
            .finish()
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Registers a consumer of answers.
    pub fn add_port(&mut self) -> PortId {
        self.inner.parts.requests.ports().add()
    }

    /// Removes a consumer. Its answers are dropped from now on, and its id may be reused once none is outstanding.
    pub fn remove_port(&mut self, port: PortId) {
        self.inner.parts.requests.ports().remove(port);
    }

    /// Attaches a context to the request that is handled next with this port and token.
    pub fn attach_context(&mut self, port: PortId, token: u64, context: RequestContext) {
        self.inner.parts.requests.ports().attach(port, token, context);
    }

    /// Whether a new proposal may have to wait, and so needs its context.
    pub fn delays_proposals(&self) -> bool {
        let waiting = &self.inner.parts.requests.waiting;
        self.inner.backend.disk.is_some() || !waiting.is_empty() || waiting.is_held()
    }

    /// Ports that have answers since the last call, added to `ports`.
    pub fn ports_with_answers(&mut self, ports: &mut Vec<PortId>) {
        self.inner.parts.requests.ports().with_answers(ports);
    }

    /// Swaps a port's answers into `answers` (which must be empty).
    pub fn take_answers(&mut self, port: PortId, answers: &mut Completions) {
        self.inner.parts.requests.ports().take(port, answers);
    }

    /// Hints that a proposal for this group follows after a few others.
    #[inline]
    pub fn prefetch(&self, slot: Slot) {
        prefetch_leader(&self.inner.rafts, &self.inner.parts.groups, slot.0);
        self.inner.parts.log.prefetch(slot.0);
    }

    /// The slot of a group, if it lives here.
    pub fn slot_of(&self, group: GroupId) -> Option<Slot> {
        self.inner.parts.groups.slot_of(group).map(Slot)
    }

    /// The id of a group.
    pub fn group_of(&self, slot: Slot) -> GroupId {
        self.inner.parts.groups.id(slot.0)
    }

    /// The number of accepted requests that are not answered yet. A clean stop waits for them.
    pub fn requests_waiting(&self) -> usize {
        self.inner.parts.requests.count() as usize
    }

    /// The state machine.
    pub fn machine(&self) -> &M {
        self.inner.machine.original()
    }

    /// The log.
    pub fn wal(&mut self) -> &mut Wal<D> {
        // SAFETY: a log's layout does not depend on its type of disk, and this one's is a `D`.
        unsafe { &mut *ptr::from_mut::<Wal<ErasedDisk>>(self.inner.parts.log.wal_mut()).cast() }
    }

    /// The log, for queries.
    #[doc(hidden)]
    pub fn log(&self) -> &Wal<D> {
        // SAFETY: as in `wal`.
        unsafe { &*ptr::from_ref::<Wal<ErasedDisk>>(self.inner.parts.log.wal()).cast() }
    }

    /// The store of this core's snapshots, for their transfer, and for tests.
    #[doc(hidden)]
    pub fn snapshots(&mut self) -> &mut SnapshotStore<D> {
        // SAFETY: a store's layout does not depend on its type of disk, and this one's is a `D`.
        unsafe {
            &mut *ptr::from_mut::<SnapshotStore<ErasedDisk>>(store_mut(&mut self.inner.snapshots)).cast()
        }
    }
}
