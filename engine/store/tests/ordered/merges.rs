//! Merges that leave the rows in place, in a simulated cluster. Group 1 has the keys below `m` on nodes 1 to 3, and absorbs group 2.
//! Node 4 is spare.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::rc::Rc;

use logdrive::api::{
    DiskSettings, Error, GroupOperation, KeyRange, MERGE_BYTES_MAX, MergeRefusal, ReadPolicy, Request,
};
use logdrive::core::{CoreId, DiskStore, Event};
use logdrive::maintenance::archive::Reader;
use logdrive::maintenance::{BackupOptions, RecoverOptions, RecoveryPlan, backup, plan_recovery, recover};
use logdrive::runtime::Route;
use logdrive::wire::maintenance::recovery::Refound;
use logdrive::wire::maintenance::{self, Question};
use logdrive::wire::{FrameView, VERSION_MAX};
use logdrive_rows::layout::{SPACES, SUMMARIES};
use logdrive_rows::{Commit, RowMachine, Store, wire};
use logdrive_shard::{GroupId, LogIndex, NodeId};
use logdrive_testkit::simulated::groups::{by_id, create, dynamic, merge, move_to, split};
use logdrive_testkit::simulated::{Cluster, Setup, ms};

use super::node::{Row, Shop, Watched};

const VALUE_BYTES: usize = 100_000;

pub(super) struct Halves {
    pub(super) cluster: Cluster,
    /// By node, from 1.
    pub(super) stores: [Watched; 4],
    rows: Vec<Row>,
}

impl Halves {
    /// Node 1 leads group 1, which has one row. Group 2 has `count`. The stores count from here on.
    pub(super) fn new(count: u8) -> Halves {
        Halves::at_level(7, count)
    }

    pub(super) fn at_level(level: u16, count: u8) -> Halves {
        Halves::with(Setup { level, ..dynamic(4) }, count)
    }

    fn with(setup: Setup, count: u8) -> Halves {
        let mut setup = Setup { on_disk: Some(DiskSettings::default()), preferred: false, ..setup };
        setup.settings.balance_leaders = false;
        let (mut cluster, stores) = (Cluster::stopped(setup), <[Watched; 4]>::default());
        for (node, store) in (1..).zip(stores.clone()) {
            let machine = move || DiskStore::new(RowMachine::<Shop, Watched>::new(store.clone(), Shop));
            cluster.node(node).machine = Some(Box::new(machine));
            cluster.clocks.insert(node, 0);
            cluster.start(node);
        }
        let mut halves = Halves { cluster, stores, rows: Vec::new() };
        halves.put(1, b"a".to_vec());
        halves.cluster.must_operate(1, split(2, b'm'));
        (0..count).for_each(|n| halves.put(2, vec![b'x', n]));
        for group in [1, 2] {
            let leader = halves.cluster.leading(group).unwrap();
            if leader != 1 {
                let (slot, to) = (by_id(group), NodeId(1));
                halves
                    .cluster
                    .call(leader, |port, token| Event::Transfer { port, token, slot, to })
                    .result
                    .unwrap();
            }
        }
        halves.count_anew();
        halves
    }

    pub(super) fn count_anew(&mut self) {
        self.cluster.run_for(ms(2_000));
        self.stores.iter().for_each(|store| *store.watch() = Default::default());
    }

    pub(super) fn put(&mut self, group: u64, key: Vec<u8>) {
        let value = Vec::from_iter(key.iter().copied().cycle().take(VALUE_BYTES));
        let payload = &wire::encode_command(&key, 0, None, &[b"=", &value[..]].concat());
        let slot = by_id(group);
        let write = |cluster: &mut Cluster, node| {
            cluster.ask(node, |port, token| Event::Propose { port, token, slot, payload })
        };
        wire::decode_reply(self.cluster.insist(group, write).reply).unwrap();
        self.rows.push((key, value));
    }

