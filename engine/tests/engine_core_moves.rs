//! Real nodes whose replicas move between their cores. Group 10 is the one that moves.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_lite::future::block_on;
use logdrive::api::{Change, GroupOperation};
use logdrive::core::CoreId;
use logdrive::maintenance::{BackupOptions, backup};
use logdrive::runtime::CoreMoveError;
use logdrive_shard::{GroupId, LogIndex, NodeId};
use logdrive_testkit::simulated::groups::{merge, split};
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::{eventually, now, retry};

use crate::engine_client::{later, operate};
use crate::restore::common::{Machines, add, count};

const GROUP: GroupId = GroupId(10);
const ELECTION: Duration = Duration::from_secs(1);

/// Each node has three cores, and the key `a` has been counted once.
fn start(nodes: u32, is_on_disk: bool) -> (Cluster, Machines) {
    run(Cluster::new(nodes, 3, 1), is_on_disk)
}

/// A sole voter whose timeouts are much longer than a move.
fn patient() -> Cluster {
    let mut cluster = Cluster::new(1, 3, 1);
    cluster.settings(1).core.shard.election_base = ELECTION;
    let (cluster, _) = run(cluster, false);
    shift(&cluster, 1, GROUP, 1);
    cluster
}

fn run(mut cluster: Cluster, is_on_disk: bool) -> (Cluster, Machines) {
    let mut machines = Machines::new(is_on_disk);
    machines.restart(&mut cluster);
    operate(
        &cluster.engine(1).client(GROUP),
        GroupOperation::Create { voters: cluster.ids().map(NodeId).collect() },
    );
    add(&cluster, GROUP.0, b'a');
    (cluster, machines)
}

fn core_of(cluster: &Cluster, node: u32, group: GroupId) -> CoreId {
    eventually("the replica", || cluster.engine(node).core_of(group))
}

/// Moves a replica `step` cores further, and returns its new core.
fn shift(cluster: &Cluster, node: u32, group: GroupId, step: u16) -> CoreId {
    let to = CoreId((core_of(cluster, node, group).0 + step) % 3);
    retry("the move", || block_on(cluster.engine(node).move_to_core(group, to)));
    assert_eq!(core_of(cluster, node, group), to);
    to
}

fn try_shift(cluster: &Cluster, group: GroupId) -> Result<(), CoreMoveError> {
    block_on(cluster.engine(1).move_to_core(group, CoreId((core_of(cluster, 1, group).0 + 1) % 3)))
}

#[test]
#[ignore = "long"]
fn writes_feeds_and_handles_follow_replicas_that_keep_moving() {
    for (nodes, is_on_disk) in [(1, false), (1, true), (3, false), (3, true)] {
        let ((cluster, _machines), is_done) = (start(nodes, is_on_disk), AtomicBool::new(false));
        let handle = eventually("the replica", || cluster.engine(1).group(GROUP).ok());
        let mut feed = handle.changes(LogIndex(1));
        let written = std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let mut written = 0;
                while !is_done.load(Ordering::Relaxed) || written == 0 {
                    written += 1;
                    assert_eq!(add(&cluster, GROUP.0, b'b'), written);
                    block_on(handle.status()).unwrap();
                    while !matches!(block_on(feed.recv()).unwrap(), Change::Write { payload, .. } if payload == b"#b") {}
                }
                written
            });
            (0..9).for_each(|round| _ = shift(&cluster, 1 + round % nodes, GROUP, 1 + round as u16 / 3 % 2));
            is_done.store(true, Ordering::Relaxed);
            writer.join().unwrap()
        });
        assert_eq!([b'a', b'b'].map(|key| count(&cluster, GROUP.0, key).1), [1, written]);
    }
}

