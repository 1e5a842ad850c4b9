//! A load of any length neither fills the log nor moves a leader, and snapshots write little beside it. The nodes' clocks charge time for their work.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive::api::{DiskSettings, Error, SnapshotSettings};
use logdrive::node::LEVEL_MAX;
use logdrive_shard::{Moment, Random};
use logdrive_testkit::simulated::{Cluster, MS, Setup, ms};

const VALUE: u64 = 4 << 10;
const MIB: u64 = 1 << 20;
/// The log's space for entries.
const SPACE: u64 = 21 * MIB;
/// Applying a value takes as long as writing it to a snapshot, which has two steps for it. So a core does one or the other at 40 MB/s.
const ENTRY: Duration = Duration::from_micros(100);
const STEP: Duration = Duration::from_micros(50);
const BYTES_PER_S_MAX: u64 = VALUE * 10_000;

/// Each group's state is its last `keeps` values.
fn setup(nodes: u32, groups: u64, keeps: usize) -> Setup {
    let mut setup = Setup { nodes, groups, keeps, level: LEVEL_MAX, ..Setup::default() };
    setup.settings.snapshots = SnapshotSettings::default();
    setup.settings.snapshots.files.space_reserve_bytes = 0;
    setup.settings.wal.budget_bytes = SPACE + 3 * setup.settings.wal.segment_bytes;
    setup
}

fn start(mut cluster: Cluster) -> Cluster {
    let nodes = cluster.setup.nodes;
    cluster.run_until(ms(20_000), |cluster| {
        (1..=cluster.setup.groups).all(|group| cluster.find_leader(group) == Some(group as u32 % nodes + 1))
    });
    cluster.settle();
    (1..=nodes).for_each(|node| cluster.charge_work(node, STEP, ENTRY));
    cluster
}

#[derive(Debug, Default)]
struct Outcome {
    bytes_per_s: u64,
    /// The rate of the slowest quarter of a second, and the slowest write with its retries.
    slowest_bytes_per_s: u64,
    slowest: Duration,
}

/// Writes `bytes` to random ones of `groups`, from clients that each wait for their answer. They retry after `Busy`. Any other
/// refusal fails the test, as does an election.
fn write(cluster: &mut Cluster, groups: &[u64], clients: usize, bytes: u64) -> Outcome {
    let leaders: BTreeMap<u64, u32> = groups.iter().map(|&group| (group, cluster.leader(group))).collect();
    let terms =
        |cluster: &mut Cluster| groups.iter().map(|&group| cluster.raft(1, group).term).collect::<Vec<_>>();
    let (before, began, mut random) = (terms(cluster), cluster.now, Random::new(1));
    let (mut unsent, mut open, mut periods) = (bytes / VALUE, Vec::new(), Vec::new());
    let mut outcome = Outcome::default();
    while unsent > 0 || !open.is_empty() {
        while unsent > 0 && open.len() < clients {
            open.push((groups[random.next_u64() as usize % groups.len()], cluster.now, Err(cluster.now)));
            unsent -= 1;
        }
        open.retain_mut(|(group, since, attempt)| {
            let (node, now) = (leaders[group], cluster.now);
            match *attempt {
                Err(at) if at <= now => *attempt = Ok(cluster.propose(node, *group, &[7; VALUE as usize])),
                Err(_) => {}
                Ok(token) => match cluster.node(node).answers.remove(&token).map(|answer| answer.result) {
                    None => {}
                    Some(Err(Error::Busy { retry_after, .. })) => {
                        *attempt = Err(now + retry_after.as_nanos() as u64)
                    }
                    Some(Err(error)) => panic!("group {group} on node {node}: {error}"),
                    Some(Ok(_)) => {
                        let period = ((now - began) / (250 * MS)) as usize;
                        periods.resize(period + 1, 0);
                        periods[period] += 4 * VALUE;
                        outcome.slowest = outcome.slowest.max(Duration::from_nanos(now - *since));
                        return false;
                    }
                },
            }
            true
        });
        cluster.run_for(ms(1));
        assert!(cluster.now - began < 600_000 * MS, "{unsent} writes are left after ten minutes");
    }
    assert_eq!(terms(cluster), before);
    periods.pop();
    outcome.bytes_per_s = bytes * 1_000 * MS / (cluster.now - began);
    outcome.slowest_bytes_per_s = periods.into_iter().min().unwrap_or(0);
    println!("{outcome:?}");
    outcome
}

