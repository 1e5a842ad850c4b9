//! Clusters of real engines in this process: loopback TCP, real directories.

use std::net::TcpListener;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use futures_lite::future::block_on;
use logdrive::api::{Error, ReadPolicy, Retry, TimingPreset};
use logdrive::kv::{Command, Condition, KvMachine, Query, Reply};
use logdrive::runtime::{Engine, Group, NodeSettings, PeerAddress, Service, StartError};
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit_base::wait::{eventually, patience};
use tempfile::TempDir;

pub use crate::launcher::CLUSTER;
use crate::launcher::{addresses, settings};
use crate::temp_dir;

/// The election timeout of [`Cluster::steady`]. The first election takes up to an eighth of it.
pub const STEADY_ELECTION: Duration = Duration::from_secs(10);

pub struct Cluster {
    pub settings: Vec<NodeSettings>,
    pub engines: Vec<Option<Engine>>,
    /// Dropped after the engines.
    dir: TempDir,
}

impl Cluster {
    /// [`small`] settings for `nodes` nodes that know each other; none is started.
    pub fn new(nodes: u32, cores: u16, groups: u64) -> Cluster {
        let listeners = (0..nodes).map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
        let mut cluster = Cluster::on(listeners.collect(), cores, groups);
        cluster.settings.iter_mut().for_each(small);
        cluster
    }

    /// Default settings for one node on each listener; none is started.
    pub fn on(listeners: Vec<TcpListener>, cores: u16, groups: u64) -> Cluster {
        let (dir, peers) = (temp_dir(), addresses(&listeners));
        let settings = (1..).zip(listeners).map(|(id, listener)| {
            let mut settings = settings(dir.path(), id, listener, &peers, groups);
            settings.cores = cores;
            settings
        });
        let settings: Vec<NodeSettings> = settings.collect();
        Cluster { dir, engines: settings.iter().map(|_| None).collect(), settings }
    }

    /// Like [`Cluster::new`], but leaders stay in place even if a node stalls for seconds. For tests that
    /// need no failover or restart.
    pub fn steady(nodes: u32, cores: u16, groups: u64) -> Cluster {
        let mut cluster = Cluster::new(nodes, cores, groups);
        for settings in &mut cluster.settings {
            let shard = &mut settings.core.shard;
            (shard.election_base, shard.election_spread) = (STEADY_ELECTION, STEADY_ELECTION / 8);
        }
        cluster
    }

    /// A running cluster that fails over quickly. With several nodes, a leader can change at any moment.
    pub fn start(nodes: u32, cores: u16, groups: u64) -> Cluster {
        Cluster::new(nodes, cores, groups).run()
    }

    /// Starts all nodes and waits until the leaders have settled.
    pub fn run(mut self) -> Cluster {
        self.start_each(self.ids());
        self.await_preferred_leaders();
        self
    }

    /// Waits until balancing has no leader left to move.
    pub fn await_preferred_leaders(&self) {
        for group in 1..=self.settings[0].groups {
            eventually("the group is led where it should be", || {
                let leader = self.leader(group);
                let status = block_on(self.group(leader, group).status()).ok()?;
                let preferred = status.preferred_leader;
                // A rival from the first election can depose a leader until all nodes follow it.
                let is_followed =
                    self.running().all(|(_, engine)| engine.leader_of(GroupId(group)) == NodeId(leader));
                (is_followed && (!preferred.is_some() || preferred == NodeId(leader))).then_some(())
            });
        }
    }

