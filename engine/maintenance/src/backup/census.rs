//! Asking every core which groups it has, or once had.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::{GroupId, NodeId};

use super::api::BackupError;
use crate::archive::Source;
use crate::ask::{Place, UNLISTED, ask, ask_if_known, describe, for_nodes, met};
use crate::ids::CoreId;
use crate::transport::{Transport, TransportError};
use crate::wire::maintenance::backup::{Census, Departure, Replica, Survey, SurveyPart};
use crate::wire::maintenance::common::{Memory, Recall};

/// A node that takes longer counts as silent.
const PATIENCE: Duration = Duration::from_secs(2);
/// The most tombstones in one answer. Those of an old core would exceed the size of a reply.
const TOMBSTONES_MAX: u32 = 4096;

/// The replicas of each core that has answered.
pub(super) type Replicas = BTreeMap<Place, Vec<Replica>>;

/// What the nodes have said in one survey.
#[derive(Default)]
pub(super) struct Nodes {
    /// With the error of each.
    pub(super) silent: BTreeMap<NodeId, String>,
    /// All cores of all other nodes.
    pub(super) replicas: Replicas,
    /// What the silent nodes had when they last answered this backup, and what a hold has found since the survey.
    pub(super) last_seen: Replicas,
    pub(super) departures: Vec<Departure>,
    pub(super) configured_groups: u64,
    /// See [`Transport::listed_groups`].
    pub(super) listed_groups: Vec<GroupId>,
    /// The ids of the recoveries that led to the history which is backed up.
    pub(super) recoveries: Vec<u64>,
    /// A later recovery has left that history behind.
    pub(super) is_left_out: bool,
    /// The groups that the last one has left down.
    pub(super) down: BTreeSet<GroupId>,
    /// The silent nodes that no other has ever been connected to. They have no data of this cluster.
    pub(super) strangers: Vec<NodeId>,
    pub(super) level: u16,
    /// See [`Transport::home`].
    home: Option<NodeId>,
    ids: Vec<NodeId>,
    cluster: Option<u64>,
    incarnations: Vec<u64>,
    runs: Vec<u64>,
}

impl Nodes {
    /// The first survey. At least one node must answer.
    pub(super) fn survey(transport: &mut dyn Transport) -> Result<Nodes, BackupError> {
        let ids = transport.nodes().map_err(|error| BackupError::NoNodes { cause: error.to_string() })?;
        let mut nodes = Nodes { ids, home: transport.home(), ..Nodes::default() };
        nodes.fill(transport);
        if nodes.replicas.is_empty() {
            let cause = nodes.silent.into_values().next().unwrap_or_else(|| "none is known".to_owned());
            return Err(BackupError::NoNodes { cause });
        }
        Ok(nodes)
    }

    #[cfg(test)]
    pub(super) fn of(node: NodeId) -> Nodes {
        Nodes { ids: vec![node], ..Nodes::default() }
    }

    pub(super) fn survey_again(self, transport: &mut dyn Transport) -> Nodes {
        let Nodes { ids, home, cluster, configured_groups, last_seen, mut replicas, .. } = self;
        let ids = transport.nodes().unwrap_or(ids);
        let mut nodes = Nodes { ids, home, cluster, configured_groups, ..Nodes::default() };
        nodes.fill(transport);
        replicas.extend(last_seen);
        replicas.retain(|place, _| nodes.silent.contains_key(&place.0));
        Nodes { last_seen: replicas, ..nodes }
    }

    pub(super) fn source(&self) -> Source {
        Source {
            cluster: self.cluster.unwrap_or_default(),
            incarnations: self.incarnations.clone(),
            runs: self.runs.clone(),
            level: self.level,
            configured_groups: self.configured_groups,
        }
    }

    /// The nodes that were silent in this survey, or of which a core is not among `replicas`.
    pub(super) fn silent_in(&self, replicas: &Replicas) -> Vec<NodeId> {
        let late = self.replicas.keys().filter(|place| !replicas.contains_key(place)).map(|place| place.0);
        let mut silent: Vec<NodeId> = self.silent.keys().copied().chain(late).collect();
        silent.sort_unstable();
        silent.dedup();
        silent
    }

