//! Merging groups, in memory and on disk. Group 10, led by node 1, has the key 1. It absorbs group 11, which node 2 leads and which has the
//! keys from 5 on.

use std::sync::{Arc, OnceLock};

use logdrive::api::GroupOperation::Remove;
use logdrive::api::{
    Busy, Change, ChangesError, DiskSettings, Error, MERGE_BYTES_MAX, MergeRefusal, ReadPolicy, Shortage,
    StateRoom,
};
use logdrive::core::{ChangeBatch, Event, FeedRequest};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive::wire::{FrameView, VERSION_MAX};
use logdrive_shard::{GroupId, Intent, LogIndex, MemberStep, MembershipChange, Moment, NodeId, SessionOp};
use logdrive_testkit::simulated::groups::{by_id, create, dynamic, merge, move_to, split};
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms};
use logdrive_testkit_base::sweep::is_full;

use crate::core_sessions::command;

pub(crate) const MOVED: Error = Error::Moved { group: GroupId(10) };
const LOCAL: ReadPolicy = ReadPolicy::Local { min_index: LogIndex(0), max_wait: std::time::Duration::ZERO };

/// A parcel takes several entries.
pub(crate) fn in_memory(nodes: u32) -> Setup {
    let mut setup = Setup { level: LEVEL_WITH_LIMITS, ..dynamic(nodes) };
    setup.settings.snapshots.keep_trailing_entries = 0;
    setup.settings.wal.segment_bytes = 256 << 10;
    setup.settings.wal.payload_bytes_max = 4 << 10;
    setup.settings.wal.batch_bytes_max = 16 << 10;
    setup
}

fn on_disk(nodes: u32) -> Setup {
    let mut disk = DiskSettings::default();
    disk.sync_interval = ms(20);
    Setup { on_disk: Some(disk), ..in_memory(nodes) }
}

pub(crate) fn setups(nodes: u32) -> [Setup; 2] {
    [in_memory(nodes), on_disk(nodes)]
}

/// The key 1 was written once, and the key 9 twice: before the split and after it.
pub(crate) fn halves(setup: Setup) -> Cluster {
    let mut cluster = Cluster::with_group(setup);
    cluster.must_operate(10, split(11, 5));
    cluster.put(11, 9);
    for key in 20..28 {
        let payload = &[&[b'#', key][..], &[0; 1_500]].concat();
        let write = |port, token| Event::Propose { port, token, slot: by_id(11), payload };
        cluster.call_leader(11, write).result.unwrap();
    }
    cluster.run_until(ms(20_000), |cluster| (cluster.leading(10), cluster.leading(11)) == (Some(1), Some(2)));
    cluster.run_for(ms(100));
    cluster
}

#[track_caller]
pub(crate) fn settle(cluster: &mut Cluster, group: u64) {
    if cluster.setup.on_disk.is_some() { cluster.converge(group) } else { _ = cluster.settle_group(group) }
}

#[track_caller]
pub(crate) fn assert_merged(cluster: &mut Cluster, count_of_9: u64) {
    cluster.run_until(ms(60_000), |cluster| cluster.hosts(11).is_empty());
    settle(cluster, 10);
    assert_eq!([1, 9, 27].map(|key| cluster.count(10, key)), [Ok(1), Ok(count_of_9), Ok(1)]);
    for node in cluster.running().into_iter().filter(|node| *node <= 3) {
        for token in [cluster.begin_put(node, 11, 9), cluster.begin_count(node, 11, 9, LOCAL)] {
            assert_eq!(cluster.wait(node, token).result, Err(MOVED), "node {node}");
        }
    }
}

#[track_caller]
pub(crate) fn assert_apart(cluster: &mut Cluster) {
    settle(cluster, 10);
    settle(cluster, 11);
    assert_eq!(
        (cluster.count(10, 1), cluster.count(10, 9)),
        (Ok(1), Err(Error::Moved { group: GroupId(11) }))
    );
    assert_eq!(cluster.count(11, 9), Ok(2));
}

