//! What the simulated cluster leaves out: threads, the store, accounts and `/metrics`.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::block_on;
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use logdrive_db::lower::engine::LogIndex;
use logdrive_db::lower::server::security::PasswordHash;
use logdrive_db::{Client, Login, ReadPolicy};
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::temp_dir;
use logdrive_testkit_base::wait::{patience, until};

use super::{dump, dying_at, kind, text, transfer};
use crate::machine::metrics::SERIES;
use crate::{Database, ErrorKind, RETENTION, server, server_with};

fn metric(address: &str, name: &str) -> f64 {
    let (mut stream, mut page) = (TcpStream::connect(address).unwrap(), String::new());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    stream.read_to_string(&mut page).unwrap();
    page.lines().find(|line| line.starts_with(name)).unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

/// Returns the node's file, and its addresses for clients and metrics. Each account's password is its name.
fn found(dir: &Path) -> (PathBuf, String, String) {
    let [peers, clients, metrics] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let mut accounts =
        File::options().write(true).create_new(true).mode(0o600).open(dir.join("accounts.toml")).unwrap();
    for (name, rights) in [("reader", "'read'"), ("writer", "'read', 'write'")] {
        // The usual number of iterations takes seconds in a test build.
        let hash = String::from(PasswordHash::with_iterations(name.as_bytes(), 1_000.try_into().unwrap()));
        writeln!(accounts, "[accounts.{name}]\nrights = [{rights}]\npasswords = ['{hash}']").unwrap();
    }
    let (config, listen) =
        (dir.join("node.toml"), format!("peers = '{peers}'\nclients = '{clients}'\nmetrics = '{metrics}'\n"));
    let settings = format!(
        "cluster = 7\nnode = 1\ndirectory = 'data'\ncores = 1\n[listen]\n{listen}[[nodes]]\nid = 1\n{listen}\
         [log]\nsegment_bytes = '4 MiB'\nbudget_bytes = '128 MiB'\n[store]\nmemory_bytes = '16 MiB'\nreserve_bytes = 0\n\
         [security]\naccounts = 'accounts.toml'\n"
    );
    std::fs::write(&config, settings).unwrap();
    server(RETENTION).init(&config).unwrap();
    (config, clients, metrics)
}

#[test]
#[ignore = "long"]
fn node_commits_restarts_and_sweeps() {
    let dir = temp_dir();
    let (config, clients, metrics) = found(dir.path());
    let mut counters = std::sync::Weak::new();
    let first = server_with(RETENTION, |machine| {
        counters = Arc::downgrade(&machine.metrics);
        machine
    });
    let node = first.start(&config).unwrap();
    let log_in =
        |name| block_on(Client::connect_as([&clients], Login::default().account(name, name))).unwrap();
    let client = log_in("writer").with_timeout(patience());
    let db = Database::new(&client, 0).unwrap().with_timeout(patience());
    assert_eq!(kind(Database::new(&client, 16)), ErrorKind::Invalid);
    block_on(node.client().with_timeout(patience()).split_at([db.row_key("2")])).unwrap();
    // Boxing proves that the futures are `Send`.
    block_on(try_join_all((0..20).map(|_| transfer(&db, 1, 2).boxed()))).unwrap();
    assert_eq!(kind(block_on(transfer(&dying_at(&db, "decide"), 1, 2))), ErrorKind::Unknown);
    // No replica could serve this policy, but transactions ignore it.
    let policy = ReadPolicy::Local { min_index: LogIndex(1 << 30), max_wait: Duration::ZERO };
    let reader = Database::new(&log_in("reader").with_reads(policy), 0).unwrap().with_timeout(patience());
    assert_eq!(block_on(dump(&reader).boxed()), "1=-20 2=20");
    assert_eq!(metric(&metrics, "logdrive_txn_commits_total"), 20.0);
    assert_eq!(
        [kind(block_on(transfer(&reader, 1, 2))), kind(block_on(db.reopen().boxed()))],
        [ErrorKind::Denied; 2]
    );
    node.shutdown().unwrap();
    until("the sweeper's thread ends", || counters.strong_count() == 0);

    let node = server(Duration::from_millis(100)).start(&config).unwrap();
    until("a sweep", || metric(&metrics, "logdrive_txn_sweeps_total") > 0.0);
    let mut rows = client.scan("", None);
    assert_eq!(std::iter::from_fn(|| block_on(rows.next()).unwrap()).count(), 3);
    let pairs = db.run(|tx| async move { tx.scan_back("", None, 9).await });
    assert_eq!(text(block_on(pairs).unwrap()), "2=20 1=-20");
    node.shutdown().unwrap();
}

#[test]
fn manual_lists_each_metric() {
    let manual =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/build/transactions.md"))
            .unwrap();
    assert_eq!(SERIES.iter().find(|(name, _)| !manual.contains(name)), None);
}
