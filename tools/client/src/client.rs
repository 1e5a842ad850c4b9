//! The client, and its calls for one key.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use futures_timer::Delay;
use logdrive_catalog::{CatalogService, Position, RangeClient};
use logdrive_formats::api::{
    Answer, CallError, CallOutcome, Error as Reason, ReadPolicy, Wait, deadline_margin,
};
use logdrive_net::GroupClient;
use logdrive_net::client::remote::Remote;
use logdrive_rows::{Error, ErrorKind, RequestId, wire};
use logdrive_shard::{GroupId, LogIndex};
use rustix::rand::{GetRandomFlags, getrandom};

use crate::{Login, failure};

/// Well above the time of a failover.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A longer timeout counts as this.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 86_400);
/// The pause before a call is repeated.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Each call that pauses lengthens the next pause by this much, which bounds the rate of all repetitions.
const PAUSE_PER_CALL: Duration = Duration::from_micros(25);
/// How long, and at what interval, a command is repeated while the nodes may be about to agree on its version.
const AGREEMENT_WAIT: Duration = Duration::from_secs(2);
const AGREEMENT_PAUSE: Duration = Duration::from_millis(250);

/// Sends requests to the range of their key, through failovers, splits, merges and moves. It works from any thread and any async runtime.
///
/// Make one for each process, and clone it: clones share their connections, sessions and map of the ranges. Concurrent calls may execute
/// in any order.
#[derive(Clone)]
pub struct Client {
    /// `None` if the cluster has plain groups.
    ranges: Option<RangeClient>,
    any: GroupClient,
    remote: Option<Arc<Remote>>,
    pub(crate) timeout: Duration,
    pub(crate) reads: ReadPolicy,
    pub(crate) version: u32,
    /// The calls of all clones that wait to be repeated.
    paused: Arc<AtomicU32>,
}

/// Takes a call out of a count when it is dropped.
struct Counted<'a>(&'a AtomicU32);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Client {
    /// Connects to a cluster through the client addresses of some of its nodes, as `host:port`. It tries them for ten seconds,
    /// and waits up to 30 for a node that has taken the connection.
    ///
    /// The client has one thread, and needs no directory, node id or io_uring.
    pub async fn connect(addresses: impl IntoIterator<Item = impl Into<String>>) -> Result<Client, Error> {
        Client::connect_as(addresses, Login::default()).await
    }

    /// Connects with TLS, an account, or both.
    pub async fn connect_as(
        addresses: impl IntoIterator<Item = impl Into<String>>,
        login: Login,
    ) -> Result<Client, Error> {
        let (mut options, catalog) = (login.into_options()?, CatalogService::outside());
        options.seeds = addresses.into_iter().map(Into::into).collect();
        let has_port =
            |seed: &String| seed.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if options.seeds.is_empty() || !options.seeds.iter().all(has_port) {
            let seeds = &options.seeds;
            return Err(Error::new(
                ErrorKind::Invalid,
                format_args!("expected addresses as host:port, not {seeds:?}"),
            ));
        }
        let has_keys = Arc::new(AtomicBool::new(false));
        let learner = (catalog.clone(), has_keys.clone());
        options.on_welcome = Some(Box::new(move |welcome| {
            learner.0.on_welcome(welcome.level, welcome.catalog);
            learner.0.on_reach(welcome);
            learner.1.store(welcome.has_keys, Ordering::Relaxed);
        }));
        let remote =
            Arc::new(Remote::connect(options, TIMEOUT).await.map_err(|dials| failure::of_dials(&dials))?);
        let any = GroupClient::new(remote.clone(), GroupId(1));
        let ranges = catalog.client(any.clone()).ok().filter(|_| has_keys.load(Ordering::Relaxed));
        Ok(Client::new(ranges, any, Some(remote)))
    }

    #[doc(hidden)]
    pub fn new(ranges: Option<RangeClient>, any: GroupClient, remote: Option<Arc<Remote>>) -> Client {
        Client {
            ranges,
            any,
            remote,
            timeout: TIMEOUT,
            reads: ReadPolicy::Linearizable,
            version: 0,
            paused: Arc::default(),
        }
    }

