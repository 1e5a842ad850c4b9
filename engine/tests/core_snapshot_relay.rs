//! A follower sends snapshots for a leader that is at its transfer limit.

use logdrive::api::DigestScheme;
use logdrive::core::TransferStep;
use logdrive_testkit::simulated::{Cluster, Setup, ms, payload};

use crate::core_comparisons::{compare, lose_write};

const GROUPS: u64 = 4;
/// The leader of all groups, the up-to-date follower, and the lagging node.
const LEADER: u32 = 1;
const HELPER: u32 = 2;
const AWAY: u32 = 3;

fn setup() -> Setup {
    let mut setup = Setup::unbalanced(GROUPS);
    let snapshots = &mut setup.settings.snapshots;
    snapshots.keep_trailing_entries = 5;
    snapshots.transfers_max = 1;
    snapshots.transfer_bytes_per_s = 200_000;
    snapshots.transfer_window_bytes = 32 << 10;
    snapshots.transfer_bytes_per_turn = 16 << 10;
    snapshots.files.chunk_bytes = 4096;
    snapshots.files.space_reserve_bytes = 0;
    setup
}

/// One node leads all groups and sends one snapshot at a time. The second is up to date, and the third needs
/// every snapshot.
fn all_groups_are_behind() -> Cluster {
    let mut cluster = away();
    cluster.heal();
    cluster
}

/// The same cluster before the third node reconnects.
fn away() -> Cluster {
    let mut cluster = led_by_one_node(setup());
    cluster.partition(&[&[LEADER, HELPER], &[AWAY]]);
    fill_and_compact(&mut cluster, &[LEADER, HELPER]);
    cluster
}

fn led_by_one_node(setup: Setup) -> Cluster {
    let mut cluster = Cluster::elected(setup);
    for group in 1..=GROUPS {
        cluster.make_leader(LEADER, group);
    }
    cluster.settle();
    cluster
}

fn fill_and_compact(cluster: &mut Cluster, nodes: &[u32]) {
    for group in 1..=GROUPS {
        assert_eq!(cluster.leader(group), LEADER);
        for n in 0..150 {
            cluster.must_write(group, &[&payload(n)[..], &[n as u8; 1000]].concat());
        }
        cluster.run_for(ms(50));
        for &node in nodes {
            cluster.snapshot(node, Cluster::slot(group));
        }
    }
}

fn brought_up(cluster: &mut Cluster) -> u64 {
    cluster.core(AWAY).snapshot_counters().installed
}

fn relayed(cluster: &mut Cluster) -> Vec<u64> {
    let is_relayed = |group: &u64| {
        let status = cluster.core(LEADER).transfer_status(Cluster::slot(*group));
        status.iter().any(|status| status.step == TransferStep::Relayed)
    };
    (1..=GROUPS).filter(is_relayed).collect()
}

#[test]
fn follower_relays_snapshot_when_leader_is_at_send_limit() {
    let mut cluster = all_groups_are_behind();
    cluster.run_until(ms(20_000), |cluster| cluster.core(HELPER).transfer_counters().bytes_sent > 0);
    let by_helper = relayed(&mut cluster);
    assert!(!by_helper.is_empty());
    cluster.run_until(ms(60_000), |cluster| brought_up(cluster) == GROUPS);
    cluster.settle();
    let [leader, helper] = [LEADER, HELPER].map(|node| cluster.core(node).transfer_counters());
    assert!(leader.relayed >= 1 && helper.begun >= 1, "{leader:?} {helper:?}");
    assert_eq!(leader.begun + helper.begun, GROUPS, "nothing is sent twice: {leader:?} {helper:?}");
    cluster.run_for(ms(5_000));
    for node in 1..=3 {
        for group in 1..=GROUPS {
            assert_eq!(cluster.core(node).transfer_status(Cluster::slot(group)), []);
        }
    }
}

/// Simulated time, so the ratio does not depend on the machine.
#[test]
fn a_relay_nearly_halves_the_catch_up_when_one_leader_is_the_limit() {
    let catch_up_ms = |can_relay: bool| {
        let mut cluster = all_groups_are_behind();
        if !can_relay {
            cluster.disconnect(HELPER, AWAY);
        }
        let began = cluster.now;
        cluster.run_until(ms(60_000), |cluster| brought_up(cluster) == GROUPS);
        (cluster.now - began) / 1_000_000
    };
    let (with, without) = (catch_up_ms(true), catch_up_ms(false));
    println!("catch-up: {with} ms with the relay, {without} ms without");
    assert!(with * 3 < without * 2, "{with} ms with the relay, {without} ms without");
}

#[test]
fn leader_takes_over_unfinished_relay() {
    let mut cluster = all_groups_are_behind();
    cluster.run_until(ms(20_000), |cluster| cluster.core(HELPER).transfer_counters().bytes_sent > 50_000);
    cluster.kill(HELPER);
    cluster.run_until(ms(60_000), |cluster| brought_up(cluster) == GROUPS);
    cluster.settle();
}

