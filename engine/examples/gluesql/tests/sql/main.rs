//! SQL against real nodes.
#![allow(clippy::disallowed_methods, reason = "deadlines are real time")]

mod cluster;
mod suite;

use std::sync::mpsc::sync_channel;

use cluster::{Cluster, PATIENCE};
use logdrive_gluesql::{Session, Storage};

fn session(cluster: &Cluster) -> Session {
    Session::new(Storage::new(cluster.database(), "main"))
}

#[test]
fn concurrent_updates_count_once_through_kills() {
    let mut cluster = Cluster::start(3, "main");
    cluster.prompt("CREATE TABLE t (n INT); CREATE INDEX by_n ON t (n); INSERT INTO t VALUES (0)");
    std::thread::scope(|threads| {
        let (sender, results) = sync_channel(0);
        for _ in 0..8 {
            let (mut session, sender) = (session(&cluster), sender.clone());
            threads.spawn(move || {
                (0..25).all(|_| sender.send(session.execute("UPDATE t SET n = n + 1", drop)).is_ok())
            });
        }
        for done in 0..200 {
            results.recv_timeout(PATIENCE).unwrap().unwrap();
            if done > 0 && done % 50 == 0 {
                cluster.crash(done / 50);
            }
        }
    });
    assert_eq!(cluster.prompt("SELECT n FROM t; SELECT n FROM t WHERE n >= 0"), "n\n200\nn\n200\n");
}

#[test]
fn second_insert_of_a_unique_value_fails_at_its_commit() {
    let cluster = Cluster::start(1, "main");
    cluster.prompt("CREATE TABLE t (name TEXT UNIQUE)");
    let mut sessions = [session(&cluster), session(&cluster)];
    sessions.iter_mut().for_each(|it| it.execute("BEGIN; INSERT INTO t VALUES ('a')", drop).unwrap());
    assert_eq!(sessions.map(|mut it| it.execute("COMMIT", drop).is_ok()), [true, false]);
    assert_eq!(cluster.prompt("SELECT * FROM t"), "name\na\n");
}

#[test]
fn one_insert_cannot_repeat_a_primary_key() {
    let cluster = Cluster::start(1, "main");
    cluster.prompt("CREATE TABLE t (id INT PRIMARY KEY, n INT); CREATE INDEX by_n ON t (n)");
    assert!(session(&cluster).execute("INSERT INTO t VALUES (1, 10), (1, 20)", drop).is_err());
    assert_eq!(cluster.prompt("SELECT n FROM t WHERE n = 10"), "n\n");
}

#[test]
fn failed_statement_leaves_no_rows() {
    let cluster = Cluster::start(1, "main");
    cluster.prompt("CREATE TABLE t (n INT); CREATE INDEX inverse ON t (10 / n)");
    let mut session = session(&cluster);
    for sql in ["INSERT INTO t VALUES (1), (0)", "BEGIN; INSERT INTO t VALUES (2), (0)", "COMMIT"] {
        assert!(session.execute(sql, drop).is_err(), "{sql}");
    }
    session.execute("ROLLBACK; INSERT INTO t VALUES (3)", drop).unwrap();
    assert!(session.execute("ALTER TABLE t RENAME TO t", drop).is_err());
    assert_eq!(cluster.prompt("SELECT * FROM t"), "n\n3\n");
}

#[test]
fn indexes_change_no_answer() {
    let cluster = Cluster::start(1, "main");
    cluster.prompt(
        "CREATE TABLE t (i INT, s INT16, f FLOAT, d DECIMAL); INSERT INTO t VALUES (NULL, NULL, NULL, NULL);
         INSERT INTO t SELECT N - 9, CAST(N - 9 AS INT16), CAST(N - 9 AS FLOAT) / 4, CAST(N - 9 AS DECIMAL) / 20 FROM SERIES(300)",
    );
    for column in ["i", "s", "f", "d"] {
        let mut queries =
            format!("SELECT i FROM t ORDER BY {column}; SELECT i FROM t ORDER BY {column} DESC;");
        for condition in ["= 1", "> 2", "<= -1", ">= 3.5", "< 0", "IS NULL", "IS NOT NULL"] {
            queries += &format!("SELECT i FROM t WHERE {column} {condition};");
        }
        let before = cluster.prompt(&queries);
        cluster.prompt(&format!("CREATE INDEX by_{column} ON t ({column})"));
        assert_eq!(cluster.prompt(&queries), before, "{column}");
    }
}

#[test]
fn prompt_answers_as_the_manual_shows() {
    let manual = include_str!("../../../../../docs/build/sql.md");
    let shown = manual.split("```text\n").nth(1).unwrap().split("```").next().unwrap();
    let (input, output): (Vec<_>, Vec<_>) =
        shown.split_inclusive('\n').partition(|it| it.starts_with("sql> "));
    assert_eq!(Cluster::start(1, "main").prompt(&input.concat().replace("sql> ", "")), output.concat());
}
