//! Every recovery of rows ends, in a simulated cluster. Group 1 has the row `a`, and group 2 the row `x`. All nodes are voters.

use std::ops::ControlFlow;

use logdrive::api::{DiskSettings, ReadPolicy};
use logdrive::core::{CoreId, DiskStore, Event};
use logdrive::maintenance::{
    BackupOptions, RecoverError, RecoverOptions, RecoveryPlan, backup, plan_recovery, recover,
};
use logdrive::node::LEVEL_MAX;
use logdrive::wire::maintenance::Question;
use logdrive::wire::maintenance::recovery::{Abandon, Discard, Dissolve, Fence, Refound};
use logdrive::wire::{FrameView, VERSION_MAX};
use logdrive_rows::{MemoryStore, RowMachine, wire};
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit::simulated::groups::{by_id, dynamic, merge, split};
use logdrive_testkit::simulated::{Cluster, Setup, ms};

use super::node::Shop;

/// Node 1 leads both groups.
fn halves(nodes: u32) -> Cluster {
    let on_disk = Some(DiskSettings::default());
    let mut setup = Setup { on_disk, founders: nodes, level: LEVEL_MAX, preferred: false, ..dynamic(nodes) };
    setup.settings.balance_leaders = false;
    (setup.settings.wal.segment_bytes, setup.settings.wal.payload_bytes_max) = (256 << 10, 4 << 10);
    setup.settings.wal.batch_bytes_max = 16 << 10;
    let mut cluster = Cluster::stopped(setup);
    for node in 1..=nodes {
        let store = MemoryStore::default();
        let machine = move || DiskStore::new(RowMachine::<Shop, MemoryStore>::new(store.clone(), Shop));
        cluster.node(node).machine = Some(Box::new(machine));
        cluster.clocks.insert(node, 0);
        cluster.start(node);
    }
    write(&mut cluster, 1, b"a", b"=kept");
    cluster.must_operate(1, split(2, b'm'));
    write(&mut cluster, 2, b"x", b"=kept");
    [1, 2].into_iter().for_each(|group| lead(&mut cluster, 1, group));
    cluster.run_for(ms(200));
    cluster
}

fn lead(cluster: &mut Cluster, node: u32, group: u64) {
    let (leader, slot, to) = (cluster.leading(group).unwrap(), by_id(group), NodeId(node));
    if leader != node {
        cluster.call(leader, |port, token| Event::Transfer { port, token, slot, to }).result.unwrap();
    }
}

fn propose(cluster: &mut Cluster, node: u32, group: u64, key: &[u8], command: &[u8]) -> u64 {
    let (slot, payload) = (by_id(group), &wire::encode_command(key, 0, None, command));
    cluster.ask(node, |port, token| Event::Propose { port, token, slot, payload })
}

fn write(cluster: &mut Cluster, group: u64, key: &[u8], command: &[u8]) {
    let answer = cluster.insist(group, |cluster, node| propose(cluster, node, group, key, command));
    wire::decode_reply(answer.reply).unwrap();
}

fn read(cluster: &mut Cluster, group: u64, key: &[u8]) -> Vec<u8> {
    let (slot, policy, request) = (by_id(group), ReadPolicy::Linearizable, &wire::encode_query(key, 0, b""));
    let answer = cluster.call_leader(group, |port, token| Event::Read { port, token, slot, policy, request });
    wire::decode_reply(answer.reply).unwrap()
}

fn reach(cluster: &mut Cluster, node: u32, group: u64, step: &str) {
    let is_there = |cluster: &mut Cluster| {
        cluster.intent(node, group).is_some_and(|it| format!("{it:?}").starts_with(step))
    };
    cluster.run_until(ms(10_000), is_there);
}

/// From now on, these nodes get no entries of group 1.
fn leave_behind(cluster: &mut Cluster, nodes: &'static [u32]) {
    cluster.tamper = Some(Box::new(move |_, (_, to), frame| {
        let view = FrameView::parse(&frame, VERSION_MAX).unwrap();
        let is_hidden =
            nodes.contains(&to) && view.appends().any(|(address, ..)| address.slot == Cluster::slot(1).0);
        if is_hidden { Vec::new() } else { vec![frame] }
    }));
}

