//! Comparing replicas, quarantining one that differs, and refilling it. Each test runs in memory and on disk.

use std::ops::ControlFlow;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use logdrive::api::{ChangesError, DigestScheme, DiskSettings, Error, MergeRefusal, ReadPolicy};
use logdrive::core::{Comparison, Event, FeedRequest};
use logdrive::maintenance::{BackupOptions, RecoverOptions, backup, plan_recovery, recover};
use logdrive::wire::maintenance::Question;
use logdrive::wire::maintenance::backup::OpenBase;
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit::simulated::groups::{by_id, create, dynamic, merge, move_to, split};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms};

const SLICED: DigestScheme = DigestScheme::SnapshotBytes { version: 1 };
const GROUP: u64 = 10;
/// The key whose write some nodes lose.
const KEY: u8 = 5;

/// Node 1 leads [`GROUP`] on nodes 1 to 3, and node 4 is spare.
fn clusters(digest_scheme: DigestScheme) -> impl Iterator<Item = Cluster> {
    [None, Some(DiskSettings::default())].into_iter().map(move |on_disk| {
        let mut setup = Setup { on_disk, digest_scheme, level: 7, ..dynamic(4) };
        setup.settings.snapshots.slice_bytes = 64;
        setup.settings.snapshots.keep_trailing_entries = 0;
        // A store keeps this much for a member that lags.
        setup.settings.snapshots.group_log_bytes_max = 4 << 10;
        (setup.settings.wal.segment_bytes, setup.settings.wal.payload_bytes_max) = (256 << 10, 16 << 10);
        setup.settings.wal.batch_bytes_max = 16 << 10;
        Cluster::with_group(setup)
    })
}

pub(crate) fn lose_write(cluster: &mut Cluster, group: u64, nodes: &[u8]) {
    let payload = &[&[b'#', KEY, b'!'], nodes].concat();
    let write = |cluster: &mut Cluster, node| {
        cluster.ask(node, |port, token| Event::Propose { port, token, slot: by_id(group), payload })
    };
    cluster.at_leader(group, write).result.unwrap();
    cluster.run_for(ms(50));
}

fn begin_comparison(
    cluster: &mut Cluster,
    node: u32,
    group: u64,
    trusted: u32,
) -> Receiver<Result<Comparison, Error>> {
    let (sender, result) = channel();
    cluster
        .core(node)
        .request_comparison(by_id(group), NodeId(trusted), move |result| _ = sender.send(result));
    cluster.wake(node);
    result
}

fn begin_refill(cluster: &mut Cluster, node: u32, group: u64) -> Receiver<Result<String, Error>> {
    let (sender, result) = channel();
    cluster.core(node).request_refill(by_id(group), move |result| _ = sender.send(result));
    cluster.wake(node);
    result
}

/// Waits for a result. With `load`, that group's leader gets a write every millisecond meanwhile.
fn wait<T>(cluster: &mut Cluster, result: Receiver<T>, load: Option<u64>) -> T {
    for _ in 0..400_000 {
        if let Ok(result) = result.try_recv() {
            return result;
        }
        if let Some((leader, group)) = load.and_then(|group| Some((cluster.leading(group)?, group))) {
            cluster.begin_put(leader, group, 1);
        }
        cluster.run_for(ms(1));
    }
    panic!("no result:\n{}", cluster.describe(GROUP));
}

pub(crate) fn compare(cluster: &mut Cluster, group: u64, trusted: u32) -> Comparison {
    cluster.run_for(ms(1_500));
    let result = begin_comparison(cluster, cluster.leading(group).unwrap(), group, trusted);
    let comparison = wait(cluster, result, None).unwrap();
    cluster.run_for(ms(1_500));
    comparison
}

fn refill(cluster: &mut Cluster, node: u32, group: u64, load: Option<u64>) -> Result<String, Error> {
    let result = begin_refill(cluster, node, group);
    wait(cluster, result, load)
}

fn ids(nodes: &[NodeId]) -> Vec<u32> {
    nodes.iter().map(|node| node.0).collect()
}

fn evidence(cluster: &mut Cluster, node: u32) -> Vec<String> {
    cluster
        .node(node)
        .snapshots
        .list()
        .into_iter()
        .map(|file| file.0)
        .filter(|name| name.ends_with(".evidence"))
        .collect()
}

