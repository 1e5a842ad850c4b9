//! What a forced recovery needs from key ranges: the keys at which groups were split, and new owners for lost keys.
//!
//! A *gap* lies between a range whose upper neighbour is lost and the next range that has survived. That one is in the recovery's plan,
//! because no split or merge can begin or end a range behind a gap. Each step depends only on the present state, so it can be repeated.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use logdrive::GroupId;
use logdrive::api::{CallError, Caller, Error, GroupOperation, KeyRange, ReadPolicy, Request};
use logdrive::maintenance::{RecoverOptions, RecoveryPlan, SplitArgument};

use super::{ATTEMPT_MAX, RangeClient};
use crate::command::{self, Command, Refusal};
use crate::journal::Position;
use crate::keys::{Key, Keys};
use crate::operation::Change;
use crate::probe::{Probe, Probed};
use crate::query::{Changes, Query};
use crate::state::Catalog;
use crate::{CATALOG_GROUPS, LOCAL};

const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The most lost groups in one request.
const LOSSES_MAX: usize = 512;

/// Why [`RangeClient::mend_by`] did not finish. It can be repeated with the same plan.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MendError {
    /// The plan has a group that stays down, so its keys are unknown.
    #[error("group {group} is hindered: fix the cause or give it up, and recover again")]
    Hindered {
        /// The first such group.
        group: GroupId,
    },
    /// The deadline has passed.
    #[error("timed out while waiting for {what}")]
    TimedOut {
        /// The step, in words.
        what: String,
        /// The error of the last attempt, if it had one.
        #[source]
        cause: Option<CallError>,
    },
    /// The catalog has refused a change.
    #[error(transparent)]
    Refused(Refusal),
    /// Lost keys were being given to new ranges. A repetition no longer lists those that have one.
    #[error("not all of {} lost key ranges have a new owner yet", .lost.len())]
    Unfinished {
        /// All keys whose data is lost.
        lost: Vec<Keys>,
        /// Why it stopped.
        #[source]
        cause: Box<MendError>,
    },
}

impl RangeClient {
    /// The value for [`RecoverOptions::split_argument`]. It asks the survivors of each child for its first key.
    pub fn split_argument(&self) -> SplitArgument {
        let (client, known) = (self.clone(), RefCell::new(BTreeMap::new()));
        Box::new(move |_, child, _| {
            if !known.borrow().contains_key(&child) {
                let key = block_on(client.first_key(child))?;
                known.borrow_mut().insert(child, key);
            }
            known.borrow().get(&child).cloned()
        })
    }

    /// One answer of [`RangeClient::split_argument`], without blocking.
    #[doc(hidden)]
    pub async fn first_key(&self, child: GroupId) -> Option<Vec<u8>> {
        let (group, range) = self.probe(child, LOCAL).await.ok()?;
        // The cut for the group that has absorbed it covers it too. No range accepts the empty key.
        Some(if group == child { range?.start().to_vec() } else { Vec::new() })
    }

