//! Requests by key, in a cluster of key ranges.
//!
//! This crate is optimised for size. What every request runs is generic or `#[inline]`, and so is compiled with its caller.

mod attempts;
mod draft;
mod feed;
mod look_ups;
mod position;
mod reach;
#[cfg(feature = "node")]
mod recovery;
mod routes;
mod sessions;

use std::ops::Bound;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_utils::sync::{ShardedLock, ShardedLockReadGuard, ShardedLockWriteGuard};
use futures_lite::FutureExt;
use futures_timer::Delay;
use logdrive_formats::api::{
    Answer, CallError, CallOutcome, Caller, Error, ReadPolicy, Request, SessionCall, Wait, deadline_margin,
};
use logdrive_net::GroupClient;
use logdrive_shard::GroupId;
use serde::de::DeserializeOwned;

pub use self::feed::{Feed, FeedChange, FeedError, FeedOptions, FeedToken};
use self::look_ups::LookUps;
use self::position::Source;
pub use self::position::{BadPosition, Position};
#[cfg(feature = "node")]
pub use self::recovery::MendError;
use self::routes::{Route, Routes, near_first};
use self::sessions::{Sessions, Turn};
use crate::command::{Command, Reply};
use crate::keys::{Key, Keys};
use crate::probe::{Probe, Probed};
use crate::query::{Excerpt, Query, RANGES_MAX};
use crate::service::CatalogService;
use crate::state::Catalog;
use crate::summary::{RangeOverview, RangesOverview};
use crate::{CATALOG_GROUPS, LOCAL};

/// How long one group's leader is sought before the key is looked up again. It is well above the time of a failover.
const ATTEMPT_MAX: Duration = Duration::from_secs(5);
/// How long a look-up may delay a request, which can do without it.
const LOOK_UP_MAX: Duration = Duration::from_millis(500);
/// The same in a region, whose cut would leave no other way. It covers the start of the region's nodes.
const REGION_LOOK_UP_MAX: Duration = Duration::from_secs(3);
/// About how long a command takes while all sessions with its range are full.
const QUEUED_COMMAND_TIME: Duration = Duration::from_millis(500);
/// How many ranges one look-up brings.
const LOOKED_UP: usize = 16;
/// How long a read waits for a replica that is behind its position, before the leader is asked. A copy hears of a commit a few
/// milliseconds after the writer does.
const CATCH_UP_PAUSES: [Duration; 3] =
    [Duration::from_millis(5), Duration::from_millis(10), Duration::from_millis(20)];

/// The lower level of `logdrive_db::Client`, for any machine. It finds the range of a key, remembers it, and follows splits, merges and
/// moves. Get one from [`CatalogService::client`]. It works from any thread and any async runtime, and its clones share one cache.
///
/// The catalog only shortens the way: without it, a request passes from range to range.
#[derive(Clone, Debug)]
pub struct RangeClient(Arc<Shared>, Option<Position>);

#[derive(Debug)]
struct Shared {
    any: GroupClient,
    service: CatalogService,
    /// Every request reads it, and each thread locks only its own shard for that.
    routes: ShardedLock<Routes>,
    sessions: Sessions,
    look_ups: LookUps,
}

impl CatalogService {
    /// A client that routes by key. `any` is this node's client of any group, such as `engine.client(GroupId(1))`. Fails with
    /// `Unsupported` unless the options are [for key ranges](crate::Options::for_key_ranges).
    pub fn client(&self, any: GroupClient) -> Result<RangeClient, Error> {
        if !self.options().has_keys {
            return Err(Error::Unsupported { method: "key_range" });
        }
        let (routes, sessions, look_ups) = Default::default();
        Ok(RangeClient(Arc::new(Shared { any, service: self.clone(), routes, sessions, look_ups }), None))
    }
}

impl RangeClient {
    /// A client of whichever range has `key`. The machine's `entry_moved` and `query_moved` must find the same key in each request.
    pub fn for_key<'a>(&'a self, key: &'a [u8]) -> KeyClient<'a> {
        KeyClient { client: self, key }
    }

    /// A clone whose writes, reads and scans advance `position`, and whose reads never return anything older than that. A replica that is
    /// behind gets a moment to catch up, and then asks its leader. After a recovery or a restore of a range, the first read there fails
    /// with [`Error::PositionLost`].
    #[must_use]
    pub fn at(&self, position: Position) -> RangeClient {
        RangeClient(self.0.clone(), Some(position))
    }

