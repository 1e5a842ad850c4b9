//! Nodes restart with other numbers of cores, under writes and in the middle of splits and merges.

use std::path::Path;

use logdrive_testkit_base::wait::retry;
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, logdrive, text};
use rustix::process::Signal;

use super::admin::{say, wait_for_json};
use super::load::{check_cluster, under_load, wait_for_writes};
use super::on_disk::{ON_DISK, start};
use super::placement::{done, wait_until_whole, words};

const GROUPS: u64 = 4;
const IN_MEMORY: &str = "[snapshots]\nevery_entries = 60\nkeep_trailing_entries = 5\n";

pub(super) fn set_cores(node: &Node, cores: u16) {
    let config = std::fs::read_to_string(&node.config).unwrap();
    let line = config.lines().find(|line| line.starts_with("cores = ")).unwrap();
    edit(&node.config, line, &format!("cores = {cores}"));
}

fn directories(dir: &Path, prefix: &str) -> usize {
    let names = std::fs::read_dir(dir).unwrap().flatten().map(|entry| entry.file_name());
    names.filter(|name| name.to_str().unwrap().starts_with(prefix)).count()
}

/// Kills all nodes, and starts them with these numbers of cores.
fn restart_all(cluster: &mut Cluster, cores: [u16; 3]) {
    cluster.nodes.iter().for_each(|node| node.signal(Signal::KILL));
    cluster.nodes.iter_mut().for_each(|node| _ = node.wait_end());
    cluster.nodes.iter().zip(cores).for_each(|(node, cores)| set_cores(node, cores));
    start(&mut cluster.nodes, false);
}

fn await_operations(cluster: &Cluster) {
    wait_for_json(cluster, &["status"], |status| {
        status["placement"]["is_current"] == true && status["placement"]["running"] == serde_json::json!([])
    });
}

fn cores_change_under_load(more: &'static str) {
    let mut cluster = Cluster::start(Shape { groups: GROUPS, more, ..Shape::default() });
    let written = under_load(&mut cluster, |cluster, acknowledged| {
        // A child, a created group, and a tombstone.
        for line in ["group split 2", "group create", "group create", "group remove 7"] {
            done(cluster, line);
        }

        // This node is killed while it copies its log, or just afterwards.
        let node = &mut cluster.nodes[1];
        node.kill();
        set_cores(node, 2);
        node.spawn(false);
        retry("the change", || match directories(&node.dir, "resize-") + directories(&node.dir, "core-") {
            1 => Err(node.stderr()),
            _ => Ok(()),
        });
        node.kill();
        set_cores(node, 4);
        start(&mut cluster.nodes[1..2], false);
        wait_for_writes(acknowledged);

        // The first node has dialled its cores, and sees two of them go.
        cluster.nodes[1].stop();
        set_cores(&cluster.nodes[1], 2);
        start(&mut cluster.nodes[1..2], false);
        wait_until_whole(cluster, 3);

        for (operation, cores) in
            [("group split 3,4 --wait 0", [3, 1, 2]), ("group merge 5 --wait 0", [2, 3, 4])]
        {
            say(cluster, &words(operation));
            restart_all(cluster, cores);
            wait_for_writes(acknowledged);
            await_operations(cluster);
        }
    });
    check_cluster(&cluster.addresses(), &written);
    done(&cluster, "group digest all");
    let status = wait_until_whole(&cluster, 3);
    assert_eq!(done(&cluster, "group list")["groups"].as_array().unwrap().len(), 7, "{status}");
    for (node, cores) in cluster.nodes.iter().zip([2, 3, 4]) {
        let status: String =
            retry("the status", || redis::cmd("LOGDRIVE").arg("STATUS").query(&mut node.connect().unwrap()));
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        let busy =
            status["cores"].as_array().unwrap().iter().filter(|core| core["groups"].as_u64() > Some(0));
        assert_eq!(
            [busy.count(), directories(&node.dir, "core-"), directories(&node.dir, "resize-")],
            [cores, cores, 0]
        );
    }

    // A damaged snapshot might have been made up for by entries that the new logs would lack.
    let node = &mut cluster.nodes[2];
    node.stop();
    let damaged = node.dir.join("snapshots-0/00000000000000ff.bundle");
    std::fs::write(&damaged, [1; 8192]).unwrap();
    set_cores(node, 1);
    let refused = logdrive(&["serve", "--config", node.config.to_str().unwrap()]);
    let said = text(&refused.stderr).replace('│', "").split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(refused.status.code() == Some(3) && said.contains("still starts with cores = 4"), "{said}");
    set_cores(node, 4);
    start(&mut cluster.nodes[2..], false);
}

#[test]
#[ignore = "long"]
fn cores_change_under_load_in_memory() {
    cores_change_under_load(IN_MEMORY);
}

#[test]
#[ignore = "long"]
fn cores_change_under_load_on_disk() {
    cores_change_under_load(ON_DISK.replace("\"16 MiB\"", "\"48 MiB\"").leak());
}
