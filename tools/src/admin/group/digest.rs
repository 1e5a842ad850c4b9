//! `logdrive group digest`: whether all members of a group have the same state.
//!
//! The group's leader compares them. Where it cannot, as below feature level 7, each member is asked for its digest until their applied
//! indexes happen to match.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use logdrive::node::LEVEL_WITH_COMPARISONS;
use logdrive_server::admin_json::{Compared, Configuration, Digest, GroupDetails, Refusal};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::groups::Groups;
use logdrive_server::base::output;
use logdrive_server::base::output::to_json;
use serde::Serialize;

use super::selection::selected_groups;
use super::show;
use crate::admin::args::CommonArgs;
use crate::admin::cluster::{AdminError, ClusterClient, Deadline, words};

/// How many applied indexes are remembered for a group whose members never line up.
const INDEXES_MAX: usize = 64;
/// After the deadline, an attempt that fails this slowly is the last. A leader waits for a member that lags, in each of its groups.
const SLOW: Duration = Duration::from_secs(2);
/// How long one group may take by default. The members read all of its state.
const COMPARISON_MAX: Duration = Duration::from_secs(600);

/// The result of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum DigestVerdict {
    /// All members have the same digest at the same applied index.
    Equal,
    /// Two members have different digests at the same applied index.
    Different,
    /// Within the time limit, the members never had the same applied index, or some did not answer.
    Unsettled,
}

/// One group.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct GroupComparison {
    group: u64,
    /// The applied index at which the digests were taken.
    applied: u64,
    /// By node.
    pub(super) digests: BTreeMap<u32, String>,
    /// Members that did not answer, or were never seen at this index.
    missing: Vec<u32>,
    verdict: Option<DigestVerdict>,
    /// Members that neither lead nor serve reads.
    pub(super) quarantined: Vec<u32>,
    /// Why the leader did not compare them.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Refusal>,
}

#[derive(Serialize)]
struct DigestReport {
    equal: usize,
    different: usize,
    unsettled: usize,
    groups: Vec<GroupComparison>,
}

/// The digests collected so far for one group.
#[derive(Default)]
struct DigestSamples {
    /// The cluster's feature level when the command began.
    level: u16,
    configuration: Configuration,
    /// By applied index and node.
    digests: BTreeMap<u64, BTreeMap<u32, String>>,
}

impl DigestSamples {
    /// Fetches each member's applied index, and the digests only if the indexes match. A digest costs a full pass over the group,
    /// and digests at different indexes prove nothing.
    fn sample(&mut self, cluster: &mut ClusterClient, group: u64) {
        let mut at = BTreeMap::new();
        for address in cluster.addresses() {
            // A node that does not answer is reported as missing.
            if let Ok(GroupDetails { node, applied, configuration, .. }) = show::ask(cluster, &address, group)
            {
                at.insert(node, (applied, address));
                // A node that was never a member has an empty configuration, at the same index as the founding one.
                if !configuration.voters.is_empty() && configuration.index >= self.configuration.index {
                    self.configuration = configuration;
                }
            }
        }
        let members = self.members();
        at.retain(|node, _| members.contains(node));
        let first = at.values().map(|(applied, _)| *applied).next();
        if at.values().any(|(applied, _)| Some(*applied) != first) {
            return;
        }
        for (node, (applied, address)) in at {
            let known = self.digests.get(&applied).is_some_and(|digests| digests.contains_key(&node));
            let digest =
                || cluster.ask::<Digest>(&address, &words(&["GROUP", Digest::verb(self.level)], &[group]));
            if let Some(Ok(Digest { applied, digest, .. })) = (!known).then(digest) {
                self.add(node, applied, digest);
            }
        }
    }

    fn sample_and_compare(&mut self, cluster: &mut ClusterClient, group: u64) -> GroupComparison {
        self.sample(cluster, group);
        self.compare(group)
    }

    fn add(&mut self, node: u32, applied: u64, digest: String) {
        self.digests.entry(applied).or_default().insert(node, digest);
        while self.digests.len() > INDEXES_MAX {
            self.digests.pop_first();
        }
    }

    fn members(&self) -> BTreeSet<u32> {
        let Configuration { voters, outgoing, learners, learners_next, .. } = &self.configuration;
        [voters, outgoing, learners, learners_next].into_iter().flatten().copied().collect()
    }

