//! The node processes, and a client for them.

use std::io;
use std::time::{Duration, Instant};

use logdrive_testkit::launcher::{self, Cluster};

use crate::node::{FOUNDERS, Request, Response};

/// How long anything may take before the run fails.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A failover should take less than this.
const SLOW: Duration = Duration::from_secs(3);

/// Starts the first `running` of `nodes` nodes.
pub(crate) fn start(nodes: u32, running: u32) -> Cluster {
    let mut cluster = Cluster::new(&std::env::temp_dir(), nodes).expect("ports and a temporary directory");
    (1..=running).for_each(|id| add(&mut cluster, id));
    cluster
}

pub(crate) fn add(cluster: &mut Cluster, id: u32) {
    if id > FOUNDERS {
        Client::new(cluster).call(&[1], &Request::AddNode(id));
    }
    cluster.spawn(id, &());
}

pub(crate) struct Client(launcher::Client);

impl Client {
    pub(crate) fn new(cluster: &Cluster) -> Client {
        Client(cluster.client(Some(TIMEOUT)))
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
        self.0.send(node, request).and_then(|()| self.0.receive(node))
    }
}
