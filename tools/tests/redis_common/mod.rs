//! In-process clusters with Redis frontends, and a client that returns raw replies.

// Each test module uses only some of these helpers.
#![allow(dead_code, unreachable_pub)]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use logdrive::api::TimingPreset;
use logdrive::node::LEVEL_MAX;
use logdrive::runtime::{Engine, NodeSettings, PeerAddress};
use logdrive_shard::{GroupId, NodeId};
use logdrive_tools::redis::{
    FrontDoorConfig, Limits, Machine, ResourceLimits, ServiceOptions, service, service_on,
    service_with_options,
};
use tempfile::TempDir;

use crate::process::cluster::{free_listener, patience};
use crate::process::retry::{is_transient, retry};

const CLUSTER: u64 = 0x10_67;
/// The election timeout of [`Cluster::start_steady`]. The first election takes up to an eighth of it.
const STEADY_ELECTION: Duration = Duration::from_secs(10);

/// Polls until `done` returns a value, for at most a minute.
#[track_caller]
#[allow(clippy::disallowed_methods, reason = "a test waits for the real world")]
pub fn eventually<T>(what: &str, mut done: impl FnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(value) = done() {
            return value;
        }
        assert!(begin.elapsed() < Duration::from_secs(60), "still not: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Whether `found` can be the reply to TTL at most `elapsed` after a key was given `set` seconds to live.
pub fn is_aged_ttl(found: &str, set: &str, elapsed: Duration) -> bool {
    let (Ok(found), Ok(set)) = (found.parse::<u64>(), set.parse::<u64>()) else { return false };
    // TTL rounds to the nearest second.
    let lost_max = (elapsed + Duration::from_millis(510)).as_secs();
    (set.saturating_sub(lost_max)..=set).contains(&found)
}

/// A node's engine and frontend settings, and its engine while it runs.
struct Node {
    settings: NodeSettings,
    front_door: FrontDoorConfig,
    resources: Option<ResourceLimits>,
    client_listener: Option<TcpListener>,
    engine: Option<Engine>,
}

pub struct Cluster {
    nodes: Vec<Node>,
    _dir: TempDir,
}

/// Limits under which a request outlasts a slow election or a busy engine.
fn patient_limits() -> Limits {
    Limits { park_ms: 30_000, busy_ms: 30_000, ..Limits::default() }
}

impl Cluster {
    /// A running cluster that fails over quickly. With several nodes, a leader can change at any moment.
    pub fn start(nodes: u32, cores: u16, groups: u64) -> Cluster {
        Cluster::start_with(nodes, cores, groups, patient_limits())
    }

    pub fn start_with(nodes: u32, cores: u16, groups: u64, limits: Limits) -> Cluster {
        Cluster::prepare(nodes, cores, groups, limits).run()
    }

    pub fn start_with_resources(nodes: u32, cores: u16, groups: u64, resources: ResourceLimits) -> Cluster {
        let mut cluster = Cluster::prepare(nodes, cores, groups, Limits::default());
        cluster.nodes.iter_mut().for_each(|node| node.resources = Some(resources));
        cluster.run()
    }

    /// A running cluster whose leaders stay in place even if a node stalls for seconds. For tests that need no failover.
    pub fn start_steady(nodes: u32, cores: u16, groups: u64) -> Cluster {
        let mut cluster = Cluster::prepare(nodes, cores, groups, patient_limits());
        for node in &mut cluster.nodes {
            let shard = &mut node.settings.core.shard;
            (shard.election_base, shard.election_spread) = (STEADY_ELECTION, STEADY_ELECTION);
        }
        let cluster = cluster.run();
        // Balancing moves any other leader.
        for (group, preferred) in (1..=groups).zip(cluster.ids().cycle()) {
            eventually("the preferred node leads", || {
                cluster
                    .engines()
                    .all(|engine| engine.leader_of(GroupId(group)) == NodeId(preferred))
                    .then_some(())
            });
        }
        cluster
    }

    fn prepare(nodes: u32, cores: u16, groups: u64, limits: Limits) -> Cluster {
        let dir = tempfile::Builder::new().prefix("redis-").tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let peers: Vec<TcpListener> = (0..nodes).map(|_| free_listener()).collect();
        let clients: Vec<TcpListener> = (0..nodes).map(|_| free_listener()).collect();
        let addresses: Vec<PeerAddress> = (1..=nodes)
            .zip(peers.iter().zip(&clients))
            .map(|(id, (peer, client))| PeerAddress {
                node: NodeId(id),
                peer: peer.local_addr().unwrap().to_string(),
                client: client.local_addr().unwrap().to_string(),
            })
            .collect();
        let nodes = (1..=nodes).zip(peers).zip(clients).map(|((id, peer), client)| {
            let path = dir.path().join(format!("node-{id}"));
            let listen = peer.local_addr().unwrap();
            let mut settings =
                NodeSettings::new(CLUSTER, NodeId(id), path, listen, addresses.clone(), groups);
            settings.listener = Some(Arc::new(peer));
            settings.cores = cores;
            settings.bootstrap = true;
            settings.runtime.dial_backoff_max = Duration::from_millis(100);
            settings.core.wal.segment_bytes = 4 << 20;
            settings.core.wal.budget_bytes = 256 << 20;
            // Other tests share the disk.
            settings.core.disk_stall = patience();
            TimingPreset::Lan.apply_to(&mut settings.core.shard);
            let front_door = FrontDoorConfig {
                cluster: CLUSTER,
                listen: client.local_addr().unwrap(),
                cores,
                groups,
                payload_bytes_max: settings.core.payload_bytes_max,
                limits: limits.clone(),
            };
            Node { settings, front_door, resources: None, client_listener: Some(client), engine: None }
        });
        Cluster { nodes: nodes.collect(), _dir: dir }
    }

    fn run(mut self) -> Cluster {
        self.ids().for_each(|id| self.start_node(id));
        for engine in self.engines() {
            eventually("the node is fully connected and at the highest level", || {
                let connected = engine.peers().iter().filter(|peer| peer.links > 0).count();
                (connected == self.nodes.len() - 1 && engine.level() == LEVEL_MAX).then_some(())
            });
        }
        self.await_leaders();
        self
    }

    #[track_caller]
    pub fn start_node(&mut self, id: u32) {
        let node = &mut self.nodes[id as usize - 1];
        // A child that another test has just forked holds the old sockets and the directory lock until it calls exec.
        let engine = retry("the node to start", || {
            let frontend = match (node.client_listener.take(), node.resources) {
                (listener, Some(resources)) => {
                    let mut options = ServiceOptions::default();
                    (options.listener, options.resources) = (listener, resources);
                    service_with_options(node.front_door.clone(), options)
                }
                (Some(listener), None) => service_on(listener, node.front_door.clone()),
                (None, None) => service(node.front_door.clone()),
            };
            let services = vec![frontend.map_err(|error| error.to_string())?];
            Engine::start(node.settings.clone(), |_| Machine::new(), services)
                .map_err(|error| error.to_string())
        });
        node.engine = Some(engine);
        node.settings.listener = None;
        node.settings.bootstrap = false;
    }

    /// Stops a node as a crash would.
    pub fn crash(&mut self, id: u32) {
        self.nodes[id as usize - 1].engine = None;
    }

    #[track_caller]
    pub fn shutdown(&mut self, id: u32) {
        self.nodes[id as usize - 1].engine.take().unwrap().shutdown().unwrap();
    }

    /// Where a node's clients connect.
    pub fn address(&self, id: u32) -> SocketAddr {
        self.nodes[id as usize - 1].front_door.listen
    }

    /// URLs of all nodes.
    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(|node| format!("redis://{}", node.front_door.listen)).collect()
    }

    pub fn ids(&self) -> std::ops::RangeInclusive<u32> {
        1..=self.nodes.len() as u32
    }

    fn groups(&self) -> u64 {
        self.nodes[0].settings.groups
    }

    fn engine(&self, id: u32) -> Option<&Engine> {
        self.nodes[id as usize - 1].engine.as_ref()
    }

    fn engines(&self) -> impl Iterator<Item = &Engine> {
        self.nodes.iter().filter_map(|node| node.engine.as_ref())
    }

    /// Sends a command to the leader of its first key and retries through elections, so it may execute twice.
    #[track_caller]
    pub fn ask_leader(&self, arguments: &[&str]) -> Reply {
        retry("a reply from the leader", || {
            match Client::connect(self.address(self.leader_of(arguments[1]))).ask(arguments) {
                Reply::Error(text) if is_transient(&text) => Err(text),
                reply => Ok(reply),
            }
        })
    }

    /// Waits until all running nodes agree on a running leader for each group.
    #[track_caller]
    pub fn await_leaders(&self) {
        for group in (1..=self.groups()).map(GroupId) {
            eventually("every node knows the group's leader", || {
                let seen: Vec<NodeId> = self
                    .ids()
                    .filter_map(|id| self.engine(id))
                    .map(|engine| engine.leader_of(group))
                    .collect();
                let leader = *seen.first()?;
                let runs = leader.is_some() && self.engine(leader.0).is_some();
                (runs && seen.iter().all(|seen| *seen == leader)).then_some(())
            });
        }
    }

    /// The group a key belongs to.
    pub fn group_of(&self, key: &str) -> GroupId {
        let slot = self.ids().find_map(|id| {
            self.engine(id)?;
            match Client::connect(self.address(id)).ask(&["CLUSTER", "KEYSLOT", key]) {
                Reply::Integer(slot) => Some(slot as u64),
                other => panic!("{other:?}"),
            }
        });
        let (slot, groups) = (slot.unwrap(), self.groups());
        GroupId(
            (1..=groups).find(|g| (g - 1) * 16_384 / groups <= slot && slot < g * 16_384 / groups).unwrap(),
        )
    }

    /// The node that leads a key's group.
    #[track_caller]
    pub fn leader_of(&self, key: &str) -> u32 {
        let group = self.group_of(key);
        eventually("a leader", || {
            self.ids()
                .find(|id| self.engine(*id).is_some_and(|engine| engine.leader_of(group) == NodeId(*id)))
        })
    }

    /// A node that does not lead a key's group.
    pub fn follower_of(&self, key: &str) -> u32 {
        let leader = self.leader_of(key);
        self.ids().find(|id| *id != leader && self.engine(*id).is_some()).unwrap()
    }

    /// Keys whose groups a node leads.
    pub fn keys_led_by(&self, id: u32, count: usize) -> Vec<String> {
        eventually("the node leads a group", || self.try_keys_led_by(id, count))
    }

    fn try_keys_led_by(&self, id: u32, count: usize) -> Option<Vec<String>> {
        let mut client = Client::connect(self.address(id));
        let mut led = [false; 16_384];
        let Reply::Array(runs) = client.ask(&["CLUSTER", "SLOTS"]) else { panic!("no slots") };
        for run in runs {
            let Reply::Array(run) = run else { panic!("no run") };
            let (Reply::Integer(start), Reply::Integer(end), Reply::Array(node)) =
                (&run[0], &run[1], &run[2])
            else {
                panic!("{run:?}")
            };
            if node[1] == Reply::Integer(i64::from(self.address(id).port())) {
                led[*start as usize..=*end as usize].fill(true);
            }
        }
        if !led.contains(&true) {
            return None;
        }
        let mut keys = Vec::new();
        for n in 0.. {
            let key = format!("key:{n}");
            client.send(&["CLUSTER", "KEYSLOT", &key]);
            let Reply::Integer(slot) = client.receive() else { panic!("no slot") };
            if led[slot as usize] {
                keys.push(key);
                if keys.len() == count {
                    break;
                }
            }
        }
        Some(keys)
    }
}

/// A reply of RESP2 or RESP3.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Simple(String),
    Error(String),
    Integer(i64),
    Double(String),
    Bulk(Vec<u8>),
    Verbatim(String),
    Nil,
    Array(Vec<Reply>),
    Map(Vec<(Reply, Reply)>),
    Set(Vec<Reply>),
}