    /// Any difference is conclusive. Equality requires digests from all members at the same index.
    fn compare(&self, group: u64) -> GroupComparison {
        let members = self.members();
        let mut best = GroupComparison {
            group,
            missing: members.iter().copied().collect(),
            ..GroupComparison::default()
        };
        for (&applied, digests) in &self.digests {
            let mut digests = digests.clone();
            digests.retain(|node, _| members.contains(node));
            let different = digests.values().collect::<BTreeSet<_>>().len() > 1;
            let missing: Vec<u32> =
                members.iter().copied().filter(|node| !digests.contains_key(node)).collect();
            let verdict = match (different, missing.is_empty() && !members.is_empty()) {
                (true, _) => DigestVerdict::Different,
                (false, true) => DigestVerdict::Equal,
                (false, false) => DigestVerdict::Unsettled,
            };
            if best.verdict.is_none() || missing.len() <= best.missing.len() || different {
                best = GroupComparison { group, applied, digests, missing, verdict: Some(verdict), ..best };
            }
            if different {
                break;
            }
        }
        best.verdict.get_or_insert(DigestVerdict::Unsettled);
        best
    }
}

/// Compares each group, and then repeats those that lacked a member. A comparison in progress may outlast a deadline that is not strict.
pub(super) fn digest(
    groups: &Groups,
    trusted: Option<u32>,
    (deadline, is_strict): (Deadline, bool),
    common: &CommonArgs,
) -> Result<Exit, Failure> {
    let mut cluster = common.cluster()?;
    trusted.map(|node| cluster.check_known(node)).transpose()?;
    let groups = selected_groups(groups, &mut cluster, common)?;
    let level = cluster.status(&common.addr).map_or(0, |status| status.level);
    let mut seen = Vec::from_iter(groups.iter().map(|_| DigestSamples { level, ..DigestSamples::default() }));
    let mut compared = Vec::from_iter(groups.iter().map(|group| DigestSamples::default().compare(*group)));
    let has_leaders = level >= LEVEL_WITH_COMPARISONS;
    let mut answering = BTreeSet::new();
    'passes: while compared.iter().any(GroupComparison::is_unsettled) {
        let is_last = deadline.is_over();
        for (compared, seen) in
            compared.iter_mut().zip(&mut seen).filter(|(compared, _)| compared.is_unsettled())
        {
            // Another round would cost the others a digest each, and lack the same nodes.
            if has_leaders
                && !compared.digests.is_empty()
                && compared.missing.iter().all(|node| !answering.contains(node))
            {
                continue;
            }
            let slow = Deadline::after(SLOW);
            let limit = if is_strict { deadline } else { Deadline::after(COMPARISON_MAX) };
            *compared = match has_leaders || trusted.is_some() {
                true => compare(&mut cluster, seen, (compared.group, trusted), limit, is_last),
                false => seen.sample_and_compare(&mut cluster, compared.group),
            };
            if has_leaders && compared.is_unsettled() && slow.is_over() && deadline.is_over() {
                break 'passes;
            }
        }
        if is_last || !compared.iter().any(GroupComparison::is_unsettled) {
            break;
        }
        deadline.pause();
        let statuses =
            cluster.addresses().into_iter().filter(|_| has_leaders).map(|address| cluster.status(&address));
        answering = statuses.filter_map(|status| Some(status.ok()?.node)).collect();
    }
    let all = DigestReport::new(compared);
    output::print(&if common.json { to_json(&all)? } else { all.table() })?;
    Ok(match (all.different, all.unsettled) {
        (0, 0) => Exit::Done,
        (0, _) => Exit::TimedOut,
        _ => Exit::Unhealthy,
    })
}

pub(super) fn ask_leader(
    cluster: &mut ClusterClient,
    group: u64,
    trusted: Option<u32>,
    deadline: Deadline,
) -> Result<GroupComparison, AdminError> {
    let numbers = Vec::from_iter([group].into_iter().chain(trusted.map(u64::from)));
    let Compared { digests, missing, quarantined } =
        cluster.await_leader(&words(&["GROUP", "COMPARE"], &numbers), deadline)?;
    let mut seen = DigestSamples::default();
    seen.configuration.voters = digests.iter().map(|digest| digest.node).chain(missing).collect();
    digests.into_iter().for_each(|Digest { node, applied, digest, .. }| seen.add(node, applied, digest));
    Ok(GroupComparison { quarantined, ..seen.compare(group) })
}

/// One attempt. Samples record nothing and block their group, so only the last attempt takes one, and only if no node knows a leader.
fn compare(
    cluster: &mut ClusterClient,
    seen: &mut DigestSamples,
    (group, trusted): (u64, Option<u32>),
    deadline: Deadline,
    is_last: bool,
) -> GroupComparison {
    ask_leader(cluster, group, trusted, deadline).unwrap_or_else(|failed| {
        let refusal = failed.refusal();
        let compared =
            match is_last && trusted.is_none() && refusal.code == "NOTLEADER" && refusal.leader.is_none() {
                true => seen.sample_and_compare(cluster, group),
                false => seen.compare(group),
            };
        GroupComparison { error: Some(refusal), ..compared }
    })
}

