//! Disk stalls. A leader keeps its groups through a short stall and sheds them in a long one, even when idle.
//! No acknowledged write is lost.

use logdrive::api::{Error, TimingPreset};
use logdrive::core::Event;
use logdrive_shard::{MemberStep, MembershipChange, Moment, NodeId};
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms, payload};
use logdrive_wal::{Fault, FaultKind, OpKind};

const GROUPS: u64 = 8;

fn cluster(seed: u64) -> Cluster {
    let mut setup = Setup { seed, ..Setup::unbalanced(GROUPS) };
    setup.settings.disk_stall = ms(500);
    Cluster::settled(setup)
}

/// Adds `stall` to the latency of every operation on the node's disk until it is reset.
fn stall(cluster: &mut Cluster, node: u32, stall: u64) {
    for on in [OpKind::Write, OpKind::Sync, OpKind::Read] {
        let fault = Fault { times: u32::MAX, ..Fault::next(on, FaultKind::Delay(stall)) };
        cluster.node(node).device.inject(fault);
    }
}

#[test]
fn idle_leader_with_stalled_disk_sheds_leadership() {
    let mut cluster = cluster(3);
    let leader = cluster.leader(1);
    let led: Vec<u64> = (1..=GROUPS).filter(|&group| cluster.leader(group) == leader).collect();
    stall(&mut cluster, leader, 100_000 * MS);
    // Nothing is proposed; the log's once-a-second mark is the write that hangs.
    cluster.run_for(ms(1_000 + 500 + 2_000));
    for &group in &led {
        assert!(!cluster.leads(leader, group), "group {group}");
        let next = cluster.find_leader(group);
        assert!(next.is_some_and(|next| next != leader), "group {group} is led by {next:?}");
    }
    for group in 1..=GROUPS {
        cluster.must_write(group, b"goes on");
    }
}

#[test]
fn disk_stalls_lose_no_writes_and_only_long_ones_move_leadership() {
    for (seed, length) in (10..).zip([1, 10, 100, 1_000, 10_000, 30_000]) {
        let mut cluster = cluster(seed);
        let mut acknowledged: Vec<(u64, Vec<u8>)> = Vec::new();
        for n in 0..32 {
            cluster.must_write(n % GROUPS + 1, &payload(n));
            acknowledged.push((n % GROUPS + 1, payload(n)));
        }
        cluster.settle();
        let leader = cluster.leader(1);
        stall(&mut cluster, leader, length * MS);
        let began = cluster.now;
        let mut kept = true;
        for n in 32..96 {
            let group = n % GROUPS + 1;
            if let Some(leader) = cluster.find_leader(group) {
                let token = cluster.propose(leader, group, &payload(n));
                cluster.run_for(ms(length / 32 + 1));
                if cluster.answer(leader, token).is_some_and(|answer| answer.result.is_ok()) {
                    acknowledged.push((group, payload(n)));
                }
            }
            kept &= cluster.leads(leader, 1);
        }
        assert_eq!(kept, length < 500, "{length} ms, after {} ms", (cluster.now - began) / MS);
        cluster.node(leader).device.clear_faults();
        cluster.run_for(ms(length + 5_000));
        cluster.settle();
        for node in 1..=3 {
            for (group, write) in &acknowledged {
                let applied = &cluster.core(node).journal().entries[*group as usize - 1];
                assert!(applied.iter().any(|(_, payload)| payload == write), "{length} ms, node {node}");
            }
        }
        cluster.must_write(1, b"and on");
    }
}

/// A throttled cloud disk stalls every few seconds. Other nodes take over and stay leaders.
#[test]
fn leadership_avoids_repeatedly_stalling_disk() {
    let mut setup = Setup { groups: 9, ..Setup::default() };
    TimingPreset::Default.apply_to(&mut setup.settings.shard);
    let mut cluster = Cluster::elected(setup);
    let led = |cluster: &mut Cluster| (1..=9).filter(|&group| cluster.find_leader(group) == Some(1)).count();
    cluster.run_until(ms(20_000), |cluster| led(cluster) == 3);
    for round in 0..6 {
        stall(&mut cluster, 1, 1_500 * MS);
        let began = cluster.now;
        cluster.run_until(ms(10_000), |cluster| {
            led(cluster) == 0 && (1..=9).all(|group| cluster.find_leader(group).is_some())
        });
        let took = (cluster.now - began) / MS;
        // The disk is written at least once a second, the stall is detected after another second, and an
        // election follows.
        assert!(took < 3_500, "round {round}: {took} ms");
        cluster.run_for(ms(2_500));
        cluster.node(1).device.clear_faults();
        for _ in 0..50 {
            cluster.run_for(ms(100));
            assert_eq!(led(&mut cluster), 0, "round {round}");
        }
    }
    cluster.run_until(ms(60_000), |cluster| led(cluster) == 3);
}

