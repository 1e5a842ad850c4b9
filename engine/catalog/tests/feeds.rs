//! Feeds over spans of keys, on real engines.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_lite::FutureExt;
use futures_lite::future::block_on;
use futures_timer::Delay;
use logdrive::api::{Caller, Change as GroupChange};
use logdrive::{GroupId, LogIndex, NodeId};
use logdrive_catalog::*;
use logdrive_testkit_base::wait::{eventually, patience};

use crate::maintenance::{await_survivor, recover_without};
use crate::nodes::{Nodes, deadline};

pub(crate) const NAME: &str = "mirror";

pub(crate) fn in_time<T>(future: impl Future<Output = T> + Send) -> T {
    block_on(future.or(async {
        Delay::new(patience()).await;
        panic!("the feed is stuck")
    }))
}

/// Writes, and compares a feed with what was acknowledged. Between its runs, only the text of a token is left of the feed.
pub(crate) struct Mirror {
    options: FeedOptions,
    pub(crate) saved: Option<String>,
    /// The sign and index of each write, by key.
    acknowledged: BTreeMap<String, Vec<(u8, LogIndex)>>,
    delivered: BTreeMap<String, Vec<(u8, LogIndex)>>,
}

impl Mirror {
    pub(crate) fn begin(nodes: &Nodes, options: FeedOptions) -> Mirror {
        let mut mirror =
            Mirror { options, saved: None, acknowledged: BTreeMap::new(), delivered: BTreeMap::new() };
        mirror.saved = Some(mirror.open(&nodes.any_client()).token().to_string());
        mirror
    }

    pub(crate) fn open(&self, client: &RangeClient) -> Feed {
        let token = self.saved.as_ref().map(|text| text.parse().unwrap());
        let has_key = |payload: &[u8], span: &Keys| span.contains(&payload[1..]);
        in_time(client.feed_by(self.options.clone(), has_key, token.as_ref(), deadline())).unwrap()
    }

    pub(crate) fn write(
        &mut self,
        client: &RangeClient,
        sign: char,
        keys: impl IntoIterator<Item = impl ToString>,
    ) {
        for key in keys.into_iter().map(|key| key.to_string()) {
            let payload = format!("{sign}{key}").into();
            let answer =
                block_on(client.for_key(key.as_bytes()).propose_once_by(payload, deadline())).unwrap();
            if self.options.span.contains(key.as_bytes()) {
                self.acknowledged.entry(key).or_default().push((sign as u8, answer.index));
            }
        }
    }

    fn missing(&self) -> usize {
        self.acknowledged.values().flatten().count() - self.delivered.values().flatten().count()
    }

    /// Takes up to `count` changes, and then saves and acknowledges the token.
    pub(crate) fn read(&mut self, feed: &mut Feed, count: usize) {
        for _ in 0..count.min(self.missing()) {
            let FeedChange { payload, index, .. } = in_time(feed.next()).unwrap();
            let key = String::from_utf8(payload[1..].to_vec()).unwrap();
            let delivered = self.delivered.entry(key.clone()).or_default();
            assert_eq!(self.acknowledged[&key].get(delivered.len()), Some(&(payload[0], index)), "{key}");
            delivered.push((payload[0], index));
        }
        let token = feed.token();
        self.saved = Some(token.to_string());
        in_time(feed.ack_by(&token, deadline())).unwrap();
    }

    /// Reads all that is missing, with a new feed for every `count` changes.
    pub(crate) fn catch_up(&mut self, nodes: &Nodes, count: usize) {
        while self.missing() > 0 {
            self.read(&mut self.open(&nodes.any_client()), count);
        }
    }
}

/// The groups that have a hold on some node.
pub(crate) fn held(nodes: &Nodes) -> Vec<u64> {
    let has_hold = |group: &u64| {
        let mut replicas =
            nodes.cluster.running().filter_map(|(_, engine)| engine.group(GroupId(*group)).ok());
        replicas.any(|replica| block_on(replica.consumers()).is_ok_and(|all| !all.is_empty()))
    };
    (1..40).filter(has_hold).collect()
}