fn lose(cluster: &mut Cluster, nodes: &[u32]) -> RecoverOptions {
    cluster.kill_each(nodes.iter().copied());
    cluster.tamper = None;
    cluster.run_for(ms(1_000));
    RecoverOptions::new(&Vec::from_iter(nodes.iter().copied().map(NodeId)))
}

/// The orders of one kind do not reach one node.
fn attempt(
    cluster: &mut Cluster,
    options: &RecoverOptions,
    missed: Option<(u32, u8)>,
) -> Result<RecoveryPlan, RecoverError> {
    let mut transport = cluster.transport();
    let plan = plan_recovery(&mut transport, options).unwrap();
    transport.intercept = Box::new(move |_, node, kind| missed != Some((node, kind)));
    recover(&mut transport, options, &plan)
}

/// Checks that exactly these groups are left, that all running nodes vote in them, and that they serve both rows and a backup.
#[track_caller]
fn assert_ends_with(cluster: &mut Cluster, groups: &[u64]) {
    let nodes = cluster.running();
    let is_settled = |cluster: &mut Cluster, group| match groups.contains(&group) {
        true => {
            cluster.hosts(group) == nodes
                && nodes.iter().all(|node| {
                    let members = cluster.replica_status(*node, group).unwrap().raft.membership;
                    members.voters().len() == nodes.len() && members.intent().is_none()
                })
        }
        false => cluster.hosts(group).is_empty(),
    };
    for group in [1, 2] {
        let settles = (0..100).any(|_| {
            cluster.run_for(ms(300));
            is_settled(cluster, group)
        });
        assert!(settles, "group {group}:\n{}", cluster.describe(group));
    }
    assert_eq!([read(cluster, 1, b"a"), read(cluster, groups[groups.len() - 1], b"x")], [b"kept"; 2]);
    let (dir, mut options) = (tempfile::tempdir().unwrap(), BackupOptions::default());
    options.skips_syncs = true;
    let removed = (1..=cluster.setup.nodes).filter(|node| !nodes.contains(node)).collect();
    let mut transport = cluster.transport();
    transport.removed = removed;
    backup(&mut transport, dir.path(), &options, &mut |_| ControlFlow::Continue(())).unwrap();
}

/// Stops a group on all nodes, and returns the options that give it up.
fn stop(cluster: &mut Cluster, group: u64, key: &[u8]) -> RecoverOptions {
    propose(cluster, 1, group, key, b"panic");
    cluster.run_until(ms(10_000), |cluster| (1..=3).all(|node| cluster.has_stopped(node, group)));
    let mut options = RecoverOptions::new(&[]);
    (options.give_up, options.discard_lost_groups) = (vec![GroupId(group)], true);
    options.split_argument = Box::new(|_, child, _| (child == GroupId(2)).then(|| vec![b'm']));
    options
}

#[test]
fn stopped_range_is_hindered_although_it_commits() {
    let mut cluster = halves(3);
    stop(&mut cluster, 2, b"x");
    let done = attempt(&mut cluster, &RecoverOptions::new(&[]), None).unwrap();
    assert_eq!((done.healthy, done.hindered[0].group), (vec![GroupId(1)], GroupId(2)));
    assert!(done.hindered[0].why.contains("a bug in the machine"), "{:?}", done.hindered);
}

#[test]
fn missed_split_is_repeated_without_reading_its_child() {
    let mut cluster = halves(3);
    write(&mut cluster, 1, b"h", b"=old");
    leave_behind(&mut cluster, &[3]);
    cluster.must_operate(1, split(3, b'g'));
    write(&mut cluster, 3, b"h", b"=new");
    cluster.run_for(ms(10_000));
    let options = lose(&mut cluster, &[1, 2]);
    assert_eq!(attempt(&mut cluster, &options, None).unwrap().groups[0].cuts, [GroupId(3)]);
    assert_eq!([read(&mut cluster, 1, b"a"), read(&mut cluster, 3, b"h")], [&b"kept"[..], b"new"]);
}

