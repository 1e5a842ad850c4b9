//! Replacing the tombstones of groups that ended long ago by one bit each.
//!
//! A tombstone tells old replicas that they are removed, and keeps its node from founding the group again. The bit does only the latter.
//! So a core asks **all** nodes, in rounds, and each step needs all their answers:
//!
//! 1. It sets the bit of a group whose removal it has seen, once no node uses the id. No recovery can revive such a group.
//! 2. Its next question carries the bit, and each node stores it. That includes a founder which has yet to apply the split.
//! 3. Once all nodes have the bit, and still none uses the id, no replica can ever exist again. Each core then drops its records of the
//!    group: also one from which the group had moved away, and which has never heard of the end.

use logdrive_shard::{GroupId, Intent, NodeId};

use super::handler::LifecycleHandler;
use crate::api::is_system_group;
use crate::consensus::identity::retired_by;
use crate::consensus::schedule::{after_elections, poll_dynamic_soon};
use crate::ids::{CoreId, GROUP_ID_MAX};
use crate::mutant;
use crate::owners::lifecycle::forgetting::Retention;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::wire::ended::{BLOCK_IDS, BlockReport, IdBits, LEVEL_WITH_ENDED_IDS, block_of};
use crate::wire::groups::GroupMessage;

const ROUND_ELECTIONS: u32 = 1;
/// The most blocks of ids in one round, and the most groups dropped in it.
const BLOCKS_MAX: usize = 16;
const DROPPED_MAX: usize = 1024;
/// A round takes no further block once it has looked at this many groups.
const EXAMINED_MAX: usize = 4096;
/// A warning comes each time that the waiting tombstones have doubled from here.
const WARNED_MIN: usize = 2048;
/// No link is up at a start.
const WARNED_AFTER_ROUNDS: u32 = 64;

impl LifecycleHandler<'_> {
    pub(crate) fn poll_forgetting(&mut self) {
        self.publish_awaited();
        publish_durable(self.parts);
        let parts = &mut *self.parts;
        let (table, registry) = (parts.groups.table(), &parts.dynamic.registry);
        let state = &mut parts.dynamic.forgetting;
        let version = registry.ended_version();
        if std::mem::replace(&mut state.version, version) != version {
            state.due.extend(table.without_slot().filter(|group| registry.has_ended(*group)));
        }
        if state.due.is_empty() {
            state.whole_since = None;
        } else if state.next_round <= parts.now {
            state.next_round = after_elections(&parts.config, parts.now, ROUND_ELECTIONS);
            let next = end_round(parts, self.snapshots);
            begin_round(parts, next);
        }
    }

    /// A split or a merge looks at the other group's tombstone to learn how it has ended.
    fn publish_awaited(&mut self) {
        let named = |intent: &Intent| intent.merge_partner().or(intent.split().map(|split| split.0));
        let rafts = self.parts.dynamic.intents.iter().map(|slot| &self.rafts[*slot as usize]);
        let awaited = Vec::from_iter(rafts.filter_map(|raft| named(raft.membership().intent()?)));
        if awaited != self.parts.dynamic.forgetting.awaited {
            self.parts.dynamic.registry.set_awaited(self.parts.core_id, awaited.clone());
            self.parts.dynamic.forgetting.awaited = awaited;
        }
    }
}

/// See [`Core::set_nodes`](crate::Core::set_nodes).
pub(crate) fn set_nodes(parts: &mut Parts, mut nodes: Vec<NodeId>) {
    nodes.sort_unstable();
    let state = &mut parts.dynamic.forgetting;
    if state.nodes != nodes {
        state.nodes = nodes;
        state.reports.values_mut().for_each(|reports| reports.clear());
    }
}

/// Counts the tombstones that the start has found. Their ages are unknown, so lower ids count as older.
pub(crate) fn retain_tombstones(parts: &mut Parts, retention: Retention) {
    parts.dynamic.forgetting.restart(retention);
    for group in Vec::from_iter(parts.groups.table().tombstones().keys().copied()) {
        on_buried(parts, group);
    }
}

