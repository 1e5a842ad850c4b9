//! Merges on request, and the policy of `[ranges]`, under stock clients.

use logdrive_testkit_base::wait::retry;
use logdrive_testkit_processes::{Cluster, Shape, edit};
use redis::Commands;
use serde_json::Value;

use super::admin::{DONE, REFUSED, wait_for_json};
use super::placement::{done, expect, key_in, wait_until_whole};

/// The last node keeps its keys on disk.
pub(super) fn start(more: &'static str) -> Cluster {
    let mut cluster = Cluster::prepare(Shape { groups: 2, more, ..Shape::default() });
    edit(&cluster.nodes[2].config, "[timing]", "[store]\nengine = \"disk\"\n[timing]");
    cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
    cluster.nodes.iter_mut().for_each(|node| node.wait_ready());
    wait_until_whole(&cluster, 3);
    cluster
}

fn assert_key_count(cluster: &Cluster, expected: u64) {
    retry("DBSIZE on all nodes", || {
        let count = |node: &logdrive_testkit_processes::Node| {
            redis::cmd("DBSIZE").query::<u64>(&mut node.connect()?).ok()
        };
        let counts: Option<Vec<u64>> = cluster.nodes.iter().map(count).collect();
        counts.filter(|counts| counts.iter().sum::<u64>() == expected).ok_or("another number, or an error")
    });
}

#[test]
#[ignore = "long"]
fn merge_undoes_splits_and_keeps_keys() {
    let cluster = start("");
    let (mut client, keys) = (cluster.client(), Vec::from_iter((0..8).map(|n| key_in(n, 8))));
    keys.iter().for_each(|key| client.set(key, key).unwrap());
    done(&cluster, "group split 2");
    done(&cluster, "group split 2,3");
    expect(&cluster, "group merge 2", REFUSED, "group 2 is a configured group or has no hash slots");
    expect(&cluster, "group merge all", DONE, "into group 2: done");
    expect(&cluster, "group merge all", DONE, "nothing to merge");
    expect(&cluster, "group merge 3", REFUSED, "may be merged already");
    let status = wait_for_json(&cluster, &["status"], |status| status["groups"] == 2);
    assert_eq!(status["placement"]["ranges"], Value::Null, "no policy, so nothing is measured");
    keys.iter().for_each(|key| assert_eq!(&client.get::<_, String>(key).unwrap(), key));
    assert_key_count(&cluster, 8);
    let backup = cluster.nodes[0].dir.with_file_name("backup");
    expect(&cluster, &format!("backup {}", backup.display()), DONE, "is complete");
}

#[test]
#[ignore = "long"]
fn policy_follows_data_up_and_down_and_status_says_why() {
    let cluster =
        start("[ranges]\nautomatic = true\nbytes_max = \"128 KiB\"\ninterval_ms = 100\nmerge_after_s = 1\n");
    let (mut client, keys) = (cluster.client(), Vec::from_iter((0..32).map(|n| key_in(n, 32))));
    keys.iter().for_each(|key| client.set(key, &[7u8; 20_000][..]).unwrap());
    let ranges = |holds: fn(u64) -> bool| {
        wait_for_json(&cluster, &["status"], |status| {
            status["placement"]["ranges"]["count"].as_u64().is_some_and(holds)
        })
    };
    ranges(|count| count >= 8);
    let shown = expect(&cluster, "status", DONE, "over the limit of 128.0 KiB");
    assert!(shown.contains("largest") && shown.contains("requests/s"), "{shown}");
    assert_key_count(&cluster, 32);
    keys[..31].iter().for_each(|key| client.del(key).unwrap());
    ranges(|count| count == 2);
    assert_eq!(client.get::<_, Vec<u8>>(&keys[31]).unwrap().len(), 20_000);
    assert_key_count(&cluster, 1);
}

#[test]
fn node_list_counts_leaders_of_key_ranges_without_a_policy() {
    let more = "[ranges]\nautomatic = false\n";
    let cluster = Cluster::prepare(Shape { nodes: 1, groups: 1, more, ..Shape::default() });
    let (config, server) = (&cluster.nodes[0].config, super::damage_sweep::rows::server);
    server().init(config).unwrap();
    let _node = server().start(config).unwrap();
    wait_for_json(&cluster, &["node", "list"], |list| list["nodes"]["1"]["leaders"] == 1);
}
