//! `serve --check` refuses what a start refuses, with the same code and words, and changes nothing.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use logdrive_testkit_base::ports::free_listener;
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, logdrive, text};

use super::doctor::small;

/// The exit code, and all that was printed.
fn serve(node: &Node, flags: &[&str]) -> (i32, String) {
    let output = logdrive(&[&["serve", "--config", node.config.to_str().unwrap()], flags].concat());
    (output.status.code().unwrap(), text(&output.stdout) + &text(&output.stderr))
}

/// The files of a directory, with their contents.
fn files(dir: &Path) -> Vec<(PathBuf, Option<Vec<u8>>)> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = paths.map(|path| (path.clone(), fs::read(path).ok())).collect();
    files.sort();
    files
}

#[track_caller]
fn assert_both_refuse(node: &Node, flags: &[&str], code: i32, reason: &str) {
    let before = files(&node.dir);
    let checked = serve(node, &[flags, &["--check"]].concat());
    assert!(checked.0 == code && checked.1.contains(reason), "{reason}: {checked:?}");
    assert!(files(&node.dir) == before, "{reason}: the check changed the directory");
    let started = serve(node, flags);
    let error = &checked.1[checked.1.find('×').unwrap()..];
    assert!(started.0 == code && started.1.contains(error), "{started:?} lacks {error}");
}

/// As [`assert_both_refuse`], with the file changed meanwhile.
#[track_caller]
fn assert_edit_refused(node: &Node, flags: &[&str], (from, to, code, reason): (&str, &str, i32, &str)) {
    let good = fs::read(&node.config).unwrap();
    edit(&node.config, from, to);
    assert_both_refuse(node, flags, code, reason);
    fs::write(&node.config, good).unwrap();
}

#[test]
fn check_and_start_refuse_alike() {
    let mut cluster = Cluster::prepare(Shape { nodes: 1, ..small("lan") });
    let node = &mut cluster.nodes[0];
    let (code, said) = serve(node, &["--check"]);
    assert!(code == 0 && said.contains("starts only after `logdrive init`") && !node.dir.exists(), "{said}");

    let taken = free_listener();
    let listen = |key: &str, address: &str| format!("[listen]\n{key} = '{address}'\n[timing]");
    let port = node.clients.rsplit(':').next().unwrap();
    // No machine has an address from the range for documentation.
    let elsewhere = listen("metrics", "192.0.2.1:1024");
    for case in [
        ("[timing]", "[clients]\narguments_max = 1\n[timing]", 2, "arguments_max is 1"),
        ("\"2 MiB\"\nbudget_bytes = \"64 MiB\"", "\"4 GiB\"", 2, "log.segment_bytes"),
        (
            "[timing]",
            "[store]\nengine = 'disk'\n[clients]\nmemory_bytes_max = 1000\n[timing]",
            2,
            "store.memory_bytes",
        ),
        ("[timing]", &listen("clients", &format!("0.0.0.0:{port}")), 2, "beyond loopback"),
        ("[timing]", &format!("replicas = 'localhost:{port}'\n[timing]"), 2, "two different ports"),
        (
            "[timing]",
            &listen("metrics", &taken.local_addr().unwrap().to_string()),
            4,
            "cannot listen for metrics",
        ),
        ("[timing]", &elsewhere, 4, "cannot listen for metrics"),
        ("\"node-1\"", "\"node-1.toml/data\"", 3, "cannot create"),
        ("\"node-1\"", "\".\"", 3, "no node identity"),
    ] {
        assert_edit_refused(node, &["--bootstrap"], case);
    }
    // The default budget is at most 64 GiB, which is too little for eight cores with such segments.
    edit(&node.config, "cores = 1", "cores = 8");
    let huge = ("\"2 MiB\"\nbudget_bytes = \"64 MiB\"", "\"2 GiB\"", 3, "holds fewer than 5 segments");
    assert_edit_refused(node, &["--bootstrap"], huge);
    edit(&node.config, "cores = 8", "cores = 1");
    assert!(!node.dir.exists());

    edit(&node.config, "[timing]", &elsewhere);
    assert_eq!(serve(node, &["--check", "--file-only"]).0, 0);
    edit(&node.config, &elsewhere, &listen("clients", &format!("localhost:{port}")));

    // Until the first start, there are no logs that would tie the node to its cores.
    edit(&node.config, "cores = 1", "cores = 2");
    assert!(logdrive(&["init", "--config", node.config.to_str().unwrap()]).status.success());
    edit(&node.config, "cores = 2", "cores = 1");
    assert_eq!(serve(node, &["--check"]).0, 0);
    node.spawn(false);
    node.wait_ready();
    assert!(node.connect().is_some(), "it listens at the name");
    let (code, said) = serve(node, &["--check"]);
    assert!(
        code == 0 && said.contains("a node is running") && said.contains("not checked: the contents"),
        "{said}"
    );
    node.stop();

    for case in [
        ("cluster = 7", "cluster = 8", 3, "belongs to cluster 7"),
        ("groups = 6", "groups = 7", 3, "created for 6 groups"),
    ] {
        assert_edit_refused(node, &[], case);
    }
    for (address, reason) in [(&node.clients, "listen for clients"), (&node.peers, "listen for peers")] {
        let _taken = TcpListener::bind(address).unwrap();
        assert_both_refuse(node, &[], 4, reason);
    }
    fs::remove_dir_all(node.dir.join("core-0")).unwrap();
    assert_both_refuse(node, &[], 3, "this log is missing");
    fs::write(node.dir.join("peers"), "junk").unwrap();
    assert_both_refuse(node, &[], 3, "peers is damaged");
    fs::write(node.dir.join("restoring"), "").unwrap();
    assert_both_refuse(node, &[], 3, "has not finished");
}
