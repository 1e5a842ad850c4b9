//! Who waits for a request, and until when.
//!
//! A request's connection, its group and its worker may be on three threads. They share the client's state, so a cancellation needs no
//! message, and takes effect wherever the request waits.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use logdrive_shard::Moment;

use super::errors::busy;
use crate::api::{Busy, Completions, Error, deadline_margin};
use crate::ids::PortId;

/// A client with this many bytes of unsent replies begins no read.
const CLIENT_BYTES_MAX: usize = 8 << 20;
/// While all clients together have this many, each has only [`CLIENT_BYTES_MIN`].
const NODE_BYTES_MAX: usize = 16 << 20;
const CLIENT_BYTES_MIN: usize = 64 << 10;
/// No read begins while replies exceed the memory for clients by this much. Their clients take them soon, or are disconnected.
const OVERDRAFT_BYTES_MAX: usize = 16 << 20;
/// A smaller reply counts only once its connection has it, which spares most requests a write that threads share.
const COUNTED_BYTES_MIN: usize = 2 << 10;

/// What the clients of a node share.
#[derive(Debug, Default)]
pub struct Clients {
    opened: AtomicU64,
    buffered_bytes: AtomicUsize,
    overdraft_bytes: AtomicUsize,
}

/// A connection, or the embedded callers of a core. Aligned, to keep it apart from the count of its `Arc`.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct ClientState {
    all: Arc<Clients>,
    id: u64,
    is_gone: AtomicBool,
    /// Replies on their way from a core to the connection, and those that wait for its socket.
    moving_bytes: AtomicUsize,
    buffered_bytes: AtomicUsize,
    overdraft_bytes: AtomicUsize,
    /// The tokens of unanswered requests.
    cancelled: Mutex<BTreeSet<u64>>,
    has_cancelled: AtomicBool,
    long_runs: Mutex<Vec<u64>>,
}

/// What travels with a request. By default, it has no deadline and cannot be cancelled.
#[derive(Clone, Debug)]
pub struct RequestContext {
    client: Option<Arc<ClientState>>,
    /// The client's token for the request, or its port if there is no client.
    token: u64,
    arrived: Moment,
    deadline: Moment,
}

impl Clients {
    /// A new client.
    pub fn open(self: &Arc<Clients>) -> Arc<ClientState> {
        // Lower ids are those of ports.
        let id = (1 << u32::BITS) + self.opened.fetch_add(1, Relaxed);
        Arc::new(ClientState { all: self.clone(), id, ..ClientState::default() })
    }
}

impl ClientState {
    /// The context of one of its requests.
    #[inline]
    pub fn context(self: &Arc<ClientState>, token: u64, arrived: Moment, deadline: Moment) -> RequestContext {
        RequestContext { client: Some(self.clone()), token, arrived, deadline }
    }

    /// Cancels a request whose answer has not been taken.
    pub fn cancel(&self, token: u64) {
        lock(&self.cancelled).insert(token);
        self.has_cancelled.store(true, Relaxed);
    }

    /// Cancels all requests.
    pub fn close(&self) {
        self.is_gone.store(true, Relaxed);
        self.set_buffered(0);
        self.set_overdraft(0);
    }

    /// Forgets the requests whose answers the client's thread has taken.
    pub fn on_taken(&self, answers: &Completions) {
        if self.moving_bytes.load(Relaxed) > 0 {
            let sizes = answers.iter().map(|(_, reply)| reply.len());
            let bytes: usize = sizes.filter(|bytes| *bytes >= COUNTED_BYTES_MIN).sum();
            // Most writes have no context, so their replies were not added.
            let _ = self.moving_bytes.fetch_update(Relaxed, Relaxed, |old| Some(old.saturating_sub(bytes)));
        }
        if self.has_cancelled.load(Relaxed) {
            let mut cancelled = lock(&self.cancelled);
            answers.iter().for_each(|(answer, _)| _ = cancelled.remove(&answer.token));
            self.has_cancelled.store(!cancelled.is_empty(), Relaxed);
        }
    }

    /// Notes how many bytes wait for the client's socket.
    pub fn set_buffered(&self, bytes: usize) {
        let (bytes, old) = (bytes - bytes % CLIENT_BYTES_MIN, self.buffered_bytes.load(Relaxed));
        if bytes != old {
            self.buffered_bytes.store(bytes, Relaxed);
            self.all.buffered_bytes.fetch_add(bytes.wrapping_sub(old), Relaxed);
        }
    }

    /// Notes how many of those do not fit in the memory for clients.
    pub fn set_overdraft(&self, bytes: usize) {
        // A few stalled clients stop only themselves.
        let bytes = bytes.min(OVERDRAFT_BYTES_MAX / 4);
        if bytes != self.overdraft_bytes.load(Relaxed) {
            self.all
                .overdraft_bytes
                .fetch_add(bytes.wrapping_sub(self.overdraft_bytes.swap(bytes, Relaxed)), Relaxed);
        }
    }

    /// The tokens of the queries that were found to run long since the last call.
    pub fn take_long_runs(&self) -> Vec<u64> {
        std::mem::take(&mut lock(&self.long_runs))
    }
}

impl Default for RequestContext {
    fn default() -> RequestContext {
        RequestContext::of_port(PortId(0))
    }
}

impl RequestContext {
    pub(crate) fn of_port(port: PortId) -> RequestContext {
        RequestContext { client: None, token: port.0.into(), arrived: Moment(0), deadline: Moment::NEVER }
    }

    /// Counts its wait from `since`. A read that a distant quorum or a late index has delayed is no sign of overload.
    pub(crate) fn ready_since(self, since: Moment) -> RequestContext {
        RequestContext { arrived: since, ..self }
    }

