//! `logdrive import` between two clusters: all types, large keys, expiring keys, and resuming.

use std::time::Duration;

use logdrive_testkit::temp_dir;
use logdrive_testkit_processes::{Cluster, Shape, logdrive, text};
use redis::Commands;
use redis::cluster::ClusterClient;

use super::admin::{DONE, UNWELL, ask};
use super::relay::Relay;
use crate::redis_common::{self, Client, Reply};
use crate::redis_server::Redis;

fn import(from: &redis_common::Cluster, to: &Cluster, more: &[&str]) -> (i32, String) {
    let url = &from.urls()[0];
    let output = logdrive(&[&["import", url, "--addr", &to.nodes[0].clients], more].concat());
    (output.status.code().unwrap(), text(&output.stdout) + &text(&output.stderr))
}

#[test]
#[ignore = "long"]
fn import_copies_all_keys_with_values_and_ttls() {
    let from = redis_common::Cluster::start_steady(2, 1, 4);
    let to = Cluster::start(Shape { nodes: 2, ..Shape::steady(4) });
    let mut there = ClusterClient::new(from.urls()).unwrap().get_connection().unwrap();
    let mut here = to.client();
    let elements: Vec<String> = (0..5_000).map(|n| format!("element {n} {}", "x".repeat(n % 50))).collect();
    let pairs: Vec<(String, f64)> =
        elements.iter().zip(0_u32..).map(|(name, n)| (name.clone(), f64::from(n) / 2.0)).collect();
    for n in 0..300 {
        there.set::<_, _, ()>(format!("text:{n}"), n).unwrap();
    }
    for part in elements.chunks(500) {
        there.rpush::<_, _, ()>("list", part).unwrap();
        there.sadd::<_, _, ()>("set", part).unwrap();
    }
    for part in pairs.chunks(500) {
        there.hset_multiple::<_, _, _, ()>("hash", part).unwrap();
        let scored: Vec<(f64, &String)> = part.iter().map(|(name, score)| (*score, name)).collect();
        there.zadd_multiple::<_, _, _, ()>("sorted", &scored).unwrap();
    }
    there.set_ex::<_, _, ()>("ends", "soon", 1_000).unwrap();
    // Existing keys that the import must replace.
    here.rpush::<_, _, ()>("text:1", "old").unwrap();
    here.rpush::<_, _, ()>("list", "old").unwrap();

    let dir = temp_dir();
    let progress = dir.path().join("progress");
    let (code, said) = import(&from, &to, &["--resume", progress.to_str().unwrap()]);
    assert!(code == DONE && said.contains("305 keys copied"), "{code} {said}");
    assert_eq!(here.lrange::<_, Vec<String>>("list", 0, -1).unwrap(), elements);
    assert_eq!(here.zrange_withscores::<_, Vec<(String, f64)>>("sorted", 0, -1).unwrap(), pairs);
    assert_eq!((here.scard("set"), here.hlen("hash")), (Ok(5_000_u64), Ok(5_000_u64)));
    assert_eq!(here.get("text:1"), Ok("1".to_owned()));
    let left: i64 = here.ttl("ends").unwrap();
    assert!((900..=1_000).contains(&left), "{left}");

    // With the progress file nothing is left to copy. Without it, keys are copied again.
    let (code, said) = import(&from, &to, &["--resume", progress.to_str().unwrap()]);
    assert!(code == DONE && said.contains("0 keys copied"), "{said}");
    let (code, said) = import(&from, &to, &["--match", "l*"]);
    assert!(code == DONE && said.contains("1 keys copied"), "{said}");
    assert_eq!(here.llen("list"), Ok(5_000_u64));
}

#[test]
fn import_reports_what_it_cannot_copy() {
    let from = redis_common::Cluster::start(1, 1, 2);
    let more = "[limits]\npayload_bytes = \"2 KiB\"\n";
    let to = Cluster::start(Shape { nodes: 1, groups: 2, more, ..Shape::default() });
    let mut there = ClusterClient::new(from.urls()).unwrap().get_connection().unwrap();
    there.set::<_, _, ()>("large", "x".repeat(10_000)).unwrap();
    there.set::<_, _, ()>("small", "x").unwrap();
    let (code, said) = import(&from, &to, &[]);
    assert!(code == UNWELL && said.contains("1 not copied") && said.contains("\"large\": "), "{code} {said}");
    let (code, said) = import(&from, &to, &["--match", "small", "--resume", "/proc/nowhere/progress"]);
    assert!(code != DONE && said.contains("/proc/nowhere/progress"), "{said}");
    let output = logdrive(&["import", "no url"]);
    assert!(output.status.code() == Some(2) && text(&output.stderr).contains("redis://"));
}