    /// The rows that each node has written or deleted.
    pub(super) fn written(&self) -> [usize; 4] {
        self.stores.each_ref().map(|store| store.watch().written)
    }

    pub(super) fn power_loss(&mut self, node: u32) {
        self.cluster.power_loss(node);
        self.stores[node as usize - 1].inner.crash();
    }

    /// Runs until a node's last configuration of a group has an intent whose name is `step`.
    #[track_caller]
    pub(super) fn reach(&mut self, node: u32, group: u64, step: &str) {
        let is_there = |cluster: &mut Cluster| {
            cluster.intent(node, group).is_some_and(|it| format!("{it:?}").starts_with(step))
        };
        self.cluster.run_until(ms(10_000), is_there);
    }

    /// Begins the merge. Node 3 confirms it, and gets no entries of group 1 from `step` on.
    fn leave_3_at(&mut self, step: &str) {
        self.cluster.begin(1, 1, merge(2));
        self.reach(3, 1, step);
        self.hide_entries(1, &[3]);
    }

    fn hide_entries(&mut self, group: u64, nodes: &[u32]) {
        let slot = |node: &u32| (*node, self.cluster.core(*node).slot_of(GroupId(group)).unwrap().0);
        let slots = Vec::from_iter(nodes.iter().map(slot));
        self.cluster.tamper = Some(Box::new(move |_, (_, to), frame| {
            let view = FrameView::parse(&frame, VERSION_MAX).unwrap();
            let is_hidden = view.appends().any(|(address, ..)| slots.contains(&(to, address.slot)));
            if is_hidden { Vec::new() } else { vec![frame] }
        }));
    }

    /// Holds group 2's log for a feed.
    fn hold(&mut self, from: LogIndex) {
        let request = Request::hold_changes("feed", from, 1 << 20);
        let kind = Route::of(GroupId(2), &request).kind().unwrap();
        self.cluster.call(1, |port, token| kind.event(port, token, by_id(2), b"feed")).result.unwrap();
    }

    /// Destroys nodes 1 and 2, and recovers from node 3.
    fn recover_from_3(&mut self) -> RecoveryPlan {
        self.cluster.kill_each([1, 2]);
        self.cluster.tamper = None;
        self.cluster.run_for(ms(3_000));
        let options = RecoverOptions::new(&[NodeId(1), NodeId(2)]);
        let plan = plan_recovery(&mut self.cluster.transport(), &options).unwrap();
        recover(&mut self.cluster.transport(), &options, &plan).unwrap()
    }

    /// Checks that each replica has all rows, in whichever group, and that its store has no others.
    #[track_caller]
    pub(super) fn assert_whole(&mut self, groups: &[u64]) {
        self.cluster.run_until(ms(60_000), |cluster| groups.contains(&2) || cluster.hosts(2).is_empty());
        groups.iter().for_each(|group| self.cluster.converge(*group));
        let policy = ReadPolicy::Local { min_index: LogIndex(0), max_wait: ms(0) };
        for node in self.cluster.hosts(1) {
            for (key, value) in &self.rows {
                let slot = by_id(if key[0] < b'm' { 1 } else { groups[groups.len() - 1] });
                let request = &wire::encode_query(key, 0, b"");
                let answer =
                    self.cluster.call(node, |port, token| Event::Read { port, token, slot, policy, request });
                assert!(
                    answer.result.is_ok() && wire::decode_reply(answer.reply).unwrap() == *value,
                    "node {node}, {key:?}"
                );
            }
            let stored = self.stores[node as usize - 1].inner.range(vec![SPACES]..vec![SPACES + 1]).unwrap();
            assert_eq!(stored.count(), self.rows.len(), "node {node}");
        }
    }
}

