//! Local snapshots keep logs short, and a restart recovers the state after any crash.

use logdrive::api::Error;
use logdrive::core::Slot;
use logdrive_shard::{LogIndex, MemberStep, MembershipChange, NodeId, SessionOp};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms, payload};

pub(crate) const SLOT: Slot = Slot(0);

/// One node, one group, a snapshot after every 64 entries or so.
pub(crate) fn setup() -> Setup {
    let mut setup = Setup { nodes: 1, groups: 1, preferred: false, ..Setup::default() };
    setup.settings.snapshots.every_entries = 64;
    setup.settings.snapshots.keep_trailing_entries = 10;
    setup.settings.snapshots.files.chunk_bytes = 4096;
    setup.settings.snapshots.files.space_reserve_bytes = 0;
    setup
}

/// Waits until nothing is being written.
pub(crate) fn rest(cluster: &mut Cluster, node: u32) {
    cluster.run_until(ms(10_000), |cluster| !cluster.core(node).snapshot_status(SLOT).is_busy);
}

#[test]
fn a_log_stays_short_under_endless_writes() {
    let mut cluster = Cluster::elected(setup());
    let mut longest = 0;
    for n in 0..1_000 {
        cluster.must_write(1, &payload(n));
        let status = cluster.core(1).snapshot_status(SLOT);
        longest = longest.max(cluster.core(1).applied(SLOT).0 - status.log_first.0);
    }
    rest(&mut cluster, 1);
    let counters = cluster.core(1).snapshot_counters();
    assert!(counters.written >= 10 && counters.logs_cut >= 10, "{counters:?}");
    assert!(longest < 200, "the log grew to {longest} entries");
    cluster.run_for(ms(100));
    assert!(cluster.node(1).snapshots.list().len() <= 3, "{:?}", cluster.node(1).snapshots.list());
}

#[test]
fn restart_restores_same_state_with_or_without_snapshots() {
    let run = |every_entries: u64| {
        let mut setup = Setup { nodes: 3, founders: 2, ..setup() };
        setup.settings.snapshots.every_entries = every_entries;
        let mut cluster = Cluster::new(setup);
        cluster.await_leader(1, ms(20_000));
        let session = cluster.open_session(1);
        let command =
            |sequence, command| SessionOp::Command { session, sequence, answered_below: 1, command };
        let leader = cluster.leader(1);
        let first = cluster.session_at(leader, 1, command(1, b"first"));
        cluster.write_payloads(1, 0..100);
        let add = MembershipChange::of(&[MemberStep::AddLearner(NodeId(3))]);
        assert!(cluster.change_at(leader, 1, &add).result.is_ok());
        cluster.write_payloads(1, 100..220);
        cluster.run_for(ms(1_000));
        let before: Vec<_> = [1, 2].map(|node| cluster.core(node).group_status(SLOT)).into();
        cluster.kill_each([1, 2]);
        cluster.start_each([1, 2]);
        cluster.await_leader(1, ms(20_000));
        // The command is known, and not executed again.
        let leader = cluster.leader(1);
        assert_eq!(cluster.session_at(leader, 1, command(1, b"first")), first);
        cluster.run_for(ms(1_000));
        for (node, before) in [1, 2].into_iter().zip(&before) {
            let after = cluster.core(node).group_status(SLOT);
            assert_eq!(after.raft.membership, before.raft.membership);
            assert_eq!(after.raft.membership_index, before.raft.membership_index);
            assert_eq!(after.sessions, 1);
        }
        let found = cluster.payloads(1, 1);
        assert_eq!(found, cluster.payloads(2, 1));
        (found, cluster.core(1).snapshot_counters().written + cluster.core(1).snapshot_status(SLOT).index.0)
    };
    let (with, without) = (run(64), run(0));
    assert!(with.1 > 0 && without.1 == 0, "{} {}", with.1, without.1);
    assert_eq!(with.0, without.0);
}

