//! Key expiry on real nodes, compared with a real Redis if one is installed.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::net::SocketAddr;

use logdrive_testkit_base::wait::{eventually, now, rerun_if_disturbed};
use logdrive_testkit_processes::{Addresses, RetryingClient, is_transient};

use crate::redis_common::{Client, Cluster, Reply, is_aged_ttl};
use crate::redis_server::Redis;

/// Requests and their answers, as text. All keys have one hash slot.
const ANSWERS: &[(&str, &str)] = &[
    ("SET {k}a 1 EX 100", "OK"),
    ("TTL {k}a", "100"),
    ("INCR {k}a", "2"),
    ("TTL {k}a", "100"),
    ("SET {k}a 5 KEEPTTL GET", "2"),
    ("TTL {k}a", "100"),
    ("SET {k}a 5 XX", "OK"),
    ("TTL {k}a", "-1"),
    ("EXPIRE {k}a 50 XX", "0"),
    ("EXPIRE {k}a 50 GT", "0"),
    ("EXPIRE {k}a 50 LT", "1"),
    ("EXPIRE {k}a 60 LT", "0"),
    ("EXPIRE {k}a 60 NX", "0"),
    ("EXPIRE {k}a 60 GT XX", "1"),
    ("TTL {k}a", "60"),
    ("EXPIRE {k}a 60 NX GT", "-ERR NX and XX, GT or LT options at the same time are not compatible"),
    ("EXPIRE {k}a 60 GT LT", "-ERR GT and LT options at the same time are not compatible"),
    ("EXPIRE {k}a 60 X", "-ERR Unsupported option X"),
    ("EXPIRE {k}a 9223372036854775", "-ERR invalid expire time in 'expire' command"),
    ("PEXPIREAT {k}a 99999999999999", "1"),
    ("PEXPIRETIME {k}a", "99999999999999"),
    ("EXPIRETIME {k}a", "100000000000"),
    ("PERSIST {k}a", "1"),
    ("PERSIST {k}a", "0"),
    ("EXPIRETIME {k}a", "-1"),
    ("PEXPIRETIME {k}none", "-2"),
    ("EXPIREAT {k}a 1", "1"),
    ("EXISTS {k}a", "0"),
    ("SET {k}a v PXAT 1", "OK"),
    ("GET {k}a", "nil"),
    ("SET {k}a v EX 0", "-ERR invalid expire time in 'set' command"),
    ("SET {k}a v EX 1 PX 1", "-ERR syntax error"),
    ("SET {k}a v PX 1 KEEPTTL", "-ERR syntax error"),
    ("SET {k}a v EX a", "-ERR value is not an integer or out of range"),
    ("SETEX {k}a 70 v", "OK"),
    ("GETEX {k}a PERSIST", "v"),
    ("TTL {k}a", "-1"),
    ("GETEX {k}a PX 80000", "v"),
    ("TTL {k}a", "80"),
    ("GETEX {k}a EX -1", "-ERR invalid expire time in 'getex' command"),
    ("GETEX {k}a KEEPTTL", "-ERR syntax error"),
    ("PSETEX {k}a 0 v", "-ERR invalid expire time in 'psetex' command"),
    ("APPEND {k}a xyz", "4"),
    ("TTL {k}a", "80"),
    ("SETRANGE {k}a 1 -", "4"),
    ("GETDEL {k}a", "v-yz"),
    ("GETDEL {k}a", "nil"),
    ("SETRANGE {k}a -1 x", "-ERR offset is out of range"),
    ("SETRANGE {k}a 9999999999 x", "-ERR string exceeds maximum allowed size (proto-max-bulk-len)"),
    ("APPEND {k}a 10.5", "4"),
    ("INCRBYFLOAT {k}a 0.1", "10.6"),
    ("INCRBYFLOAT {k}a -5e0", "5.6"),
    ("INCRBYFLOAT {k}a 1.4", "7"),
    ("INCR {k}a", "8"),
    ("INCRBYFLOAT {k}a x", "-ERR value is not a valid float"),
    ("MSETNX {k}b 1 {k}a 2", "0"),
    ("EXISTS {k}b", "0"),
    ("MSETNX {k}b 1 {k}c 2", "1"),
    ("MSETNX {k}b 1 {k}c", "-ERR wrong number of arguments for 'msetnx' command"),
    ("MSETNX a 1 b 1", "-CROSSSLOT Keys in request don't hash to the same slot"),
    ("DBSIZE", "3"),
    ("KEYS {k}[a-b]", "[{k}a {k}b]"),
    ("KEYS *", "[{k}a {k}b {k}c]"),
    ("KEYS {k}[^a]", "[{k}b {k}c]"),
    ("SCAN 0 COUNT 1000 MATCH *c", "[0 [{k}c]]"),
    ("SCAN 0 COUNT 1000 TYPE hash", "[0 []]"),
    ("SCAN 0 COUNT 0", "-ERR syntax error"),
    ("SCAN x", "-ERR invalid cursor"),
    ("FLUSHALL maybe", "-ERR syntax error"),
    ("FLUSHALL", "OK"),
    ("FLUSHDB ASYNC", "OK"),
    ("DBSIZE", "0"),
];

