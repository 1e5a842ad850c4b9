//! Advancing the holds of a feed, and releasing those outside its span. The ranges pass them on by themselves when they split and merge.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use logdrive_formats::api::{CallError, Change, Error, ReadPolicy, Request};
use logdrive_net::GroupClient;
use logdrive_shard::{GroupId, LogIndex, NodeId};

use super::calls::{RANGES_AT_ONCE, call_by, decode};
use super::parts::{Parts, is_outside};
use super::token::{FeedToken, POSITION_MAX, Part, STRAY_HOLDS};
use super::types::{FeedError, FeedOptions, Filter};
use super::walk::{Visited, locate};
use crate::client::RangeClient;
use crate::probe::Probe;

/// Writing a hold appends an entry. So in a range without changes, it advances only after this many.
pub(super) const IDLE_ENTRIES_MAX: u64 = 1024;
/// How long an acknowledgement spends on the ranges outside the span.
const PRUNING_MAX: Duration = Duration::from_secs(5);
/// The same for those that no part follows.
const STRAYS_MAX: Duration = Duration::from_secs(3);
/// An acknowledgement fails if it is this many in a row that could not release such a range.
const PRUNING_FAILURES_MAX: u32 = 8;

/// The groups whose holds could not be moved, and why.
type Failures = BTreeMap<GroupId, CallError>;

/// A feed's position, and its holds.
pub(super) struct Cursor {
    pub(super) client: RangeClient,
    pub(super) options: FeedOptions,
    pub(super) filter: Filter,
    pub(super) parts: Parts,
    /// How many acknowledgements in a row could not release a range outside the span.
    pub(super) pruning_failures: u32,
}

impl Cursor {
    pub(super) fn token(&self) -> FeedToken {
        let strays = self.parts.strays_from.as_ref().map(|_| STRAY_HOLDS);
        FeedToken {
            name: self.options.name.clone(),
            span: self.options.span.clone(),
            parts: self.parts.readers.iter().map(|(start, reader)| (start.clone(), reader.part)).collect(),
            ended: self.parts.ended.iter().copied().chain(strays).collect(),
        }
    }

    /// Moves the holds to a token of this feed. If a range fails, the others still advance.
    pub(super) async fn hold_at(&mut self, token: &FeedToken, deadline: Instant) -> Result<(), FeedError> {
        let (mut due, mut outside) = (Vec::new(), BTreeMap::new());
        for (at, (start, part)) in token.parts.iter().enumerate().filter(|(_, it)| !it.1.is_waiting) {
            let reader = self.parts.readers.get(start).filter(|reader| reader.part.group == part.group);
            if is_outside(&token.span, start, token.parts.get(at + 1).map(|next| &next.0)) {
                outside.insert(part.group, *part);
            } else if reader.is_none_or(|reader| {
                part.position > reader.held_at
                    && (reader.changed_at >= reader.held_at
                        || part.position >= reader.held_at.plus(IDLE_ENTRIES_MAX))
            }) {
                due.push((start, *part, reader.and_then(|reader| reader.node)));
            }
        }
        let saved = BTreeSet::from_iter(token.ended.iter().copied());
        let ended = self.parts.ended.iter().filter(|ended| saved.contains(ended));
        let ended = ended.map(|(group, end)| (Part::new(*group, *end), None));
        let holds = ended.chain(due.iter().map(|(_, part, node)| (*part, *node))).collect();
        let failures = self.advance(holds, deadline).await;
        for (start, part, _) in due.into_iter().filter(|(_, part, _)| !failures.contains_key(&part.group)) {
            let reader = self.parts.readers.get_mut(start).filter(|reader| reader.part.group == part.group);
            reader.into_iter().for_each(|reader| reader.held_at = part.position);
        }
        self.parts.ended.retain(|ended| !saved.contains(ended) || failures.contains_key(&ended.0));
        first_of(failures)?;
        self.prune(&outside, self.client.share_of(deadline, PRUNING_MAX)).await?;
        if let Err(error) = self.release_strays(token, self.client.share_of(deadline, STRAYS_MAX)).await {
            tracing::debug!(feed = ?self.options.name, %error, "some holds outside the span stay until a later acknowledgement");
        }
        Ok(())
    }

    pub(super) async fn release(&self, deadline: Instant) -> Result<(), FeedError> {
        // A merged group refuses a release, and ends once the hold has passed its last change.
        let groups = self.parts.readers.values().map(|reader| (reader.part.group, reader.node));
        let groups = groups.chain(self.parts.ended.iter().map(|ended| (ended.0, None)));
        let holds = groups.map(|(group, node)| (Part::new(group, POSITION_MAX), node)).collect();
        first_of(self.advance(holds, deadline).await)?;
        self.client.release_feed_by(&self.options.name, deadline).await
    }

