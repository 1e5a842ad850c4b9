//! Status queries, for operators and tests.

use std::ops::Range;

use logdrive_shard::{Group, GroupId, LogIndex, Membership, Moment, NodeId, ReplicaNumber, Role, Term};
use logdrive_wal::{Disk, Health};

use super::diagnosis::{log_held_by, snapshots_failing};
use super::types::{CoreHealth, CoreStatus, GroupStatus, GroupSummary};
use crate::activities::compare::quarantine::differing_members;
use crate::activities::lifecycle::proof::kept_states;
use crate::activities::proposals::clock_steps::{clock_status, count_groups_ahead};
use crate::activities::reads::on_disk::group_digest;
use crate::activities::receiving::transfer::{transfer_counters, transfer_status};
use crate::activities::snapshots::queries::{snapshot_counters, snapshot_status, unreadable};
use crate::activities::store::damage::damaged_in_store;
use crate::api::{CoreSettings, StateMachine, is_system_group};
use crate::base::counters::Counters;
use crate::base::digest::GroupDigest;
use crate::bounded::ResourceUsage;
use crate::consensus::pulses::{heard_nodes, hears};
use crate::ids::{CoreId, Slot};
use crate::inner::Inner;
use crate::owners::groups::Groups;
use crate::owners::log::Log;
use crate::owners::log::cache::CHUNK_BYTES;
use crate::owners::log::space::BACKLOG_FACTOR;
use crate::owners::peers::Peers;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::state::Core;
use crate::wire::FRAME_BYTES_MAX;