    /// Walks the ranges in order, from the one that has `from`.
    pub fn scan(&self, from: &[u8]) -> Scan {
        Scan { client: self.clone(), next: Some(from.into()) }
    }

    /// Up to 256 ranges as the catalog lists them, from the one that has `from`. For more, go on from the end of the last.
    pub async fn list_by(&self, from: &[u8], deadline: Instant) -> Result<Vec<RangeOverview>, CallError> {
        let query = Query::Ranges { key: from.into(), is_before: false, count: RANGES_MAX };
        self.ask_catalog(Request::read(ReadPolicy::Linearizable, query.encode()), deadline).await
    }

    /// The catalog without its ranges: its nodes and operations, and the start of a [request](Catalog::request).
    /// It lists the latest 64 operations that are done. For an older one, look at the ranges: [`Catalog::phase_of`] cannot tell from this.
    pub async fn catalog_by(&self, deadline: Instant) -> Result<Catalog, CallError> {
        let request = Request::read(ReadPolicy::Linearizable, Query::Excerpt.encode());
        self.ask_catalog(request, deadline).await.map(|excerpt: Excerpt| excerpt.catalog)
    }

    /// The nodes and ranges by size and load, and the policy's latest decisions. Printing it gives the tables of `logdrive status`.
    pub async fn overview_by(&self, deadline: Instant) -> Result<RangesOverview, CallError> {
        let request = Request::read(ReadPolicy::Linearizable, Query::Excerpt.encode());
        self.ask_catalog(request, deadline).await.map(|excerpt: Excerpt| excerpt.ranges)
    }

    /// Has the catalog execute a command. Repeating it is safe.
    pub async fn submit_by(&self, command: &Command, deadline: Instant) -> Result<Reply, CallError> {
        // Key ranges have no catalog below their own level.
        let level = self.0.service.level().max(logdrive_api::levels::KEY_RANGES);
        let payload =
            command.encode_at(level).map_err(|error| CallError::new(GroupId(CATALOG_GROUPS.start), error))?;
        self.ask_catalog(Request::write(payload), deadline).await
    }

    async fn ask_catalog<T: DeserializeOwned>(
        &self,
        request: Request,
        deadline: Instant,
    ) -> Result<T, CallError> {
        let directory = self.0.service.directory();
        let group = GroupId(directory.catalog.unwrap_or(CATALOG_GROUPS.start));
        let voters = directory.overview.iter().flat_map(|overview| &overview.voters);
        let catalog = self
            .0
            .any
            .for_group(group)
            .via(&near_first(&directory.near, voters.chain(&directory.near).copied()));
        let answer = catalog.call(request, deadline.saturating_duration_since(self.now())).await?;
        serde_json::from_slice(&answer.reply).map_err(|_| CallError::new(group, Error::QueryFailed))
    }

    /// A group that is safe to ask for `key`. With `below`, it begins before that key.
    async fn route(&self, key: &[u8], below: Option<&Key>, deadline: Instant) -> Arc<Route> {
        if let Some(route) = self.cached(key).filter(|_| below.is_none()) {
            return route;
        }
        // Boxed, to keep the future of every request small.
        Box::pin(self.look_up(key, below, deadline)).await
    }

    #[inline]
    fn cached(&self, key: &[u8]) -> Option<Arc<Route>> {
        let routes = self.routes();
        routes.owner(key).filter(|_| routes.near_changes == self.0.service.near_changes()).cloned()
    }

    async fn look_up(&self, key: &[u8], below: Option<&Key>, deadline: Instant) -> Arc<Route> {
        let too_long = async {
            self.sleep(self.share_of(deadline, ATTEMPT_MAX).saturating_duration_since(self.now())).await;
            None
        };
        let _turn = async { Some(self.0.look_ups.turn().await) }.or(too_long).await;
        if let Some(route) = self.cached(key).filter(|_| below.is_none()) {
            return route;
        }
        self.fetch_routes(key, below, deadline).await;
        self.routes().nearest(below.map_or(Bound::Included(key), |below| Bound::Excluded(below)))
    }

