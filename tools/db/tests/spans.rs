//! Requests over spans, copies, and what a layer asks of a node.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::time::Duration;

use futures_util::FutureExt;
use logdrive::LogIndex;
use logdrive::api::{Caller, Error as Reason, Request};
use logdrive_db::{Change, Client, Error, ErrorKind, Feed, Login, Machine, Rows, RowsMut, Scan, Server};
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::{now, patience};

use crate::cluster::Cluster;
use crate::remote::write_accounts;

/// A command is appended to its row, or to each row of its span.
struct Notes<const WHOLE_RANGE: bool>;

impl<const WHOLE_RANGE: bool> Machine for Notes<WHOLE_RANGE> {
    const WHOLE_RANGE: bool = WHOLE_RANGE;

    fn apply(&self, key: &[u8], text: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        assert!(text != b"panic", "stopped on purpose");
        rows.put(key, &[&rows.get(key)?.unwrap_or_default(), text].concat()).map(|()| Vec::new())
    }

    fn query(&self, _: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        self.query_span(query, rows)
    }

    fn apply_span(&self, text: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        let found = rows.range(..).collect::<Result<Vec<_>, _>>()?;
        found.iter().try_fold(Vec::new(), |_, (key, _)| self.apply(key, text, rows))
    }

    fn query_span(&self, _: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        rows.range(..).try_fold(Vec::new(), |all, row| Ok([all, row?.1].concat()))
    }

    fn partition<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        key.iter().position(|byte| *byte == b'/').map_or(key, |at| &key[..=at])
    }

    fn needs_admin(command: &[u8]) -> bool {
        command == b"reserved"
    }
}

fn run(mut cluster: Cluster, server: Server) -> Cluster {
    server.init(cluster.config(0)).unwrap();
    cluster.nodes[0] = Some(server.start(cluster.config(0)).unwrap());
    cluster
}

async fn notes() -> (Cluster, Client) {
    let cluster = run(Cluster::describe(1, ""), Server::new(Notes::<false>));
    let client = cluster.client(Login::default()).await;
    (cluster, client)
}

async fn all(mut scan: Scan) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    while let Some(row) = scan.next().await.unwrap() {
        rows.push(row);
    }
    rows
}

async fn next(feed: &mut Feed) -> Vec<Change> {
    tokio::time::timeout(patience(), feed.next()).await.unwrap().unwrap()
}

#[tokio::test]
async fn scans_descend_and_leave_out_values_across_ranges() {
    let (_cluster, client) = notes().await;
    let keys = [Vec::new()]
        .into_iter()
        .chain((0..1_200).map(|at| format!("{at:04}").into()))
        .chain([vec![0xff; 300]]);
    let rows = Vec::from_iter(keys.map(|key| (key, b"value".to_vec())));
    client.split_at(["0050", "0050\0", "x"]).await.unwrap();
    client.load(rows.clone()).await.unwrap();
    assert!(all(client.scan("", None).rev()).await.iter().eq(rows.iter().rev()));
    assert!(all(client.scan("0007", Some(b"0050")).rev()).await.iter().eq(rows[8..51].iter().rev()));
    let keys = Vec::from_iter(rows.iter().map(|(key, _)| (key.clone(), Vec::new())));
    assert_eq!(all(client.scan("", Some(b"x")).keys_only()).await, keys[..1_201]);
    assert!(
        all(client.scan("", Some(b"0052")).keys_only().rev().limit(3))
            .await
            .iter()
            .eq(keys[50..53].iter().rev())
    );
    assert!(client.get("0700").await.unwrap().is_some());
    client.delete_span("0000", Some(b"y")).finish().await.unwrap();
    assert_eq!((all(client.scan("", None)).await.len(), client.get("0700").await.unwrap()), (2, None));
}

