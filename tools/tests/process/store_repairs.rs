//! Stores on disk that fill up or are damaged, and get past it without an operator.

use std::ops::Range;

use logdrive_testkit_base::mounting_tests;
use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Cluster, Mounted, Node, Shape, edit};
use redis::Commands;

use super::admin::{UNWELL, wait_for_output};
use super::doctor::{wait_for_findings, wait_for_no_findings};
use super::on_disk::{shape, start, value};

/// Nodes with the default reserve, each with its log and its store on one file system.
fn on_small_disks(groups: u64, mib: &[u64]) -> (Vec<Mounted>, Cluster) {
    let mut cluster = Cluster::prepare(Shape { groups, ..shape(mib.len() as u32) });
    let mut disks = Vec::new();
    for (node, mib) in cluster.nodes.iter().zip(mib) {
        edit(&node.config, "reserve_bytes = 0\n", "");
        edit(&node.config, "budget_bytes = \"16 MiB\"", "budget_bytes = \"6 MiB\"");
        disks.push(Mounted::new(&node.dir, mib << 20));
    }
    start(&mut cluster.nodes, true);
    (disks, cluster)
}

/// Writes keys from `first` on until that is refused, and returns the first that was not written.
fn fill(cluster: &Cluster, first: u64) -> u64 {
    let mut client = cluster.client();
    let is_refused = |n: &u64| {
        retry("a write or its refusal", || match client.set::<_, _, ()>(n, value(*n)) {
            Err(error) if error.code() == Some("OUTOFSPACE") => Ok(true),
            written => written.map(|()| false),
        })
    };
    (first..first + 2_000).find(is_refused).expect("the disks are smaller")
}

fn has_failed(node: &Node) -> bool {
    node.stderr().contains("the disk is full")
}

mounting_tests!(
    full_store_accepts_writes_after_deletes_or_flush,
    pipeline_of_copies_leaves_room_to_delete,
    a_follower_with_less_room_catches_up_after_deletes,
    a_full_follower_keeps_room_to_delete_and_replaces_a_file_that_it_cannot_load,
    a_follower_that_returns_short_of_room_catches_up_after_deletes,
    store_on_full_disk_resumes_when_space_returns
);

fn full_store_accepts_writes_after_deletes_or_flush() {
    let (_disks, cluster) = on_small_disks(3, &[64]);
    let (mut client, full) = (cluster.client(), fill(&cluster, 0));
    assert!(full > 300, "only {full} keys fit");
    for n in 0..full {
        assert!(client.get::<_, Vec<u8>>(n).unwrap() == value(n));
        if n % 3 == 0 {
            client.del::<_, ()>(n).unwrap();
        }
    }
    let mut next = full;
    wait_for("room for most of what was deleted", || {
        next = fill(&cluster, next);
        (next > full + full / 5).then_some(())
    });
    redis::cmd("FLUSHALL").exec(&mut cluster.nodes[0].connect().unwrap()).unwrap();
    (0..full / 2).for_each(|n| retry("a write", || client.set(n, value(n))));
    assert!(!has_failed(&cluster.nodes[0]), "{}", cluster.nodes[0].stderr());
}

fn pipeline_of_copies_leaves_room_to_delete() {
    let (_disks, cluster) = on_small_disks(3, &[64]);
    let (mut client, mut copies) = (cluster.client(), redis::pipe());
    (0..10).for_each(|n| retry("a write", || client.sadd("{a}set", value(n))));
    (0..300).for_each(|n| _ = copies.sunionstore(format!("{{a}}{n}"), "{a}set"));
    assert!(copies.exec(&mut cluster.nodes[0].connect().unwrap()).is_err());
    assert_eq!(client.scard::<_, u64>("{a}0").unwrap(), 10);
    (0..300).for_each(|n| client.del(format!("{{a}}{n}")).unwrap());
    retry("a write", || client.set::<_, _, ()>("small", 1));
    assert!(!has_failed(&cluster.nodes[0]), "{}", cluster.nodes[0].stderr());
}

