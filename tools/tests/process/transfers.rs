//! Snapshot transfers between processes: one resumes after either end is killed, and one is relayed by a follower. The byte
//! counts come from the status.

use logdrive_shard::Random;
use logdrive_testkit_base::wait::{rerun_if_disturbed, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, edit};
use redis::Commands;
use serde_json::Value;

use super::admin::{DONE, ask, wait_for_groups};
use super::members::join_another;

const MIB: u64 = 1 << 20;
const VALUE_BYTES: usize = 64 << 10;
/// Transfers slow enough to observe several times, and snapshots only on request.
const SLOW: &str = "[snapshots]\nevery_entries = 0\nevery_bytes = 0\nkeep_trailing_entries = 2\n\
     transfer_bytes_per_s = \"6 MiB\"\ntransfer_window = \"256 KiB\"\n";
/// How much may be resent after a kill: incomplete chunks, chunks not yet on disk, and data in flight.
const AGAIN_MAX: u64 = 3 * MIB;

/// A poorly compressible value that differs for each key.
pub(super) fn value(n: u64) -> Vec<u8> {
    let mut random = Random::new(n);
    let word = || (random.next_u64() >> 29).to_le_bytes();
    std::iter::repeat_with(word).take(VALUE_BYTES / 8).flatten().collect()
}

pub(crate) fn write(cluster: &Cluster, keys: std::ops::Range<u64>) {
    let mut client = cluster.client();
    for n in keys {
        client.set::<_, _, ()>(format!("key {n}"), value(n)).unwrap();
    }
}

/// A group as a node shows it, if it answers.
pub(crate) fn show(node: &Node, group: u64) -> Option<Value> {
    let shown = redis::cmd("LOGDRIVE").arg("GROUP").arg("SHOW").arg(group).query(&mut node.connect()?);
    let shown: String = shown.ok()?;
    Some(serde_json::from_str(&shown).unwrap())
}

/// The snapshot bytes that the node has received so far, and the total.
fn received(node: &Node) -> Option<(u64, u64)> {
    let shown = show(node, 1)?;
    let received = shown["transfers"].as_array()?.iter().find(|transfer| transfer["outgoing"] == false)?;
    Some((received["bytes"].as_u64()?, received["bytes_total"].as_u64()?))
}

/// Takes a snapshot of a group on one node, which compacts its log.
pub(crate) fn snapshot(node: &Node, group: u64) {
    let taken: redis::RedisResult<String> =
        redis::cmd("LOGDRIVE").arg("GROUP").arg("SNAPSHOT").arg(group).query(&mut node.connect().unwrap());
    taken.unwrap();
}

/// Waits for a state that lasts only until `receiver` installs a snapshot. Returns an error if the test missed it.
pub(crate) fn before_install<T>(
    receiver: &Node,
    what: &str,
    mut probe: impl FnMut() -> Option<T>,
) -> Result<T, String> {
    wait_for(what, || match probe() {
        Some(found) => Some(Ok(found)),
        None => (receiver.count("snapshots_installed")? > 0)
            .then(|| Err(format!("a snapshot was installed while waiting for {what}"))),
    })
}

/// Waits until a node has received `percent` of a snapshot. Returns the bytes received and the total.
fn wait_for_percent(node: &Node, percent: u64) -> Result<(u64, u64), String> {
    before_install(node, &format!("{percent} % of a snapshot to arrive"), || {
        received(node).filter(|(bytes, total)| *total > 0 && bytes * 100 >= total * percent)
    })
}

fn sent(node: &Node) -> u64 {
    wait_for("a node's status", || node.count("transfer_bytes_sent"))
}

#[test]
#[ignore = "long"]
fn transfer_resumes_after_receiver_and_sender_are_killed() {
    rerun_if_disturbed(kill_both_ends_of_a_transfer);
}

