//! The node processes, and a client for them.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use crate::node::{FOUNDERS, Request, Response};

/// How long anything may take before the run fails.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A failover should take less than this.
const SLOW: Duration = Duration::from_secs(3);

pub(crate) struct Cluster {
    /// They stay open while a node is down, so that nobody else takes its port.
    listeners: Vec<TcpListener>,
    processes: BTreeMap<u32, Child>,
    dir: tempfile::TempDir,
}

impl Cluster {
    /// Starts the first `running` of `nodes` nodes.
    pub(crate) fn start(nodes: u32, running: u32) -> Cluster {
        let listeners = (0..nodes).map(|_| TcpListener::bind("127.0.0.1:0").expect("a free port")).collect();
        let mut cluster = Cluster {
            listeners,
            processes: BTreeMap::new(),
            dir: tempfile::tempdir().expect("a temporary directory"),
        };
        (1..=running).for_each(|id| cluster.add(id));
        cluster
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn add(&mut self, id: u32) {
        if id > FOUNDERS {
            Client::new(self.dir()).call(&[1], &Request::AddNode(id));
        }
        self.spawn(id);
    }

    pub(crate) fn spawn(&mut self, id: u32) {
        let process = Command::new(std::env::current_exe().expect("this program has a path"))
            .args(["node", &id.to_string()])
            .arg(self.dir())
            .args(
                self.listeners.iter().map(|listener| listener.local_addr().expect("it is bound").to_string()),
            )
            .stdin(OwnedFd::from(self.listeners[id as usize - 1].try_clone().expect("a free descriptor")))
            .spawn();
        self.processes.insert(id, process.expect("the process starts"));
        Client::new(self.dir()).call(&[id], &Request::List);
    }

    /// `kill -9`.
    pub(crate) fn kill(&mut self, id: u32) {
        let mut process = self.processes.remove(&id).expect("it was started");
        assert!(matches!(process.try_wait(), Ok(None)), "node {id} ended by itself");
        process.kill().and_then(|()| process.wait()).expect("it is our child");
        std::fs::remove_file(self.dir().join(format!("socket-{id}"))).expect("it had a socket");
    }

    /// A node's resident bytes, and the CPU time of its threads.
    pub(crate) fn usage(&self, id: u32) -> (u64, Duration) {
        let dir = PathBuf::from(format!("/proc/{}", self.processes[&id].id()));
        let number = |path: PathBuf, after: &str| -> Option<u64> {
            std::fs::read_to_string(path).ok()?.split_once(after)?.1.split_whitespace().next()?.parse().ok()
        };
        let threads = std::fs::read_dir(dir.join("task")).expect("it runs").flatten();
        let nanos = threads.filter_map(|thread| number(thread.path().join("schedstat"), "")).sum();
        (number(dir.join("status"), "VmRSS:").expect("it runs") << 10, Duration::from_nanos(nanos))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in self.processes.values_mut() {
            // It may have ended already.
            let _ = process.kill().and_then(|()| process.wait());
        }
    }
}

pub(crate) struct Client {
    dir: PathBuf,
    connections: BTreeMap<u32, UnixStream>,
}

impl Client {
    pub(crate) fn new(dir: &Path) -> Client {
        Client { dir: dir.to_owned(), connections: BTreeMap::new() }
    }

    /// Tries the nodes in turn until the request succeeds.
    pub(crate) fn call(&mut self, nodes: &[u32], request: &Request) -> Vec<u64> {
        let began = Instant::now();
        loop {
            let mut refusals = Vec::new();
            for &node in nodes {
                match self.send(node, request) {
                    Ok(Response::Done(reply)) => return reply,
                    Ok(Response::Failed(error)) => panic!("{request:?} on node {node}: {error}"),
                    other => refusals.push((node, other)),
                }
            }
            assert!(began.elapsed() < TIMEOUT, "{request:?} timed out: {refusals:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Like [`Client::call`], and also returns how long it took. If that is long, the nodes print the group's recent history.
    pub(crate) fn timed_call(
        &mut self,
        group: u64,
        nodes: &[u32],
        request: &Request,
    ) -> (Vec<u64>, Duration) {
        let began = Instant::now();
        let (reply, took) = (self.call(nodes, request), began.elapsed());
        if took > SLOW {
            for &node in nodes {
                eprintln!("{request:?} took {took:.2?}; node {node}:");
                // The node may be down.
                let _ = self.send(node, &Request::Explain(group));
            }
        }
        (reply, took)
    }

    fn send(&mut self, node: u32, request: &Request) -> io::Result<Response> {
        let connect = || UnixStream::connect(self.dir.join(format!("socket-{node}")));
        let mut stream = self.connections.remove(&node).map_or_else(connect, Ok)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all((serde_json::to_string(request)? + "\n").as_bytes())?;
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line)?;
        let response = serde_json::from_str(&line)?;
        self.connections.insert(node, stream);
        Ok(response)
    }
}
