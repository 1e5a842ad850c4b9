//! No last copy of a row is deleted, in a simulated cluster. Group 1 begins with the rows `a`, `p` and `x`.

use std::ops::ControlFlow;

use logdrive::api::{DiskSettings, GroupOperation, ReadPolicy};
use logdrive::core::{CoreId, DiskStore, Event};
use logdrive::maintenance::{
    BackupOptions, RecoverOptions, RecoveryPlan, Transport, backup, plan_recovery, recover,
};
use logdrive::wire::maintenance::Question;
use logdrive::wire::maintenance::recovery::{Fence, Position};
use logdrive::wire::{FrameView, VERSION_MAX};
use logdrive_rows::layout::{SPACES, SUMMARIES};
use logdrive_rows::{Commit, MemoryStore, RowMachine, Store, wire};
use logdrive_shard::NodeId;
use logdrive_testkit::simulated::groups::{by_id, create, dynamic, merge, move_to, split};
use logdrive_testkit::simulated::{Cluster, Setup, ms};

use super::node::{Row, Shop};

const LOG_BYTES: usize = 8 << 20;

/// All tests watch node 1.
struct Scene {
    cluster: Cluster,
    store: MemoryStore,
}

impl Scene {
    fn new(nodes: u32, founders: u32, trailing_entries: u64) -> Scene {
        let mut setup =
            Setup { on_disk: Some(DiskSettings::default()), level: 7, founders, ..dynamic(nodes) };
        setup.settings.wal.budget_bytes = LOG_BYTES as u64;
        setup.settings.snapshots.keep_trailing_entries = trailing_entries;
        let mut scene = Scene { cluster: Cluster::stopped(setup), store: MemoryStore::default() };
        (1..=nodes).for_each(|node| scene.start_on(node, MemoryStore::default()));
        [b"a", b"p", b"x"].into_iter().for_each(|key| scene.put(1, key, "old"));
        scene.cluster.run_for(ms(3_000));
        scene
    }

    /// While node 1 is down, group 2 gets `p` and group 3 gets `x`. Group 3 then has its data only on nodes 2 and 3, which stop.
    fn after_missed_splits(parent_voters: &[u32]) -> Scene {
        let mut scene = Scene::new(5, 3, 0);
        let cluster = &mut scene.cluster;
        cluster.kill(1);
        cluster.insist_on(1, split(2, b'm'));
        cluster.insist_on(2, split(3, b't'));
        cluster.insist_on(1, move_to(parent_voters));
        cluster.insist_on(2, move_to(&[3, 4, 5]));
        cluster.run_for(ms(3_000));
        cluster.kill_each([2, 3]);
        cluster.start(1);
        scene
    }

    /// The same, and group 2 is removed. No node knows where it ended, so nothing leads to group 3.
    fn after_forgotten_neighbour() -> Scene {
        let mut scene = Scene::after_missed_splits(&[3, 4, 5]);
        scene.cluster.insist_on(2, GroupOperation::Remove);
        scene.cluster.kill(1);
        scene.cluster.run_for(ms(3_000));
        [4, 5].into_iter().for_each(|node| scene.cluster.restart(node));
        scene.cluster.start(1);
        scene
    }

    /// Group 2 has `p` and `x`. While node 1 is down, it gives `x` to group 3 on node 4, and is removed.
    fn after_missed_removal() -> Scene {
        let mut scene = Scene::new(4, 3, 0);
        let cluster = &mut scene.cluster;
        cluster.insist_on(1, split(2, b'm'));
        cluster.run_for(ms(3_000));
        cluster.kill(1);
        cluster.insist_on(2, split(3, b't'));
        cluster.insist_on(3, move_to(&[4]));
        cluster.insist_on(2, GroupOperation::Remove);
        cluster.run_for(ms(5_000));
        scene
    }

    /// Node 1 has copies of group 1, and of group 2, which has `x`. Their voter is node 2.
    fn with_copies() -> Scene {
        let mut scene = Scene::new(3, 1, 0);
        let copies = GroupOperation::SetCopies { nodes: vec![NodeId(1)] };
        for operation in [move_to(&[2]), copies, split(2, b't')] {
            scene.cluster.insist_on(1, operation);
            scene.cluster.run_for(ms(3_000));
        }
        assert_eq!(scene.stored_rows(), 3);
        scene
    }

