//! A data directory that does not match the configuration is refused, with advice on what to do.

use std::fs;
use std::path::Path;
use std::process::Command;

use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Addresses, Cluster, RetryingClient, Shape, edit, program};

use super::admin::wait_for_output;

/// The exit code for a refused data directory.
const DIRECTORY: i32 = 3;
/// The exit code for an unhealthy cluster.
const UNWELL: i32 = 5;

fn one_node() -> Shape {
    Shape { nodes: 1, groups: 4, ..Shape::default() }
}

/// Starts the first node, expects a refusal, and returns the message.
fn refusal(cluster: &mut Cluster, bootstrap: bool) -> String {
    let before = cluster.nodes[0].stderr().len();
    cluster.nodes[0].spawn(bootstrap);
    let status = cluster.nodes[0].wait_end();
    let said = cluster.nodes[0].stderr()[before..].to_owned();
    assert_eq!(status.code(), Some(DIRECTORY), "{said}");
    said
}

fn assert_says(said: &str, expected: &[&str]) {
    for expected in expected {
        assert!(said.contains(expected), "`{expected}` is not in: {said}");
    }
}

#[test]
fn a_first_start_needs_bootstrap() {
    let mut cluster = Cluster::prepare(one_node());
    let said = refusal(&mut cluster, false);
    assert_says(&said, &["node-1", "--bootstrap"]);
}

#[test]
fn a_wiped_directory_is_refused() {
    let mut cluster = Cluster::start(one_node());
    cluster.nodes[0].stop();
    fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
    fs::create_dir(&cluster.nodes[0].dir).unwrap();
    let said = refusal(&mut cluster, false);
    assert_says(&said, &["node-1", "--bootstrap"]);
}

#[test]
fn another_clusters_directory_is_refused() {
    let mut cluster = Cluster::start(one_node());
    cluster.nodes[0].stop();
    edit(&cluster.nodes[0].config, "cluster = 7", "cluster = 8");
    for bootstrap in [false, true] {
        let said = refusal(&mut cluster, bootstrap);
        assert_says(&said, &["node-1", "belongs to cluster 7", "cluster 8"]);
    }
}

#[test]
fn another_nodes_directory_is_refused() {
    let mut cluster = Cluster::start(Shape { nodes: 3, ..one_node() });
    cluster.nodes.iter_mut().for_each(|node| node.stop());
    edit(&cluster.nodes[0].config, "\"node-1\"", "\"node-2\"");
    let said = refusal(&mut cluster, false);
    assert_says(&said, &["node-2", "belongs to node 2", "node 1"]);
}

#[test]
fn two_processes_on_one_directory_are_refused() {
    let mut cluster = Cluster::start(Shape { nodes: 2, ..one_node() });
    // The second node gets the directory and the identity of the first, but keeps its addresses free of conflicts.
    let (first, second) = cluster.nodes.split_at_mut(1);
    first[0].stop();
    second[0].stop();
    let mut other = Cluster::twin(&first[0]);
    first[0].spawn(false);
    first[0].wait_ready();
    other.spawn(false);
    let status = other.wait_end();
    let said = other.stderr();
    assert_eq!(status.code(), Some(DIRECTORY), "{said}");
    assert_says(&said, &["node-1", "another process"]);
    first[0].stop();
}

#[test]
fn a_node_that_lost_its_disk_is_refused_by_its_peers() {
    let mut cluster = Cluster::start(Shape { nodes: 3, ..one_node() });
    // Once refused, node 1 knows no leaders, and a client that took its slot map would find none.
    let others = Addresses(cluster.addresses().0.split_off(1));
    let set =
        |n: u32| redis::cmd("SET").arg(format!("key:{n}")).arg(n).exec(&mut RetryingClient::new(&others));
    set(1).unwrap();
    cluster.nodes[0].kill();
    fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
    // Force a bootstrap under an identity that the other nodes already know.
    cluster.nodes[0].spawn(true);
    cluster.nodes[0].wait_ready();
    wait_for("the refusal in the logs", || {
        let said: String = cluster.nodes.iter().map(|node| node.stderr()).collect();
        said.contains("refused by the peer").then_some(())
    });
    wait_for_output(&cluster.nodes[1], &["status"], UNWELL, &["node 2 to node 1: refused"]);
    // The others continue without it, and it leads no group.
    cluster.wait_for_leaders();
    wait_for("a write", || set(2).ok());
    assert_eq!(cluster.nodes[0].count("leaders"), Some(0));
    assert_eq!(cluster.nodes[0].count("applied"), Some(0));
}

pub(super) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &to),
            false => drop(fs::copy(entry.path(), to).unwrap()),
        }
    }
}

#[test]
fn restored_backup_is_refused_by_peers() {
    let mut cluster = Cluster::start(Shape { nodes: 3, ..one_node() });
    let set = |cluster: &Cluster, n: u32| {
        cluster.wait_for_leaders();
        let mut client = cluster.client();
        redis::cmd("SET").arg(format!("key:{n}")).arg(n).exec(&mut client).unwrap();
    };
    set(&cluster, 1);
    cluster.nodes[0].stop();
    let backup = cluster.nodes[0].dir.with_extension("backup");
    copy(&cluster.nodes[0].dir, &backup);
    cluster.nodes[0].spawn(false);
    cluster.nodes[0].wait_ready();
    // Both peers must meet this boot, or they cannot recognize the backup as older.
    cluster.nodes.iter().for_each(|node| node.wait_for_peers(2));
    set(&cluster, 2);
    cluster.wait_for_equal_digests();
    cluster.nodes[0].kill();
    fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
    copy(&backup, &cluster.nodes[0].dir);
    cluster.nodes[0].spawn(false);
    cluster.nodes[0].wait_ready();
    wait_for("the refusal in the logs", || {
        let said: String = cluster.nodes.iter().map(|node| node.stderr()).collect();
        said.contains("boot 2 of node 1 was known as").then_some(())
    });
    wait_for_output(
        &cluster.nodes[1],
        &["status"],
        UNWELL,
        &["node 2 to node 1: refused", "restored backup"],
    );
    // The others continue without it, and it leads no group.
    let leaders = |node: usize| cluster.nodes[node].count("leaders");
    wait_for("leaders", || (leaders(1)? + leaders(2)? == cluster.shape.groups).then_some(()));
    assert_eq!(leaders(0), Some(0));
}

logdrive_testkit_base::mounting_tests!(identity_that_the_disk_cannot_read_is_not_called_truncated);

/// A process's memory has no page at offset 0, so the read fails with EIO.
fn identity_that_the_disk_cannot_read_is_not_called_truncated() {
    let mut cluster = Cluster::start(one_node());
    let node = &mut cluster.nodes[0];
    node.stop();
    let script = r#"mount --bind /proc/$$/mem "$0" && exec "$1" serve --config "$2""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).args([
        &node.dir.join("identity"),
        &program(),
        &node.config,
    ]);
    node.spawn_command(command);
    assert_eq!(node.wait_end().code(), Some(3), "{}", node.stderr());
    assert_says(&node.stderr(), &["identity is damaged (the disk cannot read it)"]);
}