#[test]
#[ignore = "long"]
fn merge_of_any_size_sends_and_writes_no_rows() {
    let mut halves = Halves::new((MERGE_BYTES_MAX as usize / VALUE_BYTES + 1) as u8);
    let logged =
        |cluster: &mut Cluster| (1..=3).map(|node| cluster.core(node).status().log_write_bytes).sum::<u64>();
    let (before, sent) = (logged(&mut halves.cluster), Rc::new(Cell::new(0)));
    let counter = Rc::clone(&sent);
    halves.cluster.tamper = Some(Box::new(move |_, _, frame| {
        counter.set(counter.get() + frame.len());
        vec![frame]
    }));
    assert_eq!(halves.cluster.operate(1, 1, merge(2)), Ok(()));
    halves.cluster.run_until(ms(10_000), |cluster| cluster.hosts(2).is_empty());
    let (logged, sent) = (logged(&mut halves.cluster) - before, sent.get());
    let stored: usize = halves.stores.iter().map(|store| store.watch().written_bytes).sum();
    // The rows have 16 MiB on each node. Each write to a log fills whole blocks, and the links carry pulses.
    assert!(logged.max(sent as u64) < 256 << 10 && stored < 32 << 10, "{logged}, {sent}, {stored}");
    assert_eq!(halves.written(), [0; 4]);
    halves.assert_whole(&[1]);
}

#[test]
fn member_that_misses_the_freeze_gets_the_rows_from_the_log() {
    for is_down in [true, false] {
        let mut halves = Halves::new(2);
        match is_down {
            true => halves.cluster.kill(3),
            false => _ = halves.cluster.workers(3).stalled.insert(2),
        }
        (5..7).for_each(|n| halves.put(2, vec![b'x', n]));
        assert_eq!(halves.cluster.operate(1, 1, merge(2)), Ok(()));
        halves.cluster.run_for(ms(3_000));
        match is_down {
            true => halves.cluster.start(3),
            false => halves.cluster.workers(3).stalled.clear(),
        }
        halves.assert_whole(&[1]);
        let [first, second, lagging, _] = halves.written();
        // Two are new. All four are copied from the log, and deleted with the upper range.
        assert!([first, second] == [2 + 4 + 4; 2] && lagging >= 4, "{:?}", halves.written());
        assert_eq!(halves.cluster.core(3).status().snapshots_installed, 0);
    }
}

#[test]
#[ignore = "long"]
fn large_merge_waits_for_all_members() {
    let mut halves = Halves::new((MERGE_BYTES_MAX as usize / VALUE_BYTES + 1) as u8);
    halves.cluster.kill(3);
    halves.cluster.run_for(ms(1_000));
    assert_eq!(
        halves.cluster.operate(1, 1, merge(2)),
        Err(Error::MergeRefused { why: MergeRefusal::Stalled })
    );
    halves.put(2, b"y".to_vec());
    halves.cluster.start(3);
    halves.cluster.run_for(ms(1_000));
    halves.cluster.must_operate(1, merge(2));
    halves.assert_whole(&[1]);
}

#[test]
fn member_keeps_the_removed_range_until_its_merge_is_durable() {
    let mut halves = Halves::new(2);
    halves.leave_3_at("CommitMerge");
    halves.cluster.run_for(ms(5_000));
    assert_eq!(halves.cluster.hosts(2), [3]);
    halves.cluster.tamper = None;
    // The log has the tombstone as early as it may, and the store loses all that it can.
    halves.cluster.run_until(ms(10_000), |cluster| cluster.hosts(2).is_empty());
    halves.cluster.workers(3).stalled.insert(2);
    halves.cluster.run_for(ms(1));
    halves.power_loss(3);
    halves.cluster.start(3);
    halves.assert_whole(&[1]);
    assert_eq!(halves.written(), [0; 4]);
}

