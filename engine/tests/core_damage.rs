//! Disks that lose durable data. The node opens, its groups repair the gaps, and no acknowledged write is
//! lost.

use std::collections::BTreeMap;

use logdrive_shard::{HistoryEvent, Random, StepDown};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms, payload};
use logdrive_testkit_base::sweep::sweep;
use logdrive_wal::{Fault, FaultKind, OpKind};

const GROUPS: u64 = 16;

/// The acknowledged payloads of each group.
type Acknowledged = BTreeMap<u64, Vec<Vec<u8>>>;

/// A cluster with writes in every group, and each group's acknowledged payloads.
fn written(seed: u64, writes: u64) -> (Cluster, Acknowledged) {
    let mut cluster = Cluster::elected(Setup { groups: GROUPS, seed, ..Setup::default() });
    let mut acknowledged = Acknowledged::new();
    for n in 0..writes {
        let group = n % GROUPS + 1;
        cluster.must_write(group, &payload(n));
        acknowledged.entry(group).or_default().push(payload(n));
    }
    cluster.settle();
    (cluster, acknowledged)
}

/// The used part of a node's segments: file names with the end of their last batch.
fn used(cluster: &mut Cluster, node: u32) -> Vec<(String, u64)> {
    let device = &cluster.node(node).device;
    let segments = device.list().into_iter().filter(|(name, _)| name.ends_with(".seg"));
    let end = |name: &str| {
        let bytes = device.read_file(name).expect("it was listed");
        bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last as u64 + 1)
    };
    segments.map(|(name, _)| (name.clone(), end(&name))).filter(|(_, end)| *end > 4096).collect()
}

/// Asserts that every node has all acknowledged writes and no remaining damage.
fn assert_whole(cluster: &mut Cluster, acknowledged: &Acknowledged) {
    cluster.settle();
    for node in 1..=3 {
        assert_eq!(cluster.core(node).status().damaged, 0, "node {node}");
        for (&group, writes) in acknowledged {
            let applied = &cluster.core(node).journal().entries[group as usize - 1];
            let mut found = applied.iter().map(|(_, payload)| payload);
            for write in writes {
                assert!(found.any(|payload| payload == write), "node {node}, group {group} lost a write");
            }
        }
    }
}

#[test]
fn bit_flip_in_middle_of_log_is_repaired_from_leaders() {
    let (mut cluster, acknowledged) = written(3, 320);
    cluster.kill(2);
    let (name, end) = used(&mut cluster, 2).remove(0);
    // Damage the middle of the used range, with batches on both sides.
    assert!(cluster.node(2).device.flip(&name, (end / 2) / 4096 * 4096 + 100, 0x10));
    cluster.start(2);
    assert!(cluster.core(2).status().damaged > 0, "somebody's bytes were there");
    cluster.elect();
    cluster.run_for(ms(5_000));
    assert_whole(&mut cluster, &acknowledged);
    // The repair is durable: the next start finds no damage.
    cluster.restart(2);
    assert_eq!(cluster.core(2).status().damaged, 0);
    cluster.elect();
    assert_whole(&mut cluster, &acknowledged);
}

#[test]
fn groups_outside_damaged_region_keep_running() {
    let (mut cluster, _) = written(4, 64);
    cluster.kill(2);
    let (name, end) = used(&mut cluster, 2).remove(0);
    assert!(cluster.node(2).device.flip(&name, end - 4096 * 20, 0x01));
    cluster.start_alone(2);
    let status = cluster.core(2).status();
    assert!(
        status.damaged > 0 && status.damaged < GROUPS as u32,
        "{} of {GROUPS} are damaged",
        status.damaged
    );
}

