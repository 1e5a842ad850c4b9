//! Making sure that nodes have room for a split or a move.
//!
//! The leader asks each node that will spend some. A node that has room **leases** it to the group, so that operations that each fit do
//! not start together if they do not fit together. Nodes are asked in ascending order, one after the other, so no two operations wait for
//! each other's leases. A node that is out of contact is not asked; it protects itself when it catches up.
//!
//! A split in memory copies nothing. But once the child has a snapshot, a restart would load that and the whole parent. So from the cut
//! until its next snapshot, the parent **owes** that much memory.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, Intent, LogIndex, Moment, NodeId};
use logdrive_wal::Disk;

use crate::api::{Busy, Error, Shortage, StateMachine, StateRoom};
use crate::core::base::errors::busy;
use crate::core::base::room::{Claimed, Need};
use crate::core::state::Core;
use crate::node::LEVEL_WITH_LIMITS;
use crate::wire::groups::{GroupMessage, RoomAnswer, RoomRequest};

/// A lease ends this many election timeouts after the leader last asked for it.
const LEASE_ELECTIONS: u32 = 2;
/// The most leases of one core. Further requests wait.
const LEASES_MAX: usize = 4096;
/// Larger sizes count as this, so that no sum of claims overflows.
const CLAIM_BYTES_MAX: u64 = 1 << 48;

/// What one core has promised.
#[derive(Default)]
pub(super) struct Claims {
    /// With the time when each ends.
    leases: BTreeMap<GroupId, (Need, Moment)>,
    /// By the parent's slot and the index of its split.
    debts: BTreeMap<(u32, LogIndex), u64>,
    total: Claimed,
}

impl Claims {
    pub(super) fn is_empty(&self) -> bool {
        self.leases.is_empty() && self.debts.is_empty()
    }

    fn lease(&mut self, group: GroupId, need: Need, until: Moment) {
        self.leases.insert(group, (need, until));
        self.total.leased.state += need.state;
        self.total.leased.files += need.files;
    }

