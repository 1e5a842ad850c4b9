//! Backups that are written entry by entry, and restores that must be refused.

use std::path::{Path, PathBuf};

use futures_lite::future::{block_on, poll_once};
use logdrive::api::{ChangesError, Error, ReadPolicy};
use logdrive::maintenance::archive::{ArchiveError, GroupKey, Reader, Source, Writer};
use logdrive::node::{LEVEL_MAX, NodeError};
use logdrive::runtime::{RestoreError, StartError};
use logdrive::wire::EntryKind;
use logdrive_shard::{GroupId, Intent, LogEnd, LogIndex, Membership, NodeId, Term};
use logdrive_testkit::temp_dir;
use logdrive_testkit::threads::CLUSTER;
use logdrive_testkit_base::wait::{eventually, until};

use super::common::{Machines, add, count, new_cluster, options, restore_all, restore_node};
use crate::engine_client::later;

type Log = Vec<(EntryKind, Vec<u8>)>;

/// A leader's no-op, and a write of each key.
fn log(keys: &[u8]) -> Log {
    let writes = keys.iter().map(|key| (EntryKind::Payload, vec![b'#', *key]));
    [(EntryKind::Empty, Vec::new())].into_iter().chain(writes).collect()
}

/// Adds a backup with these logs for the groups 1, 2 and so on.
fn write_backup(dir: &Path, logs: &[Log]) {
    let source = Source {
        cluster: CLUSTER,
        incarnations: vec![1],
        runs: vec![1],
        level: LEVEL_MAX,
        configured_groups: logs.len() as u64,
    };
    let mut writer = Writer::open(dir, source).unwrap().without_syncs();
    for (group, log) in (1..).map(GroupId).zip(logs) {
        let key = GroupKey { group, origin: Vec::new() };
        let mut run = writer.begin_entries(&key, LogEnd::default()).unwrap();
        log.iter().for_each(|(kind, payload)| run.push(*kind, Term(1), payload).unwrap());
        let pieces = if log.is_empty() { Vec::new() } else { vec![writer.end_entries(run).unwrap()] };
        writer.add_group(key, pieces).unwrap();
    }
    writer.finish(1_800_000_000_000).unwrap();
}

fn file_of_group(dir: &Path, group: usize) -> PathBuf {
    let reader = Reader::open(dir, None).unwrap();
    let group = &reader.groups()[group - 1];
    reader.path(&group.key, &group.pieces[0])
}

fn is_node_error(error: &StartError, is_expected: fn(&NodeError) -> bool) -> bool {
    matches!(error, StartError::Node(error) if is_expected(error))
}

#[test]
fn logs_without_snapshots_are_restored_on_some_of_the_nodes() {
    let backups = temp_dir();
    write_backup(backups.path(), &[log(b"aab"), Vec::new(), log(b"c")]);
    for is_on_disk in [false, true] {
        let mut cluster = new_cluster(3, 2, 3);
        let restored = restore_all(&cluster, backups.path(), &options(None, Some(2)));
        assert!(restored.iter().all(|node| node.groups == 2));
        Machines::new(is_on_disk).restart(&mut cluster);
        assert_eq!([add(&cluster, 1, b'a'), add(&cluster, 2, b'a'), add(&cluster, 3, b'c')], [3, 1, 2]);
    }
}

#[test]
fn split_is_repeated_although_the_machine_would_now_refuse_it() {
    let old = Membership::founding(&[NodeId(7), NodeId(8)]).unwrap();
    let (child, argument) = (GroupId(5), b"m".to_vec());
    let configuration = |intent| (EntryKind::Config, old.with_intent(intent).encode());
    let mut entries = log(b"az");
    entries.push(configuration(Some(Intent::Reserve { child, argument: argument.clone() })));
    entries.extend(log(b"!"));
    entries.push(configuration(Some(Intent::Split { child, argument, reserved_at: LogIndex(4) })));
    entries.push(configuration(None));
    let (backups, mut cluster) = (temp_dir(), new_cluster(1, 1, 1));
    write_backup(backups.path(), &[entries]);
    restore_all(&cluster, backups.path(), &options(None, None));
    Machines::InMemory.restart(&mut cluster);
    assert_eq!(count(&cluster, 1, b'a'), (1, 1));
    let moved = block_on(cluster.group(1, 1).read(ReadPolicy::Linearizable, b"#z".to_vec()));
    assert!(matches!(moved, Err(Error::Moved { group }) if group == child), "{moved:?}");
}

