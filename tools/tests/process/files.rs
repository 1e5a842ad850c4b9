//! Clients and the log share the open files of the process.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use logdrive_testkit_base::wait::patience;
use logdrive_testkit_processes::{Cluster, Node, Shape, final_reply};

use super::admin::{UNWELL, wait_for_output};
use super::doctor::wait_for_no_findings;

/// A log that opens another segment every few writes.
const SMALL_SEGMENTS: &str = "[log]\nsegment_bytes = \"1 MiB\"\nbatch_bytes = \"64 KiB\"\nbudget_bytes = \"64 MiB\"\n\
    [limits]\npayload_bytes = \"256 KiB\"\n";

/// One node, started with these limits.
fn start(limits: &str) -> Cluster {
    let shape = Shape { nodes: 1, groups: 4, more: SMALL_SEGMENTS, ..Shape::default() };
    let mut cluster = Cluster::prepare(shape);
    cluster.nodes[0].spawn_limited(limits);
    cluster.nodes[0].wait_ready();
    cluster.wait_for_leaders();
    cluster
}

/// Connects and sends PING. Returns the connection and the reply.
fn greet(node: &Node) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(&node.clients).unwrap();
    stream.set_read_timeout(Some(patience())).unwrap();
    // A client that is turned away may find the connection closed already.
    let _ = stream.write_all(b"PING\r\n");
    let mut line = String::new();
    let _ = BufReader::new(&stream).read_line(&mut line);
    (stream, line)
}

#[test]
fn a_node_raises_its_limit_on_open_files() {
    let mut cluster = start("ulimit -Sn 256");
    let clients: Vec<_> = (0..400).map(|_| greet(&cluster.nodes[0])).collect();
    assert!(clients.iter().all(|(_, line)| line == "+PONG\r\n"), "{:?}", clients.last());
    drop(clients);
    cluster.nodes[0].stop();
}

#[test]
#[ignore = "long"]
fn clients_cannot_exhaust_file_descriptors_needed_by_log() {
    let mut cluster = start("ulimit -n 320");
    let mut writer = cluster.nodes[0].connect().unwrap();
    // Open more connections than there are descriptors, and keep the accepted ones open.
    let clients: Vec<_> = (0..400).map(|_| greet(&cluster.nodes[0])).collect();
    let let_in = clients.iter().filter(|(_, line)| line == "+PONG\r\n").count();
    assert!((50..300).contains(&let_in), "{let_in}");
    let refused =
        clients.iter().find(|(_, line)| line.starts_with("-ERR max number of clients reached: the last"));
    assert!(refused.is_some_and(|(_, line)| line.contains("ulimit -n")), "{:?}", clients.last());
    let silent: Vec<_> = (0..40).map(|_| TcpStream::connect(&cluster.nodes[0].clients).unwrap()).collect();
    for command in ["status", "doctor"] {
        wait_for_output(&cluster.nodes[0], &[command], UNWELL, &["refuses new clients", "320 open files"]);
    }
    let backups = cluster.nodes[0].dir.with_file_name("backups");
    wait_for_output(&cluster.nodes[0], &["backup", backups.to_str().unwrap()], 0, &["is complete"]);
    drop(silent);
    let value = "x".repeat(200_000);
    for n in 0..150 {
        let set = final_reply(|| redis::cmd("SET").arg(n % 8).arg(&value).exec(&mut writer));
        set.unwrap_or_else(|error| panic!("write {n}: {error}: {}", cluster.nodes[0].stderr()));
    }
    drop(clients);
    wait_for_no_findings(&cluster.nodes[0]);
    cluster.nodes[0].stop();
}