/// Runs until a node's last configuration of a group has an intent whose name is `step`.
pub(crate) fn reach(cluster: &mut Cluster, node: u32, group: u64, step: &str) {
    let is_step = |intent: Intent| format!("{intent:?}").starts_with(step);
    cluster.run_until(ms(10_000), |cluster| cluster.intent(node, group).is_some_and(is_step));
}

/// From now on, node 3 gets no entries of a group.
pub(crate) fn hide_from_3(cluster: &mut Cluster, group: u64) {
    let slot = cluster.core(3).slot_of(GroupId(group)).unwrap().0;
    cluster.tamper = Some(Box::new(move |_, (_, to), frame| {
        let view = FrameView::parse(&frame, VERSION_MAX).unwrap();
        let is_hidden = to == 3 && view.appends().any(|(address, ..)| address.slot == slot);
        if is_hidden { Vec::new() } else { vec![frame] }
    }));
}

pub(crate) fn refused(why: MergeRefusal) -> Result<(), Error> {
    Err(Error::MergeRefused { why })
}

pub(crate) fn why_busy<T>(result: Result<T, Error>) -> Option<Busy> {
    if let Err(Error::Busy { why, .. }) = result { Some(why) } else { None }
}

/// Leaves group 11 frozen, until the frames of node 1 are let through again.
pub(crate) fn freeze(cluster: &mut Cluster) -> u64 {
    let token = cluster.begin(1, 10, merge(11));
    reach(cluster, 2, 11, "Freeze");
    [2, 3].into_iter().for_each(|node| cluster.hold(1, node));
    cluster.run_for(ms(20));
    token
}

pub(crate) fn release(cluster: &mut Cluster) {
    [2, 3].into_iter().for_each(|node| cluster.unhold(1, node));
}

fn snapshot_bytes_sent(cluster: &mut Cluster) -> u64 {
    (1..=3).map(|node| cluster.core(node).transfer_counters().bytes_sent).sum()
}

/// Holds the log of group 11 for a feed.
fn hold(cluster: &mut Cluster, position: LogIndex) {
    try_hold(cluster, 11, "index", position, 1 << 20).unwrap();
}

pub(crate) fn try_hold(
    cluster: &mut Cluster,
    group: u64,
    name: &str,
    position: LogIndex,
    bytes_max: u64,
) -> Result<(), Error> {
    let request = logdrive::api::Request::hold_changes(name, position, bytes_max);
    let kind = logdrive::runtime::Route::of(GroupId(group), &request).kind().unwrap();
    let node = cluster.leading(group).unwrap();
    cluster.call(node, |port, token| kind.event(port, token, by_id(group), name.as_bytes())).result.map(drop)
}

#[test]
fn merge_reunites_the_keys_and_can_be_repeated() {
    for mut cluster in setups(3).map(halves) {
        let began = cluster.now;
        assert_eq!(cluster.operate(1, 10, merge(11)), Ok(()));
        assert!(cluster.now - began < 150 * MS, "{} ms", (cluster.now - began) / MS);
        assert_eq!(cluster.count(11, 9), Err(MOVED));
        assert_merged(&mut cluster, 2);
        assert_eq!(snapshot_bytes_sent(&mut cluster), 0);
        cluster.must_operate(10, split(12, 5));
        cluster.put(12, 9);
        cluster.must_operate(10, merge(12));
        cluster.power_cycle();
        cluster.insist_on(10, merge(11));
        assert_merged(&mut cluster, 3);
    }
}

