//! `--hosts`, with directories for hosts and a script for ssh. `.ci/hosts` uses network namespaces and a real `sshd`.

use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;

use logdrive_testkit_base::child::Running;
use logdrive_testkit_base::wait::wait_for;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::common::{SMALL, Workspace, number, until};

const SSH: &str = concat!("--ssh ", env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/ssh.sh");
const HOSTS: &str = "--hosts a=127.0.0.1,b=127.0.0.1,c=127.0.0.1";
const NAMES: [&str; 4] = ["a", "b", "c", "load"];

fn with_hosts() -> Workspace {
    let workspace = Workspace::new();
    NAMES.iter().for_each(|name| std::fs::create_dir(workspace.0.path().join(name)).unwrap());
    workspace
}

/// The files on the hosts, and the processes that work there.
fn leftovers(workspace: &Workspace) -> Vec<PathBuf> {
    let hosts = NAMES.map(|name| workspace.0.path().join(name));
    let entries =
        |directory: &PathBuf| std::fs::read_dir(directory).unwrap().flatten().map(|entry| entry.path());
    let works_there =
        |process: &PathBuf| process.join("cwd").read_link().is_ok_and(|cwd| hosts.contains(&cwd));
    hosts.iter().flat_map(entries).chain(entries(&"/proc".into()).filter(works_there)).collect()
}

/// Starts an endless run, and returns once it is under load.
fn under_load(workspace: &Workspace) -> (Running, impl Read + use<>) {
    let line =
        format!("run {HOSTS} --hosts-dir . {SSH} {SMALL} --rate 100 --warmup 0 --seconds 600 --json r.json");
    let mut running = Running(workspace.command(&line).spawn().unwrap());
    let mut errors = BufReader::new(running.0.stderr.take().unwrap());
    assert!((&mut errors).lines().any(|line| line.unwrap().contains("first second")));
    assert!(leftovers(workspace).len() >= 12, "each host has a shell, an agent, a node and a directory");
    (running, errors)
}

#[test]
#[ignore = "long"]
fn run_on_hosts_reports_every_node_and_leaves_nothing() {
    let workspace = with_hosts();
    let load =
        format!("{HOSTS} --load-hosts load --hosts-dir . {SSH} {SMALL} --clients 8 --snapshot-every 20");
    let (json, text) = workspace.result(&format!("run {load} {}", until(500)));
    assert_eq!(json["check"]["ok"], true, "{text}");
    for (index, name) in NAMES[..3].iter().enumerate() {
        let node = &json["points"][0]["runs"][0]["nodes"][index];
        assert!(node["name"] == *name && json["hosts"][index]["environment"]["kernel"].is_string(), "{node}");
        assert!(
            ["/log_bytes_per_s", "/resident_bytes", "/snapshots"].iter().all(|name| number(node, name) > 0.0),
            "{node}"
        );
    }
    assert!(
        ["on a, b, c", "on load", "log written", "ran out first", "same machine"]
            .iter()
            .all(|words| text.contains(words)),
        "{text}"
    );
    assert_eq!(leftovers(&workspace), [""; 0].map(PathBuf::from));
}

#[test]
#[ignore = "long"]
fn failover_partitions_a_node_on_another_host() {
    let workspace = with_hosts();
    let text = workspace.run(
        &format!(
            "failover --fault partition --rate 100 --seconds 0.1 -- {HOSTS} --hosts-dir . {SSH} {SMALL}"
        ),
        0,
    );
    assert!(text.contains("the surviving nodes agree") && text.contains("partition: first commit"), "{text}");
    assert!(leftovers(&workspace).is_empty());
}

#[test]
#[ignore = "long"]
fn interrupt_or_kill_leaves_nothing_on_the_hosts() {
    for signal in [Signal::INT, Signal::KILL] {
        let workspace = with_hosts();
        let (mut running, _errors) = under_load(&workspace);
        kill_process(Pid::from_child(&running.0), signal).unwrap();
        if running.0.wait().unwrap().code().is_some() {
            assert!(leftovers(&workspace).is_empty() && workspace.json("r.json")["check"]["ok"] == true);
        }
        wait_for("empty hosts", || leftovers(&workspace).is_empty().then_some(()));
    }
}

#[test]
#[ignore = "long"]
fn lost_host_is_named_and_the_others_are_cleaned() {
    let workspace = with_hosts();
    let (mut running, mut errors) = under_load(&workspace);
    let shell = Pid::from_raw(workspace.read("b.pid").trim().parse().unwrap()).unwrap();
    kill_process_group(shell, Signal::TERM).unwrap();
    let mut text = String::new();
    errors.read_to_string(&mut text).unwrap();
    assert_eq!(running.0.wait().unwrap().code(), Some(1), "{text}");
    assert!(text.contains("host b"), "{text}");
    assert_eq!(leftovers(&workspace), [""; 0].map(PathBuf::from));
}

#[test]
fn unusable_hosts_are_named_with_the_remedy() {
    let workspace = with_hosts();
    let error = |options| workspace.run(&format!("run {SSH} {SMALL} {options}"), 1);
    assert!(error("--hosts a=127.0.0.1,absent").contains("cannot start the benchmark on absent"));
    assert!(error("--hosts a=127.0.0.1 --hosts-dir none").contains("on a: cannot use none"));
    assert!(error("--hosts a=127.0.0.1 --dir data").contains("use --hosts-dir"));
    assert!(error("--load-hosts load").contains("add --hosts"));
    assert!(leftovers(&workspace).is_empty());
}

#[test]
#[ignore = "long"]
fn database_program_is_copied_to_the_hosts() {
    let workspace = with_hosts();
    let database = crate::database::prepare(&workspace);
    let (json, _) =
        workspace.result(&format!("run {HOSTS} --hosts-dir . {SSH} {database} --program old {}", until(1)));
    assert!(number(&json, "/points/0/runs/0/nodes/2/resident_bytes") > 0.0);
    assert!(workspace.read("old.calls").contains("node-3/program serve"));
    assert_eq!(leftovers(&workspace), [] as [PathBuf; 0]);
}
