//! Taking or releasing a feed's hold in all ranges of a span.
//!
//! The result is a *chain*: at its position, each range names the next, which still served at its own. So no split or merge lies before
//! the position of one range and after that of another, in whichever order they were visited. The catalog's list lets the walk visit
//! many ranges at once, and pass a recovered range that names a neighbour which is gone.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use logdrive_formats::api::{CallError, Error, LEVEL_WITH_REMOTE_FEEDS, ReadPolicy, Request};
use logdrive_formats::wire::requests::HOLD_FROM_NOW;
use logdrive_net::GroupClient;
use logdrive_shard::{GroupId, NodeId};

use super::calls::{RANGES_AT_ONCE, call_by};
use super::token::Part;
use super::types::{FeedError, FeedOptions, check};
use crate::LOCAL;
use crate::client::{ATTEMPT_MAX, RangeClient};
use crate::keys::{Key, Keys};
use crate::probe::{Probe, Probed};
use crate::query::{Query, RANGES_MAX};
use crate::summary::RangeOverview;

/// How often a walk steps back without getting further than before, and the pause before the first repetition, which grows.
const SETBACKS_MAX: u32 = 32;
const SETBACK_PAUSE: Duration = Duration::from_millis(5);
/// How long the catalog's list may take.
const LIST_MAX: Duration = Duration::from_secs(1);
/// How much of its time a new feed keeps for releasing its holds, in case it fails.
const UNDO_MAX: Duration = Duration::from_secs(5);
/// How long the news of an upgrade may take to reach a client, and how often it looks.
const LEVEL_LAG_MAX: Duration = Duration::from_secs(2);
const LEVEL_PAUSE: Duration = Duration::from_millis(20);

/// A range as it was after the hold was written.
pub(super) struct Visited {
    pub(super) start: Key,
    pub(super) part: Part,
    node: NodeId,
    /// Where its upper neighbour begins, and that group.
    pub(super) next: Option<(Key, GroupId)>,
}

struct Walk<'a> {
    client: &'a RangeClient,
    options: &'a FeedOptions,
    deadline: Instant,
    chain: Vec<Visited>,
    /// The visited ranges beyond the chain, by first key.
    ahead: BTreeMap<Key, Visited>,
    /// The groups that may have got the hold, each with a member.
    tried: BTreeMap<GroupId, Option<NodeId>>,
    may_list: bool,
}

impl RangeClient {
    /// Ends the holds of the feed `name` in all ranges. Its tokens may not resume afterwards.
    pub async fn release_feed_by(&self, name: &str, deadline: Instant) -> Result<(), FeedError> {
        let options = FeedOptions { held_bytes_max: 0, ..FeedOptions::new(name, &[], None) };
        check(name, &options.span)?;
        Ok(Walk::new(self, &options, deadline).run().await?)
    }

    /// Holds the ranges of a span at their present positions, and returns those with a member of each. If it fails, it releases them.
    pub(super) async fn hold_span(
        &self,
        options: &FeedOptions,
        deadline: Instant,
    ) -> Result<Vec<(Key, Part, Option<NodeId>)>, FeedError> {
        self.await_level(&options.span.start, deadline).await?;
        let kept = UNDO_MAX.min(deadline.saturating_duration_since(self.now()) / 4);
        let mut walk = Walk::new(self, options, deadline - kept);
        if let Err(failure) = walk.run().await {
            walk.undo(deadline).await;
            return Err(failure.into());
        }
        walk.chain[0].start = Key::default();
        Ok(walk.chain.into_iter().map(|range| (range.start, range.part, Some(range.node))).collect())
    }

    /// Level 6 has holds too, but nobody could read the changes from another node.
    async fn await_level(&self, key: &[u8], deadline: Instant) -> Result<(), CallError> {
        let level = || self.0.service.level();
        if level() >= LEVEL_WITH_REMOTE_FEEDS {
            return Ok(());
        }
        // A new cluster gets its level when its founders meet.
        let group = self.for_key(key).group_by(deadline).await?.id();
        let end = self.share_of(deadline, LEVEL_LAG_MAX);
        while level() < LEVEL_WITH_REMOTE_FEEDS {
            // Until this node's service runs, the level is unknown.
            if self.now() >= if level() == 0 { deadline } else { end } {
                return Err(CallError::new(group, Error::NeedsLevel { level: LEVEL_WITH_REMOTE_FEEDS }));
            }
            self.sleep(LEVEL_PAUSE).await;
        }
        Ok(())
    }
}

