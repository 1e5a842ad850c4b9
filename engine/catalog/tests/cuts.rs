//! A region that hears no other. To its nodes, that is the same whether the others are cut off or have crashed.

use std::time::Duration;

use futures_lite::future::block_on;
use logdrive::api::{CallOutcome, Error, GroupOperation, ReadPolicy};
use logdrive::{GroupId, NodeId};
use logdrive_catalog::*;
use logdrive_testkit_base::wait::{eventually, now};

use crate::nodes::{Nodes, deadline};

/// Nodes 1 and 2 are in the east, and 3 and 4 in the west. The keys from "m" on are on node 2 alone, and the others on nodes 1 to 3.
/// The catalog needs nodes 1 and 3, and moves nothing by itself. Returns the upper range.
fn start() -> (Nodes, u64) {
    let mut nodes = Nodes::start(false, None);
    nodes.submit(|request| request.is_paused = Some(true)).unwrap();
    let upper = nodes.split(1, "m");
    nodes.perform(Change::Move { group: upper, voters: vec![2] });
    nodes.perform(Change::Move { group: CATALOG_GROUPS.start, voters: vec![1, 3] });
    nodes.write(&nodes.client(1), '+', "a");
    nodes.regions = (1..).zip(["east", "east", "west", "west"].map(str::to_owned)).collect();
    (1..=4).for_each(|id| nodes.cluster.crash(id));
    (1..=4).for_each(|id| nodes.start_node(id));
    let rule = Rule::for_keys(b"m", None, &["west"]);
    eventually("the rule", || nodes.submit(|request| request.rules.push(rule.clone())).ok());
    // This entry tells the logs that the rule is committed.
    nodes.submit(|request| request.is_paused = Some(true)).unwrap();
    eventually("its overview", || nodes.services[&4].directory().overview.clone()?.rules.pop());
    (nodes, upper)
}

#[test]
#[ignore = "long"]
fn range_that_arrived_after_the_catalog_stopped_is_served() {
    let (mut nodes, upper) = start();
    nodes.cluster.crash(1);
    eventually("the move", || {
        let operation = GroupOperation::Move { voters: vec![NodeId(4)] };
        block_on(nodes.cluster.engine(2).client(GroupId(upper)).operate_by(operation, deadline())).ok()
    });
    eventually("its end", || (nodes.cluster.leader(upper) == 4).then_some(()));
    nodes.cluster.crash(2);
    eventually("the cut", || (nodes.services[&3].directory().unheard == [1, 2]).then_some(()));
    let client = nodes.client(3);
    let write =
        |key: &str| block_on(client.for_key(key.as_bytes()).propose_by(format!("+{key}").into(), deadline()));
    assert_eq!(eventually("a write", || write("x").ok()).node, NodeId(4));
    let refusal = write("a").unwrap_err();
    assert!(matches!(refusal.error, Error::CutOff { .. }) && refusal.outcome == CallOutcome::NeverRan);
}

#[test]
#[ignore = "long"]
fn region_knows_its_rules_and_the_age_of_ranges_that_nobody_has_read() {
    let (mut nodes, _) = start();
    let reads = || block_on(nodes.cluster.group(3, 1).counters()).unwrap().reads;
    for _ in 0..2 {
        let before = reads();
        eventually("the node asks by itself", || (reads() > before).then_some(()));
    }
    (1..=2).for_each(|id| nodes.cluster.crash(id));
    let cut_at = now();
    eventually("the cut", || (nodes.services[&4].directory().unheard == [1, 2]).then_some(()));
    let (client, lasted) = (nodes.client(4), now() - cut_at);
    let read = |max_age, deadline| {
        block_on(client.scan(b"").next_by(ReadPolicy::Bounded { max_age }, <[u8]>::to_vec, deadline))
    };
    let answer = read(Duration::from_secs(3_600), deadline()).unwrap().unwrap().answer;
    assert!(answer.reply == br#"[["a",1]]"# && answer.age >= lasted, "{answer:?}");
    assert!(read(lasted, now() + Duration::from_millis(300)).is_err());

    // Node 4 remembers them, and node 3 finds them in its replica.
    nodes.cluster.crash(3);
    nodes.start_node(3);
    for id in [3, 4] {
        let found = eventually("the rule", || nodes.services[&id].last_overview()?.rules.pop());
        assert_eq!(found.rule.voters, ["west"]);
    }
}
