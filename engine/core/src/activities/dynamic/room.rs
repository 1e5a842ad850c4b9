//! Making sure that nodes have room for a split, a merge, a move or a new member.
//!
//! The leader asks each node that will spend some. A node that has room **leases** it to the group, so that operations that each fit do
//! not start together if they do not fit together. Nodes are asked in ascending order, one after the other, so no two operations wait for
//! each other's leases. A node that is out of contact is not asked; it protects itself when it catches up.
//!
//! A split in memory copies nothing. But once the child has a snapshot, a restart would load that and the whole parent. So from the cut
//! until its next snapshot, the parent **owes** that much memory.

use logdrive_shard::{GroupId, NodeId};

use super::handler::DynamicHandler;
use super::inquiry::ask_for_room;
use crate::activities::snapshots::claims::CLAIM_BYTES_MAX;
use crate::activities::snapshots::queries::is_getting_snapshot;
use crate::api::{Busy, Error, MergeRefusal, Shortage, StateMachine, StateRoom};
use crate::base::errors::busy;
use crate::base::room::{Claimed, Need};
use crate::consensus::hosting::hosted_slot;
use crate::consensus::identity::{is_home, root_of};
use crate::consensus::schedule::after_elections;
use crate::levels;
use crate::owners::dynamic::Dynamic;
use crate::wire::groups::{GroupMessage, RoomAnswer, RoomPurpose, RoomRequest};

/// A lease ends this many election timeouts after the leader last asked for it.
const LEASE_ELECTIONS: u32 = 2;
/// The most leases of one core. Further requests wait.
const LEASES_MAX: usize = 4096;
/// A split ends once a majority has its child, so the slowest voter would fall ever further behind. Further splits therefore wait while a
/// core has this many snapshots of children and parents to write, and this many more for each that it may write at once.
const BACKLOG_MIN: usize = 64;
const BACKLOG_PER_WRITE: usize = 2;

impl DynamicHandler<'_> {
    /// Whether `nodes` have room for a split of the group, or for a new replica of it. False while answers are missing.
    pub(super) fn secure_room(&mut self, slot: u32, nodes: &[NodeId], is_split: bool) -> Result<bool, Error> {
        let purpose = if is_split { RoomPurpose::Split } else { RoomPurpose::Replica };
        self.secure_room_for(slot, nodes, (self.machine.state_bytes(slot), purpose))
    }

    /// [`secure_room`] for a group that will have `bytes`. For a merge, the nodes also say whether they can do one.
    pub(super) fn secure_room_for(
        &mut self,
        slot: u32,
        nodes: &[NodeId],
        (bytes, purpose): (u64, RoomPurpose),
    ) -> Result<bool, Error> {
        let group = self.parts.groups.id(slot);
        if self.parts.level < levels::ROOM || (bytes == 0 && purpose != RoomPurpose::Merge) {
            return Ok(true);
        }
        let root = root_of(&self.parts.groups, slot);
        let request = RoomRequest { root, bytes, purpose };
        for &node in nodes {
            let answers = match node == self.parts.me {
                true => vec![Some(self.answer_room(group, request))],
                false => ask_for_room(self.parts, group, node, request),
            };
            match answers.into_iter().find(|answer| *answer != Some(RoomAnswer::Granted)) {
                None => {}
                Some(Some(RoomAnswer::Lacks { shortage, needed, free })) => {
                    return Err(Error::NoRoomForGroup { node, shortage, needed, free });
                }
                Some(Some(RoomAnswer::CannotMerge)) => {
                    return Err(Error::MergeRefused { why: MergeRefusal::NodeCannotMerge { node } });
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
        if request.purpose == RoomPurpose::Merge && !self.machine.supports_merges() {
            return RoomAnswer::CannotMerge;
        }
        let (dynamic, core) = (&self.parts.dynamic, self.parts.core_id);
        let is_ours =
            match dynamic.registry.get(group).filter(|known| known.is_hosted && dynamic.registry.has_moves())
            {
                Some(known) => known.core == core,
                None => is_home(dynamic, &self.parts.groups, core, request.root),
            };
        if request.bytes == 0 || !is_ours {
            // It needs no room, or the core that the group belongs on was asked too.
            return RoomAnswer::Granted;
        }
        let slot = hosted_slot(&self.parts.groups, group);
        let need = self.need_of(slot, request);
        // What has arrived of a snapshot takes room, but does not count as the group's state yet.
        let is_arriving = !request.is_split()
            && slot.is_some_and(|slot| {
                is_getting_snapshot(self.parts, self.snapshots, slot)
                    || self.parts.problems.is_restoring(slot)
            });
        let (files, until) = (
            self.snapshots.free_file_bytes(request.is_split()),
            after_elections(&self.parts.config, self.parts.now, LEASE_ELECTIONS),
        );
        let state_kind = self.backend.medium();
        let backlog_max = BACKLOG_MIN + BACKLOG_PER_WRITE * self.parts.settings.snapshots.at_once as usize;
        let is_backlogged = request.purpose == RoomPurpose::Split
            && self.parts.dynamic.seeds.len() + self.parts.dynamic.claims.debts.len() >= backlog_max;
        let (claims, mut ledger) = (&mut self.parts.dynamic.claims, self.parts.dynamic.registry.room.lock());
        let was_leased = claims.release(group);
        ledger.cores.insert(self.parts.core_id, claims.total);
        let (room, Claimed { leased, owed }) = (ledger.measure(), ledger.claimed());
        let state = if request.is_split() { room.brief_bytes } else { room.lasting_bytes };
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
            None if claims.leases.len() < LEASES_MAX && (was_leased || !is_backlogged) => {
                claims.lease(group, need, until);
                ledger.cores.insert(self.parts.core_id, claims.total);
                RoomAnswer::Granted
            }
            _ => RoomAnswer::Wait,
        };
        drop(ledger);
        self.parts.dynamic.next_poll = self.parts.dynamic.next_poll.min(until);
        answer
    }

    fn need_of(&self, slot: Option<u32>, request: RoomRequest) -> Need {
        let own = slot.map_or(0, |slot| self.machine.state_bytes(slot));
        // The child of a split may get nearly everything.
        let bytes =
            if request.is_split() { request.bytes.max(own) } else { request.bytes.saturating_sub(own) };
        self.backend.need(bytes.min(CLAIM_BYTES_MAX), request.is_split())
    }
}

pub(crate) fn set_state_room(dynamic: &Dynamic, gauge: impl Fn() -> StateRoom + Send + 'static) {
    dynamic.registry.set_state_room(gauge);
}
