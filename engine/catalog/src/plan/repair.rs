//! Taking replicas off the nodes that are gone, draining or full, and ending the operations that stand in the way.

use std::collections::BTreeMap;

use super::draft::{Draft, Figure};
use super::regions::may_replace;
use crate::CATALOG_GROUPS;
use crate::operation::{Change, Operation, Phase};
use crate::record::GroupRecord;

/// The most operations that one round calls off.
const CALLED_OFF_MAX: usize = 64;

/// Replaces the voters of a group without a rule on the nodes that the planner [clears](Draft::clears). A policy also replaces those that are
/// too many in their zone, adds those that are missing, and takes from a key range those beyond a number that was set. Every voter is up
/// afterwards.
pub(super) fn restore(draft: &mut Draft<'_>, group: u64, record: &GroupRecord) -> Option<()> {
    let (catalog, before, has_policy) = (draft.catalog, &record.voters, !draft.situation.only_replaces);
    let (is_catalog, wanted) = (CATALOG_GROUPS.contains(&group), draft.voters_wanted(group, record));
    let may_shrink = catalog.has_keys && catalog.replicas.is_some() && !is_catalog;
    let size = if has_policy && (may_shrink || wanted > before.len()) { wanted } else { before.len() };
    let stays = |at: usize| match has_policy && !is_catalog {
        true => draft.fits(before[..at].iter().copied(), before[at], size),
        false => !draft.clears(before[at]),
    };
    if (before.len() == size && (0..before.len()).all(stays))
        || before.iter().any(|node| draft.is_awaited(*node))
        || !draft.may_move(group, record)
    {
        return None;
    }
    let mut voters: Vec<u32> = (0..before.len()).filter(|at| stays(*at)).map(|at| before[at]).collect();
    voters.retain(|node| draft.is_up(*node));
    let reason = match before.iter().find(|node| !voters.contains(node)) {
        Some(node) if draft.situation.lost.contains(node) => format!("node {node} is down"),
        Some(node) if draft.hosts.contains_key(node) => {
            format!("the zone of node {node} has too many of its voters")
        }
        Some(node) => format!("node {node} is draining or was removed"),
        None if size < before.len() => format!("it has {} voters instead of {size}", before.len()),
        None => format!("it has {} of {size} voters", before.len()),
    };
    // The leader stays, and the fullest nodes go.
    let rank = |node: &u32| {
        let host = draft.hosts.get(node).filter(|_| record.leader() != Some(*node));
        (draft.is_full(*node), host.map(|host| (host.share(Figure::Bytes) as u64, host.replicas)))
    };
    voters.sort_by_key(rank);
    voters.truncate(size);
    while voters.len() < size {
        let able = draft.hosts.keys().filter(|node| {
            !voters.contains(node)
                && draft.fits(voters.iter().copied(), **node, size)
                && draft.has_room(**node, record.bytes())
        });
        match able.min_by_key(|node| draft.rank(group, **node)) {
            Some(node) => voters.push(*node),
            None if is_catalog && voters.len() >= wanted.max(3) => break,
            None => return None,
        }
    }
    draft.place(group, voters, None, reason);
    Some(())
}

/// Moves one replica of a group off a full node, a voter first.
pub(super) fn relieve(draft: &mut Draft<'_>, group: u64, record: &GroupRecord) -> Option<()> {
    let can_move = || draft.may_move(group, record) && !record.voters.iter().any(|node| draft.is_gone(*node));
    let (from, to) = record.members().filter(|node| draft.is_full(*node) && can_move()).find_map(|from| {
        Some((from, successors(draft, group, record, from).min_by_key(|to| draft.rank(group, *to))?))
    })?;
    draft.place_replicas(group, record.replicas().replaced(from, to)?, None, format!("node {from} is full"));
    Some(())
}

/// The nodes that could take over a group's replica on `from`.
pub(super) fn successors(
    draft: &Draft<'_>,
    group: u64,
    record: &GroupRecord,
    from: u32,
) -> impl Iterator<Item = u32> {
    draft.hosts.keys().copied().filter(move |to| may_replace(draft, group, record, from, *to))
}

/// The operations that cannot succeed, or that only wait and so keep their group from its repair, with the reasons.
pub(super) fn to_call_off(draft: &Draft<'_>) -> BTreeMap<u64, String> {
    let is_stalled = |it: &Operation| it.groups().any(|group| draft.situation.stalled.contains(&group));
    let moves = |phase| draft.catalog.under_way().filter(move |it| it.is_move() && it.phase == phase);
    // An operator's repair cannot pass the queue, nor can any below feature level 8.
    let repair = moves(Phase::Queued)
        .find(|it| is_repair(draft, it) && !is_stalled(it) && objection(draft, it).is_none());
    let is_jammed =
        moves(Phase::Running).all(is_stalled) && moves(Phase::Running).any(|it| !is_repair(draft, it));
    let gives_way = |it: &Operation| {
        let is_in_the_way = match it.phase {
            Phase::Running => is_stalled(it) && (is_jammed || it.reason.is_some()),
            // It would get the slot, and what holds up the others may hold it up too.
            _ => is_jammed && it.id < repair?.id,
        };
        (repair.is_some() && it.is_move() && is_in_the_way && !is_repair(draft, it))
            .then(|| "it makes no progress, and a repair needs its slot".to_owned())
    };
    let open = draft.catalog.under_way().filter(|it| it.can_be_cancelled() && !draft.situation.is_paused);
    let ended =
        Vec::from_iter(open.filter_map(|it| Some((it.id, objection(draft, it).or_else(|| gives_way(it))?))));
    // The queue goes first, so that none of it begins.
    ended.into_iter().rev().take(CALLED_OFF_MAX).collect()
}

/// An operator may replace a voter that is down before the planner gives it up.
fn is_repair(draft: &Draft<'_>, operation: &Operation) -> bool {
    let Change::Move { group, voters } = &operation.change else { return false };
    draft.needs_repair(*group, &operation.before)
        || operation.before.voters.iter().any(|node| !draft.is_up(*node) && !voters.contains(node))
}

fn objection(draft: &Draft<'_>, operation: &Operation) -> Option<String> {
    let (group, lost) = (operation.change.group()?, &draft.situation.lost);
    let record = draft.catalog.groups.get(&group)?;
    let voters = if let Change::Move { voters, .. } = &operation.change { voters } else { &record.voters };
    let new_copies = operation.copies.iter().flatten().filter(|node| !record.copies.contains(node));
    let mut added = voters.iter().chain(new_copies).filter(|node| !record.voters.contains(node));
    if let Some(node) = added.find(|node| lost.contains(node)) {
        return Some(format!("node {node} is down"));
    }
    let waits = operation.phase == Phase::Queued || draft.situation.stalled.contains(&group);
    let node = voters.iter().find(|node| waits && lost.contains(node))?;
    successors(draft, group, record, *node).next().filter(|_| draft.has_quorum(&record.voters))?;
    Some(format!("node {node} is down, and the repair goes first"))
}
