//! Deciding from the cores' reports which groups belong in a backup, and whether all of them are there.
//!
//! A group that has a leader belongs in it. Any other must be shown to be removed or absorbed, or never to have committed an entry.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{GroupId, Intent, Membership, NodeId};

use super::api::{BackupError, BackupOptions, MissingGroup, Obstacle};
use super::census::{Nodes, Replicas};
use crate::archive::GroupKey;
use crate::ask::Place;
use crate::mutant;
use crate::wire::maintenance::backup::{Departure, Replica};

/// A follower that lacks more of the committed entries is read only if the leader cannot be.
const LAG_ENTRIES_MAX: u64 = 4096;

/// A group that belongs in the backup, as its leader has reported it.
pub(super) struct Present {
    pub(super) key: GroupKey,
    pub(super) term: u64,
    pub(super) last: u64,
    pub(super) commit: u64,
    pub(super) leader: Place,
    /// The replicas to read from, best first.
    pub(super) sources: Vec<Place>,
}

/// The groups that belong in a backup.
pub(super) struct Roll {
    pub(super) present: Vec<Present>,
    /// Those that a partial backup does without.
    pub(super) missing: BTreeMap<GroupId, Obstacle>,
    /// The groups that are known to be removed or absorbed.
    pub(super) ended: BTreeSet<GroupId>,
    pub(super) silent_nodes: Vec<NodeId>,
    /// So many nodes are silent that a whole group could be on them.
    pub(super) may_hide_groups: bool,
}

impl Roll {
    /// The error for what is missing, if anything is.
    pub(super) fn error(&self) -> Option<BackupError> {
        let missing =
            self.missing.iter().map(|(&group, obstacle)| MissingGroup { group, obstacle: obstacle.clone() });
        let silent_nodes = self.silent_nodes.clone();
        (!self.missing.is_empty())
            .then(|| BackupError::Incomplete { missing: missing.collect(), silent_nodes })
    }
}

/// All that is known of one group.
#[derive(Default)]
struct Traces<'a> {
    replicas: Vec<(Place, &'a Replica)>,
    departures: Vec<&'a Departure>,
    /// A survey or a hold found a replica that was not blank.
    has_lived: bool,
}

/// `replicas` are those of the survey in `nodes`, or of a hold that followed it. Only a lenient roll may have missing groups.
pub(super) fn call_roll(
    nodes: &Nodes,
    replicas: &Replicas,
    options: &BackupOptions,
    is_lenient: bool,
) -> Result<Roll, BackupError> {
    let silent_nodes = nodes.silent_in(replicas);
    let expected: BTreeSet<GroupId> = options.expected_groups.iter().copied().collect();
    let all = collect_traces(nodes, replicas);
    let mut present: BTreeMap<GroupId, (Present, Membership)> = BTreeMap::new();
    let (mut missing, mut ended, mut merged) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
    for (key, traces) in &all {
        let obstacle = match traces.led(key) {
            // The group that has absorbed it committed that before this configuration was appended.
            Some((_, last)) if last.merged_into().is_some() && !mutant::BACKS_UP_ABSORBED.on() => {
                merged.insert(key.group);
                None
            }
            Some(found) => present.insert(key.group, found).map(|_| Obstacle::Ambiguous),
            None if traces.removal().is_some() => {
                ended.insert(key.group);
                merged.extend(traces.removal().and_then(|last| last.merged_into()).map(|_| key.group));
                None
            }
            None if traces.is_unborn(key, &silent_nodes) && !expected.contains(&key.group) => None,
            None if traces.is_abandoned(&silent_nodes) && !expected.contains(&key.group) => None,
            None if traces.replicas.is_empty() => Some(Obstacle::NoReplica),
            None => Some(Obstacle::NoLeader),
        };
        missing.extend(obstacle.map(|obstacle| (key.group, obstacle)));
    }
    for (group, (_, membership)) in &present {
        let is_settled = match membership.intent() {
            None | Some(Intent::Move { .. } | Intent::Reserve { .. }) => true,
            // A restore calls these merges off. From `Absorb` on, the right group must first know that it has ended.
            Some(Intent::PrepareMerge { .. } | Intent::CommitMerge { .. } | Intent::Freeze { .. }) => true,
            Some(Intent::Merged { .. }) if mutant::BACKS_UP_ABSORBED.on() => true,
            // The parent's log gives the child's part away, so the child must be there to have it.
            Some(Intent::Split { child, .. }) => present.contains_key(child),
            Some(_) => false,
        };
        missing.extend((!is_settled).then_some((*group, Obstacle::Busy)));
    }
    let known: BTreeSet<GroupId> = all.keys().map(|key| key.group).collect();

    let required = (1..=nodes.configured_groups).map(GroupId).chain(expected);
    missing.extend(required.filter(|group| !known.contains(group)).map(|group| (group, Obstacle::NoReplica)));
    // A directory learns of a merge only afterwards.
    for group in
        nodes.listed_groups.iter().filter(|group| !present.contains_key(group) && !merged.contains(group))
    {
        missing.entry(*group).or_insert(Obstacle::NoReplica);
    }
    let fewest_voters = present.values().map(|(_, membership)| membership.voters().len()).min();
    let may_hide_groups = silent_nodes.len() - nodes.strangers.len() >= fewest_voters.unwrap_or(1);
    ended.extend(merged);
    let present: Vec<_> = present.into_values().map(|(group, _)| group).collect();
    let is_tolerated = is_lenient && !present.is_empty() && missing.values().all(Obstacle::is_lack);
    let roll = Roll { present, missing, ended, silent_nodes, may_hide_groups };
    roll.error().filter(|_| !is_tolerated).map_or(Ok(roll), Err)
}