#[test]
#[ignore = "long"]
fn power_loss_at_any_step_writes_no_rows() {
    for (group, step) in [(2, "Freeze"), (1, "CommitMerge"), (1, "Absorb"), (2, "Merged")] {
        for (nodes, later) in [(&[1, 2, 3][..], 0), (&[1, 2, 3], 3), (&[1], 1), (&[3], 1)] {
            let mut halves = Halves::new(2);
            halves.cluster.begin(1, 1, merge(2));
            halves.reach(3, group, step);
            halves.cluster.run_for(ms(later));
            nodes.iter().for_each(|node| halves.power_loss(*node));
            nodes.iter().for_each(|node| halves.cluster.start(*node));
            halves.cluster.run_for(ms(3_000));
            halves.cluster.insist_on(1, merge(2));
            halves.assert_whole(&[1]);
            assert_eq!(halves.written(), [0; 4], "{step}, {nodes:?}, {later}");
        }
    }
}

#[test]
fn member_that_has_lost_the_rows_gets_a_snapshot() {
    let mut halves = Halves::new(2);
    halves.leave_3_at("CommitMerge");
    halves.cluster.run_for(ms(3_000));
    let summary = [&[SUMMARIES][..], &2u64.to_be_bytes()].concat();
    halves.stores[2].write(Commit { rows: &[(summary, None)], ..Commit::default() }).unwrap();
    halves.cluster.tamper = None;
    halves.cluster.run_until(ms(10_000), |cluster| cluster.hosts(2).is_empty());
    halves.assert_whole(&[1]);
    assert!(halves.written()[2] >= 3);
}

/// Node 3 has the freeze but has yet to confirm it. It lacks two later entries, which a snapshot on node 2 covers.
fn with_entries_after_the_freeze() -> Halves {
    let mut setup = Setup { level: 7, ..dynamic(4) };
    setup.settings.snapshots.keep_trailing_entries = 0;
    let mut halves = Halves::with(setup, 2);
    let last = |halves: &mut Halves| halves.cluster.replica_status(1, 2).unwrap().raft.last;
    let from = last(&mut halves).next();
    halves.hold(from);
    halves.cluster.workers(3).stalled.insert(2);
    halves.cluster.begin(1, 1, merge(2));
    halves.reach(3, 2, "Freeze");
    halves.cluster.run_for(ms(150));
    halves.hide_entries(2, &[3]);
    for _ in 0..2 {
        let from = last(&mut halves).next();
        halves.hold(from);
    }
    halves.cluster.run_for(ms(150));
    halves.cluster.snapshot(2, by_id(2));
    halves
}

#[test]
fn merge_ends_without_its_leader_although_a_member_lags_behind_the_freeze() {
    let mut halves = with_entries_after_the_freeze();
    halves.hide_entries(2, &[2, 3]);
    halves.cluster.workers(3).stalled.clear();
    halves.reach(2, 1, "Absorb");
    halves.cluster.run_for(ms(150));
    halves.cluster.kill(1);
    halves.cluster.tamper = None;
    halves.reach(3, 2, "Merged");
    halves.cluster.start(1);
    halves.assert_whole(&[1]);
    assert_eq!(halves.written(), [0; 4]);
}

/// It could not apply the merge, and would count for a majority without the rows.
#[test]
fn new_member_begins_after_the_merge() {
    let mut halves = Halves::new(2);
    assert_eq!(halves.cluster.operate(1, 1, merge(2)), Ok(()));
    halves.cluster.must_operate(1, move_to(&[1, 2, 4]));
    assert_eq!(halves.cluster.core(4).status().snapshots_installed, 1);
    halves.assert_whole(&[1]);
    assert_eq!(halves.written()[3], 3);
}

#[test]
fn backup_begins_again_after_the_merge() {
    back_up_around_a_merge(Halves::new(2));
}

#[test]
fn backup_begins_after_a_merge_although_the_log_has_its_first_entry() {
    let (mut halves, request) = (Halves::new(2), Request::hold_changes("feed", LogIndex(1), u64::MAX));
    let kind = Route::of(GroupId(1), &request).kind().unwrap();
    halves.cluster.call(1, |port, token| kind.event(port, token, by_id(1), b"feed")).result.unwrap();
    back_up_around_a_merge(halves);
}

