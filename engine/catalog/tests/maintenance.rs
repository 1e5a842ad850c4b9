//! Backup, restore and forced recovery of key ranges.

use std::ops::ControlFlow;

use futures_lite::future::block_on;
use logdrive::api::GroupOperation;
use logdrive::maintenance::{BackupOptions, RecoverOptions, backup, plan_recovery, recover};
use logdrive::runtime::{RestoreOptions, restore};
use logdrive::{GroupId, NodeId};
use logdrive_catalog::*;
use logdrive_testkit::temp_dir;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::{eventually, until};

use crate::feeds::{Mirror, NAME, held};
use crate::nodes::{Nodes, deadline};

const KEYS: [&str; 5] = ["a", "h", "n", "q", "x"];

/// Five ranges with one key each, and their groups.
fn five_ranges(is_on_disk: bool) -> (Nodes, [u64; 5]) {
    let mut nodes = Nodes::start(is_on_disk, None);
    let [fifth, fourth, third, second] = ["t", "p", "m", "g"].map(|key| nodes.split(1, key));
    write_all(&mut nodes);
    (nodes, [1, second, third, fourth, fifth])
}

fn write_all(nodes: &mut Nodes) {
    let client = nodes.any_client();
    KEYS.iter().for_each(|key| _ = nodes.write(&client, '+', key));
}

/// Merges all ranges into the first, and checks the keys.
fn merge_all(nodes: &mut Nodes) {
    write_all(nodes);
    eventually("one range", || {
        let ranges = nodes.list()?;
        if let [lower, upper, ..] = &ranges[..] {
            // It is refused while an earlier one runs.
            _ = nodes.submit(|it| it.changes.push(Change::Merge { group: lower.group, upper: upper.group }));
        }
        (ranges.len() == 1 && ranges[0].keys == Some(Keys::default())).then_some(())
    });
    nodes.assert_scan(&nodes.any_client());
}

#[test]
#[ignore = "long"]
fn backups_before_during_and_after_merges_restore_all_keys() {
    let ((nodes, [_, second, third, fourth, fifth]), dir) = (five_ranges(false), temp_dir());
    let back_up = || {
        let (mut transport, options) = (nodes.cluster.engine(1).transport(), BackupOptions::default());
        backup(&mut transport, dir.path(), &options, &mut |_| ControlFlow::Continue(())).unwrap();
    };
    back_up();
    let merges = [Change::Merge { group: 1, upper: second }, Change::Merge { group: fourth, upper: fifth }];
    nodes.submit(|request| request.changes.extend(merges)).unwrap();
    back_up();
    nodes.await_ranges("the merges", |ranges| ranges.iter().map(|it| it.group).eq([1, third, fourth]));
    back_up();
    let expected = nodes.expected.clone();
    drop(nodes);

    for number in 1..=3 {
        let (mut cluster, mut options) = (Cluster::new(2, 1, 1), RestoreOptions::default());
        (options.backup, options.system_entry) = (Some(number), Some(Command::Restored.encode()));
        for settings in &mut cluster.settings {
            (settings.cluster, settings.bootstrap) = (settings.cluster + 1, false);
            restore(settings, dir.path(), &options, &mut |_, _| {}).unwrap();
        }
        let mut restored = Nodes::run(cluster, number == 2, None);
        restored.expected = expected.clone();
        restored.assert_scan(&restored.any_client());
        restored.await_ranges("the new voters", |ranges| {
            ranges.last().is_some_and(|last| last.keys.as_ref().unwrap().end.is_none())
                && ranges.iter().all(|range| range.voters == [1, 2])
        });
        if number == 2 {
            merge_all(&mut restored);
            assert!(restored.split(1, "c") > second);
        }
    }
}

/// Recovers from the loss of some nodes, and returns the lost keys.
pub(crate) fn recover_without(nodes: &mut Nodes, lost: &[u32], discards: bool) -> Vec<String> {
    lost.iter().for_each(|id| nodes.cluster.engines[*id as usize - 1] = None);
    let client = nodes.any_client();
    let mut transport = nodes.cluster.running().last().unwrap().1.transport();
    let mut options = RecoverOptions::new(&Vec::from_iter(lost.iter().copied().map(NodeId)));
    (options.discard_lost_groups, options.split_argument) = (discards, client.split_argument());
    let plan = eventually("the survivors to agree", || plan_recovery(&mut transport, &options).ok());
    let recovered = recover(&mut transport, &options, &plan).unwrap();
    client.mend_by(&options, &recovered, deadline()).unwrap().iter().map(Keys::to_string).collect()
}

/// Moves groups, and waits until the other nodes have deleted their replicas.
fn move_groups(nodes: &Nodes, groups: &[u64], voters: &[u32]) {
    for &group in groups {
        nodes.perform(Change::Move { group, voters: voters.to_vec() });
    }
    for (_, engine) in nodes.cluster.running().filter(|(id, _)| !voters.contains(id)) {
        let is_deleted = |group: &u64| engine.group(GroupId(*group)).is_err();
        until("the old replicas to go", || groups.iter().all(is_deleted));
    }
}

/// Waits until node 3, which is to survive, has all entries of these groups.
pub(crate) fn await_survivor(nodes: &Nodes, groups: &[u64]) {
    for &group in groups {
        let applied = |id| block_on(nodes.cluster.group(id, group).status()).unwrap().applied;
        let latest = applied(1).max(applied(2));
        until("the survivor to catch up", || applied(3) >= latest);
    }
}