impl Reply {
    pub fn bulk(text: &str) -> Reply {
        Reply::Bulk(text.as_bytes().to_vec())
    }

    pub fn ok() -> Reply {
        Reply::Simple("OK".to_owned())
    }

    #[track_caller]
    pub fn error(&self) -> &str {
        match self {
            Reply::Error(text) => text,
            other => panic!("no error: {other:?}"),
        }
    }

    #[track_caller]
    pub fn text(&self) -> &str {
        match self {
            Reply::Bulk(bytes) => std::str::from_utf8(bytes).unwrap(),
            Reply::Verbatim(text) | Reply::Simple(text) => text,
            other => panic!("no text: {other:?}"),
        }
    }
}

/// A client that follows no redirect and hides nothing.
pub struct Client {
    reader: BufReader<TcpStream>,
    writer: TcpStream,
}

impl Client {
    #[track_caller]
    pub fn connect(address: SocketAddr) -> Client {
        Client::try_connect(address).expect("a node that listens")
    }

    /// `None` if nobody listens there.
    pub fn try_connect(address: SocketAddr) -> Option<Client> {
        let writer = TcpStream::connect(address).ok()?;
        writer.set_nodelay(true).unwrap();
        writer.set_read_timeout(Some(patience())).unwrap();
        Some(Client { reader: BufReader::new(writer.try_clone().unwrap()), writer })
    }

