//! What keeps a replica on its core. Each reason completes the sentence "the replica stays because".

use logdrive_shard::{LogIndex, NodeId, ReplicaNumber, Route};

use super::handler::RehomeHandler;
use crate::activities::snapshots::claims::room_to_load;
use crate::activities::snapshots::queries::is_getting_snapshot;
use crate::activities::snapshots::triggers::may_begin_snapshot;
use crate::api::StateMachine;
use crate::base::slot::SlotFlags;
use crate::consensus::identity::{id_status, root_of};
use crate::mutant;
use crate::wire::groups::{IdStatus, Stage};

/// The lives that stay free for removals from the group and returns to it.
pub(super) const LIFE_MAX: u16 = u16::MAX - 1024;

pub(super) const NO_MEMORY: &str = "the node has no memory for a second copy of its state";

fn unless(is_in_the_way: bool, why: &'static str) -> Result<(), &'static str> {
    if is_in_the_way { Err(why) } else { Ok(()) }
}

impl RehomeHandler<'_> {
    /// Checks that a replica may pause, or stay paused.
    pub(super) fn check_may_pause(&self, slot: u32) -> Result<(), &'static str> {
        let (parts, raft) = (&*self.parts, &self.rafts[slot as usize]);
        let registry = &parts.dynamic.registry;
        unless(parts.eligibility.is_handing_over(), "the node is stopping")?;
        unless(registry.awaits_recovery() || registry.is_left_out(), "the cluster needs a recovery")?;
        unless(parts.promises.may_be_bound(parts.now), "the node has just started")?;
        unless(!raft.is_member(), "this node is not a member of the group")?;
        self.check_is_sound(slot)?;
        if !mutant::CORE_MOVE_DURING_SPLIT.on() {
            self.check_is_settled(slot)?;
        }
        let transfers = &self.snapshots.transfers;
        let is_sending = transfers.outgoing.iter().any(|outgoing| outgoing.slot == slot);
        unless(is_sending || is_getting_snapshot(parts, self.snapshots, slot), "a snapshot is on its way")?;
        let pins = &self.snapshots.pins;
        let is_pinned = pins.retained_after(slot, parts.log.generation(slot)).is_some();
        unless(is_pinned || pins.needs_file(slot), "a backup is reading it")?;
        let has_quorum = self.others_are_a_quorum(slot, |_| true);
        unless(!has_quorum, "the other voters that are in contact are no majority without it")
    }

    /// The further checks before a replica pauses.
    pub(super) fn check_may_begin(&self, slot: u32) -> Result<(), &'static str> {
        let parts = &*self.parts;
        unless(parts.log.generation(slot).life >= LIFE_MAX, "it has moved too often")?;
        let is_fit = |node| {
            let link = parts.peers.link_to(slot, node).map(|at| &parts.peers[at]);
            link.is_some_and(|link| !link.is_peer_full()) && !parts.peers.is_behind(slot, node)
        };
        unless(!self.others_are_a_quorum(slot, is_fit), "another voter is catching up or has a full log")?;
        let may_snapshot =
            self.snapshots.failures.pause_until <= parts.now && may_begin_snapshot(parts, self.snapshots);
        unless(self.backend.restarts_from_snapshots() && !may_snapshot, "its core cannot begin a snapshot")?;
        let lacks_memory = self.backend.restarts_from_snapshots()
            && self.machine.state_bytes(slot) > room_to_load(&parts.dynamic);
        unless(lacks_memory, NO_MEMORY)
    }

    fn check_is_sound(&self, slot: u32) -> Result<(), &'static str> {
        let (parts, problems) = (&*self.parts, &self.parts.problems);
        let has_lost_data = self.rafts[slot as usize].lost().is_any()
            || parts.dynamic.is_log_untouched(slot)
            || parts.repairs.is_damaged(slot);
        unless(has_lost_data, "its log is damaged")?;
        let is_stopped = parts.groups[slot].flags.has(SlotFlags::STOPPED) || self.guard.is_behind(slot);
        unless(is_stopped, "its state machine has failed")?;
        let differs = problems.differences.contains_key(&slot) || self.snapshots.refill_stage(slot).is_some();
        unless(differs, "the group's replicas differ")?;
        unless(problems.has_snapshot_failed(slot), "its last snapshot has failed")?;
        let is_hindered = self.backend.disk.as_ref().is_some_and(|disk| disk.faults.wants_recovery());
        unless(
            is_hindered || problems.is_store_damaged(slot) || problems.is_restoring(slot),
            "the store is repairing or loading data",
        )
    }

    fn check_is_settled(&self, slot: u32) -> Result<(), &'static str> {
        let (parts, raft) = (&*self.parts, &self.rafts[slot as usize]);
        let (group, membership) = (parts.groups.id(slot), raft.membership());
        let is_changing = membership.intent().is_some()
            || membership.is_joint()
            || raft.membership_index() > parts.groups[slot].applied
            || parts.dynamic.operations.iter().any(|pending| pending.group == group)
            || parts.dynamic.additions.iter().any(|addition| addition.group == group)
            || parts.dynamic.cancellations.iter().any(|entry| entry.parent == group);
        unless(is_changing, "the group is being split, merged or removed, or is changing its members")?;
        let status = id_status(parts, self.rafts, self.machine, group);
        unless(!matches!(status, Some(IdStatus::Used(_, Stage::Established))), "the group is new")?;
        // An empty child can only get its seed on this core. Its parent may be a descendant that this node has yet to derive.
        let root = root_of(&parts.groups, slot);
        let awaits_seed = |(other, _)| {
            let parent = parts.groups.table().origin(other).and_then(|origin| origin.parent);
            let child = &self.rafts[other as usize];
            parent.is_some_and(|parent| parent.root == root)
                && child.number() == ReplicaNumber::FIRST
                && child.last_index() == LogIndex(0)
        };
        let is_cutting = parts.dynamic.seeds.keys().any(|(parent, _)| *parent == group)
            || parts.groups.table().dynamic().any(awaits_seed);
        unless(is_cutting, "a split on this core is not finished")
    }

    /// Whether the group can commit without this replica, or has no other voter.
    fn others_are_a_quorum(&self, slot: u32, is_fit: impl Fn(NodeId) -> bool) -> bool {
        let (me, voters) = (self.parts.me, self.rafts[slot as usize].membership().voters());
        let is_there = |node: &&NodeId| {
            let (route, is_in_contact) = self.parts.peers.route_to_node(slot, **node);
            route != Route::NONE && is_in_contact && is_fit(**node)
        };
        !voters.contains(&me) || voters == [me] || voters.iter().filter(is_there).count() > voters.len() / 2
    }

    /// Whether a paused replica has answered its requests, and its log and its state stand still.
    pub(super) fn is_at_rest(&self, slot: u32) -> bool {
        let (parts, raft, hot) = (&*self.parts, &self.rafts[slot as usize], &self.parts.groups[slot]);
        let has_requests = parts.requests.has_proposals(hot)
            || parts.requests.waiting.bytes_of(slot) > 0
            || hot.flags.has(SlotFlags::HAS_READS);
        // The next leader could split the group at once, which a lease rules out.
        let is_pledged = parts.rehoming.pledges.get(&slot).is_some_and(|end| parts.now < *end);
        let has_store_work = self.backend.disk.as_ref().is_some_and(|disk| {
            let group = &disk.groups[slot as usize];
            group.wipe_after.is_some() || !group.reads.is_empty() || !group.digests.is_empty()
        });
        let is_busy =
            [SlotFlags::UNWRITTEN, SlotFlags::CREATING, SlotFlags::APPLY, SlotFlags::READING_TO_APPLY]
                .iter()
                .any(|flag| hot.flags.has(*flag));
        !has_requests
            && (!is_pledged || mutant::CORE_MOVE_BREAKS_PLEDGE.on())
            && (raft.durable() == raft.last_index() && hot.applied == raft.applicable())
            && !(has_store_work || is_busy)
            && !self.backend.uses_slot(slot)
            && !self.snapshots.uses_slot(slot)
    }
}