/// A log that refuses a proposal of this size counts as out of space.
const LARGE_BYTES: u32 = 64 << 10;
/// The most stopped groups that a core's status lists.
const STOPPED_LISTED_MAX: usize = 8;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// The status of the core. Visits all groups.
    #[inline(never)]
    pub fn status(&self) -> CoreStatus {
        let mut status = status_without_roles(&self.inner);
        count_roles(&self.inner.parts, &self.inner.rafts, 0..self.inner.rafts.len(), &mut status);
        status
    }

    /// What holds the core back. Visits all groups.
    #[inline(never)]
    pub fn health(&self) -> CoreHealth {
        let mut health = health_without_groups(&self.inner.parts, &self.inner.rafts, &self.inner.snapshots);
        count_groups_ahead(
            &self.inner.parts,
            &self.inner.rafts,
            &self.inner.machine,
            0..self.inner.rafts.len(),
            &mut health.clock,
        );
        health
    }

    /// One group's state.
    #[inline(never)]
    pub fn group_status(&self, slot: Slot) -> GroupStatus {
        let at = slot.0 as usize;
        GroupStatus {
            id: self.inner.parts.groups.id(slot.0),
            raft: self.inner.rafts[at].report(),
            applied: self.inner.parts.groups[slot.0].applied,
            unreadable: unreadable(&self.inner.parts.groups, &self.inner.parts.log, slot),
            sessions: self.inner.sessions.open(slot.0) as u32,
            snapshot: snapshot_status(
                &self.inner.rafts,
                &self.inner.parts.problems,
                &self.inner.snapshots,
                self.inner.parts.now,
                slot,
            ),
            transfers: transfer_status(&self.inner.rafts, &self.inner.snapshots, slot),
            preferred_leader: self.inner.parts.balancer.preferred(slot.0),
            heard_nanos_ago: heard_nanos_ago(&self.inner.parts.peers, self.inner.parts.now, slot),
            history: self.inner.rafts[at]
                .history()
                .map(|entry| (self.inner.parts.now.since(entry.at).as_nanos() as u64, entry))
                .collect(),
        }
    }

    /// The first range of a group's entries that the log cannot read. Cheap.
    #[doc(hidden)]
    pub fn unreadable(&self, slot: Slot) -> Option<(LogIndex, LogIndex)> {
        unreadable(&self.inner.parts.groups, &self.inner.parts.log, slot)
    }

    /// The digest of a group's state. Blocks the core for a time proportional to the state's size.
    /// A machine on disk needs [`Core::request_digest`] instead.
    #[inline(never)]
    pub fn group_digest(&self, slot: Slot) -> GroupDigest {
        group_digest(&self.inner.parts.groups, &self.inner.machine, &self.inner.sessions, slot)
    }

    /// Adds the groups that this core leads to `led`. Also adds those that have `member`, or are about to, to `with_member`.
    pub fn led_groups(&self, member: NodeId, led: &mut Vec<GroupId>, with_member: &mut Vec<GroupId>) {
        let heard = heard_nodes(&self.inner.parts);
        for (id, group) in self
            .inner
            .parts
            .groups
            .ids()
            .iter()
            .zip(self.inner.rafts.iter())
            .filter(|(_, group)| group.serves())
        {
            led.push(*id);
            if has_member(group, member, &heard) {
                with_member.push(*id);
            }
        }
    }

    /// The groups that have `member`, as far as this core knows. It learns late about groups that others lead.
    pub fn groups_with_member(&self, member: NodeId) -> impl Iterator<Item = GroupId> {
        let heard = heard_nodes(&self.inner.parts);
        let groups = self.inner.parts.groups.ids().iter().zip(self.inner.rafts.iter());
        groups
            .filter(move |(id, group)| {
                !is_system_group(**id) && group.is_member() && has_member(group, member, &heard)
            })
            .map(|(id, _)| *id)
    }

    /// All groups of the core, by slot, added to `list`.
    pub fn group_list(&self, list: &mut Vec<GroupSummary>) {
        let heard = heard_nodes(&self.inner.parts);
        let slots = (0..self.inner.rafts.len()).filter(|&at| {
            !self.inner.parts.groups.is_vacant(at as u32) && !is_system(&self.inner.parts.groups, at)
        });
        list.extend(slots.map(|at| group_summary(&self.inner.rafts, &self.inner.parts.groups, at, &heard)));
    }

    /// Like [`Core::group_list`], but with an item for every slot, whether or not it has a replica.
    #[doc(hidden)]
    pub fn slot_list(&self, list: &mut Vec<GroupSummary>) {
        let heard = heard_nodes(&self.inner.parts);
        list.extend(
            (0..self.inner.rafts.len())
                .map(|at| group_summary(&self.inner.rafts, &self.inner.parts.groups, at, &heard)),
        );
    }

    /// The group in each slot. A free slot has group 0.
    #[doc(hidden)]
    pub fn slot_groups(&self) -> &[GroupId] {
        self.inner.parts.groups.ids()
    }

    /// The number that tells a group's messages from those of another group with the same id or slot.
    #[doc(hidden)]
    pub fn creation_id(&self, slot: Slot) -> u32 {
        self.inner.parts.groups[slot.0].creation_id
    }

    /// Counters since the core opened.
    pub fn counters(&self) -> Counters {
        self.inner.parts.counters
    }

    /// The group's leader; `NONE` if unknown. Cheap.
    pub fn leader_of(&self, slot: Slot) -> NodeId {
        self.inner.rafts[slot.0 as usize].serving_node()
    }

    /// Whether any core of `node` was heard recently, healthy or not. If not, a leader on that node may be dead.
    pub fn hears(&self, node: NodeId) -> bool {
        hears(&self.inner.parts.peers, self.inner.parts.now, node)
    }

    /// Whether the disk of the log, the store or the snapshots hangs.
    #[doc(hidden)]
    pub fn is_disk_hung(&self) -> bool {
        self.inner.parts.is_disk_hung()
    }

    /// Whether peers keep leaders away from this core, whatever a group prefers.
    #[doc(hidden)]
    pub fn refuses_leaders(&self) -> bool {
        self.inner.parts.sheds_leaders() || self.inner.parts.is_unsteady()
    }

    /// Whether this node leads the group.
    pub fn is_leader(&self, slot: Slot) -> bool {
        self.inner.rafts[slot.0 as usize].is_leader()
    }

    /// The last index applied on this node.
    pub fn applied(&self, slot: Slot) -> LogIndex {
        self.inner.parts.groups[slot.0].applied
    }

    /// The term of an entry; `None` if it is compacted or beyond the end of the log.
    #[doc(hidden)]
    pub fn term_at(&self, slot: Slot, index: LogIndex) -> Option<Term> {
        self.inner.rafts[slot.0 as usize].term_at(index)
    }

    /// A group's configuration in force, and its index.
    pub fn membership(&self, slot: Slot) -> (&Membership, LogIndex) {
        let group = &self.inner.rafts[slot.0 as usize];
        (group.membership(), group.membership_index())
    }

    /// A group's newest configuration that is known to be committed, and its index.
    pub fn committed_membership(&self, slot: Slot) -> (&Membership, LogIndex) {
        let (index, membership) = self.inner.rafts[slot.0 as usize].committed_membership();
        (membership, index)
    }

    /// This node's replica of a group, and the lowest replica number that it may still have.
    #[doc(hidden)]
    pub fn replica(&self, slot: Slot) -> (ReplicaNumber, ReplicaNumber) {
        let replica = self.inner.parts.groups.replica(slot.0);
        (replica.number, replica.lowest)
    }

    /// This core.
    pub fn id(&self) -> CoreId {
        self.inner.parts.core_id
    }

    /// Whether the log had no space even for a term, a vote or a leader's no-op. The affected groups are inactive until it has.
    #[doc(hidden)]
    pub fn holds_unwritten(&self) -> bool {
        self.inner.parts.log.has_unwritten()
    }

    /// The number of entries evicted from the cache, and of failed reads of the log.
    #[doc(hidden)]
    pub fn cache_evictions_and_read_errors(&self) -> (u64, u64) {
        let usage = self.inner.parts.log.usage();
        (usage.evictions, usage.read_errors)
    }

    /// The usage of every bounded resource. The cost depends only on the number of links.
    pub fn resource_usage(&self) -> [ResourceUsage; 8] {
        let (parts, settings) = (&self.inner.parts, &self.inner.parts.settings);
        let held = |what, held, at_most| ResourceUsage { what, held, at_most };
        let payload = u64::from(settings.wal.payload_bytes_max).max(CHUNK_BYTES as u64);
        let (usage, outbox) = (parts.log.usage(), parts.peers.largest_frame_bytes() as u64);
        let room = parts.log.wal().space();
        // An append is admitted whole, so the last one may exceed the limit.
        let backlog = settings.log_backlog_bytes_max.saturating_mul(BACKLOG_FACTOR);
        [
            held("requests", parts.requests.count().into(), settings.requests_max.into()),
            held("bytes of requests", parts.requests.bytes(), settings.request_bytes_max),
            held("bytes of cached entries", usage.cache_bytes, usage.cache_bytes_max + 2 * payload),
            held("messages that wait for the log", usage.deferred, usage.deferred_max),
            held(
                "bytes that wait for the log",
                parts.log.wal().backlog_bytes(),
                backlog + FRAME_BYTES_MAX as u64,
            ),
            held("bytes of a frame that waits for its link", outbox, FRAME_BYTES_MAX as u64),
            held("reads of the log", usage.reads, usage.reads_max),
            held("bytes of the log", room.used_bytes, parts.log.wal().used_bytes_max()),
        ]
    }

    /// See [`Self::resource_usage`].
    #[deprecated(note = "renamed to `resource_usage`")]
    pub fn held(&self) -> [ResourceUsage; 8] {
        self.resource_usage()
    }
}