#[test]
fn frozen_group_takes_no_write_session_entry_or_read() {
    for mut cluster in setups(3).map(halves) {
        let session = cluster.in_session(11, SessionOp::Open).unwrap();
        let merging = freeze(&mut cluster);
        let mut tokens = vec![(2, cluster.begin_put(2, 11, 9))];
        for op in [SessionOp::Open, SessionOp::KeepAlive { session }, command(session, 1, b"#\x09")] {
            tokens
                .push((2, cluster.ask(2, |port, token| Event::Session { port, token, slot: by_id(11), op })));
        }
        for (node, policy) in [
            (2, ReadPolicy::Linearizable),
            (2, ReadPolicy::LeaderLease),
            (3, ReadPolicy::Follower),
            (3, LOCAL),
        ] {
            tokens.push((node, cluster.begin_count(node, 11, 9, policy)));
        }
        for (node, token) in tokens {
            assert_eq!(why_busy(cluster.wait(node, token).result), Some(Busy::Merging), "token {token}");
        }
        release(&mut cluster);
        cluster.wait(1, merging).result.unwrap();
        assert_merged(&mut cluster, 2);
    }
}

#[test]
fn write_before_the_freeze_is_merged_although_the_left_leader_applies_it_late() {
    let mut cluster = halves(on_disk(3));
    cluster.workers(1).stalled.insert(11);
    (0..3).for_each(|_| cluster.put(11, 9));
    let merging = cluster.begin(1, 10, merge(11));
    cluster.run_for(ms(200));
    assert!(matches!(cluster.intent(1, 10), Some(Intent::PrepareMerge { .. })));
    cluster.workers(1).stalled.clear();
    cluster.wait(1, merging).result.unwrap();
    assert_merged(&mut cluster, 5);
}

#[test]
fn merging_groups_keep_their_members_and_join_nothing_else() {
    let mut cluster = halves(in_memory(4));
    cluster.operate(1, 12, create(&[1, 2, 3])).unwrap();
    let merging = freeze(&mut cluster);
    let change = &MembershipChange::of(&[MemberStep::AddLearner(NodeId(4))]);
    for (node, group) in [(1, 10), (2, 11)] {
        for operation in [Remove, move_to(&[1, 2, 4]), merge(12)] {
            assert_eq!(why_busy(cluster.operate(node, group, operation)), Some(Busy::Merging));
        }
        assert_eq!(
            why_busy(
                cluster
                    .call(node, |port, token| Event::Change { port, token, slot: by_id(group), change })
                    .result
            ),
            Some(Busy::ChangePending)
        );
    }
    let (leader, splitting) = (cluster.leading(12).unwrap(), cluster.begin(2, 11, split(13, 7)));
    let rival = cluster.begin(leader, 12, merge(11));
    release(&mut cluster);
    cluster.wait(1, merging).result.unwrap();
    assert_eq!(why_busy(cluster.wait(2, splitting).result), Some(Busy::Merging));
    assert_eq!(cluster.wait(leader, rival).result, Err(Error::GroupRemoved { group: GroupId(11) }));
    assert_merged(&mut cluster, 2);
}

#[test]
fn groups_that_want_to_absorb_each_other_both_serve_on() {
    let mut cluster = halves(in_memory(3));
    let tokens = [(1, cluster.begin(1, 10, merge(11))), (2, cluster.begin(2, 11, merge(10)))];
    reach(&mut cluster, 2, 11, "PrepareMerge");
    assert_eq!(cluster.count(11, 9), Ok(2));
    let results = tokens.map(|(node, token)| cluster.wait(node, token).result.map(drop));
    assert_eq!(results, [refused(MergeRefusal::Stalled); 2]);
    assert_apart(&mut cluster);
}

#[test]
fn merge_is_called_off_in_time_if_the_left_leader_gets_no_parcel() {
    let mut cluster = halves(on_disk(3));
    cluster.workers(1).stalled.insert(11);
    let (began, shard) = (cluster.now, cluster.setup.settings.shard.clone());
    assert_eq!(cluster.operate(1, 10, merge(11)), refused(MergeRefusal::Stalled));
    cluster.put(11, 7);
    assert!(u128::from(cluster.now - began) < 5 * (shard.election_base + shard.election_spread).as_nanos());
    cluster.workers(1).stalled.clear();
    assert_apart(&mut cluster);
    cluster.must_operate(10, merge(11));
    assert_eq!(cluster.count(10, 7), Ok(1), "the second attempt takes no parcel of the first");
}

