//! Feeds over many ranges, and over ranges that fail. One node runs them, behind a filter of the client's calls.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use logdrive::api::{Action, Answer, Busy, CallError, Caller, Error, GroupOperation, Request};
use logdrive::runtime::{Dispatch, GroupClient, ReplyReceiver, ReplySender, reply};
use logdrive::{GroupId, LogIndex, NodeId};
use logdrive_catalog::*;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::sweep::is_full;
use logdrive_testkit_base::wait::{eventually, now, patience, until};

use crate::feeds::{Mirror, NAME, held, in_time};
use crate::nodes::{Nodes, deadline};

type Rule = dyn Fn(GroupId, &Action) -> Result<(), Error> + Send + Sync;

/// Passes on the calls that its rule admits. The client's pauses only advance its clock.
struct Filter {
    any: GroupClient,
    rule: Arc<Rule>,
    paused: Mutex<Duration>,
}

impl Dispatch for Filter {
    fn now(&self) -> Instant {
        now() + *self.paused.lock().unwrap()
    }

    fn simulated_timer(&self, time: Duration) -> Option<ReplyReceiver<()>> {
        *self.paused.lock().unwrap() += time;
        let (sender, timer) = reply();
        sender.send(());
        Some(timer)
    }

    fn dispatch(
        &self,
        group: GroupId,
        _: &[NodeId],
        request: Request,
        patience: Duration,
        reply: ReplySender<Result<Answer, CallError>>,
    ) -> Result<(), Error> {
        let (client, rule) = (self.any.for_group(group), self.rule.clone());
        std::thread::spawn(move || {
            let verdict = rule(group, &request.action).map_err(|error| CallError::new(group, error));
            reply.send(verdict.and_then(|()| block_on(client.call(request, patience))));
        });
        Ok(())
    }
}

fn filtered(
    nodes: &Nodes,
    rule: impl Fn(GroupId, &Action) -> Result<(), Error> + Send + Sync + 'static,
) -> RangeClient {
    let any = nodes.cluster.engine(1).client(GroupId(1));
    let filter = Filter { any, rule: Arc::new(rule), paused: Mutex::default() };
    nodes.services[&1].client(GroupClient::new(Arc::new(filter), GroupId(1))).unwrap()
}

fn is_hold(action: &Action) -> bool {
    matches!(action, Action::Command { .. })
}

fn key(group: u64) -> String {
    format!("{group:05}")
}

/// Each group up to `count` begins at its [`key`], and the catalog lists them all.
fn ranges(count: u64) -> Nodes {
    let nodes = Nodes::run(Cluster::new(1, 1, 1), false, None);
    nodes.await_ranges("the first range", |ranges| ranges.len() == 1);
    split_into(&nodes, count);
    nodes
}

fn split_into(nodes: &Nodes, count: u64) {
    for width in (0..count.next_power_of_two().ilog2()).rev().map(|bit| 1 << bit) {
        let parents = Vec::from_iter((1..=count - width).step_by(2 * width as usize));
        for parents in parents.chunks(32) {
            let splits = Vec::from_iter(parents.iter().map(|parent| {
                let (child, argument) = (GroupId(parent + width), key(parent + width).into());
                let parent = nodes.cluster.engine(1).client(GroupId(*parent));
                parent.call(Request::operate(GroupOperation::Split { child, argument }), patience())
            }));
            splits.into_iter().for_each(|split| _ = block_on(split).unwrap());
        }
    }
    let client = nodes.client(1);
    for first in (1..=count).step_by(256) {
        until("the catalog lists the ranges", || {
            let listed = block_on(client.list_by(key(first).as_bytes(), deadline())).unwrap();
            listed.iter().map(|range| range.group).eq((first..=count).take(256))
        });
    }
}

fn hold_of(nodes: &Nodes, group: u64) -> Option<LogIndex> {
    block_on(nodes.cluster.group(1, group).consumers()).unwrap().first().map(|hold| hold.position)
}

fn begin(client: &RangeClient) -> Result<Feed, FeedError> {
    in_time(client.feed_by(FeedOptions::new(NAME, b"", None), |_, _| true, None, deadline()))
}

fn reason<T>(result: Result<T, FeedError>) -> Option<(u64, Error)> {
    if let Err(FeedError::Call(failure)) = result { Some((failure.group.0, failure.error)) } else { None }
}

