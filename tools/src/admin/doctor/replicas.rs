//! Compares the replicas of each group: their terms, and the digests of their states.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use logdrive_server::admin_json::{Compared, Digest, GroupDetails, Replica};
use logdrive_server::base::output::count;
use logdrive_server::base::units::Bytes;
use logdrive_server::diagnosis::Severity::{Note, Warning};
use logdrive_server::diagnosis::{Cluster, Finding, divergence, in_parallel};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::RECHECK_DELAY;
use crate::admin::client::{Connection, RequestError};
use crate::admin::cluster::{Deadline, words};

/// Where leaders cannot compare their groups, a digest blocks a core while it reads the whole group. Larger groups are then left to the
/// operator, so that a diagnosis never causes an election.
const DIGEST_BYTES_MAX: u64 = 4 << 20;
/// Digests are comparable only at the same applied index, which takes several tries in a group under write load.
const DIGEST_ROUNDS: usize = 5;
/// The number of groups queried per round trip.
const DIGEST_BATCH: usize = 16;
/// The maximum number of groups with differing terms that are checked again.
const DRIFTING_MAX: usize = 12;

/// The number of groups with each result of the digest comparison.
#[derive(Debug, Default, Serialize)]
pub(super) struct Digests {
    equal: u64,
    different: u64,
    too_large: u64,
    /// The members never had the same applied index within the time limit.
    unsettled: u64,
    /// The replicas on nodes that do not report were left out.
    #[serde(skip)]
    is_partial: bool,
}

impl Digests {
    pub(super) fn summary(&self) -> String {
        match (self.equal, self.different) {
            (0, 0) => "No digests were compared.".to_owned(),
            (equal, 0) => {
                let scope = if self.is_partial { " on the nodes that report" } else { "" };
                format!("The digests of {} were compared and are equal{scope}.", count(equal, "group"))
            }
            (equal, different) => {
                format!("Digests differ in {different} of {} compared.", count(equal + different, "group"))
            }
        }
    }
}

/// By node.
type Terms = BTreeMap<u32, u64>;
/// A group, with the terms of the nodes that have a replica of it.
type Replicas<'a> = (&'a u64, &'a Terms);

/// Connections by node. One that fails is replaced by its error and not used again.
struct Nodes(BTreeMap<u32, Result<Connection, String>>);

impl Nodes {
    /// Asks all nodes at the same time.
    fn ask<T: Send>(
        &mut self,
        ask: impl Fn(u32, &mut Connection) -> Result<T, RequestError> + Sync,
    ) -> Vec<(u32, T)> {
        let answers = in_parallel(&mut self.0, |(node, connection)| {
            let answer = ask(*node, connection.as_mut().ok()?);
            Some((*node, answer.map_err(|error| *connection = Err(error.to_string())).ok()?))
        });
        answers.into_iter().flatten().collect()
    }

    /// The digests by node that a group's leader has collected; `None` if no node could.
    fn ask_leader(
        &mut self,
        (group, replicas): Replicas<'_>,
        timeout: Duration,
    ) -> Option<BTreeMap<u32, Digest>> {
        self.0.iter_mut().filter(|(node, _)| replicas.contains_key(node)).find_map(|(_, connection)| {
            connection.as_mut().ok()?.set_timeout(timeout).ok()?;
            match connection.as_mut().ok()?.ask(&words(&["GROUP", "COMPARE"], &[*group])) {
                Ok(Compared { digests, .. }) => {
                    Some(digests.into_iter().map(|digest| (digest.node, digest)).collect())
                }
                Err(error @ RequestError::TimedOut) => {
                    *connection = Err(error.to_string());
                    Some(BTreeMap::new())
                }
                Err(_) => None,
            }
        })
    }