    /// Returns whether the group had a lease.
    fn release(&mut self, group: GroupId) -> bool {
        let Some((need, _)) = self.leases.remove(&group) else { return false };
        self.total.leased.state -= need.state;
        self.total.leased.files -= need.files;
        true
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// See [`Engine::set_state_room`](crate::runtime::Engine::set_state_room). It holds for all cores that share this one's registry.
    pub fn set_state_room(&self, gauge: impl Fn() -> StateRoom + Send + 'static) {
        self.dynamic.registry.set_state_room(gauge);
    }

    /// Whether `nodes` have room for a split of the group, or for a new replica of it. False while answers are missing.
    pub(super) fn secure_room(&mut self, slot: u32, nodes: &[NodeId], is_split: bool) -> Result<bool, Error> {
        let (group, bytes) = (self.parts.groups.id(slot), self.machine.state_bytes(slot));
        if self.level < LEVEL_WITH_LIMITS || bytes == 0 {
            return Ok(true);
        }
        let root = self.parts.groups.table().origin(slot).map_or(group, |origin| origin.root(group));
        let request = RoomRequest { root, bytes, is_split };
        for &node in nodes {
            let answers = match node == self.parts.me {
                true => vec![Some(self.answer_room(group, request))],
                false => self.ask_for_room(group, node, request),
            };
            match answers.into_iter().find(|answer| *answer != Some(RoomAnswer::Granted)) {
                None => {}
                Some(Some(RoomAnswer::Lacks { shortage, needed, free })) => {
                    return Err(Error::NoRoomForGroup { node, shortage, needed, free });
                }
                Some(Some(_)) => return Err(busy(Busy::Room)),
                Some(None) => return Ok(false),
            }
        }
        Ok(true)
    }

    pub(super) fn send_room_answer(&mut self, at: usize, group: GroupId, request: RoomRequest) {
        if self.parts.peers[at].has_room() {
            let answer = self.answer_room(group, request);
            self.parts.peers[at].send_group_message(group, &GroupMessage::Room(answer));
        }
    }

    fn answer_room(&mut self, group: GroupId, request: RoomRequest) -> RoomAnswer {
        if !self.is_home(request.root) {
            // The core that the group belongs on was asked too.
            return RoomAnswer::Granted;
        }
        let slot = self.hosted_slot(group);
        let need = self.need_of(slot, request);
        // What has arrived of a snapshot takes room, but does not count as the group's state yet.
        let is_arriving = !request.is_split
            && slot.is_some_and(|slot| self.is_getting_snapshot(slot) || self.is_restoring(slot));
        let (files, until) =
            (self.snapshots.free_file_bytes(request.is_split), self.after_elections(LEASE_ELECTIONS));
        let state_kind = if self.disk.is_some() { Shortage::Disk } else { Shortage::Memory };
        let (claims, mut ledger) = (&mut self.dynamic.claims, self.dynamic.registry.room.lock());
        let was_leased = claims.release(group);
        ledger.cores.insert(self.id, claims.total);
        let (room, Claimed { leased, owed }) = (ledger.measure(), ledger.claimed());
        let state = if request.is_split { room.brief_bytes } else { room.lasting_bytes };
        let others = match was_leased {
            true => Need::default(),
            false => Need { state: leased.state.saturating_add(owed), files: leased.files },
        };
        let lacking = [
            (state_kind, need.state, state, others.state),
            (Shortage::Disk, need.files, files, others.files),
        ]
        .into_iter()
        .find(|&(_, needed, free, others)| needed > free.saturating_sub(others) && !is_arriving);
        let answer = match lacking {
            Some((shortage, needed, free, 0)) => RoomAnswer::Lacks { shortage, needed, free },
            None if claims.leases.len() < LEASES_MAX => {
                claims.lease(group, need, until);
                ledger.cores.insert(self.id, claims.total);
                RoomAnswer::Granted
            }
            _ => RoomAnswer::Wait,
        };
        drop(ledger);
        self.dynamic.next_poll = self.dynamic.next_poll.min(until);
        answer
    }

    fn need_of(&self, slot: Option<u32>, request: RoomRequest) -> Need {
        let own = slot.map_or(0, |slot| self.machine.state_bytes(slot));
        // The child of a split may get nearly everything.
        let bytes = if request.is_split { request.bytes.max(own) } else { request.bytes.saturating_sub(own) };
        let bytes = bytes.min(CLAIM_BYTES_MAX);
        match (self.disk.is_some(), request.is_split) {
            (false, _) => Need { state: bytes, files: bytes },
            (true, true) => Need { state: bytes, files: 0 },
            // The file stays until the store has loaded it, usually on the same disk.
            (true, false) => Need { state: 2 * bytes, files: bytes },
        }
    }

    pub(super) fn end_lease(&mut self, group: GroupId) {
        if self.dynamic.claims.release(group) {
            self.publish_claims();
        }
    }

    /// Notes that a parent of `bytes` was cut at `index`, and needs a snapshot.
    pub(super) fn owe_snapshot(&mut self, parent: u32, index: LogIndex, bytes: u64) {
        let (claims, bytes) = (&mut self.dynamic.claims, bytes.min(CLAIM_BYTES_MAX));
        // The child's file is yet to be written.
        if let Some((need, _)) = claims.leases.get_mut(&self.parts.groups.id(parent)) {
            claims.total.leased.state -= std::mem::take(&mut need.state);
        }
        if !self.parts.settings.snapshots.are_on_order_only() {
            claims.total.owed -= claims.debts.insert((parent, index), bytes).unwrap_or(0);
            claims.total.owed += bytes;
        }
        self.publish_claims();
    }

    /// The child has turned out to have `bytes`, which is all that a restart would load twice.
    pub(super) fn lower_debt(&mut self, parent: u32, index: LogIndex, bytes: u64) {
        let claims = &mut self.dynamic.claims;
        if let Some(debt) = claims.debts.get_mut(&(parent, index)).filter(|debt| **debt > bytes) {
            claims.total.owed -= std::mem::replace(debt, bytes) - bytes;
            self.publish_claims();
        }
    }

    /// Whether the parent has no snapshot since this split, and the node could not restart with all such parents and their children.
    pub(super) fn is_overdrawn_by(&self, parent: u32, index: LogIndex) -> bool {
        let ledger = self.dynamic.registry.room.lock();
        self.dynamic.claims.debts.contains_key(&(parent, index))
            && ledger.claimed().owed > ledger.measure().brief_bytes
    }

    /// The room for loading a snapshot from another node.
    pub(in crate::core) fn room_to_load(&self) -> u64 {
        let ledger = self.dynamic.registry.room.lock();
        ledger.measure().brief_bytes.saturating_sub(ledger.claimed().owed)
    }

    /// This core's share of the node's room, if that has a limit.
    pub(in crate::core) fn room_per_core(&self) -> Option<u64> {
        let (registry, ledger) = (&self.dynamic.registry, self.dynamic.registry.room.lock());
        ledger.gauge.as_ref().map(|gauge| gauge().brief_bytes / u64::from(registry.cores))
    }

    /// Ends the leases that have run out, and asks for the snapshots that are owed.
    pub(super) fn poll_claims(&mut self) {
        if self.dynamic.claims.is_empty() {
            return;
        }
        let is_splitting = |group: GroupId| {
            self.hosted_slot(group).is_some_and(|slot| {
                self.raft[slot as usize].membership().intent().and_then(Intent::split).is_some()
            })
        };
        let leases = self.dynamic.claims.leases.iter();
        let ended = leases.filter(|(group, lease)| lease.1 <= self.parts.now && !is_splitting(**group));
        for group in ended.map(|(group, _)| *group).collect::<Vec<_>>() {
            self.dynamic.claims.release(group);
        }
        let mut debts = std::mem::take(&mut self.dynamic.claims.debts);
        debts.retain(|&(slot, index), _| {
            let is_owed =
                self.snapshots.newest_index(slot) < index && index <= self.parts.groups[slot].applied;
            if is_owed {
                self.want_snapshot_after_split(slot);
            }
            is_owed
        });
        self.dynamic.claims.total.owed = debts.values().sum();
        self.dynamic.claims.debts = debts;
        self.publish_claims();
    }

    fn publish_claims(&self) {
        self.dynamic.registry.room.lock().cores.insert(self.id, self.dynamic.claims.total);
    }
}
