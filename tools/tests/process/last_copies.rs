//! Backups and recoveries on the worst day: survivors are stale or damaged, and nodes return that they never knew.

use std::os::unix::fs::FileExt;
use std::path::Path;

use logdrive_testkit::temp_dir;
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, logdrive, text};
use redis::Commands;
use serde_json::{Value, json};

use super::admin::{DONE, REFUSED, UNWELL};
use super::log::find;
use super::metrics::{prepare, scrape};
use super::on_disk::ON_DISK;
use super::placement::{done, expect, key_in, restart, words};
use super::recovery::{
    PARTS, await_deletion, catalog_map, destroy, each, join, read, recover, settle, start, write,
};
use super::restore::prepare_new;

/// Runs a command that needs no cluster. Returns its exit code and all that it says.
fn offline(line: &str) -> (i32, String) {
    let output = logdrive(&words(line));
    (output.status.code().unwrap(), text(&output.stdout) + &text(&output.stderr))
}

/// Kills the first node, and runs commands through the second.
fn behind_the_first(cluster: &mut Cluster, act: impl FnOnce(&mut Cluster)) {
    settle(cluster);
    cluster.nodes[0].kill();
    cluster.nodes.swap(0, 1);
    act(cluster);
    cluster.nodes.swap(0, 1);
}

fn restore_on_one(source: &Path, groups: u64, options: &str) -> Cluster {
    let mut new = prepare_new(Shape { nodes: 1, groups, ..Shape::default() });
    let (code, said) =
        offline(&format!("restore {} --config {}{options}", source.display(), new.nodes[0].config.display()));
    assert_eq!(code, DONE, "{said}");
    restart(&mut new, &[0]);
    new
}

/// The value of a key on one node, or its error.
fn get(node: &Node, part: usize) -> Result<String, String> {
    node.connect().ok_or("no connection")?.get(key_in(part, PARTS)).map_err(|error| error.to_string())
}

fn survivor_has_the_last_copy_of_a_merged_group(more: &'static str) {
    let mut cluster = start(3, 1, more);
    join(&mut cluster);
    done(&cluster, "group split 1 --at 8192");
    write(&cluster, "a");
    behind_the_first(&mut cluster, |cluster| {
        for line in ["merge 2", "split 1 --at 12288", "move 3 --to 2,3,4"] {
            done(cluster, &format!("group {line}"));
        }
        (12..PARTS).for_each(|part| cluster.client().set(key_in(part, PARTS), "b").unwrap());
        done(cluster, "group digest 3");
    });
    destroy(&mut cluster, &[1, 2]);
    restart(&mut cluster, &[0]);
    let plan = expect(&cluster, "recover --lost 2,3 --dry-run", DONE, "is set aside in a file");
    assert!(
        plan.contains("node 4 last heard a lost node at about 20")
            && plan.contains("no survivor knows of a backup"),
        "{plan}"
    );
    let report = recover(&cluster, "--lost 2,3", DONE);
    assert_eq!(read(&cluster), "aaaaaaaaaaaabbbb");
    // Group 3 still lists group 2 as absorbed.
    assert_eq!(recover(&cluster, "", DONE)["done"]["set_aside"], json!([]));
    assert_eq!(catalog_map(&cluster), [(0, 8_192, 1), (8_192, 12_288, 2), (12_288, 16_384, 3)]);

    let kept =
        report["done"]["set_aside"].as_array().unwrap().iter().find(|state| state["group"] == 2).unwrap();
    let scratch = restore_on_one(kept["file"].as_str().unwrap().as_ref(), 1, "");
    assert_eq!(retry("the keys that were cut off", || get(&scratch.nodes[0], 15)), "a");
}

#[test]
#[ignore = "long"]
fn merged_group_is_trimmed_and_set_aside_in_memory() {
    survivor_has_the_last_copy_of_a_merged_group("");
}

#[test]
#[ignore = "long"]
fn merged_group_is_trimmed_and_set_aside_on_disk() {
    survivor_has_the_last_copy_of_a_merged_group(ON_DISK);
}

