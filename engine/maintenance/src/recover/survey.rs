//! What the survivors hold of each group.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{GroupId, Intent, LogEnd, LogIndex, Membership, NodeId, ReplicaNumber, Term};

use super::types::RecoverError;
use crate::ask::{PATIENCE, Place, ask, ask_if_known, long_ended};
use crate::transport::Transport;
use crate::wire::bytes::Reader;
use crate::wire::groups::{GroupOrigin, Parent};
use crate::wire::maintenance::Question;
use crate::wire::maintenance::common::{Held, Span};
use crate::wire::maintenance::recovery::{
    Detailed, Details, ReplicaReport, SURVEYED_MAX, Survey, SurveyDetails,
};

/// A log that is this far beyond its own merge was refounded since, so an earlier recovery has kept the group. A log that is this far
/// beyond another group's was refounded, or has jumped for a merge.
pub(super) const REFOUNDED_DISTANCE: u64 = 1 << 39;

/// The id and the encoded origin. Two callers that race for an id may create two groups.
pub(super) type GroupKey = (GroupId, Vec<u8>);

/// One survivor's replica or tombstone.
#[derive(Clone, Debug)]
pub(super) struct Survivor {
    pub(super) place: Place,
    pub(super) report: ReplicaReport,
    /// The last configuration in its log.
    pub(super) membership: Membership,
    pub(super) retired_by: Option<(LogIndex, Membership)>,
    /// Its commit index, if it is hindered and to be given up. It then appears empty already.
    pub(super) given_up: Option<LogIndex>,
    /// The default from a build without feature level 7.
    pub(super) details: Details,
}

impl Survivor {
    pub(super) fn new(place: Place, report: ReplicaReport) -> Survivor {
        let decode = |bytes: &[u8]| Membership::decode(bytes).unwrap_or_default();
        let retired_by = report.retired_by.as_ref().map(|by| (LogIndex(by.0), decode(&by.1)));
        let (membership, details) = (decode(&report.membership), Details::default());
        Survivor { place, membership, retired_by, report, given_up: None, details }
    }

    pub(super) fn node(&self) -> NodeId {
        self.place.0
    }

    pub(super) fn number(&self) -> ReplicaNumber {
        ReplicaNumber(self.report.number)
    }

    pub(super) fn has_state(&self) -> bool {
        self.number().is_some() && self.last().index > LogIndex(0)
    }

    /// Whether it has a problem that room does not end.
    pub(super) fn is_broken(&self) -> bool {
        self.report.problem.is_some() && !self.details.only_waits
    }

    /// Whether its log has ended at this fence, and can change no more.
    pub(super) fn is_fenced_at(&self, floor: LogEnd) -> bool {
        let report = &self.report;
        report.term == floor.term.0
            && report.floor == Some((floor.term.0, floor.index.0))
            && report.is_durable
    }

    /// Whether its log ends within the split of this child.
    pub(super) fn splits(&self, child: GroupId) -> bool {
        self.membership.intent().and_then(Intent::split).is_some_and(|split| split.0 == child)
    }

    /// The group for which it has frozen, or that has absorbed it.
    pub(super) fn merges_into(&self) -> Option<GroupId> {
        match self.membership.intent()? {
            Intent::Freeze { left, .. } | Intent::Merged { left, .. } => Some(*left),
            _ => None,
        }
    }

    /// Whether only its log is left, because the group that has absorbed it took over its data.
    pub(super) fn is_hollow(&self) -> bool {
        self.details.held == Held::Absorbed
    }

    pub(super) fn commit(&self) -> LogEnd {
        end(self.report.terms.first())
    }

    pub(super) fn last(&self) -> LogEnd {
        end(self.report.terms.last())
    }

    /// The keys of its state. Its log may have a split or a merge that this does not show yet.
    pub(super) fn span(&self) -> Option<&Span> {
        match &self.details.held {
            Held::Keys(span) | Held::Changing(span) if self.has_state() => Some(span),
            _ => None,
        }
    }

