//! Nodes near their memory limit split and take groups only as far as they have room.

use logdrive_testkit_processes::{Cluster, Shape, edit};
use redis::Commands;

use super::admin::DONE;
use super::placement::{done, expect, key_in, restart};

const FAILED: i32 = 1;

#[test]
fn split_and_move_fail_with_the_node_that_lacks_memory() {
    const LIMIT: &str = "memory_bytes_max = 900000000";
    let more = format!("[clients]\n{LIMIT}\n").leak();
    let mut cluster = Cluster::start(Shape { groups: 2, more, ..Shape::default() });
    for group in 0..2 {
        let () = cluster.client().set(key_in(group, 2), "v").unwrap();
    }
    done(&cluster, "group move 2 --to 1,2");
    cluster.nodes[2].stop();
    edit(&cluster.nodes[2].config, LIMIT, "memory_bytes_max = 1000");
    restart(&mut cluster, &[2]);
    cluster.nodes.iter().for_each(|node| node.wait_for_peers(2));
    cluster.wait_for_leaders();
    done(&cluster, "node list");
    expect(&cluster, "group split 1", FAILED, "node 3 lacks memory for this group");
    expect(&cluster, "group move 2 --to 1,2,3", FAILED, "node 3 lacks memory for this group");
    expect(&cluster, "group split 2", DONE, "done");
}

#[test]
#[ignore = "long"]
fn split_copies_nothing() {
    const DATA_KIB: u64 = 96 << 10;
    let cluster = Cluster::start(Shape { nodes: 1, groups: 1, ..Shape::default() });
    let (mut client, upper) = (cluster.client(), key_in(1, 2));
    for n in 0..DATA_KIB / 256 {
        let _: u64 = client.setrange(format!("{{{upper}}}{n}"), (256 << 10) - 1, "v").unwrap();
    }
    done(&cluster, "group snapshot 1");
    let before = cluster.nodes[0].peak_resident_bytes();
    expect(&cluster, "group split 1 --at 8192", DONE, "done");
    let grown = cluster.nodes[0].peak_resident_bytes().saturating_sub(before) >> 10;
    assert!(grown < DATA_KIB / 2, "the peak grew by {grown} KiB");
}