    fn fill(&mut self, transport: &mut dyn Transport) {
        self.listed_groups = transport.listed_groups();
        let mut places: Vec<Place> = Vec::new();
        for (node, answer) in describe(transport, &self.ids, PATIENCE) {
            match answer {
                Ok(found) if *self.cluster.get_or_insert(found.cluster) == found.cluster => {
                    self.configured_groups = found.groups;
                    places.extend((0..found.cores).map(|core| (node, CoreId(core))));
                }
                Ok(found) => _ = self.silent.insert(node, format!("it is in cluster {}", found.cluster)),
                Err(error) => _ = self.silent.insert(node, error.to_string()),
            }
        }
        self.recall(transport);
        places.retain(|place| !self.silent.contains_key(&place.0));
        for (place, answer) in places.iter().zip(survey_cores(transport, &places)) {
            match answer {
                Ok(census) => {
                    self.level = self.level.max(census.level);
                    self.incarnations.push(census.incarnation);
                    self.runs.extend((place.1 == CoreId(0)).then_some(census.run));
                    self.departures.extend(census.departures);
                    self.replicas.insert(*place, census.replicas);
                }
                Err(error) => _ = self.silent.insert(place.0, error.to_string()),
            }
        }
        self.incarnations.dedup();
        self.replicas.retain(|place, _| !self.silent.contains_key(&place.0));
    }

    /// Makes the nodes of other histories count as silent. Without a home, the history is the latest that a node is in.
    fn recall(&mut self, transport: &mut dyn Transport) {
        let answering = self.answering();
        let mut memories = BTreeMap::new();
        for (&node, answer) in
            answering.iter().zip(ask_if_known(transport, &for_nodes(&answering, &Recall), PATIENCE))
        {
            match answer {
                Ok(memory) => memories.extend(memory.map(|memory| (node, memory))),
                Err(error) => _ = self.silent.insert(node, error.to_string()),
            }
        }
        let rank = |(node, Memory { standing, is_unconnected, .. }): &(&NodeId, &Memory)| {
            (
                !is_unconnected,
                Some(**node) == self.home,
                !standing.is_left_out,
                standing.history.recoveries.len(),
            )
        };
        let Some((&home, Memory { standing: own, .. })) = memories.iter().max_by_key(rank) else { return };
        self.recoveries.clone_from(&own.history.recoveries);
        self.is_left_out = own.is_left_out;
        for (&node, Memory { standing, is_unconnected, removed, .. }) in &memories {
            if removed.contains(&home.0) || (standing.history.id() != own.history.id() && !is_unconnected) {
                self.silent.insert(node, format!("a recovery has separated it from node {home}"));
            } else {
                self.down.extend(standing.history.down.iter().copied().map(GroupId));
            }
        }
        let met = met(memories.iter().filter(|(node, _)| !self.silent.contains_key(node)).map(|it| it.1));
        let unlisted = met.into_iter().filter(|node| !self.ids.contains(node));
        self.silent.extend(unlisted.map(|node| (node, UNLISTED.to_owned())));
        if memories.len() == answering.len() {
            let is_met = |node: &NodeId| {
                memories.contains_key(node) || memories.values().any(|it| it.met.contains(&node.0))
            };
            self.strangers = self.silent.keys().copied().filter(|node| !is_met(node)).collect();
        }
    }

    pub(super) fn answering(&self) -> Vec<NodeId> {
        self.ids.iter().copied().filter(|node| !self.silent.contains_key(node)).collect()
    }
}

/// The whole census of each place, in the same order.
fn survey_cores(transport: &mut dyn Transport, places: &[Place]) -> Vec<Result<Census, TransportError>> {
    let mut found: Vec<Result<Census, TransportError>> =
        places.iter().map(|_| Err("no reply".into())).collect();
    let mut open: Vec<(usize, u64)> = (0..places.len()).map(|at| (at, 0)).collect();
    let mut older: Vec<usize> = Vec::new();
    while !open.is_empty() {
        let part =
            |&(at, from): &(usize, u64)| (places[at], SurveyPart { from, tombstones_max: TOMBSTONES_MAX });
        let answers = ask_if_known(transport, &Vec::from_iter(open.iter().map(part)), PATIENCE);
        for ((at, from), answer) in std::mem::take(&mut open).into_iter().zip(answers) {
            match answer {
                Ok(Some((_, Some(next)))) if next <= from => found[at] = Err("invalid reply".into()),
                Ok(Some((census, next))) => {
                    open.extend(next.map(|next| (at, next)));
                    if let Ok(whole) = &mut found[at] {
                        whole.replicas.extend(census.replicas);
                        whole.departures.extend(census.departures);
                    } else {
                        found[at] = Ok(census);
                    }
                }
                Ok(None) => older.push(at),
                Err(error) => found[at] = Err(error),
            }
        }
    }
    if !older.is_empty() {
        let questions = Vec::from_iter(older.iter().map(|at| (places[*at], Survey)));
        for (at, answer) in older.into_iter().zip(ask(transport, &questions, PATIENCE)) {
            found[at] = answer;
        }
    }
    found
}
