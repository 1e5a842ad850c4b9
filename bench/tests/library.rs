//! `run` with the library's clients and executor, real state and the store on disk. They do not check speed.

use serde_json::Value;

use crate::common::{SMALL, Workspace, assert_positive, number, until};

fn runs(json: &Value) -> impl Iterator<Item = &Value> {
    json["points"].as_array().unwrap().iter().map(|point| &point["runs"][0])
}

#[test]
#[ignore = "long"]
fn every_client_finds_the_loaded_keys_and_passes_the_check() {
    let line = "run --client port,leader,any,key --client-threads 2 --clients 12 --state 64KiB --reads 50%";
    let (json, text) = Workspace::new().result(&format!("{line} {SMALL} {}", until(50)));
    assert!(text.contains("passed 4 times") && text.contains("max/p50"), "{text}");
    assert_eq!(json["settings"]["key_count"], 512);
    for run in runs(&json) {
        assert_positive(run, &["reads.us.p50", "totals.acknowledged", "slowest_request_to_median"]);
    }
}

#[test]
#[ignore = "long"]
fn library_run_ends_after_its_turns_and_measures_the_engine_alone() {
    let small =
        "--nodes 1 --groups 2 --segment-mib 2 --set log.budget_bytes=32MiB --snapshot-every 20 --no-probe";
    let line = format!(
        "run --library --state 1MiB --value 32k --clients 8 --turns 1 {small} --warmup 0 --seconds 3"
    );
    // The engine alone runs for all of --seconds, and a slow machine may need more for a turn.
    let (json, text) = Workspace::new().result(&line);
    let (settings, run) = (&json["settings"], &json["points"][0]["runs"][0]);
    assert!(
        settings["executor"] == "glommio" && settings["client"] == "any" && settings["machine"] == "kv",
        "{settings}"
    );
    assert_eq!(number(run, "/log_turns") < 1.0, text.contains("of 1 turns of the log"), "{text}");
    assert!(
        number(run, "/log_turns") < 1.0 || number(run, "/written_per_payload_byte/snapshots") > 0.0,
        "{text}"
    );
    assert_eq!(json["points"][1]["label"], "engine alone");
    assert!(text.contains("bytes per byte of payload") && text.contains("1 node applied the same"), "{text}");
}

#[test]
#[ignore = "long"]
fn store_on_disk_reports_what_it_writes() {
    let line =
        "run --nodes 1 --clients 8 --set store.engine=memory,disk --set store.memory_bytes=4MiB --value 4k";
    // More than the store's write buffer holds.
    let (json, text) = Workspace::new().result(&format!("{line} {SMALL} {}", until(200)));
    let has_written = |run| number(run, "/written_per_payload_byte/store") > 0.0;
    assert!(runs(&json).map(has_written).eq([false, true]) && text.contains("passed 2 times"), "{text}");
}

#[test]
fn snapshots_on_request_are_not_awaited_and_a_full_log_is_named() {
    let line = "run --nodes 1 --groups 2 --clients 8 --value 256k --segment-mib 2 --no-probe --seconds 2";
    let manual = "--set snapshots.every_entries=0 --set snapshots.every_bytes=0 --set log.budget_bytes=10MiB";
    let (json, text) = Workspace::new().result(&format!("{line} {manual}"));
    assert!(text.contains("only on request: 0 written") && text.contains("the log fills"), "{text}");
    assert!(!text.contains("--settle"), "{text}");
    let is_full = number(&json, "/refused/out_of_space") > 0.0;
    assert!(
        !is_full || text.contains("ran out first space;") && text.contains("was full and refused writes"),
        "{text}"
    );
    assert!(is_full || number(&json, "/check/acknowledged") < 40.0, "{text}");
}

#[test]
fn impossible_combinations_name_the_remedy() {
    for (options, remedy) in [
        ("--client any --rate 5", "leave out --rate"),
        ("--client leader --on processes", "leave out --on"),
        ("--client key --set store.engine=disk", "leave out store.engine"),
        ("--state 1MiB --machine digest", "leave out --machine digest"),
        ("--state 900TiB --value 4m", "--set store.engine=disk"),
        ("--turns 1 --snapshot-every 0", "leave out --turns"),
    ] {
        let text = Workspace::new().run(&format!("run {options}"), 1);
        assert!(text.contains(remedy), "{text}");
    }
}
