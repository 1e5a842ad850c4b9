//! Rules through a careless change, a rebuild of the catalog, a recovery and a restore.

use std::fs::File;
use std::io::Write;
use std::os::fd::FromRawFd;
use std::path::Path;
use std::process::Command;
use std::ptr::null_mut;

use logdrive_testkit::temp_dir;
use logdrive_testkit_base::wait::until;
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, logdrive, program, text};
use redis::Commands;
use serde_json::{Value, json};

use super::admin::{DONE, REFUSED, UNWELL, ask, say};
use super::placement::{done, expect, key_in, restart, wait_until_whole, words};
use super::restore::{back_up, prepare_new};

fn in_regions(prepare: fn(Shape) -> Cluster, regions: &[&str]) -> Cluster {
    let cluster = prepare(Shape { nodes: regions.len() as u32, groups: 2, ..Shape::default() });
    for node in &cluster.nodes {
        for (id, region) in (1..).zip(regions) {
            edit(&node.config, &format!("id = {id}\n"), &format!("id = {id}\nregion = \"{region}\"\n"));
        }
    }
    cluster
}

/// Waits until the rules are met and trusted.
fn rules(cluster: &Cluster) -> Vec<Value> {
    done(cluster, "rule list")["rules"].as_array().unwrap().iter().map(|it| it["rule"].clone()).collect()
}

#[track_caller]
fn await_voters(cluster: &Cluster, expected: [u32; 2]) {
    until("the voters", || {
        let (_, list) = ask(cluster, &["group", "list"]);
        (0..2).all(|at| list["groups"][at]["voters"] == json!([expected[at]]))
    });
}

/// Runs a command on a terminal, types `answer`, and returns the exit code.
fn on_terminal(cluster: &Cluster, line: &str, answer: &str) -> Option<i32> {
    let (mut keyboard, mut terminal) = (0, 0);
    // SAFETY: `openpty` takes null for the rest, and returns two new descriptors that nothing else owns.
    let (mut keyboard, terminal) = unsafe {
        assert_eq!(
            libc::openpty(&raw mut keyboard, &raw mut terminal, null_mut(), null_mut(), null_mut()),
            0
        );
        (File::from_raw_fd(keyboard), File::from_raw_fd(terminal))
    };
    writeln!(keyboard, "{answer}").unwrap();
    let mut command = Command::new(program());
    command.args(words(line)).args(["--addr", &cluster.nodes[0].clients, "--timeout-ms", "60000"]);
    let output = command.stdin(terminal.try_clone().unwrap()).stdout(terminal).output().unwrap();
    assert!(text(&output.stderr).contains("Type yes"), "{output:?}");
    output.status.code()
}

#[test]
#[ignore = "long"]
fn rules_outlast_a_slip_a_rebuild_a_recovery_and_a_restore() {
    let (mut cluster, backups) =
        (in_regions(Cluster::prepare, &["eu", "us", "asia", "asia", "asia"]), temp_dir());
    cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    wait_until_whole(&cluster, 5);
    expect(&cluster, "rule set --voters us --replicas 1", DONE, "this replaces 0 rules");
    let line = "rule set --slots 0-8191 --voters eu --replicas 1";
    assert_eq!(on_terminal(&cluster, line, "yes"), Some(DONE));
    let set = rules(&cluster);
    let () = cluster.client().set(key_in(0, 2), "ada").unwrap();

    let shown =
        expect(&cluster, "rule set --voters asia --dry-run", DONE, "replaces 2 rules, and may move 2 ranges");
    assert!(
        shown.contains("slots 0-8191: 1 voter in eu") && shown.contains("1 voter in us to 3 voters in asia"),
        "{shown}"
    );
    assert_eq!(done(&cluster, "rule clear --dry-run")["replaces"], json!(set));
    assert_eq!(on_terminal(&cluster, "rule clear", "no"), Some(REFUSED));
    back_up(&cluster.nodes[0].clients, backups.path(), "0");

    // After the restart, only the disk of node 3 has the rules.
    done(&cluster, "rebalance --pause");
    done(&cluster, "group move --catalog --to 3,4,5");
    cluster.nodes.iter_mut().for_each(Node::kill);
    restart(&mut cluster, &[0, 1, 2]);
    expect(&cluster, "cluster rebuild-catalog", DONE, "the new catalog has 2 groups");
    expect(&cluster, "rule list", UNWELL, "nodes [4, 5] have not answered");
    done(&cluster, "rule confirm");
    assert_eq!(rules(&cluster), set);
    await_voters(&cluster, [1, 2]);

    recover_with_a_range_abroad(&mut cluster);
    assert_eq!(rules(&cluster), set);
    await_voters(&cluster, [1, 2]);
    drop(cluster);
    restore_by_rules(backups.path(), &set);
}

/// To the recovered catalog, it looks as if it had missed a rule.
fn recover_with_a_range_abroad(cluster: &mut Cluster) {
    done(cluster, "rebalance --pause");
    done(cluster, "group move 1 --to 2");
    done(cluster, "group move --catalog --to 2,3");
    cluster.nodes[2].kill();
    expect(cluster, "recover --lost 3,4,5 --yes", DONE, "the rules are in doubt");
    done(cluster, "rebalance --unpause");
    expect(cluster, "rule list", UNWELL, "group 1: it stays in its regions");
    await_voters(cluster, [2, 2]);
    let reason = "group 1 has 1 voter in us, but its rule says 1 voter in eu";
    let findings = expect(cluster, "doctor --json", UNWELL, reason);
    let advised =
        findings.split('`').find_map(|it| it.strip_prefix("logdrive ").filter(|it| it.contains("confirm")));
    let output = logdrive(&words(advised.unwrap()));
    assert!(output.status.success() && text(&output.stderr).contains("may move 1 range"), "{output:?}");
    until("the finding to go", || !say(cluster, &["doctor", "--json"]).1.contains("rules_unconfirmed"));
}

fn restore_by_rules(backups: &Path, set: &[Value]) {
    let restore = |node: &Node, more: &str| {
        let line = format!("restore {} --config {} --json{more}", backups.display(), node.config.display());
        let output = logdrive(&words(&line));
        serde_json::from_slice::<Value>(&output.stdout)
            .ok()
            .and_then(|it| it["groups"].as_u64())
            .ok_or(output)
    };
    let elsewhere = in_regions(prepare_new, &["us"]);
    let refused = restore(&elsewhere.nodes[0], "").unwrap_err();
    assert!(text(&refused.stderr).contains("group 1 may only be in eu"), "{refused:?}");
    assert_eq!(restore(&elsewhere.nodes[0], " --without-rules"), Ok(2));
    let plain = prepare_new(Shape { nodes: 1, groups: 2, ..Shape::default() });
    assert_eq!(restore(&plain.nodes[0], ""), Ok(2));

    let mut cluster = in_regions(prepare_new, &["us", "asia", "eu"]);
    assert_eq!(Vec::from_iter(cluster.nodes.iter().map(|node| restore(node, "").unwrap())), [1, 0, 1]);
    restart(&mut cluster, &[0, 1, 2]);
    assert_eq!(rules(&cluster), set);
    await_voters(&cluster, [3, 1]);
    assert_eq!(cluster.client().get::<_, String>(key_in(0, 2)).unwrap(), "ada");
}
