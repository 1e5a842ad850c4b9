//! `[clients] lease_reads`.

use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, final_reply};

fn lease_reads(node: &Node) -> u64 {
    let info: redis::InfoDict =
        redis::cmd("INFO").arg("logdrive").query(&mut node.connect().unwrap()).unwrap();
    info.get("lease_reads").unwrap()
}

#[test]
fn only_a_node_with_the_setting_reads_under_leases() {
    let mut cluster = Cluster::prepare(Shape { groups: 6, ..Shape::default() });
    edit(&cluster.nodes[0].config, "[timing]\n", "[clients]\nlease_reads = true\n[timing]\n");
    cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    cluster.wait_for_leaders();

    let (mut client, mut round) = (cluster.client(), 0);
    wait_for("reads on every node, and under a lease on the first", || {
        round += 1;
        for key in (0..20).map(|n| format!("key:{n}")) {
            redis::cmd("SET").arg(&key).arg(round).exec(&mut client).unwrap();
            assert_eq!(final_reply(|| redis::cmd("GET").arg(&key).query(&mut client)), Ok(round));
        }
        let all_read = cluster.nodes.iter().all(|node| node.count("reads") > Some(5));
        (all_read && lease_reads(&cluster.nodes[0]) > 0).then_some(())
    });
    assert_eq!([lease_reads(&cluster.nodes[1]), lease_reads(&cluster.nodes[2])], [0, 0]);
}
