//! Groups that this node is no member of any more: what they leave behind is given up, so that it pins no log and no memory.
//!
//! # Replicas that are buried
//!
//! A committed configuration that numbers its members buries every replica that it does not name and whose number it, or one before it, gave.
//! Such a replica is gone for good: a removal that is cut off buries nobody, nor does a configuration from before a new member was added.
//! First a **tombstone** is written: the lowest number that may live here, term and vote, and the configuration that did it. Only
//! when that is durable do log and snapshots go, which are named by life (`lives.rs`), so that a late deletion never hits the next replica.
//! From then on this node neither votes nor acknowledges for the group; a later replica begins with the term and from nothing.
//!
//! # Members that were removed without numbers
//!
//! Where programs are in the cluster that know no replicas, a removed member keeps its log for a while: it may be made a member again, or its
//! leader may not have told it yet that the removal is committed. Then its group begins anew, as on a node that was never a member. Term
//! and vote stay: whoever counted on them may still do so.
//!
//! So does **how far the log went**. A member that slept through the removal still counts on this node's vote, and a member with an empty
//! log would give it to anybody: to one who lacks what was committed since. With the end of its log as a floor
//! ([`Lost::log`](logdrive_shard::Lost::log)) this node refuses whom it would have refused with its log.
//!
//! On disk each life of a group is a stream of its own, see `lives.rs`.

use std::time::Duration;

use logdrive_shard::{
    Group, HardState, LogEnd, LogIndex, LogState, Lost, Membership, Moment, NodeId, ReplicaNumber, Setup,
};
use logdrive_wal::Disk;

use super::Core;
use super::lane::Flags;
use super::lives::stream_of;
use super::record::{Committed, Replica, encode_state};
use super::replicas::LEVEL_WITH_REPLICAS;
use crate::api::StateMachine;
use crate::mutant;

