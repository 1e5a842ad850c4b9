//! Reads on real threads.

use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use logdrive_db::{Error, ErrorKind, Login, Machine, Rows, RowsMut, Server};
use logdrive_testkit_base::wait::{patience, until};

use crate::cluster::Cluster;

const READERS: usize = 8;
/// Makes the test of a deadly query the node of this file.
const CONFIG: &str = "LOGDRIVE_TEST_DEADLY_CONFIG";
const SIGABRT: i32 = 6;

/// Queries count themselves, and wait until the count exceeds [`READERS`].
#[derive(Default)]
struct Gate(Arc<AtomicUsize>);

impl Machine for Gate {
    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        rows.put(key, command).map(|()| Vec::new())
    }

    fn query(&self, key: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        nest(if query == b"deep" { u64::MAX } else { 0 });
        self.0.fetch_add(1, SeqCst);
        until("the gate to open", || self.0.load(SeqCst) > READERS);
        Ok(rows.get(key)?.unwrap_or_default())
    }
}

fn nest(depth: u64) -> u64 {
    if depth == 0 { 0 } else { std::hint::black_box([nest(depth - 1); 64])[0] }
}

fn created() -> Cluster {
    let cluster = Cluster::describe(1, "");
    Server::new(Gate::default()).init(cluster.config(0)).unwrap();
    cluster
}

#[tokio::test]
async fn queries_of_a_range_run_beside_each_other_and_its_writes_and_gets() {
    let (mut cluster, count) = (created(), Arc::<AtomicUsize>::default());
    cluster.nodes[0] = Some(Server::new(Gate(count.clone())).start(cluster.config(0)).unwrap());
    let client = cluster.client(Login::default()).await;
    client.write("key", "old").await.unwrap();
    let reads =
        [&client; READERS].map(Clone::clone).map(|it| tokio::spawn(async move { it.read("key", "").await }));
    let begun = count.clone();
    tokio::task::spawn_blocking(move || until("all queries", || begun.load(SeqCst) == READERS))
        .await
        .unwrap();

    client.write("key", "new").await.unwrap();
    client.write("", "").await.unwrap();
    assert_eq!(client.get([0; 4_097]).await.unwrap_err().kind(), ErrorKind::Invalid);
    let values = tokio::spawn(async move { client.get_many(["key", "ke", "", "key"]).await });
    assert_eq!(
        values.await.unwrap().unwrap(),
        [Some("new"), None, Some(""), Some("new")].map(|it| it.map(Vec::from))
    );
    count.fetch_add(1, SeqCst);
    for read in reads {
        assert_eq!(read.await.unwrap().unwrap(), b"old");
    }
}

#[tokio::test]
async fn cached_rows_go_with_their_span() {
    let cluster = Cluster::describe(1, "").found();
    let client = cluster.client(Login::default()).await;
    client.load((1_000..3_000).map(|n| (n.to_string(), "loaded"))).await.unwrap();
    // A few rows get tombstones, and many are dropped at once.
    for (key, end) in [("1000", b"1005"), ("2000", b"3000")] {
        assert!(client.get(key).await.unwrap().is_some());
        client.delete_span("1000", Some(end)).finish().await.unwrap();
        assert_eq!(client.get(key).await.unwrap(), None);
    }
}

#[tokio::test]
async fn deadly_query_fails_before_its_node_ends() {
    if let Some(config) = std::env::var_os(CONFIG) {
        let _node = Server::new(Gate::default()).start(config).unwrap();
        return std::thread::sleep(patience());
    }
    let cluster = created();
    let mut node = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "reads::deadly_query_fails_before_its_node_ends"])
        .env(CONFIG, cluster.config(0))
        .current_dir(cluster.dir.path())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    until("the node to listen", || TcpStream::connect(&cluster.addresses[0]).is_ok());
    let answer = cluster.client(Login::default()).await.read("key", "deep").await;
    assert_eq!(node.wait().unwrap().signal(), Some(SIGABRT));
    assert_eq!(answer.unwrap_err().kind(), ErrorKind::Failed);
}