    /// Makes the leader discard the entries that it keeps for a member that is away.
    fn outrun(&mut self, group: u64, key: &[u8]) {
        (0..160).for_each(|_| self.put(group, key, &"v".repeat(LOG_BYTES / 128)));
        self.cluster.run_for(ms(5_000));
    }

    /// Lets snapshots be offered, but never arrive.
    fn lose_snapshot_parts(&mut self) {
        self.cluster.tamper = Some(Box::new(|_, _, frame| {
            let has_part = FrameView::parse(&frame, VERSION_MAX).unwrap().snapshot_parts().next().is_some();
            if has_part { Vec::new() } else { vec![frame] }
        }));
    }

    fn start_on(&mut self, node: u32, store: MemoryStore) {
        if node == 1 {
            self.store = store.clone();
        }
        let machine = move || DiskStore::new(RowMachine::<Shop, MemoryStore>::new(store.clone(), Shop));
        self.cluster.node(node).machine = Some(Box::new(machine));
        self.cluster.clocks.insert(node, 0);
        self.cluster.start(node);
    }

    fn put(&mut self, group: u64, key: &[u8], value: &str) {
        let (slot, payload) =
            (by_id(group), &wire::encode_command(key, 0, None, format!("={value}").as_bytes()));
        let write = |cluster: &mut Cluster, node| {
            cluster.ask(node, |port, token| Event::Propose { port, token, slot, payload })
        };
        wire::decode_reply(self.cluster.insist(group, write).reply).unwrap();
    }

    fn get(&mut self, group: u64, key: &[u8]) -> String {
        let (slot, policy, request) =
            (by_id(group), ReadPolicy::Linearizable, &wire::encode_query(key, 0, b""));
        let read = |cluster: &mut Cluster, node| {
            cluster.ask(node, |port, token| Event::Read { port, token, slot, policy, request })
        };
        let answer = self.cluster.insist(group, read);
        answer.result.unwrap();
        String::from_utf8(wire::decode_reply(answer.reply).unwrap()).unwrap()
    }

    fn stored_rows(&self) -> usize {
        self.store.range(vec![SPACES]..vec![SPACES + 1]).unwrap().count()
    }

    fn finding(&mut self) -> String {
        self.cluster.core(1).health().kept_states.concat()
    }

    fn files_set_aside(&mut self) -> usize {
        self.cluster.node(1).snapshots.list().iter().filter(|(name, _)| name.ends_with(".evidence")).count()
    }

    /// Begins a recovery of group 1 that reaches only node 1.
    fn fence(&mut self) {
        let floors = vec![Position { group: 1, term: 1_000, index: 1 << 40 }];
        let request = Fence { floors, create: Vec::new() }.for_core(CoreId(0));
        self.cluster.transport().exchange(vec![(NodeId(1), request)], ms(1_000)).remove(0).unwrap();
    }

    fn recover(&mut self, lost: &[NodeId]) -> RecoveryPlan {
        let options = RecoverOptions::new(lost);
        let plan = plan_recovery(&mut self.cluster.transport(), &options).unwrap();
        recover(&mut self.cluster.transport(), &options, &plan).unwrap()
    }

    /// Runs `steps`, and restarts with the store from before them, as after the repair of a damaged journal.
    fn lose_commits(&mut self, steps: impl FnOnce(&mut Scene)) {
        self.cluster.run_for(ms(3_000));
        let write = |(key, value): Row| (key, Some(value));
        let rows = Vec::from_iter(self.store.range(vec![0]..vec![u8::MAX]).unwrap().flatten().map(write));
        let records = Vec::from_iter(self.store.records(&[]).unwrap().into_iter().map(write));
        steps(self);
        self.cluster.run_for(ms(15_000));
        self.cluster.kill(1);
        let older = MemoryStore::default();
        older.write(Commit { rows: &rows, records: &records, ..Commit::default() }).unwrap();
        (0..self.store.new_space().unwrap()).for_each(|_| _ = older.new_space());
        older.sync().unwrap();
        self.start_on(1, older);
    }

