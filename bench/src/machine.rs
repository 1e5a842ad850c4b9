//! The benchmarks' state machines, wrapped to count applied entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::ValueEnum;
use logdrive::api::{ApplyEntry, BadSnapshot, Replies, StateMachine};
use logdrive::core::ErasedDisk;
use logdrive::kv::{Command, Condition, DigestMachine, KvMachine, Query};
use logdrive::runtime::{Engine, NodeSettings, Service, StartError, StartOptions};
use logdrive_shard::GroupId;

use crate::slow_disk::SlowDisk;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum MachineKind {
    /// Folds every entry into a per-group checksum: the cheapest way to verify that nodes agree.
    Digest,
    /// The in-memory key-value machine; every proposal sets a key.
    Kv,
}

enum AnyMachine {
    Digest(DigestMachine),
    Kv(Box<KvMachine>),
}

/// Either machine, with its own count of applied entries so that the data check does not rely on the node's counters.
pub(crate) struct CountingMachine {
    machine: AnyMachine,
    applied: Arc<AtomicU64>,
}

impl CountingMachine {
    pub(crate) fn new(kind: MachineKind, applied: Arc<AtomicU64>) -> CountingMachine {
        let machine = match kind {
            MachineKind::Digest => AnyMachine::Digest(DigestMachine::new()),
            MachineKind::Kv => AnyMachine::Kv(Box::new(KvMachine::new())),
        };
        CountingMachine { machine, applied }
    }

    /// Entries applied so far.
    pub(crate) fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }
}

/// The default number of keys per group. It is small so that memory use does not grow during a run.
pub(crate) const KEYS_PER_GROUP: u64 = 64;

/// The maximum size of a command, excluding its value.
pub(crate) const COMMAND_BYTES: u32 = 64;

/// Starts a node. All benchmarks share this one state machine type, because each further type would compile the engine again.
pub(crate) fn start(
    settings: NodeSettings,
    kind: MachineKind,
    applied: Arc<AtomicU64>,
    services: Vec<Box<Service>>,
) -> Result<Engine, StartError> {
    start_slowed(settings, kind, applied, services, Duration::ZERO, StartOptions::default())
}

/// As [`start`], with options, and a delay for each durable write of the logs.
pub(crate) fn start_slowed(
    settings: NodeSettings,
    kind: MachineKind,
    applied: Arc<AtomicU64>,
    services: Vec<Box<Service>>,
    delay: Duration,
    mut options: StartOptions,
) -> Result<Engine, StartError> {
    if !delay.is_zero() {
        options.wrap_log_disk = Some(Arc::new(move |ring| ErasedDisk::new(SlowDisk::new(ring, delay))));
    }
    (options.services, options.glommio) = (services, false);
    Engine::start_with_options(settings, move |_| CountingMachine::new(kind, Arc::clone(&applied)), options)
}

/// The group of a workload's key, and the key's number within that group.
pub(crate) fn place(key: u64, groups: u64) -> (GroupId, u64) {
    (GroupId(key % groups + 1), key / groups)
}

/// Encodes writes and reads for either machine.
pub(crate) struct Requests {
    kind: MachineKind,
    buffer: Vec<u8>,
}

impl Requests {
    pub(crate) fn new(kind: MachineKind) -> Requests {
        Requests { kind, buffer: Vec::new() }
    }

    pub(crate) fn write<'a>(&'a mut self, key: u64, value: &'a [u8]) -> &'a [u8] {
        if self.kind == MachineKind::Digest {
            return value;
        }
        self.buffer.clear();
        Command::Set { key: &key.to_be_bytes(), value, condition: Condition::Always, get: false }
            .encode(&mut self.buffer);
        &self.buffer
    }

    /// The digest machine answers any query with its digest.
    pub(crate) fn read(&mut self, key: u64) -> &[u8] {
        self.buffer.clear();
        Query::Get { key: &key.to_be_bytes() }.encode(&mut self.buffer);
        &self.buffer
    }
}

/// A view of either machine.
pub(crate) enum View {
    Digest(<DigestMachine as StateMachine>::View),
    Kv(<KvMachine as StateMachine>::View),
}

/// A state that is being loaded into either machine.
pub(crate) enum Loading {
    Digest(<DigestMachine as StateMachine>::Loading),
    Kv(Box<<KvMachine as StateMachine>::Loading>),
}

/// A run uses one kind of machine, so views and loads always match it.
const OTHER_KIND: &str = "a view or load goes back to the machine it came from";

impl StateMachine for CountingMachine {
    type View = View;
    type Loading = Loading;