fn is_refused(cluster: &mut Cluster, node: u32, group: u64) -> bool {
    matches!(cluster.local_count(node, group, KEY), Err(Error::NotLeader { .. }))
}

#[test]
fn busy_group_is_compared_at_one_index_while_it_serves() {
    for mut cluster in clusters(SLICED).chain(clusters(DigestScheme::Unversioned)) {
        cluster.set_delay(1, 3, ms(20));
        for round in 0..20 {
            (0..10).for_each(|key| _ = cluster.begin_put(1, GROUP, 10 * round + key));
            let result = begin_comparison(&mut cluster, 1, GROUP, 0);
            let Comparison { index, digests, missing, differing, .. } =
                wait(&mut cluster, result, Some(GROUP)).unwrap();
            assert!(missing.is_empty() && differing.is_empty(), "round {round}: {digests:?}");
            assert_eq!(digests.len(), 3);
            assert!(
                cluster.replica_status(1, GROUP).unwrap().applied > index,
                "the leader did not wait for node 3"
            );
        }
    }
}

#[test]
fn many_digests_leave_a_snapshot_half_of_the_slices() {
    let mut setup = Setup { digest_scheme: SLICED, level: 7, ..dynamic(3) };
    (setup.settings.snapshots.slice_bytes, setup.settings.snapshots.slice_interval) = (1, ms(1));
    let (mut cluster, others) = (Cluster::with_group(setup), 11..19);
    for group in others.clone() {
        assert_eq!(cluster.operate(1, group, create(&[1, 2, 3])), Ok(()));
        cluster.put(group, 1);
    }
    cluster.run_for(ms(2_000));
    let time_snapshot = |cluster: &mut Cluster| {
        cluster.put(GROUP, 1);
        let began = cluster.now;
        cluster.snapshot(1, by_id(GROUP));
        cluster.now - began
    };
    let results = Vec::from_iter(others.map(|group| {
        let leader = cluster.leading(group).unwrap();
        begin_comparison(&mut cluster, leader, group, 0)
    }));
    let shared = time_snapshot(&mut cluster);
    for result in results {
        assert_eq!(wait(&mut cluster, result, None).unwrap().digests.len(), 3);
    }
    let alone = time_snapshot(&mut cluster);
    assert!((alone..alone * 2).contains(&shared), "{alone} ns alone, {shared} ns with digests");
}

#[test]
fn comparison_of_equal_replicas_appends_nothing_and_gives_the_plain_digest() {
    for mut cluster in clusters(DigestScheme::Blocking { version: 1 }) {
        let comparison = compare(&mut cluster, GROUP, 0);
        let plain = cluster.stored_digest(2, GROUP).unwrap();
        assert_eq!((comparison.index, comparison.digests[1]), (plain.applied, (NodeId(2), plain.digest)));
        assert_eq!(cluster.replica_status(1, GROUP).unwrap().raft.last, comparison.index);
    }
}

#[test]
fn differing_leader_is_quarantined_across_restarts_until_it_is_refilled() {
    for (mut cluster, load) in
        clusters(SLICED).chain(clusters(SLICED)).zip([None, None, Some(GROUP), Some(GROUP)])
    {
        lose_write(&mut cluster, GROUP, &[1]);
        assert_eq!(refill(&mut cluster, 1, GROUP, None), Err(Error::NotQuarantined));
        assert_eq!(cluster.count(GROUP, KEY), Ok(0), "the leader is wrong");
        assert_eq!(ids(&compare(&mut cluster, GROUP, 0).quarantined), [1]);
        for has_snapshot in [false, true] {
            assert_ne!(cluster.leading(GROUP), Some(1));
            assert_eq!(cluster.count(GROUP, KEY), Ok(1));
            assert!(is_refused(&mut cluster, 1, GROUP) && !is_refused(&mut cluster, 2, GROUP));
            let health = [1, 2].map(|node| cluster.core(node).health());
            assert_eq!(
                health.map(|it| (it.differing_groups, it.quarantined)),
                [(vec![GROUP], 1), (vec![GROUP], 0)]
            );
            cluster.restart(1);
            assert!(!has_snapshot || is_refused(&mut cluster, 1, GROUP));
            cluster.run_for(ms(3_000));
            // The leader's snapshot must be newer than this one, also in an idle group.
            cluster.snapshot(1, by_id(GROUP));
        }
        let path = refill(&mut cluster, 1, GROUP, load).unwrap();
        assert_eq!(refill(&mut cluster, 1, GROUP, None).as_ref(), Ok(&path), "a repeated request");
        assert!(is_refused(&mut cluster, 1, GROUP), "only a comparison ends the quarantine");
        let comparison = compare(&mut cluster, GROUP, 0);
        assert_eq!((comparison.digests.len(), comparison.differing), (3, vec![]));
        for _ in 0..2 {
            assert_eq!(cluster.local_count(1, GROUP, KEY), Ok(1));
            assert_eq!(cluster.core(1).health().differing, 0);
            assert!(matches!(&evidence(&mut cluster, 1)[..], [name] if path.ends_with(name)));
            cluster.power_cycle();
            cluster.converge(GROUP);
        }
    }
}

