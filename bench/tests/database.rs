//! Databases whose nodes the benchmark starts, and the store alone.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::common::{BINARY, Workspace, assert_positive, number, until};

const CONFIG: &str = r#"cluster = 9
node = 1
directory = "precious"
nodes = [{ id = 1, peers = "127.0.0.1:1", clients = "127.0.0.1:2" }]
[log]
segment_bytes = "4 MiB"
budget_bytes = "${env:BUDGET:-64 MiB}"
[store]
memory_bytes = "4 MiB"
"#;

/// Writes a user's configuration, and the programs `old` and `new`, which note their calls. Returns the options of a small load.
pub(crate) fn prepare(workspace: &Workspace) -> &'static str {
    for name in ["old", "new"] {
        let path = workspace.0.path().join(name);
        workspace.write(
            name,
            &format!(
                "#!/bin/sh\necho \"$0 $1\" >>'{}.calls'\nexec '{BINARY}' shelf \"$@\"\n",
                path.display()
            ),
        );
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    workspace.write("node.toml", CONFIG);
    "--config node.toml --workload a --key-count 100 --ranges 3 --clients 8 --no-probe"
}

#[test]
#[ignore = "long"]
fn loaded_nodes_are_used_again() {
    let workspace = Workspace::new();
    let line =
        format!("{} --program old --data kept --key-count 2k --memory 1GiB --cgroup .", prepare(&workspace));
    workspace.run(&format!("load {line}"), 0);
    let (json, text) =
        workspace.result(&format!("run {line} --set log.budget_bytes=96MiB --settle 0.2 {}", until(1)));
    assert_eq!(workspace.read("old.calls").matches(" init").count(), 3);
    assert!(json["load_seconds"].is_null() && text.contains("as expected"), "{text}");
    assert!(json["memory_cap_bytes"].is_null() && text.contains("memory is NOT capped"), "{text}");
    let run = &json["points"][0]["runs"][0];
    assert_positive(run, &["cpu_us_per_request", "written_bytes_per_request", "operations.read.us.max"]);
    assert_eq!(run["nodes"][0]["log_budget_bytes"], 96 << 20);
    assert!(run["nodes"][0]["backlog_start_bytes"].is_u64() && run["nodes"][0]["backlog_end_bytes"].is_u64());
}

#[test]
#[ignore = "long"]
fn drives_are_used_but_not_the_data_of_the_users_node() {
    let workspace = Workspace::new();
    let line = format!("run {} --nodes 1 --dir data {}", prepare(&workspace), until(1));
    workspace
        .write("node.toml", &format!("{CONFIG}directory = 'drive'\n[snapshots]\ndirectory = 'precious'\n"));
    let [precious, drive, store] =
        ["precious", "drive", "data/node-1/data/store"].map(|it| workspace.0.path().join(it));
    [&precious, &drive].iter().for_each(|path| fs::create_dir(path).unwrap());
    let modified = || precious.metadata().unwrap().modified().unwrap();
    let before = modified();
    let (json, _) = workspace.result(&line);
    assert_eq!(json["points"][0]["runs"][0]["nodes"][0]["log_budget_bytes"], 64 << 20);
    assert!(store.read_link().unwrap().to_str().unwrap().contains("drive/bench-"));
    assert_eq!((modified(), drive.read_dir().unwrap().count()), (before, 0));
    assert!(workspace.run(&format!("{line} --set log.batch=1"), 1).contains("batch"));
}

#[test]
#[ignore = "long"]
fn two_programs_are_compared_on_their_own_data() {
    let workspace = Workspace::new();
    let options = prepare(&workspace);
    workspace.run(
        &format!("compare old new --round 0.1 --pairs 10 --json r.json -- {options} --nodes 1 --data kept"),
        0,
    );
    assert_eq!(workspace.json("r.json")["pairs"], 10);
    assert_eq!(
        ["old.calls", "new.calls"].map(|calls| workspace.read(calls).matches(" serve").count()),
        [1, 1]
    );
    assert_eq!(workspace.0.path().join("kept").read_dir().unwrap().count(), 2);
}

#[test]
#[ignore = "long"]
fn ranges_recover_from_a_partition() {
    let workspace = Workspace::new();
    let options = prepare(&workspace);
    workspace
        .run(&format!("failover --fault partition --rate 50 --seconds 0.2 --json r.json -- {options}"), 0);
    let group = &workspace.json("r.json")["faults"][0]["groups"][0];
    assert!(
        ["/detection_ms", "/election_ms", "/first_commit_ms"].map(|step| number(group, step)).is_sorted()
    );
}

#[test]
#[ignore = "long"]
fn node_that_dies_ends_the_load() {
    let workspace = Workspace::new();
    let line = format!("load {} --program old --data kept", prepare(&workspace));
    // Node 3 ends once a row has reached it. The other two could go on.
    let watch = "(until grep -qrs doomed data; do kill -0 $$ || exit; sleep 0.1; done; kill -9 $$) &";
    let script = workspace
        .read("old")
        .replace("exec", &format!("case $PWD/$1 in */node-3/serve) {watch} ;; esac\nexec"));
    workspace.write("old", &script);
    workspace.write(
        "w.toml",
        "key = '{n:9}'\nload.commands = ['put doomed']\noperation = [{ name = 'x', weight = 1, query = '' }]",
    );
    let text = workspace.run(&format!("{line} --workload w.toml --key-count 500k"), 1);
    assert!(text.contains("cannot load the keys: node 3: serve ended"), "{text}");
}

#[test]
fn store_alone_checks_the_rows_of_each_phase() {
    let (json, _) =
        Workspace::new().result("store --key-count 300 --value 9 --memory 0 --warmup 0 --seconds 0.1");
    let ours = &json["systems"]["logdrive"];
    assert_positive(ours, &["load.per_s", "overwrites.written_bytes", "reads.per_s", "scans.per_s"]);
    assert_eq!(ours["check"]["ok"], true);
}

#[test]
#[ignore = "long"]
fn transfers_on_hot_keys_keep_their_sum() {
    let workspace = Workspace::new();
    let line = format!("run {} --workload transfers --key-count 4 {}", prepare(&workspace), until(1));
    let (json, text) = workspace.result(&line);
    assert!(text.contains("4 accounts hold 4000, as loaded") && text.contains("per client"), "{text}");
    let totals = &json["points"][0]["runs"][0]["totals"];
    assert_positive(totals, &["acknowledged"]);
    assert_eq!(totals["failed"], 0, "{text}");
}
