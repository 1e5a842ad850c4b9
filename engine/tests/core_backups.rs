//! Backups of the test cluster: the cut, what is copied, and the directory that results.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use logdrive::api::{DiskSettings, GroupOperation};
use logdrive::maintenance::archive::{self, Reader};
use logdrive::maintenance::{BackupError, BackupOptions, BackupReport, Obstacle, Transport, backup};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive::wire::maintenance::backup::SurveyPart;
use logdrive::wire::maintenance::{Question, decode, encode};
use logdrive_shard::{GroupId, LogIndex, NodeId};
use logdrive_testkit::simulated::groups::{by_id, create, dynamic, move_to, split};
use logdrive_testkit::simulated::{Cluster, MS, Setup, ms};
use tempfile::tempdir;

/// The kinds of requests.
const HOLD: u8 = 17;
const RELEASE: u8 = 18;
const READS: std::ops::RangeInclusive<u8> = 19..=21;

fn setup(nodes: u32, groups: u64) -> Setup {
    let mut setup = Setup { groups, level: LEVEL_WITH_LIMITS, ..dynamic(nodes) };
    setup.settings.snapshots.keep_trailing_entries = 0;
    setup.settings.snapshots.files.chunk_bytes = 4096;
    setup
}

/// A cluster with a write in each group, and a directory for its backups.
fn started(setup: Setup) -> (Cluster, tempfile::TempDir) {
    let mut cluster = Cluster::new(setup);
    (1..=cluster.setup.groups).for_each(|group| cluster.put(group, 1));
    cluster.run_for(ms(2_000));
    (cluster, tempdir().unwrap())
}

fn options() -> BackupOptions {
    let mut options = BackupOptions::default();
    (options.patience, options.skips_syncs) = (ms(3_000), true);
    options
}

fn take_with(
    transport: &mut dyn Transport,
    dir: &Path,
    options: &BackupOptions,
) -> Result<BackupReport, BackupError> {
    backup(transport, dir, options, &mut |_| ControlFlow::Continue(()))
}

#[track_caller]
fn take(cluster: &mut Cluster, dir: &Path) -> BackupReport {
    take_with(&mut cluster.transport(), dir, &options()).unwrap()
}

/// The last index of each group in the newest backup.
fn cuts(dir: &Path) -> BTreeMap<u64, LogIndex> {
    let reader = Reader::open(dir, None).unwrap();
    reader.groups().iter().map(|group| (group.key.group.0, group.cut().index)).collect()
}

fn missing(result: Result<BackupReport, BackupError>) -> Vec<(u64, Obstacle)> {
    let Err(BackupError::Incomplete { missing, .. }) = result else { panic!("{result:?}") };
    missing.into_iter().map(|one| (one.group.0, one.obstacle)).collect()
}

/// Writes 40 KB to each group.
fn fill(cluster: &mut Cluster) {
    for group in 1..=cluster.setup.groups {
        (0..5).for_each(|_| _ = cluster.must_write(group, &[b'x'; 8_000]));
    }
}

fn compact(cluster: &mut Cluster, group: u64) {
    cluster.run_for(ms(200));
    for node in cluster.hosts(group) {
        cluster.snapshot(node, by_id(group));
    }
    cluster.run_for(ms(200));
}

/// Between the holds of nodes 1 and 3, a client writes on node 1, and on node 3 if that is acknowledged within `delay`.
fn assert_dependent_writes_keep_their_order(delay: Duration) {
    let (mut cluster, dir) = started(setup(3, 3));
    let [first, second] =
        [1, 3].map(|node| (1..=3).find(|group| cluster.leading(*group) == Some(node)).unwrap());
    let (has_begun, written) = (Cell::new(false), Cell::new(None));
    let mut transport = cluster.transport();
    transport.intercept = Box::new(|cluster, node, kind| {
        if (node, kind) == (3, HOLD) && !has_begun.replace(true) {
            let token = cluster.begin_put(1, first, 1);
            cluster.run_for(delay);
            if let Some(answer) = cluster.answer(1, token) {
                written.set(Some((answer.result.unwrap(), cluster.must_write(second, b"later"))));
            }
        }
        true
    });
    take_with(&mut transport, dir.path(), &options()).unwrap();
    let cuts = cuts(dir.path());
    assert!(
        written.get().is_none_or(|(a, b)| a <= cuts[&first] || b > cuts[&second]),
        "{written:?}, {cuts:?}"
    );
}

