//! Feeds whose spans are quiet, while other keys of their ranges are written.

use std::time::Duration;

use futures_lite::future::{block_on, poll_once};
use logdrive::api::{ChangesError, KeyRange};
use logdrive::{GroupId, LogIndex};
use logdrive_catalog::*;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::{eventually, now, until};

use crate::feeds::{Mirror, NAME, held, in_time};
use crate::maintenance::{await_survivor, recover_without};
use crate::nodes::{Nodes, deadline};

/// A feed of the keys from `g` up to `p`.
fn options() -> FeedOptions {
    let mut options = FeedOptions::new(NAME, b"g", Some(b"p"));
    (options.filters_only_by_key, options.skipped_bytes_max) = (true, 0);
    options
}

/// One node, and that feed.
fn start(is_on_disk: bool) -> (Nodes, Mirror) {
    let nodes = Nodes::run(Cluster::new(1, 1, 1), is_on_disk, None);
    nodes.await_ranges("the first range", |ranges| ranges.len() == 1);
    let mirror = Mirror::begin(&nodes, options());
    (nodes, mirror)
}

fn hold(nodes: &Nodes, group: u64) -> LogIndex {
    eventually("the hold", || {
        Some(block_on(nodes.cluster.group(1, group).consumers()).ok()?.first()?.position)
    })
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

#[test]
fn wider_filter_gets_the_writes_that_a_narrow_one_has_refused() {
    let (nodes, mut mirror) = start(false);
    let (client, token) = (nodes.client(1), mirror.saved.as_ref().unwrap().parse().unwrap());
    // To this filter, a removal is a write with several keys, of which it wants only one below the span.
    let narrow =
        |payload: &[u8], span: &Keys| span.contains(if payload[0] == b'+' { &payload[1..] } else { b"a" });
    let mut options = options();
    options.filters_only_by_key = false;
    let mut feed = in_time(client.feed_by(options, narrow, Some(&token), deadline())).unwrap();
    mirror.write(&client, '-', ["h"]);
    let mut rounds = 0..60;
    skip_until(&nodes, &mut mirror, &mut feed, || rounds.next().is_none());
    drop(feed);
    mirror.write(&client, '+', ["h"]);
    mirror.catch_up(&nodes, 2);
}

#[test]
fn running_feed_outlives_a_hold_that_an_unacknowledged_write_has_used_up() {
    let ((nodes, _), mut options) = (start(false), options());
    options.held_bytes_max = 16 << 10;
    let (client, mut mirror) = (nodes.client(1), Mirror::begin(&nodes, options));
    let mut feed = mirror.open(&client);
    mirror.write(&client, '+', ["h"]);
    let index = in_time(feed.next()).unwrap().index;
    until("the hold is exceeded", || {
        // These nodes keep one trailing entry, so the feed reads each before the next is written.
        let before = feed.token();
        let payload = format!("+{}", "e".repeat(500)).into_bytes();
        in_time(client.for_key(&payload[1..]).propose_by(payload.clone(), deadline())).unwrap();
        until("the feed has read on", || {
            assert_eq!(block_on(poll_once(feed.next())), None);
            feed.token() != before
        });
        is_discarded(&nodes, index)
    });
    let old = in_time(mirror.open(&client).next());
    assert!(matches!(old, Err(FeedError::Lost { .. })), "{old:?}");
    mirror.read(&mut feed, 0);
    mirror.write(&client, '+', ["e"; 20]);
    mirror.write(&client, '-', ["h"]);
    for mut feed in [feed, mirror.open(&client)] {
        assert_eq!(in_time(feed.next()).unwrap().payload, b"-h");
    }
}

#[test]
#[ignore = "long"]
fn token_resumes_although_two_of_its_size_exceed_a_bookmark() {
    let (nodes, _) = start(false);
    let padding = "x".repeat(KeyRange::BOUND_BYTES_MAX - 4);
    for n in (0..=(32 << 10) / padding.len()).rev() {
        nodes.split(1, &format!("h{n:03}{padding}"));
    }
    let mut mirror = Mirror::begin(&nodes, options());
    for _ in 0..2 {
        let (mut feed, before) = (mirror.open(&nodes.client(1)), hold(&nodes, 1));
        skip_until(&nodes, &mut mirror, &mut feed, || is_discarded(&nodes, before));
    }
    mirror.write(&nodes.client(1), '+', ["g", "h002", "o"]);
    mirror.catch_up(&nodes, 3);
}

#[test]
#[ignore = "long"]
fn resumed_feed_goes_on_while_its_first_range_is_down() {
    let mut nodes = Nodes::start(false, None);
    let (client, upper) = (nodes.client(1), nodes.split(1, "m"));
    nodes.perform(Change::Move { group: upper, voters: vec![1] });
    nodes.perform(Change::Move { group: 1, voters: vec![4] });
    let mut mirror = Mirror::begin(&nodes, options());
    let mut feed = mirror.open(&client);
    let before = hold(&nodes, upper).plus(4);
    until("the token's place in the upper range is gone", || {
        mirror.write(&client, '+', ["x"; 5]);
        assert_eq!(block_on(poll_once(feed.next())), None);
        in_time(nodes.cluster.group(1, upper).changes(before).recv()).is_err()
    });
    drop(feed);
    mirror.write(&client, '+', ["n"]);
    nodes.cluster.crash(4);

    let mut feed = mirror.open(&client);
    let change = eventually("the write", || in_time(feed.next()).ok());
    assert_eq!(change.payload, b"+n");
    let token = feed.token();
    until("the upper hold advances", || {
        assert!(in_time(feed.ack_by(&token, now() + Duration::from_secs(2))).is_err());
        hold(&nodes, upper) > change.index
    });
}

#[test]
#[ignore = "long"]
fn bookmark_takes_no_token_across_a_recovery() {
    let mut nodes = Nodes::start(false, None);
    let mut mirror = Mirror::begin(&nodes, options());
    await_survivor(&nodes, &[1]);
    let (mut feed, before) = (mirror.open(&nodes.client(1)), hold(&nodes, 1));
    skip_until(&nodes, &mut mirror, &mut feed, || hold(&nodes, 1) > before);
    drop(feed);
    await_survivor(&nodes, &[1]);
    recover_without(&mut nodes, &[1, 2], false);
    mirror.write(&nodes.client(4), '+', ["h"]);
    let next = in_time(mirror.open(&nodes.client(4)).next());
    assert!(matches!(next, Err(FeedError::Lost { group: GroupId(1), .. })), "{next:?}");
}
