//! Ordered sessions and batches, with real engines.

use std::time::Duration;

use futures_lite::future::block_on;
use logdrive::api::{CallError, CallOutcome, Error, GroupOperation, PAYLOAD_BYTES_MAX, PerGroup};
use logdrive::runtime::GroupClient;
use logdrive::{GroupId, NodeId};
use logdrive_testkit::threads::Cluster;

use crate::engine_client::{create, later, operate};
use crate::engine_groups::restart_all;
use crate::ledger::{Ledger, row, rows};

const PATIENCE: Duration = Duration::from_secs(60);

/// A group on nodes 1 to 3, and its client on the last node.
pub(crate) fn with_ledger(nodes: u32) -> (Cluster, GroupClient) {
    let mut cluster = Cluster::new(nodes, 1, 1);
    restart_all::<PerGroup<Ledger>>(&mut cluster);
    let client = create(&cluster, nodes, &[1, 2, 3][..3.min(nodes as usize)]);
    (cluster, client)
}

fn values(client: &GroupClient, key: u8) -> Vec<u32> {
    rows(client, key).iter().map(|row| row.1).collect()
}

#[test]
fn commands_apply_once_and_in_order_through_transfers_a_crash_and_a_move() {
    let (mut cluster, client) = with_ledger(4);
    let (pipeline, mut results) = (block_on(client.open_pipeline(PATIENCE)).unwrap(), Vec::new());
    for step in 0..12 {
        let calls: Vec<_> = (step * 150..(step + 1) * 150).map(|n| pipeline.propose(row(1, n))).collect();
        std::thread::scope(|scope| {
            scope.spawn(|| results.extend(calls.into_iter().map(|call| block_on(call).unwrap())));
            match step {
                // Node 1 has just been made the leader.
                10 => cluster.crash(1),
                11 => operate(&client, GroupOperation::Move { voters: [2, 3, 4].map(NodeId).into() }),
                _ => drop(block_on(client.transfer_leadership_by(NodeId(step % 3 + 1), later()))),
            }
        });
    }
    assert!(results.iter().zip(1..).all(|(answer, n)| answer.reply == n.to_string().as_bytes()));
    assert_eq!(values(&client, 1), Vec::from_iter(0..1800));
    block_on(pipeline.close()).unwrap();
}

#[test]
#[ignore = "long"]
fn both_halves_of_a_split_keep_the_order() {
    let (_cluster, client) = with_ledger(3);
    let pipeline = block_on(client.open_pipeline(PATIENCE)).unwrap();
    let key = |n: u32| if n % 7 < 3 { 1 } else { 9 };
    let mut calls: Vec<_> = (0..200).map(|n| pipeline.propose(row(key(n), n))).collect();
    operate(&client, GroupOperation::Split { child: GroupId(11), argument: vec![5] });
    calls.extend((200..400).map(|n| pipeline.propose(row(key(n), n))));
    let groups: Vec<_> = calls.into_iter().map(|call| block_on(call).unwrap().group.0).collect();
    assert!((200..400).all(|n| groups[n as usize] == if key(n) == 1 { 10 } else { 11 }));
    for half in [1, 9] {
        assert_eq!(values(&client, half), Vec::from_iter((0..400).filter(|n| key(*n) == half)));
    }

    let too_young = block_on(client.open_pipeline(PATIENCE)).unwrap();
    let failure = block_on(too_young.propose(row(9, 0))).unwrap_err();
    assert!(matches!(failure.error, Error::UnknownSession { .. }), "{failure}");
    assert_eq!((failure.group, failure.outcome), (GroupId(11), CallOutcome::NeverRan));
}

#[test]
fn no_command_runs_after_one_that_was_refused() {
    let (_cluster, client) = with_ledger(1);
    let pipeline = block_on(client.open_pipeline(PATIENCE)).unwrap();
    let calls = [row(1, 0), vec![1; PAYLOAD_BYTES_MAX as usize + 1], row(1, 2)]
        .map(|payload| pipeline.propose(payload));
    let [first, refused, behind] = calls.map(block_on);
    assert!(first.is_ok() && matches!(refused.unwrap_err().error, Error::PayloadTooLarge { .. }));
    let never_ran = Err(CallError::new(client.id(), Error::PredecessorFailed));
    assert_eq!([behind, block_on(pipeline.propose(row(1, 3)))], [never_ran.clone(), never_ran]);
    assert_eq!(values(&client, 1), [0]);
}

#[test]
fn a_batch_has_one_result_for_each_payload() {
    let (_cluster, client) = with_ledger(4);
    let mut payloads: Vec<_> = (0..1000).map(|n| row(1, n)).collect();
    payloads[500] = vec![1; PAYLOAD_BYTES_MAX as usize + 1];
    let results = block_on(client.propose_batch_by(payloads, later()));
    let stored = values(&client, 1);
    for (n, result) in (0..).zip(&results) {
        let times = stored.iter().filter(|value| **value == n).count();
        match result {
            Ok(answer) => assert_eq!(
                (stored[str::from_utf8(&answer.reply).unwrap().parse::<usize>().unwrap() - 1], times),
                (n, 1)
            ),
            // The leader has changed.
            Err(failure) if failure.outcome == CallOutcome::Unknown => assert!(times <= 1),
            Err(failure) => assert_eq!((n, times, failure.group), (500, 0, client.id())),
        }
    }
    assert!(results.len() == 1000 && results[500].is_err() && stored.len() > 400);
}
