//! A wiped node is replaced by one command, and a dead or frozen one by none.

use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Cluster, Mounted, Node, Shape, edit, logdrive, text};
use serde_json::{Value, json};

use super::admin::{REFUSED, TIMED_OUT, UNWELL, wait_for_groups, wait_for_output};
use super::doctor::wait_for_findings;
use super::load::{check_cluster, under_load, wait_for_writes};
use super::placement::{done, expect, grow, start_in_zones, wait_until_whole};

/// Wipes a node, and gives its addresses another number.
fn wipe(node: &mut Node, id: u32) {
    node.kill();
    std::fs::remove_dir_all(&node.dir).unwrap();
    for key in ["node", "id"] {
        edit(&node.config, &format!("\n{key} = {}\n", node.id), &format!("\n{key} = {id}\n"));
    }
    node.id = id;
}

fn voters(group: &Value) -> &Value {
    &group["configuration"]["voters"]
}

#[test]
#[ignore = "long"]
fn wiped_node_is_replaced_at_its_address() {
    let mut cluster = Cluster::start(Shape { groups: 4, ..Shape::default() });
    let written = under_load(&mut cluster, |cluster, acknowledged| {
        // Only the replicas that the old node has go to the new one.
        for line in ["group split 1", "group move 4 --to 1,2", "group move --catalog --to 1,2,3"] {
            done(cluster, line);
        }
        expect(cluster, "node replace 3 4", REFUSED, "node 3 already uses");
        expect(cluster, "node replace 3 2", REFUSED, "both vote in group 1");
        expect(cluster, "node replace 3 3", REFUSED, "cannot replace itself");
        expect(cluster, "node replace 9 4", REFUSED, "there is no node 9");

        // The command comes first.
        wipe(&mut cluster.nodes[2], 4);
        expect(cluster, "node replace 3 4 --wait 0", TIMED_OUT, "node 4 is registered, but does not run");
        cluster.nodes[2].spawn_to_join();
        let replaced = done(cluster, "node replace 3 4");
        assert_eq!((&replaced["groups"], &replaced["replaced_by"]), (&json!([1, 2, 3, 5]), &json!(4)));
        assert_eq!(done(cluster, "node replace 3 4")["groups"], json!([]));
        wait_for_groups(cluster, "4", |group| *voters(group) == json!([1, 2]));
        done(cluster, "group move 4 --to 1,2,4");
        wait_for_writes(acknowledged);

        // The new node comes first, with a file that still lists node 3.
        wipe(&mut cluster.nodes[1], 5);
        cluster.nodes[1].spawn_to_join();
        cluster.nodes[1].wait_ready();
        let at_newcomer = logdrive(&["node", "replace", "2", "5", "--addr", &cluster.nodes[1].clients]);
        assert!(text(&at_newcomer.stderr).contains("node 5 itself"), "{at_newcomer:?}");
        wait_for_findings(&cluster.nodes[0], &[("node_down", "node replace 2 NEW")]);
        done(cluster, "node replace 2 5");
    });
    wait_for_groups(&cluster, "all", |group| *voters(group) == json!([1, 4, 5]));
    assert_eq!(wait_until_whole(&cluster, 3)["placement"]["voters"], json!([1, 4, 5]));
    check_cluster(&cluster.addresses(), &written);
    done(&cluster, "group digest all");
}

#[test]
#[ignore = "long"]
fn dead_node_loses_its_replicas_unless_many_are_missing() {
    let more = "[placement]\nreplace_after = \"never\"\n";
    let mut cluster = start_in_zones(Shape { groups: 4, more, ..Shape::default() });
    grow(&mut cluster, 5);
    // The setting changes without a restart.
    cluster.nodes.iter().for_each(|node| edit(&node.config, "\"never\"", "\"3s\""));
    // Nodes 1 and 4 share a zone, and so do 2 and 5.
    done(&cluster, "group move 3 --to 1,3,5");
    done(&cluster, "group move 4 --to 2,3,4");
    let written = under_load(&mut cluster, |cluster, _| {
        [3, 4].into_iter().for_each(|at| cluster.nodes[at].kill());
        let is_held = |node: &Node| {
            node.stderr()
                .contains("too many nodes are missing: their replicas stay where they are down={4, 5}")
        };
        wait_for("the outage", || cluster.nodes.iter().any(is_held).then_some(()));
        wait_for_output(&cluster.nodes[0], &["status"], UNWELL, &[]);
        cluster.nodes[3].spawn(false);
        cluster.nodes[3].wait_ready();
        wait_for_groups(cluster, "3", |group| *voters(group) == json!([1, 2, 3]));
    });
    wait_for_groups(&cluster, "4", |group| *voters(group) == json!([2, 3, 4]));
    done(&cluster, "node remove 5");
    wait_until_whole(&cluster, 4);
    check_cluster(&cluster.addresses(), &written);
}

#[test]
#[ignore = "needs root and a loop device"]
fn frozen_node_keeps_answering_and_loses_its_replicas() {
    let more = "[placement]\nreplace_after = \"3s\"\n";
    let mut cluster = Cluster::prepare(Shape { groups: 4, more, ..Shape::default() });
    let disk = Mounted::new(&cluster.nodes[2].dir, 1 << 30);
    edit(&cluster.nodes[2].config, "disk_stall_ms = 60000", "disk_stall_ms = 3000");
    cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    wait_until_whole(&cluster, 3);
    grow(&mut cluster, 4);
    let written = under_load(&mut cluster, |cluster, acknowledged| {
        wait_for_writes(acknowledged);
        let _frozen = disk.freeze();
        wait_for_groups(cluster, "all", |group| *voters(group) == json!([1, 2, 4]));
        assert_eq!(wait_for("an answer of the frozen node", || cluster.nodes[2].count("leaders")), 0);
    });
    wait_until_whole(&cluster, 4);
    check_cluster(&cluster.addresses(), &written);
}