fn back_up_around_a_merge(mut halves: Halves) {
    let dir = tempfile::tempdir().unwrap();
    let take = |cluster: &mut Cluster| {
        let mut options = BackupOptions::default();
        options.skips_syncs = true;
        backup(&mut cluster.transport(), dir.path(), &options, &mut |_| ControlFlow::Continue(())).unwrap();
        Reader::open(dir.path(), None).unwrap().groups().to_vec()
    };
    assert_eq!(take(&mut halves.cluster).len(), 2);
    assert_eq!(halves.cluster.operate(1, 1, merge(2)), Ok(()));
    let merged_by = halves.cluster.replica_status(1, 1).unwrap().applied;
    halves.cluster.run_for(ms(100));
    let [left] = &take(&mut halves.cluster)[..] else { panic!("one group is left") };
    assert!(left.pieces[0].after.is_none() && left.pieces[0].end.index >= merged_by, "{left:?}");
}

#[test]
fn recovery_applies_a_merge_whose_entry_was_not_committed() {
    let mut halves = Halves::new(2);
    halves.cluster.begin(1, 1, merge(2));
    halves.reach(3, 1, "Absorb");
    assert_eq!(halves.recover_from_3().without_survivor, []);
    halves.assert_whole(&[1]);
}

#[test]
fn recovery_keeps_a_removed_range_that_the_survivor_has_not_absorbed() {
    let mut halves = Halves::new(2);
    halves.leave_3_at("CommitMerge");
    halves.cluster.run_for(ms(5_000));
    assert_eq!(halves.recover_from_3().without_survivor, []);
    halves.assert_whole(&[1, 2]);
}

#[test]
fn merged_replica_that_a_plan_keeps_hinders_no_backup() {
    let mut halves = Halves::new(2);
    halves.leave_3_at("CommitMerge");
    halves.cluster.run_for(ms(5_000));
    plan_recovery(&mut halves.cluster.transport(), &RecoverOptions::new(&[])).unwrap();
    let (dir, mut options) = (tempfile::tempdir().unwrap(), BackupOptions::default());
    options.skips_syncs = true;
    backup(&mut halves.cluster.transport(), dir.path(), &options, &mut |_| ControlFlow::Continue(()))
        .unwrap();
    assert_eq!(halves.cluster.hosts(2), [3]);
}

/// With the halves on two cores, the coordinator may stop between its orders to them.
fn after_interrupted_recovery() -> Halves {
    let mut halves = Halves::new(2);
    halves.leave_3_at("CommitMerge");
    // As its leader, node 3 commits the removal itself, and so remembers it.
    halves.reach(3, 2, "Freeze");
    let (slot, to) = (by_id(2), NodeId(3));
    halves.cluster.call(1, |port, token| Event::Transfer { port, token, slot, to }).result.unwrap();
    halves.cluster.run_for(ms(5_000));
    halves.cluster.kill_each([1, 2]);
    halves.cluster.tamper = None;
    halves.cluster.run_for(ms(3_000));
    let (mut transport, options) = (halves.cluster.transport(), RecoverOptions::new(&[NodeId(1), NodeId(2)]));
    let plan = plan_recovery(&mut transport, &options).unwrap();
    let mut is_stopped = false;
    transport.intercept = Box::new(move |_, _, kind| {
        let has_stopped = is_stopped;
        is_stopped |= kind == Refound::KIND;
        !has_stopped
    });
    transport.alter = |request| match maintenance::Request::read(request).unwrap().question::<Refound>() {
        Some(mut order) => {
            order.groups.retain(|(position, _)| position.group == 1);
            order.for_core(CoreId(0))
        }
        None => request.to_vec(),
    };
    recover(&mut transport, &options, &plan).unwrap_err();
    drop(transport);
    halves.cluster.run_for(ms(3_000));
    halves
}