/// Writes, snapshots and compacts, crashing after `operations` operations on one disk. All acknowledged
/// writes must survive.
fn crash_after(operations: u64, of_snapshots: bool, power: bool) -> bool {
    let mut cluster = Cluster::elected(setup());
    cluster.write_payloads(1, 0..40);
    cluster.node(1).disk(of_snapshots).halt_after(operations);
    let mut acknowledged = 40;
    for n in 40..140 {
        let token = cluster.propose(1, 1, &payload(n));
        let end = cluster.now + 100_000_000;
        while cluster.is_up(1) && cluster.answer(1, token).is_none() && cluster.advance(end) {}
        if cluster.answer(1, token).is_none_or(|answer| answer.result.is_err()) {
            break;
        }
        acknowledged = n + 1;
    }
    let halted = cluster.crash_and_revive(1, power);
    cluster.start(1);
    cluster.elect();
    cluster.run_for(ms(200));
    let found = cluster.payloads(1, 1);
    let context = format!("{operations} operations, snapshots {of_snapshots}, power {power}");
    assert!(found.len() as u64 >= acknowledged, "{context}: {} of {acknowledged}", found.len());
    assert!((0..).zip(&found).all(|(n, found)| *found == payload(n)), "{context}");
    let next = found.len() as u64;
    cluster.write_payloads(1, next..next + 80);
    rest(&mut cluster, 1);
    assert_eq!(cluster.payloads(1, 1).len() as u64, next + 80, "{context}");
    halted
}

#[test]
fn crash_at_any_snapshot_disk_operation_loses_nothing() {
    for power in [false, true] {
        let mut operations = 0;
        while crash_after(operations, true, power) {
            operations += 1;
        }
        assert!(operations > 10, "{operations} operations were tried");
    }
}

#[test]
fn crash_at_any_log_operation_during_snapshot_loses_nothing() {
    for power in [false, true] {
        // Enough to cover the snapshot and compaction, which follow about 64 entries.
        for operations in (0..110).step_by(3) {
            crash_after(operations, false, power);
        }
    }
}

#[test]
fn full_snapshot_disk_is_retried_without_blocking_writes() {
    let mut cluster = Cluster::elected(setup());
    cluster.node(1).snapshots.set_capacity(0);
    cluster.write_payloads(1, 0..200);
    let counters = cluster.core(1).snapshot_counters();
    assert!(counters.failed > 0 && counters.written == 0, "{counters:?}");
    let status = cluster.core(1).snapshot_status(SLOT);
    assert!(status.failure.is_some());
    cluster.node(1).snapshots.set_capacity(1 << 30);
    cluster.run_until(ms(120_000), |cluster| cluster.core(1).snapshot_counters().written > 0);
    cluster.write_payloads(1, 200..210);
    assert_eq!(cluster.core(1).snapshot_status(SLOT).failure, None);
}

#[test]
fn a_small_log_leaves_room_for_snapshots_on_a_small_disk() {
    let mut setup = setup();
    setup.settings.wal.budget_bytes = 8 << 20;
    setup.settings.snapshots.files.space_reserve_bytes = 64 << 20;
    let mut cluster = Cluster::elected(setup);
    // Less than the reserve for a large log.
    cluster.node(1).snapshots.set_capacity(24 << 20);
    cluster.write_payloads(1, 0..200);
    cluster.run_until(ms(10_000), |cluster| cluster.core(1).snapshot_counters().written > 0);
    assert_eq!(cluster.core(1).snapshot_counters().failed, 0);
}

#[test]
fn group_at_log_limit_refuses_proposals_until_snapshot_is_durable() {
    let mut setup = setup();
    setup.settings.snapshots.every_entries = 0;
    setup.settings.snapshots.group_log_bytes_max = 256 << 10;
    let mut cluster = Cluster::elected(setup);
    cluster.node(1).snapshots.set_capacity(0);
    let mut busy = None;
    for _ in 0..100 {
        let answer = cluster.write(1, &[7; 10_000]);
        if answer.result.is_err() {
            busy = Some(answer.result);
            break;
        }
    }
    let Some(Err(Error::Busy { why, .. })) = busy else { panic!("{busy:?}") };
    assert_eq!(why, logdrive::api::Busy::GroupLog);
    assert_eq!(cluster.core(1).snapshot_counters().logs_full, 1);
    cluster.node(1).snapshots.set_capacity(1 << 30);
    cluster.run_until(ms(120_000), |cluster| cluster.core(1).snapshot_counters().written > 0);
    cluster.must_write(1, b"again");
}

#[test]
fn cold_group_pinning_old_segments_snapshots_and_compacts() {
    let mut setup = Setup { groups: 2, ..setup() };
    setup.settings.wal.budget_bytes = 8 << 20;
    let mut cluster = Cluster::elected(setup);
    cluster.write_payloads(1, 0..20);
    for _ in 0..600 {
        // A write may be refused briefly for lack of space.
        if cluster.write(2, &[7; 20_000]).result.is_err() {
            cluster.run_for(ms(100));
        }
    }
    cluster.run_for(ms(2_000));
    let status = cluster.core(1).snapshot_status(SLOT);
    assert!(status.index >= LogIndex(20), "{status:?}");
    assert_eq!(status.log_first, status.index.next(), "nothing is kept for slow followers");
    assert!(cluster.core(1).counters().log_pressure > 0);
    cluster.restart(1);
    cluster.elect();
    cluster.run_for(ms(200));
    assert_eq!(cluster.payloads(1, 1).len(), 20);
}

