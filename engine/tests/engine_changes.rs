//! Change feeds, with real engines.

use futures_lite::StreamExt;
use futures_lite::future::{block_on, poll_once};
use logdrive::api::{Change, ChangesError, DiskSettings, Error, GroupOperation, PerGroup, ReadPolicy};
use logdrive::runtime::{Changes, Engine, Group, GroupClient};
use logdrive::{GroupId, LogIndex, NodeId};
use logdrive_testkit::simulated::counting_machine::Counters;
use logdrive_testkit::simulated::store::SimStore;
use logdrive_testkit::threads::{Cluster, get, set};
use logdrive_testkit_base::wait::eventually;

use crate::engine_client::{create, later, operate};
use crate::engine_groups::{range::Range, restart_all};
use crate::engine_pipelines::with_ledger;
use crate::ledger::{Ledger, row};

/// A write's index and payload, and whether it is confirmed.
type Write = (LogIndex, Vec<u8>, bool);

fn write(client: &GroupClient, payload: Vec<u8>) -> Write {
    (block_on(client.propose_by(payload.clone(), later())).unwrap().index, payload, true)
}

#[track_caller]
fn next(feed: &mut Changes) -> Result<Change, ChangesError> {
    eventually("a change", || block_on(poll_once(feed.recv())))
}

fn writes(feed: &mut Changes, count: usize) -> Vec<Write> {
    let write = |_| match next(feed) {
        Ok(Change::Write { index, payload, is_confirmed, .. }) => (index, payload, is_confirmed),
        other => panic!("{other:?}"),
    };
    (0..count).map(write).collect()
}

#[test]
fn a_feed_resumes_on_another_replica_after_its_leader_dies() {
    let mut cluster = Cluster::start(3, 2, 2);
    let (leader, mut written) = (cluster.leader(2), Vec::new());
    let other = cluster.group(leader % 3 + 1, 2);
    let mut session = block_on(other.client().open_session_by(later())).unwrap();
    let mut feed = cluster.group(leader, 2).changes(LogIndex(0));
    for n in 0..20 {
        if n == 10 {
            cluster.crash(leader);
            assert_eq!([(); 2].map(|()| block_on(feed.next())), [Some(Err(ChangesError::Stopped)), None]);
            feed = other.changes(feed.position());
        }
        assert_eq!(block_on(poll_once(feed.recv())), None);
        let (call, payload) = (session.next_call().unwrap(), set("key", &n.to_string()));
        let [index, again] = [(); 2].map(|()| {
            block_on(other.client().propose_in_session_by(call, payload.clone(), later())).unwrap().index
        });
        assert_eq!(index, again);
        written.push((index, payload, true));
        assert_eq!(writes(&mut feed, 1), written[n..]);
    }
    cluster.start_node(leader);
    assert_eq!(writes(&mut cluster.group(leader, 2).changes(LogIndex(1)), 20), written);
}

#[test]
fn slow_consumers_hold_up_no_write_and_catch_up_from_the_disk() {
    let cluster = Cluster::start(1, 1, 1);
    let group = cluster.group(1, 1);
    let mut feeds: Vec<_> = (0..8).map(|_| group.changes(LogIndex(1))).collect();
    let payloads: Vec<_> =
        (0..1500).map(|n| set(&n.to_string(), &"v".repeat(if n < 3 { 200_000 } else { 1 }))).collect();
    for chunk in payloads.chunks(100) {
        assert!(block_on(group.propose_batch(chunk.to_vec())).iter().all(Result::is_ok));
    }
    std::thread::scope(|scope| {
        for feed in &mut feeds {
            scope.spawn(|| assert!(writes(feed, 1500).iter().map(|write| &write.1).eq(&payloads)));
        }
    });
}

#[test]
fn compacted_feed_reports_first_index_and_resumes_after_read() {
    let mut cluster = Cluster::new(1, 1, 1);
    cluster.settings(1).core.snapshots.keep_trailing_entries = 3;
    let cluster = cluster.run();
    let group = cluster.group(1, 1);
    let written: Vec<_> = (0..20).map(|n| write(&group.client(), set("key", &n.to_string()))).collect();
    block_on(group.snapshot()).unwrap();
    let error = eventually("the log is cut", || next(&mut group.changes(LogIndex(1))).err());
    assert_eq!(error, ChangesError::Compacted { wanted: LogIndex(1), first: written[17].0 });
    assert_eq!(writes(&mut group.changes(written[17].0), 3), written[17..]);

    let read = block_on(group.read_by(ReadPolicy::Linearizable, get("key"), later())).unwrap();
    let last = write(&group.client(), set("key", "last"));
    assert_eq!(writes(&mut group.changes(read.index.next()), 1), [last]);
    assert_eq!(block_on(poll_once(group.changes(LogIndex(u64::MAX)).recv())), None);
}