impl<'a> Walk<'a> {
    fn new(client: &'a RangeClient, options: &'a FeedOptions, deadline: Instant) -> Walk<'a> {
        let (chain, ahead, tried) = Default::default();
        Walk { client, options, deadline, chain, ahead, tried, may_list: true }
    }

    /// Extends the chain to the end of the span. If a range has been merged since it was named, the one below is visited again.
    async fn run(&mut self) -> Result<(), CallError> {
        let (client, span, mut longest, mut setbacks) = (self.client, &self.options.span, 0, 0);
        loop {
            let (key, range) = match self.chain.last() {
                None => (span.start.clone(), client.for_key(&span.start).group_by(self.deadline).await?),
                Some(Visited { next: Some((start, group)), node, .. }) if span.contains(start) => {
                    (start.clone(), client.range(*group, Some(*node)))
                }
                Some(_) => return Ok(()),
            };
            match self.reach(&key, &range).await {
                Ok(visited) => self.chain.push(visited),
                // The child of a split may not exist yet.
                Err(CallError { error: Error::Moved { .. } | Error::NoSuchGroup, .. }) => {
                    let pause = SETBACK_PAUSE * setbacks;
                    if setbacks == SETBACKS_MAX || client.now() + pause >= self.deadline {
                        return Err(CallError::new(range.id(), Error::Unavailable));
                    }
                    client.sleep(pause).await;
                    setbacks += 1;
                    self.chain.pop();
                }
                Err(failure) => return Err(failure),
            }
            if self.chain.len() > longest {
                (longest, setbacks) = (self.chain.len(), 0);
            }
        }
    }

    /// Visits the range of `key`, unless that was done ahead.
    ///
    /// It lists further ranges only when none is ahead. A new list might name the child of one of those, and the visit would move the
    /// child's hold past changes that the feed needs.
    async fn reach(&mut self, key: &Key, range: &GroupClient) -> Result<Visited, CallError> {
        while self.ahead.first_key_value().is_some_and(|(start, _)| start < key) {
            self.ahead.pop_first();
        }
        if let Some(visited) = self.ahead.remove(key)
            && (visited.part.group == range.id()
                || self.replaces_neighbour(key, visited.part.group, Some(visited.node)).await)
        {
            return Ok(visited);
        }
        let mut listed = if self.ahead.is_empty() { self.list_from(key).await } else { Vec::new() };
        let mut replacement = None;
        if listed.first().is_some_and(|(start, ..)| start == key) {
            let (_, group, member) = listed.remove(0);
            if group != range.id() && self.replaces_neighbour(key, group, member).await {
                replacement = Some(self.client.range(group, member));
            }
        }
        let range = replacement.as_ref().unwrap_or(range);
        self.tried.entry(range.id()).or_default();
        self.tried.extend(listed.iter().map(|(_, group, member)| (*group, *member)));
        // A listed range may be gone, which cannot be told while a node is down.
        let (client, options) = (self.client, self.options);
        let end = client.share_of(self.deadline, client.patience(ATTEMPT_MAX));
        let others = stream::iter(listed).map(|(start, group, member)| async move {
            visit(&client.range(group, member), &start, options, end).await.ok()
        });
        let others = others.buffer_unordered(RANGES_AT_ONCE).collect::<Vec<_>>();
        let (own, others) =
            futures_lite::future::zip(visit(range, key, options, self.deadline), others).await;
        self.ahead.extend(others.into_iter().flatten().map(|visited| (visited.start.clone(), visited)));
        own
    }

    /// Whether `group` begins at `key`, although the chain's last range names another there both before and after.
    ///
    /// Then that range was recovered from a survivor that had missed a merge and a split at `key`. A merge across `key` would end
    /// `group` and change that name. So it comes after the positions on both sides, and they fit together.
    async fn replaces_neighbour(&self, key: &Key, group: GroupId, member: Option<NodeId>) -> bool {
        let Some(last) = self.chain.last() else { return false };
        let client = self.client;
        let (lower, upper) = (client.range(last.part.group, Some(last.node)), client.range(group, member));
        let end = client.share_of(self.deadline, client.patience(ATTEMPT_MAX));
        locate(&upper, key, end).await.is_ok_and(|found| found.start == *key)
            && locate(&lower, &last.start, end).await.is_ok_and(|found| found.next == last.next)
    }

    /// The next ranges that begin at or above `key` and in the span, each with a member. Without the catalog, there are none.
    async fn list_from(&mut self, key: &Key) -> Vec<(Key, GroupId, Option<NodeId>)> {
        let client = self.client;
        if !self.may_list || client.0.service.directory().catalog.is_none() {
            return Vec::new();
        }
        let query = Query::Ranges { key: key.clone(), is_before: false, count: RANGES_MAX };
        let end = client.share_of(self.deadline, LIST_MAX);
        let listed =
            client.ask_catalog::<Vec<RangeOverview>>(Request::read(LOCAL, query.encode()), end).await;
        self.may_list = listed.is_ok();
        let ranges = listed.unwrap_or_default().into_iter().filter_map(|range| {
            Some((range.keys?.start, GroupId(range.group), range.voters.first().copied().map(NodeId)))
        });
        ranges.filter(|(start, ..)| start >= key && self.options.span.contains(start)).collect()
    }

    /// Releases what a failed walk may have held.
    async fn undo(self, deadline: Instant) {
        let (client, name) = (self.client, &self.options.name);
        let releases = stream::iter(self.tried).map(|(group, member)| {
            call_by(&client.range(group, member), Request::release_changes(name), deadline)
        });
        let results = releases.buffer_unordered(RANGES_AT_ONCE).collect::<Vec<_>>().await;
        let failures = results.into_iter().filter_map(Result::err);
        let mut failures = failures.filter(|failure| failure.error != Error::NoSuchGroup);
        if let Some(failure) = failures.next() {
            tracing::warn!(
                feed = ?name, ranges = 1 + failures.count(), %failure,
                "a feed could not begin, and some ranges may keep its hold: begin it again, or release it"
            );
        }
    }
}

