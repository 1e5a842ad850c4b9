//! A user's `split` runs under faults, and each kind of bug in it is caught.

use std::collections::BTreeMap;
use std::sync::Mutex;

use logdrive::GroupId;
use logdrive::api::{
    ApplyEntry, BadSnapshot, DiskMachine, DiskResult, GroupState, PerGroup, RecordWrite, Replies,
    SnapshotStream, Stamp,
};
use logdrive::kv::slots::{SLOTS, Split};
use logdrive::kv::{AnyCommand, AnyQuery, Command, KvMachine, Query};
use logdrive_sim::{Random, Simulation};
use serde::{Deserialize, Serialize};

use crate::sim_user::caught;

const KEYS: u8 = 16;

const CORRECT: u8 = 0;
const FORGETS_OWNERS: u8 = 1;
const COPIES: u8 = 2;
const MISSES_FIRST_KEY: u8 = 3;
const READS_IGNORE_SPLITS: u8 = 4;
const FAILS: u8 = 5;

/// A counter for each key. Replies have the term and the time.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Counters<const BUG: u8> {
    first: u8,
    counts: BTreeMap<u8, u64>,
    /// By first key.
    children: BTreeMap<u8, u64>,
    stamp: (u64, u64),
}

impl<const BUG: u8> GroupState for Counters<BUG> {
    const SPLITS: bool = true;
    const USES_TIME: bool = true;

    fn advance(&mut self, stamp: Stamp) {
        self.stamp = (stamp.term.0, stamp.time);
    }

    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        let &[key] = entry.payload else { panic!("{:?} is no command", entry.payload) };
        assert!(key >= self.first && self.stamp.0 > 0 && self.stamp.1 > 0);
        *self.counts.entry(key).or_default() += 1;
        reply.extend(format!("{} at {:?}", self.counts[&key], self.stamp).bytes());
    }

    fn query(&self, request: &[u8], reply: &mut Vec<u8>) {
        assert!(self.entry_moved(request).is_none());
        reply.extend(self.counts.get(&request[0]).unwrap_or(&0).to_le_bytes());
    }

    fn save(&self, out: &mut Vec<u8>) {
        let children = if BUG == FORGETS_OWNERS { BTreeMap::new() } else { self.children.clone() };
        serde_json::to_writer(out, &Counters { children, ..self.clone() }).unwrap();
    }

    fn load(bytes: &[u8]) -> Result<Self, BadSnapshot> {
        serde_json::from_slice(bytes).map_err(|_| BadSnapshot::Truncated { bytes: bytes.len() as u64 })
    }

    fn accepts_split(&self, argument: &[u8]) -> bool {
        argument[0] > self.first && self.entry_moved(argument).is_none()
    }

    fn split(&mut self, child: GroupId, argument: &[u8]) -> Option<Self> {
        let first = argument[0];
        let counts = if BUG == COPIES { self.counts.clone() } else { self.counts.split_off(&first) };
        self.children.insert(first, child.0);
        let children = if BUG == MISSES_FIRST_KEY { self.children.clone() } else { BTreeMap::new() };
        (BUG != FAILS).then_some(Counters { first, counts, children, stamp: self.stamp })
    }

    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        self.children.range(..=payload[0]).next_back().map(|(_, child)| GroupId(*child))
    }

    fn query_moved(&self, request: &[u8]) -> Option<GroupId> {
        self.entry_moved(request).filter(|_| BUG != READS_IGNORE_SPLITS)
    }
}

fn key(random: &mut Random) -> Vec<u8> {
    vec![random.below(KEYS.into()) as u8]
}

fn counters<const BUG: u8>() -> Simulation<PerGroup<Counters<BUG>>> {
    let simulation =
        Simulation::new(PerGroup::<Counters<BUG>>::default, key).queries(key).splits(key).groups(2);
    simulation.invariant(|machine, slot| {
        let state = machine.state(slot).unwrap();
        let foreign = state.counts.keys().find(|key| **key < state.first);
        foreign.map_or(Ok(()), |key| Err(format!("key {key} is not its own")))
    })
}

#[test]
#[ignore = "long"]
fn a_correct_split_passes_under_faults() {
    let summary = counters::<CORRECT>().run_seeds(0..7).unwrap();
    for path in ["groups split", "operations: moved", "requests for keys that moved", "snapshots installed"] {
        assert!(summary.reached.contains_key(path), "{path}");
    }
    assert!(!summary.reached.contains_key("groups removed"));
}

#[test]
fn a_snapshot_that_forgets_a_split_is_caught() {
    caught(&counters::<FORGETS_OWNERS>(), "a snapshot restores the state");
}

#[test]
fn invariants_are_checked_after_a_split() {
    assert!(caught(&counters::<COPIES>(), "the invariant holds").violation.what.contains("after the split"));
}

#[test]
fn a_child_that_refuses_its_keys_is_caught() {
    caught(&counters::<MISSES_FIRST_KEY>(), "`Moved` leads to the group that has the data");
}

#[test]
fn a_read_that_ignores_a_split_is_caught() {
    caught(&counters::<READS_IGNORE_SPLITS>(), "each request can be served");
}

