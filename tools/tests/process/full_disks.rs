//! Nodes on small file systems, which fill up.

use logdrive_testkit_base::mounting_tests;
use logdrive_testkit_base::sweep::sweep;
use logdrive_testkit_base::wait::{now, patience, wait_for};
use logdrive_testkit_processes::{Cluster, Mounted, Node, Shape, logdrive, text};
use redis::Commands;

use super::admin::{DONE, ask};

/// A log that needs no more than a small file system has.
pub(super) const SMALL: &str = "[log]\nsegment_bytes = \"1 MiB\"\nbatch_bytes = \"64 KiB\"\nbudget_bytes = \"10 MiB\"\n\
     [limits]\npayload_bytes = \"64 KiB\"\n[snapshots]\nevery_bytes = \"1 MiB\"\n";

/// Writes a range of keys, retrying brief refusals.
fn write(cluster: &Cluster, from: u64, to: u64) {
    let mut client = cluster.addresses().client();
    let value = "v".repeat(8 << 10);
    for n in from..to {
        wait_for(&format!("write {n}"), || client.set::<_, _, ()>(format!("key:{}", n % 50), &value).ok());
    }
}

mounting_tests!(
    node_starts_on_full_disk_and_leads_again_when_space_returns,
    one_orphaned_group_and_lost_node_do_not_block_other_writes
);

fn node_starts_on_full_disk_and_leads_again_when_space_returns() {
    let shape = Shape { groups: 8, more: SMALL, ..Shape::default() };
    let mut cluster = Cluster::prepare(shape);
    let disk = Mounted::new(&cluster.nodes[0].dir, 64 << 20);
    cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
    cluster.nodes.iter_mut().for_each(|node| node.wait_ready());
    cluster.wait_for_leaders();
    write(&cluster, 0, 100);
    cluster.nodes[0].kill();
    disk.fill();
    // Each start must write durable state before the node sends any message.
    for _ in 0..3 {
        cluster.nodes[0].spawn(false);
        cluster.nodes[0].wait_ready();
        cluster.nodes[0].kill();
    }
    cluster.nodes[0].spawn(false);
    cluster.nodes[0].wait_ready();
    write(&cluster, 100, 150);
    let mut reader = cluster.nodes[0].connect().unwrap();
    redis::cmd("READONLY").exec(&mut reader).unwrap();
    wait_for("a read from the node", || reader.get::<_, Option<String>>("key:1").ok().flatten());
    disk.make_room();
    cluster.wait_for_equal_digests();
    wait_for("leaders on the node that was full", || {
        cluster.nodes[0].count("leaders").filter(|leaders| *leaders > 0)
    });
    write(&cluster, 150, 200);
    cluster.nodes.iter_mut().for_each(|node| node.stop());
}

/// The log's budget in [`SMALL`].
const BUDGET_BYTES: u64 = 10 << 20;
const GROUPS: u64 = 8;

/// Keys of all groups but the last.
fn keys_of_healthy_groups(node: &Node) -> Vec<String> {
    let mut connection = node.connect().unwrap();
    let mut group_of = |key: &String| {
        let slot: u64 = redis::cmd("CLUSTER").arg("KEYSLOT").arg(key).query(&mut connection).unwrap();
        slot * GROUPS / 16_384 + 1
    };
    (0..100).map(|n| format!("key:{n}")).filter(|key| group_of(key) < GROUPS).collect()
}

fn one_orphaned_group_and_lost_node_do_not_block_other_writes() {
    let mut cluster = Cluster::prepare(Shape { groups: GROUPS, more: SMALL, ..Shape::default() });
    let mut disks = Vec::new();
    for node in &cluster.nodes {
        disks.push(Mounted::new(&node.dir, 64 << 20));
    }
    cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
    cluster.nodes.iter_mut().for_each(|node| node.wait_ready());
    cluster.wait_for_leaders();
    // The last group has voters 1 and 2, and node 1 is lost.
    // The change is refused while node 1 or 2 is out of contact, as on a busy machine.
    wait_for("the removal", || {
        (ask(&cluster, &["group", "remove", "8", "3", "--wait"]).0 == DONE).then_some(())
    });
    let keys = keys_of_healthy_groups(&cluster.nodes[0]);
    write(&cluster, 0, 100);
    cluster.nodes[0].kill();
    wait_for("leaders of all other groups", || {
        let leaders = cluster.leaders();
        (leaders == GROUPS - 1).then_some(())
    });
    let mut client = cluster.addresses().client();
    let value = "v".repeat(60_000);
    // More than the file systems hold.
    for n in 0..sweep(20).max(7) * BUDGET_BYTES / value.len() as u64 {
        let key = &keys[n as usize % keys.len()];
        // Such a small log may be full for a moment, while a busy machine takes snapshots.
        let until = now() + patience();
        while let Err(error) = client.set::<_, _, ()>(key, &value) {
            let status = logdrive(&["status", "--addr", &cluster.nodes[1].clients]);
            assert!(now() < until, "write {n}: {error}: {}", text(&status.stdout));
        }
    }
    cluster.nodes[0].spawn(false);
    cluster.nodes[0].wait_ready();
    cluster.wait_for_leaders();
    write(&cluster, 0, 100);
    cluster.nodes.iter_mut().for_each(|node| node.stop());
}
