//! When many groups take snapshots at once, the small ones share files.

use logdrive::core::{Event, Slot};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms, payload};
use logdrive_wal::{Fault, FaultKind, OpKind};

const GROUPS: u64 = 16;

/// Each group takes a snapshot after every entry, and keeps nothing else.
fn setup(nodes: u32) -> Setup {
    let mut setup =
        Setup { nodes, groups: GROUPS, level: LEVEL_WITH_LIMITS, preferred: false, ..Setup::default() };
    setup.settings.snapshots.every_entries = 1;
    setup.settings.snapshots.keep_trailing_entries = 0;
    setup.settings.snapshots.files.snapshots_kept = 0;
    setup.settings.snapshots.files.space_reserve_bytes = 0;
    setup
}

fn start(setup: Setup) -> Cluster {
    let mut cluster = Cluster::elected(setup);
    cluster.run_for(ms(300));
    cluster
}

/// Writes to `groups` at once, and lets their snapshots end. Returns whether all writes were acknowledged.
fn write_round(cluster: &mut Cluster, groups: u64, n: u64) -> bool {
    let propose = |group| {
        let leader = cluster.leader(group);
        (leader, cluster.propose(leader, group, &payload(n)))
    };
    let asked: Vec<(u32, u64)> = (1..=groups).map(propose).collect();
    cluster.run_for(ms(150));
    asked
        .into_iter()
        .all(|(node, token)| cluster.answer(node, token).is_some_and(|answer| answer.result.is_ok()))
}

fn bundles(cluster: &mut Cluster, node: u32) -> usize {
    cluster.node(node).snapshots.list().iter().filter(|(name, _)| name.ends_with(".bundle")).count()
}

fn assert_entries(cluster: &mut Cluster, node: u32, count: u64) {
    for entries in &cluster.core(node).journal().entries {
        let found: Vec<_> = entries.iter().take(count as usize).map(|entry| entry.1.clone()).collect();
        assert_eq!(found, (0..count).map(payload).collect::<Vec<_>>());
    }
}

#[test]
fn snapshots_share_disk_operations_from_level_six() {
    let operations = |level| {
        let mut cluster = start(Setup { level, ..setup(1) });
        assert!(write_round(&mut cluster, GROUPS, 0));
        let before = (cluster.node(1).snapshots.performed(), cluster.core(1).snapshot_counters().written);
        assert!(write_round(&mut cluster, GROUPS, 1));
        assert_eq!(cluster.core(1).snapshot_counters().written - before.1, GROUPS);
        assert!((0..GROUPS as u32).all(|slot| !cluster.core(1).snapshot_status(Slot(slot)).is_busy));
        (cluster.node(1).snapshots.performed() - before.0, bundles(&mut cluster, 1))
    };
    assert_eq!(operations(LEVEL_WITH_LIMITS - 1), (9 * GROUPS, 0));
    assert_eq!(operations(LEVEL_WITH_LIMITS), (8, 1));
}

#[test]
fn power_loss_at_any_bundle_operation_loses_nothing() {
    for operations in 0.. {
        let mut cluster = start(Setup { seed: operations, ..setup(1) });
        assert!(write_round(&mut cluster, GROUPS, 0) && bundles(&mut cluster, 1) > 0);
        cluster.node(1).snapshots.halt_after(operations);
        assert!(write_round(&mut cluster, GROUPS, 1));
        let halted = cluster.node(1).snapshots.halted();
        cluster.power_loss(1);
        cluster.node(1).snapshots.revive();
        cluster.start(1);
        cluster.elect();
        cluster.run_for(ms(50));
        assert_entries(&mut cluster, 1, 2);
        if !halted {
            return assert!(operations >= 8, "only {operations} operations");
        }
    }
}

#[test]
fn lagging_node_catches_up_from_bundles() {
    let mut cluster = start(setup(3));
    cluster.kill(3);
    cluster.run_for(ms(3_000));
    (0..3).for_each(|n| assert!(write_round(&mut cluster, GROUPS, n)));
    assert!(bundles(&mut cluster, 1) > 0 && bundles(&mut cluster, 2) > 0);
    cluster.start(3);
    cluster.run_until(ms(20_000), |cluster| {
        cluster.core(3).journal().entries.iter().all(|entries| entries.len() == 3)
    });
    assert_entries(&mut cluster, 3, 3);
    assert!(cluster.core(3).snapshot_counters().installed >= GROUPS);
}