#[test]
fn refused_merge_gives_its_reason_and_changes_nothing() {
    for setup in setups(4) {
        let mut cluster = halves(Setup { groups: 2, ..setup });
        cluster.must_operate(1, split(12, 5));
        cluster.must_operate(11, split(13, 100));
        cluster.operate(1, 14, create(&[1, 2, 4])).unwrap();
        for (right, result) in [
            (13, refused(MergeRefusal::NotNeighbours)),
            (10, refused(MergeRefusal::NotNeighbours)),
            (12, refused(MergeRefusal::OtherRoot)),
            (14, refused(MergeRefusal::OtherVoters)),
            (99, refused(MergeRefusal::OtherVoters)),
            (2, Err(Error::BadGroupId { group: GroupId(2), first: GroupId(3) })),
        ] {
            assert_eq!(cluster.operate(1, 10, merge(right)), result, "group {right}");
        }
        cluster.put(13, 200);
        assert_apart(&mut cluster);
    }
    let mut cluster = halves(in_memory(3));
    cluster.core(1).journal().extra_bytes.set(1_000);
    cluster.core(3).set_state_room(|| StateRoom::new(0, 0));
    let no_room = cluster.operate(1, 10, merge(11));
    assert!(matches!(
        no_room,
        Err(Error::NoRoomForGroup { node: NodeId(3), shortage: Shortage::Memory, .. })
    ));
    let (bytes, limit) = (MERGE_BYTES_MAX + 1, MERGE_BYTES_MAX);
    cluster.core(1).journal().extra_bytes.set(bytes);
    assert_eq!(cluster.operate(1, 10, merge(11)), refused(MergeRefusal::TooLarge { bytes, limit }));
    cluster.core(1).journal().cannot_split.set(true);
    assert_eq!(cluster.operate(1, 10, merge(11)), Err(Error::Unsupported { method: "supports_merges" }));
    let mut old = Cluster::with_group(dynamic(3));
    assert_eq!(old.operate(1, 10, merge(11)), Err(Error::NeedsLevel { level: LEVEL_WITH_LIMITS }));
}

#[test]
fn index_of_a_key_never_goes_back() {
    for mut cluster in setups(3).map(halves) {
        for _ in 0..10 {
            let tokens: Vec<_> = (0..500).map(|_| cluster.begin_put(2, 11, 8)).collect();
            cluster.all_succeed(2, tokens);
        }
        let read = |cluster: &mut Cluster, node, group| {
            let token = cluster.begin_count(node, group, 9, ReadPolicy::Linearizable);
            cluster.wait(node, token).result.unwrap()
        };
        let before = read(&mut cluster, 2, 11);
        let merging = cluster.begin(1, 10, merge(11));
        reach(&mut cluster, 2, 11, "Freeze");
        let filled = cluster.replica_status(1, 10).unwrap().raft.last;
        assert!(filled.0 > 900, "the right group serves while the left catches up from {filled}");
        cluster.wait(1, merging).result.unwrap();
        assert!(read(&mut cluster, 1, 10) > before);
        assert_eq!(cluster.count(10, 8), Ok(5_000));
    }
}

#[test]
fn right_leader_that_is_cut_off_serves_no_read_after_the_left_has_written() {
    let mut cluster = halves(in_memory(3));
    let lease_read = |cluster: &mut Cluster| cluster.begin_count(2, 11, 9, ReadPolicy::LeaderLease);
    // A leader by transfer has no lease at first.
    for _ in 0..20 {
        lease_read(&mut cluster);
        cluster.run_for(ms(50));
    }
    let links = [(1, 2), (2, 1), (3, 2), (2, 3)];
    links.into_iter().for_each(|(from, to)| cluster.hold(from, to));
    let token = lease_read(&mut cluster);
    cluster.wait(2, token).result.expect("it has a lease");
    cluster.insist_on(10, merge(11));
    cluster.put(10, 9);
    let token = lease_read(&mut cluster);
    assert!(cluster.wait(2, token).result.is_err());
    links.into_iter().for_each(|(from, to)| cluster.unhold(from, to));
    assert_merged(&mut cluster, 3);
}

