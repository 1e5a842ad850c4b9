//! The client's calls, from outside a cluster whose ranges and nodes change.

use std::collections::BTreeMap;

use logdrive_db::{Change, Client, ErrorKind, Login, RequestId};
use logdrive_testkit_base::wait::patience;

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
    assert_eq!(client.write(key(6), "no command").await.unwrap_err().kind(), ErrorKind::Rejected);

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
    assert_eq!(client.split_at([vec![b'k'; 241]]).await.unwrap_err().kind(), ErrorKind::Invalid);
    let large = client.write("large", vec![0; 2 << 20]).await.unwrap_err();
    assert_eq!(large.kind(), ErrorKind::Invalid, "{large}");
}
