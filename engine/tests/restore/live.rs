//! Backups of running clusters.

use std::net::TcpListener;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use futures_lite::future::block_on;
use logdrive::api::{ChangesError, Error, GroupOperation};
use logdrive::core::CoreId;
use logdrive::maintenance::{BackupOptions, backup};
use logdrive::runtime::CoreMoveError;
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit::temp_dir;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::{eventually, patience, retry};

use super::common::{Machines, add, count, new_cluster, options, restore_all};
use crate::engine_client::{later, operate};

pub(crate) fn take_backup(cluster: &Cluster, dir: &Path) {
    let mut options = BackupOptions::default();
    options.patience = patience();
    backup(&mut cluster.engine(1).transport(), dir, &options, &mut |_| ControlFlow::Continue(())).unwrap();
}

fn split(cluster: &Cluster, group: u64, child: u64, at: u8) {
    let split = GroupOperation::Split { child: GroupId(child), argument: vec![at] };
    operate(&cluster.engine(1).client(GroupId(group)), split);
}

/// Takes two backups of two configured groups. The second has a created group and two splits, one of them among its entries.
pub(super) fn write_history(cluster: &Cluster, dir: &Path) {
    for (group, key) in [(1, b'a'), (1, b'n'), (1, b'z'), (2, b'a')] {
        add(cluster, group, key);
    }
    take_backup(cluster, dir);
    operate(&cluster.engine(1).client(GroupId(10)), GroupOperation::Create { voters: vec![NodeId(1)] });
    split(cluster, 1, 11, b'm');
    split(cluster, 11, 12, b'x');
    for (group, key) in [(1, b'a'), (12, b'z'), (10, b'c')] {
        add(cluster, group, key);
    }
    take_backup(cluster, dir);
}

#[track_caller]
pub(super) fn assert_history(cluster: &Cluster, backup: u64) {
    let counts = [(1, b'a'), (1, b'n'), (1, b'z'), (2, b'a')].map(|(group, key)| count(cluster, group, key));
    if backup == 1 {
        return assert_eq!(counts, [(1, 1), (1, 1), (1, 1), (2, 1)]);
    }
    assert_eq!(counts, [(1, 2), (11, 1), (12, 2), (2, 1)]);
    assert_eq!(count(cluster, 10, b'c'), (10, 1));
}

fn restore_on_more_nodes_and_cores(is_on_disk: bool) {
    let (backups, mut old) = (temp_dir(), Cluster::new(2, 2, 2));
    Machines::new(is_on_disk).restart(&mut old);
    let client = old.engine(1).client(GroupId(2));
    let mut session = block_on(client.open_session_by(later())).unwrap();
    write_history(&old, backups.path());
    // The backup lacks this write, but a feed has passed it.
    let lost = block_on(client.propose_in_session_by(session.next_call().unwrap(), b"#a".to_vec(), later()));
    let position = lost.unwrap().index.next();

    // The new node 2 takes over the old one's address, which the old node 1 keeps dialling.
    old.crash(2);
    let listener: Arc<TcpListener> = old.settings(2).listener.clone().unwrap();
    let (mut new, mut machines) = (new_cluster(4, 3, 2), Machines::new(is_on_disk));
    new.settings.iter_mut().for_each(|node| node.nodes[1].peer = listener.local_addr().unwrap().to_string());
    new.settings(2).listener = Some(listener);
    restore_all(&new, backups.path(), &options(None, Some(3)));
    machines.restart(&mut new);
    assert_history(&new, 2);
    let refusal = eventually("the old node is refused", || old.engine(1).peers()[0].refused.clone());
    assert!(refusal.contains("cluster"), "{refusal}");
    drop(old);

    let client = new.engine(1).client(GroupId(2));
    let retried =
        block_on(client.propose_in_session_by(session.next_call().unwrap(), b"#a".to_vec(), later()));
    assert!(matches!(retried, Err(Error::UnknownSession { .. })), "{retried:?}");
    let change = block_on(new.group(new.leader(2), 2).changes(position).recv());
    assert!(matches!(change, Err(ChangesError::Compacted { .. })), "{change:?}");

    // The groups can still split, move and restart, and be backed up into the same directory.
    split(&new, 11, 13, b'n');
    let voters = [1, 2, 3].map(NodeId).to_vec();
    operate(&client, GroupOperation::Move { voters });
    machines.restart(&mut new);
    assert_eq!([add(&new, 13, b'n'), add(&new, 2, b'a')], [2, 2]);
    take_backup(&new, backups.path());
    drop(new);
    let mut last = new_cluster(1, 1, 2);
    last.settings(1).cluster += 1;
    restore_all(&last, backups.path(), &options(Some(3), None));
    Machines::new(is_on_disk).restart(&mut last);
    assert_eq!([count(&last, 1, b'n'), count(&last, 2, b'a')], [(13, 2), (2, 2)]);
}

#[test]
#[ignore = "long"]
fn machine_in_memory_is_restored_on_more_nodes_and_cores() {
    restore_on_more_nodes_and_cores(false);
}

#[test]
#[ignore = "long"]
fn machine_on_disk_is_restored_on_more_nodes_and_cores() {
    restore_on_more_nodes_and_cores(true);
}

#[test]
#[ignore = "long"]
fn child_of_a_restored_group_moves_between_cores_at_once() {
    let (backups, mut old) = (temp_dir(), Cluster::new(1, 1, 1));
    Machines::new(true).restart(&mut old);
    add(&old, 1, b'z');
    take_backup(&old, backups.path());
    drop(old);
    let mut new = new_cluster(3, 2, 1);
    restore_all(&new, backups.path(), &options(None, None));
    Machines::new(true).restart(&mut new);
    for child in 2..10 {
        split(&new, child - 1, child, b'a' + child as u8);
        for node in 1..=3 {
            let (engine, group) = (new.engine(node), GroupId(child));
            let to = CoreId(1 - eventually("the child", || engine.core_of(group)).0);
            retry(&format!("the move of {group} on node {node}"), || {
                let moved = block_on(engine.move_to_core(group, to));
                assert!(!matches!(moved, Err(CoreMoveError::Failed { .. })), "{moved:?}");
                moved
            });
        }
    }
    assert_eq!(count(&new, 9, b'z'), (9, 1));
}