impl DigestReport {
    fn new(groups: Vec<GroupComparison>) -> DigestReport {
        let count = |verdict| groups.iter().filter(|group| group.verdict == Some(verdict)).count();
        let (equal, different) = (count(DigestVerdict::Equal), count(DigestVerdict::Different));
        DigestReport { equal, different, unsettled: count(DigestVerdict::Unsettled), groups }
    }

    fn table(&self) -> String {
        let mut rows = vec![["group", "applied", "verdict", "digests"].map(str::to_owned).to_vec()];
        rows.extend(self.groups.iter().map(|group| {
            let verdict = match group.verdict {
                Some(DigestVerdict::Equal) => "equal",
                Some(DigestVerdict::Different) => "DIFFERENT",
                _ => "unsettled",
            };
            vec![group.group.to_string(), group.applied.to_string(), verdict.to_owned(), group.digests()]
        }));
        let mut text = output::align(&rows);
        let DigestReport { equal, different, unsettled, .. } = self;
        let _ = writeln!(text, "\n{equal} groups equal, {different} different, {unsettled} unsettled");
        if *different > 0 {
            text.push_str(
                "Nothing was discarded. See \"Replicas that differ\" in docs/operate/failures.md.\n",
            );
        }
        text
    }
}

impl GroupComparison {
    fn is_unsettled(&self) -> bool {
        self.verdict == Some(DigestVerdict::Unsettled)
    }

    /// The common digest, or each node's digest if they differ.
    fn digests(&self) -> String {
        let mut text = match (self.verdict, self.digests.values().next()) {
            (Some(DigestVerdict::Equal), Some(digest)) => digest.clone(),
            _ => {
                let each = self.digests.iter().map(|(node, digest)| format!("node {node}: {digest}"));
                each.collect::<Vec<_>>().join(", ")
            }
        };
        for (what, nodes) in [("not seen at this index", &self.missing), ("quarantined", &self.quarantined)] {
            if !nodes.is_empty() {
                let _ = write!(
                    text,
                    " ({what}: node {})",
                    Vec::from_iter(nodes.iter().map(u32::to_string)).join(", ")
                );
            }
        }
        if let Some(error) = &self.error {
            let _ = write!(text, " (its leader did not compare it: {})", error.message);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(samples: &[(u32, u64, &str)]) -> GroupComparison {
        let configuration = Configuration { index: 1, voters: vec![1, 2, 3], ..Configuration::default() };
        let mut seen = DigestSamples { configuration, ..DigestSamples::default() };
        for &(node, applied, digest) in samples {
            seen.add(node, applied, digest.to_owned());
        }
        seen.compare(7)
    }

    #[test]
    fn equal_verdict_needs_all_members_at_same_index() {
        let equal = seen(&[(1, 5, "a"), (2, 6, "b"), (2, 5, "a"), (3, 5, "a"), (1, 6, "b")]);
        assert_eq!((equal.verdict, equal.applied, equal.missing.len()), (Some(DigestVerdict::Equal), 5, 0));
        let unsettled = seen(&[(1, 5, "a"), (2, 6, "b"), (3, 7, "c")]);
        assert_eq!(unsettled.verdict, Some(DigestVerdict::Unsettled));
        let silent = seen(&[(1, 5, "a"), (3, 5, "a")]);
        assert_eq!((silent.verdict, &silent.missing[..]), (Some(DigestVerdict::Unsettled), &[2][..]));
        assert_eq!(seen(&[]).verdict, Some(DigestVerdict::Unsettled));
    }

    #[test]
    fn difference_counts_despite_silent_member_and_ignores_non_members() {
        let different = seen(&[(1, 5, "a"), (2, 5, "b"), (1, 6, "c"), (2, 6, "c"), (3, 6, "c")]);
        assert_eq!((different.verdict, different.applied), (Some(DigestVerdict::Different), 5));
        let stranger = seen(&[(1, 5, "a"), (2, 5, "a"), (3, 5, "a"), (4, 5, "x")]);
        assert_eq!((stranger.verdict, stranger.digests.len()), (Some(DigestVerdict::Equal), 3));
        let all = DigestReport::new(vec![different, stranger]);
        assert_eq!((all.equal, all.different, all.unsettled), (1, 1, 0));
        assert!(all.table().contains("DIFFERENT  node 1: a, node 2: b (not seen at this index: node 3)"));
    }
}
