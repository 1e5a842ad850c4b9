//! What a node with many cores costs.
//!
//! `LOGDRIVE_CORES="1 8 32 64"` chooses the sizes of the idle clusters, and `--nocapture` shows their figures.

use std::fs::{read_dir, read_link, read_to_string};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use logdrive_testkit_base::wait::{now, retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, logdrive, program, text};
use redis::Commands;

use super::doctor::{has_findings, wait_for_findings};

const SMALL_LOG: &str = "[log]\nsegment_bytes = \"2 MiB\"\n";
/// Under this memory limit, a node uses no huge pages, which would hide what it has touched.
const ON_DISK: &str = "[clients]\nmemory_bytes_max = \"500 MiB\"\n[store]\nengine = \"disk\"\nmemory_bytes = \"64 MiB\"\n[log]\nsegment_bytes = \"2 MiB\"\nsegments_ahead = 0\n";
const CAP_IPC_LOCK: libc::c_ulong = 14;

fn entries(node: &Node, folder: &str) -> impl Iterator<Item = PathBuf> {
    read_dir(node.proc_path(folder)).unwrap().flatten().map(|entry| entry.path())
}

/// Without the workers for disk I/O, the kernel's or our own, whose number follows the load.
fn threads(node: &Node) -> impl Iterator<Item = PathBuf> {
    entries(node, "task").filter(|task| {
        read_to_string(task.join("comm"))
            .is_ok_and(|name| !name.starts_with("iou-") && name.trim() != "logdrive-disk")
    })
}