/// A group has a tombstone now.
pub(crate) fn on_buried(parts: &mut Parts, group: GroupId) {
    if parts.dynamic.registry.has_ended(group) {
        parts.dynamic.forgetting.due.insert(group);
    } else if has_seen_removal(parts, group) && !is_system_group(group) {
        parts.dynamic.forgetting.note_ended(group);
    }
    if !parts.dynamic.forgetting.due.is_empty() {
        poll_dynamic_soon(&mut parts.dynamic, parts.now);
    }
}

fn has_seen_removal(parts: &Parts, group: GroupId) -> bool {
    retired_by(&parts.groups, group).is_some_and(|by| by.1.is_removal())
}

/// The node answers for an id only once its bit is durable.
fn publish_durable(parts: &mut Parts) {
    let (durable, dynamic) = (parts.log.wal().durable(), &mut parts.dynamic);
    for (block, _) in dynamic.forgetting.unpublished.extract_if(.., |_, ticket| *ticket <= durable) {
        dynamic.registry.note_ended(block, &parts.log.ended_ids.0[&block]);
        (0..dynamic.registry.cores).for_each(|core| dynamic.registry.board.ring(CoreId(core)));
    }
}

fn record(parts: &mut Parts, block: GroupId, ended: &IdBits) {
    if let Some(ticket) = parts.log.record_ended(block, ended) {
        parts.dynamic.forgetting.unpublished.insert(block, ticket);
        poll_dynamic_soon(&mut parts.dynamic, parts.now);
    }
}

fn own_report(parts: &Parts, block: GroupId, round: u64) -> BlockReport {
    let nodes = Vec::from_iter(parts.dynamic.forgetting.nodes.iter().flat_map(|node| node.0.to_le_bytes()));
    let (ended, in_use) = parts.dynamic.registry.survey_block(block);
    BlockReport { round, nodes_crc: crc32c::crc32c(&nodes), ended, in_use }
}

/// Asks about the blocks from `first` on. A node that is away may come back with any replica, so nothing happens without it.
fn begin_round(parts: &mut Parts, first: GroupId) {
    let (state, peers) = (&mut parts.dynamic.forgetting, &parts.peers);
    let link_to = |node: &NodeId| peers.iter().position(|link| link.node() == *node && link.in_contact());
    let links: Option<Vec<usize>> =
        state.nodes.iter().filter(|node| **node != parts.me).map(link_to).collect();
    let Some(links) = links else {
        state.missed_rounds = state.missed_rounds.saturating_add(1);
        if state.missed_rounds > WARNED_AFTER_ROUNDS && state.due.len() >= 2 * state.warned_at.max(WARNED_MIN)
        {
            state.warned_at = state.due.len();
            let away = state.nodes.iter().filter(|node| **node != parts.me && link_to(node).is_none());
            tracing::warn!(
                core = parts.core_id.0,
                groups = state.due.len(),
                nodes = ?Vec::from_iter(away.map(|node| node.0)),
                "old tombstones take memory and log while these nodes are away; start them, or remove them from the cluster"
            );
        }
        return state.whole_since = None;
    };
    state.missed_rounds = 0;
    let since = *state.whole_since.get_or_insert(parts.now);
    if parts.now < after_elections(&parts.config, since, state.retention.elections)
        || !state.nodes.contains(&parts.me)
        || parts.level < LEVEL_WITH_ENDED_IDS
        || is_apart(parts)
    {
        return;
    }
    let state = &mut parts.dynamic.forgetting;
    let from = |id: u64| state.due.range(GroupId(id)..).next().map(|group| block_of(*group));
    let blocks = std::iter::successors(from(first.0).or(from(0)), |block| from(block.0 + BLOCK_IDS));
    state.reports = blocks.take(BLOCKS_MAX).map(|block| (block, Default::default())).collect();
    state.round += 1;
    for block in Vec::from_iter(state.reports.keys().copied()) {
        let question = GroupMessage::AskEnded(own_report(parts, block, parts.dynamic.forgetting.round));
        for &at in &links {
            if parts.peers[at].has_room() {
                parts.peers[at].send_group_message(block, &question);
            }
        }
    }
}

