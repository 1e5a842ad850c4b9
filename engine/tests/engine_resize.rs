//! Real nodes that crash in the middle of a split or a merge, and restart with other numbers of cores.

use futures_lite::future::{block_on, or};
use logdrive::api::{Error, GroupOperation, MergeRefusal};
use logdrive::kv::KvMachine;
use logdrive::runtime::{Engine, NodeSettings, StartOptions, available_cores};
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit::simulated::groups::{merge, split};
use logdrive_testkit::temp_dir;
use logdrive_testkit::threads::{Cluster, single_node};
use logdrive_testkit_base::wait::eventually;

use crate::engine_client::{later, operate};
use crate::restore::common::{Machines, add, count};

/// Crashes all nodes once the group's log has grown by `entries`, changes their cores, and repeats the operation.
fn interrupt(
    cluster: &mut Cluster,
    machines: &mut Machines,
    group: u64,
    operation: &GroupOperation,
    entries: u64,
) {
    let client = cluster.engine(1).client(GroupId(group));
    let replica = eventually("the replica", || cluster.engine(1).group(GroupId(group)).ok());
    let until = block_on(replica.status()).unwrap().raft.last.plus(entries);
    let grown = async { while replica.status().await.unwrap().raft.last < until {} };
    block_on(or(async { _ = client.operate_by(operation.clone(), later()).await }, grown));
    cluster.settings.iter_mut().for_each(|node| node.cores = node.cores % 3 + 1);
    machines.restart(cluster);
    let client = cluster.engine(1).client(GroupId(group));
    let ended =
        eventually("the operation's end", || match block_on(client.operate_by(operation.clone(), later())) {
            // The new leader may have crashed before it had its replica of the right group.
            Err(Error::MergeRefused { why: MergeRefusal::Stalled | MergeRefusal::OtherVoters }) => None,
            Err(Error::Indeterminate) => None,
            result => Some(result),
        });
    assert_eq!(ended, Ok(()), "{operation:?} after {entries} entries");
}

fn operations_continue_on_other_cores(is_on_disk: bool) {
    let (mut cluster, mut machines) = (Cluster::new(3, 1, 1), Machines::new(is_on_disk));
    cluster.settings(2).cores = 2;
    machines.restart(&mut cluster);
    add(&cluster, 1, b'a');
    // A merge stops before its freeze or with its parcel, and a split after its reservation or its cut.
    for (left, entries) in [(10, [1, 1]), (20, [3, 2])] {
        let (right, child) = (left + 1, left + 2);
        for (group, key) in [(left, b'a'), (right, b'z')] {
            let voters = cluster.ids().map(NodeId).collect();
            operate(&cluster.engine(1).client(GroupId(group)), GroupOperation::Create { voters });
            add(&cluster, group, key);
        }
        interrupt(&mut cluster, &mut machines, left, &merge(right), entries[0]);
        assert_eq!([b'a', b'z'].map(|key| count(&cluster, left, key)), [(left, 1); 2]);
        interrupt(&mut cluster, &mut machines, left, &split(child, b'm'), entries[1]);
        assert_eq!([b'a', b'z'].map(|key| count(&cluster, left, key)), [(left, 1), (child, 1)]);
    }
    eventually("the first merge's tombstone", || {
        cluster.running().find(|(_, engine)| engine.merged_into(GroupId(11)) == Some(GroupId(10))).map(drop)
    });
    assert_eq!(count(&cluster, 1, b'a'), (1, 1));
}

#[test]
#[ignore = "long"]
fn operations_in_memory_continue_on_other_cores() {
    operations_continue_on_other_cores(false);
}

#[test]
#[ignore = "long"]
fn operations_on_disk_continue_on_other_cores() {
    operations_continue_on_other_cores(true);
}

#[test]
fn auto_cores_keep_the_recorded_number_while_the_change_is_refused() {
    let dir = temp_dir();
    let available = available_cores(None);
    let start = |auto_cores, cores, pin_from| {
        let mut options = StartOptions::default();
        (options.auto_cores, options.glommio) = (auto_cores, false);
        let settings = NodeSettings { cores, pin_from, ..single_node(dir.path(), 4) };
        let engine = Engine::start_with_options(settings, |_| KvMachine::new(), options)?;
        Ok::<_, logdrive::runtime::StartError>((engine.cores(), engine.shutdown().unwrap()).0)
    };
    start(false, available + 1, None).unwrap();
    let (inside, outside) = (dir.path().join("node/core-0"), dir.path().join("elsewhere"));
    std::fs::rename(&inside, &outside).and_then(|()| std::os::unix::fs::symlink(&outside, &inside)).unwrap();
    assert_eq!(start(false, available, None).unwrap_err().recorded_cores(), Some(available + 1));
    assert_eq!(start(true, 1, Some(0)).unwrap(), available + 1);
    std::fs::remove_file(&inside).and_then(|()| std::fs::rename(&outside, &inside)).unwrap();
    assert_eq!(start(true, 0, Some(0)).unwrap(), available);
}