#[test]
fn removed_range_survives_departure_of_its_recovered_neighbour() {
    let mut halves = after_interrupted_recovery();
    halves.cluster.insist_on(1, move_to(&[4]));
    halves.cluster.run_for(ms(5_000));
    halves.power_loss(3);
    halves.cluster.start(3);
    halves.cluster.run_for(ms(60_000));
    assert_eq!([1, 2].map(|group| halves.cluster.hosts(group)), [[4], [3]]);
    assert_eq!(halves.recover_from_3().without_survivor, []);
    halves.cluster.insist_on(2, move_to(&[4]));
    halves.assert_whole(&[1, 2]);
}

#[test]
fn removed_range_survives_restart_during_interrupted_recovery() {
    let mut halves = after_interrupted_recovery();
    // Beside an older build, no search for the owners keeps the range.
    halves.cluster.setup.frame_version = 8;
    halves.power_loss(3);
    halves.cluster.start(3);
    halves.cluster.run_for(ms(60_000));
    assert_eq!(halves.cluster.hosts(2), [3]);
    assert_eq!(halves.recover_from_3().without_survivor, []);
    halves.assert_whole(&[1, 2]);
}

#[test]
fn hollow_range_abstains_in_comparisons() {
    let mut halves = Halves::new(2);
    let first = halves.cluster.replica_status(1, 2).unwrap().snapshot.log_first;
    halves.hold(first);
    halves.leave_3_at("CommitMerge");
    halves.cluster.run_for(ms(3_000));
    let (sender, result) = std::sync::mpsc::channel();
    let leader = halves.cluster.leading(2).unwrap();
    halves.cluster.core(leader).request_comparison(by_id(2), NodeId::NONE, move |it| _ = sender.send(it));
    halves.cluster.wake(leader);
    halves.cluster.run_for(ms(3_000));
    let compared = result.try_recv().unwrap().unwrap();
    let answered = Vec::from_iter(compared.digests.iter().map(|(node, _)| node.0));
    assert_eq!((answered, compared.differing), (vec![3], vec![]));
    halves.cluster.tamper = None;
    halves.cluster.must_operate(2, GroupOperation::Remove);
    halves.assert_whole(&[1]);
}

/// Group 4 ends where group 5 begins, but names group 3 there, as if its survivor had missed a merge and a split.
fn with_stale_link(level: u16) -> Halves {
    let mut halves = Halves::at_level(level, 2);
    halves.cluster.must_operate(2, split(5, b's'));
    halves.cluster.must_operate(2, GroupOperation::Remove);
    let argument = KeyRange::reclaim_argument(b"m", GroupId(2), Some((&b"s"[..], GroupId(3)))).unwrap();
    halves.cluster.must_operate(1, GroupOperation::Split { child: GroupId(4), argument });
    halves.cluster.run_for(ms(2_000));
    halves
}

fn refuses_merge(cluster: &mut Cluster, left: u64, right: u64) -> bool {
    let answer = cluster.at_leader(left, |cluster, node| cluster.begin(node, left, merge(right)));
    matches!(answer.result, Err(Error::MergeRefused { why: MergeRefusal::NotNeighbours }))
}

#[test]
fn merge_mends_a_stale_link_from_level_8() {
    assert!(refuses_merge(&mut with_stale_link(7).cluster, 4, 5));
    let mut halves = with_stale_link(8);
    halves.cluster.must_operate(4, merge(5));
    halves.put(4, b"y".to_vec());
    halves.assert_whole(&[1, 4]);
}

#[test]
fn stale_link_admits_no_distant_or_unrelated_range() {
    let mut cluster = with_stale_link(8).cluster;
    cluster.must_operate(5, split(6, b'w'));
    assert_eq!(cluster.operate(1, 10, create(&[1, 2, 3])), Ok(()));
    cluster.must_operate(10, split(11, b's'));
    cluster.run_for(ms(2_000));
    assert!(refuses_merge(&mut cluster, 4, 6));
    assert!(refuses_merge(&mut cluster, 4, 11));
}
