//! Open loops, sweeps, searches and the reports made from them.

use std::io::{BufRead, BufReader};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use hdrhistogram::Histogram;
use hdrhistogram::serialization::Deserializer;
use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};
use logdrive_testkit_base::child::Running;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::common::{SMALL, Workspace, number, until};

fn histogram(encoded: &str) -> Histogram<u64> {
    Deserializer::new().deserialize(&mut &BASE64_STANDARD.decode(encoded).unwrap()[..]).unwrap()
}

/// Stops the node for a second in the middle of a long run, then presses Ctrl-C. Nobody reads the output, as after `| head`.
fn stalled_run(load: &str) -> Value {
    let workspace = Workspace::new();
    let line = format!("run {SMALL} --nodes 1 --seconds 600 --warmup 0 --json r.json {load}");
    let mut running = Running(workspace.command(&line).spawn().unwrap());
    running.0.stdout = None;
    let errors = BufReader::new(running.0.stderr.take().unwrap());
    assert!(errors.lines().any(|line| line.unwrap().starts_with("first second")));
    for (signal, millis) in [(Signal::STOP, 1000), (Signal::CONT, 200), (Signal::INT, 0)] {
        kill_process(Pid::from_child(&running.0), signal).unwrap();
        std::thread::sleep(Duration::from_millis(millis));
    }
    assert_eq!(running.0.wait().unwrap().code(), Some(130));
    let json = workspace.json("r.json");
    assert!(json["interrupted"] == true && json["check"]["ok"] == true, "{json}");
    json["points"][0]["runs"][0].clone()
}

#[test]
#[ignore = "long"]
fn the_open_loop_shows_a_stall_that_the_closed_loop_hides() {
    let slow =
        |times: &Value| histogram(times["histogram"].as_str().unwrap()).count_between(500_000_000, u64::MAX);
    let open = stalled_run("--rate 500 --clients 8");
    assert!(number(&open, "/latency/us/p999") > 700e3, "{open}");
    assert!(slow(&open["latency"]) >= 100 && slow(&open["service"]) < 100, "{open}");
    let closed = stalled_run("--clients 8");
    assert!(slow(&closed["latency"]) < 100, "{closed}");
}

#[test]
#[ignore = "long"]
fn repeated_sweep_with_merged_generators_exports_all_requests() {
    let workspace = Workspace::new();
    let load = "--rate 200,0.4k --generators 2 --reads 50% --keys zipf --value 100..4k --spin-us 5 --pin off";
    let text = workspace
        .run(&format!("run {SMALL} {load} --nodes 1 --seconds 0.5 --warmup 0 --repeat 2 --json r.json"), 0);
    assert!(
        ["rate=0.4k", "service p99", "late p99", "passed 4 times"].iter().all(|part| text.contains(part)),
        "{text}"
    );
    assert_eq!(text.matches("--spin-us has no effect").count(), 1, "{text}");
    workspace.run("report r.json --csv r.csv --hlog r.hlog --html r.html", 0);
    let log = workspace.read("r.hlog");
    let intervals = IntervalLogIterator::new(log.as_bytes()).filter_map(|entry| match entry.unwrap() {
        LogEntry::Interval(one) => {
            Some((one.tag().unwrap().as_str(), histogram(one.encoded_histogram()).len()))
        }
        _ => None,
    });
    // Every request that was due is there, however slow the machine is.
    assert_eq!(intervals.collect::<Vec<_>>(), [("rate=200", 100), ("rate=0.4k", 200)].repeat(2));
    assert_eq!(
        workspace.read("r.csv").lines().map(|line| line.split(',').count()).collect::<Vec<_>>(),
        [17; 5]
    );
    assert_eq!(workspace.read("r.html").matches("<circle class=\"run").count(), 8);
    assert!(workspace.run("report --merge r.json r.json", 1).contains("the same run"));
    let mut other = workspace.json("r.json");
    other["points"][0]["runs"][0]["started_unix_ms"] =
        (number(&other, "/points/0/runs/0/started_unix_ms") as u64 + 1).into();
    other["check"]["ok"] = false.into();
    workspace.write("other.json", &other.to_string());
    assert!(
        workspace
            .run("report --merge r.json other.json --json twice.json", 0)
            .starts_with("The data check FAILED")
    );
    assert_eq!(number(&workspace.json("twice.json"), "/points/1/runs/0/offered_per_s"), 800.0);
    assert!(workspace.run("report r.json --csv r.json", 1).contains("would overwrite"));
}

#[test]
#[ignore = "long"]
fn read_latency_includes_network_only_if_policy_requires() {
    let workspace = Workspace::new();
    let load = "--rate 100 --reads 100% --read-policy linearizable,follower --rtt 20ms --key-count 12";
    workspace.run(&format!("run {SMALL} {load} --seconds 0.2 --warmup 0 --json r.json"), 0);
    let json = workspace.json("r.json");
    assert!((0..2).all(|point| number(&json, &format!("/points/{point}/runs/0/latency/us/p50")) >= 20e3));
    let load = "--clients 3 --reads 100% --read-policy local --rtt 200ms";
    let (json, text) = workspace.result(&format!("run {SMALL} {load} {}", until(30)));
    assert!(number(&json, "/latency_us/p50") < 200e3, "{text}");
}

#[test]
fn unachievable_latency_limit_is_reported() {
    let line = format!("run {SMALL} --nodes 1 --limit p50=1us --rate 200 --seconds 0.1 --warmup 0");
    let text = Workspace::new().run(&line, 0);
    assert!(text.contains("No rate met p50 <= 1 us") && text.contains("rate=50"), "{text}");
}

#[test]
fn large_values_and_sizes_with_units_are_accepted() {
    let workspace = Workspace::new();
    let load = "--nodes 1 --clients 1 --payload 1m --machine kv --batch-bytes 2m --batch-bytes-min 256k";
    workspace.run(
        &format!("run {SMALL} {load} --reads 10% --key-count 2 --seconds 0.1 --warmup 0 --json r.json"),
        0,
    );
    assert!(number(&workspace.json("r.json"), "/check/acknowledged") >= 2.0);
}

#[test]
fn conflicting_options_are_refused_before_start() {
    let workspace = Workspace::new();
    workspace.write("broken.json", "{\"benchmark\": 1");
    for (line, reason) in [
        ("run --batch-bytes-min 1m", "is above --batch-bytes"),
        ("wal-alone --batch-bytes-min 1m", "is above --batch-bytes"),
        ("core --rate 1k", "closed loop of writes"),
        ("run --on nowhere", "--on takes process"),
        ("run --on dev --read-policy lease", "need --on process"),
        ("run --rtt 200ms --timing lan", "slower --timing"),
        ("run --value 4m --segment-mib 4", "--segment-mib 9"),
        ("run --json same --html same", "the same file"),
        ("report broken.json", "broken.json is not a result"),
        ("compare broken.json BINARY", "must be two results"),
        ("compare BINARY BINARY -- --seconds 3", "--seconds cannot follow"),
        ("tune --for throughput -- --rate 1k", "no throughput to tune"),
        ("tune --for latency --write broken.json", "--write broken.json"),
        ("failover -- --nodes 2", "at least 3"),
    ] {
        let text = workspace.run(line, 1);
        assert!(text.contains(reason), "{line}: {text}");
    }
}