fn kill_both_ends_of_a_transfer() -> Result<(), String> {
    let mut cluster = Cluster::start(Shape { nodes: 1, groups: 1, more: SLOW, ..Shape::default() });
    write(&cluster, 0..384);
    snapshot(&cluster.nodes[0], 1);
    join_another(&mut cluster);
    let (code, added) = ask(&cluster, &["group", "add-learner", "1", "2"]);
    assert_eq!(code, DONE, "{added}");

    let (first, total) = wait_for_percent(&cluster.nodes[1], 35)?;
    assert!(total > 24 * MIB, "{total} bytes");
    let sent_first = sent(&cluster.nodes[0]);
    cluster.nodes[1].kill();
    cluster.nodes[1].spawn(false);
    cluster.nodes[1].wait_ready();
    wait_for_percent(&cluster.nodes[1], 60)?;
    let sent_second = sent(&cluster.nodes[0]);
    let (second, _) = received(&cluster.nodes[1]).ok_or("the transfer finished too early")?;
    let again = (sent_second - sent_first).saturating_sub(second - first);
    assert!(again <= AGAIN_MAX, "{again} bytes again: {first} of {total} were there, then {second}");
    // Restarting from scratch would have resent far more.
    assert!(first > 2 * AGAIN_MAX);

    cluster.nodes[0].kill();
    cluster.nodes[0].spawn(false);
    cluster.nodes[0].wait_ready();
    wait_for("the snapshot to be installed", || {
        cluster.nodes[1].count("snapshots_installed").filter(|installed| *installed == 1)
    });
    let again = sent(&cluster.nodes[0]).saturating_sub(total - second);
    assert!(again <= AGAIN_MAX, "{again} bytes again: {second} of {total} were there");
    if cluster.nodes[0].count("transfers_resumed").unwrap() == 0 {
        return Err("the restarted sender had nothing left to resume".to_owned());
    }
    cluster.wait_for_leaders();
    write(&cluster, 384..390);
    cluster.wait_for_equal_digests();
    Ok(())
}

#[test]
#[ignore = "long"]
fn follower_relays_snapshot_when_leader_is_at_send_limit() {
    rerun_if_disturbed(relay_a_snapshot);
}

fn relay_a_snapshot() -> Result<(), String> {
    const ONE_AT_A_TIME: &str = "[snapshots]\nevery_entries = 0\nevery_bytes = 0\nkeep_trailing_entries = 2\n\
         transfers = 1\ntransfer_bytes_per_s = \"4 MiB\"\n";
    let mut cluster = Cluster::prepare(Shape { groups: 3, more: ONE_AT_A_TIME, ..Shape::default() });
    for node in &cluster.nodes {
        edit(&node.config, "[[nodes]]\nid = 1\n", "[[nodes]]\nid = 1\npriority = 9\n");
    }
    cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    wait_for("node 1 to lead all groups", || cluster.nodes[0].count("leaders").filter(|led| *led == 3));
    write(&cluster, 0..30);
    cluster.nodes[2].kill();
    write(&cluster, 30..330);
    for (node, group) in (0..2).flat_map(|node| (1..=3).map(move |group| (node, group))) {
        let applied_all = || {
            let (leader, this) = (show(&cluster.nodes[0], group)?, show(&cluster.nodes[node], group)?);
            (leader["last"] == this["applied"]).then_some(())
        };
        wait_for("what the leader has", applied_all);
        snapshot(&cluster.nodes[node], group);
    }
    let terms = |cluster: &Cluster| -> Vec<Value> {
        let groups = wait_for_groups(cluster, "all", |group| group["leader"] == 1);
        groups.as_array().unwrap().iter().map(|group| group["term"].clone()).collect()
    };
    let terms_before = terms(&cluster);
    cluster.nodes[2].spawn(false);
    cluster.nodes[2].wait_ready();
    wait_for("all groups to be brought up", || {
        cluster.nodes[2].count("snapshots_installed").filter(|installed| *installed >= 3)
    });
    cluster.wait_for_equal_digests();
    let relayed = cluster.nodes[0].count("transfers_relayed").unwrap();
    let by_follower = cluster.nodes[1].count("transfer_bytes_sent").unwrap();
    let by_leader = cluster.nodes[0].count("transfer_bytes_sent").unwrap();
    let taken = cluster.nodes[2].count("transfer_bytes_taken").unwrap();
    // The follower may not be connected to the restarted node at first. The leader then asks it again.
    let is_shared = relayed >= 1 && by_follower > MIB && by_leader > MIB;
    let is_sent_once = by_leader + by_follower <= taken + MIB;
    if is_shared && is_sent_once && cluster.nodes[1].count("leaders") == Some(0) {
        return Ok(());
    }
    let counts =
        format!("{relayed} relayed; leader sent {by_leader}, follower sent {by_follower}, {taken} received");
    // A stall can move a leader or cost the nodes their contact, and either restarts transfers.
    Err(format!("{counts}; terms went from {terms_before:?} to {:?}", terms(&cluster)))
}