    /// Checks that `x` has its new value in `group`, and that nothing is left over, also after a restart.
    #[track_caller]
    fn assert_replayed(&mut self, group: u64, rows: usize) {
        for _ in 0..2 {
            self.cluster.run_for(ms(10_000));
            assert_eq!([self.get(group, b"p"), self.get(group, b"x")], ["old", "new"]);
            assert_eq!((self.stored_rows(), self.finding()), (rows, String::new()));
            self.put(group, b"x", "new");
            self.power_cycle();
        }
    }

    fn power_cycle(&mut self) {
        self.cluster.power_loss(1);
        self.store.crash();
        self.cluster.start(1);
    }
}

#[test]
fn removed_replica_stays_until_each_key_has_an_owner() {
    let mut scene = Scene::after_missed_splits(&[3, 4, 5]);
    for _ in 0..2 {
        scene.power_cycle();
        scene.cluster.run_for(ms(10_000));
        assert_eq!(scene.stored_rows(), 3);
        assert!(scene.finding().contains("the data of group 3"), "{}", scene.finding());
    }
    scene.cluster.start(2);
    scene.cluster.run_for(ms(5_000));
    assert_eq!(scene.cluster.hosts(1), [4, 5]);
    assert_eq!((scene.stored_rows(), scene.finding(), scene.files_set_aside()), (1, String::new(), 0));
}

#[test]
fn recovery_sets_a_removed_last_copy_aside() {
    let mut scene = Scene::after_missed_splits(&[3, 4, 5]);
    scene.cluster.run_for(ms(10_000));
    let done = scene.recover(&[NodeId(2), NodeId(3)]);
    assert_eq!(Vec::from_iter(done.set_aside.iter().map(|it| (it.group.0, it.node.0))), [(1, 1)]);
    scene.cluster.run_for(ms(3_000));
    assert_eq!((scene.stored_rows(), scene.finding(), scene.files_set_aside()), (0, String::new(), 1));
}

#[test]
fn removed_neighbour_proves_nothing_about_the_keys_above_it() {
    let mut scene = Scene::after_forgotten_neighbour();
    scene.cluster.run_for(ms(10_000));
    assert_eq!((scene.stored_rows(), scene.files_set_aside()), (0, 1));
}

#[test]
fn fenced_replica_stays_for_its_recovery_although_no_owner_can_be_found() {
    let mut scene = Scene::after_forgotten_neighbour();
    scene.cluster.run_until(ms(10_000), |cluster| cluster.leading(1).is_some());
    scene.fence();
    scene.cluster.run_for(ms(10_000));
    assert_eq!((scene.stored_rows(), scene.files_set_aside()), (3, 0));
    assert!(scene.finding().contains("an old replica of group 1 stays"), "{}", scene.finding());
    scene.recover(&[NodeId(2), NodeId(3)]);
    scene.cluster.run_for(ms(3_000));
    assert_eq!((scene.stored_rows(), scene.finding(), scene.files_set_aside()), (0, String::new(), 1));
}

#[test]
fn removal_proves_nothing_about_the_keys_of_a_missed_split() {
    for is_forgotten in [false, true] {
        let mut scene = Scene::after_missed_removal();
        scene.cluster.kill(4);
        [2, 3].into_iter().filter(|_| is_forgotten).for_each(|node| scene.cluster.restart(node));
        scene.cluster.start(1);
        scene.cluster.run_for(ms(20_000));
        assert_eq!(
            (scene.stored_rows(), scene.files_set_aside()),
            if is_forgotten { (1, 1) } else { (3, 0) }
        );
        scene.cluster.start(4);
        scene.cluster.run_for(ms(10_000));
        assert_eq!((scene.stored_rows(), scene.files_set_aside()), (1, usize::from(is_forgotten)));
    }
}

#[test]
fn group_that_never_split_is_removed_without_a_file() {
    for has_stopped in [false, true] {
        let mut scene = Scene::new(3, 3, 0);
        scene.cluster.setup.level = 8;
        scene.cluster.power_cycle();
        scene.cluster.run_for(ms(3_000));
        scene.cluster.operate(2, 10, create(&[1, 2, 3])).unwrap();
        scene.put(10, b"a", "old");
        scene.cluster.run_for(ms(3_000));
        scene.cluster.kill(1);
        scene.put(10, b"a", "new");
        let (slot, leader) = (by_id(10), scene.cluster.leading(10).unwrap());
        let payload = &wire::encode_command(b"a", 0, None, if has_stopped { b"panic" } else { b"+" });
        (0..4).for_each(|_| {
            _ = scene.cluster.ask(leader, |port, token| Event::Propose { port, token, slot, payload })
        });
        scene.cluster.run_for(ms(1_000));
        scene.cluster.insist_on(10, GroupOperation::Remove);
        scene.cluster.run_for(ms(5_000));
        [2, 3].into_iter().for_each(|node| scene.cluster.restart(node));
        scene.cluster.start(1);
        scene.cluster.run_for(ms(20_000));
        assert_eq!((scene.cluster.hosts(10), scene.files_set_aside()), (Vec::new(), 0), "{has_stopped}");
    }
}