#[test]
#[ignore = "long"]
fn feed_holds_hundreds_of_ranges_at_once_and_releases_them() {
    let count = if is_full() { 3_000 } else { 300 };
    let (nodes, arrived) = (ranges(count), Arc::new((Mutex::new(0), Condvar::new())));
    // No hold passes until a hundred wait.
    let gated = filtered(&nodes, move |_, action| {
        let mut holds = arrived.0.lock().unwrap();
        *holds += u32::from(is_hold(action));
        arrived.1.notify_all();
        let is_shut = |holds: &mut u32| is_hold(action) && *holds < 100;
        let waited = arrived.1.wait_timeout_while(holds, patience(), is_shut).unwrap().1;
        if waited.timed_out() { Err(Error::Unavailable) } else { Ok(()) }
    });
    begin(&gated).unwrap();

    let (client, began) = (nodes.client(1), now());
    let mut mirror = Mirror::begin(&nodes, FeedOptions::new(NAME, b"", None));
    println!("{count} ranges are held after {:?}", now() - began);
    let before = Vec::from_iter((1..=count).map(|group| hold_of(&nodes, group).unwrap()));
    mirror.write(&client, '+', (1..=count).map(key));
    let (mut feed, began) = (mirror.open(&client), now());
    mirror.read(&mut feed, usize::MAX);
    println!("they are read and acknowledged after {:?}", now() - began);
    assert!((1..).zip(before).all(|(group, before)| hold_of(&nodes, group) > Some(before)));
    in_time(feed.release_by(deadline())).unwrap();
    assert!((1..=count).all(|group| hold_of(&nodes, group).is_none()));
}

#[test]
fn feed_that_cannot_begin_leaves_no_hold() {
    let nodes = ranges(6);
    let refusing = filtered(&nodes, |group, action| match group {
        GroupId(4) if is_hold(action) => Err(Error::BadConsumer),
        _ => Ok(()),
    });
    assert_eq!(reason(begin(&refusing)), Some((4, Error::BadConsumer)));
    assert!((1..=6).all(|group| hold_of(&nodes, group).is_none()));

    // Its neighbour names a range that is gone.
    let asked = Arc::new(AtomicU32::new(0));
    let counted = asked.clone();
    let moved = filtered(&nodes, move |group, _| match group {
        GroupId(4) if counted.fetch_add(1, Ordering::Relaxed) < u32::MAX => {
            Err(Error::Moved { group: GroupId(3) })
        }
        _ => Ok(()),
    });
    assert_eq!(reason(begin(&moved)), Some((4, Error::Unavailable)));
    assert!((2..100).contains(&asked.load(Ordering::Relaxed)), "{asked:?}");
    assert!((1..=6).all(|group| hold_of(&nodes, group).is_none()));
}

#[test]
fn feed_needs_level_7_and_takes_no_hold_below_it() {
    let (nodes, service) = (ranges(1), CatalogService::outside());
    service.on_welcome(6, None);
    let any = nodes.cluster.engine(1).client(GroupId(1));
    let filter = Filter { any, rule: Arc::new(|_, _| Ok(())), paused: Mutex::default() };
    let client = service.client(GroupClient::new(Arc::new(filter), GroupId(1))).unwrap();
    assert_eq!(reason(begin(&client)), Some((1, Error::NeedsLevel { level: 7 })));
    assert_eq!(hold_of(&nodes, 1), None);
    service.on_welcome(7, None);
    begin(&client).unwrap();
}

#[test]
fn changes_are_lost_only_if_their_group_stays_missing() {
    let nodes = ranges(1);
    let mut mirror = Mirror::begin(&nodes, FeedOptions::new(NAME, b"", None));
    split_into(&nodes, 2);
    mirror.write(&nodes.client(1), '+', [key(2)]);
    let missing_for = |calls: u32| {
        let asked = AtomicU32::new(0);
        filtered(&nodes, move |group, _| match group {
            GroupId(2) if asked.fetch_add(1, Ordering::Relaxed) < calls => Err(Error::NoSuchGroup),
            _ => Ok(()),
        })
    };
    let next = in_time(mirror.open(&missing_for(u32::MAX)).next());
    assert!(matches!(next, Err(FeedError::Lost { group: GroupId(2), .. })), "{next:?}");
    mirror.read(&mut mirror.open(&missing_for(3)), 1);
}

