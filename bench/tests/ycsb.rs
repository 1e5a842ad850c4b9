//! `logdrive-bench ycsb`.

use serde_json::json;

use crate::common::Workspace;

#[test]
fn every_workload_runs_its_operations_on_three_processes() {
    // Every client makes one operation however slow the machine is, and the seed decides which.
    let load = "--records 500 --value 64 --clients 200 --generators 2 --warmup 0 --seconds 0.1";
    let (json, text) =
        Workspace::new().result(&format!("ycsb {load} --ranges 2 --cores-per-node 1 --no-etcd --dir data"));
    let mut kinds = json!({});
    for figures in json["systems"][0]["workloads"].as_array().unwrap() {
        kinds[figures["workload"].as_str().unwrap()] =
            figures["operations"].as_object().unwrap().keys().cloned().collect();
        assert_eq!(figures["errors"], 0, "{text}");
    }
    let expected = json!({
        "A": ["read", "update"], "B": ["read", "update"], "C": ["read"],
        "D": ["insert", "read"], "E": ["insert", "scan"], "F": ["read", "read_modify_write"],
    });
    assert_eq!(kinds, expected);
    assert!(text.contains("check passed"), "{text}");
}

#[test]
fn machine_is_that_of_the_tutorial() {
    let (_, machine) = include_str!("../src/ycsb/shelf.rs").split_once("RowsMut};").unwrap();
    assert!(include_str!("../../tools/db/examples/shelf.rs").contains(machine));
}
