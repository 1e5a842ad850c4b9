//! `write_each` against ranges that answer in simulated time.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use logdrive_catalog::{CATALOG_GROUPS, CatalogService};
use logdrive_formats::api::{Action, Answer, CallError, Error, Request};
use logdrive_net::client::group_client::{Dispatch, GroupClient};
use logdrive_net::executor::clock;
use logdrive_net::executor::reply::{ReplyReceiver, ReplySender, reply};
use logdrive_shard::{GroupId, LogIndex, NodeId};

use crate::Client;

const CATALOG: GroupId = GroupId(CATALOG_GROUPS.start);
const TICK: Duration = Duration::from_millis(50);
const WRITES: usize = 300;
const DEAD: u64 = 1_000;

type Event = (Instant, Box<dyn FnOnce() + Send>);

struct Cluster {
    now: Mutex<Instant>,
    /// Group `n + 1` has the key `[n]`, and answers from this time on.
    up_at: Vec<Instant>,
    events: Mutex<Vec<Event>>,
}

impl Dispatch for Cluster {
    fn now(&self) -> Instant {
        *self.now.lock().unwrap()
    }

    fn simulated_timer(&self, time: Duration) -> Option<ReplyReceiver<()>> {
        let (sender, timer) = reply();
        self.events.lock().unwrap().push((self.now() + time, Box::new(|| sender.send(()))));
        Some(timer)
    }

    fn dispatch(
        &self,
        group: GroupId,
        _: &[NodeId],
        request: Request,
        patience: Duration,
        sender: ReplySender<Result<Answer, CallError>>,
    ) -> Result<(), Error> {
        let range = |n| format!(r#"{{"group":{0},"keys":{{"start":"{n:02x}","end":"{0:02x}"}}}}"#, n + 1);
        // A range passes on the keys above its end.
        let up_at = self.up_at.get(request.payload.last().map_or(0, |key| usize::from(*key)));
        let (at, reply) = match request.action {
            Action::OpenSession => (self.now(), 1_u64.to_le_bytes().into()),
            Action::Command { .. } => (*up_at.unwrap(), vec![0]),
            _ => (
                self.now(),
                format!("[{}]", Vec::from_iter((0..self.up_at.len()).map(range)).join(",")).into(),
            ),
        };
        let (end, answer) =
            (self.now() + patience, Answer::from_parts(group, NodeId(1), LogIndex(1), reply, Duration::ZERO));
        let result = if at <= end { Ok(answer) } else { Err(CallError::new(group, Error::Unavailable)) };
        self.events.lock().unwrap().push((at.min(end), Box::new(|| sender.send(result))));
        Ok(())
    }
}

/// Writes to one range after the other. Returns the successes in each, and the time in timeouts.
fn write_to(down_seconds: &[u64]) -> (Vec<usize>, f32) {
    let (began, service) = (clock::instant(), CatalogService::outside());
    let up_at = down_seconds.iter().map(|seconds| began + Duration::from_secs(*seconds)).collect();
    let cluster = Arc::new(Cluster { now: began.into(), up_at, events: Mutex::default() });
    let any = GroupClient::new(cluster.clone(), GroupId(1));
    service.on_welcome(8, Some(CATALOG));
    let client = Client::new(service.client(any.clone()).ok(), any, None);
    let keys = (0..down_seconds.len() * WRITES).map(|at| [(at / WRITES) as u8]);
    let mut call = Box::pin(client.write_each(keys.map(|key| (key, key))));
    let results = loop {
        // It may yield with calls ready.
        if let Some(results) = (0..8).find_map(|_| call.as_mut().now_or_never()) {
            break results;
        }
        *cluster.now.lock().unwrap() += TICK;
        let now = cluster.now();
        cluster.events.lock().unwrap().extract_if(.., |(at, _)| *at <= now).for_each(|(_, event)| event());
    };
    let successes = results.chunks(WRITES).map(|results| results.iter().flatten().count());
    (successes.collect(), (cluster.now() - began).div_duration_f32(client.timeout))
}

#[test]
fn dead_ranges_share_one_timeout() {
    let (successes, timeouts) = write_to(&[DEAD; 3]);
    assert!(successes == [0; 3] && timeouts < 1.05, "{successes:?} in {timeouts}");
}

#[test]
fn live_range_is_written_while_dead_ones_time_out() {
    let (successes, timeouts) = write_to(&[DEAD, DEAD, 0]);
    assert!(successes == [0, 0, WRITES] && timeouts < 1.6, "{successes:?} in {timeouts}");
}

#[test]
fn range_that_returns_in_time_gets_all_its_writes() {
    assert_eq!(write_to(&[8, 0]).0, [WRITES; 2]);
}