#[tokio::test]
async fn span_command_runs_once_through_dropped_calls_and_splits() {
    let (_cluster, client) = notes().await;
    client.load(["a", "b", "c", "d", "e"].map(|key| (key, key))).await.unwrap();
    let mut parts = client.write_span("b", None, "+");
    // The write runs, but its answer is never taken.
    let mut call = Box::pin(parts.next());
    while client.get("b").await.unwrap().unwrap() == b"b" && (&mut call).now_or_never().is_none() {
        client.write("z", "").await.unwrap();
    }
    drop(call);
    client.split_at(["c", "e"]).await.unwrap();
    parts.finish().await.unwrap();
    let (mut parts, mut replies) = (client.read_span("", Some(b"f"), ""), Vec::new());
    while let Some(reply) = parts.next().await.unwrap() {
        replies.push(reply);
    }
    assert_eq!(replies.join(&b' '), b"ab+ c+d+ e+");
}

#[tokio::test]
async fn copy_counts_each_write_once() {
    let (_cluster, client) = notes().await;
    // The first part of the copy ends after the large row.
    let large = "x".repeat(600_000);
    for (key, text) in [("a/1", &*large), ("a/2", &large), ("b", ""), ("c", ""), ("d", "")] {
        client.write(key, text).await.unwrap();
    }
    let mut feed = client.copy("copy", "a/2", None, None).await.unwrap();
    let mut changes = Vec::new();
    for round in ["1", "2"] {
        client.write("b", round).await.unwrap();
        client.write_span("", None, round).finish().await.unwrap();
        if round == "2" {
            client.delete_span("a/2", Some(b"c")).finish().await.unwrap();
            client.write("b", "again").await.unwrap();
        }
        changes.extend(next(&mut feed).await);
        feed = client.copy("copy", "a/2", None, Some(&feed.token())).await.unwrap();
    }
    client.write("d", "last").await.unwrap();
    while !matches!(changes.last(), Some(Change::Command { command, .. }) if command == b"last") {
        changes.extend(next(&mut feed).await);
    }
    let mut copy = BTreeMap::<Vec<u8>, Vec<u8>>::new();
    let is_below = |key: &Vec<u8>, end: &Option<Vec<u8>>| end.as_ref().is_none_or(|end| key < end);
    for change in changes {
        match change {
            Change::Loaded { key, value, .. } => _ = copy.insert(key, value),
            Change::Command { key, command, .. } => copy.entry(key).or_default().extend(command),
            Change::SpanCommand { from, end, command, .. } => copy
                .range_mut(from..)
                .filter(|row| is_below(row.0, &end))
                .for_each(|row| row.1.extend(&command)),
            Change::SpanDeleted { from, end, .. } => {
                copy.retain(|key, _| *key < from || !is_below(key, &end))
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(Vec::from_iter(copy) == all(client.scan("", None)).await);
    assert!(!feed.token().contains('~'), "the token keeps indexes that it has passed");
}

#[tokio::test]
async fn feed_inside_a_partition_has_all_its_commands() {
    let (_cluster, client) = notes().await;
    let mut feed = client.feed("part", "ada/m", Some(b"ada/n"), None).await.unwrap();
    for sent in ["ada/", "ada/z"] {
        client.write("ada0", "").await.unwrap();
        client.write(sent, "").await.unwrap();
        assert!(
            matches!(&next(&mut feed).await[..], [Change::Command { key, .. }] if key == sent.as_bytes())
        );
    }
}

#[tokio::test]
async fn feed_resumes_while_its_ranges_are_down() {
    let (mut cluster, client) = notes().await;
    let token = client.feed("part", "ada/m", None, None).await.unwrap().token();
    client.write("ada/", "").await.unwrap();
    cluster.nodes[0] = None;
    let mut feed = client.feed("part", "ada/m", None, Some(&token)).await.unwrap();
    cluster.nodes[0] = Some(Server::new(Notes::<false>).start(cluster.config(0)).unwrap());
    assert!(matches!(&next(&mut feed).await[..], [Change::Command { key, .. }] if key == b"ada/"));
}

#[tokio::test]
async fn copy_does_not_divide_later_span_commands_where_its_pages_ended() {
    let (_cluster, client) = notes().await;
    for key in ["a", "b", "c"] {
        client.write(key, "x".repeat(600_000)).await.unwrap();
    }
    let mut feed = client.copy("copy", "", None, None).await.unwrap();
    assert_eq!([next(&mut feed).await.len(), next(&mut feed).await.len()], [2, 1]);
    client.write_span("b", None, "+").finish().await.unwrap();
    assert!(matches!(&next(&mut feed).await[..], [Change::SpanCommand { end: None, .. }]));
}

#[tokio::test]
#[ignore = "long"]
async fn layer_has_its_rights_and_metrics_and_cannot_be_bypassed() {
    let http = format!("127.0.0.1:{}", free_port());
    let cluster = Cluster::describe(1, "[security]\naccounts = \"accounts.toml\"\n");
    let config = std::fs::read_to_string(cluster.config(0)).unwrap();
    std::fs::write(cluster.config(0), config.replace("[listen]", &format!("[listen]\nmetrics = \"{http}\"")))
        .unwrap();
    write_accounts(&cluster, &["write", "admin"]);
    let cluster = run(cluster, Server::new(Notes::<true>).counter("notes_total", "Notes.", || 7));
    let log_in = async |name| cluster.client(Login::default().account(name, name)).await;
    let (writer, admin, own) =
        (log_in("write").await, log_in("admin").await, cluster.nodes[0].as_ref().unwrap().client());
    admin.write_idempotent("a", "reserved").await.unwrap();
    assert_eq!(writer.read("b", "").await.unwrap(), b"reserved");
    for (error, kind) in [
        (writer.write("a", "reserved").await.unwrap_err(), ErrorKind::Denied),
        (writer.write_span("", None, "reserved").finish().await.unwrap_err(), ErrorKind::Denied),
        (writer.delete_span("", None).finish().await.unwrap_err(), ErrorKind::Denied),
        (own.delete_span("", None).finish().await.unwrap_err(), ErrorKind::Invalid),
        (own.load([("b", "")]).await.unwrap_err(), ErrorKind::Invalid),
        (own.feed("feed", "", None, None).await.unwrap_err(), ErrorKind::Invalid),
    ] {
        assert_eq!(error.kind(), kind, "{error}");
    }
    let (mut stream, mut page) = (std::net::TcpStream::connect(http).unwrap(), String::new());
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    stream.read_to_string(&mut page).unwrap();
    assert!(page.contains("# TYPE notes_total counter\nnotes_total 7\n"), "{page}");
}

#[tokio::test]
#[ignore = "long"]
async fn feed_resumes_while_both_its_edges_are_stopped() {
    let (_cluster, client) = notes().await;
    client.split_at(["c", "e"]).await.unwrap();
    let token = client.feed("part", "b", Some(b"f"), None).await.unwrap().token();
    client.write("d", "").await.unwrap();
    for key in ["a", "z"] {
        client.with_timeout(Duration::from_secs(2)).write(key, "panic").await.unwrap_err();
        client.with_timeout(Duration::from_secs(1)).read(key, "").await.unwrap_err();
    }
    let mut feed = client.feed("part", "b", Some(b"f"), Some(&token)).await.unwrap();
    // The stopped ranges report their errors in between.
    let end = now() + patience();
    let changes = loop {
        match feed.next().await {
            Ok(changes) => break changes,
            Err(error) => assert!(now() < end, "{error}"),
        }
    };
    assert!(matches!(&changes[..], [Change::Command { key, .. }] if key == b"d"));
}

#[tokio::test]
async fn node_refuses_feeds_of_whole_ranges() {
    let cluster = run(Cluster::describe(1, ""), Server::new(Notes::<true>));
    let client = cluster.client(Login::default()).await;
    client.write("a", "").await.unwrap();
    let range = client.ranges().unwrap().for_key(b"a").group_by(now() + patience()).await.unwrap();
    for request in [
        Request::hold_changes("old", LogIndex(1), 1 << 20),
        Request::read_changes(LogIndex(1), 1 << 20, Duration::from_secs(1)),
    ] {
        assert_eq!(range.call(request, patience()).await.unwrap_err().error, Reason::BadConsumer);
    }
    client.release_feed("old").await.unwrap();
}