#[test]
fn freeze_waits_for_a_lease_that_a_program_holds() {
    let mut cluster = halves(in_memory(3));
    let take_lease = |cluster: &mut Cluster| {
        let now = Moment(cluster.now);
        let lease = cluster.core(2).take_lease(now, by_id(11));
        cluster.wake(2);
        lease.map_or(Moment(0), |lease| lease.end)
    };
    for _ in 0..1_000 {
        if take_lease(&mut cluster) > Moment(cluster.now).after(ms(100)) {
            break;
        }
        cluster.run_for(ms(2));
    }
    let (mut end, merging) = (take_lease(&mut cluster), cluster.begin(1, 10, merge(11)));
    assert!(end > Moment(cluster.now).after(ms(100)));
    while cluster.intent(2, 11).is_none() {
        assert_eq!(cluster.answer(1, merging), None);
        end = end.max(take_lease(&mut cluster));
        cluster.run_for(ms(1));
    }
    assert!(Moment(cluster.now) >= end);
    cluster.wait(1, merging).result.unwrap();
}

#[test]
fn right_group_stays_frozen_while_the_deciding_entries_may_commit() {
    for (step, is_replicated) in [("CommitMerge", false), ("CommitMerge", true), ("Absorb", true)] {
        let mut cluster = halves(in_memory(3));
        cluster.begin(1, 10, merge(11));
        reach(&mut cluster, if is_replicated { 2 } else { 1 }, 10, step);
        cluster.partition(&[&[1], &[2, 3]]);
        while cluster.intent(2, 11).is_some_and(|intent| matches!(intent, Intent::Freeze { .. })) {
            let token = cluster.begin_put(2, 11, 9);
            assert!(cluster.wait(2, token).result.is_err());
            cluster.run_for(ms(20));
        }
        assert!(matches!(cluster.intent(2, 11), Some(Intent::Merged { .. })), "{step}");
        cluster.heal();
        assert_merged(&mut cluster, 2);
    }
}

#[test]
fn left_group_keeps_its_word_until_the_right_has_committed_it() {
    let mut cluster = halves(in_memory(3));
    cluster.begin(1, 10, merge(11));
    reach(&mut cluster, 1, 10, "CommitMerge");
    // The right group has to elect another leader, and the left one goes on meanwhile.
    cluster.vanish(2);
    assert_merged(&mut cluster, 2);
    cluster.start(2);
    assert_merged(&mut cluster, 2);
}

#[test]
fn right_group_keeps_its_state_until_a_replica_has_applied_the_merge() {
    let mut cluster = halves(on_disk(3));
    cluster.begin(1, 10, merge(11));
    reach(&mut cluster, 1, 10, "CommitMerge");
    (1..=3).for_each(|node| _ = cluster.workers(node).stalled.insert(10));
    cluster.run_for(ms(3_000));
    assert!(matches!(cluster.intent(2, 11), Some(Intent::Freeze { .. })));
    (1..=3).for_each(|node| cluster.workers(node).stalled.clear());
    assert_merged(&mut cluster, 2);
}

#[test]
fn replica_that_skips_the_merge_with_a_snapshot_discards_the_right_group() {
    for mut setup in setups(3) {
        setup.settings.snapshots.group_log_bytes_max = 32 << 10;
        let mut cluster = halves(setup);
        cluster.kill(3);
        cluster.must_operate(10, merge(11));
        (0..600).for_each(|_| cluster.put(10, 2));
        assert_merged(&mut cluster, 2);
        [1, 2].into_iter().for_each(|node| _ = cluster.snapshot(node, by_id(10)));
        cluster.start(3);
        assert_merged(&mut cluster, 2);
        assert!(snapshot_bytes_sent(&mut cluster) > 0);
        cluster.run_for(ms(5_000));
        assert!(cluster.core(3).slot_of(GroupId(11)).is_none() && !cluster.has_stored(3, 11));
    }
}