    /// Whether its log or snapshot has this committed entry.
    pub(super) fn holds(&self, entry: LogEnd) -> bool {
        let run = self.report.terms.iter().find(|run| run.1 >= entry.index.0);
        entry.index <= self.commit().index || run.is_some_and(|run| run.0 == entry.term.0)
    }

    /// Whether it is on its way to a new state, which may take long.
    pub(super) fn is_busy(&self) -> bool {
        self.refounds_at().is_some() || self.report.is_loading
    }

    /// Whether it can say how far the group had got. A tombstone, or a replica that is kept, is as old as its removal.
    pub(super) fn knows_its_log(&self) -> bool {
        (self.has_state() && !self.details.is_kept) || self.given_up.is_some()
    }

    /// The highest index that it knows any history to have used. Its floor may be the start of an earlier recovery.
    pub(super) fn highest_index(&self) -> LogIndex {
        let floor = self.report.floor.map(|floor| floor.1).filter(|index| *index < u64::MAX);
        let next_log = self.refounds_at().unwrap_or_default().max(self.jumps_to().index);
        let last = self.given_up.unwrap_or(self.last().index);
        last.max(LogIndex(floor.unwrap_or(0).max(self.details.heard_commit))).max(next_log)
    }

    /// The highest term that it knows any history to have used.
    pub(super) fn highest_term(&self) -> Term {
        Term(self.report.term).max(self.jumps_to().term)
    }

    fn jumps_to(&self) -> LogEnd {
        match self.membership.intent() {
            Some(&Intent::Jump { index, term, .. }) => LogEnd { term, index },
            _ => LogEnd::default(),
        }
    }

    /// The index at which its new log will start, while it is being refounded.
    pub(super) fn refounds_at(&self) -> Option<LogIndex> {
        if let Some(Intent::Refound { index, .. }) = self.membership.intent() { Some(*index) } else { None }
    }
}

fn end(run: Option<&(u64, u64)>) -> LogEnd {
    run.map_or_else(LogEnd::default, |run| LogEnd { term: Term(run.0), index: LogIndex(run.1) })
}

/// The survivors with a quarantined state, according to the one that has applied the most.
pub(super) fn quarantined(survivors: &[Survivor]) -> impl Iterator<Item = NodeId> {
    let newest = survivors.iter().map(|survivor| &survivor.details).max_by_key(|known| known.applied);
    let nodes = survivors.iter().filter(|survivor| survivor.has_state()).map(Survivor::node);
    nodes.filter(move |node| newest.is_some_and(|known| known.quarantined.contains(&node.0)))
}

/// The survivors that a group may continue from. Beside a sound state, a quarantined or hollow one counts as lost, however long its log is.
pub(super) fn eligible(survivors: &[Survivor]) -> impl Iterator<Item = &Survivor> + Clone {
    let is_sound = |survivor: &Survivor| {
        !survivor.is_hollow() && quarantined(survivors).all(|node| node != survivor.node())
    };
    let has_sound = survivors.iter().any(|survivor| survivor.has_state() && is_sound(survivor));
    survivors.iter().filter(move |survivor| !has_sound || is_sound(survivor))
}

/// Whether the group's removal was committed, and no recovery has revived it. A creation or split that was called off leaves a removal at index 1.
pub(super) fn is_removed(survivors: &[Survivor]) -> bool {
    let is_revived = |(index, last): &(LogIndex, Membership)| {
        let is_beyond = |it: &Survivor| {
            let reached = it.refounds_at().or(it.given_up).unwrap_or(it.commit().index);
            reached > index.plus(REFOUNDED_DISTANCE)
        };
        last.merged_into().is_some() && survivors.iter().any(is_beyond)
    };
    let mut tombstones = survivors.iter().filter_map(|survivor| survivor.retired_by.as_ref());
    tombstones.any(|by| by.1.is_removal() && by.0.0 > 1 && !is_revived(by))
}

/// The split that a group came from.
pub(super) fn parent_of(key: &GroupKey) -> Option<Parent> {
    GroupOrigin::decode(&mut Reader::new(&key.1))?.parent
}

