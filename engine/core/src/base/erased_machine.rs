//! A state machine whose type is not part of the core's.

use std::any::Any;
use std::fmt;

use logdrive_shard::GroupId;

use crate::api::{ApplyEntry, BadSnapshot, Replies, StateMachine};

/// A view or a load of the wrapped machine.
pub(crate) type Opaque = Box<dyn Any>;

const SAME_MACHINE: &str = "views and loads return to the type of machine that made them";

trait AnyMachine: StateMachine<View = Opaque, Loading = Opaque> + Any {}

impl<M: StateMachine> AnyMachine for Boxing<M> {}

/// Any state machine.
pub struct ErasedMachine(Box<dyn AnyMachine>);

impl ErasedMachine {
    /// Wraps `machine`.
    pub fn new(machine: impl StateMachine) -> ErasedMachine {
        ErasedMachine(Box::new(Boxing(machine)))
    }

    /// Wraps `machine`, unless it is an `ErasedMachine` already.
    pub(crate) fn erase(machine: impl StateMachine) -> ErasedMachine {
        let mut machine = Some(machine);
        let erased = (&mut machine as &mut dyn Any).downcast_mut().and_then(Option::take);
        erased.or_else(|| machine.map(ErasedMachine::new)).expect("it was taken only if it is erased")
    }

    /// The machine that was passed to [`ErasedMachine::erase`].
    #[inline]
    pub(crate) fn original<M: StateMachine>(&self) -> &M {
        (self as &dyn Any)
            .downcast_ref()
            .or_else(|| self.downcast_ref())
            .expect("a core keeps its type of machine")
    }

    /// The wrapped machine, if it is an `M`.
    pub fn downcast_ref<M: StateMachine>(&self) -> Option<&M> {
        (&*self.0 as &dyn Any).downcast_ref().map(|Boxing(machine)| machine)
    }
}

impl fmt::Debug for ErasedMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ErasedMachine").finish_non_exhaustive()
    }
}

/// Boxes a machine's views and loads.
struct Boxing<M>(M);

/// Forwards the methods that involve no associated type to `self.0`.
macro_rules! forward_plain_methods {
    () => {
        fn open(&mut self, groups: &[GroupId]) {
            self.0.open(groups)
        }
        fn forget(&mut self, slot: u32) {
            self.0.forget(slot)
        }
        fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
            self.0.apply(entries, replies)
        }
        fn costly(&self) -> Option<fn(&[u8]) -> bool> {
            self.0.costly()
        }
        fn query_cost(&self, request: &[u8]) -> u64 {
            self.0.query_cost(request)
        }
        fn plan_entry(&self, entry: &ApplyEntry<'_>, can_wait: bool) -> crate::api::Plan {
            self.0.plan_entry(entry, can_wait)
        }
        fn plan_query(&self, time: u64, slot: u32, request: &[u8], can_wait: bool) -> crate::api::Plan {
            self.0.plan_query(time, slot, request, can_wait)
        }
        fn prefetch_queries(&self, reads: &mut [(u32, &[u8])]) {
            self.0.prefetch_queries(reads)
        }
        fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>) {
            self.0.query(slot, request, reply)
        }
        fn digest(&self, slot: u32) -> u64 {
            self.0.digest(slot)
        }
        fn digest_scheme(&self, slot: u32) -> crate::api::DigestScheme {
            self.0.digest_scheme(slot)
        }
        fn time_at(&self, payload: &[u8]) -> Option<usize> {
            self.0.time_at(payload)
        }
        fn time_entry(&self) -> &[u8] {
            self.0.time_entry()
        }
        fn correction_entry(&self) -> &[u8] {
            self.0.correction_entry()
        }
        fn applied_time(&self, slot: u32) -> u64 {
            self.0.applied_time(slot)
        }
        fn query_at(&self, time: u64, slot: u32, request: &[u8], reply: &mut Vec<u8>) -> bool {
            self.0.query_at(time, slot, request, reply)
        }
        fn reads_time(&self) -> bool {
            self.0.reads_time()
        }
        fn next_end(&self, behind: Option<(u64, u32)>) -> Option<(u64, u32)> {
            self.0.next_end(behind)
        }
        fn feeds_replies(&self) -> bool {
            self.0.feeds_replies()
        }
        fn tidy(&mut self) -> bool {
            self.0.tidy()
        }
        fn built_bytes_max(&self, payload: &[u8], state_bytes: u64) -> u64 {
            self.0.built_bytes_max(payload, state_bytes)
        }
        fn may_grow(&self, payload: &[u8]) -> bool {
            self.0.may_grow(payload)
        }
        fn set_level(&mut self, level: u16) {
            self.0.set_level(level)
        }
        fn memory_overdraft_permille(&self) -> u32 {
            self.0.memory_overdraft_permille()
        }
        fn shortage(&self) -> Option<crate::api::Shortage> {
            self.0.shortage()
        }
        fn key_range(&self, slot: u32) -> Option<crate::api::KeyRange> {
            self.0.key_range(slot)
        }
        fn holdings(&self, slot: u32) -> crate::api::Holdings {
            self.0.holdings(slot)
        }
        fn split_key(&self, slot: u32) -> Option<Vec<u8>> {
            self.0.split_key(slot)
        }
        fn state_bytes(&self, slot: u32) -> u64 {
            self.0.state_bytes(slot)
        }
        fn supports_dynamic_groups(&self) -> bool {
            self.0.supports_dynamic_groups()
        }
        fn add_group(&mut self, slot: u32, group: GroupId) {
            self.0.add_group(slot, group)
        }
        fn has_split(&self) -> bool {
            self.0.has_split()
        }
        fn supports_splits(&self) -> bool {
            self.0.supports_splits()
        }
        fn accepts_split(&self, slot: u32, argument: &[u8]) -> bool {
            self.0.accepts_split(slot, argument)
        }
        fn split(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Vec<u8>> {
            self.0.split(slot, child, argument)
        }
        fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
            self.0.entry_moved(slot, payload)
        }
        fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
            self.0.query_moved(slot, request)
        }
        fn supports_merges(&self) -> bool {
            self.0.supports_merges()
        }
        fn accepts_merge(&self, slot: u32, right: GroupId, state: &[u8]) -> bool {
            self.0.accepts_merge(slot, right, state)
        }
        fn merge(&mut self, slot: u32, right: GroupId, state: &[u8]) -> Result<(), BadSnapshot> {
            self.0.merge(slot, right, state)
        }
    };
}

