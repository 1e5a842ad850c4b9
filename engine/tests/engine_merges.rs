//! Merges on real nodes, with the key-value machine and with groups on different cores.

use futures_lite::future::block_on;
use logdrive::api::{Change, ChangesError, Error, GroupOperation, MergeRefusal, ReadPolicy};
use logdrive::core::GroupRegistry;
use logdrive::kv::Reply;
use logdrive::kv::slots::{SLOTS, Split};
use logdrive_shard::{GroupId, LogIndex, NodeId};
use logdrive_testkit::simulated::counting_machine::number;
use logdrive_testkit::threads::{Cluster, get, increment};
use logdrive_testkit_base::wait::{eventually, now, patience, retry, until};

use crate::engine_client::{later, operate};
use crate::restore::common::{Machines, add, count, new_cluster, options, restore_all};
use crate::restore::live::take_backup;

fn merge(cluster: &Cluster, left: u64, right: u64) -> Result<(), Error> {
    let (client, merge) =
        (cluster.engine(1).client(GroupId(left)), GroupOperation::Merge { right: GroupId(right) });
    eventually("the merge is decided", || match block_on(client.operate_by(merge.clone(), later())) {
        Err(Error::MergeRefused { why: MergeRefusal::Stalled } | Error::Indeterminate) => None,
        result => Some(result),
    })
}

#[test]
#[ignore = "long"]
fn clients_with_old_maps_follow_merges() {
    let cluster = Cluster::steady(1, 1, 1).run();
    let client = |group| cluster.engine(1).client(GroupId(group));
    for (group, child, slots, at) in [(1, 10, 0..SLOTS, 5_000), (10, 11, 5_000..SLOTS, 10_000)] {
        let argument = Split::new(slots, at).unwrap().encode();
        operate(&client(group), GroupOperation::Split { child: GroupId(child), argument });
    }
    // Their slots are 3,300, 7,365 and 15,495.
    let write = |group, key| block_on(client(group).propose_by(increment(key), later())).unwrap().group.0;
    assert_eq!(["b", "c", "a"].map(|key| write(1, key)), [1, 10, 11]);
    for (left, right) in [(1, 11), (11, 10)] {
        assert_eq!(
            merge(&cluster, left, right),
            Err(Error::MergeRefused { why: MergeRefusal::NotNeighbours })
        );
    }
    let mut feed =
        cluster.group(1, 1).changes(block_on(cluster.group(1, 1).status()).unwrap().applied.next());
    let mut ended =
        cluster.group(1, 11).changes(block_on(cluster.group(1, 11).status()).unwrap().applied.next());

    merge(&cluster, 10, 11).unwrap();
    assert_eq!([write(1, "c"), write(10, "c"), write(11, "a")], [10; 3]);
    let end = block_on(ended.recv());
    assert!(
        matches!(end, Err(ChangesError::Merged { group: GroupId(10), position: LogIndex(1..) })),
        "{end:?}"
    );
    merge(&cluster, 1, 10).unwrap();
    assert!(matches!(block_on(feed.recv()), Ok(Change::Merge { right: GroupId(10), .. })));
    until("the absorbed groups are removed", || cluster.engine(1).dynamic_groups().is_empty());
    assert_eq!(
        [10, 11, 1].map(|group| cluster.engine(1).merged_into(GroupId(group))),
        [1, 10, 0].map(|group| (group > 0).then_some(GroupId(group)))
    );
    assert_eq!([write(10, "c"), write(11, "a")], [1; 2]);
    let read = block_on(client(10).read_by(ReadPolicy::Linearizable, get("c"), later())).unwrap();
    assert_eq!((read.group, Reply::decode(&read.reply)), (GroupId(1), Ok(Reply::Value(b"4"))));
    let removal = block_on(client(11).operate_by(GroupOperation::Move { voters: vec![NodeId(1)] }, later()));
    assert!(removal.is_err(), "an operation does not follow the merge");
}