    /// Moves holds. A group that is gone needs none, and if its changes are missed, reading says so.
    pub(super) async fn advance(&self, holds: Vec<(Part, Option<NodeId>)>, deadline: Instant) -> Failures {
        let FeedOptions { name, held_bytes_max, .. } = &self.options;
        if *held_bytes_max == 0 {
            return Failures::new();
        }
        let writes = stream::iter(holds).map(|(part, node)| async move {
            let request = Request::hold_changes(name, part.position, *held_bytes_max);
            match call_by(&self.client.range(part.group, node), request, deadline).await {
                Ok(_) | Err(CallError { error: Error::Moved { .. } | Error::NoSuchGroup, .. }) => None,
                Err(failure) => Some((part.group, failure)),
            }
        });
        writes.buffer_unordered(RANGES_AT_ONCE).collect::<Vec<_>>().await.into_iter().flatten().collect()
    }

    /// Releases the outermost ranges, for as long as a saved token has them `outside` the span. The next call goes on with the rest.
    async fn prune(&mut self, outside: &BTreeMap<GroupId, Part>, deadline: Instant) -> Result<(), FeedError> {
        let (count, mut failure) = (self.parts.readers.len(), None);
        for is_lower in [true, false] {
            loop {
                let readers = &self.parts.readers;
                let edge = if is_lower { readers.first_key_value() } else { readers.last_key_value() };
                let Some((start, reader)) = edge.filter(|(start, _)| self.parts.is_outside(start)) else {
                    break;
                };
                let Some(part) = outside.get(&reader.part.group).filter(|_| !reader.part.is_waiting) else {
                    break;
                };
                let start = start.clone();
                match self.release_if_unchanged(*part, deadline).await {
                    Ok(true) => self.parts.drop_outside(&start),
                    // Reading stops following a range whose changes are lost.
                    Ok(false) | Err(FeedError::Lost { .. }) => break,
                    Err(error) => break failure = Some(error),
                }
            }
        }
        // With many such ranges, the time runs out.
        let Some(error) = failure.filter(|_| self.parts.readers.len() == count) else {
            self.pruning_failures = 0;
            return Ok(());
        };
        self.pruning_failures = (self.pruning_failures + 1) % PRUNING_FAILURES_MAX;
        if self.pruning_failures == 1 {
            tracing::warn!(
                feed = ?self.options.name, %error,
                "cannot release a range that has left the feed's span, so it keeps its log; the next acknowledgement tries again"
            );
        }
        if self.pruning_failures == 0 { Err(error) } else { Ok(()) }
    }

    /// Releases all ranges outside the span, after the changes of one were lost. The next call goes on with the rest.
    async fn release_strays(&mut self, token: &FeedToken, deadline: Instant) -> Result<(), FeedError> {
        let (span, mut first) = (&token.span, token.part_of(&token.span.start));
        while let Some(key) = self.parts.strays_from.clone() {
            let range = self.client.for_key(&key).group_by(deadline).await?;
            let Visited { start, part, next, .. } = locate(&range, &key, deadline).await?;
            let end = next.map(|(end, _)| end);
            if !is_outside(span, &start, end.as_ref()) {
                self.parts.strays_from = end.zip(span.end.clone()).map(|(own, limit)| own.max(limit));
                continue;
            }
            // A lower range may have had keys of the span since the token, unless the first key has stayed where it was.
            if start < span.start {
                let range = self.client.range(first.group, None);
                let last = LogIndex(locate(&range, &span.start, deadline).await?.part.position.0 - 1);
                if first.is_waiting || has_reshaped(&range, &mut first, last, deadline).await? {
                    break;
                }
            }
            if !self.release_if_unchanged(part, deadline).await? {
                break;
            }
            self.parts.strays_from = end;
        }
        Ok(())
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
            Ok(!has_reshaped(&range, &mut part, index, deadline).await?)
        };
        let is_released = released.await;
        if is_released != Ok(true) {
            first_of(self.advance(vec![(saved, None)], self.client.now() + PRUNING_MAX).await)?;
        }
        is_released
    }
}

fn first_of(failures: Failures) -> Result<(), CallError> {
    failures.into_values().next().map_or(Ok(()), Err)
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
        let (_, reply) = decode(*part, call_by(range, request, deadline).await)?;
        if reply.merged.is_some()
            || reply.changes.iter().any(|change| !matches!(change, Change::Write { .. }))
        {
            return Ok(true);
        }
        part.position = reply.next;
    }
    Ok(false)
}