    /// Asks the catalog for the ranges from `key` on, or for those before `below`.
    async fn fetch_routes(&self, key: &[u8], below: Option<&Key>, deadline: Instant) {
        let (near_changes, directory) = (self.0.service.near_changes(), self.0.service.directory());
        if self.routes().near_changes < near_changes {
            self.routes_mut().clear_for(near_changes);
            self.0.look_ups.resume();
        }
        let has_region = !directory.near.is_empty();
        if (directory.catalog.is_some() || has_region)
            && let Some(failures) = self.0.look_ups.begin(self.now())
        {
            let end = self
                .share_of(deadline, if has_region { self.patience(REGION_LOOK_UP_MAX) } else { LOOK_UP_MAX });
            let query = Query::Ranges {
                key: below.cloned().unwrap_or(key.into()),
                is_before: below.is_some(),
                count: LOOKED_UP,
            };
            let request = Request::read(LOCAL, query.encode());
            match self.ask_catalog::<Vec<RangeOverview>>(request, end).await {
                Ok(ranges) => {
                    self.0.look_ups.on_answer();
                    let mut routes = self.routes_mut();
                    for RangeOverview { group, keys, voters, copies, .. } in ranges {
                        let members = near_first(&directory.near, voters.iter().chain(&copies).copied());
                        keys.map(|keys| routes.learn(Route { group, keys, members, voters }))
                            .unwrap_or_default();
                    }
                }
                Err(_) => self.0.look_ups.on_failure(failures, |pause| self.now() + self.patience(pause)),
            }
        }
    }

    #[inline]
    fn routes(&self) -> ShardedLockReadGuard<'_, Routes> {
        self.0.routes.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn routes_mut(&self) -> ShardedLockWriteGuard<'_, Routes> {
        self.0.routes.write().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    fn now(&self) -> Instant {
        self.0.any.now()
    }

    async fn sleep(&self, time: Duration) {
        match self.0.any.simulated_timer(time) {
            Some(timer) => _ = timer.await,
            None => Delay::new(time).await,
        }
    }

    #[inline]
    fn patience(&self, usual: Duration) -> Duration {
        self.0.service.options().client_patience.unwrap_or(usual)
    }

    /// The end of a step that may take `time`, and at most half of what is left.
    fn share_of(&self, deadline: Instant, time: Duration) -> Instant {
        let now = self.now();
        now + time.min(deadline.saturating_duration_since(now) / 2)
    }

    fn group(&self, route: &Route) -> GroupClient {
        self.0.any.for_group(GroupId(route.group)).via(&route.members)
    }

    /// Notes the range in the reply to a probe, and returns it with the rest of the reply.
    fn learn<'a>(&self, answer: &'a Answer) -> Option<(Route, &'a [u8])> {
        let (Probed { range, .. }, rest) = Probed::read(answer.group.0, &answer.reply)?;
        let (group, keys) = (answer.group.0, Keys::of(&range?));
        // A listed route is worth more, because it names all replicas.
        let is_same = |known: &Arc<Route>| {
            (known.group, &known.keys) == (group, &keys) && known.members.contains(&answer.node)
        };
        if let Some(known) = self.cached(&keys.start).filter(is_same) {
            return Some((Route::clone(&known), rest));
        }
        let members = near_first(&self.0.service.directory().near, [answer.node.0].into_iter());
        let route = Route { group, keys, members, voters: Vec::new() };
        self.routes_mut().learn(route.clone());
        Some((route, rest))
    }
}

/// The lower level's requests for one key. Their errors are those of a [`GroupClient`].
#[derive(Clone, Copy, Debug)]
pub struct KeyClient<'a> {
    client: &'a RangeClient,
    key: &'a [u8],
}

