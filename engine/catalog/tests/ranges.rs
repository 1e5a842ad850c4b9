//! Key ranges on real engines: routing, scans and the policy, in memory and on disk.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_lite::future::block_on;
use logdrive::api::GroupOperation;
use logdrive::{GroupId, NodeId};
use logdrive_catalog::*;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::eventually;

use crate::nodes::{Nodes, deadline, next_part};

fn clients_follow_splits_moves_and_merges(is_on_disk: bool) {
    let mut nodes = Nodes::start(is_on_disk, None);
    let (client, stale) = (nodes.client(4), nodes.client(1));
    let keys = ["a", "h", "p", "x"];
    assert_eq!(keys.map(|key| nodes.write(&client, '+', key)), [1; 4]);
    let last = nodes.split(1, "t");
    let second = nodes.split(1, "g");
    let third = nodes.split(second, "m");
    nodes.perform(Change::Move { group: third, voters: vec![2, 3, 4] });
    for client in [&client, &stale] {
        assert_eq!(keys.map(|key| nodes.write(client, '+', key)), [1, second, third, last]);
    }

    // The scan stands at the start of a range that is merged away, and the range after it is split.
    let mut scan = client.scan(b"");
    let mut found: Vec<_> = (0..2).flat_map(|_| next_part(&mut scan).unwrap()).collect();
    nodes.perform(Change::Merge { group: second, upper: third });
    let fifth = nodes.split(last, "w");
    found.extend(std::iter::from_fn(|| next_part(&mut scan)).flatten());
    assert_eq!(found, Vec::from_iter(nodes.expected.clone()));

    // The stale client has missed that the group of "p" is gone, and that another begins where it began.
    nodes.perform(Change::Merge { group: 1, upper: second });
    let again = nodes.split(1, "m");
    assert_eq!(keys.map(|key| nodes.write(&stale, '+', key)), [1, 1, again, fifth]);
    let refusal = nodes.submit(|request| request.changes.push(Change::Remove { group: again }));
    assert_eq!(refusal, Err(Refusal::Needed { group: again }));

    // The catalog moves to a node that needs its snapshot, and all nodes restart.
    nodes.perform(Change::Move { group: CATALOG_GROUPS.start, voters: vec![4] });
    let listed = nodes.list().unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|range| range.group)), [1, again, last, fifth]);
    (1..=4).for_each(|id| nodes.cluster.crash(id));
    (1..=3).for_each(|id| nodes.start_node(id));
    let without_catalog = nodes.client(2);
    assert_eq!(nodes.write(&without_catalog, '+', "x"), fifth);
    nodes.assert_scan(&without_catalog);
    nodes.start_node(4);
    assert_eq!(nodes.list().unwrap(), listed);
    assert_eq!(nodes.split(fifth, "y"), again + 1);

    // A new catalog takes over, and fills itself from the leaders.
    let listed = nodes.list().unwrap();
    let create = GroupOperation::Create { voters: [1, 2, 3].map(NodeId).into() };
    block_on(
        nodes.cluster.engine(1).client(GroupId(CATALOG_GROUPS.start + 1)).operate_by(create, deadline()),
    )
    .unwrap();
    eventually("the new catalog", || {
        nodes.services[&4].directory().catalog.filter(|group| *group > CATALOG_GROUPS.start)
    });
    nodes.await_ranges("the same ranges", |ranges| ranges == listed);
    assert!(nodes.split(1, "c") > 8_000_000);
    nodes.assert_scan(&nodes.client(3));
}

#[test]
#[ignore = "long"]
fn clients_follow_ranges_in_memory() {
    clients_follow_splits_moves_and_merges(false);
}

#[test]
#[ignore = "long"]
fn clients_follow_ranges_on_disk() {
    clients_follow_splits_moves_and_merges(true);
}

