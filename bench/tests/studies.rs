//! `compare`, `tune` and `failover` with real processes. Unit tests cover the accuracy of the verdicts.

use std::os::unix::fs::symlink;

use serde_json::json;

use crate::common::{RELEASED_RESULT, SMALL, Workspace, number};

#[test]
#[ignore = "long"]
fn compare_measures_two_binaries_in_pairs() {
    let workspace = Workspace::new();
    let sides = "--old-options=--clients=64 --new-options=--clients=1";
    let options = format!("--round 0.1 --pairs 10 {sides} --json r.json -- {SMALL} --nodes 1");
    let text = workspace.run(&format!("compare BINARY BINARY {options}"), 0);
    let json = workspace.json("r.json");
    let of_side = |side: u32, field: &str| number(&json, &format!("/points/{side}/{field}"));
    assert_eq!([0, 1].map(|side| of_side(side, "workload/clients")), [64.0, 1.0]);
    // Whichever side was faster, the estimate is that of Hodges and Lehmann for new against old. A stalled round counts as a tiny rate.
    let rate = |side, pair: u32| of_side(side, &format!("runs/{pair}/per_s")).max(1e-3);
    let ratio = |pair| rate(1, pair) / rate(0, pair);
    let mut means: Vec<f64> =
        (0..10).flat_map(|a| (a..10).map(move |b| (ratio(a) * ratio(b)).sqrt())).collect();
    means.sort_by(f64::total_cmp);
    let estimate = number(&json, "/ratio/estimate");
    assert!((estimate / means[means.len() / 2] - 1.0).abs() < 0.01, "{means:?}: {text}");
    assert!(estimate > 1.0 || json["outcome"] != "better", "{text}");
    assert!(text.contains("after 10 pairs") && text.contains("ok on both sides"), "{text}");
    assert_eq!(json["points"][1]["runs"].as_array().unwrap().len(), 10);
}

#[test]
#[ignore = "long"]
fn interrupted_compare_reports_no_failed_check() {
    let options = format!("{SMALL} --nodes 1 --clients 1");
    let line = format!("compare BINARY BINARY --round 0.5 -- {options}");
    let facts = Workspace::new().interrupt_at("pair 2", &line)["facts"].to_string();
    assert!(facts.contains(r#"["check","skipped"#), "{facts}");
}

#[test]
fn compare_restarts_binaries_that_cannot_stay_up() {
    let workspace = Workspace::new();
    symlink(
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/bench-251487c.sh"),
        workspace.0.path().join("old"),
    )
    .unwrap();
    let text = workspace.run("compare old old", 0);
    assert!(text.contains("equal within 5 %") && text.contains("restarted"), "{text}");
    assert!(workspace.run("compare old old -- --reads 5%", 1).contains("unexpected argument '--reads'"));
}

#[test]
fn compare_judges_results_only_if_they_have_enough_runs() {
    let workspace = Workspace::new();
    workspace.write("released.json", RELEASED_RESULT);
    let text = workspace.run("compare released.json released.json", 0);
    assert!(text.contains("Cannot tell") && text.contains("--repeat 5"), "{text}");
    assert!(workspace.run("compare released.json released.json --fail-if-worse", 1).contains("to judge"));
    for (name, rate) in [("fast.json", 1000), ("slow.json", 900)] {
        let mut result = workspace.json("released.json");
        result["points"] =
            json!([{ "runs": (0..5).map(|n| json!({ "per_s": rate + n })).collect::<Vec<_>>() }]);
        workspace.write(name, &result.to_string());
    }
    assert!(
        workspace
            .run("compare fast.json slow.json --fail-if-worse", 3)
            .contains("New is worse: throughput -10.0 %")
    );
    assert!(workspace.run("compare slow.json fast.json --fail-if-worse", 0).contains("New is better"));
}

#[test]
#[ignore = "long"]
fn tune_keeps_defaults_if_no_candidate_meets_limit() {
    let workspace = Workspace::new();
    let file = "# mine\nnode = 1\n";
    workspace.write("node.toml", file);
    let options = "--for throughput --limit p99=1us --round 0.1 --candidates 1 --write node.toml";
    let text = workspace.run(&format!("tune {options} -- {SMALL} --nodes 1 --clients 8"), 0);
    assert!(text.contains("keep the defaults. No candidate meets the limit"), "{text}");
    let written = workspace.read("node.toml");
    let evidence = written.strip_suffix(file).unwrap();
    assert!(
        evidence.lines().all(|line| line.starts_with('#')) && evidence.contains("writes_in_flight=1"),
        "{written}"
    );
}

#[test]
#[ignore = "long"]
fn tune_starts_from_the_file_and_judges_no_round_without_snapshots() {
    let workspace = Workspace::new();
    // No group reaches either trigger.
    let file = "[snapshots]\nevery_entries = 1000000000\nevery_bytes = 0\n";
    workspace.write("node.toml", file);
    let options = "--for latency --round 0.1 --budget 5 --candidates 1 --write node.toml --json r.json";
    let text = workspace.run(&format!("tune {options} -- {SMALL} --nodes 1 --rate 100"), 0);
    assert!(text.contains("keep your settings") && text.contains("lacks snapshots"), "{text}");
    assert_eq!(workspace.json("r.json")["points"], serde_json::json!([]));
    assert!(workspace.read("node.toml").ends_with(file));
}

#[test]
#[ignore = "long"]
fn failover_times_every_group_after_every_fault() {
    let trial = |fault: &str| {
        let workspace = Workspace::new();
        let text = workspace
            .run(&format!("failover --fault {fault} --rate 100 --seconds 0.1 --json r.json -- {SMALL}"), 0);
        let json = workspace.json("r.json");
        let groups = json["faults"][0]["groups"].as_array().unwrap();
        assert!(!groups.is_empty() && text.contains("the surviving nodes agree"), "{text}");
        for group in groups {
            assert!(
                ["/detection_ms", "/election_ms", "/first_commit_ms"]
                    .map(|step| number(group, step))
                    .is_sorted(),
                "{group}"
            );
        }
        assert_eq!(
            number(&json, "/faults/0/predicted/election_ms"),
            if fault == "drain" { 1000.0 } else { 2100.0 }
        );
        let run = &json["points"][0]["runs"][0];
        assert_eq!(run["totals"]["unanswered"], 0, "{text}");
        assert!(run["timeline"].as_array().unwrap().iter().any(|period| period["elections"] != 0));
    };
    std::thread::scope(|scope| {
        drop(["kill", "pause", "partition", "drain"].map(|fault| scope.spawn(move || trial(fault))))
    });
}
