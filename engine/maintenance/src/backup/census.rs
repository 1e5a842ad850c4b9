//! Asking every core which groups it has, or once had.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive_shard::{GroupId, NodeId};

use super::api::BackupError;
use crate::archive::Source;
use crate::ask::{Place, ask, describe};
use crate::ids::CoreId;
use crate::transport::Transport;
use crate::wire::maintenance::backup::{Departure, Replica, Survey};

/// A node that takes longer counts as silent.
const PATIENCE: Duration = Duration::from_secs(2);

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
    ids: Vec<NodeId>,
    cluster: Option<u64>,
    level: u16,
    incarnations: Vec<u64>,
    runs: Vec<u64>,
}

impl Nodes {
    /// The first survey. At least one node must answer.
    pub(super) fn survey(transport: &mut dyn Transport) -> Result<Nodes, BackupError> {
        let ids = transport.nodes().map_err(|error| BackupError::NoNodes { cause: error.to_string() })?;
        let mut nodes = Nodes { ids, ..Nodes::default() };
        nodes.fill(transport);
        if nodes.replicas.is_empty() {
            let cause = nodes.silent.into_values().next().unwrap_or_else(|| "none is known".to_owned());
            return Err(BackupError::NoNodes { cause });
        }
        Ok(nodes)
    }

    pub(super) fn survey_again(self, transport: &mut dyn Transport) -> Nodes {
        let Nodes { ids, cluster, configured_groups, last_seen, mut replicas, .. } = self;
        let ids = transport.nodes().unwrap_or(ids);
        let mut nodes = Nodes { ids, cluster, configured_groups, ..Nodes::default() };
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
        let mut questions = Vec::new();
        for (node, answer) in describe(transport, &self.ids, PATIENCE) {
            match answer {
                Ok(found) if *self.cluster.get_or_insert(found.cluster) == found.cluster => {
                    self.configured_groups = found.groups;
                    questions.extend((0..found.cores).map(|core| ((node, CoreId(core)), Survey)));
                }
                Ok(found) => _ = self.silent.insert(node, format!("it is in cluster {}", found.cluster)),
                Err(error) => _ = self.silent.insert(node, error.to_string()),
            }
        }
        for ((place, _), answer) in questions.iter().zip(ask(transport, &questions, PATIENCE)) {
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
}
