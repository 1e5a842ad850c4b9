//! A node at its memory limit refuses commands that need more, and keeps running.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use logdrive_testkit_base::wait::{patience, retry, wait_for};
use logdrive_testkit_processes::{Cluster, Shape, edit, final_reply};
use redis::Commands;

use super::doctor::{has_findings, wait_for_no_findings};
use super::placement::restart;

#[test]
#[ignore = "long"]
fn node_out_of_memory_serves_reads_and_recovers_after_deletes() {
    let more = "[clients]\nmemory_bytes_max = 200000000\n";
    let mut cluster = Cluster::start(Shape { nodes: 1, groups: 4, more, ..Shape::default() });
    let mut client = cluster.nodes[0].connect().unwrap();
    let value = "x".repeat(500_000);
    let set = |client: &mut redis::Connection, n: u32| {
        final_reply(|| redis::cmd("SET").arg(n).arg(&value).exec(client))
    };
    let mut taken = 0;
    // Memory that was needed only for a moment may have caused the refusal, and be free again.
    retry("the finding", || {
        let refused;
        (taken, refused) = (taken..1_000)
            .find_map(|n| set(&mut client, n).err().map(|error| (n, error)))
            .expect("memory has an end");
        assert_eq!(refused.code(), Some("OOM"), "{refused}");
        assert!(taken > 50, "{taken}");
        has_findings(&cluster.nodes[0], &[("memory", "in use")])
    });
    let read: String = redis::cmd("GET").arg(0).query(&mut client).unwrap();
    assert!(read == value);
    for n in 0..taken {
        let deleted: u32 = redis::cmd("DEL").arg(n).query(&mut client).unwrap();
        assert_eq!(deleted, 1);
    }
    wait_for("writes go on", || set(&mut client, 0).ok());
    wait_for_no_findings(&cluster.nodes[0]);
    cluster.nodes[0].stop();
}

#[test]
#[ignore = "long"]
fn large_replies_to_many_clients_stay_within_the_memory_limit() {
    const LIMIT_KIB: u64 = 256 << 10;
    const REQUESTS: usize = 12;
    for more in [
        "[clients]\nmemory_bytes_max = \"256 MiB\"\n",
        "[clients]\nmemory_bytes_max = \"256 MiB\"\n[store]\nengine = \"disk\"\nmemory_bytes = \"32 MiB\"\n",
    ] {
        // A read fails if it waits three election timeouts for the store, and a job with these reads can take a second.
        let cluster = Cluster::start(Shape { nodes: 1, cores: 2, more, ..Shape::steady(4) });
        let node = &cluster.nodes[0];
        let mut client = node.connect().unwrap();
        for field in 0..4 {
            final_reply(|| {
                redis::cmd("HSET").arg("h").arg(field).arg(vec![b'x'; 1_000_000]).exec(&mut client)
            })
            .unwrap();
        }
        let reply_bytes = "*8\r\n".len() + 4 * ("$1\r\n0\r\n$1000000\r\n\r\n".len() + 1_000_000);
        std::thread::scope(|threads| {
            for n in 0..24 {
                let request = if n % 4 == 0 { "MULTI\r\nHGETALL h\r\nEXEC\r\n" } else { "HGETALL h\r\n" };
                let framing = if n % 4 == 0 { "+OK\r\n+QUEUED\r\n*1\r\n".len() } else { 0 };
                let mut stream = TcpStream::connect(&node.clients).unwrap();
                threads.spawn(move || {
                    stream.set_read_timeout(Some(patience())).unwrap();
                    stream.write_all((request.repeat(REQUESTS) + "QUIT\r\n").as_bytes()).unwrap();
                    let lines = BufReader::new(stream).lines().map(Result::unwrap);
                    let checked = lines.inspect(|line| assert!(!line.starts_with('-'), "{line} with {more}"));
                    let received: usize = checked.map(|line| line.len() + 2).sum();
                    assert_eq!(received, REQUESTS * (framing + reply_bytes) + "+OK\r\n".len());
                });
            }
        });
        let peak_kib = node.peak_resident_bytes() >> 10;
        assert!(peak_kib < LIMIT_KIB * 115 / 100, "{peak_kib} KiB with {more}");
    }
}