#[test]
#[ignore = "long"]
fn consumer_resumes_while_the_policy_splits_moves_and_merges_and_a_node_is_drained() {
    let mut policy = Policy::default();
    (policy.range_bytes_max, policy.range_load_max) = (1_000, u64::MAX);
    (policy.interval, policy.merge_after) = (Duration::from_millis(50), Duration::from_millis(100));
    let mut nodes = Nodes::start(false, Some(policy));
    let (client, keys) = (nodes.client(4), Vec::from_iter((0..40).map(|n| format!("{:02}", n * 17 % 40))));
    let mut mirror = Mirror::begin(&nodes, FeedOptions::new(NAME, b"", None));
    let (mut feed, mut written) = (mirror.open(&client), keys.iter().cycle());
    mirror.write(&client, '+', &keys);
    eventually("ranges on all nodes", || {
        mirror.write(&client, '+', written.next());
        mirror.read(&mut feed, 2);
        nodes
            .list()
            .filter(|ranges| ranges.len() >= 4 && ranges.iter().any(|range| range.voters.contains(&4)))
    });
    drop(feed);

    mirror.write(&client, '+', &keys);
    eventually("the request", || nodes.submit(|request| _ = request.draining.insert(1, true)).ok());
    nodes.await_ranges("the drain", |ranges| ranges.iter().all(|range| !range.voters.contains(&1)));
    nodes.cluster.crash(2);
    nodes.start_node(2);
    mirror.read(&mut mirror.open(&nodes.client(1)), 20);

    mirror.write(&client, '-', &keys[3..]);
    eventually("one range", || {
        mirror.write(&client, '+', &keys[..1]);
        nodes.list().filter(|ranges| ranges.len() == 1)
    });
    mirror.write(&client, '+', &keys[..6]);
    mirror.catch_up(&nodes, 11);
    let mut feed = mirror.open(&client);
    mirror.write(&client, '+', &keys[..6]);
    mirror.read(&mut feed, usize::MAX);
    eventually("the merged groups end", || (held(&nodes) == [1]).then_some(()));
    in_time(feed.release_by(deadline())).unwrap();
    eventually("no hold", || held(&nodes).is_empty().then_some(()));
}

#[test]
#[ignore = "long"]
fn held_changes_outlive_all_their_replicas_and_the_range() {
    for is_on_disk in [false, true] {
        let mut nodes = Nodes::start(is_on_disk, None);
        let (client, upper) = (nodes.client(4), nodes.split(1, "m"));
        let mut mirror = Mirror::begin(&nodes, FeedOptions::new(NAME, b"", None));
        for voters in [vec![4], vec![2]] {
            mirror.write(&client, '+', ["a", "x", "y"].repeat(6));
            nodes.perform(Change::Move { group: upper, voters });
        }
        mirror.write(&client, '+', ["x"; 10]);
        nodes.cluster.crash(2);
        nodes.start_node(2);
        nodes.perform(Change::Merge { group: 1, upper });
        mirror.write(&client, '-', ["x", "a"]);
        // A range begins again where the merged one did.
        nodes.split(1, "m");
        mirror.write(&client, '+', ["x", "a"]);
        mirror.catch_up(&nodes, 5);
    }
}

#[test]
#[ignore = "long"]
fn feed_has_only_its_span_and_releases_the_ranges_outside() {
    let nodes = Nodes::start(false, None);
    let (client, keys) = (nodes.client(4), ["a", "g", "h", "o", "p", "z"]);
    let mut mirror = Mirror::begin(&nodes, FeedOptions::new(NAME, b"g", Some(b"p")));
    mirror.write(&client, '+', keys);
    let (above, inside) = (nodes.split(1, "p"), nodes.split(1, "d"));
    nodes.split(above, "x");
    mirror.write(&client, '+', keys);
    let mut feed = mirror.open(&client);
    eventually("only one range is held", || {
        mirror.write(&client, '+', ["h"]);
        mirror.read(&mut feed, usize::MAX);
        (held(&nodes) == [inside]).then_some(())
    });
    drop(feed);

    // Ranges that the token does not name take its keys.
    nodes.perform(Change::Merge { group: inside, upper: above });
    mirror.write(&client, '+', keys);
    nodes.perform(Change::Merge { group: 1, upper: inside });
    mirror.write(&client, '-', keys);
    nodes.split(1, "b");
    mirror.write(&client, '+', keys);
    mirror.catch_up(&nodes, 2);
    let token = mirror.open(&client).token();
    let other =
        in_time(client.feed_by(FeedOptions::new(NAME, b"g", None), |_, _| true, Some(&token), deadline()));
    assert_eq!(other.err(), Some(FeedError::OtherFeed));
}

