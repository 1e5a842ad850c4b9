//! Nodes of the tutorial's database, and their client. The sweep runs itself again as such a node.

#[path = "../../../db/examples/shelf.rs"]
#[allow(dead_code, reason = "the sweep calls the builder instead of `main`")]
mod shelf;

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use futures_lite::future::block_on;
use logdrive_db::{Error, ErrorKind, ReadPolicy, Server};
use logdrive_rows::wire;
use logdrive_shard::{LogIndex, NodeId};
use logdrive_testkit_base::child::test_command;
use logdrive_testkit_base::wait::{now, patience, retry};
use logdrive_testkit_processes::Node;

use crate::process::library::COMMAND_LINE;

const TEST: &str = "process::damage_sweep::damaged_node_serves_right_data_or_refuses_to_start";
/// The value of each loaded row begins with this.
pub(super) const LOADED: &[u8] = b"a loaded row";

type Row = (Vec<u8>, Vec<u8>);

pub(crate) fn server() -> logdrive_server::Server {
    Server::new(shelf::Shelf).into_lower()
}

pub(super) fn spawn(node: &mut Node, bootstrap: bool) {
    let flag = if bootstrap { " --bootstrap" } else { "" };
    let line = format!("shelf serve --config node-{}.toml{flag}", node.id);
    let bench = std::env::var_os("LOGDRIVE_DAMAGE_BENCH");
    let mut command = bench.as_ref().map_or_else(|| test_command(TEST), Command::new);
    if bench.is_some() {
        command.args(line.split(' '));
    } else {
        command.arg("--quiet").env(COMMAND_LINE, line);
    }
    command.current_dir(node.config.parent().unwrap());
    node.spawn_command(command);
}

/// The keys of a range begin with this.
pub(super) fn prefix(group: u64) -> String {
    format!("{group}/")
}

pub(super) struct Client {
    db: logdrive_db::Client,
    /// The node whose own replicas it reads.
    replica: Option<NodeId>,
}

impl Client {
    pub(super) fn of_leaders(nodes: &[Node]) -> Client {
        let seeds = Vec::from_iter(nodes.iter().filter(|it| it.is_started()).map(|it| it.clients.clone()));
        let db = retry("a connection", || block_on(logdrive_db::Client::connect(seeds.clone())));
        Client { db: db.with_timeout(patience()), replica: None }
    }

    pub(super) fn of_replicas(node: &Node) -> Client {
        Client { replica: Some(NodeId(node.id)), ..Client::of_leaders(std::slice::from_ref(node)) }
    }

    pub(super) fn impatient(&self) -> Client {
        Client { db: self.db.with_timeout(patience() / 30), replica: self.replica }
    }

    /// One split at a time, so that the groups are numbered in the order of their keys.
    pub(super) fn split_into(&self, ranges: u64) {
        for group in 2..=ranges {
            retry("a split", || block_on(self.db.split_at([prefix(group)])));
        }
    }

    pub(super) fn load(&self, rows: &[(String, Vec<u8>)]) {
        retry("a load", || block_on(self.db.load(rows.iter().cloned())));
    }

    pub(super) fn write(&self, key: &str, command: &[u8]) -> Result<Vec<u8>, String> {
        block_on(self.db.write(key, command)).map_err(|error| error.to_string())
    }

    /// All rows of a range.
    pub(super) fn read(&self, group: u64) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, String> {
        // The next range may have no quorum, so the scan ends before it.
        let (from, end) = (prefix(group), prefix(group) + "~");
        let rows = match self.replica {
            None => block_on(self.scan(from.as_bytes(), end.as_bytes())),
            Some(node) => self.scan_replica(node, group, from.as_bytes(), end.as_bytes()),
        };
        let rows = rows.map_err(|error| error.to_string())?;
        assert!(rows.is_sorted_by(|one, next| one.0 < next.0), "WRONG ANSWER: a scan is out of order");
        Ok(BTreeMap::from_iter(rows))
    }

    /// A scan uses no filters, so some rows are also read by their keys.
    async fn scan(&self, from: &[u8], end: &[u8]) -> Result<Vec<Row>, Error> {
        let (mut scan, mut rows) = (self.db.scan(from, Some(end)), Vec::<Row>::new());
        while let Some(row) = scan.next().await? {
            rows.push(row);
        }
        for (key, value) in rows.iter().step_by(16) {
            let is_same = match self.db.read(key, "").await {
                Err(error) if error.kind() == ErrorKind::Rejected => false,
                found => found? == *value,
            };
            assert!(is_same, "WRONG ANSWER: a scan and a read differ on {}", key.escape_ascii());
        }
        Ok(rows)
    }

    /// Only the client's lower level can choose the node.
    fn scan_replica(&self, node: NodeId, group: u64, from: &[u8], end: &[u8]) -> Result<Vec<Row>, Error> {
        let local = ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO };
        let replica = self.db.group(group).only_via(&[node]);
        let (mut rows, mut next) = (Vec::new(), Some(from.to_vec()));
        while let Some(from) = next {
            let query = wire::encode_scan(&from, Some(end), 1024, 1 << 20);
            let answer = block_on(replica.read_by(local, query, now() + patience() / 6))
                .map_err(|error| Error::new(ErrorKind::Unavailable, error))?;
            if answer.node != node {
                return Err(Error::new(ErrorKind::Unavailable, "another node has answered"));
            }
            let page = wire::decode_page(&answer.reply)?;
            rows.extend(page.rows);
            next = page.next;
        }
        Ok(rows)
    }
}