#[test]
fn many_groups_below_their_thresholds_do_not_fill_the_log() {
    let mut setup = Setup { groups: 16, ..setup() };
    setup.settings.snapshots.every_entries = 1_000;
    setup.settings.wal.budget_bytes = 8 << 20;
    let mut cluster = Cluster::elected(setup);
    for n in 0..1_200 {
        let written = (0..100).any(|_| {
            let written = cluster.write(n % 16 + 1, &[7; 20_000]).result.is_ok();
            if !written {
                cluster.run_for(ms(100));
            }
            written
        });
        assert!(written, "write {n}: {:?}", cluster.core(1).wal().space());
    }
}

#[test]
fn a_group_that_left_this_node_leaves_no_snapshots_behind() {
    let mut cluster = Cluster::elected(Setup { nodes: 3, ..setup() });
    cluster.write_payloads(1, 0..100);
    let [leader, gone, _] = cluster.roles(1);
    cluster.snapshot(gone, SLOT);
    let remove = MembershipChange::of(&[MemberStep::Remove(NodeId(gone))]);
    assert!(cluster.change_at(leader, 1, &remove).result.is_ok());
    cluster.run_until(ms(60_000), |cluster| cluster.core(gone).applied(SLOT) == LogIndex(0));
    cluster.run_for(ms(200));
    let files = cluster.node(gone).snapshots.list();
    assert!(files.iter().all(|file| !file.0.ends_with(".snapshot")), "{files:?}");
    cluster.restart(gone);
    assert_eq!(cluster.core(gone).snapshot_status(SLOT).index, LogIndex(0));
    cluster.write_payloads(1, 100..110);
}

#[test]
fn trailing_log_is_bounded_in_entries_and_bytes() {
    let stays = |entry: usize| {
        let mut setup = setup();
        setup.settings.snapshots.every_entries = 0;
        setup.settings.snapshots.keep_trailing_entries = 50;
        setup.settings.snapshots.keep_trailing_bytes = 100_000;
        let mut cluster = Cluster::elected(setup);
        for _ in 0..200 {
            cluster.must_write(1, &vec![7; entry]);
        }
        cluster.snapshot(1, SLOT);
        cluster.run_for(ms(50));
        let status = cluster.core(1).snapshot_status(SLOT);
        status.index.0 + 1 - status.log_first.0
    };
    assert_eq!(stays(100), 50, "small ones are counted");
    let large = stays(10_000);
    assert!((8..=10).contains(&large), "{large} of 10 kB");
}

#[test]
fn equally_growing_groups_stagger_their_snapshots() {
    let mut setup = Setup { groups: 48, ..setup() };
    setup.settings.snapshots.at_once = 2;
    let mut cluster = Cluster::elected(setup);
    let (mut most, mut begun) = (0, Vec::new());
    for n in 0..140 {
        for group in 1..=48 {
            let token = cluster.propose(1, group, &payload(n));
            while cluster.answer(1, token).is_none() {
                let end = cluster.now + 1_000_000_000;
                assert!(cluster.advance(end));
                let is_busy = |n: &u64| cluster.core(1).snapshot_status(Cluster::slot(*n)).is_busy;
                most = most.max((1..=48).filter(is_busy).count());
            }
        }
        begun.push(cluster.core(1).snapshot_counters().begun);
    }
    assert!(most <= 2, "{most} at the same time");
    assert!(*begun.last().expect("many") >= 48);
    let largest = begun.windows(2).map(|pair| pair[1] - pair[0]).max();
    assert!(largest <= Some(16), "{largest:?} of 48 in one round of writes: {begun:?}");
}

#[test]
fn small_snapshots_overlap_their_syncs_only_while_the_log_is_half_full() {
    const GROUPS: u64 = 64;
    let mut setup = Setup { groups: GROUPS, ..setup() };
    setup.settings.snapshots.at_once = 1;
    setup.settings.snapshots.slice_interval = std::time::Duration::from_micros(1);
    setup.settings.wal.segment_bytes = 2 << 20;
    setup.settings.wal.budget_bytes = 24 << 20;
    let mut cluster = Cluster::elected(setup);
    let mut most = 0;
    for n in 0..2_000 {
        let token = cluster.propose(1, 1 + n % GROUPS, &[7; 8_000]);
        while cluster.answer(1, token).is_none() {
            assert!(cluster.advance(cluster.now + 1_000_000_000));
            let counters = cluster.core(1).snapshot_counters();
            most = most.max(counters.begun - counters.written);
        }
        assert!(n > 400 || most <= 1, "{most} at the same time in a log with room");
    }
    assert!((2..=16).contains(&most), "{most} at the same time");
}

