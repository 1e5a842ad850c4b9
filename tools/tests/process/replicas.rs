//! Clients that read from replicas find them, each under one address with one role.

use std::collections::BTreeSet;

use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::{patience, retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, final_reply};
use redis::Value;

/// Starts a cluster with replica addresses, and returns those too.
fn start() -> (Cluster, Vec<String>) {
    let mut cluster = Cluster::prepare(Shape { groups: 12, ..Shape::default() });
    let replicas: Vec<String> = cluster.nodes.iter().map(|_| format!("127.0.0.1:{}", free_port())).collect();
    for config in cluster.nodes.iter().map(|node| &node.config) {
        for (node, replica) in cluster.nodes.iter().zip(&replicas) {
            let line = format!("clients = \"{}\"\n", node.clients);
            edit(config, &line, &format!("{line}replicas = \"{replica}\"\n"));
        }
    }
    cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    cluster.wait_for_leaders();
    (cluster, replicas)
}

/// The addresses that CLUSTER SLOTS names as masters and as replicas.
fn roles(slots: &Value) -> [BTreeSet<String>; 2] {
    let mut roles = [BTreeSet::new(), BTreeSet::new()];
    for run in slots.as_sequence().unwrap() {
        for (n, node) in run.as_sequence().unwrap()[2..].iter().enumerate() {
            let (host, port): (String, u16) =
                redis::from_redis_value(Value::Array(node.as_sequence().unwrap()[..2].to_vec())).unwrap();
            roles[n.min(1)].insert(format!("{host}:{port}"));
        }
    }
    roles
}

#[test]
fn cluster_clients_read_from_replicas() {
    let (mut cluster, replicas) = start();
    let mut connection = cluster.nodes[0].connect().unwrap();
    let expected: [BTreeSet<String>; 2] =
        [cluster.nodes.iter().map(|node| node.clients.clone()).collect(), replicas.iter().cloned().collect()];
    retry("every node as a master and as a replica", || {
        let found = roles(&redis::cmd("CLUSTER").arg("SLOTS").query(&mut connection).unwrap());
        assert!(found[0].is_subset(&expected[0]) && found[1].is_subset(&expected[1]), "{found:?}");
        (found == expected).then_some(()).ok_or_else(|| format!("{found:?}"))
    });

    let mut client = cluster.client();
    for n in 0..50 {
        redis::cmd("SET").arg(format!("key:{n}")).arg(n).exec(&mut client).unwrap();
    }
    // All three replicas serve every key, whichever node leads.
    for replica in &replicas {
        let client = redis::Client::open(format!("redis://{replica}")).unwrap();
        let mut connection = client.get_connection_with_timeout(patience()).unwrap();
        for n in 0..50 {
            wait_for("the write on the replica", || {
                let value: Option<u32> =
                    final_reply(|| redis::cmd("GET").arg(format!("key:{n}")).query(&mut connection)).unwrap();
                (value == Some(n)).then_some(())
            });
        }
    }
    let urls: Vec<String> = cluster.nodes.iter().map(|node| format!("redis://{}", node.clients)).collect();
    let client = redis::cluster::ClusterClientBuilder::new(urls)
        .read_routing_strategy(redis::cluster_read_routing::RandomReplicaStrategy)
        .build()
        .unwrap();
    let mut client = retry("a connection", || client.get_connection());
    for n in 0..50 {
        let value: u32 =
            final_reply(|| redis::cmd("GET").arg(format!("key:{n}")).query(&mut client)).unwrap();
        assert_eq!(value, n);
    }
    cluster.nodes.iter_mut().for_each(|node| node.stop());
}
