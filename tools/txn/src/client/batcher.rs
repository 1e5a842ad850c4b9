//! Gathers the operations of all transactions into one request for each range and class, and repeats them until their deadlines.
//!
//! An operation never joins a request that has left. So a start is read after its transaction began, and a number is taken after
//! its locks. The bounds are only a guess: a range hands back what is not its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_channel::{mpsc, oneshot};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::host::Host;
use crate::error::{Error, ErrorKind};
use crate::format::codec::Codec;
use crate::format::keys::Domain;
use crate::format::requests::{Answer, Class, Header, OPERATIONS_MAX, Reply};

/// For each range and class. While they are under way, the next batch fills.
const IN_FLIGHT_MAX: usize = 2;
/// With one more value, it is half of a node's default limit.
const REQUEST_BYTES: usize = 256 << 10;
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How often deadlines are checked.
const TICK: Duration = Duration::from_millis(100);

pub(super) struct Call {
    pub(super) class: Class,
    pub(super) row: Vec<u8>,
    pub(super) operation: Vec<u8>,
    pub(super) deadline: Duration,
    pub(super) caller: Option<oneshot::Sender<Result<Answer, Error>>>,
    /// Why the last request with this operation has failed.
    pub(super) failure: Option<Arc<Error>>,
}

/// The first row of a range, and a class.
type LaneId = (Arc<[u8]>, Class);
/// A failure comes with the bounds that the catalog lists.
type Response = Result<Reply, (Error, Vec<Vec<u8>>)>;

#[derive(Default)]
struct Lane {
    waiting: VecDeque<Call>,
    in_flight: BTreeMap<u64, Vec<Call>>,
}

struct Batcher<'a> {
    host: &'a dyn Host,
    domain: Domain,
    requests: &'a AtomicU64,
    bounds: BTreeSet<Arc<[u8]>>,
    /// Only those with calls.
    lanes: BTreeMap<LaneId, Lane>,
    responses: FuturesUnordered<BoxFuture<'a, (LaneId, u64, Response)>>,
    tick: Option<BoxFuture<'static, ()>>,
}

/// Ends when all senders are gone, and their calls have ended.
pub(super) async fn run(
    host: Arc<dyn Host>,
    domain: Domain,
    requests: Arc<AtomicU64>,
    mut calls: mpsc::UnboundedReceiver<Call>,
) {
    let (lanes, responses, tick) = Default::default();
    let bounds = BTreeSet::from([domain.counter().into()]);
    let mut batcher = Batcher { host: &*host, domain, requests: &requests, bounds, lanes, responses, tick };
    std::future::poll_fn(|context| batcher.poll(&mut calls, context)).await
}

