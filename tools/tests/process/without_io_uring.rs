//! Nodes under a seccomp filter that refuses io_uring, or with too little locked memory for it.

use std::process::Command;

use logdrive_testkit::temp_dir;
use logdrive_testkit_base::seccomp::{refuse_io_uring_in, without_io_uring};
use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, logdrive, program, text};
use rustix::process::Signal;

use super::doctor::small;
use super::load::{check_cluster, check_node, under_load, wait_for_writes};
use super::restore::{back_up, restore};

const NOTICE: &str = "running without io_uring";
/// A node that was down needs snapshots.
pub(super) const SNAPSHOTS: &str = "[snapshots]\nevery_entries = 20\nkeep_trailing_entries = 1\n";

/// Waits until a counter has grown by `more`.
pub(super) fn wait_for_more(node: &Node, counter: &str, more: u64) {
    let before = wait_for(counter, || node.count(counter));
    wait_for(counter, || node.count(counter).filter(|now| *now >= before + more));
}

fn status(node: &Node, options: &[&str]) -> String {
    text(&logdrive(&[&["status", "--timeout-ms", "60000", "--addr", &node.clients], options].concat()).stdout)
}

#[test]
#[ignore = "long"]
fn acknowledged_writes_survive_kills_snapshots_and_a_restore() {
    without_io_uring(|| {
        let shape = Shape { groups: 4, more: SNAPSHOTS, ..Shape::default() };
        let mut cluster = Cluster::start(shape.clone());
        let node = &cluster.nodes[0];
        assert_eq!(node.stderr().matches(NOTICE).count(), 1, "{}", node.stderr());
        assert!(status(node, &[]).contains("nodes without io_uring, whose disk I/O costs more CPU: 1, 2, 3"));
        assert_eq!(status(node, &["--json"]).matches(r#""disk_backend": "threads""#).count(), 3);

        let written = under_load(&mut cluster, |cluster, acknowledged| {
            wait_for_writes(acknowledged);
            cluster.nodes[2].kill();
            wait_for_more(&cluster.nodes[0], "snapshots_written", 4 * shape.groups);
            cluster.nodes[2].spawn(false);
            cluster.nodes[2].wait_ready();
            wait_for("an installed snapshot", || {
                cluster.nodes[2].count("snapshots_installed").filter(|n| *n > 0)
            });
            cluster.nodes.iter().for_each(|node| node.signal(Signal::KILL));
            cluster.nodes.iter_mut().for_each(|node| _ = node.wait_end());
            cluster.nodes.iter_mut().for_each(|node| node.spawn(false));
            cluster.nodes.iter_mut().for_each(Node::wait_ready);
            wait_for_writes(acknowledged);
        });
        cluster.wait_for_leaders();
        cluster.wait_for_equal_digests();
        cluster.nodes.iter().for_each(|node| check_node(node, &written));

        let backups = temp_dir();
        back_up(&cluster.nodes[0].clients, backups.path(), "0");
        drop(cluster);
        check_cluster(&restore(backups.path(), Shape { nodes: 1, ..shape }, &[]).addresses(), &written);
    });
}

#[test]
fn setting_forbids_or_forces_threads_and_little_locked_memory_chooses_them() {
    let mut cluster = Cluster::prepare(Shape { nodes: 1, ..small("lan") });
    let node = &mut cluster.nodes[0];
    edit(&node.config, "cluster = 7", "disk_backend = \"io_uring\"\ncluster = 7");
    for (name, errno, flag) in [("Podman", libc::ENOSYS, "--check"), ("Docker", libc::EPERM, "--bootstrap")] {
        let mut command = Command::new(program());
        command.args(["serve", flag, "--config"]).arg(&node.config).env("container", name.to_lowercase());
        let output = refuse_io_uring_in(&mut command, errno).output().unwrap();
        assert_eq!(output.status.code(), Some(4), "{output:?}");
        let cause = format!("runs in {name}, whose default seccomp profile blocks io_uring");
        assert!(text(&output.stderr).contains(&cause) && !node.dir.exists(), "{output:?}");
    }

    edit(&node.config, "\"io_uring\"", "\"auto\"");
    node.spawn_limited("ulimit -l 64");
    node.wait_ready();
    assert!(status(node, &[]).contains("nodes without io_uring"));
    node.stop();

    edit(&node.config, "\"auto\"", "\"threads\"");
    node.spawn(false);
    node.wait_ready();
    assert!(status(node, &[]).contains("nodes without io_uring"));
    node.stop();
    assert_eq!(node.stderr().matches(NOTICE).count(), 1, "only a fallback warns: {}", node.stderr());
}

/// The process may use only the last CPU, as in a container's CPU set.
#[test]
fn cores_are_pinned_within_the_affinity_mask() {
    let allowed = |status: String| {
        status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap().trim().to_owned()
    };
    let all = allowed(std::fs::read_to_string("/proc/self/status").unwrap());
    let last = all.rsplit([',', '-']).next().unwrap();
    let mut cluster = Cluster::prepare(Shape { nodes: 1, ..small("lan") });
    let node = &mut cluster.nodes[0];
    let file = std::fs::read_to_string(&node.config).unwrap();
    for (first, arguments) in [("0", &["--bootstrap"][..]), (last, &[])] {
        std::fs::write(&node.config, format!("pin_from = {first}\n{file}")).unwrap();
        let mut command = Command::new("taskset");
        command
            .args(["-c", last])
            .arg(program())
            .args(["serve", "--config"])
            .arg(&node.config)
            .args(arguments);
        node.spawn_command(command);
        node.wait_ready();
        for thread in std::fs::read_dir(node.proc_path("task")).unwrap().flatten() {
            // The kernel's workers follow only the CPU set. A new one has its core's name until it first runs.
            wait_for(&format!("{thread:?} to be on CPU {last}"), || {
                let status = std::fs::read_to_string(thread.path().join("status"));
                let status = status.ok().filter(|status| !status.contains("iou-"));
                status.map(allowed).is_none_or(|cpus| cpus == last).then_some(())
            });
        }
        node.stop();
    }
}
