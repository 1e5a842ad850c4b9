//! Optimistic locking by concurrent clients, on a cluster with both stores.

use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use logdrive_testkit_base::wait::wait_for;
use redis::{Commands, Connection, RedisResult, Value};

use super::load::StopGuard;
use super::merges::{connect, on_each_node};
use super::placement::{done, key_in};
use super::ranges::start;

/// Ways to change the guard that leave it as it was: absent for the first three, and otherwise 0.
const UNDONE: [&[&[&str]]; 6] = [
    &[&["SET", "1"], &["DEL"]],
    &[&["RPUSH", "x"], &["LPOP"]],
    &[&["SET", "1"], &["PEXPIREAT", "1"]],
    &[&["SET", "0"]],
    &[&["INCR"], &["DECR"]],
    &[&["EXPIRE", "1000"], &["PERSIST"]],
];

/// Increments a counter that it does not watch. Only the guard, whose value never differs, keeps two clients from reading the same.
fn increment(connection: &mut Connection, tag: &str, client: usize) -> RedisResult<Option<(usize, u64)>> {
    let kind = client / 3;
    let [guard, counter] = ["guard", "counter"].map(|name| format!("{{{tag}}}{name}{kind}"));
    redis::cmd("UNWATCH").exec(connection)?;
    redis::cmd("WATCH").arg(&guard).exec(connection)?;
    let next = connection.get::<_, Option<u64>>(&counter)?.unwrap_or(0) + 1;
    let mut transaction = redis::pipe();
    for words in UNDONE[client] {
        transaction.cmd(words[0]).arg(&guard).arg(&words[1..]);
    }
    match client % 3 {
        0 => transaction.set(&counter, next),
        1 => transaction.set(&counter, next).cmd("PING"),
        _ => {
            transaction.cmd("EVAL").arg("redis.call('set', KEYS[1], ARGV[1])").arg(1).arg(&counter).arg(next)
        }
    };
    Ok(transaction.atomic().query::<Option<Value>>(connection)?.map(|_| (kind, next)))
}

#[test]
#[ignore = "long"]
fn watch_excludes_rivals_that_undo_their_changes_through_splits_merges_and_crashes() {
    let (mut cluster, tag) =
        (start("[snapshots]\nevery_entries = 50\nkeep_trailing_entries = 5\n"), key_in(3, 4));
    cluster.client().set::<_, _, ()>(format!("{{{tag}}}guard1"), 0).unwrap();
    let committed = Mutex::new(Vec::new());
    let progress = || {
        let enough = committed.lock().unwrap().len() + 20;
        wait_for("transactions", || (committed.lock().unwrap().len() >= enough).then_some(()));
    };
    for crashes in [0, 2] {
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _guard = StopGuard(&stop);
            for client in 0..UNDONE.len() {
                let (nodes, stop, tag, committed) = (connect(&cluster), &stop, &tag, &committed);
                scope.spawn(move || {
                    on_each_node(nodes, stop, |connection| {
                        let result = increment(connection, tag, client).ok().flatten();
                        committed.lock().unwrap().extend(result);
                    });
                });
            }
            progress();
            if crashes == 0 {
                done(&cluster, "group split 2");
                progress();
                done(&cluster, "group merge all");
                progress();
            }
            cluster.nodes[crashes].kill();
            progress();
        });
        cluster.nodes[crashes].spawn(false);
        cluster.nodes[crashes].wait_ready();
        cluster.wait_for_equal_digests();
    }
    let mut committed = committed.into_inner().unwrap();
    committed.sort_unstable();
    assert!(committed.is_sorted_by(|a, b| a < b), "two transactions have read the same value: {committed:?}");
}