/// Retirements that are begun in one turn, at most: each writes a record and tells all links.
const RETIRED_PER_TURN: usize = 64;
/// What keeps a group from being retired now: something of it is on its way.
const BUSY: [Flags; 6] =
    [Flags::UNWRITTEN, Flags::APPLY, Flags::SEND_LOAD, Flags::APPLY_LOAD, Flags::HAS_READS, Flags::UNBORN];

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// How long a removed member keeps what it has.
    fn keeps_for(&self) -> Duration {
        (self.config.election_base + self.config.election_spread) * 8
    }

    /// Notes a group that this node is no member of.
    pub(super) fn maybe_retire(&mut self, slot: u32) {
        let group = &self.groups[slot as usize];
        let is_removed = !group.membership().is_empty() && !group.is_member();
        if is_removed && self.io.lanes[slot as usize].flags.raise(Flags::RETIRING) {
            self.retiring.push_back((self.io.now.after(self.keeps_for()), slot));
        }
    }

    /// Others know a committed configuration that buries the replica here: it has nothing to wait for but itself.
    pub(super) fn condemn(&mut self, slot: u32, committed: Committed) {
        if self.condemned.insert(slot, committed).is_none() {
            self.step(slot, |group, env| group.on_removed(env));
            self.end_step(slot);
        }
        self.retiring.retain(|(_, queued)| *queued != slot);
        self.io.lanes[slot as usize].flags.raise(Flags::RETIRING);
        self.retiring.push_front((self.io.now, slot));
    }

    /// When the next removed group is looked at.
    pub(super) fn next_retirement(&self) -> Moment {
        self.retiring.front().map_or(Moment::NEVER, |first| first.0)
    }

    pub(super) fn retire_when_due(&mut self) {
        let mut postponed = Vec::new();
        for _ in 0..RETIRED_PER_TURN {
            let Some(&(_, slot)) = self.retiring.front().filter(|first| first.0 <= self.io.now) else {
                break;
            };
            self.retiring.pop_front();
            self.io.lanes[slot as usize].flags.lower(Flags::RETIRING);
            if self.is_over(slot) {
                // A leader may have said what they wait for before it forgot this member.
                self.io.fail_all_reads(slot);
            }
            let is_done = self.is_retirable(slot) && self.retire(slot);
            if !is_done && self.condemned.contains_key(&slot) {
                postponed.push(slot);
            } else if !is_done {
                // Looked at again later, unless it is a member by now.
                self.maybe_retire(slot);
            }
        }
        for slot in postponed {
            self.io.lanes[slot as usize].flags.raise(Flags::RETIRING);
            self.retiring.push_front((self.io.now.after(self.config.heartbeat_interval), slot));
        }
    }

    /// Whether the removal is final.
    fn is_over(&self, slot: u32) -> bool {
        let group = &self.groups[slot as usize];
        if group.is_leader() {
            return false;
        }
        if self.condemned.contains_key(&slot) || self.buried_by(slot).is_some() {
            return true;
        }
        // Where configurations have numbers, one that does not name this replica may be from before it was added.
        !group.membership().is_empty()
            && !group.is_member()
            && self.level < LEVEL_WITH_REPLICAS
            && group.membership_is_settled()
            && group.membership_index() <= group.commit()
    }

    /// The committed configuration that buries the replica here, if its own log has one.
    fn buried_by(&self, slot: u32) -> Option<(LogIndex, &Membership)> {
        let number = self.io.replicas[slot as usize].number;
        let committed = self.groups[slot as usize].committed_membership();
        Some(committed).filter(|(_, membership)| {
            membership.retires(self.io.me, number)
                || (mutant::BURIED_UNCOMMITTED.on()
                    && !membership.is_empty()
                    && !self.groups[slot as usize].is_member())
        })
    }

    /// Whether the removal is final, and nothing of the group is on its way.
    fn is_retirable(&self, slot: u32) -> bool {
        let (group, lane) = (&self.groups[slot as usize], &self.io.lanes[slot as usize]);
        // A member in doubt keeps the doubt beyond its end: the next replica begins with it.
        let is_buried = self.condemned.contains_key(&slot) || self.buried_by(slot).is_some();
        self.is_over(slot)
            && (is_buried || !group.hard_state().lost.state)
            && group.durable() == group.last_index()
            && (lane.applied == group.applicable() || lane.flags.has(Flags::STOPPED))
            && BUSY.iter().all(|flag| !lane.flags.has(*flag))
    }

    /// Gives the group up. False if the log has no room for that now.
    fn retire(&mut self, slot: u32) -> bool {
        let at = slot as usize;
        let buried_by = self.buried_by(slot).map(|(index, membership)| (index, membership.clone()));
        let buried_by = self.condemned.get(&slot).cloned().or(buried_by);
        let (state, replica) = match buried_by {
            _ if mutant::RETIRED_FORGETS_VOTE.on() => (HardState::default(), Replica::FIRST),
            None => (self.state_without_log(at), self.io.replicas[at].clone()),
            Some(committed) => {
                let lowest = match mutant::TOMBSTONE_FORGOTTEN.on() {
                    true => ReplicaNumber::FIRST,
                    false => committed.1.lowest_number(self.io.me),
                };
                let state = self.groups[at].hard_state();
                let lost = Lost { log: None, state: state.lost.state };
                let state = HardState { commit: LogIndex(0), lost, ..state };
                let number = ReplicaNumber::NONE;
                (state, Replica { number, lowest, buried_by: Some(Box::new(committed)) })
            }
        };
        if !self.begin_anew(slot, state, replica) {
            return false;
        }
        self.condemned.remove(&slot);
        self.io.counters.retired += 1;
        let group = self.ids[at];
        tracing::info!(%group, "this node is no member of the group any more: its log and state are given up");
        self.announce(slot);
        true
    }

    /// Term and vote, and the end of a log that is about to go.
    fn state_without_log(&self, at: usize) -> HardState {
        let group = &self.groups[at];
        let (state, index) = (group.hard_state(), group.last_index());
        let end = LogEnd { term: group.term_at(index).unwrap_or(state.term), index };
        let floor = match mutant::RETIRED_FORGETS_LOG.on() {
            true => None,
            false => state.lost.log.max(Some(end)),
        };
        HardState { commit: LogIndex(0), lost: Lost { log: floor, ..state.lost }, ..state }
    }

    /// Begins the group anew, as this replica. False if the log has no room for that now.
    pub(super) fn begin_anew(&mut self, slot: u32, state: HardState, replica: Replica) -> bool {
        let at = slot as usize;
        let (id, history, old) = (self.ids[at], self.io.lanes[at].history, self.io.lanes[at].stream);
        let Some(life) = self.lives[at].next() else { return false };
        let Ok(new) = self.begin_stream(stream_of(id, life), &encode_state(state, history, &replica)) else {
            return false;
        };
        // The new life's record is before this one in the log: recovery sees it whenever it sees that.
        let last = self.groups[at].last_index();
        if last > LogIndex(0)
            && let Err(error) = self.io.wal.compact(old, last.0)
        {
            tracing::warn!(group = %id, %error, "the log of a group that left this node could not be given up yet");
        }
        self.lives[at] = life;
        self.io.truncate(slot, LogIndex(1));
        self.io.lanes[at].stream = new;
        self.io.lanes[at].applied = LogIndex(0);
        self.io.streams[at] = new;
        self.io.preferred[at] = NodeId::NONE;
        self.io.abandon_transfers(slot);
        self.io.drop_replaced(slot, LogIndex(1));
        self.end_stop(slot);
        self.machine.forget(slot);
        self.sessions.forget(slot);
        self.forget_snapshots(slot);
        let setup = Setup {
            me: self.io.me,
            memberships: &[],
            hard_state: state,
            log: &LogState { first: LogIndex(1), ..LogState::default() },
            applied: LogIndex(0),
            fresh: false,
            preferred_leader: NodeId::NONE,
            priorities: &self.io.settings.priorities,
        };
        let number = replica.number;
        self.io.replicas[at] = replica;
        let group = Group::of_replica(self.io.now, &self.config, &mut self.random, &setup, number);
        let before = std::mem::replace(&mut self.groups[at], group);
        self.groups[at].begin_epoch_after(before.epoch());
        self.io.note_leader(slot);
        self.give_numbers(slot);
        self.tell_ways(slot);
        true
    }
}