#[test]
#[ignore = "long"]
fn read_that_would_load_too_much_from_disk_is_refused() {
    let more =
        "[clients]\nmemory_bytes_max = \"80 MiB\"\n[store]\nengine = \"disk\"\nmemory_bytes = \"4 MiB\"\n";
    let cluster = Cluster::start(Shape { nodes: 1, groups: 1, more, ..Shape::default() });
    let (mut client, element) = (cluster.nodes[0].connect().unwrap(), vec![b'x'; 500_000]);
    (0..80).for_each(|_| retry("a push", || client.rpush::<_, _, ()>("list", &element)));
    let refused = final_reply(|| redis::cmd("LPOS").arg("list").arg("absent").exec(&mut client)).unwrap_err();
    assert_eq!(refused.code(), Some("OOM"), "{refused}");
    assert!(client.lindex::<_, Vec<u8>>("list", 49).unwrap() == element);
    assert!(cluster.nodes[0].stderr().contains("memory_bytes_max is so low"));
}

#[test]
#[ignore = "long"]
fn node_with_less_memory_than_its_peers_catches_up_only_after_deletes() {
    const LIMIT: &str = "memory_bytes_max = \"2 GiB\"";
    const SMALL_BYTES: u64 = 256 << 20;
    let more = format!("[clients]\n{LIMIT}\n").leak();
    let mut cluster = Cluster::start(Shape { groups: 2, more, ..Shape::default() });
    let mut client = cluster.client();
    let _: () = retry("a write", || client.set("first", 1));
    cluster.nodes[2].stop();
    (0..100).for_each(|key| retry("a write", || client.setrange::<_, _, ()>(key, (4 << 20) - 1, "x")));
    edit(&cluster.nodes[2].config, LIMIT, &format!("memory_bytes_max = {SMALL_BYTES}"));
    restart(&mut cluster, &[2]);
    wait_for("a refusal", || cluster.nodes[2].stderr().contains("no memory for entries").then_some(()));
    (5..100).for_each(|key| retry("a delete", || client.del::<_, ()>(key)));
    cluster.wait_for_equal_digests();
    let peak = cluster.nodes[2].peak_resident_bytes();
    assert!(peak <= SMALL_BYTES * 115 / 100, "{} MiB", peak >> 20);
}

const MIB: u64 = 1 << 20;

fn small_node() -> (Cluster, redis::Connection) {
    let more = "[clients]\nmemory_bytes_max = \"256 MiB\"\n";
    let cluster = Cluster::start(Shape { nodes: 1, groups: 4, more, ..Shape::default() });
    let client = cluster.nodes[0].connect().unwrap();
    (cluster, client)
}

/// Sends commands for the numbers from `first` on, and returns the number of the first that finds the node full.
fn until_full(client: &mut redis::Connection, first: usize, command: impl Fn(usize) -> redis::Cmd) -> usize {
    let refusal = |n| final_reply(|| command(n).exec(client)).err().map(|error| (n, error));
    let (n, error) = (first..1_000).find_map(refusal).expect("memory has an end");
    assert_eq!(error.code(), Some("OOM"), "{error}");
    n
}

#[test]
#[ignore = "long"]
fn scattered_deletes_make_room_for_values_of_another_size() {
    let (mut cluster, mut client) = small_node();
    // Half a megabyte, in values of one size.
    let batch = |bytes: usize, n: usize| {
        let mut command = redis::cmd("MSET");
        (0..500_000 / bytes)
            .for_each(|at| _ = command.arg(format!("{{{n}}}{bytes}-{at}")).arg(vec![b'x'; bytes]));
        command
    };
    let small = until_full(&mut client, 0, |n| batch(2_000, n));
    for n in 0..small {
        let keys = Vec::from_iter((0..250).filter(|at| at % 4 > 0).map(|at| format!("{{{n}}}2000-{at}")));
        retry("a delete", || client.del::<_, ()>(&keys));
    }
    let mut large = 0;
    wait_for("half of the memory to be used again", || {
        large = until_full(&mut client, large, |n| batch(20_000, n));
        (large > small / 2).then_some(())
    });
    assert!(cluster.nodes[0].peak_resident_bytes() < 256 * MIB * 115 / 100);
    cluster.nodes[0].stop();
}

#[test]
#[ignore = "long"]
fn commands_that_a_full_node_accepts_do_not_overfill_it() {
    let (mut cluster, mut client) = small_node();
    (0..1_000).for_each(|n| retry("a key", || client.set::<_, _, ()>(format!("{{{n}}}"), "")));
    let name = "x".repeat(500_000);
    until_full(&mut client, 0, |n| {
        redis::cmd("RENAME").arg(format!("{{{n}}}")).arg(format!("{{{n}}}{name}")).clone()
    });
    retry("a flush", || redis::cmd("FLUSHALL").exec(&mut client));
    retry("a write", || client.set::<_, _, ()>("key", "value"));
    cluster.nodes[0].stop();
}
