//! What a rolling restart relies on: `/ready`, `/can-stop` and `logdrive node can-stop`.

use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::retry;
use logdrive_testkit_processes::{Cluster, Node, edit};

use super::admin::{UNWELL, ask, say, wait_for_output};
use super::doctor::{bootstrap, small};
use super::identity::copy;
use super::metrics::{get, prepare};

fn start() -> (Cluster, Vec<String>) {
    let (mut cluster, http) = prepare(small("default"));
    bootstrap(&mut cluster);
    for address in &http {
        wait_for_probe(address, "/report.json", 200, r#""has_catalog":true"#);
        wait_for_probe(address, "/can-stop", 200, "can be stopped");
    }
    (cluster, http)
}

#[track_caller]
fn wait_for_probe(address: &str, path: &str, code: u16, words: &str) {
    retry(&format!("{path} to answer {code} {words}"), || {
        let (found, body) = get(address, path);
        (found == code && body.contains(words)).then_some(()).ok_or(body)
    });
}

fn restart(node: &mut Node, meanwhile: impl FnOnce(&Node)) {
    node.stop();
    meanwhile(node);
    node.spawn(false);
    node.wait_ready();
}

#[test]
fn refused_node_is_unready_and_the_others_must_stay() {
    let (mut cluster, http) = start();
    let older = cluster.nodes[2].dir.with_extension("older");
    restart(&mut cluster.nodes[2], |node| copy(&node.dir, &older));
    assert_eq!(
        say(&cluster, &["node", "can-stop", "--wait", "1m30s"]),
        (0, "node 1 can be stopped\n".to_owned())
    );
    wait_for_probe(&http[2], "/ready", 200, "ready");
    restart(&mut cluster.nodes[2], |node| {
        std::fs::remove_dir_all(&node.dir).unwrap();
        std::fs::rename(&older, &node.dir).unwrap();
    });
    wait_for_probe(&http[2], "/ready", 503, "older copy");
    wait_for_probe(&http[2], "/metrics", 200, "logdrive_ready 0");
    wait_for_probe(&http[2], "/can-stop", 200, "node 3 can be stopped");
    wait_for_probe(&http[1], "/can-stop", 503, "node 3 is refused");
    let reasons = ["node 3 is refused", "the catalog would lack a majority", "not caught up: node 3"];
    wait_for_output(&cluster.nodes[0], &["node", "can-stop", "2"], UNWELL, &reasons);
    let (code, verdict) = ask(&cluster, &["node", "can-stop", "2", "--wait", "1", "--timeout-ms", "1min"]);
    assert!(code == 7 && verdict["node"] == 2 && verdict["can_stop"] == false, "{verdict}");
    wait_for_output(&cluster.nodes[0], &["node", "can-stop", "9"], 2, &["no node 9"]);

    // The last healthy node has no peer left either, through no fault of its own.
    cluster.nodes[1].kill();
    cluster.nodes[0].wait_for_peers(0);
    wait_for_probe(&http[0], "/ready", 200, "ready");
    assert_eq!(get(&http[2], "/ready").0, 503);
}

#[test]
fn cut_off_node_is_unready_only_while_the_others_go_on() {
    let (mut cluster, http) = start();
    let peers: Vec<String> = cluster.nodes.iter().map(|node| node.peers.clone()).collect();
    restart(&mut cluster.nodes[2], |node| {
        peers.iter().for_each(|peer| edit(&node.config, peer, &format!("127.0.0.1:{}", free_port())));
    });
    wait_for_probe(&http[2], "/ready", 503, "go on without it");
    wait_for_probe(&http[0], "/ready", 200, "ready");
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    wait_for_probe(&http[2], "/ready", 200, "ready");
}