impl KeyClient<'_> {
    /// Proposes a payload, which executes at most once. If its leader fails, the outcome may be unknown.
    pub async fn propose_by(self, payload: Vec<u8>, deadline: Instant) -> Result<Answer, CallError> {
        self.call(self.cached(), &Request::write(payload), deadline, false).await
    }

    /// Proposes a payload, and retries through the loss of a leader until it has executed exactly once. A client and its clones have up to
    /// 1,024 of these in flight for each range, in 16 sessions. Further calls wait their turn, until shortly before their deadline.
    pub async fn propose_once_by(self, payload: Vec<u8>, deadline: Instant) -> Result<Answer, CallError> {
        self.propose_once_with(|| payload.clone(), deadline).await
    }

    /// Like [`KeyClient::propose_once_by`]. `encode` makes the same payload for each attempt.
    #[doc(hidden)]
    pub async fn propose_once_with(
        self,
        encode: impl Fn() -> Vec<u8> + Sync,
        deadline: Instant,
    ) -> Result<Answer, CallError> {
        loop {
            let mut route = self.cached();
            let group = match &route {
                Some(route) => route.group,
                None => self.client.route(self.key, None, deadline).await.group,
            };
            let mut turn = self.client.0.sessions.queue(group);
            let call = match turn.call() {
                Some(call) => call,
                None => {
                    let call = Box::pin(self.number(&mut turn, GroupId(group), deadline)).await?;
                    route = self.cached();
                    call
                }
            };
            match self.call(route, &(Request::in_session(call, Vec::new()), &encode), deadline, true).await {
                // It has expired, or was opened after the key had left its group.
                Err(CallError {
                    error: Error::UnknownSession { .. },
                    outcome: CallOutcome::NeverRan,
                    group: asked,
                    ..
                }) if self.client.now() < deadline => {
                    if asked.0 == group || Box::pin(self.locate(deadline)).await?.group == group {
                        turn.forget(call.session);
                    }
                }
                result => return result,
            }
        }
    }

    /// Queries the state machine. A read that any replica may serve goes to one in the client's region. Indexes of different
    /// groups cannot be compared, so give a `Local` read a [position](RangeClient::at) instead of a `min_index`.
    pub async fn read_by(
        self,
        policy: ReadPolicy,
        request: Vec<u8>,
        deadline: Instant,
    ) -> Result<Answer, CallError> {
        self.read_with(policy, || request.clone(), deadline).await
    }

    /// Like [`KeyClient::read_by`]. `encode` makes the request for each attempt.
    #[doc(hidden)]
    pub async fn read_with(
        self,
        policy: ReadPolicy,
        encode: impl Fn() -> Vec<u8> + Sync,
        deadline: Instant,
    ) -> Result<Answer, CallError> {
        match &self.client.1 {
            None => {
                self.call(self.cached(), &(Request::read(policy, Vec::new()), encode), deadline, true).await
            }
            Some(position) => Ok(Box::pin(self.read_at(position, policy, &encode(), deadline)).await?.1),
        }
    }

    /// Returns the keys of the range that has answered, too.
    async fn read_at(
        self,
        position: &Position,
        policy: ReadPolicy,
        request: &[u8],
        deadline: Instant,
    ) -> Result<(Keys, Answer), CallError> {
        let probe = Probe::Scan { key: self.key, request }.encode();
        let is_confirmed = |policy| !matches!(policy, ReadPolicy::Local { .. } | ReadPolicy::Bounded { .. });
        let (mut policy, mut pauses, mut group) = (policy, CATCH_UP_PAUSES.into_iter(), GroupId(1));
        for _ in 0..CATCH_UP_PAUSES.len() + 2 {
            let (began, read) = (position.begin(), Request::read(policy, probe.clone()));
            let (asked, mut answer) = self.send(&read, deadline, true).await?;
            group = answer.group;
            if asked.group != group.0 {
                self.client.routes_mut().forget(&asked);
            }
            // A replica that waits for its state knows no range.
            if let Some((route, reply)) = self.client.learn(&answer) {
                let source = Source(self.client.0.any.history(), group.0);
                let admitted = position.on_read(
                    &route.keys,
                    source,
                    answer.index,
                    is_confirmed(policy).then_some(began),
                );
                if admitted.map_err(|error| CallError::new(group, error))? {
                    answer.reply.drain(..answer.reply.len() - reply.len());
                    return Ok((route.keys, answer));
                }
            }
            match pauses.next() {
                _ if is_confirmed(policy) => return Err(no_range(&answer)),
                Some(pause) => self.client.sleep(pause).await,
                None => policy = ReadPolicy::Follower,
            }
        }
        Err(CallError::new(group, Error::Unavailable))
    }

    /// A client of the group that has the key now, for what the calls above do not cover.
    pub async fn group_by(self, deadline: Instant) -> Result<GroupClient, CallError> {
        self.locate(deadline).await.map(|route| self.client.group(&route))
    }

    /// The key's group as the cache knows it, or the catalog before `deadline`. That group need not be up.
    #[doc(hidden)]
    pub async fn listed_group(self, deadline: Instant) -> Option<u64> {
        if self.cached().is_none() {
            self.list_again(deadline).await;
        }
        self.cached().map(|route| route.group)
    }

    /// Asks the catalog for the key's range, whatever the cache has.
    #[doc(hidden)]
    pub async fn list_again(self, deadline: Instant) {
        if self.client.now() < deadline {
            self.client.fetch_routes(self.key, None, deadline).await;
        }
    }

    #[inline]
    fn cached(self) -> Option<Arc<Route>> {
        self.client.cached(self.key)
    }

    /// Waits for a command's number in a session with `group`, and opens one if that is its turn.
    async fn number(
        self,
        turn: &mut Turn<'_>,
        group: GroupId,
        deadline: Instant,
    ) -> Result<SessionCall, CallError> {
        // The timer is made only if the call has to wait.
        let time_out = async {
            let left = deadline.saturating_duration_since(self.client.now());
            self.client.sleep(left - deadline_margin(left, QUEUED_COMMAND_TIME)).await;
            Err(CallError::new(group, Error::Unavailable).after(Wait::Turn))
        };
        if let Some(call) = async { Ok(turn.wait().await) }.or(time_out).await? {
            return Ok(call);
        }
        let answer = self.send(&Request::open_session(), deadline, true).await?.1;
        Ok(turn.on_opened(answer.session().ok_or(CallError::new(answer.group, Error::SessionFormat))?))
    }

    /// Asks the groups themselves which of them has the key.
    async fn locate(self, deadline: Instant) -> Result<Route, CallError> {
        let probe = Probe::Locate { key: self.key }.encode();
        let (asked, answer) =
            self.send(&Request::read(ReadPolicy::Linearizable, probe), deadline, true).await?;
        if asked.group != answer.group.0 {
            self.client.routes_mut().forget(&asked);
        }
        self.client.learn(&answer).map(|(route, _)| route).ok_or(no_range(&answer))
    }
}

