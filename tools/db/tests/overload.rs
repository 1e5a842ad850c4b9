//! Calls that wait, are dropped or come too late, and clients that read slowly.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join_all, select};
use logdrive::api::{Action, Busy, Caller, Error as Reason, ReadPolicy, Request, Wait};
use logdrive::shard::Moment;
use logdrive::wire::handshake::HANDSHAKE_HEADER_LEN;
use logdrive::wire::requests::{ListedNode, Message, VERSION_WITH_CANCELS, VERSION_WITH_CLIENTS, Welcome};
use logdrive::{GroupId, NodeId};
use logdrive_db::{Client, Error, ErrorKind, Login, Machine, Rows, RowsMut, Server};
use logdrive_rows::wire;
use logdrive_testkit_base::wait::{now, patience, until};
use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::remote::{encoded, raw_client};
use crate::shelf::Shelf;

/// Nearly the largest reply.
const HUGE_BYTES: usize = 30_000_000;

/// Counts its calls. A request is a number of milliseconds to sleep, or asks for a large reply.
#[derive(Clone, Default)]
struct Counter(Arc<AtomicUsize>);

impl Counter {
    fn runs(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Machine for Counter {
    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        self.query(key, command, rows)
    }

    fn query(&self, _key: &[u8], query: &[u8], _rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        self.0.fetch_add(usize::from(query != b"0"), Ordering::Relaxed);
        if query == b"huge pair" {
            until("the other query", || self.0.load(Ordering::Relaxed) >= 2);
        }
        if query.starts_with(b"huge") {
            return Ok(vec![7; HUGE_BYTES]);
        }
        let Ok(millis) = String::from_utf8_lossy(query).parse() else { return Ok(vec![7; 1 << 20]) };
        std::thread::sleep(Duration::from_millis(millis));
        Ok(Vec::new())
    }
}

/// One node, with a remote client and an embedded one.
async fn start() -> (Cluster, Counter, [Client; 2]) {
    start_with("").await
}

async fn start_with(tables: &str) -> (Cluster, Counter, [Client; 2]) {
    let (mut cluster, counter) = (Cluster::describe(1, tables), Counter::default());
    Server::new(counter.clone()).init(cluster.config(0)).unwrap();
    let node = cluster.nodes[0]
        .insert(Server::new(counter.clone()).start(cluster.dir.path().join("node-1.toml")).unwrap());
    let embedded = node.client().with_timeout(patience());
    let clients = [cluster.client(Login::default()).await, embedded];
    for client in &clients {
        client.write("key", "0").await.unwrap();
    }
    (cluster, counter, clients)
}

fn burst(client: &Client, reads: usize, query: &'static str) -> JoinSet<Result<Vec<u8>, Error>> {
    std::iter::repeat_n(client.clone(), reads)
        .map(|client| async move { client.read("key", query).await })
        .collect()
}

#[tokio::test]
#[ignore = "long"]
async fn query_that_outlasts_the_search_for_a_leader_runs_once() {
    let (_cluster, counter, clients) = start().await;
    for mut read in clients.each_ref().map(|client| burst(client, 1, "5500")) {
        read.join_next().await.unwrap().unwrap().unwrap();
    }
    assert_eq!(counter.runs(), 2);
}

#[tokio::test]
async fn dropped_reads_do_not_run() {
    let (_cluster, counter, clients) = start().await;
    for client in clients {
        let (before, mut reads) = (counter.runs(), burst(&client, 1_000, "200"));
        reads.join_next().await.unwrap().unwrap().unwrap();
        reads.shutdown().await;
        // It queues behind them.
        client.read("key", "0").await.unwrap();
        assert!(counter.runs() - before < 700, "{}", counter.runs() - before);
    }
}

#[tokio::test]
async fn late_reads_do_not_run_and_name_their_wait() {
    let (_cluster, counter, clients) = start().await;
    for client in clients {
        let (before, brief) = (counter.runs(), client.with_timeout(Duration::from_secs(1)));
        let errors =
            Vec::from_iter(burst(&brief, 1_000, "200").join_all().await.into_iter().filter_map(Result::err));
        client.read("key", "0").await.unwrap();
        assert!(counter.runs() - before < 700, "{}", counter.runs() - before);
        assert!(errors.iter().all(|error| error.kind() == ErrorKind::Unavailable));
        assert!(errors.iter().any(|error| error.to_string().contains("node 1")), "{}", errors[0]);
    }
}

#[tokio::test]
async fn writes_that_would_be_applied_too_late_are_not_appended() {
    let (_cluster, counter, [client, _]) = start().await;
    for _ in 0..3 {
        client.write("key", "20").await.unwrap();
    }
    let results = client.with_timeout(Duration::from_secs(1)).write_each([("key", "20"); 200]).await;
    client.write("key", "0").await.unwrap();
    let refused =
        results.iter().filter(|it| matches!(it, Err(error) if error.kind() == ErrorKind::Unavailable));
    assert!(counter.runs() - 3 <= (200 - refused.count()).min(100), "{}", counter.runs());
}

#[tokio::test]
async fn many_writes_without_an_answer_share_one_deadline() {
    let (mut cluster, _, [client, _]) = start().await;
    cluster.nodes.clear();
    let results = client.with_timeout(Duration::from_millis(300)).write_each([("key", "0"); 1_000]).await;
    let texts = Vec::from_iter(results.into_iter().map(|it| it.unwrap_err().to_string()));
    assert!(texts[256..].iter().all(|text| text.contains("not sent")), "{}", texts[256]);
}

/// A shelf whose command `hold` sets the flag, and waits until it is cleared.
struct Holding(Arc<AtomicBool>);

impl Machine for Holding {
    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        if command != b"hold" {
            return Shelf.apply(key, command, rows);
        }
        self.0.store(true, Ordering::Relaxed);
        until("the release", || !self.0.load(Ordering::Relaxed));
        Ok(Vec::new())
    }