    fn open(&mut self, groups: &[GroupId]) {
        match &mut self.machine {
            AnyMachine::Digest(machine) => machine.open(groups),
            AnyMachine::Kv(machine) => machine.open(groups),
        }
    }
    fn forget(&mut self, slot: u32) {
        match &mut self.machine {
            AnyMachine::Digest(machine) => machine.forget(slot),
            AnyMachine::Kv(machine) => machine.forget(slot),
        }
    }
    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        match &mut self.machine {
            AnyMachine::Digest(machine) => machine.apply(entries, replies),
            AnyMachine::Kv(machine) => machine.apply(entries, replies),
        }
        // One addition per turn of a core, not per entry.
        self.applied.fetch_add(entries.len() as u64, Ordering::Release);
    }
    fn costly(&self) -> Option<fn(&[u8]) -> bool> {
        match &self.machine {
            AnyMachine::Digest(machine) => machine.costly(),
            AnyMachine::Kv(machine) => machine.costly(),
        }
    }
    fn prefetch_queries(&self, reads: &mut [(u32, &[u8])]) {
        if let AnyMachine::Kv(machine) = &self.machine {
            machine.prefetch_queries(reads);
        }
    }
    fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>) {
        match &self.machine {
            AnyMachine::Digest(machine) => machine.query(slot, request, reply),
            AnyMachine::Kv(machine) => machine.query(slot, request, reply),
        }
    }
    fn digest(&self, slot: u32) -> u64 {
        match &self.machine {
            AnyMachine::Digest(machine) => machine.digest(slot),
            AnyMachine::Kv(machine) => machine.digest(slot),
        }
    }
    fn freeze(&mut self, slot: u32) -> View {
        match &mut self.machine {
            AnyMachine::Digest(machine) => View::Digest(machine.freeze(slot)),
            AnyMachine::Kv(machine) => View::Kv(machine.freeze(slot)),
        }
    }
    fn write_view(&self, view: &mut View, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        match (&self.machine, view) {
            (AnyMachine::Digest(machine), View::Digest(view)) => machine.write_view(view, bytes_max, out),
            (AnyMachine::Kv(machine), View::Kv(view)) => machine.write_view(view, bytes_max, out),
            _ => unreachable!("{OTHER_KIND}"),
        }
    }
    fn release(&mut self, view: View) {
        match (&mut self.machine, view) {
            (AnyMachine::Digest(machine), View::Digest(view)) => machine.release(view),
            (AnyMachine::Kv(machine), View::Kv(view)) => machine.release(view),
            _ => unreachable!("{OTHER_KIND}"),
        }
    }
    fn begin_load(&mut self, slot: u32) -> Loading {
        match &mut self.machine {
            AnyMachine::Digest(machine) => Loading::Digest(machine.begin_load(slot)),
            AnyMachine::Kv(machine) => Loading::Kv(Box::new(machine.begin_load(slot))),
        }
    }
    fn load_part(&mut self, loading: &mut Loading, bytes: &[u8]) -> Result<(), BadSnapshot> {
        match (&mut self.machine, loading) {
            (AnyMachine::Digest(machine), Loading::Digest(loading)) => machine.load_part(loading, bytes),
            (AnyMachine::Kv(machine), Loading::Kv(loading)) => machine.load_part(loading, bytes),
            _ => unreachable!("{OTHER_KIND}"),
        }
    }
    fn finish_load(&mut self, slot: u32, loading: Loading) -> Result<(), BadSnapshot> {
        match (&mut self.machine, loading) {
            (AnyMachine::Digest(machine), Loading::Digest(loading)) => machine.finish_load(slot, loading),
            (AnyMachine::Kv(machine), Loading::Kv(loading)) => machine.finish_load(slot, *loading),
            _ => unreachable!("{OTHER_KIND}"),
        }
    }
    fn state_bytes(&self, slot: u32) -> u64 {
        match &self.machine {
            AnyMachine::Digest(machine) => machine.state_bytes(slot),
            AnyMachine::Kv(machine) => machine.state_bytes(slot),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use logdrive_shard::LogIndex;

    #[test]
    fn both_machines_count_and_digest_applied_entries() {
        for kind in [MachineKind::Digest, MachineKind::Kv] {
            let applied = Arc::new(AtomicU64::new(0));
            let mut machine = CountingMachine::new(kind, Arc::clone(&applied));
            machine.open(&[GroupId(1), GroupId(2)]);
            let empty = machine.digest(1);
            let command = Requests::new(kind).write(7, b"value").to_vec();
            let entry = ApplyEntry { slot: 1, group: GroupId(2), index: LogIndex(1), payload: &command };
            let mut replies = Replies::default();
            machine.apply(&[entry], &mut replies);
            assert_eq!(replies.len(), 1);
            assert_eq!(applied.load(Ordering::Acquire), 1);
            assert_ne!(machine.digest(1), empty, "{kind:?}");
        }
    }
}
