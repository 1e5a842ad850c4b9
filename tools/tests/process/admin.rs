//! `logdrive group` and `logdrive node`: what operators see and do, with exit codes and JSON.

use logdrive_testkit_base::wait::{rerun_if_disturbed, retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, logdrive, text};
use rustix::process::Signal;
use serde_json::Value;

pub(crate) const DONE: i32 = 0;
const FAILED: i32 = 1;
pub(crate) const REFUSED: i32 = 2;
pub(crate) const UNWELL: i32 = 5;
pub(crate) const TIMED_OUT: i32 = 7;

/// Runs `logdrive WORDS...` against a node. Repeats it while it fails because of an election or a member that is briefly out of contact.
#[track_caller]
fn run(node: &Node, words: &[&str]) -> std::process::Output {
    let mut arguments = [words, &["--addr", &node.clients]].concat();
    if !words.contains(&"--timeout-ms") {
        arguments.extend(["--timeout-ms", "60000"]);
    }
    retry(&words.join(" "), || {
        let output = logdrive(&arguments);
        let printed = text(&output.stdout);
        let is_transient =
            ["NOQUORUM", "NOTLEADER", "BUSY", "UNREACHABLE"].iter().any(|code| printed.contains(code));
        if !output.status.success() && is_transient { Err(printed) } else { Ok(output) }
    })
}

/// Runs a command with `--json` against a node. Returns the exit code and the JSON.
#[track_caller]
pub(crate) fn ask_node(node: &Node, words: &[&str]) -> (i32, Value) {
    let output = run(node, &[words, &["--json"]].concat());
    let json = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{words:?}: {error}: {output:?}"));
    (output.status.code().unwrap(), json)
}

/// [`ask_node`] for the first node.
#[track_caller]
pub(crate) fn ask(cluster: &Cluster, words: &[&str]) -> (i32, Value) {
    ask_node(&cluster.nodes[0], words)
}

/// Runs a command against the first node. Returns the exit code and all output.
#[track_caller]
pub(crate) fn say(cluster: &Cluster, words: &[&str]) -> (i32, String) {
    let output = run(&cluster.nodes[0], words);
    (output.status.code().unwrap(), text(&output.stdout) + &text(&output.stderr))
}

/// Repeats a command until it succeeds with JSON that satisfies `holds`.
#[track_caller]
pub(crate) fn wait_for_json(cluster: &Cluster, words: &[&str], holds: impl Fn(&Value) -> bool) -> Value {
    retry(&words.join(" "), || {
        let output = run(&cluster.nodes[0], &[words, &["--json"]].concat());
        let json = serde_json::from_slice::<Value>(&output.stdout).ok();
        json.filter(|json| output.status.success() && holds(json)).ok_or_else(|| format!("{output:?}"))
    })
}

/// Repeats `status` until its JSON satisfies `holds`, whether or not the cluster is healthy.
#[track_caller]
pub(crate) fn wait_for_status(cluster: &Cluster, holds: impl Fn(&Value) -> bool) -> Value {
    retry("the status", || {
        let output = run(&cluster.nodes[0], &["status", "--json"]);
        serde_json::from_slice(&output.stdout).ok().filter(&holds).ok_or_else(|| format!("{output:?}"))
    })
}

/// Repeats a command until it exits with `code` and prints all of `expected`.
#[track_caller]
pub(crate) fn wait_for_output(node: &Node, words: &[&str], code: i32, expected: &[&str]) {
    retry(&format!("{words:?} to exit with {code} and print {expected:?}"), || {
        let output = run(node, words);
        let printed = text(&output.stdout) + &text(&output.stderr);
        let holds = output.status.code() == Some(code) && expected.iter().all(|part| printed.contains(part));
        holds.then_some(()).ok_or_else(|| format!("{}: {printed}", output.status))
    });
}

/// Waits until the leaders of all `groups` report a state that satisfies `holds`, and returns their reports.
#[track_caller]
pub(crate) fn wait_for_groups(cluster: &Cluster, groups: &str, holds: impl Fn(&Value) -> bool) -> Value {
    wait_for_json(cluster, &["group", "show", groups], |shown| {
        shown.as_array().unwrap().iter().all(|group| group["role"] == "leader" && holds(group))
    })
}

#[test]
fn groups_are_listed_and_shown_and_their_leaders_moved() {
    let cluster = Cluster::start(Shape::steady(6));
    let list = wait_for_json(&cluster, &["group", "list"], |list| list["without_leader"] == 0);
    assert_eq!(list["groups"].as_array().unwrap().len(), 6, "{list}");

    let shown = wait_for_groups(&cluster, "2,4-5", |group| {
        let mut peers = group["peers"].as_array().unwrap().iter();
        peers.all(|peer| peer["in_contact"] == true && peer["last_contact_ms"].is_u64())
    });
    let shown = shown.as_array().unwrap();
    let groups: Vec<u64> = shown.iter().map(|group| group["group"].as_u64().unwrap()).collect();
    assert_eq!(groups, [2, 4, 5]);
    for group in shown {
        assert_eq!((&group["role"], &group["node"]), (&Value::from("leader"), &group["leader"]), "{group}");
        let peers = group["peers"].as_array().unwrap();
        assert_eq!(peers.len(), 2, "{group}");
        for peer in peers {
            for field in ["match", "next", "in_flight", "in_flight_bytes"] {
                assert!(peer[field].is_u64(), "{field} of {group}");
            }
        }
    }
    let (code, compared) = ask(&cluster, &["group", "digest", "all", "--wait"]);
    assert_eq!(
        (code, &compared["equal"], &compared["different"]),
        (DONE, &6.into(), &0.into()),
        "{compared}"
    );
    for group in compared["groups"].as_array().unwrap() {
        assert_eq!((&group["verdict"], group["digests"].as_object().unwrap().len()), (&"equal".into(), 3));
    }
    let (code, table) = say(&cluster, &["group", "digest", "1-2", "--wait"]);
    assert!(code == DONE && table.contains("2 groups equal, 0 different, 0 unsettled"), "{table}");

    // Transfer to each node in turn, then to the best candidate.
    for to in [3, 1, 2] {
        let (code, moved) = ask(&cluster, &["group", "transfer", "4", "--to", &to.to_string(), "--wait"]);
        assert_eq!((code, moved["groups"][0]["leader"].as_u64()), (DONE, Some(to)), "{moved}");
    }
    let (code, moved) = ask(&cluster, &["group", "transfer", "all", "--wait", "50"]);
    assert_eq!((code, &moved["done"], &moved["failed"]), (DONE, &6.into(), &0.into()), "{moved}");

    let node = &cluster.nodes[0];
    wait_for_output(node, &["group", "show", "1"], DONE, &["leader in term", "last contact", "was elected"]);
    wait_for_output(node, &["group", "list"], DONE, &["6 groups, 0 without a leader"]);
}

