//! Taking, advancing and releasing the holds of a feed. The ranges pass them on by themselves when they split and merge.

use std::time::{Duration, Instant};

use logdrive::api::{Answer, CallError, Caller, Change, Error, ReadPolicy, Request};
use logdrive::runtime::GroupClient;
use logdrive::{GroupId, LogIndex, NodeId};

use super::Feed;
use super::parts::{decode, is_outside};
use super::token::{FeedToken, POSITION_MAX, Part};
use super::types::{FeedError, FeedOptions, check};
use crate::client::RangeClient;
use crate::keys::{Key, Keys};
use crate::probe::{Probe, Probed};

/// The most holds that are written at once.
const WRITES_MAX: usize = 64;
/// Writing a hold appends an entry. So in a range without changes, it advances only after this many.
const IDLE_ENTRIES_MAX: u64 = 1024;
/// How long an acknowledgement spends on the ranges outside the span.
const PRUNING_MAX: Duration = Duration::from_secs(5);

/// A range that has the hold.
struct Visited {
    start: Key,
    part: Part,
    node: NodeId,
    /// Where its upper neighbour begins, and that group.
    next: Option<(Key, GroupId)>,
}

impl RangeClient {
    /// Ends the holds of the feed `name` in all ranges. Its tokens may not resume afterwards.
    pub async fn release_feed_by(&self, name: &str, deadline: Instant) -> Result<(), FeedError> {
        let options = FeedOptions { held_bytes_max: 0, ..FeedOptions::new(name, &[], None) };
        check(name, &options.span)?;
        self.hold_span(&options, deadline).await.map(drop)
    }

    /// Holds the ranges of a span at their present positions, and returns those.
    ///
    /// Each range names the next, and if that has been merged meanwhile, the walk steps back. So no merge lies before the position of one
    /// of its ranges and after that of the other.
    pub(super) async fn hold_span(
        &self,
        options: &FeedOptions,
        deadline: Instant,
    ) -> Result<Vec<(Key, Part)>, FeedError> {
        let (span, mut visited) = (&options.span, Vec::<Visited>::new());
        loop {
            let (key, range) = match visited.last() {
                None => (span.start.clone(), self.for_key(&span.start).group_by(deadline).await?),
                Some(Visited { next: Some((start, group)), node, .. }) if span.contains(start) => {
                    (start.clone(), self.range(*group, Some(*node)))
                }
                Some(_) => break,
            };
            match hold_range(&range, &key, options, deadline).await {
                Ok(range) => visited.push(range),
                Err(CallError { error: Error::Moved { .. }, .. }) => _ = visited.pop(),
                Err(failure) => return Err(failure.into()),
            }
        }
        visited[0].start = Key::default();
        Ok(visited.into_iter().map(|range| (range.start, range.part)).collect())
    }
}

impl Feed {
    /// Lets the ranges discard the changes before `token`. Call it once the token is saved: an earlier one may no longer resume. It writes
    /// an entry in each range that has had changes, so call it every few seconds at most.
    pub async fn ack_by(&mut self, token: &FeedToken, deadline: Instant) -> Result<(), FeedError> {
        if (&token.name, &token.span) != (&self.options.name, &self.options.span) {
            return Err(FeedError::OtherFeed);
        }
        let (mut due, mut outside) = (Vec::new(), Vec::new());
        for (at, (start, part)) in token.parts.iter().enumerate().filter(|(_, it)| !it.1.is_waiting) {
            let reader = self.parts.readers.get(start).filter(|reader| reader.part.group == part.group);
            if is_outside(&token.span, start, token.parts.get(at + 1).map(|next| &next.0)) {
                outside.push(*part);
            } else if reader.is_none_or(|reader| {
                part.position > reader.held_at
                    && (reader.changed_at >= reader.held_at
                        || part.position >= reader.held_at.plus(IDLE_ENTRIES_MAX))
            }) {
                due.push((start, *part, reader.and_then(|reader| reader.node)));
            }
        }
        self.advance(due.iter().map(|(_, part, node)| (*part, *node)).collect(), deadline).await?;
        for (start, part, _) in due {
            let reader = self.parts.readers.get_mut(start).filter(|reader| reader.part.group == part.group);
            reader.into_iter().for_each(|reader| reader.held_at = part.position);
        }
        let ended = self.parts.ended.iter().filter(|ended| token.ended.contains(ended));
        self.advance(ended.map(|(group, end)| (Part::new(*group, *end), None)).collect(), deadline).await?;
        self.parts.ended.retain(|ended| !token.ended.contains(ended));
        self.prune(&outside, self.client.share_of(deadline, PRUNING_MAX)).await;
        Ok(())
    }