/// The configured or created group that a group descends from.
pub(super) fn root_of(key: &GroupKey) -> GroupId {
    parent_of(key).map_or(key.0, |parent| parent.root)
}

/// The state of all survivors, each core at its own moment.
#[derive(Default)]
pub(super) struct Census {
    pub(super) groups: BTreeMap<GroupKey, Vec<Survivor>>,
    /// Each core's boot, and the ticket that was durable before its first replica was listed.
    pub(super) logs: BTreeMap<Place, (u64, u64)>,
    /// The room for snapshots on each core that can set a state aside.
    pub(super) free_bytes: BTreeMap<Place, u64>,
    /// The cores that take no new groups, because their logs may have lost all records of one.
    pub(super) with_unknown_losses: BTreeSet<Place>,
    /// Those parents and upper neighbours of the groups that ended so long ago that they have left no trace.
    pub(super) forgotten: BTreeSet<GroupId>,
}

impl Census {
    /// The highest index and term that any group is known to have used.
    pub(super) fn highest(&self) -> LogEnd {
        let all = || self.groups.values().flatten();
        LogEnd {
            term: all().map(Survivor::highest_term).max().unwrap_or_default(),
            index: all().map(Survivor::highest_index).max().unwrap_or_default(),
        }
    }

    pub(super) fn with_id(&self, group: GroupId) -> impl Iterator<Item = (&GroupKey, &Vec<Survivor>)> {
        self.groups.range((group, Vec::new())..).take_while(move |(key, _)| key.0 == group)
    }

    pub(super) fn replicas_of(&self, group: GroupId) -> impl Iterator<Item = &Survivor> {
        self.with_id(group).flat_map(|(_, survivors)| survivors)
    }

    /// A replica of the parent that may yet apply the split, and so give the group's empty replica on its node a state.
    pub(super) fn replaying_parent(&self, key: &GroupKey) -> Option<&Survivor> {
        let split = parent_of(key)?;
        let is_empty = |it: &&Survivor| it.number().is_some() && !it.has_state() && it.given_up.is_none();
        self.replicas_of(split.group).find(|parent| {
            // A build without feature level 7 reports neither `may_split` nor `applied`.
            parent.details.may_split
                && parent.report.problem.is_none()
                && parent.report.committed_membership > parent.details.applied.max(split.index.0)
                && self.groups[key].iter().filter(is_empty).any(|it| it.node() == parent.node())
        })
    }

    /// The children without any state whose `healthy` parents show no split that would give them one.
    fn abandoned_children(&self, healthy: &BTreeSet<GroupKey>) -> BTreeSet<GroupKey> {
        let is_abandoned = |key: &GroupKey, survivors: &[Survivor]| {
            let is_left = |parent: Parent| {
                let mut parents = self.with_id(parent.group);
                parents
                    .any(|(parent, all)| healthy.contains(parent) && !all.iter().any(|it| it.splits(key.0)))
            };
            survivors.iter().any(|it| it.number().is_some())
                && !survivors.iter().any(Survivor::has_state)
                && parent_of(key).is_some_and(is_left)
        };
        self.groups.iter().filter(|(key, all)| is_abandoned(key, all)).map(|(key, _)| key.clone()).collect()
    }

    /// Leaves out the abandoned children that the census before did not find so, and returns whether there were any. A split can begin
    /// or end between the surveys of parent and child. `suspects` carries them from one census to the next.
    pub(super) fn drop_unconfirmed(
        &mut self,
        healthy: &BTreeSet<GroupKey>,
        suspects: &mut BTreeSet<GroupKey>,
    ) -> bool {
        let earlier = std::mem::replace(suspects, self.abandoned_children(healthy));
        self.groups.retain(|key, _| !suspects.contains(key) || earlier.contains(key));
        !suspects.is_subset(&earlier)
    }

    /// Whether a store is still being asked for its keys.
    pub(super) fn awaits_keys(&self) -> bool {
        let is_pending =
            |it: &Survivor| it.details.held == Held::Pending && !it.is_busy() && it.report.problem.is_none();
        self.groups.values().flatten().any(is_pending)
    }

