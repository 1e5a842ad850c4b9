//! Nodes that share one file and one command line, and differ only in their environment, as the pods of a StatefulSet do.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::{patience, wait_for};
use logdrive_testkit_processes::{Cluster, Node, edit, logdrive, program, text};

use super::doctor::small;

/// The status code and the whole response, if the port answers.
pub(super) fn get(address: &str, path: &str) -> Option<(u16, String)> {
    let (mut stream, mut response) = (TcpStream::connect(address).ok()?, String::new());
    stream.set_read_timeout(Some(patience())).unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes()).ok()?;
    stream.read_to_string(&mut response).ok()?;
    Some((response.split(' ').nth(1)?.parse().ok()?, response))
}

struct Pods {
    cluster: Cluster,
    probes: Vec<String>,
}

impl Pods {
    fn prepare() -> Pods {
        let cluster = Cluster::prepare(small("lan"));
        let file = &cluster.nodes[0].config;
        edit(file, "node = 1", "node = '${env:PEERS}'");
        edit(file, "\"node-1\"", "'${env:VOLUME}'");
        edit(file, "cluster = 7", "cluster = '${env:UNSET_CLUSTER:-7}'");
        let more = "[listen]\nmetrics = 'localhost:${env:PROBES}'\n[security]\ninsecure = '${env:INSECURE:-false}'\n";
        edit(file, "[timing]", &format!("{more}[timing]"));
        let probes: Vec<_> = cluster.nodes.iter().map(|_| format!("127.0.0.1:{}", free_port())).collect();
        for (id, address) in (1..).zip(&probes) {
            edit(file, &format!("id = {id}\n"), &format!("id = {id}\nmetrics = '{address}'\n"));
        }
        Pods { cluster, probes }
    }

    fn command(&self, pod: usize, words: &[&str]) -> Command {
        let (Node { peers, dir, .. }, mut command) = (&self.cluster.nodes[pod], Command::new(program()));
        command.args(words).arg("--config").arg(&self.cluster.nodes[0].config);
        command
            .env("PEERS", peers)
            .env("VOLUME", dir)
            .env("PROBES", self.probes[pod].rsplit(':').next().unwrap());
        command
    }

    fn start(&mut self, pod: usize) {
        let command = self.command(pod, &["serve", "--wait-for-init"]);
        self.cluster.nodes[pod].spawn_command(command);
    }

    fn exec(&self, pod: usize, words: &[&str], code: i32) -> String {
        let output = self.command(pod, words).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        text(&output.stdout) + &text(&output.stderr)
    }

    fn assert_waits(&self, pod: usize) {
        let (code, reason) = wait_for("the probes", || get(&self.probes[pod], "/ready"));
        assert!(code == 503 && reason.contains("logdrive init"), "{reason}");
        assert_eq!(get(&self.probes[pod], "/live").unwrap().0, 200);
        let node = &self.cluster.nodes[pod];
        assert!(!node.dir.exists() && node.connect().is_none() && TcpStream::connect(&node.peers).is_err());
    }
}

#[test]
#[ignore = "long"]
fn two_pods_that_come_back_empty_begin_no_second_history() {
    let mut pods = Pods::prepare();
    let unset = logdrive(&["serve", "--config", pods.cluster.nodes[0].config.to_str().unwrap()]);
    assert!(unset.status.code() == Some(2) && text(&unset.stderr).contains("is not set"), "{unset:?}");
    let stranger = pods.command(0, &["serve"]).env("PEERS", "other:1").output().unwrap();
    assert!(text(&stranger.stderr).contains("2:8: this node is at other:1"), "{stranger:?}");

    (0..3).for_each(|pod| pods.start(pod));
    for pod in 0..3 {
        pods.assert_waits(pod);
        assert!(pods.exec(pod, &["init"], 0).contains(&format!("node {} is a founder", pod + 1)));
        // Readiness waits for no other pod.
        wait_for("readiness", || get(&pods.probes[pod], "/ready").filter(|(code, _)| *code == 200));
    }
    assert!(pods.exec(0, &["init"], 3).contains("already holds a node"));
    pods.cluster.nodes[0].wait_for_peers(2);
    pods.cluster.wait_for_leaders();
    redis::cmd("SET").arg("history").arg("first").exec(&mut pods.cluster.client()).unwrap();

    // The pod that has the data is down, so it cannot warn the others.
    pods.cluster.nodes.iter_mut().for_each(Node::kill);
    let detached = |node: &Node| node.dir.with_extension("detached");
    for pod in [1, 2] {
        let node = &pods.cluster.nodes[pod];
        fs::rename(&node.dir, detached(node)).unwrap();
        pods.start(pod);
    }
    for pod in [1, 2] {
        pods.assert_waits(pod);
        pods.cluster.nodes[pod].stop();
        pods.start(pod);
    }
    pods.start(0);
    pods.cluster.nodes[0].wait_ready();
    for pod in [1, 2] {
        // Even an operator who repeats the founding is stopped now.
        assert!(pods.exec(pod, &["init"], 3).contains("node 1 of cluster 7 remembers node"));
        pods.assert_waits(pod);
    }
    // So is one who gives them new numbers and forgets --join.
    let file = &pods.cluster.nodes[0].config;
    let original = fs::read(file).unwrap();
    edit(file, "id = 2\n", "id = 4\n");
    edit(file, "id = 3\n", "id = 5\n");
    assert!(pods.exec(1, &["init"], 3).contains("would begin a second one"));
    fs::write(file, original).unwrap();
    assert_eq!(pods.cluster.nodes[0].count("leaders"), Some(0));

    // The volumes turn up again, and the one history goes on.
    for node in &mut pods.cluster.nodes[1..] {
        fs::rename(detached(node), &node.dir).unwrap();
        node.wait_ready();
    }
    pods.cluster.wait_for_leaders();
    assert_eq!(redis::cmd("GET").arg("history").query(&mut pods.cluster.client()), Ok("first".to_owned()));
}

#[test]
fn completions_and_manual_pages_have_the_commands_and_their_options() {
    for shell in ["bash", "zsh", "fish"] {
        let script = text(&logdrive(&["completions", shell]).stdout);
        assert!(script.contains("wait-for-init") && script.contains("password-file"), "{shell}");
    }
    let dir = logdrive_testkit::temp_dir();
    assert!(logdrive(&["man", dir.path().to_str().unwrap()]).status.success());
    for (page, part) in
        [("logdrive", "Exit codes"), ("logdrive-serve", "bootstrap"), ("logdrive-node-add", "LOGDRIVE_CA")]
    {
        assert!(fs::read_to_string(dir.path().join(format!("{page}.1"))).unwrap().contains(part), "{page}");
    }
}
