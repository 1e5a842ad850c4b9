//! `logdrive-bench ycsb`, and workload files on a running database.

use futures_lite::future::block_on;
use logdrive_db::{Client, Error, Machine, Node, Rows, RowsMut, Server};
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::patience;
use serde_json::json;

use crate::common::{Workspace, number, until};

#[path = "../src/ycsb/shelf.rs"]
mod shelf;

/// It stores any command as the value.
struct Notes;

impl Machine for Notes {
    fn apply(&self, key: &[u8], text: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        rows.put(key, text).map(|()| Vec::new())
    }

    fn query(&self, key: &[u8], _: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        rows.get(key)?.ok_or(Error::rejected("no such note"))
    }
}

/// Starts a database of one node. Returns it with a client, and its address.
fn database(workspace: &Workspace, server: fn() -> Server) -> (Node, Client, String) {
    let [peers, clients] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let listen = format!("peers = \"{peers}\"\nclients = \"{clients}\"\n");
    workspace.write("node.toml", &format!(
        "cluster = 1\nnode = 1\ndirectory = \"node\"\n[listen]\n{listen}[[nodes]]\nid = 1\n{listen}\
         [log]\nsegment_bytes = \"4 MiB\"\nbudget_bytes = \"128 MiB\"\n[store]\nmemory_bytes = \"16 MiB\"\nreserve_bytes = 0\n"
    ));
    let config = workspace.0.path().join("node.toml");
    server().init(&config).unwrap();
    let node = server().start(&config).unwrap();
    let client = node.client().with_timeout(patience());
    (node, client, clients)
}

fn ycsb(address: &str) -> String {
    let load = "--records 300 --value 64 --clients 100 --warmup 0 --seconds 0.1";
    format!("ycsb --addr {address} {load} --ranges 2 --workloads a,e --dir data")
}

fn keys(client: &Client) -> Vec<Vec<u8>> {
    let mut scan = client.scan("", None);
    std::iter::from_fn(|| block_on(scan.next()).unwrap().map(|(key, _)| key)).collect()
}

#[test]
fn running_database_keeps_only_its_own_keys() {
    let workspace = Workspace::new();
    let (_node, client, address) = database(&workspace, || Server::new(shelf::Shelf));
    ["before", "user1"].into_iter().for_each(|key| _ = block_on(client.write(key, "put mine")).unwrap());
    let (json, text) = workspace.result(&ycsb(&address));
    assert_eq!(json["systems"].as_array().unwrap().len(), 1, "{text}");
    assert!(text.contains("check passed") && text.contains("E logdrive"), "{text}");
    assert_eq!(json["environment"]["directory"], "", "no node uses this disk");
    assert_eq!(keys(&client), [&b"before"[..], b"user1"]);
}

#[test]
fn database_with_other_commands_gets_no_records() {
    let workspace = Workspace::new();
    let (_node, client, address) = database(&workspace, || Server::new(Notes));
    let text = workspace.run(&ycsb(&address), 1);
    assert!(text.contains("not the tutorial's database"), "{text}");
    assert_eq!(keys(&client).len(), 1, "only the key of the trial");
}

#[test]
fn binary_workload_is_loaded_in_a_step_of_its_own() {
    let workspace = Workspace::new();
    let (_node, client, address) = database(&workspace, || Server::new(Notes));
    workspace.write(
        "w.toml",
        r#"options = "--key-count 3 --clients 2"
        key = "{hex:ff}{n:le2}"
        load.commands = ["{n:be4}"]
        operation = [{ name = "get", weight = 1, query = "", expect = "{n:be4}" }]"#,
    );
    let line = format!("--on {address} --workload w.toml --warmup 0 --seconds 0.1");
    assert!(workspace.run(&format!("run {line}"), 2).contains("were the keys loaded?"));
    assert!(
        workspace.run(&format!("run {line} --preload --clients 1,2"), 1).contains("load the cluster again")
    );
    workspace.run(&format!("load {line}"), 0);
    assert_eq!(keys(&client), [[255, 0, 0], [255, 1, 0], [255, 2, 0]]);
    let (json, text) = workspace.result(&format!("run {line} --rate 100 {}", until(1)));
    assert!(text.contains("as expected") && text.contains("node 1"), "{text}");
    assert_eq!(json["environment"]["directory"], "");
}

#[test]
fn failed_requests_are_in_the_latencies_and_the_verdict() {
    let workspace = Workspace::new();
    let (_node, _, address) = database(&workspace, || Server::new(shelf::Shelf));
    let run = |may_reject: bool| {
        let operation = format!("name = 'bad', weight = 1, command = 'add x', may_reject = {may_reject}");
        workspace.write("w.toml", &format!("key = '{{n}}'\noperation = [{{ {operation} }}]"));
        workspace
            .result(&format!("run --on {address} --workload w.toml --clients 2 --warmup 0 --seconds 0.1"))
            .0
    };
    let json = run(false);
    let verdict = json["verdict"].as_str().unwrap();
    assert!(verdict.starts_with("Failing") && verdict.contains("bad: not a number"), "{verdict}");
    assert!(json["committed"] == 0 && number(&json, "/latency_us/max") > 0.0);
    let json = run(true);
    let totals = &json["points"][0]["runs"][0]["totals"];
    assert!(totals["failed"] == 0 && number(totals, "/rejected") > 0.0, "{totals}");
}

#[test]
#[ignore = "long"]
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

#[test]
#[ignore = "long"]
fn overload_offers_a_multiple_of_the_peak_rate() {
    let (json, text) = Workspace::new().result("overload --clients 2 --timeout 0.3 --seconds 2 --dir data");
    assert!((number(&json, "/offered_per_s") - 3.0 * number(&json, "/peak_per_s")).abs() < 5.0, "{text}");
    assert!(text.contains("of the peak"), "{text}");
}