/// Like a full file system that copies on write, it refuses writes into allocated space too.
fn refuse_writes(cluster: &mut Cluster, node: u32) {
    let fault = Fault { times: u32::MAX, ..Fault::next(OpKind::Write, FaultKind::Errno(libc::ENOSPC)) };
    cluster.node(node).device.inject(fault);
}

fn led_by_node_1(nodes: u32) -> Cluster {
    let mut cluster = Cluster::settled(Setup { nodes, groups: 1, preferred: false, ..Setup::default() });
    cluster.make_leader(1, 1);
    cluster.settle();
    cluster
}

#[test]
fn accepted_requests_end_on_full_disks_and_commit_when_space_returns() {
    for (nodes, full) in [(1, &[1][..]), (3, &[1, 2]), (3, &[2, 3]), (3, &[1, 2, 3])] {
        let mut cluster = led_by_node_1(nodes);
        full.iter().for_each(|node| refuse_writes(&mut cluster, *node));
        let change = MembershipChange::of(&[MemberStep::Remove(NodeId(3))]);
        let mut tokens = vec![cluster.propose(1, 1, b"accepted")];
        tokens.extend((nodes == 3).then(|| cluster.change(1, 1, &change)));
        for token in tokens {
            assert_eq!(cluster.wait(1, token).result, Err(Error::Indeterminate), "{full:?}");
        }
        let refused = cluster.write(1, b"refused").result;
        assert!(matches!(refused, Err(Error::OutOfSpace { .. })), "{full:?}: {refused:?}");
        full.iter().for_each(|node| cluster.node(*node).device.clear_faults());
        cluster.run_for(ms(3_000));
        assert!(cluster.write(1, b"later").result.is_ok(), "{full:?}");
        let leader = cluster.leader(1);
        let applied = cluster.core(leader).journal().entries[0].iter().map(|(_, payload)| &payload[..]);
        assert_eq!(Vec::from_iter(applied), [&b"accepted"[..], b"later"], "{full:?}");
    }
}

#[test]
fn sole_voter_ends_requests_only_in_a_long_stall() {
    let mut cluster = led_by_node_1(1);
    stall(&mut cluster, 1, 2_000 * MS);
    cluster.must_write(1, b"slow");
    cluster.node(1).device.clear_faults();
    stall(&mut cluster, 1, 30_000 * MS);
    cluster.node(1).snapshots.inject(Fault::next(OpKind::Write, FaultKind::Delay(30_000 * MS)));
    let snapshot = cluster.ask(1, |port, token| Event::Snapshot { port, token, slot: Cluster::slot(1) });
    assert_eq!(cluster.write(1, b"stuck").result, Err(Error::Indeterminate));
    assert_eq!(cluster.wait(1, snapshot).result, Err(Error::SnapshotFailed));
    cluster.node(1).device.clear_faults();
    cluster.run_for(ms(35_000));
    cluster.must_write(1, b"later");
}

#[test]
fn hung_snapshot_disk_is_reported_and_its_leaders_move() {
    let mut setup = Setup { groups: 1, preferred: false, ..Setup::default() };
    setup.settings.snapshots.group_log_bytes_max = 64 << 10;
    setup.settings.snapshots.files.space_reserve_bytes = 0;
    let mut cluster = Cluster::settled(setup);
    cluster.make_leader(1, 1);
    cluster.node(1).snapshots.inject(Fault::next(OpKind::Write, FaultKind::Delay(45_000 * MS)));
    assert!((0..1_000).any(|_| cluster.write(1, &[7; 1024]).result.is_err()), "the group's log fills");
    cluster.run_for(ms(20_000));
    assert!(!cluster.core(1).is_disk_hung());
    cluster.run_for(ms(15_000));
    let leader = cluster.leader(1);
    let written = cluster.write(1, b"goes on").result;
    let now = Moment(cluster.now);
    let waited = cluster.core(1).metrics(now).oldest_write;
    assert!(leader != 1 && written.is_ok() && waited >= ms(30_000), "{leader}, {written:?}, {waited:?}");
    assert!(cluster.core(1).is_disk_hung());
    cluster.run_for(ms(15_000));
    assert!(!cluster.core(1).is_disk_hung());
    cluster.replicate(1, b"on all nodes");
}
