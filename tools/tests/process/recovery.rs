//! `logdrive recover`: nodes are destroyed, or all are replaced by copies of different ages.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};

use logdrive_testkit_base::wait::{rerun_if_disturbed, retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, logdrive, program, text};
use redis::Commands;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::admin::{DONE, REFUSED, UNWELL, wait_for_json, wait_for_status};
use super::doctor::{wait_for_findings, wait_for_no_findings};
use super::log::find;
use super::on_disk::ON_DISK;
use super::placement::{done, expect, key_in, restart, wait_until_whole, words};

/// One key in each of these equal parts of the slots.
pub(super) const PARTS: usize = 16;

pub(super) fn start(nodes: u32, groups: u64, more: &'static str) -> Cluster {
    Cluster::start(Shape { nodes, groups, more, ..Shape::default() })
}

pub(super) fn write(cluster: &Cluster, value: &str) {
    let mut client = cluster.client();
    (0..PARTS).for_each(|n| client.set(key_in(n, PARTS), value).unwrap());
}

/// The first letter of each key's value, or a dot.
pub(super) fn read(cluster: &Cluster) -> String {
    let mut client = cluster.client();
    let letter = |value: Option<String>| value.map_or('.', |value| value.chars().next().unwrap());
    (0..PARTS).map(|n| letter(client.get(key_in(n, PARTS)).unwrap())).collect()
}

/// Waits until all replicas have applied the same.
pub(super) fn settle(cluster: &Cluster) {
    done(cluster, "group digest all");
}

/// Waits until nodes have deleted their replicas of groups that have moved away. Until then, a recovery could continue from those.
pub(super) fn await_deletion(cluster: &Cluster, nodes: &[usize], groups: &[u64]) {
    for &at in nodes {
        wait_for("old replicas to be deleted", || {
            let log = cluster.nodes[at].stderr();
            let deletions = || log.lines().filter(|line| line.contains("discarding its log and state"));
            let is_deleted =
                |group| deletions().any(|line| line.split(' ').any(|word| word == format!("group={group}")));
            groups.iter().all(is_deleted).then_some(())
        });
    }
}

pub(super) fn destroy(cluster: &mut Cluster, nodes: &[usize]) {
    for &at in nodes {
        cluster.nodes[at].kill();
        std::fs::remove_dir_all(&cluster.nodes[at].dir).unwrap();
    }
}