fn a_follower_with_less_room_catches_up_after_deletes() {
    // Only the third disk may fill up, however long the others keep data for it.
    let (disks, cluster) = on_small_disks(3, &[256, 256, 40]);
    let (mut client, mut keys) = (cluster.client(), 0..);
    // A follower that has fallen behind may never fail a write. 700 values are more than its whole disk.
    while !has_failed(&cluster.nodes[2]) && keys.start < 700 {
        keys.by_ref().take(20).for_each(|n| retry("a write", || client.set(n, value(n))));
    }
    // Its log grows after the store has stopped, until less than the snapshots' reserve is free. Another file makes sure of that.
    keys.by_ref().take(80).for_each(|n| retry("a write", || client.set(n, value(n))));
    let free = rustix::fs::statvfs(&disks[2].root).unwrap();
    let taken = (free.f_bavail * free.f_frsize).saturating_sub(5 << 20).min(2 << 20);
    std::fs::write(disks[2].root.join("other"), vec![7; taken as usize]).unwrap();
    (0..keys.start).filter(|n| n % 20 > 0).for_each(|n| retry("a delete", || client.del(n)));
    cluster.wait_for_equal_digests();
}

/// On the third disk, the store stops at 20 MiB, loads down to 17, and needs 9.5 to delete.
fn a_full_follower_keeps_room_to_delete_and_replaces_a_file_that_it_cannot_load() {
    let (disks, cluster) = on_small_disks(1, &[256, 256, 640]);
    let (mut client, follower, other) = (cluster.client(), &cluster.nodes[2], disks[2].root.join("other"));
    let count = |text: &str| follower.stderr().matches(text).count();
    let installs = || count("installed a snapshot") + count("refilling the group");
    keys(0..112).iter().zip(0..).for_each(|(key, n)| retry("a write", || client.set(key, value(n))));
    cluster.wait_for_equal_digests();
    // A follower that fell behind has a file, whose room must not come back later.
    wait_for("no snapshot file", || {
        let files = std::fs::read_dir(follower.dir.join("snapshots-0")).unwrap();
        files.flatten().all(|file| file.metadata().is_ok_and(|it| it.len() < 64 << 10)).then_some(())
    });
    std::fs::write(&other, vec![7; 3 << 20]).unwrap();
    let system = rustix::fs::statvfs(&disks[2].root).unwrap();
    disks[2].fill_except((12 << 20) + (system.f_bfree - system.f_bavail) * system.f_frsize);
    wait_for("a stop", || {
        retry("a write", || client.append::<_, _, ()>("small", 1));
        has_failed(follower).then_some(())
    });
    let before = installs();
    // In one entry each, so that no snapshot has a size in between.
    retry("a delete", || client.del::<_, ()>(keys(72..112)));
    wait_for("a refusal", || (count("refusing an offered snapshot") > 0).then_some(()));
    assert_eq!(installs(), before);
    std::fs::remove_file(other).unwrap();
    wait_for("a failed load", || (count("cannot load the snapshot") > 0).then_some(()));
    retry("a delete", || client.del::<_, ()>(keys(20..72)));
    cluster.wait_for_equal_digests();
}

/// Its leader has written a file for it before the deletes.
fn a_follower_that_returns_short_of_room_catches_up_after_deletes() {
    let (disks, mut cluster) = on_small_disks(1, &[256, 256, 64]);
    cluster.wait_for_equal_digests();
    cluster.nodes[2].stop();
    let mut client = cluster.client();
    keys(0..200).iter().zip(0..).for_each(|(key, n)| retry("a write", || client.set(key, value(n))));
    disks[2].fill_except(24 << 20);
    start(&mut cluster.nodes[2..], false);
    wait_for("a refusal", || {
        cluster.nodes[2].stderr().contains("refusing the leader's snapshot").then_some(())
    });
    retry("a delete", || client.del::<_, ()>(keys(10..200)));
    cluster.wait_for_equal_digests();
}