#[test]
fn write_during_the_cut_waits() {
    assert_dependent_writes_keep_their_order(ms(20));
}

#[test]
fn cut_with_expired_hold_is_repeated() {
    assert_dependent_writes_keep_their_order(ms(900));
}

#[test]
fn deposed_leader_gives_no_cut() {
    let (mut cluster, dir) = started(setup(3, 1));
    let [old, new, third] = cluster.roles(1);
    cluster.hold_to(old, &[new, third]);
    cluster.transfer(old, 1, new);
    cluster.run_until(ms(100), |cluster| cluster.leading(1) == Some(new));
    cluster.put(1, 1);
    assert_eq!(cluster.replica_status(old, 1).unwrap().raft.leader, NodeId(old));
    let mut transport = cluster.transport();
    transport.unreachable.insert(new);
    assert_eq!(missing(take_with(&mut transport, dir.path(), &options())), [(1, Obstacle::NoLeader)]);
}

#[test]
fn writes_continue_when_the_coordinator_dies_during_the_cut() {
    let (mut cluster, dir) = started(setup(3, 1));
    let mut transport = cluster.transport();
    transport.intercept = Box::new(|_, _, kind| kind != RELEASE);
    let mut options = options();
    options.patience = Duration::ZERO;
    assert!(matches!(take_with(&mut transport, dir.path(), &options), Err(BackupError::NoCut { .. })));
    drop(transport);
    let began = cluster.now;
    cluster.put(1, 1);
    assert!((100 * MS..300 * MS).contains(&(cluster.now - began)), "{} ms", (cluster.now - began) / MS);
}

#[test]
fn second_backup_copies_only_new_entries_and_spares_the_leader() {
    let (mut cluster, dir) = started(setup(3, 1));
    fill(&mut cluster);
    compact(&mut cluster, 1);
    let leader = cluster.leader(1);
    let mut transport = cluster.transport();
    transport.intercept = Box::new(|_, node, kind| {
        assert!(node != leader || !READS.contains(&kind), "request {kind} went to the leader");
        true
    });
    let first = take_with(&mut transport, dir.path(), &options()).unwrap();
    drop(transport);
    let index = cluster.must_write(1, b"new");
    let second = take(&mut cluster, dir.path());
    assert!(first.bytes_copied > 4_096 && second.bytes_copied < 200, "{first:?}, {second:?}");
    assert_eq!((cuts(dir.path())[&1], second.pauses), (index, 1));
}