    /// A clone that retries each request for this long. The default is ten seconds; a failover takes up to about two.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { timeout: timeout.min(TIMEOUT_MAX), ..self.clone() }
    }

    /// A clone whose reads and scans follow this policy. The default is linearizable.
    #[must_use]
    pub fn with_reads(&self, reads: ReadPolicy) -> Client {
        Client { reads, ..self.clone() }
    }

    /// A clone that reads from the nearest replica, which may be a copy in the client's region. Its reads and scans see all that was
    /// written or read at `position`, and advance it. With `max_age`, they also see every write that was acknowledged longer ago than
    /// that, and so fail while the home is out of reach. After a recovery, the first read of a range may fail with [`ErrorKind::Lost`].
    /// `docs/operate/regions.md` has more.
    #[must_use]
    pub fn nearest(&self, position: &Position, max_age: Option<Duration>) -> Client {
        let any_age = ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO };
        let reads = max_age.map_or(any_age, |max_age| ReadPolicy::Bounded { max_age });
        Client {
            reads,
            ranges: self.ranges.as_ref().map(|ranges| ranges.at(position.clone())),
            ..self.clone()
        }
    }

    /// A clone whose commands and queries need at least this [`Machine::VERSION`](logdrive_rows::Machine::VERSION). The default is 0.
    /// New commands need it unless the builds on **all** nodes have [`version_of`](logdrive_rows::Machine::version_of).
    #[must_use]
    pub fn with_version(&self, version: u32) -> Client {
        Client { version, ..self.clone() }
    }

    /// Has the machine [apply](logdrive_rows::Machine::apply) a command, and returns its reply once the command is durable on a majority.
    ///
    /// It runs at most once, however often it is retried. After [`ErrorKind::Unknown`], it may or may not have run: where that matters,
    /// use [`Client::write_with_id`].
    pub async fn write(&self, key: impl AsRef<[u8]>, command: impl AsRef<[u8]>) -> Result<Vec<u8>, Error> {
        self.write_by(key.as_ref(), command.as_ref(), self.deadline()).await
    }

    pub(crate) async fn write_by(
        &self,
        key: &[u8],
        command: &[u8],
        deadline: Instant,
    ) -> Result<Vec<u8>, Error> {
        let range = self.ranges()?.for_key(key);
        let send = |deadline| {
            range.propose_once_with(move || wire::encode_command(key, self.version, None, command), deadline)
        };
        self.command_by(deadline, false, send).await
    }

    /// A write for a command that does no harm if it runs twice, or after this call has returned. It is repeated after an unknown outcome,
    /// and the range stores neither a session nor an id for it. A reply or rejection is that of the last attempt.
    pub async fn write_idempotent(
        &self,
        key: impl AsRef<[u8]>,
        command: impl AsRef<[u8]>,
    ) -> Result<Vec<u8>, Error> {
        let (key, command) = (key.as_ref(), command.as_ref());
        let range = self.ranges()?.for_key(key);
        self.command(true, |deadline| {
            range.propose_by(wire::encode_command(key, self.version, None, command), deadline)
        })
        .await
    }

    /// A new id for one write to `key`. It carries the time of that key's range, so this process's clock does not matter.
    pub async fn request_id(&self, key: impl AsRef<[u8]>) -> Result<RequestId, Error> {
        let (key, mut random) = (key.as_ref(), [0; 16]);
        getrandom(&mut random, GetRandomFlags::empty()).map_err(|error| {
            Error::new(ErrorKind::Failed, format_args!("no random bytes for an id: {error}"))
        })?;
        let (range, end) = (self.ranges()?.for_key(key), self.deadline());
        loop {
            let send =
                |deadline| range.read_by(ReadPolicy::Linearizable, wire::encode_time_query(key), deadline);
            match wire::decode_time(&self.call(true, send).await?.reply) {
                Err(error) if error.kind() == ErrorKind::Unavailable && self.now() < end => {
                    Delay::new(RETRY_PAUSE).await
                }
                time => return Ok(RequestId::from_parts(time?, u128::from_le_bytes(random))),
            }
        }
    }

    /// A write that runs once, even if another process repeats it after this one has died. Save the id before you send it.
    ///
    /// A repetition returns the first outcome, for an hour from the id's time. After that, and for an id that a recovery or restore may
    /// have lost, it fails with [`ErrorKind::Unknown`] and does not run.
    ///
    /// `Unavailable`, `Full` and `Denied` say nothing about earlier calls with this id. Keep the id, and try again with it.
    pub async fn write_with_id(
        &self,
        id: RequestId,
        key: impl AsRef<[u8]>,
        command: impl AsRef<[u8]>,
    ) -> Result<Vec<u8>, Error> {
        let (key, command) = (key.as_ref(), command.as_ref());
        let range = self.ranges()?.for_key(key);
        let send =
            |deadline| range.propose_by(wire::encode_command(key, self.version, Some(id), command), deadline);
        self.command(true, send).await
    }

    /// Has the machine answer a [query](logdrive_rows::Machine::query).
    pub async fn read(&self, key: impl AsRef<[u8]>, query: impl AsRef<[u8]>) -> Result<Vec<u8>, Error> {
        let (key, query) = (key.as_ref(), query.as_ref());
        let range = self.ranges()?.for_key(key);
        let send = |deadline| {
            range.read_with(self.reads, move || wire::encode_query(key, self.version, query), deadline)
        };
        wire::decode_reply(self.call(true, send).await?.reply)
    }

    /// The lower level's client for key ranges, on the same connections. It sends payloads as they are, to a machine of the lower level.
    pub fn ranges(&self) -> Result<&RangeClient, Error> {
        let plain = || {
            Error::new(ErrorKind::Invalid, "this cluster has plain groups instead of key ranges: use `group`")
        };
        self.ranges.as_ref().ok_or_else(plain)
    }

    /// The lower level's client for one group, on the same connections.
    pub fn group(&self, id: u64) -> GroupClient {
        self.any.for_group(GroupId(id))
    }

    /// Repeats `send` while this process has too many calls in flight, and after an unknown outcome if it `is_repeatable`.
    pub(crate) fn call<F: Future<Output = Result<Answer, CallError>>>(
        &self,
        is_repeatable: bool,
        send: impl Fn(Instant) -> F,
    ) -> impl Future<Output = Result<Answer, Error>> {
        self.call_by(self.deadline(), is_repeatable, send)
    }

    /// [`Client::call`] for a command, which the leader may refuse for its version.
    pub(crate) fn command<F: Future<Output = Result<Answer, CallError>>>(
        &self,
        is_repeatable: bool,
        send: impl Fn(Instant) -> F,
    ) -> impl Future<Output = Result<Vec<u8>, Error>> {
        self.command_by(self.deadline(), is_repeatable, send)
    }

    async fn command_by<F: Future<Output = Result<Answer, CallError>>>(
        &self,
        deadline: Instant,
        is_repeatable: bool,
        send: impl Fn(Instant) -> F,
    ) -> Result<Vec<u8>, Error> {
        let mut give_up = None;
        loop {
            match wire::decode_reply(self.call_by(deadline, is_repeatable, &send).await?.reply) {
                Err(error)
                    if error.kind() == ErrorKind::Unavailable && error.to_string() == wire::TOO_NEW => {}
                outcome => return outcome,
            }
            // An attempt close to the deadline could turn the refusal into an unknown outcome.
            let now = self.now();
            let wait = AGREEMENT_WAIT.min(deadline.saturating_duration_since(now) / 2);
            if now + AGREEMENT_PAUSE > *give_up.get_or_insert(now + wait) {
                return Err(failure::of_version());
            }
            Delay::new(AGREEMENT_PAUSE).await;
        }
    }

    async fn call_by<F: Future<Output = Result<Answer, CallError>>>(
        &self,
        deadline: Instant,
        is_repeatable: bool,
        send: impl Fn(Instant) -> F,
    ) -> Result<Answer, Error> {
        let mut is_in_doubt = false;
        loop {
            let mut failure = match send(deadline).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            let may_repeat = match failure.outcome {
                CallOutcome::NeverRan => matches!(failure.error, Reason::Busy { .. }),
                CallOutcome::Unknown => is_repeatable,
                _ => false,
            };
            is_in_doubt |= failure.outcome == CallOutcome::Unknown;
            let pause = RETRY_PAUSE + PAUSE_PER_CALL * self.paused.fetch_add(1, Ordering::Relaxed);
            let _counted = Counted(&self.paused);
            if !may_repeat || self.now() + pause + deadline_margin(self.timeout, Duration::ZERO) >= deadline {
                if matches!(failure.error, Reason::Busy { .. }) {
                    failure.waited_for.get_or_insert(Wait::Turn);
                }
                failure.outcome = if is_in_doubt { CallOutcome::Unknown } else { failure.outcome };
                return Err(self.explain(failure));
            }
            Delay::new(pause).await;
        }
    }

    pub(crate) fn explain(&self, failure: CallError) -> Error {
        failure::of_call(failure, &self.remote.as_ref().map(|remote| remote.failures()).unwrap_or_default())
    }

    pub(crate) fn now(&self) -> Instant {
        self.any.now()
    }

    pub(crate) async fn sleep(&self, time: Duration) {
        match self.any.simulated_timer(time) {
            Some(timer) => _ = timer.await,
            None => Delay::new(time).await,
        }
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.now() + self.timeout
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("timeout", &self.timeout)
            .field("reads", &self.reads)
            .finish_non_exhaustive()
    }
}