/// Two neighbours in the middle and the last range are lost.
fn lost_ranges_get_new_owners(is_on_disk: bool, loses_catalog: bool) {
    let (mut nodes, [_, second, third, fourth, fifth]) = five_ranges(is_on_disk);
    let stale = nodes.client(4);
    move_groups(&nodes, &[second, third, fifth], &[1, 2]);
    if loses_catalog {
        move_groups(&nodes, &[CATALOG_GROUPS.start], &[1, 2]);
    }
    KEYS.iter().for_each(|key| _ = nodes.write(&stale, '+', key));
    await_survivor(&nodes, &[1, fourth]);

    let lost = [r#""g".."p""#, r#""t".."#];
    if !loses_catalog {
        assert_eq!(recover_without(&mut nodes, &[1, 2], false), lost);
        assert_eq!(nodes.list().unwrap().len(), 2);
    }
    assert_eq!(recover_without(&mut nodes, &[1, 2], true), lost);
    nodes.write(&stale, '-', "q");
    nodes.expected.retain(|key, _| key == "a");
    nodes.assert_scan(&stale);
    nodes.cluster.crash(3);
    nodes.start_node(3);
    merge_all(&mut nodes);
}

#[test]
#[ignore = "long"]
fn lost_ranges_get_new_owners_in_memory() {
    lost_ranges_get_new_owners(false, false);
}

#[test]
#[ignore = "long"]
fn lost_ranges_and_catalog_are_replaced_on_disk() {
    lost_ranges_get_new_owners(true, true);
}

#[test]
#[ignore = "long"]
fn replaced_catalog_does_not_prevent_a_new_one() {
    let (mut nodes, old) = (Nodes::start(false, None), CATALOG_GROUPS.start);
    write_all(&mut nodes);
    move_groups(&nodes, &[old], &[1, 3]);
    await_survivor(&nodes, &[1]);
    nodes.cluster.crash(1);
    // Without a leader, it cannot remove itself.
    until("the catalog to lose its leader", || nodes.services[&3].directory().overview.is_none());
    let create = GroupOperation::Create { voters: vec![NodeId(2)] };
    block_on(nodes.cluster.engine(2).client(GroupId(old + 1)).operate_by(create, deadline())).unwrap();
    let all_use =
        |nodes: &Nodes, group| [3, 4].iter().all(|id| nodes.services[id].directory().catalog == Some(group));
    until("the successor", || all_use(&nodes, old + 1));
    assert_eq!(recover_without(&mut nodes, &[1, 2], true), [""; 0]);
    until("the third catalog", || all_use(&nodes, old + 2));
    nodes.assert_scan(&nodes.client(3));
}

#[test]
#[ignore = "long"]
fn recovery_cuts_parent_that_missed_a_split() {
    let mut nodes = Nodes::start(false, None);
    write_all(&mut nodes);
    await_survivor(&nodes, &[1]);
    nodes.cluster.shutdown(3);
    let child = nodes.split(1, "m");
    nodes.perform(Change::Move { group: child, voters: vec![4] });
    nodes.write(&nodes.client(4), '+', "x");
    (1..=2).for_each(|id| nodes.cluster.crash(id));
    nodes.start_node(3);
    assert_eq!(recover_without(&mut nodes, &[1, 2], true), [""; 0]);
    nodes.assert_scan(&nodes.client(3));
    nodes.await_ranges("both ranges", |ranges| ranges.iter().map(|range| range.group).eq([1, child]));
}

#[test]
#[ignore = "long"]
fn recovery_during_merges_keeps_all_keys() {
    let (mut nodes, groups @ [_, second, _, fourth, fifth]) = five_ranges(false);
    await_survivor(&nodes, &groups);
    let merges = [Change::Merge { group: 1, upper: second }, Change::Merge { group: fourth, upper: fifth }];
    nodes.submit(|request| request.changes.extend(merges)).unwrap();
    eventually("the survivor to freeze an upper group", || {
        let is_at_rest = |group| {
            let status = block_on(nodes.cluster.engine(3).group(GroupId(group)).ok()?.status()).ok()?;
            status.raft.membership.intent().is_none().then_some(())
        };
        is_at_rest(second).and(is_at_rest(fifth)).is_none().then_some(())
    });
    assert_eq!(recover_without(&mut nodes, &[1, 2], true), [""; 0]);
    nodes.assert_scan(&nodes.any_client());
    merge_all(&mut nodes);
}

/// The survivor of group 1 misses a merge and a split at the same key, so it names a neighbour that is gone.
#[test]
#[ignore = "long"]
fn feed_and_backup_pass_a_neighbour_that_was_replaced_before_a_recovery() {
    let mut nodes = Nodes::start(false, None);
    let upper = nodes.split(1, "m");
    write_all(&mut nodes);
    await_survivor(&nodes, &[1, upper]);
    nodes.cluster.shutdown(3);
    nodes.perform(Change::Merge { group: 1, upper });
    let child = nodes.split(1, "m");
    nodes.perform(Change::Move { group: child, voters: vec![4] });
    (1..=2).for_each(|id| nodes.cluster.crash(id));
    nodes.start_node(3);
    assert_eq!(recover_without(&mut nodes, &[1, 2], true), [""; 0]);
    nodes.await_ranges("both ranges", |ranges| ranges.iter().map(|range| range.group).eq([1, child]));
    let client = nodes.client(3);
    nodes.assert_scan(&client);

    let (mut transport, dir) = (nodes.cluster.engine(3).transport(), temp_dir());
    backup(&mut transport, dir.path(), &BackupOptions::default(), &mut |_| ControlFlow::Continue(()))
        .unwrap();

    let mut mirror = Mirror::begin(&nodes, FeedOptions::new(NAME, b"", None));
    mirror.write(&client, '+', KEYS);
    mirror.catch_up(&nodes, 2);
    block_on(client.release_feed_by(NAME, deadline())).unwrap();
    until("the holds to end", || held(&nodes).is_empty());
}
