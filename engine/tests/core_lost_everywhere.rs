//! A running node loses entries that no other log still has. A snapshot replaces them.

use logdrive::core::Slot;
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms, payload};
use logdrive_wal::FaultKind;

const SLOT: Slot = Slot(0);

fn setup() -> Setup {
    let mut setup = Setup { groups: 1, preferred: false, ..Setup::default() };
    let settings = &mut setup.settings;
    settings.snapshots.keep_trailing_entries = 20;
    settings.snapshots.files.chunk_bytes = 4096;
    settings.snapshots.files.space_reserve_bytes = 0;
    settings.wal.scrub_bytes_per_s = 64 << 20;
    settings.wal.scrub_interval_s = 2;
    settings.wal.segment_bytes = 64 << 10;
    settings.wal.payload_bytes_max = 16 << 10;
    settings.wal.batch_bytes_max = 16 << 10;
    settings.payload_bytes_max = 16 << 10;
    // Cache as little as possible.
    settings.cache_bytes_max = 1 << 10;
    setup
}

fn large(n: u64) -> Vec<u8> {
    [&payload(n)[..], &[n as u8; 10_000]].concat()
}

/// Damages every third block of a node's log.
fn damage(cluster: &mut Cluster, node: u32) {
    let device = &cluster.node(node).device;
    for (name, _) in device.list().into_iter().filter(|(name, _)| name.ends_with(".seg")) {
        let bytes = device.read_file(&name).expect("it was listed");
        let end = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last as u64 + 1);
        for offset in (4096 * 2..end / 4096 * 4096).step_by(4096 * 3) {
            assert!(device.damage(&name, offset, FaultKind::Garbage { sector: 0, seed: 5 }));
        }
    }
}

/// A member acknowledges entries and is cut off before learning that they committed. The others compact their
/// logs, and then its disk loses those entries. Returns the leader and that member.
fn one_has_what_it_cannot_read(cluster: &mut Cluster) -> (u32, u32) {
    cluster.elect();
    for n in 0..10 {
        cluster.must_write(1, &large(n));
    }
    cluster.settle();
    let [leader, away, third] = cluster.roles(1);
    // Slow disks delay the replies, but not the pulses that open the window. The commit index never reaches it.
    for node in [away, third] {
        cluster.core(node).log_disk().set_latency(30 * MS..31 * MS);
    }
    let last = (10..110).map(|n| cluster.propose(leader, 1, &large(n))).last().expect("a hundred");
    cluster.run_until(ms(29), |cluster| cluster.raft(away, 1).last.0 == 111);
    cluster.hold(leader, away);
    for node in [away, third] {
        let latency = cluster.setup.disk_latency.clone();
        cluster.core(node).log_disk().set_latency(latency);
    }
    cluster.run_until(ms(100), |cluster| cluster.raft(away, 1).durable.0 == 111);
    assert!(cluster.wait(leader, last).result.is_ok());
    cluster.run_for(ms(5));
    cluster.partition(&[&[leader, third], &[away]]);
    cluster.unhold(leader, away);
    assert_eq!(cluster.leader(1), leader);
    for node in [leader, third] {
        cluster.run_until(ms(5_000), |cluster| cluster.core(node).applied(SLOT).0 >= 110);
        cluster.snapshot(node, SLOT);
    }
    let status = cluster.raft(away, 1);
    let begins = cluster.core(leader).snapshot_status(SLOT).log_first;
    assert!(status.last >= begins, "its log ends at {}, the leader's begins at {begins}", status.last);
    assert!(cluster.core(away).applied(SLOT).0 < 60);
    damage(cluster, away);
    (leader, away)
}