    /// Brings the catalog in line with a [recovery](logdrive::maintenance::recover), from its options and its result. It replaces a
    /// catalog that has no survivor. Returns the keys whose data is lost. With [`RecoverOptions::discard_lost_groups`], they are served
    /// again by new, empty ranges, and otherwise they stay down.
    ///
    /// Like the recovery, it blocks the thread and visits all ranges.
    pub fn mend_by(
        &self,
        options: &RecoverOptions,
        recovered: &RecoveryPlan,
        deadline: Instant,
    ) -> Result<Vec<Keys>, MendError> {
        let token = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ());
        block_on(self.mend(options, recovered, deadline, token))
    }

    /// The same without blocking or entropy. Its requests to the catalog count up from `token`.
    #[doc(hidden)]
    pub async fn mend(
        &self,
        options: &RecoverOptions,
        recovered: &RecoveryPlan,
        deadline: Instant,
        token: u64,
    ) -> Result<Vec<Keys>, MendError> {
        if let Some(hindered) = recovered.hindered.iter().find(|it| CATALOG_GROUPS.contains(&it.group.0)) {
            return Err(MendError::Hindered { group: hindered.group });
        }
        let mender = Mender { client: self, recovered, deadline, token: Cell::new(token) };
        let replicas = mender.replace_lost_catalog().await?;
        mender
            .submit(|request| {
                (request.lost_nodes, request.replicas) =
                    (options.lost.iter().map(|node| node.0).collect(), replicas)
            })
            .await?;
        if let Some(hindered) = recovered.hindered.first() {
            return Err(MendError::Hindered { group: hindered.group });
        }
        let configured = self.0.service.options().groups;
        mender
            .give_up(recovered.without_survivor.iter().map(|group| group.0).filter(|id| *id > configured))
            .await?;
        let survivors = mender.survivors().await?;
        mender.give_up(mender.unlinked_losses(configured, &survivors).await?.into_iter()).await?;

        let (mut lost, mut first) = (Vec::new(), Some(GroupId(1)));
        if recovered.without_survivor.contains(&GroupId(1)) {
            // The engine has started it again as empty, or left it down.
            let above = survivors.iter().find(|(start, _)| !start.is_empty());
            lost.push(Keys { start: Key::default(), end: above.map(|(start, _)| start.clone()) });
            first = if options.discard_lost_groups { first } else { above.map(|(_, group)| *group) };
        }
        let mut gaps = Vec::new();
        while let Some(from) = first
            && let Some(gap) = mender.next_gap(from, &survivors).await?
        {
            first = gap.above;
            // A survivor may name an earlier neighbour where a living range begins. No keys are lost then.
            gaps.extend(Some(gap).filter(|gap| gap.keys.contains(&gap.keys.start)));
        }
        let highest = survivors.values().max().map_or(0, |group| group.0);
        lost.extend(gaps.iter().map(|gap| gap.keys.clone()));
        lost.iter().for_each(|keys| tracing::warn!(%keys, "the data of these keys is lost"));
        for gap in gaps.iter().filter(|_| options.discard_lost_groups) {
            if let Err(cause) = mender.reclaim(gap, highest).await {
                return Err(MendError::Unfinished { lost, cause: Box::new(cause) });
            }
        }
        Ok(lost)
    }

    /// The group that has answered, which differs after a merge, and its range.
    async fn probe(
        &self,
        group: GroupId,
        policy: ReadPolicy,
    ) -> Result<(GroupId, Option<KeyRange>), CallError> {
        let request = Request::read(policy, Probe::Range.encode());
        let answer = self.0.any.for_group(group).call(request, ATTEMPT_MAX).await?;
        Ok((answer.group, Probed::read(answer.group.0, &answer.reply).and_then(|(probed, _)| probed.range)))
    }
}

/// Keys that no range has.
struct Gap {
    keys: Keys,
    /// The group that began there.
    lost: GroupId,
    above: Option<GroupId>,
}

struct Mender<'a> {
    client: &'a RangeClient,
    recovered: &'a RecoveryPlan,
    deadline: Instant,
    token: Cell<u64>,
}

