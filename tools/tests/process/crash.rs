//! Nodes are killed with `kill -9` under load: nothing that was acknowledged is lost.

use logdrive_shard::Random;
use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Cluster, Node, Shape, final_reply};
use redis::Commands;
use rustix::process::Signal;

use super::load::{Acknowledged, check_cluster, check_node, under_load, wait_for_writes};

/// Kills, each of a random node.
const ROUNDS: u64 = 5;
/// The seed fixes the order of the victims, but not the timing.
const SEED: u64 = 0x5eed;

/// Writes under load while `events` happen, and then looks for every acknowledged write: through the leaders, and on each node
/// once all have caught up.
fn check_under_load(shape: Shape, events: impl FnOnce(&mut Cluster, &Acknowledged)) {
    let mut cluster = Cluster::start(shape);
    let written = under_load(&mut cluster, events);
    cluster.wait_for_leaders();
    cluster.wait_for_equal_digests();
    check_cluster(&cluster.addresses(), &written);
    cluster.nodes.iter().for_each(|node| check_node(node, &written));
}

#[test]
#[ignore = "long"]
fn nothing_acknowledged_is_lost_when_random_nodes_are_killed() {
    // With segments of the default size.
    check_under_load(Shape { more: "[log]\n", ..Shape::default() }, |cluster, acknowledged| {
        let mut random = Random::new(SEED);
        for _ in 0..ROUNDS {
            wait_for_writes(acknowledged);
            let victim = random.below(cluster.shape.nodes.into()) as usize;
            cluster.nodes[victim].kill();
            wait_for_writes(acknowledged);
            cluster.nodes[victim].spawn(false);
            cluster.nodes[victim].wait_ready();
        }
    });
}

#[test]
#[ignore = "long"]
fn nothing_acknowledged_is_lost_when_all_nodes_are_killed_at_once() {
    check_under_load(Shape { cores: 2, ..Shape::default() }, |cluster, acknowledged| {
        for _ in 0..ROUNDS {
            wait_for_writes(acknowledged);
            cluster.nodes.iter().for_each(|node| node.signal(Signal::KILL));
            cluster.nodes.iter_mut().for_each(|node| _ = node.wait_end());
            cluster.nodes.iter_mut().for_each(|node| node.spawn(false));
            cluster.nodes.iter_mut().for_each(Node::wait_ready);
        }
    });
}

#[test]
#[ignore = "long"]
fn quorum_loss_serves_stale_reads_and_one_restart_restores_writes() {
    let mut cluster = Cluster::start(Shape::default());
    cluster.client().set::<_, _, ()>("key", "value").unwrap();
    cluster.wait_for_equal_digests();
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    let mut survivor = cluster.nodes[2].connect().unwrap();
    let mut last = String::new();
    let refused = wait_for("the survivor to know that it is alone", || {
        let set: redis::RedisResult<()> = redis::cmd("SET").arg("key").arg("lost?").query(&mut survivor);
        let error = set.expect_err("one of three acknowledged a write");
        if error.to_string() != last {
            last = error.to_string();
            println!("the survivor says: {last}");
        }
        // The survivor redirects to the dead leader until it notices the failure.
        error.code().filter(|code| *code != "MOVED").map(str::to_owned)
    });
    assert!(["CLUSTERDOWN", "INDETERMINATE"].contains(&refused.as_str()), "{refused}");
    redis::cmd("READONLY").exec(&mut survivor).unwrap();
    assert_eq!(final_reply(|| survivor.get::<_, String>("key")).unwrap(), "value");
    cluster.nodes[0].spawn(false);
    cluster.nodes[0].wait_ready();
    cluster.wait_for_leaders();
    cluster.client().set::<_, _, ()>("key", "new").unwrap();
}