    fn query(&self, key: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        Shelf.query(key, query, rows)
    }
}

#[tokio::test]
async fn oversized_rejected_or_cancelled_write_fails_no_other() {
    let (mut cluster, is_held) = (Cluster::describe(1, ""), Arc::<AtomicBool>::default());
    let server = || Server::new(Holding(is_held.clone()));
    server().init(cluster.config(0)).unwrap();
    let node = server().start(cluster.config(0)).unwrap();
    let embedded = cluster.nodes[0].insert(node).client().with_timeout(patience());
    let large = "x".repeat(2 << 20);
    for (key, client) in [("remote", cluster.client(Login::default()).await), ("embedded", embedded)] {
        client.write(key, "put 0").await.unwrap();
        // The writes gather behind this one, which is cancelled while it runs.
        let held = Box::pin(async {
            while !is_held.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        let running = select(Box::pin(client.write(key, "hold")), held).await;
        assert!(is_held.load(Ordering::Relaxed));
        let commands = ["add 1", &large, "add 10", "add none", "add 100", "add 0", "add 1000"];
        let mut writes = Vec::from(commands.map(|command| client.write(key, command).shared()));
        writes.iter().for_each(|write| _ = write.clone().now_or_never());
        drop((running, writes.remove(5)));
        is_held.store(false, Ordering::Relaxed);

        let errors = Vec::from_iter(join_all(writes).await.into_iter().map(|it| Some(it.err()?.kind())));
        assert_eq!(errors, [None, Some(ErrorKind::Invalid), None, Some(ErrorKind::Rejected), None, None]);
        assert_eq!(client.read(key, "").await.unwrap(), b"1111");
    }
}

pub(crate) fn receive(stream: &mut TcpStream) -> Option<Message> {
    let mut bytes = vec![0; HANDSHAKE_HEADER_LEN];
    stream.read_exact(&mut bytes).ok()?;
    bytes.resize(Message::announced_len(&bytes).unwrap()?, 0);
    stream.read_exact(&mut bytes[HANDSHAKE_HEADER_LEN..]).ok()?;
    Some(Message::decode(&bytes).unwrap().0)
}

#[tokio::test]
async fn slow_client_of_the_last_release_holds_up_only_its_own_reads_and_loses_no_reply() {
    const READS: usize = 100;
    let (cluster, counter, [other, _]) = start().await;
    let mut stream = raw_client(&cluster.addresses[0], VERSION_WITH_CLIENTS);
    assert!(
        matches!(receive(&mut stream), Some(Message::Welcome { welcome }) if welcome.version == VERSION_WITH_CLIENTS)
    );
    let request = |id| {
        let action = Action::Read { policy: ReadPolicy::Linearizable };
        encoded(
            Message::Request { id, expires: Moment::NEVER, group: GroupId(1), action },
            &wire::encode_query(b"key", 0, b"large"),
        )
    };
    stream.write_all(&Vec::from_iter((0..READS as u64).flat_map(request))).unwrap();
    until("some have run", || counter.runs() >= 8);
    // Clients take turns, so without a budget all would have run after these.
    for _ in 0..READS {
        other.read("key", "0").await.unwrap();
    }
    assert!(counter.runs() < READS);
    let ends = std::iter::from_fn(|| receive(&mut stream))
        .filter(|it| matches!(it, Message::Answer { .. } | Message::Failure { .. }));
    assert_eq!(ends.take(READS).filter(|it| matches!(it, Message::Answer { .. })).count(), READS);
    assert_eq!(counter.runs(), READS);
}

#[tokio::test]
async fn burst_of_huge_replies_keeps_its_connection_and_runs_once() {
    const READS: usize = 8;
    let mut cluster = Cluster::describe(1, "[clients]\nmemory_bytes_max = \"320 MiB\"\n");
    let counter = Counter::default();
    Server::new(counter.clone()).init(cluster.config(0)).unwrap();
    cluster.nodes[0] = Some(Server::new(counter.clone()).start(cluster.config(0)).unwrap());
    let client = cluster.client(Login::default()).await.with_timeout(4 * patience());
    let mut reads = burst(&client, READS, "huge");
    while let Some(read) = reads.join_next().await {
        assert_eq!(read.unwrap().unwrap().len(), HUGE_BYTES);
    }
    assert_eq!(counter.runs(), READS);
}

#[tokio::test]
async fn slow_reader_keeps_replies_that_exceed_the_memory_for_clients() {
    // Clients get a tenth of it, which holds one reply.
    let (cluster, counter, _clients) = start_with("[clients]\nmemory_bytes_max = \"320 MiB\"\n").await;
    let mut stream = raw_client(&cluster.addresses[0], VERSION_WITH_CLIENTS);
    let request = |id| {
        let action = Action::Read { policy: ReadPolicy::Linearizable };
        let request = Message::Request { id, expires: Moment::NEVER, group: GroupId(1), action };
        encoded(request, &wire::encode_query(b"key", 0, b"huge pair"))
    };
    stream.write_all(&[request(1), request(2)].concat()).unwrap();
    let (mut chunk, mut unread, mut read_bytes, mut answers) = (vec![0; 64 << 10], Vec::new(), 0, 0);
    while answers < 2 {
        let count = stream.read(&mut chunk).unwrap();
        assert!(count > 0, "the node has closed the connection after {read_bytes} bytes");
        read_bytes += count;
        // Four seconds at 500 KB/s.
        if read_bytes < 2_000_000 {
            tokio::time::sleep(Duration::from_micros(2 * count as u64)).await;
        }
        unread.extend_from_slice(&chunk[..count]);
        while let Some(len) = Message::complete_len(&unread).unwrap() {
            let message = Message::decode(&unread[..len]).unwrap().0;
            assert!(!matches!(message, Message::Failure { .. }), "{message:?}");
            answers += usize::from(matches!(message, Message::Answer { .. }));
            unread.drain(..len);
        }
    }
    assert_eq!(counter.runs(), 2);
}

#[tokio::test]
async fn request_that_arrives_after_its_deadline_does_not_run() {
    let (cluster, counter, [other, _]) = start().await;
    let mut stream = raw_client(&cluster.addresses[0], VERSION_WITH_CLIENTS);
    let request = Message::Request { id: 1, expires: Moment(0), group: GroupId(1), action: Action::Propose };
    stream.write_all(&encoded(request, &wire::encode_command(b"key", 0, None, b"1"))).unwrap();
    let end = std::iter::from_fn(|| receive(&mut stream))
        .find(|it| matches!(it, Message::Answer { .. } | Message::Failure { .. }));
    assert_eq!(end, Some(Message::Failure { id: 1, error: Reason::Unavailable }));
    other.write("key", "0").await.unwrap();
    assert_eq!(counter.runs(), 0);
}

/// A mock's clock, which is centuries from the client's.
const DISTANT: Moment = Moment(1 << 63);

/// Plays a node of this frame version. Returns a client, its first read, and the connection, id and deadline that this has arrived with.
async fn read_at_mock(version: u16) -> (Client, logdrive::runtime::GroupCall, TcpStream, (u64, Moment)) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, node) = (listener.local_addr().unwrap().to_string(), NodeId(1));
    let nodes = vec![ListedNode { node, address: address.clone().into() }];
    let welcome = Welcome { version, node, nodes, election_timeout: patience(), ..Welcome::default() };
    let greeting = [Message::Welcome { welcome: welcome.into() }, Message::Pulse { now: DISTANT }]
        .map(|it| encoded(it, &[]))
        .concat();
    let mock = std::thread::spawn(move || {
        loop {
            let mut stream = listener.accept().unwrap().0;
            stream.set_read_timeout(Some(patience())).unwrap();
            assert!(matches!(receive(&mut stream), Some(Message::Login { .. })));
            stream.write_all(&greeting).unwrap();
            if let Some(Message::Request { id, expires, .. }) = receive(&mut stream) {
                return (stream, (id, expires));
            }
        }
    });
    let client = Client::connect([address]).await.unwrap();
    let call = client.group(1).call(Request::read(ReadPolicy::Linearizable, Vec::new()), patience());
    let (stream, request) = mock.join().unwrap();
    (client, call, stream, request)
}