// A method left out would silently use the trait's default instead of the machine's own.
#[deny(clippy::missing_trait_methods)]
impl StateMachine for ErasedMachine {
    type View = Opaque;
    type Loading = Opaque;

    forward_plain_methods!();

    fn freeze(&mut self, slot: u32) -> Opaque {
        self.0.freeze(slot)
    }

    fn write_view(&self, view: &mut Opaque, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        self.0.write_view(view, bytes_max, out)
    }

    fn release(&mut self, view: Opaque) {
        self.0.release(view)
    }

    fn begin_load(&mut self, slot: u32) -> Opaque {
        self.0.begin_load(slot)
    }

    fn load_part(&mut self, loading: &mut Opaque, bytes: &[u8]) -> Result<(), BadSnapshot> {
        self.0.load_part(loading, bytes)
    }

    fn finish_load(&mut self, slot: u32, loading: Opaque) -> Result<(), BadSnapshot> {
        self.0.finish_load(slot, loading)
    }

    fn split_in_memory(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Opaque> {
        self.0.split_in_memory(slot, child, argument)
    }
}

#[deny(clippy::missing_trait_methods)]
impl<M: StateMachine> StateMachine for Boxing<M> {
    type View = Opaque;
    type Loading = Opaque;

    forward_plain_methods!();

    fn freeze(&mut self, slot: u32) -> Opaque {
        Box::new(self.0.freeze(slot))
    }

    fn write_view(&self, view: &mut Opaque, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        self.0.write_view(view.downcast_mut().expect(SAME_MACHINE), bytes_max, out)
    }

    fn release(&mut self, view: Opaque) {
        self.0.release(*view.downcast().expect(SAME_MACHINE));
    }

    fn begin_load(&mut self, slot: u32) -> Opaque {
        Box::new(self.0.begin_load(slot))
    }

    fn load_part(&mut self, loading: &mut Opaque, bytes: &[u8]) -> Result<(), BadSnapshot> {
        self.0.load_part(loading.downcast_mut().expect(SAME_MACHINE), bytes)
    }

    fn finish_load(&mut self, slot: u32, loading: Opaque) -> Result<(), BadSnapshot> {
        self.0.finish_load(slot, *loading.downcast().expect(SAME_MACHINE))
    }

    fn split_in_memory(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Opaque> {
        Some(Box::new(self.0.split_in_memory(slot, child, argument)?))
    }
}
