use logdrive::{GroupId, LogIndex, shard::Term};
use tempfile::TempDir;

use super::*;

/// 2001-09-09 01:46:40 UTC.
const TIME: u64 = 1_000_000_000_000;

fn create() -> (Database, TempDir) {
    static INSTALL: std::sync::Once = std::sync::Once::new();
    INSTALL.call_once(sandbox::install_clock);
    let dir = tempfile::tempdir().unwrap();
    (Database::open(dir.path()).unwrap(), dir)
}

fn apply(database: &mut Database, index: u64, sql: &str) -> Value {
    let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(index), payload: sql.as_bytes() };
    let mut reply = Vec::new();
    database.apply(&entry, Stamp::new(Term(1), TIME), &mut reply).unwrap();
    serde_json::from_slice(&reply).unwrap()
}

fn query(database: &Database, sql: &str) -> Value {
    let mut reply = Vec::new();
    database.query(sql.as_bytes(), TIME, &mut reply).unwrap();
    serde_json::from_slice(&reply).unwrap()
}

#[test]
fn replica_from_a_checkpoint_gives_the_same_replies() {
    let (mut first, _dir) = create();
    let setup =
        "CREATE TABLE t (a DEFAULT (random()), b DEFAULT CURRENT_TIMESTAMP, c DEFAULT (total_changes()));
        INSERT INTO t (a) VALUES (1), (2), (3); DELETE FROM t WHERE a < 3; SELECT b FROM t";
    assert_eq!(apply(&mut first, 1, setup), json!({ "rows": [["2001-09-09 01:46:40"]] }));
    first.commit(&[(b"key".into(), Some(b"value".into()))]).unwrap();
    let copy = tempfile::tempdir().unwrap();
    first.checkpoint(copy.path()).unwrap();
    let mut second = Database::open(copy.path()).unwrap();
    assert_eq!(second.records().unwrap(), [(b"key".into(), b"value".into())]);

    let sql = "INSERT INTO t (b) VALUES (changes() || last_insert_rowid() || hex(randomblob(4))); SELECT rowid, * FROM t";
    let reply = apply(&mut first, 2, sql);
    assert_eq!(reply["rows"][1][0], 4, "{reply}");
    assert_eq!(apply(&mut second, 2, sql), reply);
    assert_ne!(apply(&mut first, 3, "SELECT random()"), apply(&mut first, 4, "SELECT random()"));
    assert_eq!(
        apply(&mut first, 5, "SELECT rootpage FROM sqlite_schema WHERE name = 't'")["rows"],
        json!([[null]])
    );
}

#[test]
fn refused_command_changes_nothing_and_keeps_earlier_ones() {
    let (mut database, _dir) = create();
    let setup = "CREATE TABLE t (a INTEGER PRIMARY KEY AUTOINCREMENT, b); INSERT INTO t VALUES (1, random());
        CREATE TABLE child (a REFERENCES t DEFERRABLE INITIALLY DEFERRED); SELECT * FROM t";
    let before = apply(&mut database, 1, setup);
    assert!(before["rows"].is_array(), "{before}");
    for sql in [
        "nonsense",
        "SELECT ?",
        "INSERT INTO t VALUES (1, 0)",
        "INSERT OR ROLLBACK INTO t VALUES (1, 0)",
        "INSERT INTO t VALUES (9223372036854775807, 0), (NULL, 0)",
        "INSERT INTO child VALUES (99)",
        "INSERT INTO t (b) WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n",
        "SELECT randomblob(1000000000)",
        "UPDATE sqlite_sequence SET seq = 9223372036854775807",
        "COMMIT",
        "RELEASE command",
        "VACUUM",
        "PRAGMA page_count",
        "SELECT * FROM pragma_page_count",
        "SELECT count(*) FROM DBSTAT",
        "ATTACH ':memory:' AS other",
        "CREATE TEMP TABLE u (a)",
        "CREATE TABLE temp.u (a)",
        "CREATE TRIGGER temp.u AFTER INSERT ON t BEGIN SELECT 1; END",
        "SELECT count(*) FROM LOGDRIVE_RECORDS",
        "DROP TABLE logdrive_records",
        "CREATE TABLE u (a REFERENCES logdrive_records (value))",
    ] {
        let reply = apply(&mut database, 2, &format!("INSERT INTO t VALUES (2, 0); {sql}"));
        assert!(reply["error"].is_string(), "{sql}: {reply}");
        assert_eq!(apply(&mut database, 3, "SELECT * FROM t"), before, "{sql}");
    }
    database.commit(&[]).unwrap();
    assert_eq!(query(&database, "SELECT * FROM t"), before);
    assert!(query(&database, "DELETE FROM t")["error"].is_string());
}

#[test]
fn schema_changes_are_allowed() {
    let (mut database, _dir) = create();
    let sql = "CREATE TABLE t (a INTEGER PRIMARY KEY AUTOINCREMENT, b UNIQUE); CREATE INDEX i ON t (b, a);
        CREATE VIEW v AS SELECT * FROM t; CREATE TRIGGER g AFTER INSERT ON t BEGIN SELECT 1; END;
        ALTER TABLE t ADD c; ALTER TABLE t RENAME c TO d; ALTER TABLE t DROP d; ALTER TABLE t RENAME TO u;
        INSERT INTO u (b) SELECT value FROM json_each('[1, 2]');
        DROP TRIGGER g; DROP VIEW v; DROP INDEX i; DROP TABLE u; SELECT last_insert_rowid()";
    assert_eq!(apply(&mut database, 1, sql), json!({ "rows": [[2]] }));
}