#[test]
fn a_failed_split_is_caught() {
    caught(&counters::<FAILS>(), "a split gives two states");
}

/// It has `split_in_memory` and `has_split`.
#[test]
fn the_key_value_machine_splits() {
    let simulation = Simulation::new(KvMachine::new, |random| {
        let mut command = Vec::new();
        AnyCommand::Basic(Command::Increment { key: &key(random), by: 1 }).encode(&mut command);
        command
    });
    let simulation = simulation.groups(1).queries(|random| {
        let mut query = Vec::new();
        AnyQuery::Basic(Query::Get { key: &key(random) }).encode(&mut query);
        query
    });
    let simulation = simulation.splits(|random| {
        let parts = 1 << random.below(2);
        let (width, part) = (SLOTS / parts, random.below(parts.into()) as u16);
        Split::new(part * width..(part + 1) * width, part * width + width / 2).unwrap().encode()
    });
    assert!(simulation.run_seeds(0..4).unwrap().reached.contains_key("groups split"));
}

type Stored = Counters<CORRECT>;

/// Counters on disk.
#[derive(Default)]
struct StoredCounters {
    /// The bug: `split` keeps the child's data.
    keeps_all: bool,
    groups: Mutex<BTreeMap<GroupId, Stored>>,
    records: Mutex<BTreeMap<Vec<u8>, Option<Vec<u8>>>>,
}

impl DiskMachine for StoredCounters {
    type Group = (GroupId, Stored);

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        let records = self.records.lock().unwrap().clone().into_iter();
        let found = records.filter(|(key, _)| key.starts_with(prefix));
        Ok(found.filter_map(|(key, value)| Some((key, value?))).collect())
    }

    fn open(&self, group: GroupId) -> DiskResult<Self::Group> {
        Ok((group, self.groups.lock().unwrap().get(&group).cloned().unwrap_or_default()))
    }

    fn apply(
        &self,
        (_, state): &mut Self::Group,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        for entry in entries {
            state.advance(Stamp::new(replies.term(), 1));
            replies.push_with(|reply| state.apply(entry, reply));
        }
        Ok(())
    }

    fn commit(&self, groups: &mut [&mut Self::Group], records: &[RecordWrite]) -> DiskResult<()> {
        self.groups.lock().unwrap().extend(groups.iter().map(|group| (**group).clone()));
        self.records.lock().unwrap().extend(records.iter().cloned());
        Ok(())
    }

    fn sync(&self) -> DiskResult<()> {
        Ok(())
    }

    fn query(&self, (_, state): &Self::Group, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        state.query(request, reply);
        Ok(())
    }

    fn snapshot(&self, (_, state): &Self::Group) -> DiskResult<SnapshotStream> {
        Ok(Box::new(std::iter::once(Ok(serde_json::to_vec(state)?))))
    }

    fn load(&self, (_, state): &mut Self::Group, bytes: &[u8]) -> DiskResult<usize> {
        let Ok(loaded) = Stored::load(bytes) else { return Ok(0) };
        *state = loaded;
        Ok(bytes.len())
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        self.groups.lock().unwrap().remove(&group);
        Ok(())
    }

    fn supports_splits(&self) -> bool {
        true
    }

    fn accepts_split(&self, (_, state): &Self::Group, argument: &[u8]) -> bool {
        state.accepts_split(argument)
    }

    fn fork(&self, parent: &Self::Group, child: &mut Self::Group, argument: &[u8]) -> DiskResult<()> {
        child.1 = parent.1.clone().split(child.0, argument).unwrap();
        Ok(())
    }

    fn split(&self, (_, state): &mut Self::Group, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        if self.keeps_all {
            state.children.insert(argument[0], child.0);
        } else {
            state.split(child, argument);
        }
        Ok(())
    }

    fn entry_moved(&self, (_, state): &Self::Group, payload: &[u8]) -> Option<GroupId> {
        state.entry_moved(payload)
    }

    fn query_moved(&self, (_, state): &Self::Group, request: &[u8]) -> Option<GroupId> {
        state.query_moved(request)
    }
}

#[test]
#[ignore = "long"]
fn a_correct_split_on_disk_passes_under_faults() {
    let simulation = Simulation::on_disk(StoredCounters::default, key).queries(key).splits(key).groups(2);
    let summary = simulation.run_seeds(0..7).unwrap();
    for path in ["groups split", "requests for keys that moved", "store: unsynced calls lost"] {
        assert!(summary.reached.contains_key(path), "{path}");
    }
}

#[test]
fn a_parent_on_disk_that_keeps_moved_data_is_caught() {
    let machine = || StoredCounters { keeps_all: true, ..StoredCounters::default() };
    let simulation = Simulation::on_disk(machine, key).splits(key).invariant(|machine, slot| {
        let (_, state) = machine.group(slot);
        let moved = state.counts.keys().find(|key| state.entry_moved(&[**key]).is_some());
        moved.map_or(Ok(()), |key| Err(format!("key {key} has moved")))
    });
    caught(&simulation, "the invariant holds");
}