#[test]
fn stopped_range_is_given_up_after_any_interruption() {
    let missed = [Fence::KIND, Abandon::KIND, Discard::KIND].map(|kind| [Some((1, kind)), Some((3, kind))]);
    for missed in [None].into_iter().chain(missed.concat()) {
        let mut cluster = halves(3);
        let options = stop(&mut cluster, 2, b"x");
        if let Some((node, kind)) = missed {
            attempt(&mut cluster, &options, missed).unwrap_err();
            let has_copy = |node| cluster.replica_status(node, 2).is_some_and(|it| it.raft.last.0 > 0);
            assert_eq!((1..=3).all(has_copy), kind == Fence::KIND);
            cluster.restart(node);
            cluster.run_for(ms(1_000));
        }
        assert_eq!(attempt(&mut cluster, &options, None).unwrap().hindered, [], "{missed:?}");
        cluster.run_until(ms(10_000), |cluster| cluster.hosts(2).is_empty());
        assert_eq!(read(&mut cluster, 1, b"a"), b"kept");
    }
}

#[test]
fn nothing_is_given_up_until_all_members_have_stopped() {
    let mut cluster = halves(3);
    let (options, mut transport) = (stop(&mut cluster, 1, b"a"), cluster.transport());
    let plan = plan_recovery(&mut transport, &options).unwrap();
    transport.alter = |request| {
        if request[1] == Fence::KIND { Fence::default().for_core(CoreId(0)) } else { request.to_vec() }
    };
    let refused = recover(&mut transport, &options, &plan);
    drop(transport);
    assert!(matches!(refused, Err(RecoverError::CannotGiveUp { .. })), "{refused:?}");
    assert!((1..=3).all(|node| cluster.has_stopped(node, 1)));

    let done = attempt(&mut cluster, &options, None).unwrap();
    assert_eq!((done.without_survivor, done.groups[0].is_damaged), (vec![GroupId(1)], false));
    assert_eq!(read(&mut cluster, 1, b"a"), b"");
}

#[test]
fn merge_that_a_plan_or_recovery_has_seen_ends() {
    for is_plan in [true, false] {
        let (mut cluster, options) = (halves(3), RecoverOptions::new(&[]));
        cluster.begin(1, 1, merge(2));
        reach(&mut cluster, 3, 1, "CommitMerge");
        leave_behind(&mut cluster, &[3]);
        reach(&mut cluster, 3, 2, "Merged");
        match is_plan {
            true => plan_recovery(&mut cluster.transport(), &options).unwrap(),
            false => attempt(&mut cluster, &options, None).unwrap(),
        };
        cluster.tamper = None;
        assert_ends_with(&mut cluster, &[1]);
    }
}

#[test]
fn two_survivors_end_a_merge_at_any_step() {
    for (group, step, left) in
        [(2, "Freeze", &[1, 2][..]), (1, "CommitMerge", &[1, 2]), (1, "Absorb", &[1]), (2, "Merged", &[1])]
    {
        let mut cluster = halves(5);
        cluster.begin(1, 1, merge(2));
        reach(&mut cluster, 4, group, step);
        let options = lose(&mut cluster, &[1, 2, 3]);
        attempt(&mut cluster, &options, None).unwrap();
        assert_ends_with(&mut cluster, left);
    }
}

/// These nodes have confirmed a merge, and `time_ms` later they still lack its absorbing entry. `leader` leads group 2.
fn missed_merge(behind: &'static [u32], leader: u32, time_ms: u64) -> (Cluster, RecoverOptions) {
    let mut cluster = halves(5);
    lead(&mut cluster, leader, 2);
    cluster.begin(1, 1, merge(2));
    reach(&mut cluster, 5, 1, "CommitMerge");
    leave_behind(&mut cluster, behind);
    reach(&mut cluster, 5, 2, "Merged");
    cluster.run_for(ms(time_ms));
    let options = lose(&mut cluster, &[1, 2, 3]);
    (cluster, options)
}

#[test]
fn revived_range_gets_back_a_survivor_that_knew_of_its_removal() {
    for (leader, time_ms) in [(1, 10), (1, 2_000), (4, 2_000), (5, 2_000)] {
        let (mut cluster, options) = missed_merge(&[4, 5], leader, time_ms);
        attempt(&mut cluster, &options, None).unwrap();
        assert_ends_with(&mut cluster, &[1, 2]);
    }
}