#[test]
fn replica_that_outlives_its_group_hinders_no_backup() {
    let mut scene = Scene::new(1, 1, 0);
    scene.cluster.insist_on(1, split(2, b'm'));
    scene.cluster.run_for(ms(3_000));
    scene.put(2, b"p", "new");
    scene.cluster.begin(1, 2, GroupOperation::Remove);
    scene.cluster.run_until(ms(1_000), |cluster| {
        cluster
            .replica_status(1, 2)
            .is_some_and(|it| it.raft.membership.is_removal() && it.applied == it.raft.last)
    });
    scene.cluster.workers(1).stalled.insert(2);
    let (dir, mut options) = (tempfile::tempdir().unwrap(), BackupOptions::default());
    options.skips_syncs = true;
    backup(&mut scene.cluster.transport(), dir.path(), &options, &mut |_| ControlFlow::Continue(())).unwrap();
    assert_eq!(scene.cluster.hosts(2), [1]);
}

#[test]
fn unreadable_replica_stays_until_each_key_has_an_owner() {
    let mut scene = Scene::after_missed_splits(&[3, 4, 5]);
    scene.cluster.kill(1);
    let rows = &[([&[SUMMARIES][..], &1u64.to_be_bytes()].concat(), Some(vec![u8::MAX]))];
    scene.store.write(Commit { rows, ..Commit::default() }).unwrap();
    scene.cluster.start(1);
    scene.cluster.run_for(ms(10_000));
    assert_eq!(scene.stored_rows(), 3);
    assert!(scene.finding().contains("the data of group 3"), "{}", scene.finding());
    scene.cluster.start(2);
    scene.cluster.run_for(ms(5_000));
    assert_eq!(scene.cluster.hosts(1), [4, 5]);
}

#[test]
fn late_split_sets_aside_the_rows_of_a_child_that_has_left() {
    let mut scene = Scene::new(4, 3, 100);
    scene.cluster.kill(1);
    scene.put(1, b"a", "new");
    scene.cluster.start(1);
    scene.cluster.workers(1).stalled.insert(1);
    scene.cluster.insist_on(1, split(2, b'm'));
    scene.cluster.insist_on(2, move_to(&[4]));
    scene.cluster.run_until(ms(30_000), |cluster| cluster.hosts(2) == [4]);
    scene.cluster.kill(4);
    scene.cluster.workers(1).stalled.clear();
    scene.cluster.converge(1);
    assert_eq!(scene.files_set_aside(), 1);
}

#[test]
fn narrower_snapshot_sets_a_last_copy_aside() {
    for has_owner in [false, true] {
        let mut scene = Scene::after_missed_splits(&[1, 4, 5]);
        if has_owner {
            scene.cluster.start(2);
        }
        scene.cluster.converge(1);
        assert_eq!(scene.files_set_aside(), usize::from(!has_owner));
    }
}

#[test]
fn next_replica_sets_a_last_copy_aside() {
    let plan = |scene: &mut Scene| {
        let options = RecoverOptions::new(&[NodeId(2), NodeId(3)]);
        plan_recovery(&mut scene.cluster.transport(), &options).unwrap();
    };
    for before in [|_: &mut Scene| {}, plan, Scene::fence] {
        let mut scene = Scene::after_missed_splits(&[3, 4, 5]);
        scene.cluster.run_for(ms(3_000));
        before(&mut scene);
        scene.cluster.insist_on(1, move_to(&[1, 4, 5]));
        scene.cluster.converge(1);
        assert_eq!((scene.stored_rows(), scene.files_set_aside()), (1, 1));
    }
}

