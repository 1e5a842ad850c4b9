//! Clusters for the examples that measure. Each node is a copy of the program, with the argument `node`.
//!
//! A node reads its setup from its standard input, and ends with that input. Its standard output is the
//! socket that peers connect to. It takes requests as lines of JSON on a Unix socket.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use logdrive::runtime::{NodeSettings, PeerAddress};
use logdrive_shard::NodeId;
use logdrive_testkit_base::child::Running;
use logdrive_testkit_base::wait::eventually;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

pub const CLUSTER: u64 = 0x10_67;

pub struct Cluster {
    /// They stay open while a node is down, so that nobody else takes its port.
    listeners: Vec<TcpListener>,
    processes: BTreeMap<u32, Running>,
    data: TempDir,
    /// The path of the data may be too long for a socket.
    sockets: TempDir,
}

impl Cluster {
    /// The data goes to a temporary directory in `parent`. No node is started.
    pub fn new(parent: &Path, nodes: u32) -> io::Result<Cluster> {
        Ok(Cluster {
            listeners: (0..nodes).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?,
            processes: BTreeMap::new(),
            data: TempDir::with_prefix_in("nodes-", parent)?,
            sockets: TempDir::new()?,
        })
    }

    /// Starts a node, and waits until it takes requests.
    pub fn spawn(&mut self, id: u32, setup: &impl Serialize) {
        let listener = OwnedFd::from(self.listeners[id as usize - 1].try_clone().unwrap());
        let mut command = Command::new(std::env::current_exe().unwrap());
        let mut process =
            Running(command.arg("node").stdin(Stdio::piped()).stdout(listener).spawn().unwrap());
        let (peers, socket) = (addresses(&self.listeners), self.socket(id));
        write_line(process.0.stdin.as_mut().unwrap(), &(id, self.data.path(), peers, &socket, setup))
            .unwrap();
        eventually("the node takes requests", || {
            assert!(matches!(process.0.try_wait(), Ok(None)), "node {id} does not start");
            UnixStream::connect(&socket).ok()
        });
        self.processes.insert(id, process);
    }

    /// `kill -9`.
    pub fn kill(&mut self, id: u32) {
        assert!(
            matches!(self.processes.remove(&id).unwrap().0.try_wait(), Ok(None)),
            "node {id} ended by itself"
        );
        std::fs::remove_file(self.socket(id)).unwrap();
    }

    /// A node's resident bytes, and the CPU time of its threads.
    pub fn usage(&self, id: u32) -> (u64, Duration) {
        let dir = PathBuf::from(format!("/proc/{}", self.processes[&id].0.id()));
        let number = |path: PathBuf, after: &str| -> Option<u64> {
            std::fs::read_to_string(path).ok()?.split_once(after)?.1.split_whitespace().next()?.parse().ok()
        };
        let threads = std::fs::read_dir(dir.join("task")).expect("it runs").flatten();
        let nanos = threads.filter_map(|thread| number(thread.path().join("schedstat"), "")).sum();
        (number(dir.join("status"), "VmRSS:").expect("it runs") << 10, Duration::from_nanos(nanos))
    }

    /// A client that waits this long for each answer.
    pub fn client(&self, timeout: Option<Duration>) -> Client {
        Client { sockets: self.sockets.path().to_owned(), timeout, connections: BTreeMap::new() }
    }

    fn socket(&self, id: u32) -> PathBuf {
        self.sockets.path().join(id.to_string())
    }
}

/// It has at most one request open for each node, and connects again after an error.
pub struct Client {
    sockets: PathBuf,
    timeout: Option<Duration>,
    connections: BTreeMap<u32, UnixStream>,
}

impl Client {
    pub fn send(&mut self, node: u32, request: &impl Serialize) -> io::Result<()> {
        let connect = || UnixStream::connect(self.sockets.join(node.to_string()));
        let stream = self.connections.remove(&node).map_or_else(connect, Ok)?;
        write_line(&stream, request)?;
        self.connections.insert(node, stream);
        Ok(())
    }

    pub fn receive<T: DeserializeOwned>(&mut self, node: u32) -> io::Result<T> {
        let stream = self.connections.remove(&node).ok_or(io::ErrorKind::NotConnected)?;
        stream.set_read_timeout(self.timeout)?;
        let answer = read_line(BufReader::new(&stream))?;
        self.connections.insert(node, stream);
        Ok(answer)
    }
}

/// A node's end of the clients' connections.
pub struct Requests(PathBuf);

impl Requests {
    /// Answers each client on a thread of its own, for as long as the process runs.
    pub fn serve<Q: DeserializeOwned, A: Serialize>(self, answer: impl Fn(Q) -> A + Sync) -> io::Result<()> {
        let listener = UnixListener::bind(self.0)?;
        let serve = |stream: UnixStream| -> io::Result<()> {
            loop {
                write_line(&stream, &answer(read_line(BufReader::new(&stream))?))?;
            }
        };
        std::thread::scope(|scope| {
            listener.incoming().flatten().for_each(|it| _ = scope.spawn(|| serve(it)))
        });
        Ok(())
    }
}

/// In a node's process: its settings, with one group, and the setup that [`Cluster::spawn`] was given.
pub fn this_node<S: DeserializeOwned>() -> io::Result<(NodeSettings, S, Requests)> {
    let (id, dir, peers, socket, setup): (_, PathBuf, Vec<_>, _, _) = read_line(io::stdin().lock())?;
    std::thread::spawn(|| std::process::exit(io::copy(&mut io::stdin(), &mut io::sink()).is_err().into()));
    let listener = io::stdout().as_fd().try_clone_to_owned()?.into();
    Ok((settings(&dir, id, listener, &peers, 1), setup, Requests(socket)))
}

/// Default settings for a cluster of one node, in this process.
pub fn lone_node(dir: &Path, groups: u64) -> io::Result<NodeSettings> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    Ok(settings(dir, 1, listener, &[address], groups))
}

/// Default settings for a founder, which keeps its files in `dir/node-ID`.
pub(crate) fn settings(
    dir: &Path,
    id: u32,
    listener: TcpListener,
    peers: &[SocketAddr],
    groups: u64,
) -> NodeSettings {
    let address = |(id, peer): (u32, &SocketAddr)| PeerAddress {
        node: NodeId(id),
        peer: peer.to_string(),
        client: String::new(),
    };
    let (dir, nodes) = (dir.join(format!("node-{id}")), (1..).zip(peers).map(address).collect());
    let mut settings = NodeSettings::new(CLUSTER, NodeId(id), dir, peers[id as usize - 1], nodes, groups);
    (settings.listener, settings.bootstrap) = (Some(listener.into()), true);
    settings
}

pub(crate) fn addresses(listeners: &[TcpListener]) -> Vec<SocketAddr> {
    listeners.iter().map(|listener| listener.local_addr().unwrap()).collect()
}

fn write_line(mut to: impl Write, value: &impl Serialize) -> io::Result<()> {
    to.write_all((serde_json::to_string(value)? + "\n").as_bytes())
}

fn read_line<T: DeserializeOwned>(from: impl BufRead) -> io::Result<T> {
    Ok(serde_json::from_str(&from.lines().next().ok_or(io::ErrorKind::UnexpectedEof)??)?)
}
