//! Status queries, for operators and tests.

use std::ops::Range;

use logdrive_shard::{Group, GroupId, LogIndex, Membership, NodeId, ReplicaNumber, Role, Term};
use logdrive_wal::{Disk, Health, Wal};

use super::types::{CoreHealth, CoreStatus, GroupDigest, GroupStatus, GroupSummary};
use crate::api::{StateMachine, is_system_group};
use crate::bounded::ResourceUsage;
use crate::core::base::counters::Counters;
use crate::core::log::cache::CHUNK_BYTES;
use crate::core::log::space::BACKLOG_FACTOR;
use crate::core::state::Core;
use crate::ids::{CoreId, Slot};
use crate::wire::FRAME_BYTES_MAX;

/// A log that refuses a proposal of this size counts as out of space.
const LARGE_BYTES: u32 = 64 << 10;
/// The most stopped groups that a core's status lists.
const STOPPED_LISTED_MAX: usize = 8;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// The status of the core. Visits all groups.
    #[inline(never)]
    pub fn status(&self) -> CoreStatus {
        let mut status = self.status_without_roles();
        self.count_roles(0..self.raft.len(), &mut status);
        status
    }

    /// The status before [`Core::count_roles`].
    pub(super) fn status_without_roles(&self) -> CoreStatus {
        let counters = self.parts.counters;
        let (space, stats) = (self.parts.log.wal().space(), self.parts.log.wal().stats());
        let (files, snapshots) = (self.snapshots.store().stats(), self.snapshot_counters());
        let transfers = self.transfer_counters();
        let system_groups =
            self.parts.groups.sorted().iter().rev().take_while(|(id, _)| is_system_group(*id)).count();
        CoreStatus {
            core: self.id.0,
            groups: (self.parts.groups.sorted().len() - system_groups) as u32,
            applied: counters.applied,
            proposals: counters.proposals,
            reads: counters.reads,
            busy: counters.busy,
            log_used_bytes: space.used_bytes,
            log_budget_bytes: space.budget_bytes,
            log_out_of_space: self.is_log_refusing(),
            log_writes: stats.writes,
            log_write_bytes: stats.write_bytes,
            log_records: stats.records,
            cache_bytes: self.parts.log.usage().cache_bytes,
            frames_in: counters.frames_in,
            frames_out: counters.frames_out,
            links_alive: self.parts.peers.iter().filter(|link| link.in_contact()).count() as u32,
            draining: self.parts.eligibility.is_draining(),
            disk_failing: self.parts.repairs.is_disk_failing(),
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

    /// What holds the core back. Visits all groups.
    #[inline(never)]
    pub fn health(&self) -> CoreHealth {
        let mut health = self.health_without_groups();
        self.count_groups_ahead(0..self.raft.len(), &mut health.clock);
        health
    }

    pub(super) fn health_without_groups(&self) -> CoreHealth {
        let counters = &self.parts.counters;
        let (store_damaged, groups) = self.damaged_in_store();
        CoreHealth {
            store_damaged,
            store_damaged_groups: groups.iter().map(|group| group.0).collect(),
            held_back: counters.held_back,
            appends_refused: counters.appends_refused,
            reads_given_up: counters.reads_given_up,
            log_held_by: self.log_held_by(self.is_log_refusing()),
            making_way: self.parts.eligibility.is_out_of_room(),
            stopped: self.guard.count(),
            stopped_at: self.guard.failures().take(STOPPED_LISTED_MAX).map(ToString::to_string).collect(),
            snapshots_failing: self.snapshots_failing(),
            clock: self.clock_status(),
        }
    }

    fn is_log_refusing(&self) -> bool {
        *self.parts.log.wal().health() == Health::OutOfSpace
            || self.parts.log.refuses_proposals_of(self.parts.settings.payload_bytes_max.min(LARGE_BYTES))
    }

    /// Adds the roles and lags of some groups to a status.
    pub(super) fn count_roles(&self, slots: Range<usize>, status: &mut CoreStatus) {
        let heard = self.heard_nodes();
        for at in slots {
            let (slot, group, hot) = (at as u32, &self.raft[at], &self.parts.groups[at as u32]);
            if !group.is_member() || self.is_system(at) {
                status.damaged += u32::from(!group.is_member() && self.has_lost_configuration(slot));
                continue;
            }
            match group.role() {
                Role::Leader => {
                    status.leaders += 1;
                    status.commit_lag += group.last_index().0 - group.commit().0;
                }
                Role::Follower => status.followers += 1,
                Role::PreCandidate | Role::Candidate => status.candidates += 1,
            }
            status.leaderless += u32::from(!heard.contains(&group.leader()));
            status.damaged += u32::from(
                (group.lost().is_any() && !group.membership().is_empty())
                    || self.parts.repairs.is_damaged(slot)
                    || self.is_store_damaged(slot),
            );
            status.apply_lag += group.commit().0 - hot.applied.0;
        }
    }

    /// Whether a replica is no member only because it lost its configuration with its snapshot. A member that was removed before
    /// replicas had numbers has losses and no configuration too, but no old log and no leader.
    fn has_lost_configuration(&self, slot: u32) -> bool {
        let group = &self.raft[slot as usize];
        let is_hosted = match self.parts.groups.table().is_dynamic(slot) {
            true => !self.parts.groups.is_vacant(slot),
            false => self.dynamic.is_log_untouched(slot) || group.leader().is_some(),
        };
        is_hosted && group.lost().is_any()
    }

    pub(super) fn is_system(&self, at: usize) -> bool {
        is_system_group(self.parts.groups.id(at as u32))
    }

    /// One group's state.
    #[inline(never)]
    pub fn group_status(&self, slot: Slot) -> GroupStatus {
        let at = slot.0 as usize;
        GroupStatus {
            id: self.parts.groups.id(slot.0),
            raft: self.raft[at].report(),
            applied: self.parts.groups[slot.0].applied,
            unreadable: self.unreadable(slot),
            sessions: self.sessions.open(slot.0) as u32,
            snapshot: self.snapshot_status(slot),
            transfers: self.transfer_status(slot),
            preferred_leader: self.parts.balancer.preferred(slot.0),
            heard_nanos_ago: self.heard_nanos_ago(slot),
            history: self.raft[at]
                .history()
                .map(|entry| (self.parts.now.since(entry.at).as_nanos() as u64, entry))
                .collect(),
        }
    }

    /// The first range of a group's entries that the log cannot read. Cheap.
    pub fn unreadable(&self, slot: Slot) -> Option<(LogIndex, LogIndex)> {
        let ranges = self.parts.log.wal().damaged_ranges(self.parts.groups[slot.0].stream);
        ranges.first().map(|(first, last)| (LogIndex(*first), LogIndex(*last)))
    }

    /// The digest of a group's state. Blocks the core for a time proportional to the state's size.
    /// A machine on disk needs [`Core::request_digest`] instead.
    #[inline(never)]
    pub fn group_digest(&self, slot: Slot) -> GroupDigest {
        let applied = self.parts.groups[slot.0].applied;
        GroupDigest { applied, digest: self.machine.digest(slot.0) ^ self.sessions.digest(slot.0) }
    }

    /// How long ago the peers that share a group were heard: the shortest of each node's links.
    fn heard_nanos_ago(&self, slot: Slot) -> Vec<(NodeId, u64)> {
        let mut heard: Vec<(NodeId, u64)> = Vec::new();
        for link in self.parts.peers.iter().filter(|link| link.is_up() && link.shares(slot.0)) {
            let Some(at) = link.heard_at() else { continue };
            let ago = self.parts.now.since(at).as_nanos() as u64;
            match heard.iter_mut().find(|(node, _)| *node == link.node()) {
                Some((_, shortest)) => *shortest = ago.min(*shortest),
                None => heard.push((link.node(), ago)),
            }
        }
        heard
    }

    /// This node and those that were heard recently. A live leader is among them; a group keeps naming a dead one until it notices.
    pub(in crate::core) fn heard_nodes(&self) -> Vec<NodeId> {
        let heard = self.parts.peers.iter().filter(|link| link.is_heard(self.parts.now));
        std::iter::once(self.parts.me).chain(heard.map(|link| link.node())).collect()
    }

    /// Adds the groups that this core leads to `led`. Also adds those that have `member`, or are about to, to `with_member`.
    pub fn led_groups(&self, member: NodeId, led: &mut Vec<GroupId>, with_member: &mut Vec<GroupId>) {
        for (id, group) in
            self.parts.groups.ids().iter().zip(&self.raft).filter(|(_, group)| group.is_leader())
        {
            led.push(*id);
            if has_member(group, member) {
                with_member.push(*id);
            }
        }
    }

    /// The groups that have `member`, as far as this core knows. It learns late about groups that others lead.
    pub fn groups_with_member(&self, member: NodeId) -> impl Iterator<Item = GroupId> {
        let groups = self.parts.groups.ids().iter().zip(&self.raft);
        groups
            .filter(move |(id, group)| {
                !is_system_group(**id) && group.is_member() && has_member(group, member)
            })
            .map(|(id, _)| *id)
    }

    /// All groups of the core, by slot, added to `list`.
    pub fn group_list(&self, list: &mut Vec<GroupSummary>) {
        let heard = self.heard_nodes();
        let slots =
            (0..self.raft.len()).filter(|&at| !self.parts.groups.is_vacant(at as u32) && !self.is_system(at));
        list.extend(slots.map(|at| self.group_summary(at, &heard)));
    }

    /// Like [`Core::group_list`], but with an item for every slot, whether or not it has a replica.
    pub fn slot_list(&self, list: &mut Vec<GroupSummary>) {
        let heard = self.heard_nodes();
        list.extend((0..self.raft.len()).map(|at| self.group_summary(at, &heard)));
    }

    /// The group in each slot. A free slot has group 0.
    pub fn slot_groups(&self) -> &[GroupId] {
        self.parts.groups.ids()
    }

    /// The number that tells a group's messages from those of another group with the same id or slot.
    pub fn creation_id(&self, slot: Slot) -> u32 {
        self.parts.groups[slot.0].creation_id
    }

    pub(super) fn group_summary(&self, at: usize, heard: &[NodeId]) -> GroupSummary {
        let group = &self.raft[at];
        GroupSummary {
            id: self.parts.groups.id(at as u32),
            role: group.role(),
            term: group.term(),
            leader: if heard.contains(&group.leader()) { group.leader() } else { NodeId::NONE },
            commit: group.commit(),
            applied: self.parts.groups[at as u32].applied,
            last: group.last_index(),
            durable: group.durable(),
        }
    }

    /// Counters since the core opened.
    pub fn counters(&self) -> Counters {
        self.parts.counters
    }

    /// The group's leader; `NONE` if unknown. Cheap.
    pub fn leader_of(&self, slot: Slot) -> NodeId {
        self.raft[slot.0 as usize].leader()
    }

    /// Whether any core of `node` was heard recently, healthy or not. If not, a leader on that node may be dead.
    pub fn hears(&self, node: NodeId) -> bool {
        self.parts.peers.iter().any(|link| link.node() == node && link.is_heard(self.parts.now))
    }

    /// Whether this node leads the group.
    pub fn is_leader(&self, slot: Slot) -> bool {
        self.raft[slot.0 as usize].is_leader()
    }

    /// The last index applied on this node.
    pub fn applied(&self, slot: Slot) -> LogIndex {
        self.parts.groups[slot.0].applied
    }

    /// The log, for queries.
    pub fn log(&self) -> &Wal<D> {
        self.parts.log.wal()
    }

    /// The term of an entry; `None` if it is compacted or beyond the end of the log.
    pub fn term_at(&self, slot: Slot, index: LogIndex) -> Option<Term> {
        self.raft[slot.0 as usize].term_at(index)
    }

    /// A group's configuration in force, and its index.
    pub fn membership(&self, slot: Slot) -> (&Membership, LogIndex) {
        let group = &self.raft[slot.0 as usize];
        (group.membership(), group.membership_index())
    }

    /// A group's newest configuration that is known to be committed, and its index.
    pub fn committed_membership(&self, slot: Slot) -> (&Membership, LogIndex) {
        let (index, membership) = self.raft[slot.0 as usize].committed_membership();
        (membership, index)
    }

    /// This node's replica of a group, and the lowest replica number that it may still have.
    pub fn replica(&self, slot: Slot) -> (ReplicaNumber, ReplicaNumber) {
        let replica = self.parts.groups.replica(slot.0);
        (replica.number, replica.lowest)
    }

    /// This core.
    pub fn id(&self) -> CoreId {
        self.id
    }

    /// Whether the log had no space even for a term, a vote or a leader's no-op. The affected groups are inactive until it has.
    pub fn holds_unwritten(&self) -> bool {
        self.parts.log.has_unwritten()
    }

    /// The number of entries evicted from the cache, and of failed reads of the log.
    pub fn cache_evictions_and_read_errors(&self) -> (u64, u64) {
        let usage = self.parts.log.usage();
        (usage.evictions, usage.read_errors)
    }
}

/// Whether a group has a node as a member, or is about to.
fn has_member(group: &Group, member: NodeId) -> bool {
    let named = |membership: &Membership| membership.members().any(|node| node == member);
    named(group.membership()) || named(group.committed_membership().1)
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// The usage of every bounded resource. The cost depends only on the number of links.
    pub fn resource_usage(&self) -> [ResourceUsage; 8] {
        let (parts, settings) = (&self.parts, &self.parts.settings);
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
