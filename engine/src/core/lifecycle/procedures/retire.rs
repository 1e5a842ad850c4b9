//! Retiring the groups that this node was removed from, so that they pin no log space and no memory.
//!
//! # Numbered replicas
//!
//! A committed configuration removes a replica for good if it does not name it, and it or an earlier configuration issued the replica's number. A
//! removal that is truncated removes nothing, and neither does a configuration from before the member was added.
//! The node first writes a **tombstone**: the lowest replica number still allowed here, term and vote, and the configuration. Only when that
//! is durable are the log and the snapshots deleted. They are named by life (`base/generation.rs`), so a late deletion never hits the next
//! replica. From then on this node neither votes nor acknowledges for the group. A later replica inherits the term and starts empty.
//!
//! # Members without numbers
//!
//! While some nodes do not support replica numbers, a removed member keeps its log for a while: it may be added again, or may not have heard
//! yet that its removal is committed. Then the group is reset, as on a node that was never a member. Term and vote are kept, because others
//! may still rely on them.
//!
//! **The end of the log** is kept too. A member that missed the removal still counts this node's vote, and with an empty log this node would vote for
//! a candidate that lacks committed entries. With the old end as a floor ([`Lost::log`](logdrive_shard::Lost::log)), it refuses the same
//! candidates as it would have with its log.

use std::time::Duration;

use logdrive_shard::{
    Group, HardState, LogEnd, LogIndex, LogState, Lost, Membership, NodeId, ReplicaNumber, Setup,
};
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::base::replica::{CommittedMembership, LEVEL_WITH_REPLICAS, LocalReplica};
use crate::core::base::slot::SlotFlags;
use crate::core::state::Core;
use crate::mutant;

