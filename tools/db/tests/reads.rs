//! Reads on real threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use logdrive_db::{Client, Error, ErrorKind, Login, Machine, Position, Rows, RowsMut, Server};
use logdrive_testkit_base::wait::until;

use crate::cluster::Cluster;

const READERS: usize = 8;
const QUERY_THREADS: usize = 24;

/// Queries count themselves, and wait until the count exceeds [`READERS`] or [`QUERY_THREADS`].
#[derive(Default)]
struct Gate(Arc<AtomicUsize>);

impl Machine for Gate {
    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        rows.put(key, command).map(|()| Vec::new())
    }

    fn query(&self, key: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        self.0.fetch_add(1, SeqCst);
        until("the gate to open", || {
            self.0.load(SeqCst) > if query == b"hang" { QUERY_THREADS } else { READERS }
        });
        Ok(rows.get(key)?.unwrap_or_default())
    }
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
    // A read with a position also asks for the bounds of its range.
    let nearest = || client.nearest(&Position::default(), None);
    let clients = [client.clone(), nearest()];
    let read = |client: Client| tokio::spawn(async move { client.read("key", "").await });
    let reads = Vec::from_iter(clients.iter().cycle().take(READERS).cloned().map(read));
    let begun = count.clone();
    tokio::task::spawn_blocking(move || until("all queries", || begun.load(SeqCst) == READERS))
        .await
        .unwrap();

    client.write("key", "new").await.unwrap();
    assert_eq!(nearest().get("key").await.unwrap().unwrap(), b"new");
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

/// A query reads its row this often, and holds the copies for a while. The counts are of those that do so now, and at most.
#[derive(Clone, Default)]
struct Copies(Arc<[AtomicUsize; 2]>);

impl Machine for Copies {
    fn apply(&self, key: &[u8], _: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        rows.put(key, &vec![1; 256 << 10]).map(|()| Vec::new())
    }

    fn query(&self, key: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        let copies = Vec::from_iter((0..query[0]).flat_map(|_| rows.get(key)));
        if copies.len() < query[0].into() {
            return Ok(Vec::new());
        }
        self.0[1].fetch_max(self.0[0].fetch_add(1, SeqCst) + 1, SeqCst);
        std::thread::sleep(Duration::from_millis(10) * query[1].into());
        self.0[0].fetch_sub(1, SeqCst);
        Ok(b"all".into())
    }
}

#[tokio::test]
async fn queries_that_turn_out_large_take_turns() {
    let (mut cluster, copies) = (Cluster::describe(1, ""), Copies::default());
    Server::new(copies.clone()).init(cluster.config(0)).unwrap();
    cluster.nodes[0] = Some(Server::new(copies.clone()).start(cluster.config(0)).unwrap());
    let client = cluster.client(Login::default()).await;
    client.write("key", "").await.unwrap();
    client.read("key", [0, 0]).await.unwrap();
    // The last ones are refused at first, which their machine ignores.
    let replies = futures_util::future::try_join_all((0..16).map(|_| client.read("key", [12, 35]))).await;
    assert_eq!(replies.unwrap(), [b"all"; 16]);
    // Two run at once, and two more after a stall.
    assert!(copies.0[1].load(SeqCst) <= 4, "{:?}", copies.0);
}

#[tokio::test]
#[ignore = "long"]
async fn queries_that_hang_on_all_threads_stop_no_other_range() {
    let (mut cluster, count) = (created(), Arc::<AtomicUsize>::default());
    cluster.nodes[0] = Some(Server::new(Gate(count.clone())).start(cluster.config(0)).unwrap());
    let (client, keys) = (cluster.client(Login::default()).await, ["a", "b", "c", "d"]);
    client.split_at(keys[1..].to_vec()).await.unwrap();
    let hang = |key| client.read(key, "hang");
    let hung = futures_util::future::try_join_all(keys[..3].repeat(8).into_iter().map(hang));
    let other = async {
        let begun = count.clone();
        tokio::task::spawn_blocking(move || until("all queries", || begun.load(SeqCst) == QUERY_THREADS))
            .await
            .unwrap();
        client.read("d", "").await.unwrap();
    };
    futures_util::future::join(hung, other).await.0.unwrap();
}