#[test]
fn damage_on_one_disk_loses_no_acknowledged_write() {
    let seeds = std::env::var("LOGDRIVE_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(sweep(25));
    for seed in 0..seeds {
        let mut random = Random::new(seed);
        let (mut cluster, mut acknowledged) = written(seed, 100 + random.below(200));
        let victim = random.below(3) as u32 + 1;
        cluster.kill(victim);
        let files = used(&mut cluster, victim);
        for _ in 0..=random.below(4) {
            let (name, end) = &files[random.below(files.len() as u64) as usize];
            let at = 4096 + random.below(end - 4096);
            cluster.node(victim).device.flip(name, at, 1 << random.below(8));
        }
        cluster.start(victim);
        cluster.elect();
        for n in 1_000..1_032 {
            let group = n % GROUPS + 1;
            let answer = cluster.write(group, &payload(n));
            assert!(answer.result.is_ok(), "seed {seed}: {answer:?}");
            acknowledged.entry(group).or_default().push(payload(n));
        }
        cluster.run_for(ms(10_000));
        assert_whole(&mut cluster, &acknowledged);
        cluster.kill_each(1..=3);
        cluster.start_each(1..=3);
        cluster.elect();
        assert_whole(&mut cluster, &acknowledged);
    }
}

/// A setup in which entries are read from disk and the idle log is scrubbed.
fn cold(seed: u64, scrub_interval_s: u32) -> Setup {
    let mut setup = Setup { groups: GROUPS, seed, ..Setup::default() };
    setup.settings.wal.segment_bytes = 64 << 10;
    setup.settings.wal.payload_bytes_max = 16 << 10;
    setup.settings.wal.batch_bytes_max = 16 << 10;
    setup.settings.payload_bytes_max = 16 << 10;
    setup.settings.wal.scrub_bytes_per_s = 64 << 20;
    setup.settings.wal.scrub_interval_s = scrub_interval_s;
    setup
}

fn fill(cluster: &mut Cluster, writes: std::ops::Range<u64>) -> Acknowledged {
    let mut acknowledged = Acknowledged::new();
    for n in writes {
        let (group, mut bytes) = (n % GROUPS + 1, payload(n));
        bytes.resize(700, n as u8);
        cluster.must_write(group, &bytes);
        acknowledged.entry(group).or_default().push(bytes);
    }
    cluster.settle();
    acknowledged
}

/// Damages a few blocks in one of a node's full segments.
fn damage(cluster: &mut Cluster, node: u32, what: FaultKind) {
    let (name, end) = used(cluster, node).remove(4);
    for offset in (4096 * 3..end / 4096 * 4096).step_by(4096 * 3) {
        assert!(cluster.node(node).device.damage(&name, offset, what));
    }
}

#[test]
fn scrubber_finds_and_repairs_damage_without_restart() {
    let kinds = [
        FaultKind::Garbage { sector: 0, seed: 5 },
        FaultKind::Lost,
        FaultKind::Errno(libc::EIO),
        FaultKind::Flip { at: 300, mask: 2 },
    ];
    for (seed, what) in (11..).zip(kinds) {
        let mut cluster = Cluster::elected(cold(seed, 2));
        let mut acknowledged = fill(&mut cluster, 0..320);
        let victim = seed as u32 % 3 + 1;
        damage(&mut cluster, victim, what);
        cluster.run_until(ms(20_000), |cluster| cluster.core(victim).counters().healed > 0);
        cluster.run_for(ms(10_000));
        let status = cluster.core(victim).status();
        assert_eq!((status.damaged, status.disk_failing), (0, false), "{what:?}");
        assert!(cluster.core(victim).wal().damaged_entries() > 0, "{what:?}");
        let more = fill(&mut cluster, 320..352);
        more.into_iter().for_each(|(group, writes)| acknowledged.entry(group).or_default().extend(writes));
        assert_whole(&mut cluster, &acknowledged);
        // The repaired entries survive a restart, even without the other two nodes.
        cluster.kill_each(1..=3);
        cluster.start_alone(victim);
        assert_eq!(cluster.core(victim).status().damaged, 0, "{what:?}");
        cluster.start_missing();
        cluster.elect();
        assert_whole(&mut cluster, &acknowledged);
    }
}

#[test]
fn leader_with_unreadable_entries_hands_over_and_is_repaired() {
    let mut setup = Setup { preferred: false, ..cold(21, 3_600) };
    // Nothing stays in memory: what a peer lacks is read from the disk.
    setup.settings.cache_bytes_max = 1 << 10;
    let mut cluster = Cluster::elected(setup);
    let [leader, behind, _] = cluster.roles(1);
    let mut acknowledged = fill(&mut cluster, 0..32);
    cluster.partition(&[&[behind], &[leader, behind % 3 + 1]]);
    for group in 1..=GROUPS {
        cluster.await_successor(group, behind, ms(20_000));
    }
    for n in 32..480 {
        let (group, mut bytes) = (n % GROUPS + 1, payload(n));
        bytes.resize(700, n as u8);
        cluster.must_write(group, &bytes);
        acknowledged.entry(group).or_default().push(bytes);
    }
    let leads = (1..=GROUPS).filter(|&group| cluster.leader(group) == leader).collect::<Vec<_>>();
    assert!(leads.contains(&1));
    for (name, end) in used(&mut cluster, leader) {
        for offset in (4096..end / 4096 * 4096).step_by(4096 * 2) {
            cluster.node(leader).device.damage(&name, offset, FaultKind::Garbage { sector: 1, seed: 3 });
        }
    }
    cluster.heal();
    // The leader finds the damage while reading for the lagging follower. The group always has a leader, and
    // all nodes end up complete.
    cluster.run_until(ms(30_000), |cluster| cluster.core(leader).wal().damaged_entries() > 0);
    cluster.run_until(ms(30_000), |cluster| {
        leads.iter().any(|&group| cluster.find_leader(group).is_some_and(|now| now != leader))
    });
    // It keeps finding damage until the follower has caught up.
    cluster.settle();
    cluster.run_until(ms(60_000), |cluster| cluster.core(leader).status().damaged == 0);
    assert_whole(&mut cluster, &acknowledged);
    assert!(cluster.core(leader).counters().healed > 0);
}

/// A leader's disk loses the only copies of its proposals. They cannot be repaired, and no follower can
/// accept a transfer.
#[test]
fn leader_that_lost_only_copy_of_entries_steps_down() {
    let mut setup = Setup { preferred: false, ..cold(41, 3_600) };
    setup.settings.cache_bytes_max = 1 << 10;
    let mut cluster = Cluster::elected(setup);
    let mut acknowledged = fill(&mut cluster, 0..64);
    let [leader, others @ ..] = cluster.roles(1);
    others.iter().for_each(|&other| cluster.hold(leader, other));
    // More than the cache keeps.
    for n in 0..48u8 {
        cluster.propose(leader, 1, &[n; 15_000]);
    }
    cluster.run_for(ms(50));
    cluster.kill_each(1..=3);
    others.iter().for_each(|&other| cluster.unhold(leader, other));
    // It comes back with a sound log, which is damaged while it runs.
    cluster.start_alone(leader);
    for (name, end) in used(&mut cluster, leader) {
        for offset in (4096..end.next_multiple_of(4096)).step_by(4096) {
            cluster.node(leader).device.damage(&name, offset, FaultKind::Garbage { sector: 1, seed: 3 });
        }
    }
    // With one other node, its longer log wins the election. It stays leader although it makes no progress.
    cluster.start(others[0]);
    cluster.run_until(ms(30_000), |cluster| cluster.core(leader).wal().damaged_entries() > 0);
    cluster.run_for(ms(20_000));
    assert_eq!(cluster.find_leader(1), Some(leader));
    cluster.start(others[1]);
    cluster.await_successor(1, leader, ms(60_000));
    let history = cluster.core(leader).group_status(Cluster::slot(1)).history;
    let stepped_down = HistoryEvent::SteppedDown { why: StepDown::Unreadable };
    assert!(history.iter().any(|(_, entry)| entry.event == stepped_down), "{history:?}");
    cluster.must_write(1, b"onward");
    acknowledged.entry(1).or_default().push(b"onward".to_vec());
    cluster.run_until(ms(60_000), |cluster| cluster.core(leader).status().damaged == 0);
    assert_whole(&mut cluster, &acknowledged);
}

#[test]
fn recurring_damage_stops_repairs_and_sheds_leadership() {
    let mut setup = cold(31, 1);
    setup.settings.snapshots.keep_trailing_entries = 0;
    setup.settings.snapshots.files.space_reserve_bytes = 0;
    let mut cluster = Cluster::elected(setup);
    let acknowledged = fill(&mut cluster, 0..320);
    let victim = 2;
    assert!((1..=GROUPS).any(|group| cluster.leader(group) == victim));
    // Corrupt everything written to this disk from now on.
    damage(&mut cluster, victim, FaultKind::Garbage { sector: 0, seed: 9 });
    let rot = Fault {
        name_contains: ".seg".to_owned(),
        durable: Some(true),
        times: u32::MAX,
        ..Fault::next(OpKind::Write, FaultKind::Garbage { sector: 1, seed: 4 })
    };
    cluster.node(victim).device.inject(rot);
    for n in 0..400u64 {
        if cluster.core(victim).status().disk_failing {
            break;
        }
        let group = n % GROUPS + 1;
        if let Some(leader) = cluster.find_leader(group) {
            cluster.propose(leader, group, &[n as u8; 900]);
        }
        cluster.run_for(ms(250));
    }
    assert!(cluster.core(victim).status().disk_failing);
    let place = cluster.core(victim).wal().failing().expect("it fails").to_string();
    assert!(place.contains(".seg"), "{place}");
    cluster.run_until(ms(30_000), |cluster| cluster.core(victim).status().leaders == 0);
    // Repair attempts have stopped, and the groups keep working.
    let (found, asked) = (cluster.core(victim).wal().damaged_entries(), cluster.core(victim).counters());
    for group in 1..=GROUPS {
        cluster.must_write(group, b"onward");
    }
    cluster.run_for(ms(5_000));
    assert_eq!(cluster.core(victim).counters().healed, asked.healed);
    assert!(cluster.core(victim).wal().damaged_entries() >= found);
    for (group, writes) in &acknowledged {
        let applied = &cluster.core(1).journal().entries[*group as usize - 1];
        assert!(writes.iter().all(|write| applied.iter().any(|(_, payload)| payload == write)));
    }
    // Commits do not count that disk: with another node down, writes wait.
    cluster.kill(3);
    cluster.elect();
    let waiting: Vec<u64> = (1..=GROUPS).map(|group| cluster.propose(1, group, b"waits")).collect();
    cluster.run_for(ms(5_000));
    let unanswered: Vec<u64> =
        waiting.into_iter().filter(|&token| cluster.answer(1, token).is_none()).collect();
    assert!(!unanswered.is_empty());
    cluster.start(3);
    cluster.all_succeed(1, unanswered);
    // Damage that snapshots cover needs no repair.
    cluster.node(victim).device.clear_faults();
    assert!(cluster.core(victim).status().damaged > 0);
    cluster.run_for(ms(1_000));
    for slot in (1..=GROUPS).map(Cluster::slot) {
        cluster.snapshot(victim, slot);
    }
    cluster.run_until(ms(5_000), |cluster| cluster.core(victim).status().damaged == 0);
}

#[test]
fn damage_covered_by_snapshot_is_discarded_at_start() {
    let mut setup = cold(41, 3_600);
    setup.settings.snapshots.files.space_reserve_bytes = 0;
    let mut cluster = Cluster::elected(setup);
    let acknowledged = fill(&mut cluster, 0..320);
    for slot in (1..=GROUPS).map(Cluster::slot) {
        cluster.snapshot(2, slot);
    }
    damage(&mut cluster, 2, FaultKind::Garbage { sector: 0, seed: 9 });
    cluster.restart(2);
    assert!(!cluster.core(2).wal().recovered().damage.is_empty());
    assert!((1..=GROUPS).all(|group| cluster.core(2).unreadable(Cluster::slot(group)).is_none()));
    cluster.elect();
    assert_whole(&mut cluster, &acknowledged);
}

/// One disk loses the end of a group's log, blocks `before ..= before + blocks` from the end. The group's
/// snapshot covers them.
fn end_of_a_log_is_lost(before: u64, blocks: usize) {
    let mut setup = Setup { groups: 2, ..Setup::default() };
    let snapshots = &mut setup.settings.snapshots;
    (snapshots.every_entries, snapshots.every_bytes, snapshots.keep_trailing_entries) = (0, 0, 1_000);
    let mut cluster = Cluster::elected(setup);
    let mut acknowledged = Acknowledged::new();
    let mut write = |cluster: &mut Cluster, group: u64, n: u64| {
        cluster.must_write(group, &payload(n));
        acknowledged.entry(group).or_default().push(payload(n));
    };
    (0..20).for_each(|n| write(&mut cluster, 1, n));
    cluster.settle();
    let victim = cluster.leader(1) % 3 + 1;
    let slot = Cluster::slot(1);
    let index = cluster.snapshot(victim, slot);
    assert_eq!(cluster.raft(victim, 1).last, index, "all of the log is in the snapshot");
    // Another group keeps writing, so the untraceable loss is not a torn tail.
    (20..26).for_each(|n| write(&mut cluster, 2, n));
    cluster.settle();
    cluster.run_for(ms(100));
    cluster.kill(victim);
    let (name, end) = used(&mut cluster, victim).pop().expect("there is a log");
    let at = (end - 1) / 4096 * 4096 - before * 4096;
    assert!(cluster.node(victim).device.overwrite(&name, at, &vec![0x5a; blocks * 4096]));
    cluster.start(victim);
    cluster.elect();
    (26..32).for_each(|n| write(&mut cluster, n % 2 + 1, n));
    cluster.run_for(ms(5_000));
    assert_whole(&mut cluster, &acknowledged);
    cluster.restart(victim);
    cluster.elect();
    assert_whole(&mut cluster, &acknowledged);
}

#[test]
#[ignore = "long"]
fn log_continues_after_losing_tail_covered_by_snapshot() {
    for before in 4..14 {
        (2..5).for_each(|blocks| end_of_a_log_is_lost(before, blocks));
    }
}