/// Writes the hold, and fails with `Moved` unless the range has `key` afterwards. Any later split copies the hold.
async fn visit(
    range: &GroupClient,
    key: &Key,
    options: &FeedOptions,
    deadline: Instant,
) -> Result<Visited, CallError> {
    let before = locate(range, key, deadline).await?;
    let range = &range.clone().via(&[before.node]);
    call_by(range, Request::hold_changes(&options.name, HOLD_FROM_NOW, options.held_bytes_max), deadline)
        .await?;
    let after = locate(range, key, deadline).await?;
    // After a release, a merge brings the hold of the absorbed range back.
    let is_sure = options.held_bytes_max > 0 || after.next == before.next;
    if is_sure { Ok(after) } else { Err(CallError::new(range.id(), Error::Moved { group: range.id() })) }
}

pub(super) async fn locate(range: &GroupClient, key: &Key, deadline: Instant) -> Result<Visited, CallError> {
    let probe = Request::read(ReadPolicy::Linearizable, Probe::Locate { key }.encode());
    let answer = call_by(range, probe, deadline).await?;
    let keys = Probed::read(answer.group.0, &answer.reply).and_then(|(probed, _)| probed.range);
    let keys = keys.filter(|_| answer.group == range.id());
    let keys = keys.ok_or(CallError::new(range.id(), Error::Moved { group: answer.group }))?;
    let (Keys { start, end }, part) = (Keys::of(&keys), Part::new(answer.group, answer.index.next()));
    Ok(Visited { start, part, node: answer.node, next: end.zip(keys.next()) })
}