#[test]
fn unapplied_entries_lost_everywhere_are_repaired_by_leader_snapshot() {
    let mut cluster = Cluster::new(setup());
    let (leader, away) = one_has_what_it_cannot_read(&mut cluster);
    cluster.heal();
    cluster.run_until(ms(20_000), |cluster| cluster.core(away).wal().damaged_entries() > 0);
    cluster.run_until(ms(60_000), |cluster| cluster.core(away).status().damaged == 0);
    assert_eq!(cluster.core(away).snapshot_counters().installed, 1);
    cluster.replicate(1, b"after");
    let counters = cluster.core(leader).transfer_counters();
    assert_eq!((counters.begun, counters.ended, counters.failed), (1, 1, 0), "{counters:?}");
    assert_eq!(cluster.core(leader).transfer_status(SLOT), []);
    // The repair survives a restart, and the member can lead.
    cluster.restart(away);
    assert_eq!(cluster.core(away).status().damaged, 0);
    cluster.settle();
    cluster.run_for(ms(2_000));
    let leader = cluster.leader(1);
    assert_eq!(cluster.transfer_at(leader, 1, away).result.err(), None);
    cluster.replicate(1, b"led by it");
}

#[test]
#[ignore = "long"]
fn new_entries_leave_room_for_the_snapshot_that_repairs_a_full_log() {
    let mut setup = setup();
    setup.settings.wal.budget_bytes = 10 << 20;
    let mut cluster = Cluster::new(setup);
    let (_, away) = one_has_what_it_cannot_read(&mut cluster);
    cluster.lose_snapshots();
    cluster.heal();
    cluster.run_until(ms(20_000), |cluster| cluster.core(away).wal().damaged_entries() > 0);
    // Each write takes a block, and the damaged entries pin the oldest segment.
    for n in 0..3_500 {
        cluster.write(1, &payload(n));
        cluster.run_for(ms(2));
    }
    assert!(cluster.core(away).health().appends_refused > 0, "the log never filled up");
    let space = cluster.core(away).wal().space();
    assert!(space.used_bytes < space.budget_bytes, "new entries took the reserve: {space:?}");
    // Only a snapshot beyond the end of its log needs room.
    let others: Vec<u32> = (1..=3).filter(|node| *node != away).collect();
    cluster.partition(&[&others, &[away]]);
    cluster.run_for(ms(60_000));
    for node in others {
        assert!(cluster.snapshot(node, SLOT) > cluster.raft(away, 1).last);
    }
    cluster.tamper = None;
    cluster.heal();
    cluster.run_until(ms(120_000), |cluster| cluster.core(away).status().damaged == 0);
    cluster.replicate(1, b"after");
}

#[test]
fn new_leader_takes_over_snapshot_repair_of_damaged_log() {
    let mut setup = setup();
    setup.settings.snapshots.transfer_window_bytes = 8 << 10;
    setup.settings.snapshots.transfer_bytes_per_turn = 4 << 10;
    let mut cluster = Cluster::new(setup);
    let (leader, away) = one_has_what_it_cannot_read(&mut cluster);
    cluster.heal();
    cluster.run_until(ms(20_000), |cluster| cluster.core(leader).transfer_counters().bytes_sent > 16 << 10);
    let third = (1..=3).find(|node| ![leader, away].contains(node)).expect("there are three");
    assert!(cluster.transfer_at(leader, 1, third).result.is_ok());
    cluster.run_until(ms(60_000), |cluster| cluster.core(away).status().damaged == 0);
    cluster.replicate(1, b"after");
}

#[test]
fn applied_entries_lost_everywhere_are_covered_by_own_snapshot() {
    let mut cluster = Cluster::elected(setup());
    for n in 0..110 {
        cluster.must_write(1, &large(n));
    }
    cluster.settle();
    let [_, victim, _] = cluster.roles(1);
    for node in (1..=3).filter(|&node| node != victim) {
        cluster.snapshot(node, SLOT);
    }
    damage(&mut cluster, victim);
    cluster.run_until(ms(20_000), |cluster| cluster.core(victim).wal().damaged_entries() > 0);
    cluster.run_until(ms(20_000), |cluster| cluster.core(victim).status().damaged == 0);
    let counters = cluster.core(victim).snapshot_counters();
    assert_eq!((counters.written, counters.installed), (1, 0));
    cluster.replicate(1, b"after");
    cluster.restart(victim);
    assert_eq!(cluster.core(victim).status().damaged, 0);
    cluster.settle();
}
