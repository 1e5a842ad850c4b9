//! What a core tells about itself.

use std::ops::Range;

use logdrive_shard::{Group, GroupId, LogIndex, Membership, NodeId, ReplicaNumber, Role, Term};
use logdrive_wal::{Disk, Health, Wal};

use super::types::{CoreStatus, GroupDigest, GroupStatus, GroupSummary, Slot};
use super::{Core, CoreId};
use crate::api::StateMachine;

/// A log that refuses a proposal of this size counts as out of space.
const LARGE_BYTES: u32 = 64 << 10;

/// Groups that have stopped, with the reason, in the status of a core.
const STOPPED_TOLD_MAX: usize = 8;

/// Counters of a core since it opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Steps of groups: an idle core makes none.
    pub steps: u64,
    /// Entries applied.
    pub applied: u64,
    /// Proposals taken.
    pub proposals: u64,
    /// Reads taken.
    pub reads: u64,
    /// Of these, served under a lease.
    pub lease_reads: u64,
    /// Requests that met a bound.
    pub busy: u64,
    /// Frames from peers.
    pub frames_in: u64,
    /// Frames to peers.
    pub frames_out: u64,
    /// Frames and messages that were not for this boot, this group, or from a peer that has no part in it.
    pub ignored: u64,
    /// Messages to peers dropped: the link went down or was full.
    pub dropped: u64,
    /// Times that an append waited for a slow peer.
    pub held_back: u64,
    /// Appends of leaders that were not taken for want of space or because too much waits for the log.
    pub appends_refused: u64,
    /// Entries that had to be read back from the log.
    pub cold_entries: u64,
    /// Times that the log asked a group to give up old entries.
    pub log_pressure: u64,
    /// Groups of which the disk lost entries while the core ran, and got them all back.
    pub healed: u64,
    /// Groups that this core gave up because its node is no member of them any more.
    pub retired: u64,
    /// Times that the state machine panicked at an entry and was made anew.
    pub panics: u64,
    /// Linearizable reads that were ended because they got no further.
    pub reads_given_up: u64,
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Counts over all groups: takes time in their number.
    pub fn status(&self) -> CoreStatus {
        let mut status = self.status_without_roles();
        self.count_roles(0..self.groups.len(), &mut status);
        status
    }

    /// The status before [`Core::count_roles`].
    pub(super) fn status_without_roles(&self) -> CoreStatus {
        let counters = self.io.counters;
        let (space, stats) = (self.io.wal.space(), self.io.wal.stats());
        let (files, snapshots) = (self.snapshots.store.stats(), self.snapshot_counters());
        let transfers = self.transfer_counters();
        let is_refusing = *self.io.wal.health() == Health::OutOfSpace
            || self.refuses_proposals_of(self.io.settings.payload_bytes_max.min(LARGE_BYTES));
        CoreStatus {
            core: self.core.0,
            groups: self.groups.len() as u32,
            applied: counters.applied,
            proposals: counters.proposals,
            reads: counters.reads,
            busy: counters.busy,
            log_used_bytes: space.used_bytes,
            log_budget_bytes: space.budget_bytes,
            log_out_of_space: is_refusing,
            log_held_by: self.log_held_by(is_refusing),
            log_writes: stats.writes,
            log_write_bytes: stats.write_bytes,
            log_records: stats.records,
            cache_bytes: self.io.cache.bytes(),
            frames_in: counters.frames_in,
            frames_out: counters.frames_out,
            links_alive: self.io.links.iter().filter(|link| link.contact).count() as u32,
            draining: self.io.draining,
            making_way: self.io.makes_way,
            disk_failing: self.io.heal.failing,
            stopped: self.stops.count(),
            stopped_at: self.stops.failures().take(STOPPED_TOLD_MAX).map(ToString::to_string).collect(),
            snapshots: files.files,
            snapshot_bytes: files.file_bytes,
            snapshots_written: snapshots.written,
            snapshots_failed: snapshots.failed,
            snapshots_failing: self.snapshots_failing(),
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

    /// Adds the roles and lags of some groups to a status.
    pub(super) fn count_roles(&self, slots: Range<usize>, status: &mut CoreStatus) {
        let heard = self.heard_nodes();
        for at in slots {
            let (slot, group, lane) = (at as u32, &self.groups[at], &self.io.lanes[at]);
            if !group.is_member() {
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
                (group.lost().is_any() && !group.membership().is_empty()) || self.io.heal.is_wounded(slot),
            );
            status.apply_lag += group.commit().0 - lane.applied.0;
        }
    }

    /// One group's state.
    pub fn group_status(&self, slot: Slot) -> GroupStatus {
        let at = slot.0 as usize;
        GroupStatus {
            id: self.ids[at],
            raft: self.groups[at].report(),
            applied: self.io.lanes[at].applied,
            unreadable: self.unreadable(slot),
            stopped: self.apply_failure(slot).cloned(),
            sessions: self.sessions.open(slot.0) as u32,
            snapshot: self.snapshot_status(slot),
            transfers: self.transfer_status(slot),
            preferred_leader: self.io.preferred[at],
            heard_nanos_ago: self.heard_nanos_ago(slot),
            history: self.groups[at]
                .history()
                .map(|entry| (self.io.now.since(entry.at).as_nanos() as u64, entry))
                .collect(),
        }
    }

    /// The first entries of a group that its log has and cannot read; cheap.
    pub fn unreadable(&self, slot: Slot) -> Option<(LogIndex, LogIndex)> {
        let ranges = self.io.wal.damaged_ranges(self.io.lanes[slot.0 as usize].stream);
        ranges.first().map(|(first, last)| (LogIndex(*first), LogIndex(*last)))
    }

    /// The digest of a group's state. Takes time in its size: whatever else the core does waits for it.
    pub fn group_digest(&self, slot: Slot) -> GroupDigest {
        let applied = self.io.lanes[slot.0 as usize].applied;
        GroupDigest { applied, digest: self.machine.digest(slot.0) ^ self.sessions.digest(slot.0) }
    }

    /// How long ago the peers that share a group were heard: the shortest of each node's links.
    fn heard_nanos_ago(&self, slot: Slot) -> Vec<(NodeId, u64)> {
        let mut heard: Vec<(NodeId, u64)> = Vec::new();
        for link in self.io.links.iter().filter(|link| link.up && link.shared.has(slot.0)) {
            let Some(at) = link.heard_at() else { continue };
            let ago = self.io.now.since(at).as_nanos() as u64;
            match heard.iter_mut().find(|(node, _)| *node == link.node) {
                Some((_, shortest)) => *shortest = ago.min(*shortest),
                None => heard.push((link.node, ago)),
            }
        }
        heard
    }

    /// This node, and those that were heard lately: whoever leads is one of them. Until a group notices that its leader is gone it goes on to
    /// name it.
    pub(super) fn heard_nodes(&self) -> Vec<NodeId> {
        let heard = self.io.links.iter().filter(|link| link.is_heard(self.io.now));
        std::iter::once(self.io.me).chain(heard.map(|link| link.node)).collect()
    }

    /// Groups that this core leads, added to `led`; those that have a node as a member, or are about to, to `with_member` as well.
    pub fn led_groups(&self, member: NodeId, led: &mut Vec<GroupId>, with_member: &mut Vec<GroupId>) {
        for (id, group) in self.ids.iter().zip(&self.groups).filter(|(_, group)| group.is_leader()) {
            led.push(*id);
            if has_member(group, member) {
                with_member.push(*id);
            }
        }
    }

    /// Groups that have a node as a member, as far as this core knows: it is told late about those that others lead.
    pub fn groups_with_member(&self, member: NodeId) -> impl Iterator<Item = GroupId> {
        let groups = self.ids.iter().zip(&self.groups);
        groups.filter(move |(_, group)| group.is_member() && has_member(group, member)).map(|(id, _)| *id)
    }

    /// All groups of the core, by slot, added to `list`.
    pub fn group_list(&self, list: &mut Vec<GroupSummary>) {
        let heard = self.heard_nodes();
        list.extend((0..self.groups.len()).map(|at| self.group_summary(at, &heard)));
    }

    pub(super) fn group_summary(&self, at: usize, heard: &[NodeId]) -> GroupSummary {
        let group = &self.groups[at];
        GroupSummary {
            id: self.ids[at],
            role: group.role(),
            term: group.term(),
            leader: if heard.contains(&group.leader()) { group.leader() } else { NodeId::NONE },
            commit: group.commit(),
            applied: self.io.lanes[at].applied,
            last: group.last_index(),
            durable: group.durable(),
        }
    }

    /// Counters since the core opened.
    pub fn counters(&self) -> Counters {
        self.io.counters
    }

    /// Who leads the group, cheap. `NONE` if unknown.
    pub fn leader_of(&self, slot: Slot) -> NodeId {
        self.groups[slot.0 as usize].leader()
    }

    /// Whether a core of another node was heard lately, well or not. What is known to lead there may otherwise be dead.
    pub fn hears(&self, node: NodeId) -> bool {
        self.io.links.iter().any(|link| link.node == node && link.is_heard(self.io.now))
    }

    /// Whether this node leads the group.
    pub fn is_leader(&self, slot: Slot) -> bool {
        self.groups[slot.0 as usize].is_leader()
    }

    /// Applied here up to this index.
    pub fn applied(&self, slot: Slot) -> LogIndex {
        self.io.lanes[slot.0 as usize].applied
    }

    /// The log, to be looked at.
    pub fn log(&self) -> &Wal<D> {
        &self.io.wal
    }

    /// The term of an entry, if the group knows it: of what was compacted or is behind the end it does not.
    pub fn term_at(&self, slot: Slot, index: LogIndex) -> Option<Term> {
        self.groups[slot.0 as usize].term_at(index)
    }

    /// A group's configuration in force, and its index.
    pub fn membership(&self, slot: Slot) -> (&Membership, LogIndex) {
        let group = &self.groups[slot.0 as usize];
        (group.membership(), group.membership_index())
    }

    /// Which replica of a group lives here, and the lowest that may from now on.
    pub fn replica(&self, slot: Slot) -> (ReplicaNumber, ReplicaNumber) {
        let replica = &self.io.replicas[slot.0 as usize];
        (replica.number, replica.lowest)
    }

    /// This core.
    pub fn id(&self) -> CoreId {
        self.core
    }

    /// Whether the log had no space even for a term, a vote or the no-op of a leader: the groups concerned take part in
    /// nothing until it has.
    pub fn holds_unwritten(&self) -> bool {
        !self.io.unwritten.is_empty()
    }

    /// Entries that the cache gave up because of its bound, and reads of the log that failed.
    pub fn cache_evictions_and_read_errors(&self) -> (u64, u64) {
        (self.io.cache.evictions(), self.io.loads.errors())
    }
}

/// Whether a group has a node as a member, or is about to.
fn has_member(group: &Group, member: NodeId) -> bool {
    let named = |membership: &Membership| membership.members().any(|node| node == member);
    named(group.membership()) || named(group.committed_membership().1)
}