    pub fn ids(&self) -> RangeInclusive<u32> {
        1..=self.settings.len() as u32
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    pub fn settings(&mut self, id: u32) -> &mut NodeSettings {
        &mut self.settings[id as usize - 1]
    }

    pub fn try_start(&mut self, id: u32, services: Vec<Box<Service>>) -> Result<(), StartError> {
        let at = id as usize - 1;
        let engine = Engine::start(self.settings[at].clone(), |_| KvMachine::new(), services)?;
        // From now on, the directory must exist. The listener stays open while the node is down, so that no
        // other test takes the port.
        self.settings[at].bootstrap = false;
        self.engines[at] = Some(engine);
        Ok(())
    }

    #[track_caller]
    pub fn start_node(&mut self, id: u32) {
        self.try_start(id, Vec::new()).unwrap();
    }

    #[track_caller]
    pub fn start_each(&mut self, ids: RangeInclusive<u32>) {
        for id in ids {
            self.start_node(id);
        }
    }

    #[track_caller]
    pub fn shutdown_each(&mut self, ids: RangeInclusive<u32>) {
        for id in ids {
            self.shutdown(id);
        }
    }

    /// Stops a node as a crash would.
    pub fn crash(&mut self, id: u32) {
        self.engines[id as usize - 1] = None;
    }

    #[track_caller]
    pub fn shutdown(&mut self, id: u32) {
        self.engines[id as usize - 1].take().unwrap().shutdown().unwrap();
    }

    #[track_caller]
    pub fn engine(&self, id: u32) -> &Engine {
        self.engines[id as usize - 1].as_ref().unwrap()
    }

    #[track_caller]
    pub fn group(&self, id: u32, group: u64) -> Group {
        self.engine(id).group(GroupId(group)).unwrap()
    }

    pub fn running(&self) -> impl Iterator<Item = (u32, &Engine)> {
        self.engines.iter().zip(1..).filter_map(|(engine, id)| engine.as_ref().map(|engine| (id, engine)))
    }

    /// The running node that leads a group, once there is one.
    #[track_caller]
    pub fn leader(&self, group: u64) -> u32 {
        eventually("a leader", || {
            let leads = |(id, engine): &(u32, &Engine)| engine.leader_of(GroupId(group)) == NodeId(*id);
            self.running().find(leads).map(|(id, _)| id)
        })
    }

    /// Waits until all nodes are connected. Before that, a node may not have seen a peer's current boot and
    /// would accept an earlier one.
    #[track_caller]
    pub fn await_links(&self) {
        eventually("all nodes are connected", || {
            let connected = |engine: &Engine| engine.peers().iter().all(|peer| peer.links > 0);
            self.running().all(|(_, engine)| connected(engine)).then_some(())
        });
    }

    /// Waits until every group has a leader.
    #[track_caller]
    pub fn await_leaders(&self) {
        for group in 1..=self.settings[0].groups {
            self.leader(group);
        }
    }

    /// Waits until all running nodes agree on a running leader for each group.
    #[track_caller]
    pub fn await_known_leaders(&self) {
        for group in (1..=self.settings[0].groups).map(GroupId) {
            eventually("every node knows the group's leader", || {
                let seen: Vec<NodeId> = self.running().map(|(_, engine)| engine.leader_of(group)).collect();
                let leader = *seen.first()?;
                let runs = self.running().any(|(id, _)| NodeId(id) == leader);
                (runs && seen.iter().all(|seen| *seen == leader)).then_some(())
            });
        }
    }

    /// Sends a request to the current leader until its outcome is known, so it may execute twice.
    #[track_caller]
    pub fn retry_at_leader<T>(
        &self,
        group: u64,
        mut request: impl FnMut(Group) -> Result<T, Error>,
    ) -> Result<T, Error> {
        eventually("the leader answers", || match request(self.group(self.leader(group), group)) {
            Err(Error::Indeterminate) => None,
            Err(error) if matches!(error.retry(), Retry::At(_) | Retry::After(_)) => None,
            outcome => Some(outcome),
        })
    }

    /// Proposes at the leader, retrying refusals that appended nothing. An election in between fails the
    /// test, so use it with [`Cluster::steady`].
    #[track_caller]
    pub fn propose(&self, group: u64, payload: &[u8]) -> Vec<u8> {
        eventually("the proposal is taken", || {
            let leader = self.leader(group);
            match block_on(self.group(leader, group).propose(payload.to_vec())) {
                Ok(reply) => Some(reply),
                Err(error) => match error.retry() {
                    Retry::At(_) | Retry::After(_) => None,
                    _ => panic!("the proposal failed: {error}"),
                },
            }
        })
    }

    #[track_caller]
    pub fn set(&self, group: u64, key: &str, value: &str) {
        let reply = self.retry_at_leader(group, |group| block_on(group.propose(set(key, value)))).unwrap();
        assert_eq!(Reply::decode(&reply).unwrap(), Reply::Ok);
    }

    #[track_caller]
    pub fn set_in_each(&self, groups: RangeInclusive<u64>, key: &str, value: &str) {
        for group in groups {
            self.set(group, key, value);
        }
    }

    /// Reads at one node under a policy.
    pub fn read(&self, id: u32, group: u64, key: &str, policy: ReadPolicy) -> Result<Option<String>, Error> {
        let reply = block_on(self.group(id, group).read(policy, get(key)))?;
        Ok(match Reply::decode(&reply).unwrap() {
            Reply::Value(value) => Some(String::from_utf8(value.to_vec()).unwrap()),
            Reply::Nil => None,
            other => panic!("an unexpected reply: {other:?}"),
        })
    }

    /// Reads at the leader, linearizable.
    #[track_caller]
    pub fn get(&self, group: u64, key: &str) -> Option<String> {
        eventually("the read is answered", || {
            self.read(self.leader(group), group, key, ReadPolicy::Linearizable).ok()
        })
    }

    /// Waits until every running node has applied the same state of all groups.
    #[track_caller]
    pub fn await_equal(&self) {
        for group in 1..=self.settings[0].groups {
            eventually("all nodes applied the same", || {
                let state = |(id, _): (u32, &Engine)| block_on(self.group(id, group).digest()).unwrap();
                let states: Vec<_> = self.running().map(state).collect();
                states.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
            });
        }
    }
}

/// [`small`] settings for a cluster of one node. It keeps its files in `dir/node`, and bootstraps unless they exist.
pub fn single_node(dir: &Path, groups: u64) -> NodeSettings {
    let (dir, address) = (dir.join("node"), "127.0.0.1:0");
    let nodes = vec![PeerAddress { node: NodeId(1), peer: address.to_owned(), client: String::new() }];
    let mut settings = NodeSettings::new(CLUSTER, NodeId(1), &dir, address.parse().unwrap(), nodes, groups);
    small(&mut settings);
    settings.bootstrap = !dir.exists();
    settings
}

/// Small files and quick elections.
pub fn small(settings: &mut NodeSettings) {
    TimingPreset::Lan.apply_to(&mut settings.core.shard);
    // Other tests share the disk.
    settings.core.disk_stall = patience();
    settings.core.wal.segment_bytes = 2 << 20;
    settings.core.wal.budget_bytes = 64 << 20;
    settings.runtime.dial_backoff_max = Duration::from_millis(100);
}

pub fn set(key: &str, value: &str) -> Vec<u8> {
    let mut out = Vec::new();
    let (key, value) = (key.as_bytes(), value.as_bytes());
    Command::Set { key, value, condition: Condition::Always, get: false }.encode(&mut out);
    out
}

pub fn increment(key: &str) -> Vec<u8> {
    let mut out = Vec::new();
    Command::Increment { key: key.as_bytes(), by: 1 }.encode(&mut out);
    out
}

pub fn get(key: &str) -> Vec<u8> {
    let mut out = Vec::new();
    Query::Get { key: key.as_bytes() }.encode(&mut out);
    out
}

/// Logs to stderr, filtered by `RUST_LOG`, for use with `--nocapture`.
pub fn log_to_stderr() {
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    // Another test of this process may have done it.
    let _ = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).try_init();
}