#[test]
fn acknowledgement_advances_the_other_ranges_when_one_fails() {
    let (nodes, is_down) = (ranges(3), Arc::new(AtomicBool::new(true)));
    let mut mirror = Mirror::begin(&nodes, FeedOptions::new(NAME, b"", None));
    let (holds, seen) = (|| [1, 2, 3].map(|group| hold_of(&nodes, group)), is_down.clone());
    let client = filtered(&nodes, move |group, action| match group {
        GroupId(1) if is_hold(action) && seen.load(Ordering::Relaxed) => Err(Error::Unavailable),
        _ => Ok(()),
    });
    mirror.write(&nodes.client(1), '+', [1, 2, 3].map(key));
    let (mut feed, before) = (mirror.open(&client), holds());
    (0..3).for_each(|_| _ = in_time(feed.next()).unwrap());
    let token = feed.token();
    assert_eq!(reason(in_time(feed.ack_by(&token, deadline()))), Some((1, Error::Unavailable)));
    let (partly, applied) = (holds(), || block_on(nodes.cluster.group(1, 3).status()).unwrap().applied);
    assert!(partly[0] == before[0] && partly[1] > before[1] && partly[2] > before[2], "{partly:?}");

    is_down.store(false, Ordering::Relaxed);
    let written = applied();
    in_time(feed.ack_by(&token, deadline())).unwrap();
    assert!(holds()[0] > before[0] && applied() == written);
}

#[test]
fn range_outside_the_span_that_cannot_be_released_is_reported() {
    let (nodes, is_down) = (ranges(1), Arc::new(AtomicBool::new(true)));
    let mut mirror = Mirror::begin(&nodes, FeedOptions::new(NAME, b"", Some(key(2).as_bytes())));
    split_into(&nodes, 2);
    let seen = is_down.clone();
    let client = filtered(&nodes, move |group, _| match group {
        GroupId(2) if seen.load(Ordering::Relaxed) => Err(Error::Unavailable),
        _ => Ok(()),
    });
    mirror.write(&nodes.client(1), '+', [key(1)]);
    let mut feed = mirror.open(&client);
    eventually("the write", || in_time(feed.next()).ok());
    let token = feed.token();
    let reasons = Vec::from_iter((0..8).map(|_| reason(in_time(feed.ack_by(&token, deadline())))));
    assert_eq!(reasons, [&[None; 7][..], &[Some((2, Error::Unavailable))]].concat());
    is_down.store(false, Ordering::Relaxed);
    until("the release", || in_time(feed.ack_by(&token, deadline())).is_ok() && hold_of(&nodes, 2).is_none());
}

#[test]
fn holds_outside_the_span_end_although_their_changes_are_lost() {
    let nodes = Nodes::start(false, None);
    let client = nodes.client(1);
    let mut mirror = Mirror::begin(&nodes, FeedOptions::new(NAME, b"g", Some(b"p")));
    let (above, inside) = (nodes.split(1, "p"), nodes.split(1, "d"));
    mirror.write(&client, '+', ["h"]);
    let mut feed = mirror.open(&client);
    in_time(feed.next()).unwrap();
    mirror.saved = Some(feed.token().to_string());
    nodes.split(1, "b");
    nodes.split(above, "x");
    feed = mirror.open(&filtered(&nodes, move |group, action| match action {
        Action::Changes { .. } if group.0 != inside => Err(Error::Compacted),
        _ => Ok(()),
    }));
    until("the feed to give up both sides", || {
        mirror.write(&client, '+', ["h"]);
        in_time(feed.next()).unwrap();
        feed.token().range_keys().count() == 1
    });
    mirror.saved = Some(feed.token().to_string());
    assert_eq!(held(&nodes).len(), 5);

    feed = mirror.open(&client);
    let token = feed.token();
    until("the releases", || {
        in_time(feed.ack_by(&token, deadline())).unwrap();
        held(&nodes) == [inside] && feed.token() != token
    });
}

#[test]
fn replica_lets_only_so_many_feeds_wait() {
    let nodes = ranges(1);
    let client = nodes.cluster.engine(1).client(GroupId(1));
    let poll = |wait, patience| client.call(Request::read_changes(LogIndex(1 << 20), 0, wait), patience);
    until("a refusal", || {
        let polls = [(); 65].map(|()| poll(Duration::from_secs(2), Duration::from_millis(500)));
        let mut failures = polls.into_iter().filter_map(|poll| block_on(poll).err());
        failures.any(|failure| matches!(failure.error, Error::Busy { why: Busy::GroupReads, .. }))
    });
    block_on(poll(Duration::ZERO, patience())).unwrap();
}