#[test]
#[ignore = "long"]
fn nodes_that_the_survivor_never_knew_are_left_out_and_keep_their_data() {
    let (mut cluster, backups) = (start(3, 2, ""), temp_dir());
    write(&cluster, "a");
    behind_the_first(&mut cluster, |cluster| {
        for _ in 0..2 {
            let at = cluster.add_node();
            let Node { id, peers, clients, .. } = &cluster.nodes[at];
            expect(cluster, &format!("node add {id} --peers {peers} --clients {clients}"), UNWELL, "refused");
            cluster.nodes[at].spawn_to_join();
            cluster.nodes[at].wait_ready();
        }
        done(cluster, "group move all --to 2,4,5");
        write(cluster, "b");
        settle(cluster);
    });
    destroy(&mut cluster, &[1, 2]);
    cluster.nodes[3..].iter_mut().for_each(Node::kill);
    restart(&mut cluster, &[0]);
    recover(&cluster, "--lost 2,3", DONE);
    restart(&mut cluster, &[3, 4]);
    for Node { id, peers, clients, .. } in &cluster.nodes[3..] {
        done(&cluster, &format!("node add {id} --peers {peers} --clients {clients}"));
    }
    for node in &cluster.nodes[3..] {
        wait_for("the node to stand aside", || {
            node.stderr().contains("gone on without this node").then_some(())
        });
    }
    assert_eq!(get(&cluster.nodes[0], 0), Ok("a".to_owned()));

    cluster.nodes.swap(0, 3);
    assert!((0..PARTS).all(|part| get(&cluster.nodes[0], part).is_err()));
    expect(&cluster, "doctor", UNWELL, "continued the cluster without some nodes");
    let taken = done(&cluster, &format!("backup {}", backups.path().display()));
    assert_eq!((&taken["recoveries"], &taken["silent_nodes"]), (&json!([]), &json!([1, 2, 3])));
    assert_eq!(taken["left_out"], true);
    assert_eq!(read(&restore_on_one(backups.path(), 2, "")), "b".repeat(PARTS));
    cluster.nodes[3].kill();
    recover(&cluster, "--lost 1,2,3", DONE);
    assert_eq!(read(&cluster), "b".repeat(PARTS));
}

#[test]
#[ignore = "long"]
fn backup_without_some_slots_is_partial_and_displaces_nothing() {
    let (mut cluster, backups) = (start(3, 1, ""), temp_dir());
    let dir = backups.path().display();
    let listed = |field: &str| {
        each(
            &serde_json::from_str::<Value>(&offline(&format!("backup list {dir} --json")).1).unwrap()["backups"],
            field,
        )
    };
    for line in ["split 1 --at 8192", "move 2 --to 2,3", "move --catalog --to 2,3"] {
        done(&cluster, &format!("group {line}"));
    }
    write(&cluster, "a");
    done(&cluster, &format!("backup {dir}"));
    settle(&cluster);
    await_deletion(&cluster, &[0], &[2, logdrive_catalog::CATALOG_GROUPS.start]);
    destroy(&mut cluster, &[1, 2]);
    assert!(recover(&cluster, "--lost 2,3", UNWELL)["plan"]["last_backup_ms"].is_u64());

    expect(&cluster, &format!("backup {dir} --wait 0"), UNWELL, "the backup would be incomplete: group 2");
    expect(&cluster, &format!("backup {dir} --wait 1 --partial"), UNWELL, "backup 2 is PARTIAL");
    assert_eq!(offline(&format!("backup prune {dir} --keep 1")).0, DONE);
    assert_eq!(listed("completeness"), json!(["keys", "partial"]));
    let unused = prepare_new(Shape { nodes: 1, groups: 1, ..Shape::default() });
    assert_eq!(offline(&format!("restore {dir} --config {}", unused.nodes[0].config.display())).0, REFUSED);
    let partial = restore_on_one(backups.path(), 1, " --backup 2");
    recover(&partial, "--empty-lost-slots", DONE);
    assert_eq!(read(&partial), "aaaaaaaa........");

    recover(&cluster, "--empty-lost-slots", DONE);
    done(&cluster, &format!("backup {dir}"));
    assert_eq!(offline(&format!("backup prune {dir} --keep 1")).0, DONE);
    assert_eq!(listed("number"), json!([1, 3]));
    assert_eq!(read(&restore_on_one(backups.path(), 1, " --backup 1")), "a".repeat(PARTS));
    assert_eq!(offline(&format!("backup prune {dir} --drop 1")).0, DONE);
    assert_eq!(listed("number"), json!([3]));
}

#[test]
#[ignore = "long"]
fn recovery_ends_although_the_catalog_missed_the_split_of_a_lost_group() {
    let mut cluster = start(3, 1, "");
    join(&mut cluster);
    for line in ["split 1 --at 8192", "move 2 --to 2,3"] {
        done(&cluster, &format!("group {line}"));
    }
    write(&cluster, "a");
    await_deletion(&cluster, &[0], &[2]);
    behind_the_first(&mut cluster, |cluster| {
        for line in ["split 2 --at 12288", "move 3 --to 2,3,4", "digest 3"] {
            done(cluster, &format!("group {line}"));
        }
    });
    destroy(&mut cluster, &[1, 2]);
    restart(&mut cluster, &[0]);
    assert_eq!(recover(&cluster, "--lost 2,3", UNWELL)["slots_down"], 4_096);
    recover(&cluster, "--empty-lost-slots", DONE);
    assert_eq!(read(&cluster), "aaaaaaaa....aaaa");
}