/// A walk over the ranges in the order of their keys, from [`RangeClient::scan`]. It covers each key exactly once, whatever is split or
/// merged meanwhile. Each range is read at its own time, so the parts are no snapshot.
#[derive(Clone, Debug)]
pub struct Scan {
    client: RangeClient,
    next: Option<Key>,
}

/// One range's part of a [`Scan`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ScanPart {
    /// The keys that it covers: from the scan's position to the end of the range.
    pub keys: Keys,
    /// The machine's reply, and where it came from.
    pub answer: Answer,
}

impl Scan {
    /// Reads the next range; `None` after the last. `request` makes the query for the keys from the given one on. After a merge, that
    /// key lies inside a range, and the machine must leave out the keys below it. After an error, the scan stays where it was.
    pub async fn next_by(
        &mut self,
        policy: ReadPolicy,
        request: impl FnOnce(&[u8]) -> Vec<u8>,
        deadline: Instant,
    ) -> Result<Option<ScanPart>, CallError> {
        let Some(key) = self.next.clone() else { return Ok(None) };
        if let Some(position) = &self.client.1 {
            let (keys, answer) =
                self.client.for_key(&key).read_at(position, policy, &request(&key), deadline).await?;
            self.next.clone_from(&keys.end);
            return Ok(Some(ScanPart { keys: Keys { start: key, end: keys.end }, answer }));
        }
        let probe = Probe::Scan { key: &key, request: &request(&key) }.encode();
        let mut failure = CallError::new(GroupId(1), Error::Unavailable);
        // A replica that waits for its state knows no range. Its leader does.
        for policy in [policy, ReadPolicy::Linearizable] {
            let read = Request::read(policy, probe.clone());
            let (asked, mut answer) = self.client.for_key(&key).send(&read, deadline, true).await?;
            if asked.group != answer.group.0 {
                self.client.routes_mut().forget(&asked);
            }
            if let Some((route, reply)) = self.client.learn(&answer) {
                answer.reply.drain(..answer.reply.len() - reply.len());
                self.next.clone_from(&route.keys.end);
                return Ok(Some(ScanPart { keys: Keys { start: key, end: route.keys.end }, answer }));
            }
            failure = no_range(&answer);
        }
        Err(failure)
    }

    /// Goes on from another key: for example from behind the last one of a reply that the machine has cut short.
    pub fn seek(&mut self, key: &[u8]) {
        self.next = Some(key.into());
    }
}

fn no_range(answer: &Answer) -> CallError {
    CallError::new(answer.group, Error::Unsupported { method: "key_range" })
}