#[test]
#[ignore = "long"]
fn power_loss_at_any_point_of_a_refill_never_serves_the_old_state() {
    for step in 0..12 {
        for mut cluster in clusters(SLICED) {
            lose_write(&mut cluster, GROUP, &[3]);
            compare(&mut cluster, GROUP, 0);
            cluster.snapshot(3, by_id(GROUP));
            drop(begin_refill(&mut cluster, 3, GROUP));
            cluster.run_for(Duration::from_micros(500 << step));
            cluster.power_cycle_node(3);
            if !compare(&mut cluster, GROUP, 0).quarantined.is_empty() {
                assert!(is_refused(&mut cluster, 3, GROUP));
                refill(&mut cluster, 3, GROUP, None).unwrap();
                assert_eq!(compare(&mut cluster, GROUP, 0).differing, []);
            }
            assert!(!evidence(&mut cluster, 3).is_empty(), "step {step}");
            cluster.power_cycle_node(3);
            cluster.converge(GROUP);
            assert_eq!(cluster.local_count(3, GROUP, KEY), Ok(1), "step {step}");
        }
    }
}

#[test]
fn quarantined_voter_keeps_the_quorum_and_hands_over_if_elected() {
    for mut cluster in clusters(SLICED) {
        lose_write(&mut cluster, GROUP, &[3]);
        compare(&mut cluster, GROUP, 0);
        // Only node 3 has the last entry, so only it can be elected.
        cluster.kill(2);
        cluster.put(GROUP, 7);
        cluster.kill(1);
        cluster.start(2);
        for _ in 0..500 {
            let token = cluster.begin_count(3, GROUP, KEY, ReadPolicy::Linearizable);
            assert!(matches!(cluster.wait(3, token).result, Err(Error::NotLeader { .. })));
            cluster.run_for(ms(10));
        }
        assert_eq!(cluster.leading(GROUP), Some(2));
        cluster.put(GROUP, 7);
        assert_eq!([KEY, 7].map(|key| cluster.count(GROUP, key)), [Ok(1), Ok(2)]);
        let comparison = compare(&mut cluster, GROUP, 0);
        assert_eq!([&comparison.missing, &comparison.quarantined].map(|nodes| ids(nodes)), [[1], [3]]);
    }
}

#[test]
fn difference_without_one_version_only_alerts() {
    let mut upgraded = Vec::from_iter(clusters(SLICED));
    for cluster in &mut upgraded {
        cluster.setup.digest_scheme = DigestScheme::SnapshotBytes { version: 2 };
        cluster.restart(3);
    }
    for mut cluster in clusters(DigestScheme::Unversioned).chain(upgraded) {
        lose_write(&mut cluster, GROUP, &[3]);
        let comparison = compare(&mut cluster, GROUP, 0);
        assert_eq!((ids(&comparison.differing), comparison.quarantined), (vec![3], vec![]));
        assert_eq!(cluster.local_count(3, GROUP, KEY), Ok(0));
        assert_eq!(cluster.core(3).health().differing, 1);
        assert_eq!(ids(&compare(&mut cluster, GROUP, 1).quarantined), [3]);
    }
}

