//! Blocking commands on nodes that share a process with other users of their engines.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use logdrive::kv::{AnyCommand, Operation};
use logdrive_shard::GroupId;
use logdrive_testkit_base::wait::{eventually, now, patience};

use crate::redis_common::{Client, Cluster, Reply};

#[test]
fn write_that_another_node_forwards_wakes_a_waiter() {
    let cluster = Cluster::start_steady(2, 1, 1);
    let (leader, follower) = (cluster.address(cluster.leader_of("q")), cluster.follower_of("q"));
    let mut waiter = Client::connect(leader);
    waiter.send(&["BLPOP", "q", "0"]);
    eventually("the client waits", || {
        Client::connect(leader).ask(&["INFO", "clients"]).text().contains("blocked_clients:1").then_some(())
    });
    let mut push = Vec::new();
    AnyCommand::Call { operation: Operation::RPush, arguments: &[b"q", b"job"] }.encode_timed(&mut push);
    let client = cluster.engine(follower).client(GroupId(1));
    futures_lite::future::block_on(client.propose_by(push, now() + patience())).unwrap();
    assert_eq!(waiter.receive(), Reply::Array(vec![Reply::bulk("q"), Reply::bulk("job")]));
}