#[test]
fn interrupted_backup_resumes_within_the_rate_limit() {
    let (mut cluster, dir) = started(setup(3, 8));
    fill(&mut cluster);
    let (mut options, began) = (options(), cluster.now);
    options.bytes_per_s = 100_000;
    let cancelled = backup(&mut cluster.transport(), dir.path(), &options, &mut |progress| {
        if progress.groups_copied < 6 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    assert!(matches!(cancelled, Err(BackupError::Cancelled)), "{cancelled:?}");
    assert!((2_000 * MS..2_500 * MS).contains(&(cluster.now - began)), "{} ms", (cluster.now - began) / MS);
    assert!(archive::list(dir.path()).unwrap().backups.is_empty());
    let resumed = take(&mut cluster, dir.path());
    assert!(resumed.bytes_copied < 90_000 && resumed.info.bytes > 320_000, "{resumed:?}");
}

#[test]
fn entries_stay_for_a_slow_backup_only_within_its_bound() {
    for (retained_bytes_max, succeeds) in [(u64::MAX, true), (1_000, false)] {
        let (mut cluster, dir) = started(Setup { keeps: 1, ..setup(3, 1) });
        let mut transport = cluster.transport();
        transport.intercept = Box::new(|cluster, _, kind| {
            if kind == *READS.end() {
                fill(cluster);
                compact(cluster, 1);
            }
            true
        });
        let mut options = options();
        options.retained_bytes_max = retained_bytes_max;
        let result = take_with(&mut transport, dir.path(), &options);
        let is_too_slow = matches!(result, Err(BackupError::TooSlow { group: GroupId(1) }));
        assert_eq!((result.is_ok(), is_too_slow), (succeeds, !succeeds), "{result:?}");
    }
}

#[test]
fn incomplete_backup_names_the_groups() {
    let (mut cluster, dir) = started(setup(5, 1));
    for (group, node, voters) in [(10, 3, &[3, 4, 5][..]), (11, 1, &[1]), (12, 5, &[5])] {
        cluster.operate(node, group, create(voters)).unwrap();
    }
    cluster.must_operate(11, move_to(&[4]));
    cluster.settle_group(11);
    cluster.kill(4);
    cluster.kill(5);
    let mut options = options();
    options.expected_groups.push(GroupId(12));
    let result = take_with(&mut cluster.transport(), dir.path(), &options);
    assert_eq!(
        result.unwrap_err().to_string(),
        "the backup would be incomplete: group 10: no leader answers; groups 11, 12: no replica answers; nodes 4, 5 do not answer"
    );
    assert!(archive::list(dir.path()).unwrap().backups.is_empty());
}

#[test]
fn group_is_missed_when_its_only_node_dies_during_the_backup() {
    let (mut cluster, dir) = started(setup(3, 1));
    cluster.operate(3, 10, create(&[3])).unwrap();
    cluster.put(10, 1);
    let mut transport = cluster.transport();
    transport.intercept = Box::new(|cluster, _, kind| {
        if kind == HOLD && cluster.is_up(3) {
            cluster.kill(3);
        }
        true
    });
    assert_eq!(missing(take_with(&mut transport, dir.path(), &options())), [(10, Obstacle::NoReplica)]);
}

#[test]
fn group_is_missed_when_only_a_failed_cut_has_seen_it() {
    let (mut cluster, dir) = started(setup(3, 1));
    let mut has_begun = false;
    let mut transport = cluster.transport();
    transport.intercept = Box::new(move |cluster, _, kind| {
        if kind == HOLD && !std::mem::replace(&mut has_begun, true) {
            cluster.operate(3, 10, create(&[3])).unwrap();
            cluster.put(10, 1);
        } else if kind == RELEASE && cluster.is_up(3) {
            cluster.kill(3);
        }
        true
    });
    assert_eq!(missing(take_with(&mut transport, dir.path(), &options())), [(10, Obstacle::NoReplica)]);
}

#[test]
fn listed_group_is_missed_when_it_is_created_and_lost_just_before_the_cut() {
    let ((mut cluster, dir), created) = (started(setup(3, 1)), Cell::new(None));
    let follower = cluster.leader(1) % 3 + 1;
    let mut transport = cluster.transport();
    transport.listed = Box::new(|| Vec::from_iter(created.get()));
    transport.intercept = Box::new(|cluster, _, kind| {
        if kind == HOLD && created.replace(Some(GroupId(10))).is_none() {
            cluster.operate(follower, 10, create(&[follower])).unwrap();
            cluster.put(10, 1);
            cluster.kill(follower);
        }
        true
    });
    assert_eq!(missing(take_with(&mut transport, dir.path(), &options())), [(10, Obstacle::NoReplica)]);
}

#[test]
fn group_that_ended_on_a_removed_node_is_missed_only_if_expected() {
    let (mut cluster, dir) = started(setup(4, 1));
    cluster.operate(1, 10, create(&[1])).unwrap();
    cluster.must_operate(10, move_to(&[4]));
    cluster.settle_group(10);
    cluster.kill(4);
    let mut transport = cluster.transport();
    transport.removed.insert(4);
    assert_eq!(take_with(&mut transport, dir.path(), &options()).unwrap().info.groups, 1);
    let mut options = options();
    options.expected_groups = vec![GroupId(10), GroupId(11)];
    let absent = [10, 11].map(|group| (group, Obstacle::NoReplica));
    assert_eq!(missing(take_with(&mut transport, dir.path(), &options)), absent);
}

#[test]
fn silent_source_is_given_up_for_all_groups_at_once() {
    let (mut cluster, dir) = started(setup(3, 64));
    let lost = Cell::new(0);
    let mut transport = cluster.transport();
    transport.intercept = Box::new(|_, node, kind| {
        let is_lost = node == 2 && READS.contains(&kind);
        lost.set(lost.get() + u32::from(is_lost));
        !is_lost
    });
    assert_eq!(take_with(&mut transport, dir.path(), &options()).unwrap().info.groups, 64);
    assert!((1..=16).contains(&lost.get()), "{lost:?}");
}

#[test]
fn backup_follows_splits_and_removals_without_one_node() {
    for on_disk in [None, Some(DiskSettings::default())] {
        let (mut cluster, dir) = (Cluster::with_group(Setup { on_disk, ..setup(3, 1) }), tempdir().unwrap());
        cluster.operate(1, 20, create(&[1, 2, 3])).unwrap();
        compact(&mut cluster, 10);
        let has_changed = Cell::new(false);
        let mut transport = cluster.transport();
        transport.intercept = Box::new(|cluster, _, kind| {
            if kind == HOLD && !has_changed.replace(true) {
                cluster.must_operate(10, split(11, 5));
                cluster.must_operate(20, GroupOperation::Remove);
                cluster.kill(3);
            }
            true
        });
        let report = take_with(&mut transport, dir.path(), &options()).unwrap();
        assert_eq!(report.silent_nodes, [NodeId(3)]);
        assert!(cuts(dir.path()).into_keys().eq([1, 10, 11]));
    }
}

#[test]
fn survey_finds_all_groups_and_tombstones_in_parts_or_from_an_older_build() {
    fn smallest(request: &[u8]) -> Vec<u8> {
        if request[1] != SurveyPart::KIND {
            return request.to_vec();
        }
        let part: SurveyPart = decode(&request[4..]).unwrap();
        [request[..4].to_vec(), encode(&SurveyPart { tombstones_max: 1, ..part })].concat()
    }
    fn unreadable(request: &[u8]) -> Vec<u8> {
        if request[1] == SurveyPart::KIND { request[..4].to_vec() } else { request.to_vec() }
    }
    let (mut cluster, dir) = started(setup(3, 1));
    for group in 20..25 {
        cluster.operate(1, group, create(&[1, 2, 3])).unwrap();
    }
    for group in [20, 22, 23] {
        cluster.must_operate(group, GroupOperation::Remove);
    }
    cluster.run_for(ms(10_000));
    // Only its tombstone excuses a group that is expected.
    let mut options = options();
    options.expected_groups = (20..25).map(GroupId).collect();
    for is_older in [false, true] {
        let parts = Cell::new(0);
        let mut transport = cluster.transport();
        transport.alter = if is_older { unreadable } else { smallest };
        transport.intercept = Box::new(|_, node, kind| {
            parts.set(parts.get() + u32::from(node == 1 && kind == SurveyPart::KIND));
            true
        });
        take_with(&mut transport, dir.path(), &options).unwrap();
        assert!(cuts(dir.path()).into_keys().eq([1, 21, 24]));
        assert!(is_older || parts.get() >= 3, "{parts:?}");
    }
}

#[test]
fn prune_keeps_the_newest_intact_and_verify_finds_damage() {
    let (mut cluster, dir) = started(setup(3, 2));
    let dir = dir.path();
    fill(&mut cluster);
    for _ in 0..3 {
        cluster.put(1, 1);
        compact(&mut cluster, 1);
        take(&mut cluster, dir);
    }
    let pruned = archive::prune(dir, NonZeroUsize::new(2).unwrap(), &mut |_, _| {}).unwrap();
    assert_eq!((pruned.removed.len(), pruned.files), (1, 1));
    let verify = || archive::verify(dir, None, &mut |_, _| {}).unwrap();
    assert_eq!(verify().intact, pruned.kept);

    // Both backups need the first run of group 2.
    let reader = Reader::open(dir, None).unwrap();
    let path = reader.path(&reader.groups()[1].key, &reader.groups()[1].pieces[0]);
    drop(reader);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[20_000] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let bad_files: Vec<_> = verify().bad_files.into_iter().map(|bad| (bad.path, bad.spoils)).collect();
    assert_eq!(bad_files, [(path, vec![2, 3])]);
    assert!(archive::prune(dir, NonZeroUsize::MIN, &mut |_, _| {}).is_err());
    // The next backup copies the file again, which mends the earlier ones too.
    let repaired = take(&mut cluster, dir);
    assert_eq!(verify().intact, [pruned.kept, vec![repaired.info]].concat());
}