fn all(groups: u64) -> Vec<u64> {
    (1..=groups).collect()
}

fn throttled(cluster: &mut Cluster, node: u32) -> Duration {
    let now = Moment(cluster.now);
    cluster.core(node).metrics(now).throttled
}

fn snapshot_bytes(cluster: &mut Cluster, node: u32) -> u64 {
    cluster.core(node).snapshots().stats().written_bytes
}

#[test]
#[ignore = "long"]
fn saturated_cores_give_snapshots_the_time_that_they_need() {
    let mut cluster = start(Cluster::new(setup(3, 24, 52)));
    write(&mut cluster, &all(24), 512, SPACE);
    let (written, moved) = (snapshot_bytes(&mut cluster, 1), cluster.core(1).wal().stats().rewritten_bytes);
    let outcome = write(&mut cluster, &all(24), 512, 3 * SPACE);
    // With half a byte of snapshot for each byte of log, two thirds are the most.
    assert!(outcome.bytes_per_s > BYTES_PER_S_MAX * 55 / 100, "{outcome:?}");
    assert!(
        outcome.slowest_bytes_per_s > outcome.bytes_per_s / 2 && outcome.slowest < ms(400),
        "{outcome:?}"
    );
    let written = snapshot_bytes(&mut cluster, 1) - written;
    assert!(written < 3 * SPACE * 55 / 100, "{written} bytes of snapshots");
    assert_eq!(
        cluster.core(1).wal().stats().rewritten_bytes,
        moved,
        "groups that wait for a snapshot stay in place"
    );
}

#[test]
#[ignore = "long"]
fn state_larger_than_the_log_slows_writes_but_never_fills_it() {
    let mut cluster = start(Cluster::new(setup(1, 16, 512)));
    write(&mut cluster, &all(16), 512, 2 * SPACE);
    let outcome = write(&mut cluster, &all(16), 512, 2 * SPACE);
    assert!(outcome.bytes_per_s > BYTES_PER_S_MAX / 5, "{outcome:?}");
}

/// Three nodes, of which the `slow` ones write only 4 MiB of snapshots a second.
fn with_slow_snapshots(slow: &[u32]) -> Cluster {
    let mut cluster = Cluster::stopped(setup(3, 24, 64));
    for node in 1..=3 {
        cluster.setup.settings.snapshots.files.snapshot_bytes_per_s =
            if slow.contains(&node) { 4 * MIB } else { 0 };
        cluster.start(node);
    }
    start(cluster)
}

fn led_by_node_1() -> Vec<u64> {
    (3..=24).step_by(3).collect()
}

#[test]
#[ignore = "long"]
fn slow_snapshot_disks_slow_writes_smoothly() {
    let mut cluster = with_slow_snapshots(&[1, 2, 3]);
    write(&mut cluster, &all(24), 128, 2 * SPACE);
    let outcome = write(&mut cluster, &all(24), 128, 2 * SPACE);
    assert!(
        outcome.bytes_per_s > 5 * MIB && outcome.slowest_bytes_per_s > outcome.bytes_per_s / 4,
        "{outcome:?}"
    );
    assert!(throttled(&mut cluster, 1) > ms(1_000));
}

#[test]
#[ignore = "long"]
fn slow_followers_set_the_pace_only_while_the_quorum_needs_them() {
    let mut cluster = with_slow_snapshots(&[2, 3]);
    write(&mut cluster, &all(24), 128, SPACE);
    let needed = write(&mut cluster, &led_by_node_1(), 128, 2 * SPACE);
    assert!((1..=3).all(|node| cluster.core(node).health().appends_refused == 0));

    let mut cluster = with_slow_snapshots(&[3]);
    write(&mut cluster, &all(24), 128, SPACE);
    let spared = write(&mut cluster, &led_by_node_1(), 128, 2 * SPACE);
    assert!(
        spared.bytes_per_s > BYTES_PER_S_MAX / 2 && needed.bytes_per_s < spared.bytes_per_s * 3 / 4,
        "{needed:?} {spared:?}"
    );
}

#[test]
#[ignore = "long"]
fn slow_stores_of_followers_slow_writes_but_never_fill_their_logs() {
    let mut cluster =
        start(Cluster::new(Setup { on_disk: Some(DiskSettings::default()), ..setup(3, 24, 0) }));
    for node in 2..=3 {
        cluster.node(node).workers.as_mut().unwrap().latency = 400 * MS;
    }
    write(&mut cluster, &led_by_node_1(), 256, 3 * SPACE);
    assert!((2..=3).all(|node| throttled(&mut cluster, node) > Duration::ZERO));
    assert!((1..=3).all(|node| cluster.core(node).health().appends_refused == 0));
}