impl Batcher<'_> {
    fn poll(&mut self, calls: &mut mpsc::UnboundedReceiver<Call>, context: &mut Context<'_>) -> Poll<()> {
        loop {
            while let Poll::Ready(Some((lane, request, response))) = self.responses.poll_next_unpin(context) {
                let calls = self.lanes.get_mut(&lane).and_then(|lane| lane.in_flight.remove(&request));
                self.on_response(&lane, calls.unwrap_or_default(), response);
            }
            let closed = loop {
                match calls.poll_next_unpin(context) {
                    Poll::Ready(Some(call)) => self.queue_of(&call).push_back(call),
                    other => break other.map(drop),
                }
            };
            if self.send_batches() {
                continue;
            } else if self.lanes.is_empty() {
                return closed;
            }
            std::task::ready!(self.tick.get_or_insert_with(|| self.host.sleep(TICK)).poll_unpin(context));
            self.tick = None;
            let now = self.host.now();
            for lane in self.lanes.values_mut() {
                lane.waiting.retain_mut(|call| !call.expire(now));
                for call in lane.in_flight.values_mut().flatten() {
                    call.expire(now);
                }
            }
        }
    }

    fn range_of(&self, row: &[u8]) -> Arc<[u8]> {
        self.bounds.range::<[u8], _>((Unbounded, Included(row))).next_back().cloned().unwrap_or_default()
    }

    fn queue_of(&mut self, call: &Call) -> &mut VecDeque<Call> {
        &mut self.lanes.entry((self.range_of(&call.row), call.class)).or_default().waiting
    }

    /// Returns whether there were any.
    fn send_batches(&mut self) -> bool {
        let before = self.responses.len();
        self.lanes.retain(|id, lane| {
            while lane.in_flight.len() < IN_FLIGHT_MAX && !lane.waiting.is_empty() {
                let (mut request, mut calls) =
                    (Header { class: id.1, domain: self.domain }.encode(), Vec::new());
                while calls.len() < OPERATIONS_MAX
                    && request.len() < REQUEST_BYTES
                    && let Some(call) = lane.waiting.pop_front()
                {
                    request.extend_from_slice(&call.operation);
                    calls.push(call);
                }
                let (id, number) = (id.clone(), self.requests.fetch_add(1, Ordering::Relaxed));
                let response = exchange(self.host, id.clone(), calls[0].row.clone(), request, calls.len());
                self.responses.push(response.map(move |response| (id, number, response)).boxed());
                lane.in_flight.insert(number, calls);
            }
            !lane.in_flight.is_empty()
        });
        self.responses.len() > before
    }

    fn on_response(&mut self, lane: &LaneId, calls: Vec<Call>, response: Response) {
        let mut again = Vec::new();
        match response {
            Ok(reply) => {
                self.learn(&reply.from, reply.end.as_deref());
                for (mut call, answer) in calls.into_iter().zip(reply.answers) {
                    if answer == Answer::Again { again.push(call) } else { call.finish(Ok(answer)) }
                }
            }
            Err((error, bounds)) => {
                self.bounds.extend(bounds.into_iter().map(Arc::from));
                let (error, failed) = (Arc::new(error), calls.first().map(|call| self.range_of(&call.row)));
                // Reversed, so that another call's row leads the next request.
                for mut call in calls.into_iter().rev() {
                    if error.kind == ErrorKind::Unavailable || Some(self.range_of(&call.row)) != failed {
                        again.push(Call { failure: Some(error.clone()), ..call });
                    } else {
                        call.finish(Err(Error::clone(&error)));
                    }
                }
            }
        }
        if !again.is_empty() {
            again.extend(self.lanes.get_mut(lane).into_iter().flat_map(|lane| lane.waiting.drain(..)));
            let now = self.host.now();
            again.retain_mut(|call| !call.expire(now));
            again.into_iter().for_each(|call| self.queue_of(&call).push_back(call));
        }
    }

    fn learn(&mut self, from: &[u8], end: Option<&[u8]>) {
        while let Some(next) = self.bounds.range::<[u8], _>((Excluded(from), Unbounded)).next().cloned()
            && end.is_none_or(|end| *next < *end)
        {
            self.bounds.remove(&next);
        }
        for bound in end.into_iter().chain([from]) {
            if !self.bounds.contains(bound) {
                self.bounds.insert(bound.into());
            }
        }
    }
}

async fn exchange(
    host: &dyn Host,
    (from, class): LaneId,
    row: Vec<u8>,
    request: Vec<u8>,
    count: usize,
) -> Response {
    let error = match host.send(class, row, request).await.map(|reply| Reply::decode(&reply)) {
        Ok(Some(reply)) if reply.answers.len() == count => return Ok(reply),
        Ok(_) => Error::bad_reply(),
        Err(error) => error,
    };
    if error.kind == ErrorKind::Denied {
        return Err((error, Vec::new()));
    }
    host.sleep(RETRY_PAUSE).await;
    Err((error, host.bounds_after(from.to_vec()).await))
}

impl Call {
    fn finish(&mut self, result: Result<Answer, Error>) {
        if let Some(caller) = self.caller.take() {
            let _ = caller.send(result);
        }
    }

    /// Returns whether its time is up.
    fn expire(&mut self, now: Duration) -> bool {
        if now >= self.deadline && self.caller.is_some() {
            let cause = self.failure.as_ref().map_or("see `logdrive status`".into(), ToString::to_string);
            let row = self.row[..self.row.len().min(64)].escape_ascii();
            self.finish(Err(Error::new(
                ErrorKind::Unavailable,
                format!("timed out at the range of \"{row}\": {cause}"),
            )));
        }
        now >= self.deadline
    }
}