#[test]
fn two_restores_of_one_backup_refuse_each_others_sessions_and_feed_positions() {
    let backups = temp_dir();
    write_backup(backups.path(), &[log(b"a")]);
    let start = |id| {
        let mut cluster = new_cluster(1, 1, 1);
        cluster.settings(1).cluster = CLUSTER + id;
        restore_all(&cluster, backups.path(), &options(None, None));
        Machines::InMemory.restart(&mut cluster);
        cluster
    };
    // Each order has the position on another side of the log. The feed may arrive before the jump, or after it.
    for (one, other) in [(1, 2), (2, 1)] {
        let one = start(one);
        let mut session = block_on(one.group(1, 1).client().open_session_by(later())).unwrap();
        let other = start(other);
        let group = other.group(1, 1);
        for mut feed in [(); 2].map(|()| group.changes(LogIndex(session.id()))) {
            let change = eventually("an answer", || block_on(poll_once(feed.recv())));
            assert!(matches!(change, Err(ChangesError::Compacted { .. })), "{change:?}");
        }
        let call = session.next_call().unwrap();
        let reply = block_on(group.client().propose_in_session_by(call, b"#a".to_vec(), later()));
        assert!(matches!(reply, Err(Error::UnknownSession { .. })), "{reply:?}");
    }
}

#[test]
fn entries_may_exceed_the_new_nodes_log_budget() {
    let mut entries = log(b"");
    entries.extend(vec![(EntryKind::Payload, [&b"#a"[..], &[0; 100_000]].concat()); 300]);
    let backups = temp_dir();
    write_backup(backups.path(), &[entries]);
    for is_on_disk in [false, true] {
        let mut cluster = new_cluster(1, 1, 1);
        cluster.settings(1).core.wal.budget_bytes = 16 << 20;
        restore_all(&cluster, backups.path(), &options(None, None));
        Machines::new(is_on_disk).restart(&mut cluster);
        assert_eq!(count(&cluster, 1, b'a'), (1, 300));
        eventually("room in the log", || block_on(cluster.group(1, 1).propose(b"#b".to_vec())).ok());
    }
}

#[test]
fn wrong_settings_are_refused_before_the_directory_exists() {
    let (backups, cluster) = (temp_dir(), new_cluster(1, 1, 1));
    let refusal = |change: fn(&mut logdrive::runtime::NodeSettings), backup, replicas| {
        let mut settings = cluster.settings[0].clone();
        change(&mut settings);
        let error = restore_node(&settings, backups.path(), &options(backup, replicas)).unwrap_err();
        assert!(!settings.dir.exists());
        error
    };
    assert!(matches!(refusal(|_| (), None, None), RestoreError::Archive(ArchiveError::Empty { .. })));
    write_backup(backups.path(), &[log(b"a")]);
    assert!(matches!(
        refusal(|_| (), Some(2), None),
        RestoreError::Archive(ArchiveError::NoSuchBackup { .. })
    ));
    assert!(matches!(refusal(|new| new.cluster = CLUSTER, None, None), RestoreError::SameCluster { .. }));
    assert!(matches!(refusal(|new| new.groups = 2, None, None), RestoreError::OtherGroups { backup: 1, .. }));
    assert!(matches!(refusal(|new| new.cores = 0, None, None), RestoreError::Node(_)));
    for replicas in [0, 2] {
        assert!(matches!(refusal(|_| (), None, Some(replicas)), RestoreError::Replicas { .. }));
    }
}

