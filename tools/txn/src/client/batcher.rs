//! Gathers the operations of all transactions into one request for each range and class, and repeats them until their deadlines.
//!
//! An operation never joins a request that has left. So a start is read after its transaction began, and a number is taken after
//! its locks. The bounds are only a guess: a range hands back what is not its own.
//!
//! Under load, requests leave in *rounds*. The next one begins when the callers have seen the answers of the last, and so have sent their
//! next operations. That fills the requests, and lets those of all ranges share the nodes' log writes and frames.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_channel::{mpsc, oneshot};
use futures_util::future::{BoxFuture, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::bundle::{Call, Round, accept};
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
/// How long a round may hold up the next, for each call under way. It is about the work of a call, so waiting costs little throughput.
const ROUND_PER_CALL: Duration = Duration::from_micros(40);
const ROUND_MAX: Duration = Duration::from_millis(50);
/// Fewer calls do not wait for each other.
const ROUND_CALLS_MIN: usize = 64;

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
    responses: FuturesUnordered<BoxFuture<'a, (LaneId, u64, Response, Round)>>,
    round_end: Option<BoxFuture<'static, ()>>,
    tick: Option<BoxFuture<'static, ()>>,
}

/// It receives the first call of each bundle. It ends when all senders are gone, and their calls have ended.
pub(super) async fn run(
    host: Arc<dyn Host>,
    domain: Domain,
    requests: Arc<AtomicU64>,
    mut calls: mpsc::UnboundedReceiver<Call>,
) {
    let (lanes, responses, round_end, tick) = Default::default();
    let bounds = BTreeSet::from([domain.counter().into()]);
    let mut batcher =
        Batcher { host: &*host, domain, requests: &requests, bounds, lanes, responses, round_end, tick };
    std::future::poll_fn(|context| batcher.poll(&mut calls, context)).await
}

impl Batcher<'_> {
    fn poll(&mut self, calls: &mut mpsc::UnboundedReceiver<Call>, context: &mut Context<'_>) -> Poll<()> {
        loop {
            while let Poll::Ready(Some((lane, request, response, round))) =
                self.responses.poll_next_unpin(context)
            {
                let calls = self.lanes.get_mut(&lane).and_then(|lane| lane.in_flight.remove(&request));
                self.on_response(&lane, calls.unwrap_or_default(), response, &round);
            }
            // During a round, new calls do not even wake this thread.
            if self.round_end.as_mut().is_none_or(|end| end.poll_unpin(context).is_ready()) {
                self.round_end = None;
                let closed = loop {
                    match calls.poll_next_unpin(context) {
                        Poll::Ready(first @ Some(_)) => {
                            std::iter::successors(first, Call::following).for_each(|call| self.queue(call))
                        }
                        other => break other.map(drop),
                    }
                };
                if self.send_batches() {
                    continue;
                } else if self.lanes.is_empty() {
                    return closed;
                }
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

    fn queue(&mut self, call: Call) {
        self.lanes.entry((self.range_of(call.row()), call.class)).or_default().waiting.push_back(call);
    }

    /// Returns whether there were any.
    fn send_batches(&mut self) -> bool {
        let count = |lane: &Lane| lane.waiting.len() + lane.in_flight.values().map(Vec::len).sum::<usize>();
        let (before, load) = (self.responses.len(), self.lanes.values().map(count).sum::<usize>());
        let (round, end) = (load >= ROUND_CALLS_MIN).then(oneshot::channel).unzip();
        let round = round.map(Arc::new);
        self.lanes.retain(|id, lane| {
            while lane.in_flight.len() < IN_FLIGHT_MAX && !lane.waiting.is_empty() {
                let (mut request, mut calls) = (
                    Header { class: id.1, domain: self.domain }.encode(),
                    Vec::with_capacity(lane.waiting.len().min(OPERATIONS_MAX)),
                );
                while calls.len() < OPERATIONS_MAX
                    && request.len() < REQUEST_BYTES
                    && let Some(call) = lane.waiting.pop_front()
                {
                    request.extend_from_slice(call.operation());
                    calls.push(call);
                }
                let (id, number) = (id.clone(), self.requests.fetch_add(1, Ordering::Relaxed));
                let response = exchange(self.host, id.clone(), calls[0].row().into(), request, calls.len());
                // A range that has failed holds up no other.
                let round = round.clone().filter(|_| calls.iter().all(|call| call.failure.is_none()));
                self.responses.push(response.map(move |response| (id, number, response, round)).boxed());
                lane.in_flight.insert(number, calls);
            }
            !lane.in_flight.is_empty()
        });
        let has_sent = self.responses.len() > before;
        self.round_end = end.filter(|_| has_sent).map(|end| {
            select(end, self.host.sleep(ROUND_MAX.min(ROUND_PER_CALL * load as u32))).map(drop).boxed()
        });
        has_sent
    }

    fn on_response(&mut self, lane: &LaneId, calls: Vec<Call>, response: Response, round: &Round) {
        let mut again = Vec::new();
        match response {
            Ok(reply) => {
                self.learn(&reply.from, reply.end.as_deref());
                let mut callers = Vec::with_capacity(calls.len());
                for (mut call, answer) in calls.into_iter().zip(reply.answers) {
                    match answer {
                        Answer::Again => again.push(call),
                        _ => callers.extend(call.finish(accept(answer, self.domain), round)),
                    }
                }
                // All at once, so that their threads do not fall asleep in between.
                callers.into_iter().for_each(Waker::wake);
            }
            Err((error, bounds)) => {
                self.bounds.extend(bounds.into_iter().map(Arc::from));
                let (error, failed) = (Arc::new(error), calls.first().map(|call| self.range_of(call.row())));
                // Reversed, so that another call's row leads the next request.
                for mut call in calls.into_iter().rev() {
                    if error.kind == ErrorKind::Unavailable || Some(self.range_of(call.row())) != failed {
                        call.failure = Some(error.clone());
                        again.push(call);
                    } else {
                        call.fail(Error::clone(&error));
                    }
                }
            }
        }
        if !again.is_empty() {
            again.extend(self.lanes.get_mut(lane).into_iter().flat_map(|lane| lane.waiting.drain(..)));
            let now = self.host.now();
            again.retain_mut(|call| !call.expire(now));
            again.into_iter().for_each(|call| self.queue(call));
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
