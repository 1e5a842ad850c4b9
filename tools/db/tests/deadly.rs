//! Queries that end the process of their node.

use std::fs::File;
use std::hint::black_box;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::thread::sleep;
use std::time::Duration;

use logdrive::api::{ApplyEntry, BadSnapshot, Caller, GroupState, PerGroup, ReadPolicy, Request};
use logdrive_db::{Client, Error, ErrorKind, Login, Machine, Rows, RowsMut, Server};
use logdrive_testkit_base::child::{Running, test_command};
use logdrive_testkit_base::wait::{eventually, patience, until};
use rustix::process::{DumpableBehavior, Signal, getpid, kill_process, set_dumpable_behavior};

use crate::cluster::Cluster;

/// Makes a test the node of this file.
const CONFIG: &str = "LOGDRIVE_TEST_DEADLY_CONFIG";
/// This file gets a byte for each run of the query `counted`.
const RUNS: &str = "runs";
/// Each query, with the signal that ends its node.
const ENDS: [(&str, Option<Signal>); 5] = [
    ("fault", Some(Signal::SEGV)),
    ("exit", None),
    ("overflow", Some(Signal::ABORT)),
    ("late", Some(Signal::ABORT)),
    ("memory", Some(Signal::KILL)),
];

#[derive(Default)]
struct Deadly;

fn run(query: &[u8]) {
    match query {
        // SAFETY: the address is in no allocation, and the write faults.
        b"fault" => unsafe { std::ptr::dangling_mut::<u64>().write_volatile(0) },
        b"exit" => std::process::exit(3),
        b"overflow" => _ = nest(u64::MAX),
        b"counted" => {
            File::options().create(true).append(true).open(RUNS).unwrap().write_all(b".").unwrap();
            std::process::abort();
        }
        b"late" => {
            sleep(Duration::from_secs(3));
            std::process::abort();
        }
        b"memory" => {
            for _ in 0..40 {
                black_box(vec![1_u8; 4 << 20]).leak();
                sleep(Duration::from_millis(15));
            }
            kill_process(getpid(), Signal::KILL).unwrap();
        }
        // To the client, this is a kill from outside while its read is in flight.
        b"ordinary" if std::fs::create_dir("killed").is_ok() => kill_process(getpid(), Signal::KILL).unwrap(),
        _ => {}
    }
}

fn nest(depth: u64) -> u64 {
    if depth == 0 { 0 } else { black_box([nest(depth - 1); 64])[0] }
}

impl Machine for Deadly {
    fn apply(&self, _: &[u8], _: &[u8], _: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        Ok(Vec::new())
    }

    fn query(&self, _: &[u8], query: &[u8], _: &Rows<'_>) -> Result<Vec<u8>, Error> {
        run(query);
        Ok(Vec::new())
    }

    fn query_span(&self, query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        Machine::query(self, b"", query, rows)
    }
}

impl GroupState for Deadly {
    fn apply(&mut self, _: &ApplyEntry<'_>, _: &mut Vec<u8>) {}

    fn query(&self, query: &[u8], _: &mut Vec<u8>) {
        run(query);
    }

    fn save(&self, _: &mut Vec<u8>) {}

    fn load(_: &[u8]) -> Result<Deadly, BadSnapshot> {
        Ok(Deadly)
    }
}

struct Processes {
    nodes: Vec<Running>,
    cluster: Cluster,
    test: &'static str,
}

impl Processes {
    /// In a node's own process, this does not return.
    fn start(test: &'static str, count: usize, server: logdrive_server::Server) -> Processes {
        if let Some(config) = std::env::var_os(CONFIG) {
            set_dumpable_behavior(DumpableBehavior::NotDumpable).unwrap();
            let _node = server.start(config).unwrap();
            sleep(10 * patience());
            std::process::exit(0);
        }
        let mut all = Processes { nodes: Vec::new(), cluster: Cluster::describe(count, ""), test };
        for at in 0..count {
            server.init(all.cluster.config(at)).unwrap();
            all.nodes.push(all.spawn(at));
        }
        all
    }