/// A node keeps listing the keys of a group that it led recently, but redirects their reads.
#[test]
fn keys_are_read_from_their_new_leader() {
    let from = Cluster::start(Shape { nodes: 2, ..Shape::steady(4) });
    let to = redis_common::Cluster::start(1, 1, 2);
    let mut there = from.client();
    for n in 0..40 {
        there.set::<_, _, ()>(format!("key:{n}"), n).unwrap();
    }
    for node in ["2", "1"] {
        let (code, said) = ask(&from, &["group", "transfer", "1", "--to", node, "--wait"]);
        assert_eq!(code, DONE, "{said}");
    }
    let url = format!("redis://{}", from.nodes[0].clients);
    let output = logdrive(&["import", &url, "--addr", &to.address(1).to_string()]);
    assert_eq!(output.status.code(), Some(DONE), "{}", text(&output.stderr));
    let mut here = ClusterClient::new(to.urls()).unwrap().get_connection().unwrap();
    for n in 0..40 {
        assert_eq!(here.get(format!("key:{n}")), Ok(n));
    }
}

/// Needs Redis 7 as the source, since logdrive has one database.
#[test]
#[ignore = "needs redis-server 7"]
fn slow_import_keeps_expiry_times_and_names_other_databases() {
    let redis = Redis::start_alone();
    let (to, mut there) = (redis_common::Cluster::start(1, 1, 2), Client::connect(redis.address));
    let fill = "for n = 1, 10000 do redis.call('RPUSH', 'list', n) redis.call('SADD', 'set', 'm' .. n) end";
    there.ask(&["EVAL", fill, "0"]);
    there.ask(&["SET", "text", "v"]);
    let keys = ["list", "set", "text"];
    let ends = keys.map(|key| {
        there.ask(&["EXPIRE", key, "1000"]);
        there.ask(&["PEXPIRETIME", key])
    });
    there.ask(&["SELECT", "3"]);
    there.ask(&["MSET", "a", "1", "b", "2"]);

    // A collection takes ten round trips, so a second at least.
    let relay = Relay::start(&redis.address.to_string(), Duration::from_millis(50), |_| {});
    let output =
        logdrive(&["import", &format!("redis://{}", relay.address), "--addr", &to.address(1).to_string()]);
    let said = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.code() == Some(DONE) && said.contains("3 keys copied"), "{said}");
    assert!(said.contains("database 3 has 2 keys") && !said.contains("database 0"), "{said}");
    let mut here = Client::connect(to.address(1));
    for (key, end) in keys.into_iter().zip(ends) {
        let (Reply::Integer(end), Reply::Integer(copied)) = (end, here.ask(&["PEXPIRETIME", key])) else {
            panic!("{key} has no expiry time");
        };
        // The two clocks are read in whole milliseconds.
        assert!((end - 100_000..end + 20).contains(&copied), "{key}: {end} became {copied}");
    }
}

#[test]
#[ignore = "needs redis-server 7"]
fn import_copies_streams_with_groups_and_pending_entries() {
    let redis = Redis::start_alone();
    let (to, mut there) = (redis_common::Cluster::start(1, 1, 2), Client::connect(redis.address));
    let ask = |client: &mut Client, line: &str| client.ask(&line.split(' ').collect::<Vec<_>>());
    there.ask(&[
        "EVAL",
        "for n = 1, 1100 do redis.call('XADD', 's', n .. '-1', 'n', n, 'empty', '') end",
        "0",
    ]);
    let history = "XGROUP CREATE s one 0, XGROUP CREATE s two $, XGROUP CREATECONSUMER s two unused, XDEL s 1100-1, \
        XREADGROUP GROUP one a COUNT 20 STREAMS s >, XACK s one 2-1, XCLAIM s one b 0 3-1 IDLE 5000000, EXPIRE s 1000, \
        XGROUP CREATE empty group $ MKSTREAM, XADD trimmed MAXLEN 0 7-7 a b";
    history.split(", ").for_each(|line| assert!(!matches!(ask(&mut there, line), Reply::Error(_)), "{line}"));
    let mut here = Client::connect(to.address(1));
    ask(&mut here, "SET s replaced");

    let output =
        logdrive(&["import", &format!("redis://{}", redis.address), "--addr", &to.address(1).to_string()]);
    assert_eq!(output.status.code(), Some(DONE), "{}", text(&output.stderr));
    let reads = "XRANGE s - +, XINFO GROUPS s, XPENDING s one, XINFO GROUPS empty, TYPE trimmed, XADD trimmed 7-* a b, \
        XADD s 1100-* a b, XREADGROUP GROUP one a COUNT 2 STREAMS s >, XAUTOCLAIM s one c 4000000 0 JUSTID";
    for line in reads.split(", ") {
        assert_eq!(ask(&mut here, line), ask(&mut there, line), "{line}");
    }
    let Reply::Array(pending) = ask(&mut here, "XPENDING s one 3-1 3-1 1") else { panic!() };
    assert!(matches!(&pending[..], [Reply::Array(entry)] if entry[3] == Reply::Integer(2)), "{pending:?}");
    assert!(matches!(ask(&mut here, "TTL s"), Reply::Integer(1..=1_000)));
}
