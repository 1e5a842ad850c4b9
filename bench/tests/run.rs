//! End-to-end tests of `logdrive-bench run`. They do not check speed.

use serde_json::Value;

use crate::common::{LATENCIES, LOG, assert_environment, assert_positive, number, report, until};

#[test]
fn run_reports_a_small_cluster() {
    let (json, table) = report(&format!("run --groups 16 --clients 16 --segment-mib 8 {}", until(100)));
    assert_positive(&json, &["committed_per_s", "cpu_seconds_per_million", "committed", "measured_seconds"]);
    assert_positive(&json, &LATENCIES);
    assert_positive(&json, &LOG);
    assert_environment(&json);
    assert_eq!(json["benchmark"], "run");
    assert_eq!(json["settings"]["groups"], 16);
    assert_eq!(json["settings"]["clients"], 16);
    let check = &json["check"];
    assert_eq!(check["ok"], true, "{check:#}");
    let found: Vec<u64> =
        check["found"].as_array().unwrap().iter().map(|found| found.as_u64().unwrap()).collect();
    assert_eq!(found.len(), 3);
    assert!(
        found.iter().all(|&f| f == found[0] && f >= check["acknowledged"].as_u64().unwrap()),
        "{check:#}"
    );
    for words in ["committed", "p99.9", "3 nodes applied the same", "closed loop"] {
        assert!(table.contains(words), "{words} is not in\n{table}");
    }
}

#[test]
#[ignore = "long"]
fn kv_run_with_two_cores_per_node_passes_check() {
    let line = "run --groups 8 --clients 12 --segment-mib 8 --machine kv --cores-per-node 2 --no-probe";
    let (json, _) = report(&format!("{line} {}", until(100)));
    assert_eq!(json["check"]["ok"], true, "{:#}", json["check"]);
    assert_positive(&json, &["check.acknowledged"]);
    assert_eq!(json["disk_probe"].as_array().unwrap().len(), 0);
}

#[test]
fn a_run_that_outgrows_its_log_ends_early_and_says_so() {
    // The minimum segment count leaves little room for entries.
    let line = "run --seconds 600 --warmup 0 --groups 4 --clients 64 --payload 16384 \
                --segment-mib 32 --segments 6 --no-probe";
    let (json, table) = report(line);
    assert_eq!(json["log"]["outgrown"], true);
    assert!(json["measured_seconds"].as_f64().unwrap() < 600.0);
    assert_eq!(json["check"]["ok"], true, "{:#}", json["check"]);
    assert!(table.contains("outgrew") && table.contains("--segments"), "{table}");
}

#[test]
fn run_supports_core_target_with_released_fields() {
    let line = "core --nodes 1 --groups 4 --clients 8 --payload 64 --warmup 0.1 --segment-mib 8";
    let (json, _) = report(&format!("{line} --seconds 0.1 --lockstep"));
    assert_positive(
        &json,
        &["nodes", "groups", "clients", "payload_bytes", "seconds", "warmup_seconds", "seed"],
    );
    assert_positive(&json, &["committed_per_s", "cpu_seconds_per_million", "points.0.runs.0.per_s"]);
    assert_positive(&json, &LATENCIES);
    assert_positive(&json, &LOG);
    assert!(json["benchmark"] == "core" && json["check"]["ok"] == true, "{json:#}");
}

#[test]
fn core_target_passes_check_in_real_time() {
    let (json, _) =
        report("core --nodes 1 --groups 4 --clients 8 --warmup 0.1 --seconds 0.2 --segment-mib 8");
    assert_eq!(json["check"]["ok"], true, "{json:#}");
}

#[test]
fn core_target_passes_requests_between_cores() {
    let (json, _) = report(
        "core --lockstep --cores-per-node 3 --groups 18 --clients 18 --warmup 0 --seconds 0.1 --segment-mib 2 --segments 7",
    );
    assert!(json["check"]["ok"] == true && number(&json, "/committed") > 100.0, "{json:#}");
}

#[test]
fn lockstep_runs_do_the_same_work() {
    let line =
        "core --lockstep --groups 6 --clients 12 --warmup 0 --seconds 0.1 --segment-mib 4 --segments 7";
    let ((first, _), (second, _)) = (report(line), report(line));
    for figure in ["/committed", "/latency_us/max", "/log/durable_writes_per_s", "/log/bytes_per_s"] {
        assert!(number(&first, figure) > 0.0, "{figure}");
        assert_eq!(number(&first, figure), number(&second, figure), "{figure}");
    }
}

#[test]
#[ignore = "long"]
fn group_sweep_reports_cpu_and_memory_per_point() {
    let line = "run --groups 4,32 --clients 8 --segment-mib 8 --timing lan --no-probe";
    let has = |json: &Value, field: &str| {
        (0..2).all(|point| json["points"][point]["runs"][0][field].as_f64() > Some(0.0))
    };
    let (json, table) = report(&format!("{line} {}", until(1)));
    assert!(has(&json, "cpu_us_per_request") && has(&json, "resident_bytes"), "{json:#}");
    assert!(table.lines().any(|line| line.contains("cpu/request") && line.contains("memory")), "{table}");
}