#[test]
#[ignore = "long"]
fn survivor_that_lost_whole_blocks_takes_new_groups_after_its_recovery() {
    let mut cluster = start(3, 2, "");
    done(&cluster, "group split 1");
    (0..8).for_each(|turn| write(&cluster, &format!("value-{turn}-")));
    done(&cluster, "group merge 3");
    await_deletion(&cluster, &[0], &[3]);
    write(&cluster, "last");
    settle(&cluster);
    destroy(&mut cluster, &[1, 2]);
    cluster.nodes[0].kill();
    let [(path, first), (_, last)] =
        [b"value-2-", b"value-5-"].map(|value| find(&cluster.nodes[0].dir, value));
    let (first, last) = (first / 4096 * 4096, last / 4096 * 4096);
    std::fs::File::options()
        .write(true)
        .open(path)
        .unwrap()
        .write_all_at(&vec![0x55; (last - first) as usize], first)
        .unwrap();
    restart(&mut cluster, &[0]);
    recover(&cluster, "--lost 2,3 --empty-lost-slots", DONE);
    cluster.nodes[0].kill();
    restart(&mut cluster, &[0]);
    done(&cluster, "group split 2");
    write(&cluster, "b");
    assert_eq!(read(&cluster), "b".repeat(PARTS));
}

#[test]
#[ignore = "long"]
fn backup_needs_neither_empty_nodes_nor_a_quiet_policy() {
    let policy =
        "[ranges]\nautomatic = true\nbytes_max = \"128 KiB\"\ninterval_ms = 100\nmerge_after_s = 1\n";
    let (mut cluster, backups) = (start(1, 1, policy), temp_dir());
    assert_eq!(done(&cluster, "rebalance --pause")["paused"], true);
    expect(&cluster, "doctor", DONE, "Automatic placement is paused");
    join(&mut cluster);
    cluster.nodes[1].kill();
    write(&cluster, &"a".repeat(40_000));
    let backup = format!("backup {} --wait 5", backups.path().display());
    let taken = done(&cluster, &backup);
    assert_eq!((&taken["groups"], &taken["silent_nodes"]), (&json!(1), &json!([2])));

    restart(&mut cluster, &[1]);
    assert_eq!(done(&cluster, "rebalance --unpause")["paused"], false);
    wait_for("splits", || (done(&cluster, &backup)["groups"].as_u64() > Some(4)).then_some(()));
    assert_eq!(read(&restore_on_one(backups.path(), 1, "")), "a".repeat(PARTS));
}

#[test]
fn misspelled_subcommand_is_blamed_and_takes_no_backup() {
    for line in ["backup verfy", "backup verfy backups", "backup verfy backups --backup 1"] {
        let (code, said) = offline(&format!("{line} --addr 127.0.0.1:{}", free_port()));
        assert!(
            code == REFUSED && said.contains("`verfy` is neither") && said.contains("verify DIR"),
            "{said}"
        );
    }
    let (code, said) = offline(&format!("backup --addr 127.0.0.1:{} check backups", free_port()));
    assert!(code == REFUSED && said.contains("`check` is no subcommand"), "{said}");
    assert!(!Path::new("verfy").exists() && !Path::new("check").exists());
}

#[test]
fn full_backup_drops_deleted_values_and_the_metric_has_its_time() {
    let (mut cluster, http) = prepare(Shape { nodes: 1, groups: 1, ..Shape::default() });
    cluster.nodes[0].spawn(true);
    cluster.nodes[0].wait_ready();
    let backups = temp_dir();
    let dir = backups.path().display();
    let metric = || scrape(&http[0], "")["last_backup_timestamp_seconds"] as u64;
    let keeps_secret = |option: &str| {
        let taken_s = done(&cluster, &format!("backup {dir}{option}"))["unix_ms"].as_u64().unwrap() / 1000;
        wait_for("the time of the backup", || (metric() == taken_s).then_some(()));
        assert_eq!(offline(&format!("backup prune {dir} --keep 1")).0, DONE);
        has_bytes(backups.path(), b"secret")
    };
    assert_eq!(metric(), 0);
    write(&cluster, "secret");
    assert!(keeps_secret(""));
    write(&cluster, "b");
    done(&cluster, "group snapshot all");
    assert!(keeps_secret("") && !keeps_secret(" --full"));
    assert_eq!(read(&restore_on_one(backups.path(), 1, "")), "b".repeat(PARTS));
}

/// Whether this file, or any below this directory, contains the bytes.
fn has_bytes(path: &Path, bytes: &[u8]) -> bool {
    match std::fs::read_dir(path) {
        Ok(mut entries) => entries.any(|entry| has_bytes(&entry.unwrap().path(), bytes)),
        Err(_) => std::fs::read(path).unwrap().windows(bytes.len()).any(|window| window == bytes),
    }
}