    /// For each group, the answers of its replicas by node.
    fn ask_groups<T: DeserializeOwned + Send>(
        &mut self,
        verb: &str,
        groups: &[Replicas<'_>],
    ) -> Vec<BTreeMap<u32, T>> {
        let held_by = |node| (0..groups.len()).filter(move |at| groups[*at].1.contains_key(&node));
        let ids = |node| held_by(node).map(|at| *groups[at].0).collect::<Vec<u64>>();
        let mut by_group: Vec<_> = groups.iter().map(|_| BTreeMap::new()).collect();
        for (node, answers) in self.ask(|node, connection| connection.ask_groups(verb, &ids(node))) {
            for (at, answer) in held_by(node).zip(answers) {
                by_group[at].insert(node, answer);
            }
        }
        by_group
    }
}

pub(super) fn compare(
    cluster: &Cluster,
    timeout: Duration,
    digest_time: Duration,
) -> (Vec<Finding>, Digests) {
    let answering = cluster.nodes.iter().filter(|node| node.report().is_some());
    let connections = in_parallel(answering, |node| {
        (node.node, Connection::open(&node.address, timeout).map_err(|error| error.to_string()))
    });
    let mut nodes = Nodes(connections.into_iter().collect());
    let mut groups: BTreeMap<u64, Terms> = BTreeMap::new();
    let mut large = BTreeSet::new();
    for (node, rows) in
        nodes.ask(|_, connection| connection.ask::<Vec<Replica>>(&["GROUP", "REPLICAS"].map(str::to_owned)))
    {
        for row in rows {
            groups.entry(row.group).or_default().insert(node, row.term);
            large.extend((row.state_bytes > DIGEST_BYTES_MAX).then_some(row.group));
        }
    }
    groups.retain(|_, terms| terms.len() > 1);
    let drift = term_drift(cluster, &mut nodes, &groups);
    // Start at a random group, so that runs that time out do not all skip the same groups.
    let mut all = Vec::from_iter(&groups);
    all.rotate_left(RandomState::new().hash_one(0) as usize % groups.len().max(1));
    let level = cluster.reports().map(|report| report.level).min().unwrap_or(0);
    let (mut digests, differences) =
        compare_digests(&mut nodes, all, &large, level, (timeout, Deadline::after(digest_time)));
    digests.is_partial = cluster.nodes.iter().any(|node| node.report().is_none());
    let divergence = differences
        .first_key_value()
        .and_then(|(group, _)| divergence(cluster, *group, differences.values().cloned().collect()));
    ([divergence, drift, not_compared(cluster, &nodes, &digests)].into_iter().flatten().collect(), digests)
}

/// Finds members that are still below a term that another member had a moment ago. An election in progress does not explain that.
fn term_drift(cluster: &Cluster, nodes: &mut Nodes, groups: &BTreeMap<u64, Terms>) -> Option<Finding> {
    let spread =
        |terms: &Terms| terms.values().max().zip(terms.values().min()).map_or(0, |(max, min)| max - min);
    let mut suspects: Vec<_> = groups.iter().filter(|(_, terms)| spread(terms) > 0).collect();
    suspects.sort_by_key(|(_, terms)| std::cmp::Reverse(spread(terms)));
    let next = format!(
        "A member with an old term has no contact with the leader: restore its connections. {} shows its view.",
        cluster.command("group show GROUP --node NODE")
    );
    if suspects.is_empty() {
        return None;
    }
    std::thread::sleep(RECHECK_DELAY);
    let shown = nodes.ask_groups::<GroupDetails>("SHOW", &suspects[..suspects.len().min(DRIFTING_MAX)]);
    let evidence = suspects.iter().zip(shown).filter_map(|((group, before), now)| {
        let terms: Vec<String> =
            now.iter().map(|(node, shown)| format!("term {} on node {node}", shown.term)).collect();
        now.values()
            .any(|shown| Some(&shown.term) < before.values().max())
            .then(|| format!("group {group}: {}", terms.join(", ")))
    });
    Warning.finding(
        "term_drift",
        format!("Terms have drifted apart in {}", count(suspects.len() as u64, "group")),
        evidence.collect(),
        next,
    )
}

enum Verdict {
    Equal,
    Different(String),
    Unsettled,
}

/// The counts, and the evidence by group.
fn compare_digests(
    nodes: &mut Nodes,
    groups: Vec<Replicas<'_>>,
    large: &BTreeSet<u64>,
    level: u16,
    (timeout, deadline): (Duration, Deadline),
) -> (Digests, BTreeMap<u64, String>) {
    let (mut digests, mut differences, mut left) = (Digests::default(), BTreeMap::new(), Vec::new());
    for group in groups {
        let states = (!deadline.is_over()).then(|| nodes.ask_leader(group, timeout.max(deadline.left())));
        match states.map_or(Some(Verdict::Unsettled), |states| Some(verdict(group, &states?))) {
            Some(Verdict::Equal) => digests.equal += 1,
            Some(Verdict::Different(evidence)) => _ = differences.insert(*group.0, evidence),
            Some(Verdict::Unsettled) => digests.unsettled += 1,
            None if large.contains(group.0) => digests.too_large += 1,
            None => left.push(group),
        }
    }
    for _ in 0..DIGEST_ROUNDS {
        for batch in std::mem::take(&mut left).chunks(DIGEST_BATCH) {
            if deadline.is_over() {
                left.extend(batch);
                continue;
            }
            for (&group, states) in batch.iter().zip(nodes.ask_groups(Digest::verb(level), batch)) {
                match verdict(group, &states) {
                    Verdict::Equal => digests.equal += 1,
                    Verdict::Different(evidence) => _ = differences.insert(*group.0, evidence),
                    Verdict::Unsettled => left.push(group),
                }
            }
        }
    }
    digests.unsettled += left.len() as u64;
    (Digests { different: differences.len() as u64, ..digests }, differences)
}

fn verdict((group, replicas): Replicas<'_>, states: &BTreeMap<u32, Digest>) -> Verdict {
    for applied in states.values().map(|state| state.applied) {
        let level = || states.iter().filter(|(_, state)| state.applied == applied);
        if level().map(|(_, state)| &state.digest).collect::<BTreeSet<_>>().len() > 1 {
            let digests: Vec<String> =
                level().map(|(node, state)| format!("{} on node {node}", state.digest)).collect();
            return Verdict::Different(format!("group {group} at index {applied}: {}", digests.join(", ")));
        }
        if level().count() >= replicas.len() {
            return Verdict::Equal;
        }
    }
    Verdict::Unsettled
}

fn not_compared(cluster: &Cluster, nodes: &Nodes, digests: &Digests) -> Option<Finding> {
    let errors = nodes
        .0
        .iter()
        .filter_map(|(node, connection)| Some(format!("node {node}: {}", connection.as_ref().err()?)));
    let mut evidence: Vec<String> = errors.collect();
    if digests.too_large > 0 {
        evidence.push(format!(
            "{} over {}: without a leader at feature level 7, a digest pauses the core while it reads the group",
            count(digests.too_large, "group"),
            Bytes(DIGEST_BYTES_MAX)
        ));
    }
    if digests.unsettled > 0 {
        evidence.push(format!(
            "{} never had the same applied index on all members: busy, lagging on a node, or beyond --digest-seconds",
            count(digests.unsettled, "group")
        ));
    }
    Note.finding(
        "not_compared",
        "Not all replicas were compared",
        evidence,
        format!(
            "Run {} with the admin right; below feature level 7, at a quiet time.",
            cluster.command("group digest all")
        ),
    )
}
