//! Commands on all keys give a complete answer or an error.

use std::collections::BTreeSet;

use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, logdrive, text};
use redis::{Commands, RedisResult};

fn scan(node: &Node) -> RedisResult<BTreeSet<u32>> {
    let (mut connection, mut cursor, mut keys) = (node.connect().unwrap(), 0_u64, BTreeSet::new());
    loop {
        let (next, found): (u64, Vec<u32>) = redis::cmd("SCAN").arg(cursor).query(&mut connection)?;
        keys.extend(found);
        cursor = next;
        if cursor == 0 {
            return Ok(keys);
        }
    }
}

#[test]
#[ignore = "long"]
fn scan_follows_moved_groups_and_fails_without_majority() {
    let more = "[clients]\npark_ms = 500\n";
    let mut cluster = Cluster::start(Shape { groups: 4, more, ..Shape::default() });
    let mut client = cluster.client();
    (0..100).for_each(|key| client.set::<_, _, ()>(key, 1).unwrap());
    let admin = cluster.nodes[0].clients.clone();
    for voters in ["1", "2,3"] {
        retry("the move", || {
            let output = logdrive(&["group", "move", "all", "--to", voters, "--addr", &admin]);
            output.status.success().then_some(()).ok_or_else(|| text(&output.stderr))
        });
    }
    assert_eq!(retry("a scan", || scan(&cluster.nodes[0])), (0..100).collect());
    cluster.nodes[2].kill();
    for node in &cluster.nodes[..2] {
        wait_for("the loss to be noticed", || scan(node).err());
        for words in [&["DBSIZE"][..], &["KEYS", "*"], &["FLUSHALL"]] {
            let error = wait_for("an error", || {
                redis::cmd(words[0]).arg(&words[1..]).exec(&mut node.connect()?).err()
            });
            assert!(matches!(error.code(), Some("CLUSTERDOWN" | "BUSY")), "{error}");
        }
    }
}
