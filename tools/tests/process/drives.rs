//! A node on several file systems of different sizes.

use logdrive_testkit_base::mounting_tests;
use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Mounted, Node, Shape, edit, logdrive, text};
use redis::Commands;
use serde_json::Value;

use super::metrics::{prepare, scrape};

const ON_DISK: &str = "[store]\nengine = 'disk'\nmemory_bytes = '4 MiB'\n[limits]\npayload_bytes = '64 KiB'\n\
    [snapshots]\nevery_entries = 20\n[log]\nsegment_bytes = '1 MiB'\n";
const KEYS: u32 = 100;

mounting_tests!(budgets_checks_and_metrics_follow_each_file_system);

/// The exit code and all output, on one line.
fn run(words: &[&str]) -> (i32, String) {
    let output = logdrive(words);
    let said = (text(&output.stdout) + &text(&output.stderr)).replace('│', "");
    (output.status.code().unwrap(), said.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Starts the node, reads its keys, and returns each log's budget.
fn start(node: &mut Node) -> Vec<u64> {
    node.spawn(false);
    node.wait_ready();
    let mut client = node.connect().unwrap();
    (0..KEYS).for_each(|key| assert_eq!(retry("a read", || client.get::<_, u32>(key)), key));
    let status: String = redis::cmd("LOGDRIVE").arg("STATUS").query(&mut client).unwrap();
    let status: Value = serde_json::from_str(&status).unwrap();
    status["cores"]
        .as_array()
        .unwrap()
        .iter()
        .map(|core| core["log_budget_bytes"].as_u64().unwrap())
        .collect()
}

fn budgets_checks_and_metrics_follow_each_file_system() {
    let (mut cluster, metrics) =
        prepare(Shape { nodes: 1, cores: 2, groups: 4, more: ON_DISK, ..Shape::default() });
    let node = &mut cluster.nodes[0];
    let root = node.dir.parent().unwrap().canonicalize().unwrap();
    let (config, dir) = (node.config.display().to_string(), node.dir.display().to_string());
    let [a, b] =
        [("a", 128 << 20), ("b", 256 << 20)].map(|(name, bytes)| Mounted::new(&root.join(name), bytes));
    let size =
        |drive: &Mounted| rustix::fs::statvfs(&drive.root).map(|it| it.f_blocks * it.f_frsize).unwrap();
    node.spawn(true);
    node.wait_ready();
    let mut client = node.connect().unwrap();
    (0..KEYS).for_each(|key| retry("a write", || client.set::<_, _, ()>(key, key)));
    node.kill();

    let (log, by_hand) = (node.dir.join("core-1"), a.root.join("by-hand"));
    assert!(std::process::Command::new("mv").args([&log, &by_hand]).status().unwrap().success());
    std::os::unix::fs::symlink(&by_hand, &log).unwrap();
    assert_eq!(start(node)[1], size(&a) / 10);
    node.kill();

    edit(&node.config, "[log]\n", "[log]\ndirectories = ['a', 'b']\n");
    edit(&node.config, "[snapshots]\n", "[snapshots]\ndirectory = 'a'\n");
    edit(&node.config, "[store]\n", "[store]\ndirectory = 'b'\n");
    let (code, said) = run(&["serve", "--check", "--config", &config]);
    assert!(
        code == 0 && said.contains("1 log, the store; log budget") && said.contains("moves core-1,store"),
        "{said}"
    );
    assert_eq!(start(node), [size(&a) / 10, size(&b) / 10]);
    assert!(node.dir.join("store/tree").canonicalize().unwrap().starts_with(&b.root));
    let series = format!("drive_size_bytes{{directory=\"{}\"}}", b.root.display());
    wait_for("the drive's size", || (scrape(&metrics[0], "")[&series] == size(&b) as f64).then_some(()));
    a.fill_except(2 << 20);
    retry("the finding", || {
        let (_, said) = run(&["doctor", "--addr", &node.clients]);
        let is_named = said.contains(&format!("free in {} (1 log, the snapshots)", a.root.display()));
        if is_named && said.contains(" of space") { Ok(()) } else { Err(said) }
    });
    a.make_room();
    node.stop();
    let (code, said) = run(&["wal", "verify", &dir]);
    assert!(code == 0 && said.contains("core-1: sound"), "{said}");

    let (home, away) = (b.root.join("logdrive-7-1"), b.root.join("away"));
    std::fs::rename(&home, &away).unwrap();
    for words in [
        &["serve", "--config", &config][..],
        &["serve", "--check", "--config", &config],
        &["wal", "verify", &dir],
        &["wal", "stats", &dir],
        &["snapshot", "verify", &dir],
    ] {
        let (code, said) = run(words);
        assert!(code == 3 && said.contains("is missing, or is another one"), "{words:?}: {said}");
    }
    std::fs::rename(&away, &home).unwrap();
    edit(&node.config, "cores = 2", "cores = 4");
    assert_eq!(start(node), [&a, &b, &a, &b].map(|drive| size(drive) / 10 / 2));
    node.stop();
}
