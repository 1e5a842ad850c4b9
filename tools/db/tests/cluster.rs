//! Nodes of the tutorial's database, in this process.

use std::path::PathBuf;

use logdrive_db::{Client, Login, Node, Server};
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::temp_dir;
use logdrive_testkit_base::wait::patience;

use crate::shelf::Shelf;

pub(crate) const CLUSTER: u64 = 7;

pub(crate) struct Cluster {
    /// Dropped before the directory.
    pub(crate) nodes: Vec<Option<Node>>,
    pub(crate) addresses: Vec<String>,
    pub(crate) dir: tempfile::TempDir,
}

impl Cluster {
    /// Writes the nodes' files, which end with `tables`.
    pub(crate) fn describe(count: usize, tables: &str) -> Cluster {
        let address = |_| format!("127.0.0.1:{}", free_port());
        let [peers, clients] = [(); 2].map(|()| Vec::from_iter((0..count).map(address)));
        let cluster =
            Cluster { nodes: Vec::from_iter((0..count).map(|_| None)), addresses: clients, dir: temp_dir() };
        let listen =
            |at: usize| format!("peers = \"{}\"\nclients = \"{}\"\n", peers[at], cluster.addresses[at]);
        let nodes =
            String::from_iter((0..count).map(|at| format!("[[nodes]]\nid = {}\n{}", at + 1, listen(at))));
        for at in 0..count {
            let (node, listen) = (at + 1, listen(at));
            let text = format!(
                "cluster = {CLUSTER}\nnode = {node}\ndirectory = \"data-{node}\"\ncores = 1\n[listen]\n{listen}{nodes}\
                 [log]\nsegment_bytes = \"4 MiB\"\nbudget_bytes = \"128 MiB\"\n[store]\nmemory_bytes = \"16 MiB\"\nreserve_bytes = 0\n{tables}"
            );
            std::fs::write(cluster.config(at), text).unwrap();
        }
        cluster
    }

    pub(crate) fn found(mut self) -> Cluster {
        for at in 0..self.nodes.len() {
            Server::new(Shelf).init(self.config(at)).unwrap();
            self.start(at);
        }
        self
    }

    pub(crate) fn start(&mut self, at: usize) {
        self.nodes[at] = Some(Server::new(Shelf).start(self.config(at)).unwrap());
    }

    /// It knows only the first node at first.
    pub(crate) async fn client(&self, login: Login) -> Client {
        Client::connect_as(&self.addresses[..1], login).await.unwrap().with_timeout(patience())
    }

    pub(crate) fn config(&self, at: usize) -> PathBuf {
        self.dir.path().join(format!("node-{}.toml", at + 1))
    }
}
