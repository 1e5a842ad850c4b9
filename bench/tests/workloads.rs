//! Loads, settings and injected slowness reach the nodes, and the report shows them.

use logdrive_testkit_base::wait::rerun_if_disturbed;
use serde_json::Value;

use crate::common::{SMALL, Workspace, number, until};

/// Other tests share the disk, so a slow write must not cost a node its leaders.
const PATIENT: &str = "--set timing.disk_stall_ms=60000";

/// Runs until each point has completed this many requests.
fn run(options: &str, requests: u32) -> (Value, String) {
    Workspace::new().result(&format!("run {SMALL} {PATIENT} {} {options}", until(requests)))
}

fn runs(json: &Value) -> impl Iterator<Item = &Value> {
    json["points"].as_array().unwrap().iter().map(|point| &point["runs"][0])
}

fn of_nodes(run: &Value, figure: &str) -> Vec<f64> {
    run["nodes"].as_array().unwrap().iter().map(|node| number(node, figure)).collect()
}

#[test]
fn single_group_gets_all_clients() {
    // Each client's first write outlasts the run. After a stall, the run may be over before a client has begun.
    rerun_if_disturbed(|| {
        let workspace = Workspace::new();
        let timing = "--slow-disk 400ms --timing wan --warmup 0 --seconds 0.3";
        workspace.run(&format!("run {SMALL} {PATIENT} --groups 1 --clients 30 {timing} --json r.json"), 0);
        let json = workspace.json("r.json");
        let leaders = of_nodes(&json["points"][0]["runs"][0], "/leaders");
        // With such disks, the first election takes so long that a rival may depose its winner.
        if leaders != [1.0, 0.0, 0.0] {
            return Err(format!("the nodes lead {leaders:?} groups"));
        }
        let writes = number(&json, "/check/acknowledged");
        assert!(writes <= 30.0, "{writes} writes");
        if writes == 30.0 { Ok(()) } else { Err(format!("only {writes} writes")) }
    });
}

#[test]
fn zipf_loads_the_leader_of_the_hot_key_most() {
    let (json, _) = run("--groups 3 --keys zipf --key-count 3 --clients 12", 600);
    let mut rates = of_nodes(&json["points"][0]["runs"][0], "/requests_per_s");
    rates.sort_by(f64::total_cmp);
    assert!(rates[2] > 2.0 * rates[0], "the keys get 6, 3 and 2 parts: {rates:?}");
}

#[test]
fn points_of_a_sweep_get_their_load_from_the_same_kind_of_client() {
    let (json, _) = run("--nodes 1 --keys uniform,zipf --clients 8", 100);
    assert!(runs(&json).all(|run| number(run, "/totals/generator_busy") > 0.0));
}

#[test]
#[ignore = "long"]
fn ycsb_workloads_have_their_shares_of_writes() {
    let (json, text) = run("--nodes 1 --ycsb a,b,c,d,F --key-count 200 --clients 8", 1_000);
    for (run, share) in runs(&json).zip([0.5, 0.05, 0.0, 0.05, 0.5]) {
        let writes = number(run, "/totals/acknowledged") / number(run, "/completed");
        assert!((writes - share).abs() <= share * 0.6, "{writes} instead of {share}: {text}");
    }
    let inserts = runs(&json).map(|run| number(run, "/totals/keys_end") > 200.0);
    assert_eq!(inserts.collect::<Vec<_>>(), [false, false, false, true, false]);
    assert!(
        json["points"][0]["workload"]["value"]["max"] == 1000 && text.contains("passed 5 times"),
        "{text}"
    );
}

#[test]
#[ignore = "long"]
fn slow_disk_delays_every_write_and_slow_follower_leads_nothing() {
    let (json, _) = run("--slow-disk 30ms --clients 4", 4);
    assert!(number(&json, "/latency_us/p50") >= 30_000.0);
    let (json, text) = run("--slow-follower 30ms --clients 4", 4);
    assert_eq!(of_nodes(&json["points"][0]["runs"][0], "/leaders"), [3.0, 3.0, 0.0], "{text}");
    assert!(text.contains("a follower slowed by 30"), "{text}");
}

#[test]
#[ignore = "long"]
fn keys_of_node_toml_are_set_and_swept() {
    let (json, text) = run("--nodes 1 --clients 8 --set snapshots.every_entries=10,1000000", 500);
    assert_eq!(json["points"][1]["label"], "snapshots.every_entries=1000000");
    let snapshots: Vec<bool> = runs(&json).map(|run| of_nodes(run, "/snapshots_total")[0] > 0.0).collect();
    assert!(snapshots == [true, false] && text.contains("no snapshot was taken"), "{text}");
    let error = Workspace::new().run("run --set log.budget_bytes=1MiB", 1);
    assert!(error.contains("log.budget_bytes=1MiB: a budget of 1 MiB is too small"), "{error}");
}

#[test]
#[ignore = "long"]
fn settling_waits_for_a_snapshot_of_each_group() {
    let (json, text) = run("--nodes 1 --rate 300 --snapshot-every 200 --settle 120", 1);
    assert!(
        of_nodes(&json["points"][0]["runs"][0], "/snapshots_total")[0] >= 6.0
            && text.contains("settled after"),
        "{text}"
    );
}

#[test]
#[ignore = "long"]
fn sweep_of_nodes_reports_scaling_with_a_fixed_number_of_replicas() {
    let (json, text) = run("--nodes 2,4 --replicas 2 --groups 8 --clients 8 --timing lan", 50);
    assert_eq!(of_nodes(&json["points"][1]["runs"][0], "/groups"), [4.0; 4]);
    assert!(
        ["efficiency", "ran out first", "passed 2 times"].iter().all(|words| text.contains(words)),
        "{text}"
    );
}

#[test]
#[ignore = "long"]
fn tune_writes_the_snapshot_setting_that_keeps_the_disk_limit() {
    let workspace = Workspace::new();
    workspace.write("node.toml", "node = 1\n");
    // The older snapshots that the baseline keeps take it over the limit.
    let baseline = "--nodes 1 --groups 2 --rate 400 --value 4k --segment-mib 4 --snapshot-every 50 --set snapshots.kept=16";
    let options = "--state 16MiB --disk 120MiB --set snapshots.kept=0 --round 1 --budget 10m --write node.toml --html r.html";
    let text = workspace.run(&format!("tune --for snapshots {options} -- {baseline}"), 0);
    assert!(text.contains("Recommendation: set snapshots.kept=0"), "{text}");
    assert!(workspace.read("node.toml").ends_with("[snapshots]\nkept = 0\n"));
    assert!(workspace.read("r.html").contains("p99 against disk space"));
}
