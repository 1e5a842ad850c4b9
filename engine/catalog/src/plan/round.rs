//! One round of the policy: the next splits, merges and moves. Its cost and its result do not depend on the number of ranges.
//!
//! A round examines a slice of the groups, each by itself, and then balances the nodes. The next round goes on where it ended.

use serde::{Deserialize, Serialize};

use super::balance::balance;
use super::draft::{Draft, Figure, Situation, size};
use crate::CATALOG_GROUPS;
use crate::command::Step;
use crate::record::{GroupRecord, Stage};
use crate::state::Catalog;

/// The most groups that one round examines.
pub(super) const EXAMINED_MAX: usize = 1024;
/// The upper range of a merge travels through the lower one's log. This leaves a margin below the engine's limit.
const UPPER_BYTES_MAX: u64 = logdrive::api::MERGE_BYTES_MAX / 4 * 3;

#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Round {
    pub(crate) steps: Vec<Step>,
    /// The cursor of the next round; 0 after the last group.
    pub(crate) cursor: u64,
    /// For the next round.
    pub(crate) is_balancing: [bool; 2],
}

pub(crate) fn round(catalog: &Catalog, situation: &Situation) -> Round {
    let mut draft = Draft::new(catalog, situation);
    let replicas = catalog.indexed_replicas().into();
    let mut groups = catalog.groups.range(situation.cursor.min(CATALOG_GROUPS.start)..CATALOG_GROUPS.start);
    for (&group, record) in groups.by_ref().take(EXAMINED_MAX) {
        if draft.is_free(group) {
            restore(&mut draft, group, record, replicas)
                .or_else(|| split(&mut draft, group, record))
                .or_else(|| merge(&mut draft, group, record));
        }
    }
    // While a node restarts, the others lead its groups, and would only have to give them back.
    let is_balancing = if situation.down == situation.lost { balance(&mut draft) } else { [false; 2] };
    Round { steps: draft.steps, is_balancing, cursor: groups.next().map_or(0, |(group, _)| *group) }
}

/// Replaces the voters that are lost, draining or too many in their zone, and adds those that are missing.
fn restore(draft: &mut Draft<'_>, group: u64, record: &GroupRecord, replicas: usize) -> Option<()> {
    let (Situation { down, lost, .. }, before) = (draft.situation, &record.voters);
    let fits = |at: usize| draft.fits(before[..at].iter().copied(), before[at]);
    let absent = before.iter().filter(|node| down.contains(node));
    if draft.moves_left == 0
        || (before.len() >= replicas && (0..before.len()).all(fits))
        || absent.clone().any(|node| !lost.contains(node))
        || 2 * absent.count() >= before.len()
    {
        return None;
    }
    let mut voters: Vec<u32> = (0..before.len()).filter(|at| fits(*at)).map(|at| before[at]).collect();
    let reason = match before.iter().find(|node| !voters.contains(node)) {
        Some(node) if lost.contains(node) => format!("node {node} is down"),
        Some(node) if draft.hosts.contains_key(node) => {
            format!("the zone of node {node} has too many of its voters")
        }
        Some(node) => format!("node {node} is draining or was removed"),
        None => format!("it has {} of {replicas} voters", before.len()),
    };
    while voters.len() < replicas.max(before.len()) {
        let able = draft.hosts.iter().filter(|(node, _)| {
            !voters.contains(node)
                && draft.fits(voters.iter().copied(), **node)
                && draft.has_room(**node, record.bytes())
        });
        voters.push(*able.min_by(|a, b| a.1.share(Figure::Bytes).total_cmp(&b.1.share(Figure::Bytes)))?.0);
    }
    draft.place(group, voters, None, reason);
    Some(())
}

fn split(draft: &mut Draft<'_>, group: u64, record: &GroupRecord) -> Option<()> {
    let (policy, usage) = (&draft.situation.policy, record.usage.as_ref()?);
    let key = usage.split_key.as_ref().filter(|_| draft.splits_left > 0 && usage.stage != Stage::New)?;
    if !policy.wants_split(usage.bytes, usage.load) || !record.range()?.splits_at(key) {
        return None;
    }
    let reason = match usage.bytes > policy.range_bytes_max {
        true => format!("it has {}, over the limit of {}", size(usage.bytes), size(policy.range_bytes_max)),
        false => format!("it has {} requests/s, over the limit of {}", usage.load, policy.range_load_max),
    };
    draft.split(group, record, key, reason);
    Some(())
}

fn merge(draft: &mut Draft<'_>, group: u64, record: &GroupRecord) -> Option<()> {
    if draft.merges_left == 0 || record.stage() != Stage::Quiet {
        return None;
    }
    let (catalog, Situation { policy, configured, down, .. }) = (draft.catalog, draft.situation);
    let upper = *catalog.index().starts.get(record.range()?.end.as_ref()?)?;
    let other = catalog.groups.get(&upper).filter(|other| other.stage() == Stage::Quiet)?;
    let (bytes, load) =
        (record.bytes().saturating_add(other.bytes()), record.load().saturating_add(other.load()));
    let takes = |node: &u32| {
        !down.contains(node) && (other.voters.contains(node) || draft.has_room(*node, other.bytes()))
    };
    if upper <= *configured
        || !draft.is_free(upper)
        || draft.situation.unmerged.contains(&upper)
        || !policy.allows_merged(bytes, load)
        || other.bytes() > UPPER_BYTES_MAX
        || !record.voters.iter().all(takes)
    {
        return None;
    }
    draft.merge(
        group,
        record,
        upper,
        format!("together they have only {} and {load} requests/s", size(bytes)),
    );
    Some(())
}
