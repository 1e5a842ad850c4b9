//! How often a client asks for routes, against a cluster that answers only when the test says so.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_lite::future::{block_on, poll_once};
use logdrive::api::{Answer, CallError, Error, ReadPolicy, Request};
use logdrive::{GroupId, LogIndex, NodeId};
use logdrive_catalog::{CATALOG_GROUPS, CatalogService, Keys, RangeClient, RangeOverview};
use logdrive_net::client::group_client::{Dispatch, GroupClient};
use logdrive_net::executor::reply::{ReplyReceiver, ReplySender, reply};
use logdrive_testkit_base::wait::{now, patience};

type Sender = ReplySender<Result<Answer, CallError>>;

/// Its time stands still.
struct Cluster {
    now: Instant,
    calls: Mutex<Vec<(GroupId, Sender)>>,
    timers: Mutex<Vec<ReplySender<()>>>,
}

impl Dispatch for Cluster {
    fn now(&self) -> Instant {
        self.now
    }

    fn simulated_timer(&self, _: Duration) -> Option<ReplyReceiver<()>> {
        let (sender, timer) = reply();
        self.timers.lock().unwrap().push(sender);
        Some(timer)
    }

    fn dispatch(
        &self,
        group: GroupId,
        _: &[NodeId],
        _: Request,
        _: Duration,
        reply: Sender,
    ) -> Result<(), Error> {
        self.calls.lock().unwrap().push((group, reply));
        Ok(())
    }
}

fn start() -> (Arc<Cluster>, RangeClient, GroupId) {
    let cluster = Arc::new(Cluster { now: now(), calls: Mutex::default(), timers: Mutex::default() });
    let (service, catalog) = (CatalogService::outside(), GroupId(CATALOG_GROUPS.start));
    service.on_welcome(logdrive::levels::KEY_RANGES, Some(catalog));
    let client = service.client(GroupClient::new(cluster.clone(), GroupId(1))).unwrap();
    (cluster, client, catalog)
}

#[test]
fn look_ups_pause_only_after_repeated_failures() {
    let (cluster, client, catalog) = start();
    for expected in [catalog, catalog, GroupId(1)] {
        let read =
            |key| client.for_key(key).read_by(ReadPolicy::Linearizable, Vec::new(), now() + patience());
        let mut reads = [&b"a"[..], b"b"].map(read).map(Box::pin);
        // Dropping a call's sender fails it.
        let mut fail_sent = || {
            reads.iter_mut().for_each(|read| drop(block_on(poll_once(read))));
            Vec::from_iter(cluster.calls.lock().unwrap().drain(..).map(|call| call.0))
        };
        assert_eq!(fail_sent(), [expected; 2]);
        fail_sent();
    }
}

#[test]
fn first_calls_of_a_client_share_a_few_look_ups() {
    let (cluster, client, catalog) = start();
    let read = |_| client.for_key(b"key").read_by(ReadPolicy::Linearizable, Vec::new(), now() + patience());
    let mut reads = Vec::from_iter((0..100).map(read).map(Box::pin));
    let mut sent = || {
        reads.iter_mut().for_each(|read| assert!(block_on(poll_once(read)).is_none()));
        std::mem::take(&mut *cluster.calls.lock().unwrap())
    };
    let (look_ups, mut range) = (sent(), RangeOverview::default());
    assert_eq!(Vec::from_iter(look_ups.iter().map(|call| call.0)), [catalog; 8]);
    (range.group, range.keys) = (7, Some(Keys::default()));
    for (_, sender) in look_ups {
        let ranges = serde_json::to_vec(&[&range]).unwrap();
        sender.send(Ok(Answer::from_parts(catalog, NodeId(1), LogIndex(1), ranges, Duration::ZERO)));
    }
    assert_eq!(Vec::from_iter(sent().iter().map(|call| call.0)), [GroupId(7); 100]);
}