    /// Equal for the requests of one client.
    pub fn client(&self) -> u64 {
        self.client.as_ref().map_or(self.token, |client| client.id)
    }

    /// When the caller stops waiting.
    pub fn deadline(&self) -> Moment {
        self.deadline
    }

    /// Whether to begin a read that will take about `expected`. An error is its answer.
    #[inline]
    pub fn check(&self, now: Moment, expected: Duration) -> Result<(), Error> {
        self.check_wanted(now, expected, Busy::GroupReads)?;
        if self.lacks_memory() { Err(busy(Busy::CoreBytes)) } else { Ok(()) }
    }

    /// Refuses a request that is cancelled, or has waited for `why` until it would probably end too late. Without that margin, an
    /// overloaded queue would begin each request just before its deadline, and answer none in time.
    pub(crate) fn check_wanted(&self, now: Moment, expected: Duration, why: Busy) -> Result<(), Error> {
        let Some(client) = &self.client else { return Ok(()) };
        let left = self.deadline.since(now);
        let is_unwanted = left <= deadline_margin(self.deadline.since(self.arrived), expected)
            || client.is_gone.load(Relaxed)
            || (client.has_cancelled.load(Relaxed) && lock(&client.cancelled).contains(&self.token));
        if is_unwanted { Err(Error::Busy { why, retry_after: left }) } else { Ok(()) }
    }

    /// Whether some replies must leave before a read begins whose size is unknown.
    pub(crate) fn lacks_memory(&self) -> bool {
        self.is_backed_up()
            || self
                .client
                .as_ref()
                .is_some_and(|it| it.all.overdraft_bytes.load(Relaxed) >= OVERDRAFT_BYTES_MAX)
    }

    /// Whether the client must take some replies before it gets more.
    pub fn is_backed_up(&self) -> bool {
        self.client.as_ref().is_some_and(|client| {
            let bytes = client.moving_bytes.load(Relaxed) + client.buffered_bytes.load(Relaxed);
            bytes >= CLIENT_BYTES_MAX
                || (bytes >= CLIENT_BYTES_MIN && client.all.buffered_bytes.load(Relaxed) >= NODE_BYTES_MAX)
        })
    }

    /// Tells the client that its query has been running for long.
    pub fn note_long_run(&self) {
        self.client.iter().for_each(|client| lock(&client.long_runs).push(self.token));
    }

    pub(crate) fn on_reply(&self, bytes: usize) {
        if let Some(client) = self.client.as_ref().filter(|_| bytes >= COUNTED_BYTES_MIN) {
            client.moving_bytes.fetch_add(bytes, Relaxed);
        }
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use logdrive_shard::LogIndex;

    use super::*;

    fn may_run(client: &Arc<ClientState>, token: u64) -> bool {
        client.context(token, Moment(0), Moment::NEVER).check(Moment(0), Duration::ZERO).is_ok()
    }

    #[test]
    fn queue_at_three_times_its_capacity_begins_only_what_ends_in_time() {
        let client = Arc::<Clients>::default().open();
        for work in [3, 30, 450].map(Duration::from_millis) {
            let (mut now, mut answered) = (Moment(0), 0);
            for arrived in (0..3_000).map(|at| Moment(0).after(work * at / 3)) {
                let context = client.context(0, arrived, arrived.after(Duration::from_secs(1)));
                now = now.max(arrived);
                if context.check(now, work).is_ok() {
                    (now, answered) = (now.after(work), answered + 1);
                    assert!(now < context.deadline());
                }
            }
            assert!(answered >= 1_000, "{answered} of {work:?}");
        }
    }

    #[test]
    fn read_that_becomes_ready_just_before_its_deadline_runs() {
        let (context, now) =
            (Arc::<Clients>::default().open().context(0, Moment(0), Moment(100)), Moment(90));
        assert!(context.check(now, Duration::ZERO).is_err());
        assert!(context.ready_since(now).check(now, Duration::MAX).is_ok());
    }

    #[test]
    fn cancellation_and_reply_count_until_the_answer_is_taken() {
        let (client, mut answers) = (Arc::<Clients>::default().open(), Completions::default());
        client.cancel(1);
        assert_eq!([1, 2].map(|token| may_run(&client, token)), [false, true]);
        client.context(1, Moment(0), Moment::NEVER).on_reply(CLIENT_BYTES_MAX);
        assert!(!may_run(&client, 2));
        answers.push(1, Ok(LogIndex(1)), &vec![0; CLIENT_BYTES_MAX]);
        client.on_taken(&answers);
        assert!(may_run(&client, 1));
    }

    #[test]
    fn replies_beyond_the_memory_for_clients_stop_all_reads_until_they_leave() {
        let [first, other, stalled @ ..] = [&Arc::<Clients>::default(); 5].map(Clients::open);
        stalled.iter().for_each(|client| client.set_overdraft(OVERDRAFT_BYTES_MAX));
        assert!(may_run(&other, 0));
        first.set_overdraft(OVERDRAFT_BYTES_MAX);
        assert!(!may_run(&other, 0));
        first.close();
        assert!(may_run(&other, 0));
    }

    #[test]
    fn full_node_stops_only_clients_with_unsent_replies() {
        let all = Arc::<Clients>::default();
        let clients = [0, CLIENT_BYTES_MIN, NODE_BYTES_MAX].map(|bytes| {
            let client = all.open();
            client.set_buffered(bytes);
            client
        });
        assert_eq!(clients.each_ref().map(|it| may_run(it, 0)), [true, false, false]);
        clients[2].close();
        assert_eq!(clients.each_ref().map(|it| may_run(it, 0)), [true, true, false]);
    }
}