/// The most retirements in one turn. Each writes a record and sends a message on every link.
const RETIRED_PER_TURN: usize = 64;
/// Work in progress that delays a group's retirement.
const BUSY: [SlotFlags; 4] =
    [SlotFlags::UNWRITTEN, SlotFlags::READING_TO_SEND, SlotFlags::HAS_READS, SlotFlags::CREATING];

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// How long a removed member keeps its data.
    fn retention_period(&self) -> Duration {
        (self.config.election_base + self.config.election_spread) * 8
    }

    /// Queues a group for retirement if this node is not a member.
    pub(in crate::core) fn maybe_retire(&mut self, slot: u32) {
        let group = &self.raft[slot as usize];
        let is_removed = !group.membership().is_empty() && !group.is_member();
        if is_removed {
            let at = self.parts.now.after(self.retention_period());
            self.retirements.queue(&mut self.parts.groups, at, slot);
        }
    }

    /// A peer reported a committed configuration that retires this replica. Only local work in progress can delay that now.
    pub(in crate::core) fn on_removal_reported(&mut self, slot: u32, committed: CommittedMembership) {
        // The members of a removed group can still elect a leader until they have retired.
        let leads_again = committed.1.is_removal() && self.raft[slot as usize].is_leader();
        if self.retirements.report_removal(slot, committed) || leads_again {
            self.step(slot, |group, env| group.on_removed(env));
            self.end_step(slot);
        }
        self.retirements.expedite(&mut self.parts.groups, slot);
    }

    pub(in crate::core) fn retire_when_due(&mut self) {
        let mut postponed = Vec::new();
        for _ in 0..RETIRED_PER_TURN {
            let Some(slot) = self.retirements.pop_due(&mut self.parts.groups, self.parts.now) else { break };
            if self.is_removal_final(slot) {
                // The leader may have given them an index that it will never replicate to this member.
                self.parts.requests.fail_all_reads(&mut self.parts.groups, slot);
            }
            let is_done = self.is_retirable(slot) && self.retire(slot);
            if !is_done && self.retirements.reported_removal(slot).is_some() {
                postponed.push(slot);
            } else if !is_done {
                // Check again later, unless this node is a member again.
                self.maybe_retire(slot);
            }
        }
        for slot in postponed {
            let at = self.parts.now.after(self.config.heartbeat_interval);
            self.retirements.postpone(&mut self.parts.groups, at, slot);
        }
    }

    /// Whether the removal is final.
    fn is_removal_final(&self, slot: u32) -> bool {
        let group = &self.raft[slot as usize];
        if group.is_leader() {
            return false;
        }
        if self.retirements.reported_removal(slot).is_some() || self.retired_by(slot).is_some() {
            return true;
        }
        // With replica numbers, a configuration that does not name this replica may predate its addition.
        !group.membership().is_empty()
            && !group.is_member()
            && self.level < LEVEL_WITH_REPLICAS
            && group.membership_is_settled()
            && group.membership_index() <= group.commit()
    }

    /// The committed configuration that retires this replica, if it is in the local log.
    fn retired_by(&self, slot: u32) -> Option<(LogIndex, &Membership)> {
        let number = self.parts.groups.replica(slot).number;
        let committed = self.raft[slot as usize].committed_membership();
        Some(committed).filter(|(_, membership)| {
            membership.retires(self.parts.me, number)
                || (mutant::BURIED_UNCOMMITTED.on()
                    && !membership.is_empty()
                    && !self.raft[slot as usize].is_member())
        })
    }

    /// Whether the removal is final, and the group has no work in progress.
    fn is_retirable(&self, slot: u32) -> bool {
        let (group, hot) = (&self.raft[slot as usize], &self.parts.groups[slot]);
        // A numbered replica may retire while in doubt: the next replica inherits the doubt.
        let is_retired = self.retirements.reported_removal(slot).is_some() || self.retired_by(slot).is_some();
        let has_applied = (hot.applied == group.applicable() || hot.flags.has(SlotFlags::STOPPED))
            && !hot.flags.has(SlotFlags::APPLY)
            && !hot.flags.has(SlotFlags::READING_TO_APPLY);
        // No peer may be left to repair the entries, and they would pin the log for ever.
        let cannot_apply = is_retired && self.parts.repairs.is_damaged(slot);
        self.is_removal_final(slot)
            && (is_retired || !group.hard_state().lost.state)
            && group.durable() == group.last_index()
            && (has_applied || cannot_apply)
            && BUSY.iter().all(|flag| !hot.flags.has(*flag))
    }

    /// Discards the group. Returns false if the log has no room for that now.
    pub(in crate::core) fn retire(&mut self, slot: u32) -> bool {
        let at = slot as usize;
        let retired_by = self.retired_by(slot).map(|(index, membership)| (index, membership.clone()));
        let retired_by = self.retirements.reported_removal(slot).cloned().or(retired_by);
        let (state, replica) = match retired_by {
            _ if mutant::RETIRED_FORGETS_VOTE.on() => (HardState::default(), LocalReplica::FIRST),
            None => (self.state_without_log(at), self.parts.groups.replica(slot).clone()),
            Some(committed) => {
                let lowest = match mutant::TOMBSTONE_FORGOTTEN.on() {
                    true => ReplicaNumber::FIRST,
                    false => committed.1.lowest_number(self.parts.me),
                };
                let state = self.raft[at].hard_state();
                let lost = Lost { log: None, state: state.lost.state };
                let state = HardState { commit: LogIndex(0), lost, ..state };
                let number = ReplicaNumber::NONE;
                (state, LocalReplica { number, lowest, retired_by: Some(Box::new(committed)) })
            }
        };
        if !self.reset_group(slot, state, replica) {
            return false;
        }
        self.retirements.on_retired(slot);
        self.parts.counters.retired += 1;
        let group = self.parts.groups.id(slot);
        tracing::info!(%group, "this node is no longer a member of the group; discarding its log and state");
        self.announce(slot);
        true
    }

    /// The hard state to keep when the log is discarded: term, vote, and the log's end as a floor.
    fn state_without_log(&self, at: usize) -> HardState {
        let group = &self.raft[at];
        let (state, index) = (group.hard_state(), group.last_index());
        let end = LogEnd { term: group.term_at(index).unwrap_or(state.term), index };
        let floor = match mutant::RETIRED_FORGETS_LOG.on() {
            true => None,
            false => state.lost.log.max(Some(end)),
        };
        HardState { commit: LogIndex(0), lost: Lost { log: floor, ..state.lost }, ..state }
    }

    /// Resets the group to an empty `replica`. Returns false if the log has no room for that now.
    pub(super) fn reset_group(&mut self, slot: u32, state: HardState, replica: LocalReplica) -> bool {
        let at = slot as usize;
        let last = self.last_stored_index(slot);
        if !self.parts.log.begin_generation(&mut self.parts.groups, slot, last, state, &replica) {
            return false;
        }
        self.on_log_discarded(slot);
        self.parts.groups[slot].applied = LogIndex(0);
        self.parts.balancer.clear_preferred(slot);
        self.parts.requests.abandon_transfers(slot);
        self.parts.requests.abort_proposals_from(&mut self.parts.groups[slot], LogIndex(1));
        self.guard.resume(&mut self.parts.groups, slot);
        self.machine.forget(slot);
        self.sessions.forget(slot);
        self.forget_snapshots(slot);
        self.forget_on_disk(slot);
        // A new replica has promised nothing, so it can vote when its leader hands over at the end of a move. Its predecessor's
        // promises ended with the committed removal: no leader that counts on them still has a lease. A node that has just started,
        // or has lost its state, may have been this replica before.
        let is_new =
            replica.number.is_some() && !state.lost.state && !self.promises.may_be_bound(self.parts.now);
        let setup = Setup {
            me: self.parts.me,
            memberships: &[],
            hard_state: state,
            log: &LogState { first: LogIndex(1), ..LogState::default() },
            applied: LogIndex(0),
            fresh: is_new,
            preferred_leader: NodeId::NONE,
            priorities: &self.parts.settings.priorities,
        };
        let number = replica.number;
        self.parts.groups.set_replica(slot, replica);
        let group = Group::of_replica(self.parts.now, &self.config, &mut self.random, &setup, number);
        let before = std::mem::replace(&mut self.raft[at], group);
        self.raft[at].begin_epoch_after(before.epoch());
        self.parts.groups.queue_leader_change(slot);
        self.enable_replica_numbers(slot);
        self.update_routes(slot);
        if self.level >= LEVEL_WITH_REPLICAS {
            self.on_replica_changed(slot);
        }
        true
    }
}
