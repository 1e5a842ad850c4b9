//! Clients that wait in blocking commands, on real sockets and through the changes of a cluster.

use std::io::Write;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape};
use redis::{Commands, Connection, FromRedisValue, InfoDict, RedisResult, Value};
use rustix::process::Signal;

use super::load::StopGuard;
use super::placement::{done, key_in, words};
use super::ranges::start;

const WORKERS: usize = 4;

fn blocked(node: &Node) -> Option<usize> {
    redis::cmd("INFO").arg("clients").query::<InfoDict>(&mut node.connect()?).ok()?.get("blocked_clients")
}

#[track_caller]
fn wait_for_blocked(node: &Node, count: usize) {
    wait_for(&format!("{count} blocked clients"), || (blocked(node) == Some(count)).then_some(()));
}

fn send(connection: &mut Connection, line: &str) {
    connection.send_packed_command(&redis::Cmd::new().arg(words(line)).get_packed_command()).unwrap();
}

fn receive<T: FromRedisValue>(connection: &mut Connection) -> RedisResult<T> {
    Ok(redis::from_redis_value(connection.recv_response()?.extract_error()?)?)
}

/// A new client, which waits as number `count`.
fn waiter(node: &Node, line: &str, count: usize) -> Connection {
    let mut connection = node.connect().unwrap();
    send(&mut connection, line);
    wait_for_blocked(node, count);
    connection
}

#[test]
fn waiters_of_all_cores_are_served_in_order_and_those_that_left_are_skipped() {
    for more in ["", "[store]\nengine = \"disk\"\nreserve_bytes = 0\n"] {
        let mut cluster = Cluster::start(Shape { nodes: 1, cores: 2, more, ..Shape::steady(2) });
        let node = &cluster.nodes[0];
        let mut client = node.connect().unwrap();
        retry("the feature level", || client.blpop::<_, Value>("q", 0.001));

        // One hangs up behind requests that the node has not read. The other resets, because it has not read a reply.
        for (before, behind) in [("", "DEL q\r\n".repeat(2_000)), ("PING\r\n", String::new())] {
            let mut stream = TcpStream::connect(&node.clients).unwrap();
            stream.write_all(format!("{before}BLPOP q 0\r\n").as_bytes()).unwrap();
            wait_for_blocked(node, 1);
            stream.write_all(behind.as_bytes()).unwrap();
            drop(stream);
            wait_for_blocked(node, 0);
        }

        // The kernel spreads the connections over the cores.
        let mut waiters = Vec::from_iter((1..=12).map(|count| waiter(node, "BLPOP {q}none q 0", count)));
        client.rpush::<_, _, ()>("q", Vec::from_iter(0..11)).unwrap();
        for (expected, waiter) in waiters[..11].iter_mut().enumerate() {
            assert_eq!(receive::<(String, usize)>(waiter).unwrap().1, expected);
        }

        redis::Cmd::new().arg(words("XGROUP CREATE s g $ MKSTREAM")).exec(&mut client).unwrap();
        let readers = [("XREAD BLOCK 0 STREAMS s $", 2), ("XREADGROUP GROUP g c BLOCK 0 STREAMS s >", 3)];
        let readers = readers.map(|(line, count)| waiter(node, line, count));
        redis::Cmd::new().arg(words("XADD s 7-1 f v")).exec(&mut client).unwrap();
        for mut reader in readers {
            assert!(format!("{:?}", receive::<Value>(&mut reader)).contains("7-1"));
        }

        cluster.nodes[0].stop();
        assert!(receive::<Value>(&mut waiters[11]).unwrap_err().to_string().contains("stopping"));
    }
}

/// Moves jobs until `stop`, on whichever node accepts that. It never gives up on a wait by itself.
fn work(addresses: &[String], (queue, finished): (&str, &str), stop: &AtomicBool) {
    for address in addresses.iter().cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
        if let Ok(mut connection) =
            redis::Client::open(format!("redis://{address}")).unwrap().get_connection()
        {
            while connection.brpoplpush::<_, _, Value>(queue, finished, 0.0).is_ok() {}
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Waits until all workers wait on the leader of `queue`, which must be among `nodes`. Returns its position.
#[track_caller]
fn wait_for_workers(cluster: &Cluster, nodes: &[usize], queue: &str) -> usize {
    let has_workers = |node: &Node| {
        blocked(node) == Some(WORKERS)
            && node.connect().is_some_and(|mut it| it.llen::<_, u64>(queue).is_ok())
    };
    wait_for("all workers on the leader", || {
        nodes.iter().copied().find(|at| has_workers(&cluster.nodes[*at]))
    })
}

#[test]
#[ignore = "long"]
fn waiters_follow_their_key_through_splits_moves_merges_and_lost_leaders() {
    let (queue, stop) = (key_in(3, 4), AtomicBool::new(false));
    let finished = format!("{{{queue}}}finished");
    std::thread::scope(|scope| {
        // The workers end when the cluster is dropped.
        let (mut cluster, _guard) = (start("[clients]\npark_ms = 1000\n"), StopGuard(&stop));
        for _ in 0..WORKERS {
            let addresses = Vec::from_iter(cluster.nodes.iter().map(|node| node.clients.clone()));
            let (keys, stop) = ((&*queue, &*finished), &stop);
            scope.spawn(move || work(&addresses, keys, stop));
        }
        let serve = |cluster: &Cluster, nodes: &[usize], job: &str| {
            wait_for_workers(cluster, nodes, &queue);
            let mut client = cluster.client();
            client.lpush::<_, _, ()>(&queue, job).unwrap();
            wait_for(job, || client.lindex::<_, String>(&finished, 0).ok().filter(|last| last == job));
            wait_for_workers(cluster, nodes, &queue)
        };
        serve(&cluster, &[0, 1, 2], "start");
        // The last node keeps its keys on disk.
        for (line, nodes) in [
            ("group split 2", &[0, 1, 2][..]),
            ("group move 3 --to 3", &[2]),
            ("group move 3 --to 1,2", &[0, 1]),
            ("group move 3 --to 1,2,3", &[0, 1, 2]),
            ("group merge all", &[0, 1, 2]),
        ] {
            done(&cluster, line);
            serve(&cluster, nodes, line);
        }

        let leader = wait_for_workers(&cluster, &[0, 1, 2], &queue);
        let others = Vec::from_iter((0..3).filter(|at| *at != leader));
        let mut cut_off = cluster.nodes[leader].connect().unwrap();
        send(&mut cut_off, &format!("BLPOP {{{queue}}}none 0"));
        others.iter().for_each(|at| cluster.nodes[*at].signal(Signal::STOP));
        let error = receive::<Value>(&mut cut_off).unwrap_err();
        assert!(matches!(error.code(), Some("CLUSTERDOWN" | "MOVED")), "{error}");
        others.iter().for_each(|at| cluster.nodes[*at].signal(Signal::CONT));

        let leader = serve(&cluster, &[0, 1, 2], "cut off");
        cluster.nodes[leader].kill();
        serve(&cluster, &Vec::from_iter((0..3).filter(|at| *at != leader)), "killed");
    });
}
