//! `logdrive-bench ycsb`.

use futures_lite::future::block_on;
use logdrive_db::{Client, Error, Machine, Node, Rows, RowsMut, Server};
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::patience;
use serde_json::json;

use crate::common::Workspace;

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

/// Starts a database of one node. Returns it with a client, and a command that runs against it.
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
    let (client, load) = (node.client(), "--records 300 --value 64 --clients 100 --warmup 0 --seconds 0.1");
    (
        node,
        client.with_timeout(patience()),
        format!("ycsb --addr {clients} {load} --ranges 2 --workloads a,e --dir data"),
    )
}

fn keys(client: &Client) -> Vec<Vec<u8>> {
    let mut scan = client.scan("", None);
    std::iter::from_fn(|| block_on(scan.next()).unwrap().map(|(key, _)| key)).collect()
}

#[test]
fn running_database_keeps_only_its_own_keys() {
    let workspace = Workspace::new();
    let (_node, client, line) = database(&workspace, || Server::new(shelf::Shelf));
    ["before", "user1"].into_iter().for_each(|key| _ = block_on(client.write(key, "put mine")).unwrap());
    let (json, text) = workspace.result(&line);
    assert_eq!(json["systems"].as_array().unwrap().len(), 1, "{text}");
    assert!(text.contains("check passed") && text.contains("E logdrive"), "{text}");
    assert_eq!(keys(&client), [&b"before"[..], b"user1"]);
}

#[test]
fn database_with_other_commands_gets_no_records() {
    let workspace = Workspace::new();
    let (_node, client, line) = database(&workspace, || Server::new(Notes));
    let text = workspace.run(&line, 1);
    assert!(text.contains("not the tutorial's database"), "{text}");
    assert_eq!(keys(&client).len(), 1, "only the key of the trial");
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
