//! The benchmarks' state machines and their requests. [`memory`] and [`disk`] wrap the engine's machines to count what they apply.

mod applied;
mod disk;
mod memory;

use std::sync::Arc;

use clap::ValueEnum;
use logdrive::kv::{Command, Condition, DigestMachine, KvMachine, Query};
use logdrive::runtime::{Engine, NodeSettings, Service, StartError, StartOptions};
use logdrive_catalog::WithCatalog;
use logdrive_shard::GroupId;
use logdrive_store::KvStore;

pub(crate) use self::applied::Applied;
use self::disk::CountingStore;
pub(crate) use self::memory::CountingMachine;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum MachineKind {
    /// Folds every entry into a per-group checksum: the cheapest way to verify that nodes agree.
    Digest,
    /// The key-value machine; every proposal sets a key.
    Kv,
}

/// Where and how a node keeps its state.
pub(crate) enum State {
    InMemory(MachineKind),
    /// Keys and values in memory, divided by key ranges. The node needs the catalog's service.
    Ranges,
    OnDisk(Arc<KvStore>),
}

/// The default number of keys per group. It is small so that memory use does not grow during a run.
pub(crate) const KEYS_PER_GROUP: u64 = 64;

/// The maximum size of a command, excluding its value.
pub(crate) const COMMAND_BYTES: u32 = 64;

/// With key ranges, a key has the index of its range from this bit up.
const RANGE_SHIFT: u32 = 40;

/// Starts a node without glommio, with its state in memory.
pub(crate) fn start(
    settings: NodeSettings,
    kind: MachineKind,
    applied: Arc<Applied>,
    services: Vec<Box<Service>>,
) -> Result<Engine, StartError> {
    let mut options = StartOptions::default();
    (options.services, options.glommio) = (services, false);
    start_with_options(settings, State::InMemory(kind), applied, options)
}

pub(crate) fn start_with_options(
    settings: NodeSettings,
    state: State,
    applied: Arc<Applied>,
    options: StartOptions,
) -> Result<Engine, StartError> {
    match state {
        State::InMemory(MachineKind::Digest) => {
            let machine = move |_| CountingMachine::new(DigestMachine::new(), Arc::clone(&applied));
            Engine::start_with_options(settings, machine, options)
        }
        State::InMemory(MachineKind::Kv) => {
            let machine = move |_| CountingMachine::new(KvMachine::new(), Arc::clone(&applied));
            Engine::start_with_options(settings, machine, options)
        }
        State::Ranges => {
            let machine = move |_| WithCatalog::new(CountingMachine::with_ranges(Arc::clone(&applied)));
            Engine::start_with_options(settings, machine, options)
        }
        State::OnDisk(store) => {
            Engine::start_on_disk_with_options(settings, CountingStore::new(store, applied), options)
        }
    }
}

/// The group of a workload's key, and the key's number within that group.
pub(crate) fn place(key: u64, groups: u64) -> (GroupId, u64) {
    (GroupId(key % groups + 1), key / groups)
}

/// With key ranges, the key that has this number within a group. Number 0 begins the group's range.
pub(crate) fn key_in_range(group: GroupId, number: u64) -> u64 {
    (group.0 - 1) << RANGE_SHIFT | number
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