    /// Ends the feed and its holds. After an error, [`RangeClient::release_feed_by`] finishes that.
    pub async fn release_by(self, deadline: Instant) -> Result<(), FeedError> {
        // A merged group refuses a release, and ends once the hold has passed its last change.
        let groups = self.parts.readers.values().map(|reader| reader.part.group);
        let groups = groups.chain(self.parts.ended.iter().map(|ended| ended.0));
        self.advance(groups.map(|group| (Part::new(group, POSITION_MAX), None)).collect(), deadline).await?;
        self.client.release_feed_by(&self.options.name, deadline).await
    }

    /// Moves holds. A group that is gone needs none, and if its changes are missed, reading says so.
    async fn advance(&self, holds: Vec<(Part, Option<NodeId>)>, deadline: Instant) -> Result<(), CallError> {
        let FeedOptions { name, held_bytes_max, .. } = &self.options;
        for holds in holds.chunks(WRITES_MAX).filter(|_| *held_bytes_max > 0) {
            let calls = Vec::from_iter(holds.iter().map(|(part, node)| {
                let request = Request::hold_changes(name, part.position, *held_bytes_max);
                call_by(&self.client.range(part.group, *node), request, deadline)
            }));
            for call in calls {
                match call.await {
                    Ok(_) | Err(CallError { error: Error::Moved { .. } | Error::NoSuchGroup, .. }) => {}
                    Err(failure) => return Err(failure),
                }
            }
        }
        Ok(())
    }

    /// Releases the outermost ranges, for as long as a saved token has them `outside` the span. What fails is tried again next time.
    async fn prune(&mut self, outside: &[Part], deadline: Instant) {
        for is_lower in [true, false] {
            loop {
                let readers = &self.parts.readers;
                let edge = if is_lower { readers.first_key_value() } else { readers.last_key_value() };
                let Some((start, reader)) = edge.filter(|(start, _)| self.parts.is_outside(start)) else {
                    break;
                };
                let (start, group) = (start.clone(), reader.part.group);
                let Some(part) = outside.iter().find(|part| part.group == group && !reader.part.is_waiting)
                else {
                    break;
                };
                if self.release_if_unchanged(*part, deadline).await != Ok(true) {
                    break;
                }
                self.parts.drop_outside(&start);
            }
        }
    }

    /// Releases a range unless it has split or merged since `part`. It might then have passed the hold on, or have got keys of the span.
    async fn release_if_unchanged(&self, mut part: Part, deadline: Instant) -> Result<bool, FeedError> {
        let (range, saved) = (self.client.range(part.group, None), part);
        let probe = Request::read(ReadPolicy::Linearizable, Probe::Range.encode());
        let present = call_by(&range, probe, deadline).await?;
        if present.group != part.group || has_reshaped(&range, &mut part, present.index, deadline).await? {
            return Ok(false);
        }
        let released = async {
            let index = call_by(&range, Request::release_changes(&self.options.name), deadline).await?.index;
            has_reshaped(&range, &mut part, index, deadline).await
        };
        let is_released = released.await == Ok(false);
        if !is_released {
            self.advance(vec![(saved, None)], self.client.now() + PRUNING_MAX).await?;
        }
        Ok(is_released)
    }
}

/// Fails with `Moved` unless the range has `key`. Any later split copies the hold.
async fn hold_range(
    range: &GroupClient,
    key: &Key,
    options: &FeedOptions,
    deadline: Instant,
) -> Result<Visited, CallError> {
    let locate = async || {
        let probe = Request::read(ReadPolicy::Linearizable, Probe::Locate { key }.encode());
        let answer: Answer = call_by(range, probe, deadline).await?;
        let keys = Probed::read(answer.group.0, &answer.reply).and_then(|(probed, _)| probed.range);
        let keys = keys.filter(|_| answer.group == range.id());
        let keys = keys.ok_or(CallError::new(range.id(), Error::Moved { group: answer.group }))?;
        let (Keys { start, end }, part) = (Keys::of(&keys), Part::new(answer.group, answer.index.next()));
        Ok::<_, CallError>(Visited { start, part, node: answer.node, next: end.zip(keys.next()) })
    };
    let position = locate().await?.part.position;
    call_by(range, Request::hold_changes(&options.name, position, options.held_bytes_max), deadline).await?;
    locate().await
}

/// Reads on beyond `last`, and returns whether that has met a split or a merge.
async fn has_reshaped(
    range: &GroupClient,
    part: &mut Part,
    last: LogIndex,
    deadline: Instant,
) -> Result<bool, FeedError> {
    while part.position <= last {
        let request = Request::read_changes(part.position, u32::MAX, Duration::from_secs(1));
        let reply = decode(*part, call_by(range, request, deadline).await)?;
        if reply.merged.is_some()
            || reply.changes.iter().any(|change| !matches!(change, Change::Write { .. }))
        {
            return Ok(true);
        }
        part.position = reply.next;
    }
    Ok(false)
}

fn call_by(range: &GroupClient, request: Request, deadline: Instant) -> <GroupClient as Caller>::Call {
    range.call(request, deadline.saturating_duration_since(range.now()))
}