#[test]
fn startup_loads_few_snapshots_at_a_time_and_reports_progress() {
    let mut setup = Setup { groups: 12, ..setup() };
    setup.settings.snapshots.every_entries = 0;
    setup.settings.snapshots.loads_at_once = 3;
    let mut cluster = Cluster::elected(setup);
    for group in 1..=12 {
        for n in 0..30 {
            cluster.must_write(group, &[n; 2_000]);
        }
        cluster.snapshot(1, Cluster::slot(group));
    }
    cluster.restart(1);
    let (now, most) = cluster.core(1).journal().loads;
    assert_eq!((now, most), (0, 3));
    // Progress covers the snapshots and then the log. Each phase completes and never goes backwards.
    let told = cluster.node(1).told.clone();
    let total = told[0].1;
    let of_snapshots: Vec<_> = told.iter().take_while(|told| told.1 == total).map(|told| told.0).collect();
    assert!(total >= 12 * 60_000 && of_snapshots.len() >= 4, "{told:?}");
    assert!(of_snapshots.is_sorted() && of_snapshots.last() >= Some(&(12 * 60_000)), "{told:?}");
    cluster.elect();
    for group in 1..=12 {
        assert_eq!(cluster.core(1).journal().entries[group - 1].len(), 30);
    }
}

#[test]
fn byte_threshold_triggers_snapshot() {
    let mut setup = setup();
    setup.settings.snapshots.every_entries = 0;
    setup.settings.snapshots.every_bytes = 400 << 10;
    let mut cluster = Cluster::elected(setup);
    let write = |cluster: &mut Cluster, count| {
        (0..count).for_each(|_| assert!(cluster.write(1, &[7; 10_000]).result.is_ok()));
        cluster.run_for(ms(100));
        cluster.core(1).snapshot_counters().written
    };
    // The first snapshot needs at least a quarter of that.
    assert_eq!(write(&mut cluster, 8), 0);
    assert_eq!(write(&mut cluster, 42), 1);
}

#[test]
fn damaged_snapshot_is_replaced_immediately() {
    let mut setup = Setup { groups: 1, ..Setup::default() };
    let snapshots = &mut setup.settings.snapshots;
    (snapshots.every_entries, snapshots.every_bytes, snapshots.keep_trailing_entries) = (0, 0, 0);
    snapshots.files.space_reserve_bytes = 0;
    let mut cluster = Cluster::elected(setup);
    cluster.write_payloads(1, 0..20);
    cluster.settle();
    let slot = Cluster::slot(1);
    let index = cluster.snapshot(2, slot);
    cluster.run_for(ms(50));
    let status = cluster.core(2).snapshot_status(slot);
    assert_eq!(status.log_first, index.next(), "the log is cut: {status:?}");
    // The file is damaged, but the compacted entries have not been recycled yet.
    cluster.kill(2);
    let files = cluster.node(2).snapshots.list();
    let (name, _) = files.into_iter().find(|(name, _)| name.ends_with(".snapshot")).expect("it is there");
    assert!(cluster.node(2).snapshots.flip(&name, 4096 + 20, 1));
    cluster.start_alone(2);
    assert_eq!(cluster.core(2).applied(slot), index);
    cluster.run_until(ms(5_000), |cluster| cluster.core(2).snapshot_status(slot).index == index);
}

#[test]
fn large_state_is_not_snapshotted_for_short_log_by_default() {
    let default = logdrive::api::SnapshotSettings::default().every_entries;
    // Snapshots after 12,000 small entries, and after 96,000, on top of a state of 1 MB.
    let taken = |every_entries: u64| {
        let mut setup = setup();
        setup.settings.snapshots.every_entries = every_entries;
        let mut cluster = Cluster::elected(setup);
        (0..250).for_each(|_| assert!(cluster.write(1, &[7; 4_000]).result.is_ok()));
        cluster.snapshot(1, SLOT);
        [12, 84].map(|thousands| {
            for _ in 0..thousands {
                let last = (0..1_000).fold(0, |_, _| cluster.propose(1, 1, b"x"));
                assert!(cluster.wait(1, last).result.is_ok());
                rest(&mut cluster, 1);
            }
            cluster.core(1).snapshot_counters().written - 1
        })
    };
    assert_eq!(taken(default), [0, 1]);
    assert_eq!(taken(default - 1)[0], 1, "an explicit setting is respected");
}