#[test]
fn follower_that_learns_of_the_freeze_late_serves_no_waiting_read() {
    let [memory, on_disk] = setups(3);
    for (setup, has_snapshot) in [(memory.clone(), false), (memory, true), (on_disk, false)] {
        let mut cluster = halves(setup);
        hide_from_3(&mut cluster, 11);
        cluster.put(11, 8);
        cluster.put(11, 8);
        // This keeps the group from being removed.
        let last = cluster.replica_status(2, 11).unwrap().raft.last;
        hold(&mut cluster, last);
        cluster.must_operate(10, merge(11));
        cluster.put(10, 9);
        assert_eq!(cluster.intent(3, 11), None);
        let policies = [ReadPolicy::Follower, ReadPolicy::Bounded { max_age: ms(1) }];
        let tokens = policies.map(|policy| cluster.begin_count(3, 11, 9, policy));
        cluster.run_for(ms(5));
        assert_eq!(tokens.map(|token| cluster.answer(3, token)), [None, None]);
        if has_snapshot {
            cluster.snapshot(2, by_id(11));
        } else {
            cluster.tamper = None;
        }
        assert_eq!(tokens.map(|token| cluster.wait(3, token).result), [Err(MOVED); 2]);
        assert_eq!(snapshot_bytes_sent(&mut cluster) > 0, has_snapshot);
    }
}

#[test]
fn snapshot_in_the_middle_of_a_parcel_keeps_its_pieces() {
    for mut cluster in setups(3).map(halves) {
        cluster.begin(1, 10, merge(11));
        reach(&mut cluster, 1, 11, "Freeze");
        let applied = |cluster: &Cluster| cluster.replica_status(3, 10).unwrap().applied;
        let frozen_at = cluster.replica_status(1, 11).unwrap().raft.last;
        cluster.run_until(ms(1_000), |cluster| applied(cluster) > frozen_at);
        cluster.hold(1, 3);
        cluster.snapshot(3, by_id(10));
        assert!(matches!(cluster.intent(3, 10), Some(Intent::PrepareMerge { .. })));
        cluster.power_loss(3);
        cluster.unhold(1, 3);
        cluster.start(3);
        assert_merged(&mut cluster, 2);
        assert_eq!(snapshot_bytes_sent(&mut cluster), 0);
    }
}

#[test]
fn merge_finishes_by_itself_after_a_power_loss_at_any_step() {
    let steps = [(10, "CommitMerge"), (10, "Absorb"), (11, "Freeze"), (11, "Merged")];
    for (n, (group, step)) in steps.into_iter().enumerate() {
        for (m, setup) in setups(3).into_iter().enumerate().filter(|(m, _)| is_full() || (n + m) % 2 == 0) {
            let mut cluster = halves(Setup { seed: (2 * n + m) as u64, ..setup });
            cluster.begin(1, 10, merge(11));
            reach(&mut cluster, 3, group, step);
            cluster.power_cycle();
            assert_merged(&mut cluster, 2);
            // The right group is gone, so this finds its state in the left one's log or store.
            cluster.power_cycle();
            assert_merged(&mut cluster, 2);
        }
    }
}

#[test]
fn retried_commands_run_once_after_a_merge() {
    for setup in setups(3) {
        let mut cluster = Cluster::with_group(setup);
        let shared = cluster.in_session(10, SessionOp::Open).unwrap();
        cluster.must_operate(10, split(11, 5));
        let [left, right] = [10, 11].map(|group| cluster.in_session(group, SessionOp::Open).unwrap());
        let calls: [(u64, SessionOp<'_>); 4] = [
            (10, command(shared, 1, b"#\x02")),
            (11, command(shared, 2, b"#\x06")),
            (10, command(left, 1, b"#\x03")),
            (11, command(right, 1, b"#\x07")),
        ];
        let run = |cluster: &mut Cluster, group: u64, op: SessionOp<'_>| {
            let call = |port, token| Event::Session { port, token, slot: by_id(group), op };
            cluster.insist(group, |cluster, node| cluster.ask(node, call))
        };
        let answers = calls.map(|(group, op)| run(&mut cluster, group, op));
        cluster.must_operate(10, merge(11));
        assert_eq!(calls.map(|(_, op)| run(&mut cluster, 10, op)), answers);
        cluster.power_cycle();
        assert_eq!(calls.map(|(_, op)| run(&mut cluster, 10, op)), answers);
        run(&mut cluster, 10, command(right, 2, b"#\x07")).result.unwrap();
        assert_eq!([2, 6, 3, 7].map(|key| cluster.count(10, key)), [1, 1, 1, 2].map(Ok));
    }
}