/// Keys of one slot.
fn keys(numbers: Range<u64>) -> Vec<String> {
    numbers.map(|n| format!("{{a}}{n}")).collect()
}

fn store_on_full_disk_resumes_when_space_returns() {
    let mut cluster = Cluster::prepare(shape(1));
    start(&mut cluster.nodes, true);
    cluster.nodes[0].stop();
    // Only the store is on the small disk.
    let store = cluster.nodes[0].dir.join("store");
    let old = store.with_extension("old");
    std::fs::rename(&store, &old).unwrap();
    let disk = Mounted::new(&store, 32 << 20);
    assert!(
        std::process::Command::new("cp")
            .arg("-a")
            .args([old.join("tree"), store])
            .status()
            .unwrap()
            .success()
    );
    start(&mut cluster.nodes, false);
    let (mut client, mut written) = (cluster.client(), 0);
    let mut plain = cluster.nodes[0].connect().unwrap();
    retry("a write", || client.set::<_, _, ()>("before", 1));
    let refusal = wait_for("a refusal", || {
        disk.fill();
        let error = plain.set::<_, _, ()>(written, value(written)).inspect(|()| written += 1).err()?;
        assert!(!error.to_string().contains(old.parent().unwrap().to_str().unwrap()), "{error}");
        (error.code() == Some("OUTOFSPACE")).then_some(error)
    });
    assert!(refusal.to_string().contains("disk is full"), "{refusal}");
    wait_for_findings(&cluster.nodes[0], &[("group_stopped", "the disk is full")]);
    disk.make_room();
    (written..written + 20).for_each(|n| retry("a write", || client.set(n, value(n))));
    wait_for_no_findings(&cluster.nodes[0]);
    for _ in 0..2 {
        let mut client = cluster.client();
        assert!((0..written + 20).all(|n| retry("a read", || client.get::<_, Vec<u8>>(n)) == value(n)));
        cluster.nodes[0].kill();
        start(&mut cluster.nodes, false);
    }
    cluster.nodes[0].kill();
}

#[test]
#[ignore = "long"]
fn a_flipped_bit_is_reported_and_its_group_is_refilled() {
    let mut cluster = Cluster::start(Shape { groups: 1, ..shape(3) });
    let mut client = cluster.client();
    (0..30).for_each(|n| retry("a write", || client.set(n, value(n))));
    cluster.wait_for_equal_digests();
    // Two nodes, so that one of them may lead, and each has another block damaged.
    for (at, node) in cluster.nodes[..2].iter_mut().enumerate() {
        node.stop();
        let tables = node.dir.join("store/tree/keyspaces/1/tables").read_dir().unwrap();
        // A compaction may have left a second copy, which the next start deletes.
        let (wanted, mut copies) = (&value(at as u64)[1_000..1_016], 0);
        for path in tables.map(|file| file.unwrap().path()) {
            let mut bytes = std::fs::read(&path).unwrap();
            if let Some(offset) = bytes.windows(wanted.len()).position(|window| window == wanted) {
                bytes[offset] ^= 1;
                std::fs::write(path, bytes).unwrap();
                copies += 1;
            }
        }
        assert!(copies > 0);
    }
    start(&mut cluster.nodes[..2], false);
    let mut client = cluster.client();
    assert!((0..30).all(|n| retry("a read", || client.get::<_, Vec<u8>>(n)) == value(n)));
    for node in &cluster.nodes[..2] {
        // A snapshot that is ahead of the log is installed as any other.
        let signs = ["refilling the group", "installed a snapshot"];
        wait_for("a refill", || signs.iter().any(|sign| node.stderr().contains(sign)).then_some(()));
    }
    cluster.wait_for_equal_digests();
    for command in ["status", "doctor"] {
        wait_for_output(&cluster.nodes[0], &[command], UNWELL, &["1 damaged file"]);
    }
    cluster.nodes[..2].iter_mut().for_each(Node::stop);
    start(&mut cluster.nodes[..2], false);
    wait_for_no_findings(&cluster.nodes[0]);
}