#[test]
fn operator_overrules_a_wrong_majority() {
    for mut cluster in clusters(SLICED) {
        lose_write(&mut cluster, GROUP, &[1, 2]);
        assert_eq!(ids(&compare(&mut cluster, GROUP, 0).quarantined), [3]);
        assert_eq!(ids(&compare(&mut cluster, GROUP, 3).quarantined), [1, 2]);
        assert_eq!(ids(&compare(&mut cluster, GROUP, 0).quarantined), [1, 2]);
        assert_eq!((cluster.leading(GROUP), cluster.count(GROUP, KEY)), (Some(3), Ok(1)));
        for node in [1, 2] {
            refill(&mut cluster, node, GROUP, Some(GROUP)).unwrap();
        }
        assert_eq!(compare(&mut cluster, GROUP, 0).differing, []);
        assert_eq!(cluster.local_count(1, GROUP, KEY), Ok(1));
        let leader = cluster.leading(GROUP).unwrap();
        let stranger = begin_comparison(&mut cluster, leader, GROUP, 4);
        assert_eq!(stranger.try_recv(), Ok(Err(Error::NotMember { node: NodeId(4) })));
    }
}

#[test]
fn quarantine_passes_to_a_split_child_and_blocks_what_would_discard_the_replica() {
    for mut cluster in clusters(SLICED) {
        lose_write(&mut cluster, GROUP, &[3]);
        compare(&mut cluster, GROUP, 0);
        cluster.must_operate(GROUP, split(11, KEY));
        cluster.run_for(ms(3_000));
        assert!(is_refused(&mut cluster, 3, 11));
        assert_eq!(compare(&mut cluster, GROUP, 0).differing, [], "the key has left the parent");
        let node = NodeId(3);
        let leader = cluster.leading(11).unwrap();
        assert_eq!(cluster.operate(leader, 11, move_to(&[1, 2, 4])), Err(Error::Quarantined { node }));
        let (leader, why) = (cluster.leading(GROUP).unwrap(), MergeRefusal::Quarantined { node });
        assert_eq!(cluster.operate(leader, GROUP, merge(11)), Err(Error::MergeRefused { why }));
        refill(&mut cluster, 3, 11, None).unwrap();
        assert_eq!(compare(&mut cluster, 11, 0).differing, []);
        cluster.must_operate(GROUP, merge(11));
        cluster.converge(GROUP);
        assert_eq!(cluster.local_count(3, GROUP, KEY), Ok(1));
    }
}

#[test]
fn lost_node_with_a_quarantined_replica_can_be_replaced() {
    for mut cluster in clusters(SLICED) {
        lose_write(&mut cluster, GROUP, &[3]);
        compare(&mut cluster, GROUP, 0);
        cluster.kill(3);
        cluster.run_for(ms(3_000));
        cluster.must_operate(GROUP, move_to(&[1, 2, 4]));
        assert_eq!(cluster.core(1).health().differing, 0);
        assert_eq!(compare(&mut cluster, GROUP, 0).digests.len(), 3);
    }
}

#[test]
fn automatic_comparisons_find_a_difference_from_level_7_on() {
    for mut cluster in clusters(SLICED) {
        lose_write(&mut cluster, GROUP, &[2]);
        for (level, quarantined) in [(6, 0), (7, 1)] {
            cluster.setup.level = level;
            for node in 1..=4 {
                cluster.restart(node);
                cluster.core(node).set_compare_interval(ms(2_000));
            }
            cluster.run_for(ms(10_000));
            assert_eq!(cluster.core(2).health().quarantined, quarantined);
        }
    }
}

#[test]
fn large_group_with_a_blocking_digest_is_compared_only_on_request() {
    let mut cluster = clusters(DigestScheme::Blocking { version: 1 }).next().unwrap();
    lose_write(&mut cluster, GROUP, &[2]);
    for node in 1..=3 {
        cluster.core(node).journal().extra_bytes.set(5 << 20);
        cluster.core(node).set_compare_interval(ms(2_000));
    }
    cluster.run_for(ms(10_000));
    let health = cluster.core(1).health();
    assert_eq!((health.differing, health.comparisons), (0, 0));
    assert!(health.comparisons_incomplete > 0);
    assert_eq!(ids(&compare(&mut cluster, GROUP, 0).quarantined), [2]);
}

#[test]
#[ignore = "long"]
fn comparison_ends_without_a_member_that_cannot_reach_the_index() {
    for mut cluster in clusters(SLICED) {
        leave_behind(&mut cluster, 3);
        cluster.lose_snapshots();
        cluster.start(3);
        cluster.run_for(ms(500));
        let result = begin_comparison(&mut cluster, 1, GROUP, 0);
        let comparison = wait(&mut cluster, result, Some(GROUP)).unwrap();
        assert_eq!((ids(&comparison.missing), comparison.differing), (vec![3], vec![]));
    }
}