/// The status before [`count_roles`].
pub(super) fn status_without_roles(inner: &Inner) -> CoreStatus {
    let counters = inner.parts.counters;
    let (space, stats) = (inner.parts.log.wal().space(), inner.parts.log.wal().stats());
    let (files, snapshots) = (inner.snapshots.store().stats(), snapshot_counters(&inner.snapshots));
    let transfers = transfer_counters(&inner.snapshots);
    let system_groups =
        inner.parts.groups.sorted().iter().rev().take_while(|(id, _)| is_system_group(*id)).count();
    CoreStatus {
        core: inner.parts.core_id.0,
        groups: (inner.parts.groups.sorted().len() - system_groups) as u32,
        applied: counters.applied,
        proposals: counters.proposals,
        reads: counters.reads,
        busy: counters.busy,
        log_used_bytes: space.used_bytes,
        log_budget_bytes: space.budget_bytes,
        log_out_of_space: is_log_refusing(&inner.parts.log, &inner.parts.settings),
        log_writes: stats.writes,
        log_write_bytes: stats.write_bytes,
        log_records: stats.records,
        cache_bytes: inner.parts.log.usage().cache_bytes,
        frames_in: counters.frames_in,
        frames_out: counters.frames_out,
        links_alive: inner.parts.peers.iter().filter(|link| link.in_contact()).count() as u32,
        draining: inner.parts.eligibility.is_draining(),
        disk_failing: inner.parts.repairs.is_disk_failing(),
        snapshots: files.files,
        snapshot_bytes: files.file_bytes,
        snapshots_written: snapshots.written,
        snapshots_failed: snapshots.failed,
        snapshots_installed: snapshots.installed,
        transfer_bytes_sent: transfers.bytes_sent,
        transfer_bytes_taken: transfers.bytes_taken,
        transfers_resumed: transfers.resumed,
        transfers_relayed: transfers.relayed,
        transfers_refused: transfers.refused,
        group_logs_full: snapshots.logs_full,
        ..CoreStatus::default()
    }
}