fn read_feed(cluster: &mut Cluster, group: u64, from: LogIndex) -> ChangeBatch {
    let batch = Arc::new(OnceLock::new());
    let place = Arc::clone(&batch);
    let reply = Box::new(move |batch| place.set(batch).unwrap());
    cluster.core(3).request_changes(FeedRequest { group: GroupId(group), from, reply });
    cluster.wake(3);
    cluster.run_until(ms(1_000), |_| batch.get().is_some());
    batch.get().unwrap().clone()
}

#[test]
fn held_feed_reads_the_right_group_to_its_end_and_continues_in_the_left() {
    for mut cluster in setups(3).map(halves) {
        let from = cluster.replica_status(2, 11).unwrap().raft.last.next();
        hold(&mut cluster, from);
        cluster.put(11, 6);
        cluster.must_operate(10, merge(11));
        cluster.put(10, 7);
        cluster.run_for(ms(10_000));
        let payloads = |changes: Vec<Change>| {
            let payload =
                |change| if let Change::Write { payload, .. } = change { Some(payload) } else { None };
            changes.into_iter().filter_map(payload).collect::<Vec<_>>()
        };
        let (changes, next) = read_feed(&mut cluster, 11, from).unwrap();
        assert_eq!(payloads(changes), [b"#\x06"]);
        let end = read_feed(&mut cluster, 11, next);
        let Err(ChangesError::Merged { group: GroupId(10), position }) = end else { panic!("{end:?}") };
        assert_eq!(
            payloads(read_feed(&mut cluster, 10, position).unwrap().0),
            [b"#\x07"],
            "its hold has moved too"
        );

        hold(&mut cluster, next);
        assert_merged(&mut cluster, 2);
        assert_eq!(read_feed(&mut cluster, 11, next), end);
        assert_eq!(read_feed(&mut cluster, 11, from), Err(ChangesError::Removed));
    }
}

#[test]
fn held_feed_of_a_child_keeps_its_first_entry_through_restarts() {
    for setup in setups(3) {
        let mut cluster = Cluster::with_group(setup);
        try_hold(&mut cluster, 10, "index", LogIndex(1), 1 << 20).unwrap();
        cluster.must_operate(10, split(11, 5));
        cluster.put(11, 6);
        settle(&mut cluster, 11);
        let slot = cluster.core(3).slot_of(GroupId(11)).unwrap();
        let from = cluster.core(3).consumers(slot)[0].position;
        for _ in 0..3 {
            cluster.snapshot(3, by_id(11));
            cluster.power_cycle();
            settle(&mut cluster, 11);
            assert_eq!(read_feed(&mut cluster, 11, from).map(|(changes, _)| changes.len()), Ok(1));
        }
    }
}

#[test]
fn merged_group_that_waits_for_a_feed_keeps_a_node_only_if_it_needs_its_vote() {
    let mut cluster = halves(in_memory(3));
    hold(&mut cluster, LogIndex(1));
    let keeps =
        |cluster: &mut Cluster| cluster.core(1).groups_with_member(NodeId(3)).any(|id| id == GroupId(11));
    assert!(keeps(&mut cluster));
    cluster.must_operate(10, merge(11));
    cluster.run_for(ms(1_000));
    assert!(cluster.hosts(11).contains(&1) && !keeps(&mut cluster));
    cluster.kill(2);
    cluster.run_for(ms(3_000));
    assert!(keeps(&mut cluster));
}
