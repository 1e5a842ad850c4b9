//! One fault is planted at a time, and the verdict must name it.

use std::sync::Arc;
use std::time::Duration;

use logdrive_db::lower::server::Node;
use logdrive_db::{Error, Machine, Rows, RowsMut, Server};
use logdrive_testkit_base::ports::free_port;
use logdrive_wal::ErasedDisk;

use crate::common::{Workspace, until};
use crate::slow_disk::SlowDisk;

/// Far above what a loaded machine adds.
const DELAY: Duration = Duration::from_millis(250);
const SETTINGS: &str =
    "stage_sampling = 1\ncores = 1\nlog = { segment_bytes = '4 MiB', budget_bytes = '128 MiB' }\n";
const READS_AND_WRITES: &str = "key = 'k{n:4}'\nload.row = 'x'\noperation = [
    { name = 'read', weight = 1, query = '' }, { name = 'write', weight = 1, command = 'put x' }]";
/// Each query reads all 8 MB.
const TOTALS: &str = "key = 'all/{n:4}'\nload.row = '{bytes:2000}'\noperation = [{ name = 'total', weight = 1, query = 'total' }]";
const ROWS: u32 = 4_000;

#[derive(Clone, Copy, Default)]
struct Planted {
    log_delay: Duration,
    query_delay: Duration,
}

impl Machine for Planted {
    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        rows.put(key, command).map(|()| Vec::new())
    }

    fn query(&self, _key: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        std::thread::sleep(self.query_delay);
        if query == b"total" {
            (0..ROWS).try_for_each(|n| rows.get(format!("all/{n:04}").as_bytes()).map(drop))?;
        }
        Ok(Vec::new())
    }

    fn partition<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        if key.starts_with(b"all/") { &key[..4] } else { key }
    }
}

/// Nodes in this process. Their threads are named after their ids, so each test has other ids.
struct Cluster {
    workspace: Workspace,
    /// Each with its ports for peers and clients.
    nodes: Vec<(u32, [u16; 2])>,
}

impl Cluster {
    fn new(ids: &[u32], workload: &str) -> Cluster {
        let workspace = Workspace::new();
        workspace.write("load.toml", workload);
        Cluster { workspace, nodes: ids.iter().map(|id| (*id, [free_port(), free_port()])).collect() }
    }

    fn start(&self, id: u32, planted: Planted, store_mib: u32) -> Node {
        let mut text = format!("cluster = 7\nnode = {id}\ndirectory = 'data-{id}'\n{SETTINGS}");
        text += &format!("store = {{ memory_bytes = '{store_mib} MiB', reserve_bytes = 0 }}\n");
        for (id, [peers, clients]) in &self.nodes {
            text += &format!(
                "[[nodes]]\nid = {id}\npeers = '127.0.0.1:{peers}'\nclients = '127.0.0.1:{clients}'\n"
            );
        }
        let server = Server::new(planted).into_lower().with_options(move |options| {
            options.wrap_log_disk =
                Some(Arc::new(move |ring| ErasedDisk::new(SlowDisk::new(ring, planted.log_delay))));
        });
        let config = self.workspace.0.path().join(format!("{id}.toml"));
        let is_new = !config.exists();
        std::fs::write(&config, text).unwrap();
        if is_new {
            server.init(&config).unwrap();
        }
        server.start(config).unwrap()
    }

    /// Starts the nodes, and returns the report of the last of these runs.
    fn report(&self, planted: Planted, store_mib: u32, runs: &[&str]) -> String {
        let nodes = Vec::from_iter(self.nodes.iter().map(|(id, _)| self.start(*id, planted, store_mib)));
        let line = format!("run --on 127.0.0.1:{} --workload load.toml", self.nodes[0].1[1]);
        let mut reports =
            Vec::from_iter(runs.iter().map(|options| self.workspace.run(&format!("{line} {options}"), 0)));
        nodes.into_iter().for_each(|node| node.shutdown().unwrap());
        reports.pop().unwrap()
    }
}

#[track_caller]
fn assert_names(report: &str, stage: &str, advice: &str) {
    println!("{report}");
    assert!(report.contains(&format!("Most time goes to {stage} (")) && report.contains(advice));
    assert!(report.contains("read: mean p99"));
}

#[test]
#[ignore = "long"]
fn report_names_a_slow_log() {
    let (planted, options) =
        (Planted { log_delay: DELAY, ..Planted::default() }, format!("--clients 8 {}", until(100)));
    let report = Cluster::new(&[11, 12, 13], READS_AND_WRITES).report(planted, 16, &[&options]);
    assert_names(&report, "the log", "faster disk");
}

#[test]
#[ignore = "long"]
fn report_names_a_slow_network() {
    let workspace = Workspace::new();
    workspace.write("node.toml", SETTINGS);
    workspace.write("load.toml", READS_AND_WRITES);
    let line = "run --config node.toml --workload load.toml --key-count 10 --clients 8 --no-probe";
    let report = workspace.run(&format!("{line} --rtt {}ms {}", DELAY.as_millis(), until(100)), 0);
    assert_names(&report, "the quorum", "network between the nodes");
}

#[test]
#[ignore = "long"]
fn report_names_a_slow_query_although_most_time_is_spent_behind_it() {
    let (planted, options) =
        (Planted { query_delay: DELAY, ..Planted::default() }, format!("--clients 4 {}", until(40)));
    let report = Cluster::new(&[21], READS_AND_WRITES).report(planted, 16, &[&options]);
    assert_names(&report, "your code", "speed up `query`");
}

#[test]
#[ignore = "long"]
fn report_names_a_small_cache_but_not_a_large_one() {
    let cluster = Cluster::new(&[31], TOTALS);
    let [once, options] =
        [1, 48].map(|requests| format!("--key-count {ROWS} --clients 1 {}", until(requests)));
    let small = cluster.report(Planted::default(), 4, &[&format!("{options} --preload")]);
    assert_names(&small, "the store", "its cache is too small");
    let large = cluster.report(Planted::default(), 128, &[&once, &options]);
    assert!(large.contains("Most time goes to") && !large.contains("cache is too small"), "{large}");
}