#[tokio::test]
async fn deadline_travels_on_the_clock_of_the_node() {
    let (_client, _call, _stream, (_, expires)) = read_at_mock(VERSION_WITH_CANCELS).await;
    assert!(DISTANT < expires && expires <= DISTANT.after(patience()), "{expires:?}");
}

#[tokio::test]
async fn retries_at_a_node_that_only_refuses_stay_within_their_budget() {
    const CALLS: u64 = 400;
    let began = now();
    let (client, first, mut stream, _) = read_at_mock(VERSION_WITH_CANCELS).await;
    let mock = std::thread::spawn(move || {
        let error = Reason::Busy { why: Busy::GroupReads, retry_after: Duration::from_millis(1) };
        let mut attempts = 0;
        while let Some(message) = receive(&mut stream) {
            if let Message::Request { id, .. } = message {
                attempts += 1;
                _ = stream.write_all(&encoded(Message::Failure { id, error }, &[]));
            }
        }
        attempts
    });
    let read = || Request::read(ReadPolicy::Linearizable, Vec::new());
    join_all((0..CALLS).map(|_| client.group(1).call(read(), Duration::from_secs(1)))).await;
    // A new client has saved 1,024 retries, and earns one every 5 ms.
    let most = CALLS + 1_024 + now().duration_since(began).as_millis() as u64 / 5;
    drop((client, first));
    let attempts = mock.join().unwrap();
    assert!(attempts <= most, "{attempts} attempts instead of at most {most}");
}

#[tokio::test]
async fn only_a_node_that_knows_cancellations_gets_one() {
    let (_old_client, old_call, mut old, _) = read_at_mock(VERSION_WITH_CLIENTS).await;
    let (_client, call, mut stream, (id, _)) = read_at_mock(VERSION_WITH_CANCELS).await;
    drop((old_call, call));
    assert!(matches!(receive(&mut stream), Some(Message::Failure { id: cancelled, .. }) if cancelled == id));
    old.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    assert_eq!(receive(&mut old), None);
}

#[tokio::test]
async fn query_that_ran_long_on_a_dying_node_is_not_sent_again() {
    let (_client, call, mut stream, (id, _)) = read_at_mock(VERSION_WITH_CANCELS).await;
    stream.write_all(&encoded(Message::Pulse { now: Moment(0) }, &id.to_le_bytes())).unwrap();
    drop(stream);
    let failure = call.await.unwrap_err();
    assert_eq!(failure.waited_for, Some(Wait::LostNode(NodeId(1))));
    // A node that has only dropped the client looks the same.
    let text = failure.to_string();
    assert!(text.contains("connection closed") && !text.contains("lost"), "{text}");
}