#[test]
fn large_group_takes_a_snapshot_only_when_that_frees_twice_its_size() {
    let mut cluster = start(Cluster::new(setup(1, 1, 900)));
    write(&mut cluster, &[1], 16, SPACE);
    let before = snapshot_bytes(&mut cluster, 1);
    write(&mut cluster, &[1], 16, 3 * SPACE);
    let written = snapshot_bytes(&mut cluster, 1) - before;
    assert!(written <= 3 * SPACE / 2, "{written} bytes of snapshots");
}

#[test]
fn trigger_that_an_operator_has_set_ignores_the_cost() {
    let mut setup = setup(1, 1, 900);
    setup.settings.snapshots.every_bytes = 2 * MIB;
    let mut cluster = start(Cluster::new(setup));
    write(&mut cluster, &[1], 1, SPACE);
    assert!(cluster.core(1).snapshot_counters().written >= SPACE / (3 * MIB));
}

#[test]
fn few_entries_of_large_cold_groups_are_moved_and_survive_a_restart() {
    let (cold, hot) = (all(8), 9);
    let mut cluster = start(Cluster::new(setup(1, 9, 64)));
    write(&mut cluster, &cold, 64, 4 * MIB);
    let mut snapshots = Vec::new();
    for &group in &cold {
        snapshots.push(cluster.snapshot(1, Cluster::slot(group)));
        cluster.must_write(group, b"x");
    }
    write(&mut cluster, &[hot], 64, 3 * SPACE);
    // The hot group's own snapshots keep the log short only if the cold ones let go of its start.
    assert!(cluster.core(1).wal().stats().rewrites >= 16);
    cluster.power_cycle_node(1);
    cluster.elect_and_settle();
    for (&group, index) in cold.iter().zip(snapshots) {
        assert_eq!(cluster.core(1).snapshot_status(Cluster::slot(group)).index, index);
        assert_eq!(cluster.payloads(1, group).last().unwrap(), b"x");
    }
}

#[test]
#[ignore = "long"]
fn member_that_lags_a_little_needs_no_snapshot_when_the_log_wants_space() {
    let mut cluster = start(Cluster::new(setup(3, 24, 64)));
    let led = led_by_node_1();
    write(&mut cluster, &all(24), 128, SPACE);
    let before = cluster.core(1).snapshot_counters().written;
    for _ in 0..24 {
        cluster.hold(1, 3);
        write(&mut cluster, &led, 64, SPACE / 12);
        cluster.unhold(1, 3);
        cluster.run_for(ms(100));
    }
    assert!(cluster.core(1).snapshot_counters().written > before + 8);
    assert_eq!(cluster.core(3).snapshot_counters().installed, 0);
}

#[test]
fn idle_core_leaves_a_half_full_log_alone_until_its_snapshots_are_worth_it() {
    let mut cluster = start(Cluster::new(setup(1, 24, 64)));
    write(&mut cluster, &all(24), 64, 2 * SPACE);
    while cluster.core(1).wal().space().used_bytes != 12 * MIB {
        write(&mut cluster, &all(24), 8, MIB / 8);
    }
    // This makes half of the log dead.
    (1..=12).for_each(|group| _ = cluster.snapshot(1, Cluster::slot(group)));
    cluster.run_for(ms(3_000));
    let asked = cluster.core(1).counters().log_pressure;
    cluster.run_for(ms(3_000));
    assert_eq!(cluster.core(1).counters().log_pressure, asked);
}

#[test]
fn stopped_group_does_not_slow_the_others() {
    let mut cluster = start(Cluster::new(Setup { panics_at: Some(b"bad"), ..setup(1, 9, 16) }));
    write(&mut cluster, &all(9), 64, MIB);
    cluster.propose(1, 9, b"bad");
    cluster.run_until(ms(10_000), |cluster| cluster.core(1).apply_failure(Cluster::slot(9)).is_some());
    let outcome = write(&mut cluster, &all(8), 64, 4 * SPACE);
    assert!(outcome.bytes_per_s > BYTES_PER_S_MAX / 2, "{outcome:?}");
}