/// Keys of one reply come in any order.
fn text(reply: &Reply) -> String {
    match reply {
        Reply::Simple(text) => text.clone(),
        Reply::Error(text) => format!("-{text}"),
        Reply::Integer(number) => number.to_string(),
        Reply::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Reply::Nil => "nil".to_owned(),
        Reply::Array(items) => {
            let mut items: Vec<String> = items.iter().map(text).collect();
            items.sort();
            format!("[{}]", items.join(" "))
        }
        other => panic!("{other:?}"),
    }
}

fn check(who: &str, address: SocketAddr) {
    let mut client = Client::connect(address);
    let started = now();
    for (line, expected) in ANSWERS {
        // A node does not count keys for three seconds after balancing has moved a leader to it.
        let reply = eventually("leaders have settled", || {
            let reply = client.ask(&line.split(' ').collect::<Vec<_>>());
            (!text(&reply).starts_with("-BUSY groups have just moved")).then_some(reply)
        });
        if !(line.starts_with("TTL ") && is_aged_ttl(&text(&reply), expected, started.elapsed())) {
            assert_eq!(text(&reply), *expected, "{who}: {line}");
        }
    }
}

#[test]
fn expiry_replies_match_redis() {
    // All keys are in one group, so that its leader has them all.
    let cluster = Cluster::start_steady(3, 1, 1);
    check("logdrive", cluster.address(cluster.leader_of("{k}")));
}

#[test]
#[ignore = "needs redis-server 7"]
fn real_redis_gives_the_same_expiry_replies() {
    check("redis", Redis::start().address);
}

#[test]
#[ignore = "long"]
fn expired_key_stays_expired_on_next_leader() {
    let mut lock_ms = 150;
    rerun_if_disturbed(|| {
        lock_ms *= 2;
        expire_across_a_failover(lock_ms)
    });
}

/// A lock expires before the failover, and a session that lives ten times as long expires after it.
fn expire_across_a_failover(lock_ms: i64) -> Result<(), String> {
    let session_ms = 10 * lock_ms;
    let mut cluster = Cluster::start(3, 1, 4);
    let started = now();
    // The node's clock counts whole milliseconds.
    let check_within = |ms: i64| {
        let elapsed = started.elapsed();
        (elapsed.as_millis() as i64 + 2 < ms)
            .then_some(())
            .ok_or(format!("{elapsed:?} outlasted a key of {ms} ms"))
    };
    let lock = |owner| cluster.ask_leader(&["SET", "lock", owner, "NX", "PX", &lock_ms.to_string()]);
    let (mine, yours) = (lock("me"), lock("you"));
    check_within(lock_ms)?;
    if mine != Reply::ok() {
        return Err(format!("taking the lock returned {mine:?}, as after a retry"));
    }
    assert_eq!(yours, Reply::Nil);
    assert_eq!(
        cluster.ask_leader(&["SET", "{lock}:session", "long", "PX", &session_ms.to_string()]),
        Reply::ok()
    );
    eventually("the lock expires", || (cluster.ask_leader(&["GET", "lock"]) == Reply::Nil).then_some(()));
    let first = cluster.leader_of("lock");
    cluster.crash(first);
    assert_ne!(first, cluster.leader_of("lock"));
    let Reply::Integer(left) = cluster.ask_leader(&["PTTL", "{lock}:session"]) else { panic!("no number") };
    check_within(session_ms)?;
    assert!((1..=session_ms).contains(&left), "{left} of {session_ms} ms are left");
    eventually("the session expires on the new leader", || {
        assert_eq!(cluster.ask_leader(&["GET", "lock"]), Reply::Nil, "it came back");
        (cluster.ask_leader(&["GET", "{lock}:session"]) == Reply::Nil).then_some(())
    });
    // The read below shows that this took the lock.
    cluster.ask_leader(&["SET", "lock", "you", "NX", "PX", "600000"]);
    cluster.start_node(first);
    cluster.await_known_leaders();
    assert_eq!(cluster.ask_leader(&["GET", "lock"]), Reply::bulk("you"));
    Ok(())
}

#[test]
#[ignore = "long"]
fn scanning_all_nodes_finds_every_key_while_leaders_move() {
    let mut cluster = Cluster::start(3, 2, 24);
    let mut connection = RetryingClient::new(&Addresses(cluster.urls()));
    let mut expected: Vec<String> = (0..600).map(|n| format!("key:{n}")).collect();
    for key in &expected {
        let () = redis::cmd("SET").arg(key).arg("v").query(&mut connection).unwrap();
    }
    expected.sort();
    let mut found = Vec::new();
    for id in cluster.ids() {
        let mut client = Client::connect(cluster.address(id));
        let mut cursor = "0".to_owned();
        loop {
            let reply =
                eventually("the scan advances", || match client.ask(&["SCAN", &cursor, "COUNT", "17"]) {
                    Reply::Array(reply) => Some(reply),
                    Reply::Error(text) if is_transient(&text) => None,
                    other => panic!("{other:?}"),
                });
            let Reply::Array(keys) = &reply[1] else { panic!("no keys") };
            found.extend(keys.iter().map(|key| key.text().to_owned()));
            cursor = reply[0].text().to_owned();
            if cursor == "0" {
                break;
            }
        }
        if id == 1 {
            // Its groups go to nodes that are still to be scanned, and come back to it later.
            cluster.shutdown(1);
            cluster.start_node(1);
            cluster.await_known_leaders();
        }
    }
    found.sort();
    found.dedup();
    assert_eq!(found, expected);
}