fn collect_traces<'a>(nodes: &'a Nodes, replicas: &'a Replicas) -> BTreeMap<GroupKey, Traces<'a>> {
    let key = |group: u64, origin: &[u8]| GroupKey { group: GroupId(group), origin: origin.to_vec() };
    let mut all: BTreeMap<GroupKey, Traces<'a>> = BTreeMap::new();
    for (place, replicas) in replicas {
        for replica in replicas {
            all.entry(key(replica.group, &replica.origin)).or_default().replicas.push((*place, replica));
        }
    }
    for replica in nodes.replicas.values().chain(nodes.last_seen.values()).flatten() {
        all.entry(key(replica.group, &replica.origin)).or_default().has_lived |= !replica.is_blank;
    }
    for departure in &nodes.departures {
        all.entry(key(departure.group, &departure.origin)).or_default().departures.push(departure);
    }
    all
}

impl Traces<'_> {
    /// The report of the leader with the highest term, and its configuration.
    fn led(&self, key: &GroupKey) -> Option<(Present, Membership)> {
        let leaders = self.replicas.iter().filter(|(_, replica)| replica.leads.is_some());
        let &(leads_at, leader) = leaders.max_by_key(|(_, replica)| replica.term)?;
        let membership = Membership::decode(leader.leads.as_ref()?).ok()?;
        let rank = |&(place, replica): &(Place, &Replica)| {
            let follows = replica.term == leader.term && replica.last + LAG_ENTRIES_MAX >= leader.commit;
            match place == leads_at {
                false if follows && replica.is_fit => 0,
                true => 1,
                false => 2,
            }
        };
        let mut sources = self.replicas.clone();
        sources.retain(|(place, replica)| *place == leads_at || !replica.is_blank);
        sources.sort_by_key(rank);
        // Groups with the same members take turns among the followers.
        let followers = sources.iter().filter(|source| rank(source) == 0).count();
        let turn = key.group.0 / self.replicas.len() as u64 % followers.max(1) as u64;
        sources[..followers].rotate_left(turn as usize);
        let sources = sources.into_iter().map(|(place, _)| place).collect();
        let Replica { term, last, commit, .. } = *leader;
        Some((Present { key: key.clone(), term, last, commit, leader: leads_at, sources }, membership))
    }

    /// The configuration that removed it. A replica that was left behind removes itself, so that counts only if nothing later is known.
    fn removal(&self) -> Option<Membership> {
        let commits = self.replicas.iter().map(|(_, replica)| replica.commit);
        let latest = commits.chain(self.departures.iter().map(|departure| departure.index)).max();
        let last = self.departures.iter().filter(|departure| Some(departure.index) == latest);
        last.filter_map(|departure| Membership::decode(&departure.membership).ok())
            .find(Membership::is_removal)
    }

    /// Whether it moved to nodes that have since left the cluster, and no other has it. Its tombstones or its data left with them.
    fn is_abandoned(&self, silent_nodes: &[NodeId]) -> bool {
        let latest = self.departures.iter().max_by_key(|departure| departure.index);
        let last = latest.and_then(|departure| Membership::decode(&departure.membership).ok());
        !self.has_lived
            && self.replicas.is_empty()
            && last.is_some_and(|last| last.members().all(|node| !silent_nodes.contains(&node)))
    }

    /// Whether a majority of the founders has never had an entry.
    fn is_unborn(&self, key: &GroupKey, silent_nodes: &[NodeId]) -> bool {
        let Some(origin) = key.decode_origin() else { return false };
        let answering = origin.founders().iter().filter(|node| !silent_nodes.contains(node)).count();
        !self.has_lived
            && self.departures.is_empty()
            && self.replicas.iter().all(|(_, replica)| replica.is_blank)
            && 2 * answering > origin.founders().len()
    }
}