#[test]
fn tight_disk_gets_dead_bytes_back() {
    let mut setup = setup(1);
    setup.settings.snapshots.files.space_reserve_bytes = 1 << 20;
    let mut cluster = start(setup);
    assert!(write_round(&mut cluster, GROUPS, 0));
    let full = used_bytes(&mut cluster);
    assert!(write_round(&mut cluster, GROUPS - 1, 1));
    assert!(used_bytes(&mut cluster) > full * 3 / 2, "the idle group pins the first bundle");
    cluster.node(1).snapshots.set_capacity(1 << 20);
    cluster.run_for(ms(1_000));
    write_round(&mut cluster, 1, 2);
    assert!(used_bytes(&mut cluster) <= full + 8192, "{:?}", cluster.node(1).snapshots.list());
}

fn used_bytes(cluster: &mut Cluster) -> u64 {
    cluster.node(1).snapshots.list().iter().map(|file| file.1).sum()
}

#[test]
fn snapshot_that_fits_does_not_wait_for_room_to_rewrite_its_bundle() {
    let mut setup = setup(1);
    setup.settings.snapshots.every_entries = 0;
    let mut cluster = start(setup);
    let order =
        |cluster: &mut Cluster, slot| cluster.ask(1, |port, token| Event::Snapshot { port, token, slot });
    assert!(write_round(&mut cluster, GROUPS, 0));
    (0..GROUPS as u32).for_each(|slot| _ = order(&mut cluster, Slot(slot)));
    assert!(write_round(&mut cluster, GROUPS, 1) && bundles(&mut cluster, 1) > 0);
    let capacity = used_bytes(&mut cluster) + (32 << 10);
    cluster.node(1).snapshots.set_capacity(capacity);
    cluster.run_for(ms(1_000));
    for slot in [1, GROUPS as u32 / 2, GROUPS as u32 - 1] {
        let token = order(&mut cluster, Slot(slot));
        assert_eq!(cluster.wait(1, token).result.err(), None, "slot {slot}");
        cluster.run_for(ms(50));
    }
}

#[test]
fn idle_core_retries_failed_rewrite() {
    let mut cluster = start(setup(1));
    assert!(write_round(&mut cluster, GROUPS, 0));
    let before = used_bytes(&mut cluster);
    cluster.node(1).snapshots.inject(Fault::next(OpKind::Write, FaultKind::Errno(libc::EIO)));
    let store = cluster.core(1).snapshots();
    let id = store.snapshots().next().unwrap().id;
    assert!(store.remove(id));
    cluster.run_for(ms(500));
    assert_eq!(used_bytes(&mut cluster), before);
    cluster.run_for(ms(1_000));
    assert!(used_bytes(&mut cluster) < before);
}

#[test]
fn disk_that_data_has_filled_beside_bundles_recovers_after_deletes() {
    const KEEPS: usize = 8;
    let mut setup = Setup { keeps: KEEPS, ..setup(1) };
    setup.settings.snapshots.files.space_reserve_bytes = 512 << 10;
    let mut cluster = start(setup);
    cluster.node(1).snapshots.set_capacity(7 << 20);
    (1..=GROUPS).for_each(|group| _ = cluster.propose(1, group, &[b'+'; 100_000]));
    cluster.run_for(ms(500));
    let fill = |cluster: &mut Cluster| {
        let groups = (1..=GROUPS).step_by(2).cycle().take(KEEPS * GROUPS as usize / 2);
        let accepted = groups.filter(|group| {
            cluster.run_for(ms(20));
            cluster.write(*group, &[b'+'; 100_000]).result.is_ok()
        });
        accepted.count()
    };
    let accepted = fill(&mut cluster);
    assert!(accepted < KEEPS * GROUPS as usize / 2 && bundles(&mut cluster, 1) > 0, "{accepted}");
    for group in (1..=GROUPS).cycle().take(KEEPS * GROUPS as usize) {
        cluster.must_write(group, b"-");
    }
    cluster.run_for(ms(2_000));
    assert!(fill(&mut cluster) >= accepted);
    assert_eq!(cluster.core(1).snapshot_counters().failed, 0);
}
