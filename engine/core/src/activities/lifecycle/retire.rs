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
//! # The last copy
//!
//! If the nodes that a group has moved to are lost, a removed replica is all that a recovery can continue from. So it stays while none of
//! its successors is heard. One that is heard may have passed the group on, so it also stays for a while once a recovery has counted on it.
//! Once a recovery has fenced it, it stays until it hears of the new history, also across restarts.
//! All of this ends when a recovery finds the group alive, or a member invites the next replica.
//! Keys that have left the group need a proof of their own (`proof.rs`).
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
    Group, HardState, Intent, LogEnd, LogIndex, LogState, Lost, Membership, NodeId, ReplicaNumber, Setup,
};

use super::handler::LifecycleHandler;
use super::proof::is_remnant;
use crate::activities::merges::in_place::{is_awaited, is_bypassed};
use crate::activities::merges::watches::outlives_merge;
use crate::activities::snapshots::cancel::{abandon_digest, forget_snapshots};
use crate::api::StateMachine;
use crate::base::replica::{LEVEL_WITH_REPLICAS, LocalReplica};
use crate::base::slot::SlotFlags;
use crate::consensus::announce::announce;
use crate::consensus::hosting::maybe_retire;
use crate::consensus::identity::UNBORN;
use crate::consensus::numbers::enable_replica_numbers;
use crate::consensus::schedule::{last_stored_index, on_log_discarded, on_replica_changed};
use crate::consensus::step::update_routes;
use crate::mutant;
use crate::owners::groups::Groups;
use crate::owners::lifecycle::proofs::Proof;
use crate::owners::lifecycle::retirements::Need;
use crate::wire::owners::LEVEL_WITH_PROOFS;

/// The most retirements in one turn. Each writes a record and sends a message on every link.
const RETIRED_PER_TURN: usize = 64;

/// How long an operator has between the plan of a recovery and its execution.
const KEPT_FOR_RECOVERY: Duration = Duration::from_secs(3600);

/// Work in progress that delays a group's retirement.
const BUSY: [SlotFlags; 4] =
    [SlotFlags::UNWRITTEN, SlotFlags::READING_TO_SEND, SlotFlags::HAS_READS, SlotFlags::CREATING];

