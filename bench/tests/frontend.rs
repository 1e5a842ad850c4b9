//! The extra rounds of `run`, against mocks of Cargo and `logdrive dev`. `.ci/harness` uses the real `logdrive`.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use serde_json::Value;

use crate::common::{RELEASED_RESULT, SMALL, Workspace};

const CARGO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/cargo.sh");

/// Starts a server that supports only SET and GET, and returns its address.
fn start_server() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, keys) = (listener.local_addr().unwrap(), Arc::default());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let keys = Arc::clone(&keys);
            std::thread::spawn(move || serve(BufReader::new(stream), &keys));
        }
    });
    address.to_string()
}

fn serve(mut stream: BufReader<TcpStream>, keys: &Mutex<BTreeMap<Vec<u8>, Vec<u8>>>) -> Option<()> {
    let length = |stream: &mut BufReader<TcpStream>| stream.lines().next()?.ok()?[1..].parse::<usize>().ok();
    loop {
        // Each word keeps its line ending.
        let mut words = vec![Vec::new(); length(&mut stream)?];
        for word in &mut words {
            word.resize(length(&mut stream)? + 2, 0);
            stream.read_exact(word).ok()?;
        }
        let reply = match &words[0][..] {
            b"SET\r\n" => {
                keys.lock().unwrap().insert(words[1].clone(), words[2].clone());
                b"+OK\r\n".to_vec()
            }
            b"GET\r\n" => {
                let value = keys.lock().unwrap()[&words[1]].clone();
                [format!("${}\r\n", value.len() - 2).into_bytes(), value].concat()
            }
            _ => b"-ERR unknown command\r\n".to_vec(),
        };
        stream.get_mut().write_all(&reply).ok()?;
    }
}

fn run_under_cargo(workspace: &Workspace, options: &str) -> (Value, String) {
    let line = format!("run {SMALL} --nodes 1 --clients 8 --warmup 0 --extras on --json r.json {options}");
    let address = start_server();
    let variables =
        [("CARGO", CARGO), ("CARGO_MANIFEST_DIR", env!("CARGO_MANIFEST_DIR")), ("MOCK_ADDRESS", &address)];
    let text = workspace.run_with(&line, &variables, 0);
    (workspace.json("r.json"), text)
}

fn assert_has_fields(released: &Value, now: &Value) {
    for (name, value) in released.as_object().into_iter().flatten() {
        assert_has_fields(value, now.get(name).unwrap_or_else(|| panic!("{name} is missing")));
    }
}

#[test]
fn run_keeps_released_fields_and_reports_snapshots_and_frontend() {
    let workspace = Workspace::new();
    let (json, text) = run_under_cargo(&workspace, "--seconds 0.3");
    assert_eq!(json["points"][2]["label"], "frontend", "{text}");
    let parts =
        ["proves little", "during snapshots", "how to read this", "over the Redis protocol; check ok"];
    assert!(parts.map(|part| text.find(part).expect(&text)).is_sorted(), "{text}");
    assert!(!text.contains("a node's log line"), "{text}");
    let build = workspace.read("cargo-arguments");
    assert!(build.contains("--bin=logdrive") && build.ends_with("package=\n"), "{build}");
    assert_has_fields(&serde_json::from_str(RELEASED_RESULT).unwrap(), &json);
}

#[test]
fn frontend_has_no_result_without_server_binary() {
    let workspace = Workspace::new();
    let (json, text) = run_under_cargo(&workspace, "--seconds 0.1 --logdrive missing");
    assert!(text.contains("frontend not measured: --logdrive missing"), "{text}");
    assert_eq!(json["points"].as_array().unwrap().len(), 2);
    assert!(!workspace.0.path().join("cargo-arguments").exists());
}