    /// Gives this problem to the busy replicas that report none.
    pub(super) fn hinder_busy(&mut self, why: &Option<String>) {
        let busy =
            self.groups.values_mut().flatten().filter(|it| it.is_busy() && it.report.problem.is_none());
        busy.for_each(|survivor| survivor.report.problem.clone_from(why));
    }

    /// The groups with a copy that is to be given up.
    pub(super) fn given_up(&self) -> impl Iterator<Item = (&GroupKey, &Vec<Survivor>)> {
        self.groups.iter().filter(|(_, survivors)| survivors.iter().any(|it| it.given_up.is_some()))
    }

    /// Shows the hindered copies of these groups as empty.
    pub(super) fn give_up(&mut self, is_given_up: impl Fn(&GroupKey) -> bool) {
        let groups = self.groups.iter_mut().filter(|(key, _)| is_given_up(key));
        for survivor in groups.flat_map(|(_, survivors)| survivors) {
            if survivor.has_state() && survivor.report.problem.take().is_some() {
                survivor.given_up = Some(survivor.commit().index);
                (survivor.report.terms, survivor.report.committed_membership) = (Vec::new(), 0);
                survivor.membership = Membership::default();
                survivor.report.absorbed.clear();
                survivor.details.held = Held::Unknown;
            }
        }
    }
}

pub(super) fn take_census(transport: &mut dyn Transport, cores: &[Place]) -> Result<Census, RecoverError> {
    let mut census = Census::default();
    let mut open: Vec<_> = cores.iter().map(|place| (*place, SurveyDetails(Survey { from: 0 }))).collect();
    while !open.is_empty() {
        let answers = ask_if_known(transport, &open, PATIENCE);
        for ((place, SurveyDetails(asked)), answer) in std::mem::take(&mut open).into_iter().zip(answers) {
            let (answer, details) =
                match answer.map_err(|error| RecoverError::Unreachable { node: place.0, error })? {
                    Some(Detailed { surveyed, details, free_bytes, has_unknown_losses }) => {
                        census.free_bytes.insert(place, free_bytes);
                        census.with_unknown_losses.extend(has_unknown_losses.then_some(place));
                        (surveyed, details)
                    }
                    None => (ask_all(transport, &[(place, asked)])?.remove(0), Vec::new()),
                };
            census.logs.entry(place).or_insert((answer.boot, answer.durable));
            if let Some(last) = answer.replicas.get(SURVEYED_MAX - 1) {
                open.push((place, SurveyDetails(Survey { from: last.group.saturating_add(1) })));
            }
            let details = details.into_iter().chain(std::iter::repeat_with(Details::default));
            for (report, details) in answer.replicas.into_iter().zip(details) {
                let key = (GroupId(report.group), report.origin.clone());
                census
                    .groups
                    .entry(key)
                    .or_default()
                    .push(Survivor { details, ..Survivor::new(place, report) });
            }
        }
    }
    census.groups.values_mut().for_each(|survivors| survivors.sort_by_key(|survivor| survivor.place));
    let parents = census.groups.keys().filter_map(|key| Some(parent_of(key)?.group));
    let neighbours = census.groups.values().flatten().filter_map(|it| Some(GroupId(it.span()?.next)));
    let untraced = parents.chain(neighbours).filter(|it| it.0 != 0 && census.with_id(*it).next().is_none());
    let nodes = Vec::from_iter(cores.iter().filter(|place| place.1.0 == 0).map(|place| place.0));
    census.forgotten = long_ended(transport, &nodes, untraced.collect());
    Ok(census)
}

/// Fails unless every core answers.
pub(super) fn ask_all<Q: Question>(
    transport: &mut dyn Transport,
    questions: &[(Place, Q)],
) -> Result<Vec<Q::Answer>, RecoverError> {
    let answers = questions.iter().zip(ask(transport, questions, PATIENCE));
    answers
        .map(|(asked, answer)| answer.map_err(|error| RecoverError::Unreachable { node: asked.0.0, error }))
        .collect()
}