    fn spawn(&self, at: usize) -> Running {
        let mut command = test_command(self.test);
        command.env(CONFIG, self.cluster.config(at)).current_dir(self.cluster.dir.path());
        let node = Running(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        until("the node to listen", || TcpStream::connect(&self.cluster.addresses[at]).is_ok());
        node
    }

    fn await_end(&mut self) -> (usize, ExitStatus) {
        eventually("a node to end", || {
            self.nodes.iter_mut().enumerate().find_map(|(at, node)| Some((at, node.0.try_wait().unwrap()?)))
        })
    }

    /// Also waits until the other nodes answer for these keys.
    async fn assert_one_end(&mut self, client: &Client, keys: &[&str]) {
        self.await_end();
        for key in keys {
            client.read(key, "").await.unwrap();
        }
        assert_eq!(std::fs::read(self.cluster.dir.path().join(RUNS)).unwrap().len(), 1, "runs of the query");
    }

    async fn survive_all_ends(mut self, encode: fn(&[u8]) -> Vec<u8>) {
        let client = self.cluster.client(Login::default()).await;
        let read = |query: &str| {
            client
                .group(1)
                .call(Request::read(ReadPolicy::Linearizable, encode(query.as_bytes())), patience())
        };
        for (query, signal) in ENDS {
            read("").await.unwrap();
            read(query).await.unwrap_err();
            let (at, status) = self.await_end();
            assert_eq!(status.signal(), signal.map(Signal::as_raw), "{query}");
            // Its program tries again.
            assert_eq!(read(query).await.unwrap_err().error, logdrive::api::Error::QueryFailed, "{query}");
            read("").await.expect(query);
            self.nodes[at] = self.spawn(at);
        }
        read("ordinary").await.unwrap();
        assert_eq!(self.await_end().1.signal(), Some(Signal::KILL.as_raw()));
    }
}

#[tokio::test]
async fn query_fails_before_its_node_ends() {
    let mut all =
        Processes::start("deadly::query_fails_before_its_node_ends", 1, Server::new(Deadly).into_lower());
    let answer = all.cluster.client(Login::default()).await.read("key", "overflow").await;
    assert_eq!(all.await_end().1.signal(), Some(Signal::ABORT.as_raw()));
    let error = answer.unwrap_err();
    assert!(error.kind() == ErrorKind::Failed && error.to_string().contains("ended a node"), "{error}");
}

#[tokio::test]
#[ignore = "long"]
async fn query_over_rows_ends_one_node() {
    let all = Processes::start("deadly::query_over_rows_ends_one_node", 3, Server::new(Deadly).into_lower());
    all.survive_all_ends(|query| logdrive_rows::wire::encode_query(b"key", 0, query)).await;
}

#[tokio::test]
#[ignore = "long"]
async fn query_on_the_only_core_ends_one_node() {
    let server = logdrive_server::Server::with_machine(|_| PerGroup::<Deadly>::default()).plain_groups(1);
    let all = Processes::start("deadly::query_on_the_only_core_ends_one_node", 3, server);
    all.survive_all_ends(<[u8]>::to_vec).await;
}

#[tokio::test]
#[ignore = "long"]
async fn query_over_a_span_ends_one_node() {
    let server = Server::new(Deadly).into_lower();
    let mut all = Processes::start("deadly::query_over_a_span_ends_one_node", 3, server);
    let (client, keys) = (all.cluster.client(Login::default()).await, ["a", "b", "c", "d"]);
    client.split_at(["b", "c", "d"]).await.unwrap();
    client.load(keys.map(|key| (key, "row"))).await.unwrap();
    let mut parts = client.read_span("", None, "counted");
    for _ in 0..2 {
        parts.finish().await.unwrap_err();
        all.assert_one_end(&client, &keys).await;
    }
}

#[tokio::test]
#[ignore = "long"]
async fn query_stays_refused_after_a_split() {
    let server = Server::new(Deadly).into_lower();
    let mut all = Processes::start("deadly::query_stays_refused_after_a_split", 3, server);
    let client = all.cluster.client(Login::default()).await;
    client.split_at(["z"]).await.unwrap();
    client.read("key", "counted").await.unwrap_err();
    all.assert_one_end(&client, &["key"]).await;
    client.split_at(["k"]).await.unwrap();
    client.read("key", "").await.unwrap();
    assert_eq!(client.read("key", "counted").await.unwrap_err().kind(), ErrorKind::Failed);
    all.assert_one_end(&client, &[]).await;
}
