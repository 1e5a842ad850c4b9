//! On SIGTERM a node transfers leadership and exits with 0, and its next start is quick.

use std::ops::Range;
use std::time::Duration;

use logdrive_testkit_base::wait::{now, patience, rerun_if_disturbed, wait_for};
use logdrive_testkit_processes::{Cluster, Shape};

/// With this preset no election starts within two seconds.
const ELECTION_BASE: Duration = Duration::from_secs(2);

/// Writes keys through a new client, which learns of the nodes that are there.
fn set(cluster: &Cluster, keys: Range<u32>) {
    let mut client = cluster.client();
    for n in keys {
        redis::cmd("SET").arg(format!("key:{n}")).arg(n).exec(&mut client).unwrap();
    }
}

#[test]
#[ignore = "long"]
fn sigterm_hands_over_leadership_and_exits_with_0() {
    rerun_if_disturbed(stop_and_restart_a_leader);
}

fn stop_and_restart_a_leader() -> Result<(), String> {
    let mut cluster = Cluster::start(Shape { timing: "wan", ..Shape::default() });
    wait_for("node 1 to lead something", || cluster.nodes[0].count("leaders").filter(|leaders| *leaders > 0));
    set(&cluster, 0..100);

    cluster.nodes[0].stop();
    let stopped = now();
    cluster.wait_for_leaders();
    let took = stopped.elapsed();
    if took >= ELECTION_BASE {
        return Err(format!(
            "leaders were found after {took:?}, so they may have been elected instead of handed over"
        ));
    }
    set(&cluster, 100..200);

    let started = now();
    cluster.nodes[0].spawn(false);
    cluster.nodes[0].wait_ready();
    if started.elapsed() >= patience() / 4 {
        return Err(format!("a clean start took {:?}", started.elapsed()));
    }
    cluster.wait_for_equal_digests();
    wait_for("node 1 to lead again", || cluster.nodes[0].count("leaders").filter(|leaders| *leaders > 0));
    cluster.nodes.iter_mut().for_each(|node| node.stop());
    Ok(())
}

#[test]
#[ignore = "long"]
fn cluster_restart_keeps_all_data() {
    let mut cluster = Cluster::start(Shape::default());
    set(&cluster, 0..500);
    cluster.nodes.iter_mut().for_each(|node| node.stop());
    cluster.nodes.iter_mut().for_each(|node| node.spawn(false));
    cluster.nodes.iter_mut().for_each(|node| node.wait_ready());
    cluster.wait_for_leaders();
    let mut client = cluster.client();
    for n in 0..500 {
        let value: Option<u32> = redis::cmd("GET").arg(format!("key:{n}")).query(&mut client).unwrap();
        assert_eq!(value, Some(n));
    }
}