/// Runs a confirmed recovery once the survivors agree about who is there, and returns its JSON. No other failure is repeated.
#[track_caller]
pub(super) fn recover(cluster: &Cluster, options: &str, code: i32) -> Value {
    let line = format!(
        "recover --yes --json --wait 60 --timeout-ms 60000 --addr {} --entries-dir {} {options}",
        cluster.nodes[0].clients,
        cluster.nodes[0].dir.parent().unwrap().display()
    );
    let output = retry("the survivors to agree", || {
        let output = logdrive(&words(line.trim_end()));
        let said = text(&output.stderr);
        if said.contains("reports that it runs") || said.contains("has no contact") {
            Err(said)
        } else {
            Ok(output)
        }
    });
    assert_eq!(output.status.code(), Some(code), "{}{}", text(&output.stdout), text(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// One field of each item of a list.
pub(super) fn each(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

/// The first slot, the end and the group of each range in the catalog.
pub(super) fn catalog_map(cluster: &Cluster) -> Vec<(u64, u64, u64)> {
    let show = |node: &Node| {
        redis::cmd("LOGDRIVE").arg("CATALOG").arg("SHOW").query::<String>(&mut node.connect()?).ok()
    };
    let shown: Value =
        serde_json::from_str(&wait_for("the catalog", || cluster.nodes.iter().find_map(show))).unwrap();
    let range = |(group, record): (&String, &Value)| {
        let slot = |name: &str| record["slots"][name].as_u64().unwrap();
        (slot("start"), slot("end"), group.parse().unwrap())
    };
    let mut map: Vec<_> =
        shown[0]["groups"].as_object().unwrap().iter().map(range).filter(|range| range.1 > 0).collect();
    map.sort_unstable();
    map
}

pub(super) fn join(cluster: &mut Cluster) {
    let at = cluster.add_node();
    let Node { id, peers, clients, .. } = &cluster.nodes[at];
    done(cluster, &format!("node add {id} --peers {peers} --clients {clients}"));
    cluster.nodes[at].spawn_to_join();
    cluster.nodes[at].wait_ready();
}

fn two_of_three_are_lost(more: &'static str) {
    let mut cluster = start(3, 4, more);
    write(&cluster, "a");
    done(&cluster, "group split 2");
    settle(&cluster);
    expect(&cluster, "recover --lost 2,3 --yes", UNWELL, "node 2 is named as lost, but");
    cluster.nodes[1].kill();
    destroy(&mut cluster, &[2]);
    expect(&cluster, "recover --lost 2 --yes", UNWELL, "node 3 does not answer");
    expect(&cluster, "doctor", UNWELL, "recover --lost 2,3 --addr");
    let plan = expect(&cluster, "recover --lost 2,3", REFUSED, "nothing was changed\n  help: to carry out");
    assert!(plan.contains("6144-8191    node 1    1,2,3 -> 1  writes after entry"), "{plan}");
    assert_eq!(cluster.nodes[0].count("leaders"), Some(0));

    let report = recover(&cluster, "--lost 2,3", DONE);
    assert_eq!(each(&report["done"]["groups"], "group"), json!([1, 2, 3, 4, 5]));
    assert_eq!(report["done"]["catalog"], "recovered");
    assert_eq!(read(&cluster), "a".repeat(PARTS));
    write(&cluster, "b");
    assert_eq!(recover(&cluster, "--lost 2,3", DONE)["done"]["groups"], json!([]));

    cluster.nodes[1].spawn(false);
    wait_for("the refusal of node 2", || {
        cluster.nodes[1].stderr().contains("gone on without this node").then_some(())
    });
    cluster.nodes[1].kill();
    (0..2).for_each(|_| join(&mut cluster));
    wait_for_json(&cluster, &["rebalance"], |plan| plan["replicas"] == json!({ "1": 5, "4": 5, "5": 5 }));
    wait_until_whole(&cluster, 3);
    settle(&cluster);
    cluster.nodes[0].kill();
    assert_eq!(read(&cluster), "b".repeat(PARTS));
}

#[test]
#[ignore = "long"]
fn survivor_of_three_serves_all_keys_in_memory() {
    two_of_three_are_lost("");
}

#[test]
#[ignore = "long"]
fn survivor_of_three_serves_all_keys_on_disk() {
    two_of_three_are_lost(ON_DISK);
}

#[test]
#[ignore = "long"]
fn survivor_serves_all_keys_after_one_merge_that_it_saw_and_one_that_it_missed() {
    let mut cluster = start(3, 2, "");
    write(&cluster, "a");
    done(&cluster, "group split 1,2");
    done(&cluster, "group merge 3");
    await_deletion(&cluster, &[0], &[3]);
    settle(&cluster);
    cluster.nodes[0].kill();
    let merge = format!("group merge 4 --addr {}", cluster.nodes[1].clients);
    wait_for("the second merge", || {
        logdrive(&words(&merge));
        (catalog_map(&cluster).len() == 2).then_some(())
    });
    destroy(&mut cluster, &[1, 2]);
    restart(&mut cluster, &[0]);
    recover(&cluster, "--lost 2,3", DONE);
    assert_eq!(catalog_map(&cluster), [(0, 8_192, 1), (8_192, 12_288, 2), (12_288, 16_384, 4)]);
    assert_eq!(read(&cluster), "a".repeat(PARTS));
}

/// The survivor keeps a replica of the first catalog, which has no majority to remove it.
#[test]
#[ignore = "long"]
fn replaced_catalog_does_not_stand_in_for_its_lost_successor() {
    let mut cluster = start(4, 2, "");
    write(&cluster, "a");
    done(&cluster, "group move --catalog --to 1,4");
    settle(&cluster);
    destroy(&mut cluster, &[3]);
    wait_for("a new catalog", || {
        let line = format!("cluster rebuild-catalog --addr {}", cluster.nodes[0].clients);
        logdrive(&words(&line)).status.success().then_some(())
    });
    done(&cluster, "group move --catalog --to 2,3");
    await_deletion(&cluster, &[0], &[logdrive_catalog::CATALOG_GROUPS.start + 1]);
    destroy(&mut cluster, &[1, 2]);

    assert_eq!(recover(&cluster, "--lost 2,3,4", DONE)["done"]["catalog"], "rebuilt");
    assert_eq!(catalog_map(&cluster), [(0, 8_192, 1), (8_192, 16_384, 2)]);
    assert_eq!(read(&cluster), "a".repeat(PARTS));
    done(&cluster, "group split 1");
}

/// Groups 1 and 6 keep a majority, 2 has two survivors of five, and 3 has one of three. Groups 4, 5 and the catalog have none.
fn three_of_five_are_lost(more: &'static str) {
    let mut cluster = start(5, 4, more);
    write(&cluster, "a");
    (0..2).for_each(|_| _ = done(&cluster, "group split 1"));
    for line in ["--catalog --to 3,4,5", "1,6 --to 1,2,3", "3 --to 2,4,5", "4,5 --to 3,4,5"] {
        done(&cluster, &format!("group move {line}"));
    }
    settle(&cluster);
    await_deletion(&cluster, &[0, 1], &[4, 5, logdrive_catalog::CATALOG_GROUPS.start]);
    await_deletion(&cluster, &[0], &[3]);
    destroy(&mut cluster, &[2, 3, 4]);
    // An election that a stall has delayed would look like a lost majority.
    (0..2).for_each(|n| cluster.client().set(key_in(n, PARTS), "a").unwrap());

    let report = recover(&cluster, "--lost 3,4,5", UNWELL);
    assert_eq!(report["plan"]["without_survivor"][1]["slots"], json!({ "start": 2048, "end": 4096 }));
    assert_eq!(report["done"]["untouched"], json!([1, 6]));
    assert_eq!(each(&report["done"]["groups"], "voters"), json!([[1, 2], [2]]));
    assert_eq!(each(&report["done"]["without_survivor"], "group"), json!([4, 5]));
    assert_eq!((&report["done"]["catalog"], &report["slots_down"]), (&json!("rebuilt"), &json!(6144)));
    assert_eq!(cluster.client().get(key_in(8, PARTS)).ok(), Some("a".to_owned()));

    recover(&cluster, "--empty-lost-slots", DONE);
    let firsts: Vec<_> = catalog_map(&cluster).iter().map(|range| (range.0 / 1024, range.1 / 1024)).collect();
    assert_eq!(firsts, [(0, 1), (1, 2), (2, 4), (4, 8), (8, 12), (12, 16)]);
    assert_eq!(read(&cluster), "aa..aaaaaaaa....");
    // The survivors keep tombstones of group 5, which a backup must not wait for.
    done(&cluster, &format!("backup {}", cluster.nodes[0].dir.with_file_name("backups").display()));
    write(&cluster, "b");
    join(&mut cluster);
    wait_for_json(&cluster, &words("rebalance --replicas 3"), |plan| {
        plan["replicas"] == json!({ "1": 6, "2": 6, "6": 6 })
    });
    wait_until_whole(&cluster, 3);
    [0, 1, 5].iter().for_each(|at| cluster.nodes[*at].kill());
    restart(&mut cluster, &[0, 1, 5]);
    assert_eq!(read(&cluster), "b".repeat(PARTS));
    done(&cluster, "status");
    settle(&cluster);
}

#[test]
#[ignore = "long"]
fn survivors_of_five_serve_their_keys_in_memory() {
    three_of_five_are_lost("");
}

#[test]
#[ignore = "long"]
fn survivors_of_five_serve_their_keys_on_disk() {
    three_of_five_are_lost(ON_DISK);
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
}

/// Copies a node's directory as a power failure would leave it.
fn take_copy(cluster: &mut Cluster, at: usize) {
    let node = &mut cluster.nodes[at];
    node.kill();
    copy(&node.dir, &node.dir.with_extension("copy"));
    restart(cluster, &[at]);
    done(cluster, "node list");
}

/// The only copy of group 1 is from before its split, and the only one of the child from afterwards.
fn copies_of_different_ages(more: &'static str) {
    let mut cluster = start(3, 2, more);
    write(&cluster, "a");
    settle(&cluster);
    take_copy(&mut cluster, 0);
    done(&cluster, "group split 1");
    done(&cluster, "group move 1 --to 1");
    write(&cluster, "b");
    settle(&cluster);
    await_deletion(&cluster, &[1, 2], &[1]);
    take_copy(&mut cluster, 1);
    take_copy(&mut cluster, 2);
    write(&cluster, "c");
    destroy(&mut cluster, &[0, 1, 2]);
    for node in &mut cluster.nodes {
        std::fs::rename(node.dir.with_extension("copy"), &node.dir).unwrap();
        node.spawn_with(&["--from-copies", "monday"]);
    }
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    // A restart without the option does not end the wait.
    cluster.nodes[1].kill();
    restart(&mut cluster, &[1]);
    expect(&cluster, "doctor", UNWELL, "started from copies, and is not recovered yet");

    let report = recover(&cluster, "", DONE);
    assert_eq!(report["done"]["untouched"], json!([]), "no group elects a leader by itself");
    assert_eq!(each(&report["done"]["groups"], "cuts"), json!([[3], [], []]));
    assert_eq!(catalog_map(&cluster), [(0, 4096, 1), (4096, 8192, 3), (8192, 16384, 2)]);
    assert_eq!(read(&cluster), "aaaabbbbbbbbbbbb");
    write(&cluster, "d");
    done(&cluster, "rebalance");
    settle(&cluster);
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(|node| node.spawn_with(&["--from-copies", "monday"]));
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    assert_eq!(read(&cluster), "d".repeat(PARTS));
    wait_for_findings(&cluster.nodes[0], &[("set_aside", "restore FILE --config")]);
    for state in report["done"]["set_aside"].as_array().unwrap() {
        std::fs::remove_file(state["file"].as_str().unwrap()).unwrap();
    }
    wait_for_no_findings(&cluster.nodes[0]);
    settle(&cluster);
}

#[test]
#[ignore = "long"]
fn cluster_starts_from_copies_in_memory() {
    copies_of_different_ages("");
}

#[test]
#[ignore = "long"]
fn cluster_starts_from_copies_on_disk() {
    copies_of_different_ages(ON_DISK);
}

/// Starts a recovery, and kills it as it begins a step.
fn interrupt(cluster: &Cluster, step: &str) {
    let line = format!("recover --lost 2,3 --yes --addr {}", cluster.nodes[0].clients);
    retry(step, || {
        let mut command = Command::new(program());
        let mut child =
            command.args(words(&line)).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let mut steps = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
        let reached = steps.find(|line| line.starts_with(step));
        child.kill().unwrap();
        child.wait().unwrap();
        reached.ok_or("it ended before")
    });
}

/// Group 1 and the catalog are on the survivor alone. Group 2 has a split pending, and group 4 is in a joint change.
#[test]
#[ignore = "long"]
fn interrupted_recovery_during_split_and_joint_change_is_repeated() {
    rerun_if_disturbed(|| {
        let mut cluster = start(3, 4, "");
        write(&cluster, "a");
        // Of these two voters, group 4 prefers node 1.
        for line in ["move 1 --to 1", "move 4 --to 1,2", "add-learner 4 3 --wait", "transfer 4 --to 1 --wait"]
        {
            done(&cluster, &format!("group {line}"));
        }
        wait_for_status(&cluster, |status| status["placement"]["voters"] == json!([1]));
        settle(&cluster);
        let mut connection = cluster.nodes[0].connect().unwrap();
        // The leader takes the change only until it misses the frozen node.
        cluster.nodes[1].signal(Signal::STOP);
        let replace = redis::cmd("LOGDRIVE").arg(words("GROUP REPLACE 4 2 3 FORCE")).get_packed_command();
        connection.send_packed_command(&replace).unwrap();
        let configuration = wait_for("the change, or the end of the term", || {
            let show =
                redis::cmd("LOGDRIVE").arg(words("GROUP SHOW 4")).query(&mut cluster.nodes[0].connect()?);
            let shown: Value = serde_json::from_str(&show.unwrap_or_else(|_| String::new())).ok()?;
            let is_changed = shown["configuration"]["voters"] == json!([1, 3]);
            (is_changed || shown["role"] != "leader").then(|| shown["configuration"].clone())
        });
        if configuration["outgoing"] != json!([1, 2]) {
            return Err(format!("no joint change: {configuration}"));
        }
        destroy(&mut cluster, &[1, 2]);
        done(&cluster, "group split 2 --wait 0");

        interrupt(&cluster, "starting new logs");
        cluster.nodes[0].kill();
        restart(&mut cluster, &[0]);
        recover(&cluster, "--lost 2,3", DONE);
        assert_eq!(read(&cluster), "a".repeat(PARTS));
        wait_for_status(&cluster, |status| status["placement"]["running"] == json!([]));
        write(&cluster, "b");
        Ok(())
    });
}

#[test]
#[ignore = "long"]
fn group_with_all_copies_damaged_continues_before_the_damage() {
    let mut cluster = start(3, 2, "");
    write(&cluster, "a");
    let () = cluster.client().set(key_in(15, PARTS), "damaged-everywhere").unwrap();
    let () = cluster.client().set(key_in(14, PARTS), "intact").unwrap();
    // Damage at the very end of a log would look like a torn write.
    (0..4).for_each(|n| cluster.client().set(key_in(n, PARTS), "b").unwrap());
    settle(&cluster);
    cluster.nodes.iter_mut().for_each(Node::kill);
    for node in &cluster.nodes {
        let (path, at) = find(&node.dir, b"damaged-everywhere");
        std::fs::File::options().write(true).open(path).unwrap().write_all_at(b"?", at).unwrap();
    }
    restart(&mut cluster, &[0, 1, 2]);
    expect(&cluster, "doctor", UNWELL, "recover --dry-run");
    expect(&cluster, "recover --dry-run", DONE, "after DAMAGE, certainly those up to entry");
    let report = recover(&cluster, "", DONE);
    let saved =
        std::fs::read_to_string(report["done"]["saved_entries"][0]["file"].as_str().unwrap()).unwrap();
    assert!(saved.contains(&b"intact".map(|byte| format!("{byte:02x}")).concat()), "{saved}");
    assert_eq!(each(&report["done"]["groups"], "group"), json!([2]));
    assert_eq!(read(&cluster), "bbbbaaaaaaaaaaaa");
    expect(&cluster, "status", UNWELL, "A disk has returned damaged data");
    settle(&cluster);
    cluster.nodes.iter_mut().for_each(Node::stop);
    restart(&mut cluster, &[0, 1, 2]);
    wait_for_no_findings(&cluster.nodes[0]);
    settle(&cluster);
}

/// Restarts these nodes without the last one in their configurations.
fn unlist_last_node(cluster: &mut Cluster, nodes: &[usize]) {
    let Node { id, peers, clients, .. } = cluster.nodes.last().unwrap();
    let entry = format!("[[nodes]]\nid = {id}\nclients = \"{clients}\"\npeers = \"{peers}\"\n");
    for &at in nodes {
        cluster.nodes[at].stop();
        edit(&cluster.nodes[at].config, &entry, "");
    }
    restart(cluster, nodes);
}

#[test]
#[ignore = "long"]
fn node_that_no_configuration_lists_counts_for_backups_and_recoveries_until_it_is_removed() {
    let mut cluster = start(3, 2, "");
    write(&cluster, "a");
    settle(&cluster);
    destroy(&mut cluster, &[2]);
    unlist_last_node(&mut cluster, &[0, 1]);
    let backup = format!("backup {}", cluster.nodes[0].dir.with_file_name("backups").display());
    expect(&cluster, &backup, DONE, "node 3 did not answer");
    expect(&cluster, "recover --dry-run", UNWELL, "node 3 does not answer");

    recover(&cluster, "--lost 3", DONE);
    recover(&cluster, "", DONE);
    assert!(!expect(&cluster, &backup, DONE, "is complete").contains("did not answer"));
    assert_eq!(read(&cluster), "a".repeat(PARTS));
}

/// Node 1 lists node 3 only while the two are connected.
#[test]
#[ignore = "long"]
fn stopped_node_that_the_survivor_does_not_list_is_not_left_out_unless_it_is_named() {
    let mut cluster = start(3, 2, "");
    unlist_last_node(&mut cluster, &[0]);
    wait_until_whole(&cluster, 3);
    write(&cluster, "a");
    settle(&cluster);
    cluster.nodes[0].stop();
    write(&cluster, "b");
    cluster.nodes[2].kill();
    destroy(&mut cluster, &[1]);
    restart(&mut cluster, &[0]);

    expect(&cluster, "recover --lost 2 --yes", UNWELL, "node 3 does not answer");
    restart(&mut cluster, &[2]);
    assert_eq!(read(&cluster), "b".repeat(PARTS));

    cluster.wait_for_equal_digests_of(&[0, 2]);
    destroy(&mut cluster, &[2]);
    recover(&cluster, "--lost 2,3", DONE);
    assert_eq!(read(&cluster), "b".repeat(PARTS));
    assert_eq!(recover(&cluster, "", DONE)["done"]["groups"], json!([]), "both are removed");
}

#[test]
#[ignore = "long"]
fn node_that_no_configuration_lists_counts_for_a_rebuild_of_the_catalog_until_it_is_removed() {
    let mut cluster = start(4, 2, "");
    wait_until_whole(&cluster, 4);
    done(&cluster, "rebalance --replicas 3");
    done(&cluster, "node drain 4 --replicas --wait");
    destroy(&mut cluster, &[3]);
    unlist_last_node(&mut cluster, &[0, 1, 2]);
    let rebuild = |cluster: &Cluster| {
        let mut node = cluster.nodes[0].connect().unwrap();
        let answer = redis::cmd("LOGDRIVE").arg("CATALOG").arg("REBUILD").exec(&mut node);
        answer.err().map(|refusal| refusal.code().unwrap_or_default().to_owned())
    };
    wait_until_whole(&cluster, 3);
    cluster.nodes[2].kill();
    wait_for("a minority", || rebuild(&cluster).filter(|code| code == "MINORITY"));

    restart(&mut cluster, &[2]);
    wait_until_whole(&cluster, 3);
    done(&cluster, "node remove 4");
    cluster.nodes[..3].iter_mut().for_each(Node::kill);
    restart(&mut cluster, &[0, 1]);
    // Two of three are a majority. Whether they rebuild depends on how soon the catalog has a leader.
    retry("a majority", || match rebuild(&cluster).as_deref() {
        None | Some("HASCATALOG") => Ok(()),
        Some(code) => Err(code.to_owned()),
    });
}