pub(super) fn health_without_groups(parts: &Parts, rafts: &[Group], snapshots: &Snapshots) -> CoreHealth {
    let counters = &parts.counters;
    let (store_damaged, groups) = damaged_in_store(&parts.groups, &parts.problems);
    let differs =
        |slot: &u32| differing_members(&parts.problems, &rafts[*slot as usize], *slot).next().is_some();
    let differing = || parts.problems.differences.keys().copied().filter(differs);
    let stuck = parts
        .problems
        .stuck_calls
        .iter()
        .map(|(slot, why)| format!("group {}: {why}", parts.groups.id(*slot)));
    CoreHealth {
        stuck: (stuck.len() + parts.problems.hung_reads.len()) as u32,
        stuck_calls: stuck
            .chain(parts.problems.hung_reads.iter().cloned())
            .take(STOPPED_LISTED_MAX)
            .collect(),
        differing: differing().count() as u32,
        differing_groups: differing().take(STOPPED_LISTED_MAX).map(|slot| parts.groups.id(slot).0).collect(),
        quarantined: differing().filter(|slot| parts.is_quarantined(*slot)).count() as u32,
        comparisons: parts.comparisons.complete,
        comparisons_incomplete: parts.comparisons.incomplete,
        store_damaged,
        store_damaged_groups: groups.iter().map(|group| group.0).collect(),
        kept_states: kept_states(parts, rafts),
        held_back: counters.held_back,
        appends_refused: counters.appends_refused,
        reads_given_up: counters.reads_given_up,
        lease_reads: counters.lease_reads,
        proposals_delayed: parts.requests.waiting.delayed,
        elections_won: parts.elections.counts().won,
        proposals_shed: parts.requests.waiting.refused,
        log_held_by: log_held_by(parts, rafts, snapshots, is_log_refusing(&parts.log, &parts.settings)),
        making_way: parts.eligibility.is_out_of_room(),
        election_base_ms: parts.peers.timing.in_use().as_millis() as u64,
        slow: parts.slowness.verdict(),
        stopped: parts.stops.count(),
        stopped_at: parts.stops.failures().take(STOPPED_LISTED_MAX).map(ToString::to_string).collect(),
        snapshots_failing: snapshots_failing(parts, rafts, snapshots, parts.now),
        clock: clock_status(&parts.clocks, parts.now),
    }
}

fn is_log_refusing(log: &Log, settings: &CoreSettings) -> bool {
    *log.wal().health() == Health::OutOfSpace
        || log.refuses_proposals_of(settings.payload_bytes_max.min(LARGE_BYTES))
}