/// Makes the leader discard entries that `node` lacks, while that is down.
fn leave_behind(cluster: &mut Cluster, node: u32) {
    cluster.kill(node);
    (10..110).for_each(|key| cluster.put(GROUP, key));
    for node in cluster.running().into_iter().filter(|node| *node < 4) {
        cluster.snapshot(node, by_id(GROUP));
    }
}

#[test]
fn lagging_quarantined_replica_keeps_evidence_before_it_takes_a_snapshot() {
    for mut cluster in clusters(SLICED) {
        lose_write(&mut cluster, GROUP, &[3]);
        compare(&mut cluster, GROUP, 0);
        // Without it, a machine in memory would start with no state to keep.
        cluster.snapshot(3, by_id(GROUP));
        leave_behind(&mut cluster, 3);
        cluster.start(3);
        cluster.converge(GROUP);
        assert_eq!(evidence(&mut cluster, 3).len(), 1);
    }
}

#[test]
#[ignore = "long"]
fn quarantined_replica_that_waits_for_room_keeps_one_file() {
    for mut cluster in clusters(SLICED) {
        lose_write(&mut cluster, GROUP, &[3]);
        compare(&mut cluster, GROUP, 0);
        cluster.snapshot(3, by_id(GROUP));
        leave_behind(&mut cluster, 3);
        cluster.start(3);
        cluster.run_until(ms(10_000), |cluster| !evidence(cluster, 3).is_empty());
        cluster.node(3).snapshots.set_capacity(0);
        cluster.run_for(ms(330_000));
        cluster.node(3).snapshots.set_capacity(1 << 40);
        cluster.run_until(ms(120_000), |cluster| {
            let [behind, leader] = [3, 1].map(|node| cluster.replica_status(node, GROUP).unwrap().applied);
            behind == leader
        });
        assert_eq!(evidence(&mut cluster, 3).len(), 1);
    }
}

#[test]
fn quarantined_leader_fills_a_lagging_voter_only_once_it_is_trusted() {
    for mut cluster in clusters(SLICED) {
        lose_write(&mut cluster, GROUP, &[3]);
        compare(&mut cluster, GROUP, 0);
        leave_behind(&mut cluster, 2);
        cluster.kill(1);
        cluster.start(2);
        cluster.run_for(ms(10_000));
        assert_eq!(cluster.local_count(2, GROUP, 10), Ok(0), "the first write that it has missed");
        assert!(is_refused(&mut cluster, 3, GROUP));
        drop(begin_comparison(&mut cluster, 3, GROUP, 3));
        cluster.run_for(ms(10_000));
        assert_eq!(cluster.count(GROUP, 109), Ok(1));
    }
}

#[test]
fn refill_ends_without_effect_if_the_operator_trusts_the_replica_after_all() {
    for mut cluster in clusters(SLICED) {
        lose_write(&mut cluster, GROUP, &[1, 2]);
        compare(&mut cluster, GROUP, 0);
        cluster.lose_snapshots();
        let result = begin_refill(&mut cluster, 3, GROUP);
        assert_eq!(ids(&compare(&mut cluster, GROUP, 3).quarantined), [1, 2]);
        assert_eq!(result.try_recv(), Ok(Err(Error::NotQuarantined)));
        cluster.tamper = None;
        cluster.run_for(ms(10_000));
        assert_eq!((cluster.leading(GROUP), cluster.count(GROUP, KEY)), (Some(3), Ok(1)));
    }
}

#[test]
fn quarantined_replica_serves_no_feed_until_it_is_refilled() {
    for mut cluster in clusters(SLICED) {
        let read_next_write = |cluster: &mut Cluster, node| {
            let (from, (sender, batch)) =
                (cluster.replica_status(1, GROUP).unwrap().raft.last.next(), channel());
            cluster.put(GROUP, 7);
            cluster.run_for(ms(100));
            let reply = Box::new(move |batch| sender.send(batch).unwrap());
            cluster.core(node).request_changes(FeedRequest { group: GroupId(GROUP), from, reply });
            cluster.wake(node);
            wait(cluster, batch, None).map(|(changes, _)| changes.len())
        };
        lose_write(&mut cluster, GROUP, &[3]);
        compare(&mut cluster, GROUP, 0);
        assert_eq!(read_next_write(&mut cluster, 2), Ok(1));
        assert!(matches!(read_next_write(&mut cluster, 3), Err(ChangesError::ReplicaFailed { .. })));
        refill(&mut cluster, 3, GROUP, None).unwrap();
        compare(&mut cluster, GROUP, 0);
        assert_eq!(read_next_write(&mut cluster, 3), Ok(1));
    }
}