/// With the default retention, which is 4,096 groups and 256 election timeouts.
#[test]
#[ignore = "long"]
fn nodes_forget_a_merged_group_after_thousands_have_ended() {
    let mut cluster = Cluster::new(2, 1, 1);
    cluster.settings[1].cores = 2;
    let (mut machines, voters) = (Machines::new(false), || vec![NodeId(1), NodeId(2)]);
    machines.restart(&mut cluster);
    let client = |group| cluster.engine(1).client(GroupId(group));
    for (group, key) in [(10, b'a'), (11, b'z')] {
        operate(&client(group), GroupOperation::Create { voters: voters() });
        add(&cluster, group, key);
    }
    merge(&cluster, 10, 11).unwrap();
    let remembering =
        |cluster: &Cluster| cluster.running().filter(|it| it.1.merged_into(GroupId(11)).is_some()).count();
    until("only the left group remains", || {
        cluster.running().all(|it| it.1.dynamic_groups() == [GroupId(10)])
    });
    assert_eq!(remembering(&cluster), 2);
    std::thread::scope(|scope| {
        for first in 100..164 {
            scope.spawn(move || {
                for group in (first..4_900).step_by(64) {
                    for operation in [GroupOperation::Create { voters: voters() }, GroupOperation::Remove] {
                        retry("an operation", || {
                            block_on(client(group).operate_by(operation.clone(), later()))
                        });
                    }
                }
            });
        }
    });
    let deadline = now() + 10 * patience();
    while remembering(&cluster) > 0 {
        assert!(now() < deadline, "{} nodes remember it", remembering(&cluster));
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    machines.restart(&mut cluster);
    let created = block_on(cluster.engine(2).create_group(GroupId(11), &[NodeId(2)]));
    assert_eq!(created, Err(Error::GroupRemoved { group: GroupId(11) }));
    assert_eq!(count(&cluster, 10, b'z'), (10, 1));
    take_backup(&cluster, tempfile::tempdir().unwrap().path());
}

/// A sole node has no pulses, so only the other core can wake the one that has to freeze.
fn merge_across_cores(nodes: u32, is_on_disk: bool) {
    let (mut cluster, mut machines) = (Cluster::new(nodes, 2, 1), Machines::new(is_on_disk));
    cluster.settings.iter_mut().skip(1).for_each(|node| node.cores = 3);
    machines.restart(&mut cluster);
    let core_of = |group| GroupRegistry::new(2, 1).core_of(GroupId(group));
    let (left, right) = (10, (11..).find(|group| core_of(*group) != core_of(10)).unwrap());
    add(&cluster, 1, b'a');
    for (group, key) in [(left, b'a'), (right, b'z')] {
        let voters = cluster.ids().map(NodeId).collect();
        operate(&cluster.engine(1).client(GroupId(group)), GroupOperation::Create { voters });
        add(&cluster, group, key);
    }
    let client = cluster.engine(1).client(GroupId(right));
    let call = block_on(client.open_session_by(later())).unwrap().next_call().unwrap();
    let retry = || block_on(client.propose_in_session_by(call, b"#z".to_vec(), later())).unwrap();
    let (first, backups) = (retry(), tempfile::tempdir().unwrap());
    take_backup(&cluster, backups.path());
    merge(&cluster, left, right).unwrap();
    let again = retry();
    assert_eq!((again.group, again.index, number(&again.reply)), (GroupId(left), first.index, 2));
    take_backup(&cluster, backups.path());
    until("the right group is removed", || {
        cluster.running().all(|(_, engine)| engine.dynamic_groups() == [GroupId(left)])
    });
    machines.restart(&mut cluster);
    assert_eq!([count(&cluster, left, b'a'), count(&cluster, right, b'z')], [(left, 1), (left, 2)]);
    drop(cluster);

    let mut restored = new_cluster(1, 1, 1);
    restore_all(&restored, backups.path(), &options(None, None));
    Machines::new(is_on_disk).restart(&mut restored);
    assert_eq!([b'a', b'z'].map(|key| count(&restored, left, key)), [(left, 1), (left, 2)]);
    assert_eq!(restored.engine(1).dynamic_groups(), [GroupId(left)]);
}

#[test]
fn groups_in_memory_on_different_cores_merge_restart_and_are_restored() {
    merge_across_cores(1, false);
}

#[test]
fn groups_on_disk_on_different_cores_merge_restart_and_are_restored() {
    merge_across_cores(2, true);
}
