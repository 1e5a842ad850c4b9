//! Redis frontends for the test kit's cluster of threads, and a client that returns raw replies.
#![allow(unreachable_pub)]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use logdrive::node::LEVEL_MAX;
use logdrive::runtime::Engine;
use logdrive_testkit::threads::{self, CLUSTER, STEADY_ELECTION, small};
use logdrive_testkit_base::ports::free_listener;
use logdrive_testkit_base::wait::{eventually, patience, retry};
use logdrive_testkit_processes::is_transient;
use logdrive_tools::redis::{
    FrontDoorConfig, Limits, Machine, ResourceLimits, ServiceOptions, service, service_on,
    service_with_options,
};

/// Whether `found` can be the reply to TTL at most `elapsed` after a key was given `set` seconds to live.
pub fn is_aged_ttl(found: &str, set: &str, elapsed: Duration) -> bool {
    let (Ok(found), Ok(set)) = (found.parse::<u64>(), set.parse::<u64>()) else { return false };
    // TTL rounds to the nearest second.
    let lost_max = (elapsed + Duration::from_millis(510)).as_secs();
    (set.saturating_sub(lost_max)..=set).contains(&found)
}

struct Frontend {
    config: FrontDoorConfig,
    /// For the first start.
    listener: Option<TcpListener>,
}

pub struct Cluster {
    nodes: threads::Cluster,
    frontends: Vec<Frontend>,
    resources: Option<ResourceLimits>,
}

impl Deref for Cluster {
    type Target = threads::Cluster;

    fn deref(&self) -> &threads::Cluster {
        &self.nodes
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut threads::Cluster {
        &mut self.nodes
    }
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
        Cluster { resources: Some(resources), ..Cluster::prepare(nodes, cores, groups, Limits::default()) }
            .run()
    }

    /// A running cluster whose leaders stay in place even if a node stalls for seconds. For tests that need no failover.
    pub fn start_steady(nodes: u32, cores: u16, groups: u64) -> Cluster {
        let mut cluster = Cluster::prepare(nodes, cores, groups, patient_limits());
        for settings in &mut cluster.settings {
            let shard = &mut settings.core.shard;
            (shard.election_base, shard.election_spread) = (STEADY_ELECTION, STEADY_ELECTION);
        }
        let cluster = cluster.run();
        // Balancing moves any other leader.
        cluster.await_preferred_leaders();
        cluster
    }

    fn prepare(nodes: u32, cores: u16, groups: u64, limits: Limits) -> Cluster {
        let listeners = || (0..nodes).map(|_| free_listener()).collect::<Vec<_>>();
        let (mut nodes, clients) = (threads::Cluster::on(listeners(), cores, groups), listeners());
        for settings in &mut nodes.settings {
            small(settings);
            (settings.core.wal.segment_bytes, settings.core.wal.budget_bytes) = (4 << 20, 256 << 20);
            for (node, listener) in settings.nodes.iter_mut().zip(&clients) {
                node.client = listener.local_addr().unwrap().to_string();
            }
        }
        let payload_bytes_max = nodes.settings[0].core.payload_bytes_max;
        let frontends = clients.into_iter().map(|listener| {
            let (listen, limits) = (listener.local_addr().unwrap(), limits.clone());
            let config =
                FrontDoorConfig { cluster: CLUSTER, listen, cores, groups, payload_bytes_max, limits };
            Frontend { config, listener: Some(listener) }
        });
        Cluster { nodes, frontends: frontends.collect(), resources: None }
    }

    fn run(mut self) -> Cluster {
        self.ids().for_each(|id| self.start_node(id));
        for (_, engine) in self.running() {
            eventually("the node is fully connected and at the highest level", || {
                let connected = engine.peers().iter().filter(|peer| peer.links > 0).count();
                (connected == self.frontends.len() - 1 && engine.level() == LEVEL_MAX).then_some(())
            });
        }
        self.await_known_leaders();
        self
    }

    /// Starts a node with its frontend. Its ports are closed while it is down.
    #[track_caller]
    pub fn start_node(&mut self, id: u32) {
        let at = id as usize - 1;
        let (Frontend { config, listener }, settings) =
            (&mut self.frontends[at], &mut self.nodes.settings[at]);
        // A child that another test has just forked holds the old sockets and the directory lock until it calls exec.
        let engine = retry("the node to start", || {
            let frontend = match (listener.take(), self.resources) {
                (listener, Some(resources)) => {
                    let mut options = ServiceOptions::default();
                    (options.listener, options.resources) = (listener, resources);
                    service_with_options(config.clone(), options)
                }
                (Some(listener), None) => service_on(listener, config.clone()),
                (None, None) => service(config.clone()),
            };
            let services = vec![frontend.map_err(|error| error.to_string())?];
            Engine::start(settings.clone(), |_| Machine::new(), services).map_err(|error| error.to_string())
        });
        (settings.listener, settings.bootstrap) = (None, false);
        self.nodes.engines[at] = Some(engine);
    }

    /// Where a node's clients connect.
    pub fn address(&self, id: u32) -> SocketAddr {
        self.frontends[id as usize - 1].config.listen
    }

    /// URLs of all nodes.
    pub fn urls(&self) -> Vec<String> {
        self.ids().map(|id| format!("redis://{}", self.address(id))).collect()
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

    /// The node that leads a key's group.
    #[track_caller]
    pub fn leader_of(&self, key: &str) -> u32 {
        let (id, _) = self.running().next().unwrap();
        let slot = match Client::connect(self.address(id)).ask(&["CLUSTER", "KEYSLOT", key]) {
            Reply::Integer(slot) => slot as u64,
            other => panic!("{other:?}"),
        };
        let groups = self.settings[0].groups;
        self.leader((1..=groups).find(|group| slot < group * 16_384 / groups).unwrap())
    }

    /// A node that does not lead a key's group.
    pub fn follower_of(&self, key: &str) -> u32 {
        let leader = self.leader_of(key);
        self.running().map(|(id, _)| id).find(|id| *id != leader).unwrap()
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
    /// The first byte of each null that was received, since [`Reply::Nil`] does not tell them apart.
    pub nulls: String,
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
        Some(Client { reader: BufReader::new(writer.try_clone().unwrap()), writer, nulls: String::new() })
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
            "_" | "$" | "*" if kind == "_" || len() < 0 => {
                self.nulls.push_str(kind);
                Reply::Nil
            }
            "$" => Reply::Bulk(self.bytes(len() as usize)?),
            "=" => Reply::Verbatim(String::from_utf8(self.bytes(len() as usize)?.split_off(4)).unwrap()),
            "*" | ">" => Reply::Array((0..len()).map(|_| self.try_receive()).collect::<Option<_>>()?),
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
