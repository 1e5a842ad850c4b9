//! A node at its memory limit refuses commands that need more, and keeps running.

use super::cluster::{Cluster, Shape};
use super::retry::final_reply;

#[test]
fn a_node_without_memory_takes_reads_and_deletes_and_writes_again_after_them() {
    let more = "[clients]\nmemory_bytes_max = 200000000\n";
    let mut cluster = Cluster::start(Shape { nodes: 1, groups: 4, more, ..Shape::default() });
    let mut client = cluster.nodes[0].connect().unwrap();
    let value = "x".repeat(500_000);
    let set = |client: &mut redis::Connection, n: u32| {
        final_reply(|| redis::cmd("SET").arg(n).arg(&value).exec(client))
    };
    let (taken, refused) = (0..1_000)
        .find_map(|n| set(&mut client, n).err().map(|error| (n, error)))
        .expect("memory has an end");
    assert_eq!(refused.code(), Some("OOM"), "{refused}");
    assert!(taken > 50, "{taken}");
    let read: String = redis::cmd("GET").arg(0).query(&mut client).unwrap();
    assert!(read == value);
    for n in 0..taken {
        let deleted: u32 = redis::cmd("DEL").arg(n).query(&mut client).unwrap();
        assert_eq!(deleted, 1);
    }
    super::cluster::wait_for("writes go on", || set(&mut client, 0).ok());
    cluster.nodes[0].stop();
}