/// The first number after `name`, which must begin a line.
fn number(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// 0 if the thread has ended.
fn number_in(file: &Path, name: &str) -> u64 {
    number(&read_to_string(file).unwrap_or_default(), name).unwrap_or(0)
}

fn info(node: &Node, name: &str) -> u64 {
    let text: String = redis::cmd("INFO").query(&mut node.connect().unwrap()).unwrap();
    number(&text, &format!("{name}:")).unwrap_or_else(|| panic!("no {name} in {text}"))
}

/// Wake-ups per second, and the percentage of one CPU.
fn activity(node: &Node, period: Duration) -> (f64, f64) {
    let total = |file, name| threads(node).map(|task| number_in(&task.join(file), name)).sum::<u64>() as f64;
    let read = || (total("status", "voluntary_ctxt_switches:"), total("schedstat", ""), now());
    let before = read();
    std::thread::sleep(period);
    let after = read();
    let seconds = (after.2 - before.2).as_secs_f64();
    ((after.0 - before.0) / seconds, (after.1 - before.1) / seconds / 1e7)
}

#[test]
fn links_rings_and_threads_grow_linearly_with_cores() {
    let sizes = std::env::var("LOGDRIVE_CORES").ok();
    let rest = Duration::from_millis(if sizes.is_some() { 3_000 } else { 100 });
    for cores in sizes.as_deref().unwrap_or("4").split_whitespace().map(|size| size.parse().unwrap()) {
        let cluster = Cluster::start(Shape { cores, timing: "default", more: SMALL_LOG, ..Shape::default() });
        // This node accepts all its links.
        let (node, cores) = (&cluster.nodes[2], u64::from(cores));
        wait_for("the standing links", || node.count("links_alive").filter(|links| *links >= 2 * cores));
        std::thread::sleep(rest);
        let (wake_ups, cpu) = activity(node, rest);
        let files: Vec<_> = entries(node, "fd").filter_map(|file| read_link(file).ok()).collect();
        let rings = files.iter().filter(|file| file.ends_with("anon_inode:[io_uring]")).count() as u64;
        let threads = threads(node).count() as u64;
        let resident = number_in(&node.proc_path("status"), "RssAnon:") >> 10;
        let links = node.count("links_alive").unwrap();
        println!(
            "{cores} cores: {links} links, {threads} threads, {rings} rings, {} descriptors, {resident} MiB resident, \
             {wake_ups:.0} wake-ups/s, {cpu:.1} % of a CPU",
            files.len(),
        );
        // glommio alone would have three rings for each core.
        assert!(links <= 2 * cores && rings <= 3 * cores && threads <= cores + 16);
        assert!(!node.stderr().contains("too many handshakes"), "{}", node.stderr());
    }
}

/// The sizes of the buffers that each of a node's rings has registered, if the kernel shows them.
fn registered_buffers(node: &Node) -> Vec<Vec<u64>> {
    let of_ring = |file: PathBuf| {
        let text = read_to_string(file).ok()?;
        let lines = text.split_once("UserBufs:")?.1.lines().skip(1);
        Some(lines.map_while(|line| line.split_once(": 0x")?.1.split_once('/')?.1.parse().ok()).collect())
    };
    entries(node, "fdinfo").filter_map(of_ring).collect()
}

#[test]
#[ignore = "long"]
fn workers_and_locked_memory_do_not_grow_linearly_on_disk() {
    let mut cluster = Cluster::prepare(Shape { nodes: 1, cores: 64, more: ON_DISK, ..Shape::steady(64) });
    let (node, mut shell) = (&mut cluster.nodes[0], Command::new("sh"));
    shell
        .args(["-c", "ulimit -l 8192; exec \"$0\" serve --bootstrap --config \"$1\""])
        .arg(program())
        .arg(&node.config);
    // SAFETY: the call takes only integers, and is safe after a fork. It fails unless this is root, whom the limit would not bind.
    unsafe { shell.pre_exec(|| Ok(_ = libc::prctl(libc::PR_CAPBSET_DROP, CAP_IPC_LOCK))) };
    node.spawn_command(shell);
    node.wait_ready();
    let mut client = node.connect().unwrap();
    (0..200).for_each(|key| retry("a write", || client.set::<_, _, ()>(key, key)));
    let is_worker =
        |task: &PathBuf| read_to_string(task.join("comm")).is_ok_and(|name| name.starts_with("store-1-"));
    let (workers, threads) = (threads(node).filter(is_worker).count(), threads(node).count());
    let (files, resident) =
        (entries(node, "fd").count(), number_in(&node.proc_path("status"), "RssAnon:") >> 10);
    let logs: Vec<u64> =
        registered_buffers(node).iter().map(|ring| ring.iter().sum()).filter(|bytes| *bytes > 0).collect();
    println!(
        "64 cores on disk: {workers} workers, {threads} threads, {files} descriptors, {resident} MiB resident, {} logs with buffers",
        logs.len()
    );
    assert!(workers == 256 && threads <= workers + 64 + 32 && files <= 64 * 24 && resident <= 64 * 6);
    // The limit holds for all of a user's processes, so other tests may leave some logs without.
    assert!(logs.iter().all(|bytes| *bytes <= (8 << 20) / 64), "{logs:?}");
    assert!(node.stderr().contains("bytes_per_log=77824"), "{}", node.stderr());
}

#[test]
fn auto_keeps_the_recorded_cores_while_the_change_is_refused() {
    // Every log needs five segments, so this budget allows at most three cores.
    let more = "[store]\nengine = \"disk\"\n[log]\nsegment_bytes = \"2 MiB\"\nbudget_bytes = \"30 MiB\"\n";
    let mut cluster = Cluster::start(Shape { nodes: 1, cores: 3, more, ..Shape::steady(4) });
    let node = &mut cluster.nodes[0];
    retry("a write", || node.connect().unwrap().set::<_, _, ()>("key", 7));
    node.stop();
    edit(&node.config, "cores = 3", "cores = \"auto\"\npin_from = 0");
    let cpu =
        number(&read_to_string("/proc/self/status").unwrap().replace(['-', ','], " "), "Cpus_allowed_list:")
            .unwrap();
    let start_on_one_cpu = |node: &mut Node| {
        let mut command = Command::new("taskset");
        command.args(["-c", &cpu.to_string()]).arg(program()).args(["serve", "--config"]).arg(&node.config);
        node.spawn_command(command);
        node.wait_ready();
        assert_eq!(retry("a read", || node.connect().unwrap().get::<_, u8>("key")), 7);
        info(node, "cores")
    };
    let (inside, outside) = (node.dir.join("core-0"), node.dir.with_extension("elsewhere"));
    std::fs::rename(&inside, &outside).and_then(|()| std::os::unix::fs::symlink(&outside, &inside)).unwrap();
    assert_eq!(start_on_one_cpu(node), 3);
    wait_for_findings(node, &[("cores_kept", "keeps 3 core(s) instead of 1")]);
    node.stop();

    std::fs::remove_file(&inside).and_then(|()| std::fs::rename(&outside, &inside)).unwrap();
    assert_eq!(start_on_one_cpu(node), 1);
    assert!(has_findings(node, &[("cores_kept", "")]).is_err());
    let check = logdrive(&["serve", "--check", "--config", node.config.to_str().unwrap()]);
    assert!(text(&check.stdout).contains("the node takes "), "{check:?}");
}

#[test]
fn buffers_between_cores_are_given_back() {
    const VALUE_BYTES: usize = 256 << 10;
    let cluster = Cluster::start(Shape { nodes: 1, cores: 4, more: SMALL_LOG, ..Shape::steady(4) });
    let node = &cluster.nodes[0];
    // One key for each group.
    let keys = ["b", "c", "d", "a"];
    let mut writer = node.connect().unwrap();
    keys.iter().for_each(|key| retry("a write", || writer.set::<_, _, ()>(key, vec![0_u8; VALUE_BYTES])));
    let before = info(node, "used_memory");
    // The kernel spreads the connections over the cores.
    for _ in 0..8 {
        let mut reads = redis::pipe();
        keys.iter().cycle().take(32).for_each(|key| _ = reads.get(key));
        let values: Vec<Vec<u8>> = reads.query(&mut node.connect().unwrap()).unwrap();
        assert!(values.iter().all(|value| value.len() == VALUE_BYTES));
    }
    retry("the buffers to be freed", || match info(node, "used_memory").saturating_sub(before) >> 20 {
        0..12 => Ok(()),
        mib => Err(format!("{mib} MiB are still in use")),
    });
}

#[test]
fn script_flush_reaches_every_core() {
    let cluster = Cluster::start(Shape { nodes: 1, groups: 2, cores: 2, ..Shape::default() });
    let mut connections: Vec<_> = (0..12).map(|_| cluster.nodes[0].connect().unwrap()).collect();
    for _ in 0..2 {
        let digest: String =
            redis::cmd("SCRIPT").arg(&["LOAD", "return 7"]).query(&mut connections[0]).unwrap();
        for exists in [true, false] {
            for connection in &mut connections {
                assert_eq!(
                    redis::cmd("SCRIPT").arg("EXISTS").arg(&digest).query(connection),
                    Ok(vec![exists])
                );
            }
            redis::cmd("SCRIPT").arg("FLUSH").exec(&mut connections[0]).unwrap();
        }
    }
}
