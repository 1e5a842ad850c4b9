//! Snapshots catch up a node that was down for too long, and a new empty node, while clients write.

use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Cluster, Shape};

use super::admin::{DONE, say, wait_for_groups};
use super::load::{check_cluster, check_node, under_load, wait_for_writes};
use super::members::{all_done, join_another, wait_for_voters};

/// Frequent snapshots, after which the logs are compacted.
fn shape() -> Shape {
    Shape {
        groups: super::members::GROUPS,
        more: "[snapshots]\nevery_entries = 60\nkeep_trailing_entries = 5\n",
        ..Shape::default()
    }
}

/// The first and last log index of each group, on its leader.
pub(crate) fn logs(cluster: &Cluster) -> Vec<(u64, u64)> {
    let shown = wait_for_groups(cluster, "all", |_| true);
    let number = |value: &serde_json::Value| value.as_u64().unwrap();
    let groups = shown.as_array().unwrap().iter();
    groups.map(|group| (number(&group["snapshot"]["log_first"]), number(&group["last"]))).collect()
}

/// Waits until every log is compacted past its last index in `before`.
pub(crate) fn wait_for_cuts(cluster: &Cluster, before: &[(u64, u64)]) {
    wait_for("all logs to be cut", || {
        let now = logs(cluster);
        now.iter().zip(before).all(|(now, before)| now.0 > before.1 + 1).then_some(())
    });
}

#[test]
#[ignore = "long"]
fn long_dead_node_catches_up_by_snapshots_under_load() {
    let mut cluster = Cluster::start(shape());
    let written = under_load(&mut cluster, |cluster, acknowledged| {
        cluster.nodes[2].kill();
        wait_for_writes(acknowledged);
        wait_for_cuts(cluster, &logs(cluster));
        cluster.nodes[2].spawn(false);
        cluster.nodes[2].wait_ready();
        wait_for("snapshots to be installed", || {
            cluster.nodes[2].count("snapshots_installed").filter(|installed| *installed > 0)
        });
        wait_for_writes(acknowledged);
    });
    cluster.wait_for_leaders();
    cluster.wait_for_equal_digests();
    check_cluster(&cluster.addresses(), &written);
    check_node(&cluster.nodes[2], &written);
    let installed = cluster.nodes[2].count("snapshots_installed");
    assert!(installed >= Some(super::members::GROUPS), "{installed:?} groups were brought up by snapshots");
    let (code, said) = say(&cluster, &["group", "show", "1"]);
    assert!(code == DONE && said.contains("the log begins at"), "{said}");
}

#[test]
#[ignore = "long"]
fn empty_replacement_member_catches_up_by_snapshots() {
    let mut cluster = Cluster::start(shape());
    let written = under_load(&mut cluster, |cluster, acknowledged| {
        wait_for_cuts(cluster, &logs(cluster));
        join_another(cluster);
        cluster.nodes[1].kill();
        wait_for_writes(acknowledged);
        all_done(cluster, &["group", "replace", "all", "2", "4", "--wait"]);
    });
    wait_for_voters(&cluster, &[1, 3, 4]);
    cluster.wait_for_leaders();
    cluster.wait_for_equal_digests_of(&[0, 2, 3]);
    check_cluster(&cluster.addresses(), &written);
    check_node(&cluster.nodes[3], &written);
    let installed = cluster.nodes[3].count("snapshots_installed");
    assert!(installed >= Some(super::members::GROUPS), "{installed:?} groups were brought up by snapshots");
}