#[test]
fn replica_that_missed_a_merge_finds_the_owners() {
    let mut scene = Scene::new(4, 3, 0);
    scene.cluster.insist_on(1, split(2, b't'));
    scene.cluster.run_for(ms(3_000));
    scene.cluster.kill(1);
    for operation in [merge(2), move_to(&[2, 3, 4]), split(3, b'c'), split(4, b'b')] {
        scene.cluster.insist_on(1, operation);
    }
    scene.cluster.run_for(ms(5_000));
    scene.cluster.start(1);
    scene.cluster.run_for(ms(10_000));
    assert_eq!((scene.stored_rows(), scene.finding(), scene.files_set_aside()), (0, String::new(), 0));
}

#[test]
fn replayed_split_hands_the_rows_over_again() {
    for nodes in [1, 3] {
        let mut scene = Scene::new(nodes, nodes, 100);
        scene.lose_commits(|scene| {
            scene.cluster.insist_on(1, split(2, b'c'));
            scene.cluster.insist_on(2, split(3, b'm'));
            scene.put(3, b"x", "new");
        });
        scene.assert_replayed(3, 3);
        scene.cluster.converge(3);
    }
}

#[test]
fn parent_that_has_left_replays_its_split() {
    let mut scene = Scene::new(2, 1, 100);
    scene.lose_commits(|scene| {
        scene.cluster.insist_on(1, split(2, b'm'));
        scene.put(2, b"x", "new");
        scene.cluster.insist_on(1, move_to(&[2]));
    });
    scene.assert_replayed(2, 2);
}

#[test]
fn replayed_split_sets_aside_what_the_child_cannot_take() {
    let mut scene = Scene::new(2, 1, 100);
    scene.lose_commits(|scene| {
        scene.cluster.insist_on(1, split(2, b'm'));
        [2, 1].into_iter().for_each(|node| scene.cluster.insist_on(2, move_to(&[node])));
    });
    assert_eq!((scene.get(1, b"a").as_str(), scene.files_set_aside()), ("old", 1));
}

#[test]
fn replayed_merge_takes_the_rows_over_again() {
    let mut scene = Scene::new(1, 1, 100);
    scene.cluster.insist_on(1, split(2, b'm'));
    scene.lose_commits(|scene| {
        scene.put(2, b"x", "new");
        scene.cluster.insist_on(1, merge(2));
        scene.cluster.run_for(ms(10_000));
        scene.power_cycle();
    });
    scene.cluster.workers(1).stalled.insert(2);
    scene.cluster.run_for(ms(1_000));
    assert_eq!(scene.cluster.hosts(2), [0; 0]);
    scene.cluster.workers(1).stalled.clear();
    scene.assert_replayed(1, 3);
}

#[test]
fn replay_of_splits_and_their_merges_survives_power_loss() {
    for after_ms in [0, 1, 2, 3, 5, 8, 13, 21, 34, 200, 5_000] {
        let mut scene = Scene::new(1, 1, 100);
        scene.lose_commits(|scene| {
            scene.cluster.insist_on(1, split(2, b'm'));
            scene.cluster.insist_on(2, split(3, b't'));
            scene.put(3, b"x", "new");
            scene.cluster.insist_on(2, merge(3));
            scene.cluster.insist_on(1, merge(2));
        });
        scene.cluster.run_for(ms(after_ms));
        scene.power_cycle();
        scene.assert_replayed(1, 3);
    }
}

#[test]
fn merged_rows_stay_if_the_logs_do_not_reach_them() {
    let mut scene = Scene::new(1, 1, 0);
    scene.cluster.insist_on(1, split(2, b'm'));
    scene.lose_commits(|scene| scene.cluster.insist_on(1, merge(2)));
    scene.cluster.run_for(ms(30_000));
    assert_eq!(scene.stored_rows(), 3);
    assert!(scene.finding().contains("replica of group 2"), "{}", scene.finding());
    scene.recover(&[]);
    scene.cluster.run_for(ms(3_000));
    assert_eq!((scene.get(1, b"a").as_str(), scene.stored_rows(), scene.files_set_aside()), ("old", 1, 1));
}