#[test]
#[ignore = "long"]
fn moved_groups_split_merge_restart_and_stay_apart_with_other_cores() {
    for is_on_disk in [false, true] {
        let ((mut cluster, mut machines), child) = (start(3, is_on_disk), GroupId(11));
        add(&cluster, GROUP.0, b'z');
        let homes = [1, 2, 3].map(|node| shift(&cluster, node, GROUP, node as u16));
        operate(&cluster.engine(1).client(GROUP), split(child.0, b'm'));
        assert_eq!(
            [1, 2, 3].map(|node| core_of(&cluster, node, child)),
            homes,
            "a child begins beside its parent"
        );
        let placed = [homes, [1, 2, 3].map(|node| shift(&cluster, node, child, 1))];
        machines.restart(&mut cluster);
        assert_eq!([GROUP, child].map(|group| [1, 2, 3].map(|node| core_of(&cluster, node, group))), placed);
        assert_eq!(add(&cluster, child.0, b'z'), 2);
        let (guest, voters) = (GroupId(12), cluster.ids().map(NodeId).collect());
        operate(&cluster.engine(1).client(guest), GroupOperation::Create { voters });
        add(&cluster, guest.0, b'y');
        cluster.ids().for_each(|node| _ = shift(&cluster, node, guest, 1));
        retry("the merge", || block_on(cluster.engine(1).client(child).operate_by(merge(guest.0), later())));
        assert_eq!(count(&cluster, GROUP.0, b'y'), (11, 1));

        // Only a node that has deleted what its moves left behind can change its cores.
        for (cores, added) in [(5, 3), (2, 4)] {
            cluster.shutdown_each(1..=3);
            cluster.settings(1).cores = cores;
            machines.restart(&mut cluster);
            assert_ne!(core_of(&cluster, 1, child), core_of(&cluster, 1, GROUP));
            // The groups need node 1 for their majorities.
            cluster.crash(3);
            assert_eq!((count(&cluster, GROUP.0, b'a'), add(&cluster, child.0, b'z')), ((10, 1), added));
            machines.restart(&mut cluster);
        }
    }
}

#[test]
fn move_that_cannot_be_made_says_why() {
    let (mut cluster, _machines) = start(3, false);
    let attempt = |group, core| block_on(cluster.engine(1).move_to_core(GroupId(group), CoreId(core)));
    assert_eq!(attempt(10, 3), Err(CoreMoveError::NoSuchCore { core: CoreId(3), cores: 3 }));
    assert_eq!((attempt(1, 1), attempt(99, 1)), (Err(CoreMoveError::Fixed), Err(CoreMoveError::NoReplica)));
    cluster.crash(3);
    add(&cluster, GROUP.0, b'a');
    eventually("the node is missed", || {
        try_shift(&cluster, GROUP).err().filter(|error| error.to_string().contains("no majority"))
    });
    assert_eq!(add(&cluster, GROUP.0, b'a'), 3);
}

#[test]
fn sole_voter_moves_only_after_its_lease() {
    let cluster = patient();
    for _ in 0..2 {
        let lease = retry("a lease", || block_on(cluster.group(1, GROUP.0).lease()));
        shift(&cluster, 1, GROUP, 1);
        assert_eq!(lease.remaining(), Duration::ZERO);
    }
}

#[test]
fn group_that_is_being_merged_stays_on_its_core() {
    let (cluster, _machines) = start(1, false);
    let (client, right) = (cluster.engine(1).client(GroupId(11)), GroupId(11));
    operate(&client, GroupOperation::Create { voters: vec![NodeId(1)] });
    // The merge does not end until the consumer has read the right group.
    block_on(client.hold_changes_by("mirror", LogIndex(1), u64::MAX, later())).unwrap();
    add(&cluster, right.0, b'z');
    operate(&cluster.engine(1).client(GROUP), merge(right.0));
    let refusal = try_shift(&cluster, right).unwrap_err().to_string();
    assert!(refusal.contains("being split, merged or removed"), "{refusal}");
}

#[test]
fn backup_keeps_replicas_on_their_cores() {
    let (cluster, dir) = (patient(), tempfile::tempdir().unwrap());
    let (began, options) = (now(), BackupOptions::default());
    backup(&mut cluster.engine(1).transport(), dir.path(), &options, &mut |_| ControlFlow::Continue(()))
        .unwrap();
    // A node cannot tell when its last question has come.
    shift(&cluster, 1, GROUP, 1);
    assert!(now() - began >= 4 * ELECTION);
}