#[test]
fn exceeded_hold_is_an_error_and_never_a_gap() {
    let nodes = Nodes::start(false, None);
    let (client, mut options) = (nodes.client(4), FeedOptions::new(NAME, b"", None));
    options.held_bytes_max = 100;
    let mut mirror = Mirror::begin(&nodes, options);
    let mut feed = eventually("all replicas have discarded the changes", || {
        mirror.write(&client, '+', ["a"; 10]);
        let mut feed = mirror.open(&client);
        matches!(in_time(feed.next()), Err(FeedError::Lost { group: GroupId(1), .. })).then_some(feed)
    });
    mirror.write(&client, '+', ["a"]);
    assert!(matches!(in_time(feed.next()), Err(FeedError::Lost { .. })));
    assert_eq!(Some(feed.token().to_string()), mirror.saved);
}

#[test]
fn held_feed_of_one_group_goes_on_when_its_replica_leaves() {
    let mut nodes = Nodes::start(false, None);
    let (client, group) = (nodes.client(4), nodes.split(1, "m"));
    let replica = eventually("the child", || nodes.cluster.engine(1).group(GroupId(group)).ok());
    Mirror::begin(&nodes, FeedOptions::new(NAME, b"m", None));
    let from = eventually("the hold", || Some(block_on(replica.consumers()).ok()?.first()?.position));
    let mut changes = replica.changes(from);
    nodes.write(&client, '+', "x");
    nodes.perform(Change::Move { group, voters: vec![4] });
    eventually("the replica is gone", || nodes.cluster.engine(1).group(GroupId(group)).err());
    nodes.write(&client, '-', "x");
    for expected in [b"+x", b"-x"] {
        let change = in_time(changes.recv());
        assert!(
            matches!(&change, Ok(GroupChange::Write { payload, .. }) if payload == expected),
            "{change:?}"
        );
    }
}

#[test]
#[ignore = "long"]
fn recovery_is_an_error_for_a_token_from_before_it() {
    let mut nodes = Nodes::start(false, None);
    let mut mirror = Mirror::begin(&nodes, FeedOptions::new(NAME, b"", None));
    mirror.write(&nodes.client(4), '+', ["a"]);
    mirror.catch_up(&nodes, 1);
    await_survivor(&nodes, &[1]);
    recover_without(&mut nodes, &[1, 2], false);
    mirror.write(&nodes.client(4), '+', ["a"]);
    let next = in_time(mirror.open(&nodes.client(4)).next());
    assert!(matches!(next, Err(FeedError::Lost { group: GroupId(1), .. })), "{next:?}");
}

#[test]
fn only_the_leader_answers_that_there_are_no_changes() {
    let nodes = Nodes::start(false, None);
    let group = GroupId(nodes.split(1, "m"));
    let request = logdrive::api::Request::read_changes(LogIndex(1 << 20), u32::MAX, Duration::ZERO);
    // Node 4 has no replica, so it returns to the node that has answered last.
    let client = nodes.cluster.engine(4).client(group);
    for leader in [1, 2] {
        eventually("an answer from the leader", || {
            let transfer =
                nodes.cluster.engine(1).client(group).transfer_leadership_by(NodeId(leader), deadline());
            block_on(transfer).ok()?;
            block_on(client.call(request.clone(), patience())).ok().filter(|it| it.node == NodeId(leader))
        });
    }
}

#[test]
#[ignore = "long"]
fn release_ends_a_merged_group_whose_heir_has_moved_away() {
    let mut nodes = Nodes::start(false, None);
    nodes.perform(Change::Move { group: 1, voters: vec![1] });
    let (client, middle) = (nodes.client(4), nodes.split(1, "m"));
    let (kept, released) = (nodes.split(1, "g"), nodes.split(middle, "t"));
    let mut mirror = Mirror::begin(&nodes, FeedOptions::new(NAME, b"", Some(b"m")));
    Mirror::begin(&nodes, FeedOptions::new("other", b"m", None));
    mirror.write(&client, '+', ["h", "x"]);
    for (group, upper) in [(1, kept), (middle, released)] {
        nodes.perform(Change::Merge { group, upper });
        nodes.perform(Change::Move { group, voters: vec![4] });
    }
    in_time(client.release_feed_by("other", deadline())).unwrap();
    // The wait lasts hundreds of election timeouts, and a sole voter needs none of them.
    nodes.cluster.shutdown(1);
    let timing = &mut nodes.cluster.settings(1).core.shard;
    [timing.election_base, timing.election_spread, timing.heartbeat_interval] =
        [15, 1, 3].map(Duration::from_millis);
    nodes.start_node(1);
    eventually("the end of the released group", || (!held(&nodes).contains(&released)).then_some(()));
    assert!(held(&nodes).contains(&kept));
    mirror.catch_up(&nodes, 1);
}