#[test]
fn backup_fails_rather_than_copy_a_quarantined_replica() {
    for mut cluster in clusters(SLICED) {
        let back_up_from = |cluster: &mut Cluster, source| {
            let (mut transport, dir) = (cluster.transport(), tempfile::tempdir().unwrap());
            transport.intercept = Box::new(move |_, node, kind| kind != OpenBase::KIND || node == source);
            let mut options = BackupOptions::default();
            (options.patience, options.skips_syncs) = (ms(3_000), true);
            backup(&mut transport, dir.path(), &options, &mut |_| ControlFlow::Continue(()))
        };
        lose_write(&mut cluster, GROUP, &[3]);
        back_up_from(&mut cluster, 3).unwrap();
        compare(&mut cluster, GROUP, 0);
        back_up_from(&mut cluster, 2).unwrap();
        let refused = back_up_from(&mut cluster, 3).unwrap_err().to_string();
        assert!(refused.contains("is quarantined"), "{refused}");
    }
}

/// Recovers [`GROUP`]. Returns the survivor that it continues from, and those that are quarantined.
fn recover_without(cluster: &mut Cluster, lost: &[u32]) -> (u32, Vec<u32>) {
    cluster.run_for(ms(3_000));
    let options = RecoverOptions::new(&Vec::from_iter(lost.iter().copied().map(NodeId)));
    let plan = plan_recovery(&mut cluster.transport(), &options).unwrap();
    let done = recover(&mut cluster.transport(), &options, &plan).unwrap();
    let [planned, done] =
        [&plan, &done].map(|plan| plan.groups.iter().find(|it| it.group.0 == GROUP).unwrap());
    assert_eq!(planned, done);
    cluster.run_for(ms(10_000));
    (done.node.0, ids(&done.quarantined))
}

#[test]
fn recovery_prefers_a_sound_survivor_to_a_longer_quarantined_log() {
    for mut cluster in clusters(SLICED) {
        cluster.must_operate(GROUP, move_to(&[1, 2, 3, 4]));
        lose_write(&mut cluster, GROUP, &[3]);
        compare(&mut cluster, GROUP, 0);
        cluster.kill(4);
        cluster.put(GROUP, 7);
        cluster.kill_each([1, 2]);
        cluster.start(4);
        assert_eq!(recover_without(&mut cluster, &[1, 2]), (4, vec![3]));
        assert_eq!([KEY, 7].map(|key| cluster.local_count(3, GROUP, key)), [Ok(1), Ok(0)]);
        assert_eq!(evidence(&mut cluster, 3).len(), 1);
    }
}

#[test]
fn recovery_reports_that_its_only_survivor_is_quarantined() {
    for mut cluster in clusters(SLICED) {
        lose_write(&mut cluster, GROUP, &[3]);
        compare(&mut cluster, GROUP, 0);
        cluster.kill_each([1, 2]);
        assert_eq!(recover_without(&mut cluster, &[1, 2]), (3, vec![3]));
        assert_eq!([1, KEY].map(|key| cluster.count(GROUP, key)), [Ok(1), Ok(0)]);
    }
}

#[test]
fn member_that_has_not_heard_of_level_8_is_missing_and_does_not_differ() {
    for mut cluster in clusters(SLICED) {
        for (raised, missing) in [(2, &[2][..]), (1, &[3]), (3, &[])] {
            cluster.core(raised).set_level(8);
            let comparison = compare(&mut cluster, GROUP, 0);
            assert_eq!((&ids(&comparison.missing)[..], comparison.differing), (missing, vec![]));
        }
        lose_write(&mut cluster, GROUP, &[2]);
        assert_eq!(ids(&compare(&mut cluster, GROUP, 0).quarantined), [2]);
    }
}