#[test]
#[ignore = "long"]
fn burst_of_calls_shares_sessions_through_a_split_and_a_failover() {
    const CALLS: u64 = 5_000;
    let mut nodes = Nodes::start(false, None);
    let (client, runtime) = (nodes.client(4), tokio::runtime::Runtime::new().unwrap());
    let burst = |nodes: &mut Nodes| {
        Vec::from_iter((0..CALLS).map(|n| {
            let (client, key) = (client.clone(), format!("{:02}", n % 100));
            *nodes.expected.entry(key.clone()).or_default() += 1;
            runtime.spawn(async move {
                client.for_key(key.as_bytes()).propose_once_by(format!("+{key}").into(), deadline()).await
            })
        }))
    };
    let finish = |calls: Vec<tokio::task::JoinHandle<Result<logdrive::api::Answer, _>>>| {
        calls
            .into_iter()
            .map(|call| runtime.block_on(call).unwrap().map(|answer| answer.index))
            .collect::<Result<Vec<_>, _>>()
    };
    let last = finish(burst(&mut nodes)).unwrap().into_iter().max().unwrap();
    assert!(last.0 < 2 * CALLS, "{last} entries");
    let calls = burst(&mut nodes);
    nodes.split(1, "50");
    finish(calls).unwrap();
    let calls = burst(&mut nodes);
    nodes.cluster.crash(1);
    finish(calls).unwrap();
    nodes.assert_scan(&client);
}

#[test]
#[ignore = "long"]
fn policy_splits_spreads_and_merges_ranges_under_writes() {
    let mut policy = Policy::default();
    (policy.range_bytes_max, policy.range_load_max) = (1_000, u64::MAX);
    (policy.interval, policy.merge_after) = (Duration::from_millis(50), Duration::from_millis(100));
    let mut nodes = Nodes::start(false, Some(policy));
    let (client, keys) = (nodes.client(4), Vec::from_iter((0..80).map(|n| format!("{:02}", n * 37 % 80))));
    keys.iter().for_each(|key| _ = nodes.write(&client, '+', key));
    let mut written = keys.iter().cycle();
    eventually("small ranges on all nodes", || {
        nodes.write(&client, '+', written.next()?);
        let ranges = nodes.services[&1].directory().overview.clone()?.ranges?;
        let bytes = Vec::from_iter((1..=4).map(|node| ranges.nodes.get(&node).map_or(0, |node| node.bytes)));
        let is_even = bytes.iter().max()? - bytes.iter().min()? <= 1_500;
        (ranges.bytes == 8_000 && ranges.largest[0].bytes <= 1_000 && is_even).then_some(())
    });
    nodes.assert_scan(&nodes.client(2));
    let shown = block_on(client.overview_by(deadline())).unwrap().to_string();
    assert!(
        shown.contains("ranges with 7.8 KiB") && shown.contains(" keys  ") && shown.contains("decisions"),
        "{shown}"
    );
    keys[3..].iter().for_each(|key| _ = nodes.write(&client, '-', key));
    eventually("one range", || {
        nodes.write(&client, '+', &keys[1]);
        nodes.list().filter(|ranges| ranges.len() == 1)
    });
    nodes.assert_scan(&client);
    let operations = block_on(client.catalog_by(deadline())).unwrap().operations;
    let reason = operations.iter().rev().find_map(|operation| operation.reason.clone()).unwrap();
    assert!(reason.starts_with("together they have only"), "{reason}");
}

#[test]
#[ignore = "long"]
fn policy_spreads_the_children_of_splits_over_the_cores_only_if_asked() {
    for (is_on_disk, evens_cores) in [(false, false), (false, true), (true, true)] {
        let mut policy = Policy::default();
        (policy.range_bytes_max, policy.range_load_max) = (1_000, u64::MAX);
        (policy.interval, policy.evens_cores) = (Duration::from_millis(50), evens_cores);
        let mut nodes = Nodes::run(Cluster::new(3, 3, 1), is_on_disk, Some(policy));
        nodes.await_ranges("the first range", |ranges| ranges.len() == 1);
        let (client, keys) =
            (nodes.client(1), Vec::from_iter((0..60).map(|n| format!("{:02}", n * 37 % 60))));
        keys.iter().for_each(|key| _ = nodes.write(&client, '+', key));
        let mut written = keys.iter().cycle();
        eventually("ranges on the expected cores", || {
            nodes.write(&client, '+', written.next()?);
            let ranges = nodes.list().filter(|ranges| ranges.len() >= 6)?;
            let cores_used = |id| {
                BTreeSet::from_iter(
                    ranges.iter().filter_map(|it| nodes.cluster.engine(id).core_of(GroupId(it.group))),
                )
                .len()
            };
            ([1, 2, 3].map(cores_used) == [if evens_cores { 3 } else { 1 }; 3]).then_some(())
        });
        nodes.assert_scan(&nodes.client(2));
    }
}