    pub fn socket(&self) -> &TcpStream {
        &self.writer
    }

    pub fn encode(arguments: &[&str]) -> Vec<u8> {
        let mut out = format!("*{}\r\n", arguments.len()).into_bytes();
        for argument in arguments {
            out.extend(format!("${}\r\n{argument}\r\n", argument.len()).bytes());
        }
        out
    }

    #[track_caller]
    pub fn send_bytes(&mut self, bytes: &[u8]) {
        self.writer.write_all(bytes).unwrap();
    }

    /// `None` if the connection has ended.
    pub fn try_send(&mut self, arguments: &[&str]) -> Option<()> {
        self.writer.write_all(&Client::encode(arguments)).ok()
    }

    #[track_caller]
    pub fn send(&mut self, arguments: &[&str]) {
        self.send_bytes(&Client::encode(arguments));
    }

    #[track_caller]
    pub fn ask(&mut self, arguments: &[&str]) -> Reply {
        self.send(arguments);
        self.receive()
    }

    #[track_caller]
    pub fn receive(&mut self) -> Reply {
        self.try_receive().expect("a reply")
    }

    /// `None` when the connection ends.
    pub fn try_receive(&mut self) -> Option<Reply> {
        let mut line = String::new();
        if self.reader.read_line(&mut line).ok()? == 0 {
            return None;
        }
        let (kind, text) = line.trim_end().split_at(1);
        let len = || text.parse::<i64>().unwrap();
        Some(match kind {
            "+" => Reply::Simple(text.to_owned()),
            "-" => Reply::Error(text.to_owned()),
            ":" => Reply::Integer(len()),
            "," => Reply::Double(text.to_owned()),
            "_" => Reply::Nil,
            "$" | "*" if len() < 0 => Reply::Nil,
            "$" => Reply::Bulk(self.bytes(len() as usize)?),
            "=" => Reply::Verbatim(String::from_utf8(self.bytes(len() as usize)?.split_off(4)).unwrap()),
            "*" => Reply::Array((0..len()).map(|_| self.try_receive()).collect::<Option<_>>()?),
            "~" => Reply::Set((0..len()).map(|_| self.try_receive()).collect::<Option<_>>()?),
            "%" => Reply::Map(
                (0..len())
                    .map(|_| Some((self.try_receive()?, self.try_receive()?)))
                    .collect::<Option<_>>()?,
            ),
            other => panic!("not a reply: {other}{text}"),
        })
    }

    fn bytes(&mut self, len: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; len + 2];
        self.reader.read_exact(&mut bytes).ok()?;
        assert_eq!(bytes.split_off(len), b"\r\n");
        Some(bytes)
    }
}