#[test]
#[ignore = "long"]
fn survivor_that_missed_a_merge_drops_the_range_after_any_interruption() {
    for missed in [None, Some((4, Dissolve::KIND)), Some((5, Dissolve::KIND)), Some((4, Refound::KIND))] {
        for time_ms in [10, 2_000] {
            let (mut cluster, options) = missed_merge(&[5], 1, time_ms);
            cluster.lose_snapshots();
            let first = attempt(&mut cluster, &options, missed);
            assert_eq!(first.is_ok(), missed.is_none(), "{missed:?}, {time_ms}: {first:?}");
            cluster.restart(5);
            cluster.tamper = None;
            cluster.run_for(ms(1_000));
            first.or_else(|_| attempt(&mut cluster, &options, None)).unwrap();
            assert_ends_with(&mut cluster, &[1]);
        }
    }
}

#[test]
fn frozen_range_thaws_when_the_absorbing_one_is_given_up() {
    let mut cluster = halves(3);
    cluster.must_operate(2, split(3, b's'));
    cluster.run_for(ms(2_000));
    lead(&mut cluster, 1, 2);
    cluster.begin(1, 2, merge(3));
    reach(&mut cluster, 1, 2, "CommitMerge");
    let options = stop(&mut cluster, 2, b"n");
    reach(&mut cluster, 1, 2, "Absorb");
    assert_eq!(attempt(&mut cluster, &RecoverOptions::new(&[]), None).unwrap().hindered.len(), 1);
    assert_eq!(attempt(&mut cluster, &options, None).unwrap().without_survivor, [GroupId(2)]);
    assert_eq!(read(&mut cluster, 3, b"x"), b"kept");
}

const COMMANDS: [&str; 5] =
    ["=damaged first", "=intact first", "=damaged second", "=intact second", "=intact third"];

/// Only node 3 is left, with the [`COMMANDS`] in its log.
fn damaged_log() -> (Cluster, RecoverOptions) {
    let mut cluster = halves(3);
    cluster.workers(3).stalled.insert(2);
    // The store applies nothing after this.
    write(&mut cluster, 2, b"x", b"=kept");
    cluster.run_for(ms(100));
    COMMANDS.iter().for_each(|command| write(&mut cluster, 2, b"x", command.as_bytes()));
    cluster.run_for(ms(100));
    cluster.kill(3);
    let (options, device) = (lose(&mut cluster, &[1, 2]), &cluster.node(3).device);
    for (name, _) in device.list() {
        let bytes = device.read_file(&name).unwrap();
        for (at, _) in (0..).zip(bytes.windows(8)).filter(|(_, found)| found == b"=damaged") {
            device.flip(&name, at, 1);
        }
    }
    cluster.start(3);
    cluster.workers(3).stalled.clear();
    (cluster, options)
}

#[test]
fn entries_without_a_directory_are_reported_as_unsaved() {
    let (mut cluster, options) = damaged_log();
    let done = attempt(&mut cluster, &options, None).unwrap();
    assert!(
        matches!(&done.saved_entries[..], [log] if log.obstacle.is_some() && log.file.is_none()),
        "{done:?}"
    );
}

#[test]
fn intact_entries_after_damage_are_saved_before_the_log_is_replaced() {
    let (mut cluster, mut options) = damaged_log();
    let dir = tempfile::tempdir().unwrap();
    options.entries_dir = Some(dir.path().join("missing"));
    options.on_step = Box::new(|step| assert_ne!(step, "removing the lost nodes"));
    let refused = attempt(&mut cluster, &options, None);
    assert!(matches!(refused, Err(RecoverError::CannotSaveEntries { .. })), "{refused:?}");

    options.on_step = Box::new(|_| ());
    options.entries_dir = Some(dir.path().to_owned());
    let done = attempt(&mut cluster, &options, None).unwrap();
    let [saved] = &done.saved_entries[..] else { panic!("{done:?}") };
    let text = std::fs::read_to_string(saved.file.as_ref().unwrap()).unwrap();
    assert_eq!(text.lines().count(), 3, "{text}{done:?}");
    for (line, at) in text.lines().zip([1, 3, 4]) {
        let (index, hex) =
            (done.groups[1].last.plus(at as u64 + 1), COMMANDS[at].bytes().map(|byte| format!("{byte:02x}")));
        assert!(
            line.starts_with(&format!(r#"{{"index":{index},"#)) && line.contains(&String::from_iter(hex)),
            "{line}"
        );
    }
    assert_ends_with(&mut cluster, &[1, 2]);
}