impl Mender<'_> {
    fn token(&self) -> u64 {
        self.token.replace(self.token.get().wrapping_add(1))
    }

    fn living(&self) -> impl Iterator<Item = GroupId> {
        self.recovered.healthy.iter().copied().chain(self.recovered.groups.iter().map(|group| group.group))
    }

    /// Returns the number of replicas that groups had, if the catalog is new and cannot know it.
    async fn replace_lost_catalog(&self) -> Result<Option<u8>, MendError> {
        let directory = self.client.0.service.directory();
        // The nodes ignore one that had been replaced.
        if self.living().any(|group| CATALOG_GROUPS.contains(&group.0) && Some(group.0) >= directory.catalog)
        {
            return Ok(None);
        }
        if directory.overview.is_none() {
            // The nodes found one by themselves only if none has known an earlier one.
            let lost = self.recovered.without_survivor.iter().map(|group| group.0);
            let known = lost.filter(|id| CATALOG_GROUPS.contains(id)).chain(directory.catalog);
            let mut group = known.max().unwrap_or(CATALOG_GROUPS.start);
            let voters = self.recovered.survivors.iter().copied().take(3).collect();
            let create = Request::operate(GroupOperation::Create { voters });
            self.retry("a new catalog", async || {
                match self.client.0.any.for_group(GroupId(group + 1)).call(create.clone(), ATTEMPT_MAX).await
                {
                    Err(CallError { error: Error::GroupRemoved { .. }, .. }) => group += 1,
                    Ok(_) | Err(CallError { error: Error::GroupExists { .. }, .. }) => return Ok(Some(())),
                    Err(failure) => return Err(failure),
                }
                Ok(None)
            })
            .await?;
            // One that they have just founded answers until they hear of this one, which inherits nothing that it is told.
            let is_known = || self.client.0.service.directory().catalog > Some(group);
            self.retry("a new catalog", async || Ok(is_known().then_some(()))).await?;
        }
        let replicas = self.recovered.groups.iter().map(|group| group.old_voters.len() as u8).max();
        Ok(replicas.filter(|replicas| *replicas > 0))
    }

    /// The lost groups to which no range leads: those without keys, and those whose keys a survivor has, because it never made their
    /// split, or the catalog has missed their merge. No survivor may have heard of them, so only the catalog tells. The `configured` ones
    /// are never given up, and one that stays down would not answer.
    async fn unlinked_losses(
        &self,
        configured: u64,
        survivors: &BTreeMap<Key, GroupId>,
    ) -> Result<BTreeSet<u64>, MendError> {
        // A merged group that stays for a feed counts as healthy, but is no survivor.
        let living = BTreeSet::from_iter(survivors.values().map(|group| group.0));
        let (mut groups, mut position) = (BTreeSet::new(), Position::default());
        loop {
            let request = Request::read(ReadPolicy::Linearizable, Query::Changes(position).encode());
            let Changes { epoch, piece, excerpt } = self
                .retry("the catalog", async || {
                    self.client.ask_catalog(request.clone(), self.client.now() + ATTEMPT_MAX).await.map(Some)
                })
                .await?;
            position = Position { epoch, number: piece.last };
            for (group, record) in piece.groups.range(..CATALOG_GROUPS.start) {
                let Some(record) = record.as_ref().filter(|_| *group > configured && !living.contains(group))
                else {
                    continue;
                };
                let is_lost = match record.range() {
                    None => self.ask(GroupId(*group)).await?.is_none(),
                    Some(keys) => self.is_undone(GroupId(*group), &keys.start, survivors).await?,
                };
                groups.extend(is_lost.then_some(*group));
            }
            if excerpt.is_some() {
                return Ok(groups);
            }
        }
    }

    /// Whether a survivor has the first key of a group that is gone, and no report will say so.
    async fn is_undone(
        &self,
        group: GroupId,
        start: &Key,
        survivors: &BTreeMap<Key, GroupId>,
    ) -> Result<bool, MendError> {
        let Some((first, &lower)) = survivors.range::<Key, _>(..=start).next_back() else { return Ok(false) };
        if !self.range_of(lower).await?.is_some_and(|range| range.contains(start)) {
            return Ok(false);
        }
        Ok(match self.answer(group).await? {
            None => true,
            Some((served, _)) if served == group => false,
            // The catalog drops a merged group only if a range that begins lower gains its first key.
            Some(_) if first == start => true,
            Some(_) => {
                let lists = async |GroupId(id), from: &Key| {
                    let listed = self.list(from).await?;
                    Ok::<_, MendError>(listed.first().is_some_and(|it| it.0 == id && it.1.contains(start)))
                };
                lists(lower, first).await? && lists(group, start).await?
            }
        })
    }

    /// The ranges in the plan, by their first keys.
    async fn survivors(&self) -> Result<BTreeMap<Key, GroupId>, MendError> {
        let mut survivors = BTreeMap::new();
        for group in self.living().filter(|group| !CATALOG_GROUPS.contains(&group.0)) {
            survivors.extend(self.range_of(group).await?.map(|range| (range.start().into(), group)));
        }
        Ok(survivors)
    }

    /// Follows the neighbours from `first` to the next gap, and has the catalog drop the groups in it.
    async fn next_gap(
        &self,
        first: GroupId,
        survivors: &BTreeMap<Key, GroupId>,
    ) -> Result<Option<Gap>, MendError> {
        let mut path = vec![first];
        loop {
            let group = path.last().copied().unwrap_or(first);
            let Some(range) = self.range_of(group).await? else {
                // It has just been merged into its lower neighbour.
                path.pop();
                self.pause(&format!("the range of group {group}"), None).await?;
                continue;
            };
            let Some((end, next)) = range.end().map(Key::from).zip(range.next()) else { return Ok(None) };
            if !self.is_gone(next).await? {
                path.push(next);
                continue;
            }
            // The catalog lists a parent's new end only once the child exists. So a neighbour that is gone after that, and has not been
            // merged, is lost.
            let listed = self.list(range.start()).await?;
            if listed.first() == Some(&(group.0, Keys::of(&range))) {
                let above = survivors.range(end.clone()..).next();
                let keys = Keys { start: end, end: above.map(|(start, _)| start.clone()) };
                let inside = self.listed_in(&keys).await?;
                if self.is_gone(next).await? && self.range_of(group).await?.as_ref() == Some(&range) {
                    self.give_up(inside.into_iter().chain([next.0])).await?;
                    return Ok(Some(Gap { keys, lost: next, above: above.map(|(_, group)| *group) }));
                }
            }
            self.pause(&format!("the catalog to list group {group}"), None).await?;
        }
    }

    /// Gives a gap to a new range. `highest` is the highest id among the survivors.
    async fn reclaim(&self, gap: &Gap, highest: u64) -> Result<(), MendError> {
        let Gap { keys, lost, above } = gap;
        loop {
            // The range below the gap may have been split or merged meanwhile.
            let (catalog, listed) = (self.catalog().await?, self.list(&keys.start).await?);
            let nearest = listed.first().filter(|(_, listed)| listed.start <= keys.start);
            if nearest.is_some_and(|(_, listed)| listed.contains(&keys.start)) {
                return Ok(());
            }
            // Until the catalog lists all groups, it could give out the id of one.
            if let Some(&(group, _)) = nearest.filter(|(_, listed)| listed.end.as_ref() == Some(&keys.start))
                && catalog.last_group >= highest
                && !catalog.busy_groups().contains_key(&group)
            {
                let next = keys.end.clone().zip(above.map(|group| group.0));
                let mut request = catalog.request(self.token());
                request.changes.push(Change::ReclaimKeys {
                    group,
                    lost: lost.0,
                    from: keys.start.clone(),
                    next,
                });
                self.send(request).await?;
            }
            self.pause(&format!("a new range for the keys {keys}"), None).await?;
        }
    }

    /// `None` if the group has no keys, or no replica.
    async fn range_of(&self, group: GroupId) -> Result<Option<KeyRange>, MendError> {
        Ok(self.ask(group).await?.flatten())
    }

    /// `None` if the group has no replica, and otherwise its range.
    async fn ask(&self, group: GroupId) -> Result<Option<Option<KeyRange>>, MendError> {
        Ok(self.answer(group).await?.and_then(|(served, range)| (served == group).then_some(range)))
    }

    /// [`RangeClient::probe`] with retries; `None` if neither the group nor an heir of it has a replica.
    async fn answer(&self, group: GroupId) -> Result<Option<(GroupId, Option<KeyRange>)>, MendError> {
        self.retry(&format!("group {group}"), async || {
            match self.client.probe(group, ReadPolicy::Linearizable).await {
                Ok(answer) => Ok(Some(Some(answer))),
                Err(CallError { error: Error::NoSuchGroup | Error::GroupRemoved { .. }, .. }) => {
                    Ok(Some(None))
                }
                Err(failure) => Err(failure),
            }
        })
        .await
    }

    async fn is_gone(&self, group: GroupId) -> Result<bool, MendError> {
        Ok(self.recovered.without_survivor.binary_search(&group).is_ok()
            || self.range_of(group).await?.is_none())
    }

    async fn catalog(&self) -> Result<Catalog, MendError> {
        self.retry("the catalog", async || {
            self.client.catalog_by(self.client.now() + ATTEMPT_MAX).await.map(Some)
        })
        .await
    }

    async fn list(&self, from: &[u8]) -> Result<Vec<(u64, Keys)>, MendError> {
        let ranges = self
            .retry("the catalog", async || {
                self.client.list_by(from, self.client.now() + ATTEMPT_MAX).await.map(Some)
            })
            .await?;
        Ok(ranges.into_iter().filter_map(|range| Some((range.group, range.keys?))).collect())
    }

    /// The groups that begin among `keys`, according to the catalog.
    async fn listed_in(&self, keys: &Keys) -> Result<BTreeSet<u64>, MendError> {
        let (mut groups, mut from) = (BTreeSet::new(), keys.start.clone());
        loop {
            let count = groups.len();
            for (group, listed) in
                self.list(&from).await?.into_iter().filter(|(_, it)| keys.contains(&it.start))
            {
                groups.insert(group);
                from = listed.start;
            }
            if groups.len() == count {
                return Ok(groups);
            }
        }
    }

    async fn give_up(&self, groups: impl Iterator<Item = u64>) -> Result<(), MendError> {
        for groups in Vec::from_iter(groups).chunks(LOSSES_MAX) {
            self.submit(|request| request.lost_groups.extend(groups)).await?;
        }
        Ok(())
    }

    async fn submit(&self, edit: impl Fn(&mut command::Request)) -> Result<(), MendError> {
        loop {
            let mut request = self.catalog().await?.request(self.token());
            edit(&mut request);
            if self.send(request).await? {
                return Ok(());
            }
            self.pause("the catalog to accept a request", None).await?;
        }
    }

    /// Returns false if another change came first.
    async fn send(&self, request: command::Request) -> Result<bool, MendError> {
        let command = Command::Request(request);
        match self
            .retry("the catalog", async || {
                self.client.submit_by(&command, self.client.now() + ATTEMPT_MAX).await.map(Some)
            })
            .await?
        {
            Ok(_) => Ok(true),
            Err(
                Refusal::Outdated { .. }
                | Refusal::InProgress { .. }
                | Refusal::NoSuchGroup { .. }
                | Refusal::NotNeighbours { .. },
            ) => Ok(false),
            Err(refusal) => Err(MendError::Refused(refusal)),
        }
    }

    async fn retry<T>(
        &self,
        what: &str,
        mut attempt: impl AsyncFnMut() -> Result<Option<T>, CallError>,
    ) -> Result<T, MendError> {
        loop {
            match attempt().await {
                Ok(Some(result)) => return Ok(result),
                other => self.pause(what, other.err()).await?,
            }
        }
    }

    async fn pause(&self, what: &str, cause: Option<CallError>) -> Result<(), MendError> {
        if self.client.now() >= self.deadline {
            return Err(MendError::TimedOut { what: what.to_owned(), cause });
        }
        self.client.sleep(RETRY_PAUSE).await;
        Ok(())
    }
}
