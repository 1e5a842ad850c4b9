//! A state machine in memory that counts as [`Counters`] does on disk, and clusters of either.

use std::collections::BTreeMap;
use std::path::Path;

use futures_lite::future::block_on;
use logdrive::GroupId;
use logdrive::api::{ApplyEntry, BadSnapshot, DiskSettings, GroupState, PerGroup, ReadPolicy};
use logdrive::runtime::{Engine, NodeSettings, RestoreError, RestoreOptions, Restored, StartError, restore};
use logdrive_testkit::simulated::counting_machine::{Counters, number};
use logdrive_testkit::simulated::store::SimStore;
use logdrive_testkit::threads::{CLUSTER, Cluster};

use crate::engine_client::later;

/// `#` and a key count a write of that key; as a query they read the count.
#[derive(Default)]
pub(crate) struct Tally {
    counts: BTreeMap<u8, u64>,
    /// By first key.
    children: BTreeMap<u8, u64>,
}

impl GroupState for Tally {
    const SPLITS: bool = true;
    const MERGES: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        *self.counts.entry(entry.payload[1]).or_default() += 1;
        self.query(entry.payload, reply);
    }

    fn query(&self, request: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.counts.get(&request[1]).unwrap_or(&0).to_le_bytes());
    }

    fn save(&self, out: &mut Vec<u8>) {
        serde_json::to_writer(out, &(&self.counts, &self.children)).unwrap();
    }

    fn load(bytes: &[u8]) -> Result<Tally, BadSnapshot> {
        let (counts, children) = serde_json::from_slice(bytes).unwrap();
        Ok(Tally { counts, children })
    }

    /// The key `!` forbids splits, so a write can change the answer while a split is under way.
    fn accepts_split(&self, argument: &[u8]) -> bool {
        !self.counts.contains_key(&b'!') && self.entry_moved(&[b'#', argument[0]]).is_none()
    }

    fn split(&mut self, child: GroupId, argument: &[u8]) -> Option<Tally> {
        let upper = Tally { counts: self.counts.split_off(&argument[0]), children: self.children.clone() };
        self.children.insert(argument[0], child.0);
        Some(upper)
    }

    fn accepts_merge(&self, _right: &Tally) -> bool {
        self.children.is_empty()
    }

    fn merge(&mut self, right: Tally, _shift_ms: i64) {
        self.counts.extend(right.counts);
        self.children = right.children;
    }

    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        self.children.range(..=payload[1]).next_back().map(|(_, child)| GroupId(*child))
    }

    fn query_moved(&self, request: &[u8]) -> Option<GroupId> {
        self.entry_moved(request)
    }
}

/// Where the nodes of a cluster keep their state.
pub(crate) enum Machines {
    InMemory,
    OnDisk(BTreeMap<u32, SimStore>),
}

impl Machines {
    pub(crate) fn new(is_on_disk: bool) -> Machines {
        if is_on_disk { Machines::OnDisk(BTreeMap::new()) } else { Machines::InMemory }
    }

    pub(crate) fn start(&mut self, settings: &NodeSettings) -> Result<Engine, StartError> {
        let Machines::OnDisk(stores) = self else {
            return Engine::start(settings.clone(), |_| PerGroup::<Tally>::default(), Vec::new());
        };
        let machine = Counters(stores.entry(settings.node.0).or_default().clone(), DiskSettings::default());
        Engine::start_on_disk(settings.clone(), None, machine, Vec::new())
    }

    /// Kills the nodes that run, and starts all.
    pub(crate) fn restart(&mut self, cluster: &mut Cluster) {
        cluster.engines.fill_with(|| None);
        for (settings, engine) in cluster.settings.iter_mut().zip(&mut cluster.engines) {
            *engine = Some(self.start(settings).unwrap());
            settings.bootstrap = false;
        }
    }
}

/// The settings of a cluster to restore into.
pub(crate) fn new_cluster(nodes: u32, cores: u16, groups: u64) -> Cluster {
    let mut cluster = Cluster::new(nodes, cores, groups);
    for settings in &mut cluster.settings {
        (settings.cluster, settings.bootstrap) = (CLUSTER + 1, false);
    }
    cluster
}

pub(crate) fn options(backup: Option<u64>, replicas: Option<usize>) -> RestoreOptions {
    let mut options = RestoreOptions::default();
    (options.backup, options.replicas) = (backup, replicas);
    options
}

pub(crate) fn restore_node(
    settings: &NodeSettings,
    backups: &Path,
    options: &RestoreOptions,
) -> Result<Restored, RestoreError> {
    restore(settings, backups, options, &mut |done, total| assert!(done <= total))
}

pub(crate) fn restore_all(cluster: &Cluster, backups: &Path, options: &RestoreOptions) -> Vec<Restored> {
    cluster.settings.iter().map(|settings| restore_node(settings, backups, options).unwrap()).collect()
}

/// The group that has a key now, and the key's count.
#[track_caller]
pub(crate) fn count(cluster: &Cluster, group: u64, key: u8) -> (u64, u64) {
    let (_, engine) = cluster.running().next().unwrap();
    let read = engine.client(GroupId(group)).read_by(ReadPolicy::Linearizable, vec![b'#', key], later());
    let answer = block_on(read).unwrap();
    (answer.group.0, number(&answer.reply))
}

/// Counts a key once, whatever elections happen meanwhile. Returns the new count.
#[track_caller]
pub(crate) fn add(cluster: &Cluster, group: u64, key: u8) -> u64 {
    let client = cluster.running().next().unwrap().1.client(GroupId(group));
    let call = block_on(client.open_session_by(later())).unwrap().next_call().unwrap();
    number(&block_on(client.propose_in_session_by(call, vec![b'#', key], later())).unwrap().reply)
}