#[test]
fn damaged_backup_never_serves_and_the_restore_can_be_repeated() {
    let (backups, mut cluster) = (temp_dir(), new_cluster(2, 1, 3));
    write_backup(backups.path(), &[log(b"a"), log(b"b"), log(b"c")]);
    let (path, options) = (file_of_group(backups.path(), 3), options(None, Some(1)));
    let intact = std::fs::read(&path).unwrap();
    std::fs::write(&path, [&intact[..intact.len() - 1], b"x"].concat()).unwrap();
    // Node 1 has written group 1 by then, and node 2 does not even get group 3.
    for settings in &mut cluster.settings {
        let error = restore_node(settings, backups.path(), &options).unwrap_err();
        assert!(
            matches!(&error, RestoreError::Archive(ArchiveError::BadFile { path: bad, .. }) if *bad == path)
        );
        for bootstrap in [true, false] {
            settings.bootstrap = bootstrap;
            let error = Machines::InMemory.start(settings).unwrap_err();
            assert!(
                is_node_error(&error, |error| matches!(error, NodeError::RestoreUnfinished { .. })),
                "{error}"
            );
        }
    }
    std::fs::write(&path, intact).unwrap();
    for was_done in [false, true] {
        assert!(restore_all(&cluster, backups.path(), &options).iter().all(|node| node.was_done == was_done));
    }
    Machines::InMemory.restart(&mut cluster);
    assert_eq!(
        [count(&cluster, 1, b'a'), count(&cluster, 2, b'b'), count(&cluster, 3, b'c')],
        [(1, 1), (2, 1), (3, 1)]
    );
}

#[test]
fn data_is_never_overwritten() {
    let (backups, mut cluster) = (temp_dir(), new_cluster(1, 1, 1));
    write_backup(backups.path(), &[log(b"a")]);
    write_backup(backups.path(), &[log(b"aa")]);
    let settings = cluster.settings[0].clone();
    let assert_refused = |backup| match restore_node(&settings, backups.path(), &options(Some(backup), None))
    {
        Err(RestoreError::Node(error))
            if is_node_error(&error, |error| matches!(error, NodeError::NotEmpty { .. })) => {}
        other => panic!("{other:?}"),
    };
    std::fs::create_dir_all(settings.dir.join("core-0")).unwrap();
    assert_refused(1);
    std::fs::remove_dir(settings.dir.join("core-0")).unwrap();
    restore_all(&cluster, backups.path(), &options(Some(1), None));
    assert_refused(2);
    Machines::InMemory.restart(&mut cluster);
    assert_eq!(add(&cluster, 1, b'a'), 2);
    cluster.shutdown(1);
    assert_refused(1);
    Machines::InMemory.restart(&mut cluster);
    assert_eq!(count(&cluster, 1, b'a'), (1, 2));
}

#[test]
fn nodes_of_another_restore_or_of_a_bootstrap_are_refused() {
    let (backups, mut cluster) = (temp_dir(), new_cluster(3, 1, 1));
    write_backup(backups.path(), &[log(b"a")]);
    write_backup(backups.path(), &[log(b"b")]);
    for node in 1..=2 {
        restore_node(cluster.settings(node), backups.path(), &options(Some(node.into()), None)).unwrap();
    }
    cluster.settings(3).bootstrap = true;
    Machines::InMemory.restart(&mut cluster);
    until("each pair has refused each other", || {
        let refusals = cluster.running().flat_map(|(_, engine)| engine.peers());
        let refusals =
            refusals.filter(|peer| peer.refused.as_ref().is_some_and(|why| why.contains("the same restore")));
        refusals.count() >= 3
    });
    assert!(cluster.running().all(|(_, engine)| engine.peers().iter().all(|peer| peer.links == 0)));
}