/// Whether this node may belong to another history than its peers.
fn is_apart(parts: &Parts) -> bool {
    parts.dynamic.registry.awaits_recovery() || parts.dynamic.registry.is_left_out()
}

/// Takes a peer's question, or with `is_answer` its answer.
pub(crate) fn on_block_report(
    parts: &mut Parts,
    at: usize,
    block: GroupId,
    report: BlockReport,
    is_answer: bool,
) {
    if parts.level < LEVEL_WITH_ENDED_IDS
        || is_apart(parts)
        || block != block_of(block)
        || block.0 > GROUP_ID_MAX
    {
        return;
    }
    let (own, node) = (own_report(parts, block, report.round), parts.peers[at].node());
    if own.nodes_crc != report.nodes_crc {
        return;
    }
    let state = &mut parts.dynamic.forgetting;
    if is_answer {
        let reports = state.reports.get_mut(&block).filter(|_| report.round == state.round);
        return drop(reports.map(|reports| reports.insert(node, report)));
    }
    if own.ended.clone().add(&report.ended) && !mutant::FORGETS_ALONE.on() {
        record(parts, block, &report.ended);
    }
    if parts.peers[at].has_room() {
        parts.peers[at].send_group_message(block, &GroupMessage::Ended(own));
    }
}

/// Acts on the blocks for which all nodes have answered. Returns where the next round begins.
fn end_round(parts: &mut Parts, snapshots: &mut Snapshots) -> GroupId {
    let (mut next, mut dropped, mut examined) = (GroupId(0), 0, 0);
    for (block, mut reports) in std::mem::take(&mut parts.dynamic.forgetting.reports) {
        if examined >= EXAMINED_MAX {
            break;
        }
        next = GroupId(block.0 + BLOCK_IDS);
        reports.insert(parts.me, own_report(parts, block, 0));
        if !parts.dynamic.forgetting.nodes.iter().all(|node| reports.contains_key(node)) {
            continue;
        }
        let mut ended = IdBits::default();
        for group in Vec::from_iter(parts.dynamic.forgetting.due.range(block..next).copied()) {
            examined += 1;
            let has_bit = |report: &BlockReport| report.ended.contains(group);
            let is_in_use = reports.values().any(|it| it.in_use.contains(group));
            if parts.groups.slot_of(group).is_some() || !parts.groups.table().has_record(group) {
                // It is due again when its slot is released.
                parts.dynamic.forgetting.due.remove(&group);
            } else if is_in_use && !mutant::FORGETS_USED_ID.on() {
                continue;
            } else if !reports.values().any(has_bit) && !has_seen_removal(parts, group) {
                // A recovery has revived it.
                parts.dynamic.forgetting.due.remove(&group);
            } else {
                ended.insert(group);
                let is_known = reports.values().all(has_bit) || mutant::FORGETS_ALONE.on();
                if is_known && dropped < DROPPED_MAX && drop_records(parts, snapshots, group) {
                    dropped += 1;
                }
            }
        }
        record(parts, block, &ended);
    }
    if dropped > 0 {
        tracing::info!(
            core = parts.core_id.0,
            groups = dropped,
            "dropped the tombstones of groups that ended long ago"
        );
    }
    next
}

/// Returns false if that has to wait.
fn drop_records(parts: &mut Parts, snapshots: &mut Snapshots, group: GroupId) -> bool {
    // A start needs the bit in this log, to know files and rows that were not deleted.
    let is_dropped = parts.log.ended_ids.contains(group)
        && !parts.dynamic.forgetting.unpublished.contains_key(&block_of(group))
        && !parts.dynamic.forgetting.unwiped.contains(&group)
        && !parts.rehoming.leftovers.iter().any(|leftover| leftover.group == group)
        && parts.log.forget_group(&parts.groups, group);
    if is_dropped {
        // A start keeps a snapshot that became durable before the replica's first record, since members may restore that.
        snapshots.store.forget(group, u32::MAX);
        snapshots.more = true;
        parts.groups.table_mut().forget(group);
        parts.dynamic.registry.forget(group);
        parts.dynamic.forgetting.due.remove(&group);
    }
    is_dropped
}