#[test]
#[ignore = "long"]
fn ranges_survive_other_cores_and_leave_a_dead_node() {
    for is_on_disk in [false, true] {
        let mut nodes = Nodes::start(is_on_disk, None);
        let client = nodes.client(4);
        let upper = nodes.split(1, "m");
        ["a", "x"].into_iter().for_each(|key| _ = nodes.write(&client, '+', key));
        nodes.replace_after = Some(Duration::from_secs(1));
        (1..=4).for_each(|id| nodes.cluster.crash(id));
        for id in [1, 2, 4] {
            nodes.cluster.settings(id).cores = 3;
            nodes.start_node(id);
        }
        nodes.await_ranges("the restored replicas", |ranges| {
            ranges.iter().all(|range| range.voters == [1, 2, 4])
        });
        assert_eq!(nodes.write(&nodes.client(4), '+', "x"), upper);
        nodes.assert_scan(&nodes.client(1));
    }
}

#[test]
fn policy_takes_the_preference_from_a_drained_node() {
    let mut policy = Policy::default();
    policy.interval = Duration::from_millis(100);
    let mut nodes = Nodes::start(false, Some(policy));
    let client = nodes.client(4);
    nodes.cluster.engine(3).drain(true);
    block_on(nodes.cluster.engine(1).client(GroupId(1)).prefer_leader_by(NodeId(3), deadline())).unwrap();
    let leader = eventually("another preference", || {
        nodes.write(&client, '+', "a");
        let mut operations = block_on(client.catalog_by(deadline())).ok()?.operations.into_iter();
        operations
            .find(|it| it.phase == Phase::Done && it.reason.as_deref() == Some("node 3 takes no leaders"))?
            .leader
    });
    assert_ne!(leader, 3);
}

#[test]
fn drained_node_loses_its_ranges_without_a_policy_even_if_it_is_down() {
    let mut nodes = Nodes::start(false, None);
    nodes.split(1, "m");
    nodes.submit(|request| _ = request.draining.insert(3, true)).unwrap();
    nodes.await_ranges("the drain", |ranges| ranges.iter().all(|range| range.voters == [1, 2, 4]));
    eventually("the catalog follows", || {
        let voters = &nodes.services[&1].directory().overview.clone()?.voters;
        (*voters == [1, 2, 4]).then_some(())
    });
    nodes.cluster.crash(2);
    eventually("another drain", || {
        nodes.submit(|request| request.draining.extend([(2, true), (3, false)])).ok()
    });
    nodes.await_ranges("that drain", |ranges| ranges.iter().all(|range| range.voters == [1, 3, 4]));
    nodes.write(&nodes.client(1), '+', "x");
}

#[test]
fn policy_takes_the_voters_beyond_the_requested_number() {
    let mut policy = Policy::default();
    policy.interval = Duration::from_millis(100);
    let nodes = Nodes::run(logdrive_testkit::threads::Cluster::new(5, 1, 1), false, Some(policy));
    nodes.await_ranges("the first range", |ranges| ranges[0].voters.len() == 5);
    nodes.split(1, "m");
    eventually("the request", || nodes.submit(|request| request.replicas = Some(3)).ok());
    nodes.await_ranges("three voters", |ranges| ranges.iter().all(|range| range.voters.len() == 3));
}
