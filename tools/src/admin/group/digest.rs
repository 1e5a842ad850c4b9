//! `logdrive group digest`: whether all members of a group have the same state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use logdrive_redis::admin_json::{Configuration, Digest, GroupDetails};
use serde::Serialize;

use super::selected_groups;
use super::show;
use crate::admin::args::CommonArgs;
use crate::admin::cluster::{ClusterClient, Deadline, words};
use crate::base::failure::{Exit, Failure};
use crate::base::groups::Groups;
use crate::base::output;
use crate::base::output::to_json;

/// How many applied indexes are remembered for a group whose members never line up.
const INDEXES_MAX: usize = 64;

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
struct GroupComparison {
    group: u64,
    /// The applied index at which the digests were taken.
    applied: u64,
    /// By node.
    digests: BTreeMap<u32, String>,
    /// Members that did not answer, or were never seen at this index.
    missing: Vec<u32>,
    verdict: Option<DigestVerdict>,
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
            let digest = || cluster.ask::<Digest>(&address, &words(&["GROUP", "DIGEST"], &[group]));
            if let Some(Ok(Digest { applied, digest, .. })) = (!known).then(digest) {
                self.add(node, applied, digest);
            }
        }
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
                best = GroupComparison { group, applied, digests, missing, verdict: Some(verdict) };
            }
            if different {
                break;
            }
        }
        best.verdict.get_or_insert(DigestVerdict::Unsettled);
        best
    }
}

/// Compares the groups in turn. A group under write load is retried until its members are seen at the same index.
pub(super) fn digest(groups: &Groups, deadline: Deadline, common: &CommonArgs) -> Result<Exit, Failure> {
    let mut cluster = common.cluster()?;
    let groups = selected_groups(groups, &mut cluster, common)?;
    let compared = groups.into_iter().map(|group| compare(&mut cluster, group, deadline)).collect();
    let all = DigestReport::new(compared);
    output::print(&if common.json { to_json(&all)? } else { all.table() })?;
    Ok(match (all.different, all.unsettled) {
        (0, 0) => Exit::Done,
        (0, _) => Exit::TimedOut,
        _ => Exit::Unhealthy,
    })
}

fn compare(cluster: &mut ClusterClient, group: u64, deadline: Deadline) -> GroupComparison {
    let mut seen = DigestSamples::default();
    loop {
        seen.sample(cluster, group);
        let compared = seen.compare(group);
        if compared.verdict != Some(DigestVerdict::Unsettled) || !deadline.pause() {
            return compared;
        }
    }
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
        text
    }
}

impl GroupComparison {
    /// The common digest, or each node's digest if they differ.
    fn digests(&self) -> String {
        let mut text = match (self.verdict, self.digests.values().next()) {
            (Some(DigestVerdict::Equal), Some(digest)) => digest.clone(),
            _ => {
                let each = self.digests.iter().map(|(node, digest)| format!("node {node}: {digest}"));
                each.collect::<Vec<_>>().join(", ")
            }
        };
        if !self.missing.is_empty() {
            let missing: Vec<String> = self.missing.iter().map(u32::to_string).collect();
            let _ = write!(text, " (not seen at this index: node {})", missing.join(", "));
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
