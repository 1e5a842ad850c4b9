//! Any state machine behind one type, so that the core and the replay are compiled only once for all of them.

use std::any::Any;

use logdrive::api::{ApplyEntry, BadSnapshot, DigestScheme, Plan, Replies, StateMachine};
use logdrive_shard::GroupId;

/// A view or a loading state of the hidden machine.
pub(crate) type Opaque = Box<dyn Any>;

/// A state machine of any type.
pub(crate) type AnyMachine = Box<dyn HiddenMachine>;

pub(crate) trait HiddenMachine: StateMachine<View = Opaque, Loading = Opaque> {
    /// The machine that was given to [`erase`].
    fn original(&self) -> &dyn Any;
}

const OWN: &str = "a machine gets back only what it has made";

/// Hides a machine's type.
pub(crate) fn erase(machine: impl StateMachine) -> AnyMachine {
    Box::new(Erased(machine))
}

struct Erased<M>(M);

impl<M: StateMachine> HiddenMachine for Erased<M> {
    fn original(&self) -> &dyn Any {
        &self.0
    }
}

impl<M: StateMachine> StateMachine for Erased<M> {
    type View = Opaque;
    type Loading = Opaque;

    fn open(&mut self, groups: &[GroupId]) {
        self.0.open(groups);
    }

    fn forget(&mut self, slot: u32) {
        self.0.forget(slot);
    }

    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        self.0.apply(entries, replies);
    }

    fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>) {
        self.0.query(slot, request, reply);
    }

    fn digest(&self, slot: u32) -> u64 {
        self.0.digest(slot)
    }

    fn digest_scheme(&self, slot: u32) -> DigestScheme {
        self.0.digest_scheme(slot)
    }

    fn freeze(&mut self, slot: u32) -> Opaque {
        Box::new(self.0.freeze(slot))
    }

    fn write_view(&self, view: &mut Opaque, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        self.0.write_view(view.downcast_mut().expect(OWN), bytes_max, out)
    }

    fn release(&mut self, view: Opaque) {
        self.0.release(*view.downcast().expect(OWN));
    }

    fn begin_load(&mut self, slot: u32) -> Opaque {
        Box::new(self.0.begin_load(slot))
    }

    fn load_part(&mut self, loading: &mut Opaque, bytes: &[u8]) -> Result<(), BadSnapshot> {
        self.0.load_part(loading.downcast_mut().expect(OWN), bytes)
    }

    fn finish_load(&mut self, slot: u32, loading: Opaque) -> Result<(), BadSnapshot> {
        self.0.finish_load(slot, *loading.downcast().expect(OWN))
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        self.0.time_at(payload)
    }

    fn costly(&self) -> Option<fn(&[u8]) -> bool> {
        self.0.costly()
    }

    fn query_cost(&self, request: &[u8]) -> u64 {
        self.0.query_cost(request)
    }

    fn plan_entry(&self, entry: &ApplyEntry<'_>, can_wait: bool) -> Plan {
        self.0.plan_entry(entry, can_wait)
    }

    fn plan_query(&self, time: u64, slot: u32, request: &[u8], can_wait: bool) -> Plan {
        self.0.plan_query(time, slot, request, can_wait)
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

    fn time_entry(&self) -> &[u8] {
        self.0.time_entry()
    }

    fn correction_entry(&self) -> &[u8] {
        self.0.correction_entry()
    }

    fn holdings(&self, slot: u32) -> logdrive::api::Holdings {
        self.0.holdings(slot)
    }

    fn applied_time(&self, slot: u32) -> u64 {
        self.0.applied_time(slot)
    }

    fn set_level(&mut self, level: u16) {
        self.0.set_level(level);
    }

    fn tidy(&mut self) -> bool {
        self.0.tidy()
    }

    fn feeds_replies(&self) -> bool {
        self.0.feeds_replies()
    }

    fn state_bytes(&self, slot: u32) -> u64 {
        self.0.state_bytes(slot)
    }

    fn add_group(&mut self, slot: u32, group: GroupId) {
        self.0.add_group(slot, group);
    }

    fn supports_dynamic_groups(&self) -> bool {
        self.0.supports_dynamic_groups()
    }

    fn supports_splits(&self) -> bool {
        self.0.supports_splits()
    }

    fn has_split(&self) -> bool {
        self.0.has_split()
    }

    fn accepts_split(&self, slot: u32, argument: &[u8]) -> bool {
        self.0.accepts_split(slot, argument)
    }

    fn split(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Vec<u8>> {
        self.0.split(slot, child, argument)
    }

    fn split_in_memory(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Opaque> {
        Some(Box::new(self.0.split_in_memory(slot, child, argument)?))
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

    fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        self.0.entry_moved(slot, payload)
    }

    fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
        self.0.query_moved(slot, request)
    }
}