#[test]
fn impossible_commands_fail_with_exit_code() {
    let mut cluster = Cluster::start(Shape { groups: 2, ..Shape::default() });
    let (code, said) = say(&cluster, &["group", "show", "3"]);
    assert!(code == REFUSED && said.contains("there is no group 3"), "{said}");
    let (code, said) = say(&cluster, &["group", "show", "five"]);
    assert!(code == REFUSED && said.contains("not a group or a range of groups"), "{said}");
    let (code, refused) = ask(&cluster, &["group", "transfer", "1", "--to", "9"]);
    assert_eq!((code, &refused["groups"][0]["error"]["code"]), (FAILED, &"BADTARGET".into()), "{refused}");
    // Voters that have a leader refuse another candidate, unless a stall has just cost them that leader.
    retry("a campaign that times out", || {
        wait_for_groups(&cluster, "1", |group| group["leader"] == 1);
        let (code, outcome) = ask(&cluster, &["group", "campaign", "1", "--node", "2"]);
        (code == TIMED_OUT && outcome["groups"][0]["error"]["code"] == "TIMEOUT").then_some(()).ok_or(outcome)
    });
    wait_for_json(&cluster, &["group", "list"], |list| list["groups"][0]["voters"][0].is_u64());
    wait_for_status(&cluster, |status| status["placement"].is_object());
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    wait_for_output(&cluster.nodes[0], &["group", "list"], UNWELL, &["the catalog did not answer"]);
    let (code, said) = say(&cluster, &["node", "drain", "2"]);
    assert!(code == UNWELL && said.contains("node 2 is not among the reachable nodes"), "{said}");
    let output = logdrive(&["group", "list", "--addr", &cluster.nodes[1].clients]);
    assert_eq!(output.status.code(), Some(UNWELL));
}

#[test]
fn transfer_to_frozen_node_is_cancelled() {
    let cluster = Cluster::start(Shape::steady(3));
    let (code, nothing) = ask(&cluster, &["group", "transfer", "all", "--cancel"]);
    assert_eq!((code, &nothing["done"]), (DONE, &3.into()), "there is none: {nothing}");
    rerun_if_disturbed(|| {
        wait_for_groups(&cluster, "1", |group| {
            group["leader"] == 1
                && group["peers"].as_array().unwrap().iter().all(|peer| peer["in_contact"] == true)
        });
        cluster.nodes[1].signal(Signal::STOP);
        let common = ["group", "transfer", "1", "--json", "--addr", &cluster.nodes[0].clients];
        let transfer = |options: &[&str]| {
            let output = logdrive(&[&common, options].concat());
            let json: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            (output.status.code(), json["groups"][0].clone())
        };
        let (is_cancelled, (code, outcome)) = std::thread::scope(|scope| {
            let order = scope.spawn(|| transfer(&["--to", "2", "--wait", "10"]));
            let is_cancelled = wait_for("the end of the transfer", || {
                let is_cancelled = transfer(&["--cancel"]).1["cancelled"] == 2;
                (is_cancelled || order.is_finished()).then_some(is_cancelled)
            });
            (is_cancelled, order.join().unwrap())
        });
        cluster.nodes[1].signal(Signal::CONT);
        if !is_cancelled {
            return Err(format!("the transfer ended before it was cancelled: {outcome}"));
        }
        assert_eq!((code, &outcome["error"]["code"]), (Some(FAILED), &"CANCELLED".into()), "{outcome}");
        Ok(())
    });
}

#[test]
fn a_drained_node_leads_nothing_until_it_is_undrained() {
    let cluster = Cluster::start(Shape::steady(12));
    // Preferred leaders are assigned round-robin, so each node has four.
    wait_for("leaders at home", || (cluster.nodes[1].count("leaders") == Some(4)).then_some(()));
    let (code, drained) = ask(&cluster, &["node", "drain", "2", "--wait"]);
    assert_eq!((code, &drained["leaders"]), (DONE, &0.into()), "{drained}");
    cluster.wait_for_leaders();
    // The drained node receives no groups, even when leadership moves.
    let (code, moved) = ask(&cluster, &["group", "transfer", "all", "--wait"]);
    assert_eq!(code, DONE, "{moved}");
    assert_eq!(cluster.nodes[1].count("leaders"), Some(0));
    cluster.addresses().client();
    let (code, said) = say(&cluster, &["node", "drain", "2", "--undo"]);
    assert!(code == DONE && said.contains("no longer drained"), "{said}");
    wait_for("leaders to come back", || (cluster.nodes[1].count("leaders") == Some(4)).then_some(()));
}