impl LifecycleHandler<'_> {
    pub(crate) fn retire_when_due(&mut self) {
        let mut postponed = Vec::new();
        for _ in 0..RETIRED_PER_TURN {
            let Some(slot) = self.parts.retirements.pop_due(&mut self.parts.groups, self.parts.now) else {
                break;
            };
            self.release_if_taken_over(slot);
            if self.is_removal_final(slot) {
                // The leader may have given them an index that it will never replicate to this member.
                self.parts.requests.fail_all_reads(&mut self.parts.groups, slot);
            }
            let is_done = self.is_retirable(slot)
                && self.prove_retirement(slot).is_some_and(|proof| self.retire(slot, proof));
            if !is_done && self.parts.retirements.reported_removal(slot).is_some() {
                postponed.push(slot);
            } else if !is_done {
                // Check again later, unless this node is a member again.
                maybe_retire(self.parts, self.rafts, slot);
            }
        }
        for slot in postponed {
            let at = self.parts.now.after(self.parts.config.heartbeat_interval);
            self.parts.retirements.postpone(&mut self.parts.groups, at, slot);
        }
    }

    /// Why a removed replica may go now.
    fn prove_retirement(&mut self, slot: u32) -> Option<Proof> {
        if self.may_be_last_copy(slot) {
            if self.parts.retirements.searches.get(&slot).is_some_and(|search| !search.is_invited) {
                self.parts.retirements.searches.remove(&slot);
            }
            // One that waits only for a recovery's plan to lapse is no finding.
            let has_lapsed = |need| matches!(need, Need::Until(end) if end <= self.parts.now);
            if self.parts.retirements.need(slot).is_none_or(has_lapsed) {
                self.parts.retirements.kept.entry(slot).or_insert(self.parts.now);
            }
            return None;
        }
        if self.is_awaited(slot) || self.is_bypassed(slot) || self.has_too_many_searches(slot) {
            return None;
        }
        if self.removal(slot).is_some_and(|(index, _)| index > UNBORN) && self.awaits_seed(slot) {
            self.parts.retirements.kept.entry(slot).or_insert(self.parts.now);
            return None;
        }
        let removal = self.removal(slot).filter(|_| !mutant::RETIRES_UNPROVEN.on());
        let Some((index, members)) = removal.map(|(index, members)| (index, members.clone())) else {
            return Some(Proof::Group);
        };
        if is_remnant(self.parts, slot)
            && (self.has_replays() || members.merged_into().is_some_and(|heir| self.may_be_replaying(heir)))
        {
            return None;
        }
        let is_dead_end = self.parts.retirements.searches.get(&slot).is_some_and(|search| search.is_dead_end);
        // A recovery may continue from a replica that it has fenced, so only it lets that one go.
        let proof = match is_dead_end && !self.rafts[slot as usize].is_fenced() {
            true => self.prove_or_set_aside(slot, (index, &members)),
            false => self.prove(slot, (index, &members)),
        };
        if proof.is_none() {
            self.parts.retirements.kept.entry(slot).or_insert(self.parts.now);
        }
        proof.filter(|_| members.merged_into().is_none() || !self.awaits_heirs(slot))
    }

    /// The latest known configuration that has removed this replica.
    fn removal(&self, slot: u32) -> Option<(LogIndex, &Membership)> {
        let reported =
            self.parts.retirements.reported_removal(slot).map(|(index, members)| (*index, members));
        let known =
            retired_by(self.rafts, &self.parts.groups, self.parts.me, slot).into_iter().chain(reported);
        known.max_by_key(|(index, members)| (members.is_removal(), *index))
    }

    /// The same, if the group goes on.
    fn successors(&self, slot: u32) -> Option<&Membership> {
        self.removal(slot).map(|(_, latest)| latest).filter(|latest| !latest.is_removal())
    }

    fn may_be_last_copy(&self, slot: u32) -> bool {
        let raft = &self.rafts[slot as usize];
        let Some(successors) = self.successors(slot).filter(|_| raft.last_index() > LogIndex(0)) else {
            return matches!(self.parts.retirements.need(slot), Some(Need::Until(end)) if self.parts.now < end);
        };
        let mut heard = self.parts.peers.iter().filter(|link| link.in_contact());
        match self.parts.retirements.need(slot) {
            _ if raft.is_being_refounded() => true,
            Some(Need::Ended) => false,
            Some(Need::Until(end)) if self.parts.now < end => true,
            _ if self.removal(slot).is_some_and(|(index, _)| self.is_fenced_above(slot, index)) => true,
            _ => !heard.any(|link| successors.is_voter(link.node()) || link.leads(slot)),
        }
    }

    /// Whether a recovery has fenced the replica, and `index` is not from the history that begins at its floor.
    pub(super) fn is_fenced_above(&self, slot: u32, index: LogIndex) -> bool {
        let raft = &self.rafts[slot as usize];
        let floor = raft.lost().log.filter(|_| raft.is_fenced() && !mutant::FENCED_REPLICA_RETIRES.on());
        floor.is_some_and(|floor| index < floor.index)
    }

    /// The intents that may say how the group has ended.
    pub(super) fn ends(&self, slot: u32) -> [Option<Intent>; 2] {
        let reported = self.parts.retirements.reported_removal(slot).map(|(_, members)| members);
        [reported, Some(self.rafts[slot as usize].committed_membership().1)].map(|end| end?.intent().cloned())
    }

    /// Whether the replica has ended in a merge that has yet to take its data over on this node.
    pub(super) fn is_awaited(&mut self, slot: u32) -> bool {
        let (ends, raft) = (self.ends(slot), &self.rafts[slot as usize]);
        ends.iter().map(Option::as_ref).any(|end| {
            is_awaited(self.parts, raft, self.backend, slot, end)
                || outlives_merge(self.parts, raft, slot, end)
        }) || (ends.iter().any(|end| matches!(end, Some(Intent::Merged { .. }))) && self.awaits_heirs(slot))
    }

    /// Whether a recovery has ended that wait, and has yet to say if the data is needed.
    fn is_bypassed(&mut self, slot: u32) -> bool {
        let (ends, raft) = (self.ends(slot), &self.rafts[slot as usize]);
        let need = self.parts.retirements.need(slot);
        let is_kept = need != Some(Need::Ended)
            && !mutant::BYPASSED_RANGE_REMOVED.on()
            && ends.iter().any(|end| is_bypassed(self.parts, raft, self.backend, slot, end.as_ref()));
        if is_kept && need.is_none() {
            self.parts.retirements.set_need(slot, Need::Until(self.parts.now));
            tracing::warn!(
                group = %self.parts.groups.id(slot),
                "keeping a merged group, whose neighbour may lack its rows here; if it stays after a recovery, repeat `logdrive recover`"
            );
        }
        is_kept
    }

    /// Keeps such a replica for a recovery that has seen it, which may end the wait without the merge. Returns whether it is one.
    pub(super) fn keep_if_awaited(&mut self, slot: u32) -> bool {
        let is_awaited = self.is_awaited(slot);
        if is_awaited {
            self.parts.retirements.set_need(slot, Need::Until(self.parts.now.after(KEPT_FOR_RECOVERY)));
        }
        is_awaited
    }

    /// Keeps a removed replica that a recovery has seen. Returns whether it is one.
    pub(super) fn keep_for_recovery(&mut self, slot: u32) -> bool {
        let is_removed = (self.successors(slot).is_some() || self.is_bypassed(slot))
            && !self.rafts[slot as usize].is_being_refounded();
        if is_removed {
            self.parts.retirements.set_need(slot, Need::Until(self.parts.now.after(KEPT_FOR_RECOVERY)));
        }
        is_removed || self.parts.retirements.kept.contains_key(&slot)
    }

    /// Lets a removed replica retire, because its group has a later copy.
    pub(super) fn stop_keeping(&mut self, slot: u32) {
        if self.removal(slot).is_some() && !self.rafts[slot as usize].is_being_refounded() {
            self.parts.retirements.released.insert(slot);
        } else if let Some(search) = self.parts.retirements.searches.get_mut(&slot) {
            // A member lives on, so the order is only for its present state.
            search.proof.get_or_insert(Proof::Ordered);
        }
        let is_kept = self.successors(slot).is_some() || self.parts.retirements.need(slot).is_some();
        if is_kept && !self.rafts[slot as usize].is_being_refounded() {
            self.parts.retirements.set_need(slot, Need::Ended);
            self.parts.retirements.expedite(&mut self.parts.groups, slot);
        }
    }

    /// Whether the removal is final.
    pub(super) fn is_removal_final(&self, slot: u32) -> bool {
        let group = &self.rafts[slot as usize];
        // Until a refounding is committed, the removal that it overrules still counts as the latest.
        if group.is_leader()
            || (group.is_being_refounded() && self.parts.retirements.reported_removal(slot).is_none())
        {
            return false;
        }
        if self.parts.retirements.reported_removal(slot).is_some()
            || retired_by(self.rafts, &self.parts.groups, self.parts.me, slot).is_some()
        {
            return true;
        }
        // With replica numbers, a configuration that does not name this replica may predate its addition.
        !group.membership().is_empty()
            && !group.is_member()
            && self.parts.level < LEVEL_WITH_REPLICAS
            && group.membership_is_settled()
            && group.membership_index() <= group.commit()
    }

    /// Whether the removal is final, and the group has no work in progress.
    fn is_retirable(&self, slot: u32) -> bool {
        let (group, hot) = (&self.rafts[slot as usize], &self.parts.groups[slot]);
        // A numbered replica may retire while in doubt: the next replica inherits the doubt.
        let is_retired = self.parts.retirements.reported_removal(slot).is_some()
            || retired_by(self.rafts, &self.parts.groups, self.parts.me, slot).is_some();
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
    fn retire(&mut self, slot: u32, proof: Proof) -> bool {
        let at = slot as usize;
        let retired_by = retired_by(self.rafts, &self.parts.groups, self.parts.me, slot)
            .map(|(index, membership)| (index, membership.clone()));
        let retired_by = self.parts.retirements.reported_removal(slot).cloned().or(retired_by);
        let (state, replica) = match retired_by {
            _ if mutant::RETIRED_FORGETS_VOTE.on() => (HardState::default(), LocalReplica::FIRST),
            None => (state_without_log(self.rafts, at), self.parts.groups.replica(slot).clone()),
            Some(committed) => {
                let lowest = match mutant::TOMBSTONE_FORGOTTEN.on() {
                    true => ReplicaNumber::FIRST,
                    false => committed.1.lowest_number(self.parts.me),
                };
                let state = self.rafts[at].hard_state();
                let lost = Lost { log: None, state: state.lost.state };
                let state = HardState { commit: LogIndex(0), lost, ..state };
                let number = ReplicaNumber::NONE;
                let had_all_keys = self.parts.level >= LEVEL_WITH_PROOFS
                    && self.parts.retirements.had_all_keys(self.parts.groups.id(slot));
                (state, LocalReplica { number, lowest, retired_by: Some(Box::new(committed)), had_all_keys })
            }
        };
        if !self.reset_group(slot, state, replica, proof) {
            return false;
        }
        self.parts.retirements.forget(slot);
        self.parts.counters.retired += 1;
        let group = self.parts.groups.id(slot);
        tracing::info!(%group, ?proof, "this node is no longer a member of the group; discarding its log and state");
        announce(self.parts, self.rafts, slot);
        true
    }

    /// Discards the log and state of a replica that stays a member. Returns false if it has work in progress, or the log has no room.
    pub(super) fn empty_replica(&mut self, slot: u32) -> bool {
        let (group, flags) = (&self.rafts[slot as usize], self.parts.groups[slot].flags);
        let is_idle = !group.serves()
            && group.durable() == group.last_index()
            && BUSY
                .iter()
                .chain(&[SlotFlags::APPLY, SlotFlags::READING_TO_APPLY])
                .all(|flag| !flags.has(*flag));
        let (state, replica) =
            (state_without_log(self.rafts, slot as usize), self.parts.groups.replica(slot).clone());
        let is_emptied = is_idle && self.reset_group(slot, state, replica, Proof::Ordered);
        if is_emptied {
            announce(self.parts, self.rafts, slot);
        }
        is_emptied
    }

    /// Resets the group to an empty `replica`. Returns false if the log has no room for that now.
    pub(super) fn reset_group(
        &mut self,
        slot: u32,
        state: HardState,
        replica: LocalReplica,
        proof: Proof,
    ) -> bool {
        self.assert_proven(slot, proof);
        let at = slot as usize;
        let last = last_stored_index(self.rafts, &self.parts.dynamic, slot);
        if !self.parts.log.begin_generation(&mut self.parts.groups, slot, last, state, &replica) {
            return false;
        }
        on_log_discarded(&mut self.parts.dynamic, slot);
        self.parts.groups[slot].applied = LogIndex(0);
        self.parts.balancer.clear_preferred(slot);
        self.parts.requests.abandon_transfers(slot);
        self.parts.requests.abort_proposals_from(&mut self.parts.groups[slot], LogIndex(1));
        self.guard.resume(&mut self.parts.stops, &mut self.parts.groups, slot);
        self.machine.forget(slot);
        self.sessions.forget(slot);
        abandon_digest(self.machine, self.backend, self.snapshots, slot);
        forget_snapshots(self.parts, self.machine, self.snapshots, slot);
        self.store_handler().forget_on_disk(slot);
        // A new replica has promised nothing, so it can vote when its leader hands over at the end of a move. Its predecessor's
        // promises ended with the committed removal: no leader that counts on them still has a lease. A node that has just started,
        // or has lost its state, may have been this replica before.
        let is_new = replica.number.is_some()
            && !state.lost.state
            && !self.parts.promises.may_be_bound(self.parts.now);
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
        let mut group =
            Group::of_replica(self.parts.now, &self.parts.config, &mut self.rafts.random, &setup, number);
        group.begin_epoch_after(self.rafts[at].epoch());
        self.rafts.put(self.parts, slot, group);
        self.parts.groups.queue_leader_change(slot);
        enable_replica_numbers(self.parts, self.rafts, slot);
        update_routes(self.parts, self.rafts, slot);
        if self.parts.level >= LEVEL_WITH_REPLICAS {
            on_replica_changed(self.parts, slot);
        }
        true
    }
}

/// The committed configuration that retires this replica, if it is in the local log.
fn retired_by<'a>(
    rafts: &'a [Group],
    groups: &Groups,
    me: NodeId,
    slot: u32,
) -> Option<(LogIndex, &'a Membership)> {
    let number = groups.replica(slot).number;
    let committed = rafts[slot as usize].committed_membership();
    Some(committed).filter(|(_, membership)| {
        membership.retires(me, number)
            || (mutant::BURIED_UNCOMMITTED.on()
                && !membership.is_empty()
                && !rafts[slot as usize].is_member())
    })
}

/// The hard state to keep when the log is discarded: term, vote, and the log's end as a floor.
fn state_without_log(rafts: &[Group], at: usize) -> HardState {
    let group = &rafts[at];
    let (state, index) = (group.hard_state(), group.last_index());
    let end = LogEnd { term: group.term_at(index).unwrap_or(state.term), index };
    let floor = match mutant::RETIRED_FORGETS_LOG.on() {
        true => None,
        false => state.lost.log.max(Some(end)),
    };
    HardState { commit: LogIndex(0), lost: Lost { log: floor, ..state.lost }, ..state }
}
