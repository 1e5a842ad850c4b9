//! `tune` measures the node of a file: the Redis node's engine, or a database.

use std::fs;

use crate::common::Workspace;

const FILE: &str = r#"cluster = 1
node = "${env:LOGDRIVE_UNSET}:1"
directory = "precious"
nodes = [{ id = 1, peers = "127.0.0.1:1", clients = "127.0.0.1:2" }]
log = { segment_bytes = "4 MiB", budget_bytes = "${env:LOGDRIVE_UNSET:-64 MiB}", directories = ["drive"] }
snapshots = { every_entries = 500, directory = "precious" }
store.memory_bytes = "4 MiB"
store.directory = "drive"
"#;

/// Returns the figures of the first node that was measured.
fn tune(keys: &str, options: &str) -> serde_json::Value {
    let workspace = Workspace::new();
    let path = |name: &str| workspace.0.path().join(name);
    workspace.write("node.toml", &format!("{FILE}{keys}"));
    ["precious", "drive"].iter().for_each(|name| fs::create_dir(path(name)).unwrap());
    let modified = || path("precious").metadata().unwrap().modified().unwrap();
    let before = modified();
    let line = "tune --for throughput --round 0.1 --budget 1 --candidates 1 --write node.toml --dir bench --json r.json";
    workspace.run(&format!("{line} -- --clients 4 --key-count 50 {options}"), 0);
    for part in ["core-0", "store"] {
        let links =
            ["", "data/"].map(|inner| path(&format!("bench/baseline/node-1/{inner}{part}")).read_link());
        assert!(
            links.iter().flatten().any(|it| it.to_string_lossy().contains("drive/logdrive-bench.tmp.")),
            "{links:?}"
        );
    }
    assert_eq!((modified(), path("drive").read_dir().unwrap().count()), (before, 0));
    assert!(workspace.read("node.toml").contains("memory_bytes="), "the store's memory was tried");
    let json = workspace.json("r.json");
    assert!(json["warnings"].to_string().contains("`snapshots.every_entries` has no effect"), "{json}");
    let nodes = json["points"][0]["runs"][0]["nodes"].as_array().unwrap();
    assert_eq!((nodes.len(), nodes[0]["log_budget_bytes"].as_u64()), (1, Some(64 << 20)));
    nodes[0].clone()
}

#[test]
#[ignore = "long"]
fn redis_node_is_measured_on_its_drives() {
    assert_eq!(tune("groups = '4'\nstore.engine = 'disk'\n", "--value 100")["groups"], 4);
}

#[test]
#[ignore = "long"]
fn database_is_measured_on_its_drives() {
    assert!(tune("ranges.automatic = false\n", "--workload a --ranges 1")["backlog_end_bytes"].is_u64());
}
