//! The client's calls, from outside a cluster whose ranges and nodes change.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use logdrive_db::{Change, Client, ErrorKind, Login, Position, RequestId};
use logdrive_testkit_base::wait::{patience, until};

use crate::cluster::Cluster;

fn key(number: usize) -> String {
    format!("key-{number:05}")
}

async fn all_rows(client: &Client) -> Vec<(Vec<u8>, Vec<u8>)> {
    let (mut scan, mut rows) = (client.scan("", None), Vec::new());
    while let Some(row) = scan.next().await.unwrap() {
        rows.push(row);
    }
    rows
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_run_once_and_feed_has_them_through_splits_and_crashes() {
    const KEYS: usize = 20;
    const ROUNDS: usize = 30;
    let mut cluster = Cluster::describe(3, "").found();
    let client = cluster.client(Login::default()).await;
    let token = client.feed("test", key(5), None, None).await.unwrap().token();
    let (id, first) = (client.request_id("once").await.unwrap(), cluster.nodes[1].as_ref().unwrap().client());
    assert_eq!(first.with_timeout(patience()).write_with_id(id, "once", "add 5").await.unwrap(), b"5");

    for round in 0..ROUNDS {
        let writer = client.clone();
        let writes =
            tokio::spawn(async move { writer.write_each((0..KEYS).map(|at| (key(at), "add 1"))).await });
        match round {
            3 => client.split_at([key(3), key(10), "once".to_owned()]).await.unwrap(),
            // The seed is among them.
            10 | 15 | 20 => cluster.nodes[round / 5 - 2] = None,
            12 | 17 | 22 => cluster.start(round / 5 - 2),
            _ => {}
        }
        for reply in writes.await.unwrap() {
            assert_eq!(reply.unwrap(), (round + 1).to_string().as_bytes());
        }
    }
    assert_eq!(client.write(key(6), "add no number").await.unwrap_err().kind(), ErrorKind::Rejected);

    let restarted = cluster.client(Login::default()).await;
    let saved: RequestId = id.to_string().parse().unwrap();
    assert_eq!(restarted.write_with_id(saved, "once", "add 5").await.unwrap(), b"5");
    assert_eq!(restarted.write_with_id(saved, "once", "add 6").await.unwrap_err().kind(), ErrorKind::Invalid);
    let old = RequestId::from_parts(id.time_ms() - 2 * RequestId::LIFETIME_MS, 1);
    assert_eq!(restarted.write_with_id(old, "once", "add 5").await.unwrap_err().kind(), ErrorKind::Unknown);
    assert_eq!(restarted.read("once", "").await.unwrap(), b"5");

    // Each range ends with a write after all others.
    let ends = [key(9), key(19), "once".to_owned()];
    restarted
        .write_each(ends.iter().map(|key| (key, "delete")))
        .await
        .into_iter()
        .for_each(|reply| drop(reply.unwrap()));
    let mut feed = restarted.feed("test", key(5), None, Some(&token)).await.unwrap();
    let (mut adds, mut deletes) = (BTreeMap::new(), 0);
    while deletes < ends.len() {
        match &tokio::time::timeout(patience(), feed.next()).await.unwrap().unwrap()[..] {
            [Change::Command { command, .. }] if command == b"delete" => deletes += 1,
            [Change::Command { key, .. }] => {
                *adds.entry(String::from_utf8(key.clone()).unwrap()).or_insert(0) += 1
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(
        adds,
        BTreeMap::from_iter((5..KEYS).map(|at| (key(at), ROUNDS)).chain([("once".to_owned(), 1)]))
    );
    feed.ack(&feed.token()).await.unwrap();
    restarted.release_feed("test").await.unwrap();
    assert_eq!(
        restarted.feed("test", "", None, Some("nonsense")).await.unwrap_err().kind(),
        ErrorKind::Invalid
    );
}

#[tokio::test]
async fn load_fills_ranges_that_were_split_beforehand() {
    let cluster = Cluster::describe(1, "").found();
    let client = cluster.client(Login::default()).await;
    let rows = Vec::from_iter((0..6_000).map(|at| (key(at).into_bytes(), vec![at as u8; 200])));
    client.split_at((1..6).map(|part| key(part * 1_000))).await.unwrap();
    let ranges =
        client.ranges().unwrap().list_by(b"", logdrive_testkit_base::wait::now() + patience()).await.unwrap();
    assert_eq!(ranges.len(), 6);
    for _ in 0..2 {
        assert_eq!(client.load(rows.clone()).await.unwrap(), 6_000);
    }
    assert_eq!(client.load([(key(7), "other")]).await.unwrap_err().kind(), ErrorKind::Rejected);
    assert!(client.load([("b", ""), ("a", "")]).await.is_err());
    assert!(all_rows(&client).await == rows);

    let mut scan = client.scan(key(998), Some(key(5_000).as_bytes())).limit(3);
    for expected in [Some(998), Some(999), Some(1_000), None] {
        assert_eq!(scan.next().await.unwrap(), expected.map(|at| rows[at].clone()));
    }
    assert_eq!(client.split_at([vec![b'k'; 4097]]).await.unwrap_err().kind(), ErrorKind::Invalid);
    let long = client.get(vec![b'k'; 40_000]).await.unwrap_err();
    assert!(long.to_string().contains("a key of 40000 bytes is over the limit of 4096"), "{long}");
    let large = client.write("large", vec![0; 2 << 20]).await.unwrap_err();
    assert_eq!(large.kind(), ErrorKind::Invalid, "{large}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_run_on_other_threads_and_are_counted() {
    let port = logdrive_testkit_base::ports::free_port();
    let cluster = Cluster::describe(1, "");
    let text = std::fs::read_to_string(cluster.config(0)).unwrap();
    let listen = format!("[listen]\nmetrics = \"127.0.0.1:{port}\"\n");
    std::fs::write(cluster.config(0), text.replace("[listen]\n", &listen)).unwrap();
    let cluster = cluster.found();
    let addresses = cluster.addresses.clone();
    let calls = tokio::spawn(async move {
        let client = Client::connect(addresses).await?.with_timeout(patience());
        let (mut feed, rows) = (client.feed("test", "b", None, None).await?, [("a", "1"), ("b", "2")]);
        client.split_at(["b"]).await?;
        client.load(rows).await?;
        client.write_with_id(client.request_id("a").await?, "a", "add 1").await?;
        let loaded = feed.next().await?;
        feed.ack(&feed.token()).await?;
        Ok::<_, logdrive_db::Error>((loaded, client.scan("", None).next().await?))
    });
    let (loaded, first) = calls.await.unwrap().unwrap();
    assert!(matches!(&loaded[..], [Change::Loaded { key, value, .. }] if key == b"b" && value == b"2"));
    assert_eq!(first, Some((b"a".to_vec(), b"2".to_vec())));
    until("the metrics count reads and writes", || {
        let (mut stream, mut metrics) = (TcpStream::connect(("127.0.0.1", port)).unwrap(), String::new());
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        stream.read_to_string(&mut metrics).unwrap();
        let is_counted = |name| metrics.lines().any(|line| line.starts_with(name) && !line.ends_with(" 0"));
        ["logdrive_reads_total", "logdrive_writes_total"].into_iter().all(is_counted)
    });
}

#[tokio::test]
async fn reads_whose_replies_exceed_the_limit_of_a_job_are_all_answered() {
    let cluster = Cluster::describe(1, "").found();
    let client = cluster.client(Login::default()).await;
    client.write("key", [&b"put "[..], &vec![7; 512 << 10]].concat()).await.unwrap();
    let read = async |_| client.read("key", "").await.unwrap().len();
    assert_eq!(futures_util::future::join_all((0..200).map(read)).await, [512 << 10; 200]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_serves_after_a_refused_change_of_cores() {
    let mut cluster = Cluster::describe(1, "");
    let (config, log) = (cluster.config(0), cluster.dir.path().join("data-1/core-0"));
    let text = std::fs::read_to_string(&config).unwrap();
    // The budget holds two logs.
    let text = text.replace("128 MiB", "40 MiB");
    let recorded = if logdrive::runtime::available_cores(None) == 1 { 2 } else { 1 };
    std::fs::write(&config, text.replace("cores = 1", &format!("cores = {recorded}"))).unwrap();
    cluster = cluster.found();
    assert_eq!(cluster.client(Login::default()).await.write("key", "add 5").await.unwrap(), b"5");
    cluster.nodes[0] = None;

    let outside = cluster.dir.path().join("elsewhere");
    std::fs::rename(&log, &outside).and_then(|()| std::os::unix::fs::symlink(&outside, &log)).unwrap();
    std::fs::write(&config, text.replace("cores = 1", "cores = \"auto\"")).unwrap();
    cluster.start(0);
    assert_eq!(cluster.client(Login::default()).await.write("key", "add 1").await.unwrap(), b"6");
    assert_eq!(log.with_file_name("core-1").exists(), recorded == 2);
}

#[tokio::test]
async fn nearest_replica_answers_without_a_majority_unless_its_age_is_bounded() {
    let mut cluster = Cluster::describe(3, "").found();
    let client = cluster.client(Login::default()).await;
    client.write("key", "put old").await.unwrap();
    // Now each commit needs the first node, and the second write tells it of the first.
    cluster.nodes[1] = None;
    for key in ["key", "other"] {
        client.write(key, "put new").await.unwrap();
    }
    cluster.nodes[2] = None;
    let age = Duration::from_millis(500);
    tokio::time::sleep(age).await;
    assert_eq!(client.nearest(&Position::default(), None).read("key", "").await.unwrap(), b"new");
    let bounded = client.nearest(&Position::default(), Some(age)).with_timeout(2 * age);
    assert_eq!(bounded.read("key", "").await.unwrap_err().kind(), ErrorKind::Unavailable);
    cluster.start(2);
    assert_eq!(bounded.with_timeout(patience()).read("key", "").await.unwrap(), b"new");
}