/// Adds the roles and lags of some groups to a status.
pub(super) fn count_roles(parts: &Parts, rafts: &[Group], slots: Range<usize>, status: &mut CoreStatus) {
    let heard = heard_nodes(parts);
    for at in slots {
        let (slot, group, hot) = (at as u32, &rafts[at], &parts.groups[at as u32]);
        if !group.is_member() || is_system(&parts.groups, at) {
            status.damaged += u32::from(!group.is_member() && has_lost_configuration(parts, rafts, slot));
            continue;
        }
        match group.role() {
            Role::Leader => {
                status.leaders += 1;
                status.commit_lag += group.last_index().0 - group.commit().0;
            }
            Role::Candidate if group.is_renewing() => status.leaders += 1,
            Role::Follower => status.followers += 1,
            Role::PreCandidate | Role::Candidate => status.candidates += 1,
        }
        status.leaderless += u32::from(!heard.contains(&group.serving_node()));
        status.damaged += u32::from(is_damaged(parts, group, slot));
        status.apply_lag += group.entries_in_lag(group.commit().0 - hot.applied.0);
    }
}

/// Whether a member has lost something that is not repaired yet.
pub(super) fn is_damaged(parts: &Parts, group: &Group, slot: u32) -> bool {
    (group.lost().is_any() && !group.membership().is_empty() && !group.is_fenced())
        || parts.repairs.is_damaged(slot)
        || parts.problems.is_store_damaged(slot)
}

/// Whether a replica is no member only because it lost its configuration with its snapshot. A member that was removed before
/// replicas had numbers has losses and no configuration too, but no old log and no leader.
fn has_lost_configuration(parts: &Parts, rafts: &[Group], slot: u32) -> bool {
    let group = &rafts[slot as usize];
    let is_hosted = match parts.groups.table().is_dynamic(slot) {
        true => !parts.groups.is_vacant(slot),
        false => parts.dynamic.is_log_untouched(slot) || group.leader().is_some(),
    };
    is_hosted && group.lost().is_any()
}

pub(super) fn is_system(groups: &Groups, at: usize) -> bool {
    is_system_group(groups.id(at as u32))
}

/// How long ago the peers that share a group were heard: the shortest of each node's links.
fn heard_nanos_ago(peers: &Peers, now: Moment, slot: Slot) -> Vec<(NodeId, u64)> {
    let mut heard: Vec<(NodeId, u64)> = Vec::new();
    for link in peers.iter().filter(|link| link.is_up() && link.shares(slot.0)) {
        let Some(at) = link.heard_at() else { continue };
        let ago = now.since(at).as_nanos() as u64;
        match heard.iter_mut().find(|(node, _)| *node == link.node()) {
            Some((_, shortest)) => *shortest = ago.min(*shortest),
            None => heard.push((link.node(), ago)),
        }
    }
    heard
}

pub(super) fn group_summary(rafts: &[Group], groups: &Groups, at: usize, heard: &[NodeId]) -> GroupSummary {
    let group = &rafts[at];
    GroupSummary {
        id: groups.id(at as u32),
        role: group.role(),
        term: group.term(),
        leader: if heard.contains(&group.leader()) { group.leader() } else { NodeId::NONE },
        commit: group.commit(),
        applied: groups[at as u32].applied,
        last: group.last_index(),
        durable: group.durable(),
    }
}

/// Whether a group has a node as a member, or is about to.
/// A merged group only waits for its feeds, and does not count while the other voters that are `heard` can end it.
fn has_member(group: &Group, member: NodeId, heard: &[NodeId]) -> bool {
    let last = group.committed_membership().1;
    let others = last.voters().iter().filter(|node| **node != member && heard.contains(node));
    if last.merged_into().is_some() && 2 * others.count() > last.voters().len() {
        return false;
    }
    let named = |membership: &Membership| membership.members().any(|node| node == member);
    named(group.membership()) || named(last)
}