#[test]
fn log_of_a_retired_replica_yields_its_space() {
    let (mut scene, value) = (Scene::new(1, 1, 100), "v".repeat(LOG_BYTES / 128));
    for child in 2..22 {
        scene.cluster.insist_on(1, split(child, b'm'));
        (0..8).for_each(|_| scene.put(child, b"x", &value));
        scene.cluster.insist_on(1, merge(child));
        scene.cluster.run_until(ms(10_000), |cluster| cluster.hosts(child).is_empty());
    }
    let status = scene.cluster.core(1).status();
    assert!(status.log_write_bytes > status.log_budget_bytes && !status.log_out_of_space, "{status:?}");
}

#[test]
fn restarts_set_a_state_aside_only_once() {
    let mut scene = Scene::after_missed_splits(&[1, 4, 5]);
    scene.lose_snapshot_parts();
    for _ in 0..3 {
        scene.cluster.run_for(ms(10_000));
        assert_eq!(scene.files_set_aside(), 1);
        scene.power_cycle();
    }
    scene.cluster.tamper = None;
    scene.cluster.converge(1);
    assert_eq!(scene.files_set_aside(), 1);
}

#[test]
fn state_is_set_aside_again_if_its_file_is_deleted() {
    let file = |cluster: &mut Cluster| {
        cluster.node(1).snapshots.list().into_iter().map(|it| it.0).find(|name| name.ends_with(".evidence"))
    };
    for restarts in [false, true] {
        let mut scene = Scene::after_missed_splits(&[1, 4, 5]);
        scene.lose_snapshot_parts();
        scene.cluster.run_for(ms(10_000));
        if restarts {
            scene.power_cycle();
        }
        let name = file(&mut scene.cluster).unwrap();
        assert!(scene.cluster.node(1).snapshots.remove(&name));
        scene.cluster.run_until(ms(60_000), |cluster| file(cluster).is_some());
        assert_eq!(scene.stored_rows(), 3);
        scene.cluster.tamper = None;
        scene.cluster.converge(1);
        assert_eq!(scene.files_set_aside(), 1);
    }
}

#[test]
#[ignore = "long"]
fn copy_keeps_its_keys_through_a_chain_of_merges() {
    let mut scene = Scene::with_copies();
    scene.cluster.kill(1);
    for (group, operation) in [(1, split(3, b'm')), (3, merge(2)), (1, merge(3))] {
        scene.cluster.insist_on(group, operation);
    }
    scene.outrun(1, b"a");
    scene.cluster.lose_snapshots();
    scene.cluster.start(1);
    scene.cluster.run_for(ms(10_000));
    assert_eq!((scene.cluster.hosts(2), scene.stored_rows()), (vec![1], 3));
    scene.cluster.run_for(ms(90_000));
    assert!(scene.finding().contains("the copy of group 2 waits"), "{}", scene.finding());
    assert_eq!((scene.cluster.hosts(2), scene.stored_rows()), (vec![1], 3));
    scene.cluster.tamper = None;
    scene.cluster.run_until(ms(60_000), |cluster| cluster.hosts(2).is_empty());
    scene.cluster.run_for(ms(5_000));
    assert_eq!((scene.stored_rows(), scene.finding(), scene.files_set_aside()), (3, String::new(), 0));
}

/// Group 4 gets `p`. Its parent is gone, and it was founded on a node that group 1 never had.
#[test]
#[ignore = "long"]
fn copy_keeps_its_keys_through_splits_and_merges_with_moves() {
    let mut scene = Scene::with_copies();
    scene.cluster.kill(1);
    scene.cluster.insist_on(1, split(3, b'c'));
    [move_to(&[3]), split(4, b'm'), move_to(&[2])].into_iter().for_each(|it| scene.cluster.insist_on(3, it));
    scene.cluster.insist_on(1, merge(3));
    scene.outrun(1, b"a");
    scene.cluster.lose_snapshots();
    let mut lose = scene.cluster.tamper.take().unwrap();
    scene.cluster.tamper =
        Some(Box::new(move |now, way, frame| if way.0 == 3 { lose(now, way, frame) } else { vec![frame] }));
    scene.cluster.start(1);
    scene.cluster.run_for(ms(10_000));
    assert_eq!(scene.stored_rows(), 3);
    scene.cluster.tamper = None;
    scene.cluster.run_for(ms(60_000));
    [4, 1].into_iter().for_each(|group| scene.cluster.converge(group));
    assert_eq!((scene.stored_rows(), scene.files_set_aside()), (3, 0));
}