#[test]
fn a_feed_leaves_out_duplicates_after_a_restart() {
    let mut cluster = Cluster::start(1, 1, 1);
    let (client, payload) = (cluster.engine(1).client(GroupId(1)), set("key", "value"));
    let mut session = block_on(client.open_session_by(later())).unwrap();
    let mut twice = || {
        let call = session.next_call().unwrap();
        (0..2).for_each(|_| {
            drop(block_on(client.propose_in_session_by(call, payload.clone(), later())).unwrap())
        });
    };
    twice();
    write(&client, payload.clone());
    block_on(cluster.group(1, 1).snapshot()).unwrap();
    twice();
    let last = write(&client, payload.clone());
    cluster.crash(1);
    cluster.start_node(1);
    let seen = writes(&mut cluster.group(1, 1).changes(LogIndex(1)), 4);
    assert!(seen.iter().all(|write| write.2) && seen[3] == last, "{seen:?}");
}

#[test]
fn every_replica_feeds_the_same_writes_and_replies_after_a_split_and_a_restart() {
    let (mut cluster, client) = with_ledger(3);
    let mut session = block_on(client.open_session_by(later())).unwrap();
    let mut expected = Vec::new();
    for n in 0..20 {
        if n == 10 {
            operate(&client, GroupOperation::Split { child: GroupId(11), argument: vec![5] });
        }
        let (call, payload) = (session.next_call().unwrap(), row([1, 9][n as usize % 2], n));
        let [answer, _] =
            [(); 2].map(|()| block_on(client.propose_in_session_by(call, payload.clone(), later())).unwrap());
        expected.extend((answer.group == client.id()).then_some((answer.index, payload, Some(answer.reply))));
    }
    for node in cluster.ids() {
        let group = cluster.group(node, 10);
        eventually("a snapshot of it all", || {
            block_on(group.snapshot()).ok().filter(|index| *index >= expected[14].0)
        });
    }
    restart_all::<PerGroup<Ledger>>(&mut cluster);
    for node in cluster.ids() {
        let (mut feed, mut seen) = (cluster.group(node, 10).changes(LogIndex(1)).with_marks(), Vec::new());
        loop {
            match next(&mut feed).unwrap() {
                Change::Write { index, payload, reply, is_confirmed: true, time: Some(_), .. } => {
                    seen.push((index, payload, reply))
                }
                Change::Split { .. } => assert_eq!(seen.len(), 10),
                Change::CaughtUp { .. } => break,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(seen, expected);
    }
}

#[test]
fn a_mark_follows_each_run_of_changes() {
    let cluster = Cluster::start(1, 1, 1);
    let (group, mut index) = (cluster.group(1, 1), LogIndex(0));
    let [mut feed, mut ahead] = [0, 1000].map(|from| group.changes(LogIndex(from)).with_marks());
    for _ in 0..3 {
        assert!(matches!(next(&mut feed), Ok(Change::CaughtUp { index: mark, .. }) if mark >= index));
        assert_eq!([&mut feed, &mut ahead].map(|feed| block_on(poll_once(feed.recv()))), [None, None]);
        index = write(&group.client(), set("key", "value")).0;
        assert_eq!(writes(&mut feed, 1)[0].0, index);
    }
}

#[test]
fn a_consumer_holds_the_log_up_to_its_bound() {
    let mut cluster = Cluster::new(1, 1, 1);
    cluster.settings(1).core.snapshots.keep_trailing_entries = 0;
    let mut cluster = cluster.run();
    let fill = |group: &Group, count| -> Vec<_> {
        let written = (0..count).map(|_| write(&group.client(), set("key", &"v".repeat(1000)))).collect();
        block_on(group.snapshot()).unwrap();
        written
    };
    let is_cut_at =
        |group: &Group, index| eventually("the log is cut", || next(&mut group.changes(index)).err());
    let group = cluster.group(1, 1);
    let hold = |group: &Group, name: &str, position| {
        block_on(group.client().hold_changes_by(name, position, 100_000, later()))
    };
    assert_eq!(hold(&group, "", LogIndex(1)).unwrap_err().error, Error::BadConsumer);
    hold(&group, "mirror", LogIndex(1)).unwrap();
    let mut written = fill(&group, 20);
    hold(&group, "mirror", written[10].0).unwrap();
    written.extend(fill(&group, 20));
    cluster.crash(1);
    cluster.start_node(1);

    let group = cluster.group(1, 1);
    written.extend(fill(&group, 20));
    let consumers = block_on(group.consumers()).unwrap();
    assert!(matches!(&consumers[..], [only] if only.name == "mirror" && only.position == written[10].0));
    is_cut_at(&group, written[9].0);
    assert_eq!(writes(&mut group.changes(written[10].0), 50), written[10..]);
    fill(&group, 60);
    is_cut_at(&group, written[10].0);
    is_cut_at(&group, fill(&group, 2)[0].0);
    block_on(group.client().release_changes_by("mirror", later())).unwrap();
    assert_eq!(block_on(group.consumers()).unwrap(), []);
}

#[test]
fn holds_of_many_groups_end_before_they_fill_the_log() {
    const GROUPS: u64 = 8;
    let mut cluster = Cluster::new(1, 1, GROUPS);
    cluster.settings(1).core.wal.budget_bytes = 24 << 20;
    let cluster = cluster.run();
    let groups: Vec<Group> = (1..=GROUPS).map(|group| cluster.group(1, group)).collect();
    for group in &groups {
        block_on(group.client().hold_changes_by("mirror", LogIndex(1), u64::MAX, later())).unwrap();
    }
    // Each group stays within its own bound of 4 MiB, but together they exceed the budget.
    let payload = set("key", &"v".repeat(100_000));
    for group in groups.iter().cycle().take(36 * groups.len()) {
        eventually("the log has room", || block_on(group.propose(payload.clone())).ok());
    }
    let is_cut =
        |group: &Group| matches!(next(&mut group.changes(LogIndex(1))), Err(ChangesError::Compacted { .. }));
    assert!(groups.iter().any(is_cut));
}

#[test]
fn a_child_holds_its_log_for_the_consumers_of_its_parent() {
    let mut cluster = Cluster::new(1, 1, 1);
    cluster.settings(1).core.snapshots.keep_trailing_entries = 0;
    let machine = Counters(SimStore::default(), DiskSettings::default());
    let on_disk = Engine::start_on_disk(cluster.settings(1).clone(), None, machine, Vec::new());
    let mut other = Cluster::new(1, 1, 1);
    other.settings(1).core.snapshots.keep_trailing_entries = 0;
    restart_all::<PerGroup<Ledger>>(&mut other);
    cluster.engines[0] = Some(on_disk.unwrap());
    for cluster in [cluster, other] {
        let parent = create(&cluster, 1, &[1]);
        block_on(parent.hold_changes_by("mirror", LogIndex(1), 1 << 20, later())).unwrap();
        operate(&parent, GroupOperation::Split { child: GroupId(11), argument: vec![5] });
        let child = cluster.group(1, 11);
        let written: Vec<_> = (0..9).map(|_| write(&child.client(), b"#abcd".to_vec())).collect();
        block_on(child.snapshot()).unwrap();
        let position = block_on(child.consumers()).unwrap()[0].position;
        assert_eq!(writes(&mut child.changes(position), 9), written);
    }
}

#[test]
fn feed_reports_split_omits_moved_writes_and_ends_with_replica() {
    let mut cluster = Cluster::steady(2, 1, 1);
    restart_all::<PerGroup<Range>>(&mut cluster);
    let (parent, upper) = (create(&cluster, 1, &[1]), GroupId(11));
    let before = write(&parent, vec![9, 1]);
    operate(&parent, GroupOperation::Split { child: upper, argument: vec![5] });
    let (moved, kept) = (write(&parent, vec![9, 2]), write(&parent, vec![1, 3]));

    let mut feed = cluster.group(1, parent.id().0).changes(LogIndex(1));
    assert_eq!(writes(&mut feed, 1), [before]);
    let Ok(Change::Split { index, child, argument, .. }) = next(&mut feed) else { panic!("no split") };
    assert_eq!((child, argument), (upper, vec![5]));
    assert_eq!(writes(&mut feed, 1), [kept]);
    let mut child_feed = cluster.group(1, upper.0).changes(index.next());
    assert_eq!(writes(&mut child_feed, 1), [moved]);

    assert_eq!(block_on(poll_once(feed.recv())), None);
    operate(&parent, GroupOperation::Remove);
    operate(&parent.for_group(upper), GroupOperation::Move { voters: vec![NodeId(2)] });
    assert_eq!(next(&mut feed), Err(ChangesError::Removed));
    assert_eq!(next(&mut child_feed), Err(ChangesError::NoReplica));
}

#[test]
fn on_disk_feed_omits_duplicates_and_resumes_after_restart() {
    let (mut cluster, store) = (Cluster::new(1, 1, 1), SimStore::default());
    let mut start = || {
        let machine = Counters(store.clone(), DiskSettings::default());
        let engine = Engine::start_on_disk(cluster.settings(1).clone(), None, machine, Vec::new()).unwrap();
        cluster.settings(1).bootstrap = false;
        (engine.group(GroupId(1)).unwrap(), engine)
    };
    let (group, engine) = start();
    let (client, mut feed) = (group.client(), group.changes(LogIndex(1)));
    let call = block_on(client.open_session_by(later())).unwrap().next_call().unwrap();
    let [first, _] =
        [(); 2].map(|()| block_on(client.propose_in_session_by(call, b"#a".to_vec(), later())).unwrap());
    let (second, unread) = (write(&client, b"#b".to_vec()), write(&client, b"#c".to_vec()));
    assert_eq!(writes(&mut feed, 2), [(first.index, b"#a".to_vec(), true), second]);
    engine.shutdown().unwrap();

    let (group, _engine) = start();
    let last = write(&group.client(), b"#d".to_vec());
    assert_eq!(writes(&mut group.changes(feed.position()), 2), [unread, last]);
    let mut feed = group.changes(LogIndex(1));
    assert!(matches!(next(&mut feed), Ok(Change::Write { reply, .. }) if reply == Some(first.reply)));
    assert_eq!(writes(&mut feed, 1)[0].1, b"#b");
}