#[test]
fn relaying_follower_replaces_its_damaged_files() {
    let mut cluster = away();
    for (name, _) in cluster.node(HELPER).snapshots.list() {
        assert!(!name.ends_with(".snapshot") || cluster.node(HELPER).snapshots.flip(&name, 100_000, 0x10));
    }
    let before = cluster.core(HELPER).snapshot_counters().written;
    cluster.heal();
    cluster.run_until(ms(60_000), |cluster| cluster.core(HELPER).transfer_counters().failed > 0);
    // Nobody asks for the file again.
    cluster.kill_each([LEADER, AWAY]);
    cluster.run_for(ms(2_000));
    assert!(cluster.core(HELPER).snapshot_counters().written > before);
}

#[test]
fn follower_without_useful_snapshot_declines_relay() {
    let mut cluster = all_groups_are_behind();
    // Make the helper's snapshots too old to be useful.
    cluster.partition(&[&[LEADER, HELPER], &[AWAY]]);
    for group in 1..=GROUPS {
        cluster.write_payloads(group, 150..200);
        cluster.snapshot(LEADER, Cluster::slot(group));
    }
    let before = cluster.core(HELPER).transfer_counters().begun;
    cluster.heal();
    cluster.run_until(ms(60_000), |cluster| brought_up(cluster) == GROUPS);
    cluster.settle();
    let [leader, helper] = [LEADER, HELPER].map(|node| cluster.core(node).transfer_counters());
    assert!(leader.relayed >= 1 && helper.begun == before, "{leader:?} {helper:?}");
}

#[test]
fn quarantined_follower_relays_no_snapshot() {
    let digest_scheme = DigestScheme::SnapshotBytes { version: 1 };
    let mut cluster = led_by_one_node(Setup { level: 7, digest_scheme, ..setup() });
    for group in 1..=GROUPS {
        lose_write(&mut cluster, group, &[HELPER as u8]);
        assert_eq!(compare(&mut cluster, group, 0).quarantined.len(), 1);
    }
    cluster.partition(&[&[LEADER, HELPER], &[AWAY]]);
    fill_and_compact(&mut cluster, &[LEADER, HELPER]);
    cluster.heal();
    cluster.run_until(ms(60_000), |cluster| brought_up(cluster) == GROUPS);
    let [leader, helper] = [LEADER, HELPER].map(|node| cluster.core(node).transfer_counters());
    assert_eq!((leader.relayed, helper.begun), (0, 0));
}

#[test]
fn a_follower_that_could_not_send_at_first_is_asked_again() {
    let mut cluster = away();
    cluster.connect(LEADER, AWAY);
    cluster.run_until(ms(20_000), |cluster| {
        cluster.core(LEADER).transfer_counters().relayed > 0 && relayed(cluster).is_empty()
    });
    assert_eq!(cluster.core(HELPER).transfer_counters().begun, 0, "it has no way to the third");
    cluster.connect(HELPER, AWAY);
    cluster.run_until(ms(60_000), |cluster| brought_up(cluster) == GROUPS);
    cluster.settle();
    let helper = cluster.core(HELPER).transfer_counters();
    assert!(helper.begun >= 1, "{helper:?}");
}

#[test]
fn new_leader_cancels_relays_of_old_leader() {
    let mut cluster = all_groups_are_behind();
    cluster.run_until(ms(20_000), |cluster| cluster.core(HELPER).transfer_counters().bytes_sent > 50_000);
    for group in relayed(&mut cluster) {
        assert!(cluster.transfer_at(LEADER, group, HELPER).result.is_ok());
    }
    cluster.run_until(ms(60_000), |cluster| brought_up(cluster) >= GROUPS);
    cluster.settle();
}

#[test]
fn stalled_receiver_does_not_block_other_transfers() {
    const STILL: u32 = HELPER;
    let setup = Setup { nodes: 5, ..setup() };
    let heartbeat = setup.settings.shard.heartbeat_interval;
    let mut cluster = led_by_one_node(setup);
    cluster.partition(&[&[LEADER, 4, 5], &[STILL], &[AWAY]]);
    // Only the leader takes snapshots, so nobody can relay.
    fill_and_compact(&mut cluster, &[LEADER]);
    cluster.connect(LEADER, STILL);
    cluster.run_until(ms(20_000), |cluster| {
        (1..=GROUPS).all(|group| !cluster.core(LEADER).transfer_status(Cluster::slot(group)).is_empty())
    });
    cluster.hold_between(LEADER, &[STILL]);
    cluster.connect(LEADER, AWAY);
    // The transfer that had begun ends after a silence of a hundred heartbeats. No other may follow it.
    cluster.run_for(heartbeat * 280);
    assert_eq!(brought_up(&mut cluster), GROUPS);
}
