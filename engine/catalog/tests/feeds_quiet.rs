//! Feeds whose spans are quiet, while other keys of their ranges are written.

use futures_lite::future::{block_on, poll_once};
use logdrive::api::ChangesError;
use logdrive::{GroupId, LogIndex};
use logdrive_catalog::*;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::until;

use crate::feeds::{Mirror, NAME, held, in_time};
use crate::nodes::{Nodes, deadline};

/// One node, and a feed of the keys from `g` up to `p`.
fn start(is_on_disk: bool) -> (Nodes, Mirror) {
    let nodes = Nodes::run(Cluster::new(1, 1, 1), is_on_disk, None);
    nodes.await_ranges("the first range", |ranges| ranges.len() == 1);
    let mut options = FeedOptions::new(NAME, b"g", Some(b"p"));
    options.skipped_bytes_max = 0;
    let mirror = Mirror::begin(&nodes, options);
    (nodes, mirror)
}

fn hold(nodes: &Nodes, group: u64) -> LogIndex {
    block_on(nodes.cluster.group(1, group).consumers()).unwrap()[0].position
}

/// Writes outside the span, and drops a call of `next` each time.
#[track_caller]
fn skip_until(nodes: &Nodes, mirror: &mut Mirror, feed: &mut Feed, mut is_done: impl FnMut() -> bool) {
    let client = nodes.client(1);
    until("the feed has skipped enough", || {
        mirror.write(&client, '+', ["e"]);
        assert_eq!(block_on(poll_once(feed.next())), None);
        is_done()
    });
}

fn is_discarded(nodes: &Nodes, index: LogIndex) -> bool {
    matches!(in_time(nodes.cluster.group(1, 1).changes(index).recv()), Err(ChangesError::Compacted { .. }))
}

#[test]
fn acknowledged_token_resumes_after_its_entries_are_gone_and_an_earlier_one_is_lost() {
    let (nodes, mut mirror) = start(false);
    let earlier = mirror.saved.clone();
    mirror.write(&nodes.client(1), '+', ["h"]);
    mirror.catch_up(&nodes, 1);
    let acknowledged = mirror.saved.as_ref().unwrap().parse().unwrap();
    for _ in 0..2 {
        let (mut feed, before) = (mirror.open(&nodes.client(1)), hold(&nodes, 1));
        skip_until(&nodes, &mut mirror, &mut feed, || is_discarded(&nodes, before));
        in_time(feed.ack_by(&acknowledged, deadline())).unwrap();
        assert!(hold(&nodes, 1) > before);
    }
    mirror.write(&nodes.client(1), '+', ["h"]);
    mirror.catch_up(&nodes, 1);
    mirror.saved = earlier;
    let next = in_time(mirror.open(&nodes.client(1)).next());
    assert!(matches!(next, Err(FeedError::Lost { group: GroupId(1), .. })), "{next:?}");
}

#[test]
fn hold_stays_before_a_write_that_is_not_acknowledged() {
    let (nodes, mut mirror) = start(false);
    mirror.write(&nodes.client(1), '+', ["h"]);
    let mut feed = mirror.open(&nodes.client(1));
    let index = in_time(feed.next()).unwrap().index;
    let acknowledged = mirror.saved.replace(feed.token().to_string());
    for mut feed in [feed, mirror.open(&nodes.client(1))] {
        let mut rounds = 0..30;
        skip_until(&nodes, &mut mirror, &mut feed, || rounds.next().is_none());
        assert!(hold(&nodes, 1) <= index);
    }
    mirror.saved = acknowledged;
    mirror.catch_up(&nodes, 1);
}

#[test]
#[ignore = "long"]
fn quiet_token_outlives_its_ranges_and_a_crash() {
    for is_on_disk in [false, true] {
        let (mut nodes, mut mirror) = start(is_on_disk);
        let mut feed = mirror.open(&nodes.client(1));
        nodes.split(1, "x");
        let inside = nodes.split(1, "d");
        skip_until(&nodes, &mut mirror, &mut feed, || held(&nodes) == [inside]);
        drop(feed);

        nodes.cluster.crash(1);
        nodes.start_node(1);
        mirror.write(&nodes.client(1), '+', ["a", "h"].repeat(10));
        nodes.perform(Change::Merge { group: 1, upper: inside });
        nodes.split(1, "f");
        mirror.write(&nodes.client(1), '-', ["h"]);
        let mut feed = mirror.open(&nodes.client(1));
        mirror.read(&mut feed, usize::MAX);
        assert!(feed.has_used_bookmark());
    }
}
