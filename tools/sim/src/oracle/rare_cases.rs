//! Marks the rare states that pinned seeds exist for. It asserts nothing. A case that is an exception in a check is marked there.

use std::collections::BTreeMap;

use logdrive::core::{GroupSummary, Slot};
use logdrive::wire::FrameView;
use logdrive_shard::{GroupId, Intent, LogIndex, NodeId, Role, VOTERS_MAX};

use crate::check::{ChangedSlot, CheckResult};
use crate::clock::{MILLISECOND, Nanos};
use crate::cluster::node::{CoreAt, SimCore};
use crate::cluster::state::NO_GROUP;
use crate::world::state::{Observer, World};

const POLL_INTERVAL: Nanos = 10 * MILLISECOND;

#[derive(Default)]
pub(super) struct RareCases {
    next_poll_at: Nanos,
    /// The index of each undecided split.
    reserved_at: BTreeMap<GroupId, LogIndex>,
    /// The cases that each replica would meet if it were retired now.
    damaged: BTreeMap<(CoreAt, GroupId), Vec<&'static str>>,
}

impl Observer for RareCases {
    fn name(&self) -> &'static str {
        "rare cases"
    }

    fn opened(&mut self, world: &World, at: CoreAt) -> CheckResult {
        let Some(status) = world.core(at).map(SimCore::status) else { return Ok(()) };
        world.mark("full logs opened", status.log_out_of_space);
        self.damaged.retain(|(core, _), _| *core != at);
        Ok(())
    }

    fn turned(&mut self, world: &World, at: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        let Some(core) = world.core(at) else { return Ok(()) };
        for changed in changed {
            if world.setup.shape.is_dynamic {
                self.follow_splits(world, core, changed);
            }
            if changed.now.commit > changed.before.last
                && core.snapshot_status(changed.slot).index > changed.before.last
            {
                on_install(world, at, &changed.now);
            }
        }
        if world.now() >= self.next_poll_at {
            self.next_poll_at = world.now() + POLL_INTERVAL;
            self.poll(world, at);
        }
        Ok(())
    }

    fn frame_left(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        // In a smaller cluster, each node has a position in every group.
        if world.nodes() <= VOTERS_MAX {
            return Ok(());
        }
        let sender = world.node_id(from);
        for group in frame.snapshot_offers().filter_map(|(address, ..)| world.addressee(to, address)) {
            let is_unknown = world.replica(world.node_of(to), group).is_some_and(|(core, slot)| {
                !core.membership(slot).0.contains(sender) && core.leader_of(slot) != sender
            });
            world.mark("snapshots offered by an unknown leader", is_unknown);
        }
        Ok(())
    }

    fn finished(&mut self, world: &World) -> CheckResult {
        let directory = &world.cluster.directory;
        for guest in directory.ids().filter(|group| directory[*group].is_guest) {
            let (heir, id) = (directory.heir(guest), format!("{:016x}", guest.0));
            let lacks_keys = !heir.is_removal_requested && heir.ever_owned().all(|keys| keys.start > 0);
            let mut files = world.cluster.cores.iter().flat_map(|core| core.snapshots.list());
            let is_aside = files.any(|(name, _)| name.contains(&id) && name.ends_with(".evidence"));
            world.mark("guests set aside for keys below their heir", lacks_keys && is_aside);
        }
        Ok(())
    }
}

impl RareCases {
    fn poll(&mut self, world: &World, turned: CoreAt) {
        for ((at, group), cases) in std::mem::take(&mut self.damaged) {
            let is_retired = world.core(at).is_some_and(|core| core.slot_of(group).is_none());
            cases.into_iter().for_each(|case| world.mark(case, is_retired));
        }
        for at in world.cores().filter(|&at| world.disk_lied(world.node_of(at))) {
            self.look_for_damage(world, at);
        }
        if world.setup.shape.is_dynamic {
            look_at_leaders(world, turned);
        }
    }

    /// Looks at the replicas of a core that have lost something.
    fn look_for_damage(&mut self, world: &World, at: CoreAt) {
        let Some(core) = world.core(at) else { return };
        for (slot, summary) in (0..).map(Slot).zip(world.summaries(at)).filter(|(_, it)| it.id != NO_GROUP) {
            let mut on_retirement = |case, holds: bool| {
                if holds {
                    self.damaged.entry((at, summary.id)).or_default().push(case);
                }
            };
            let is_in_doubt = world.cluster.is_dynamic(summary.id) && core.group_status(slot).raft.lost.state;
            on_retirement("replicas retired without their state records", is_in_doubt);
            let Some((first, last)) = core.unreadable(slot) else { continue };
            on_retirement("replicas retired with unreadable entries to apply", last > summary.applied);
            on_retirement("replicas retired with damage in a full log", core.is_log_full());
            let is_backed_up = world.plan().has_backups() && world.now() < world.plan().faults_end();
            world.mark(
                "damage below a snapshot during backups",
                is_backed_up && first <= core.snapshot_status(slot).index,
            );
            if summary.role == Role::Leader {
                let voters = world.cluster.other_voters(world.now(), summary.id, world.node_of(at));
                let mut replicas = voters.iter().filter_map(|&node| world.replica(node, summary.id));
                let waits = replicas.any(|(core, slot)| core.group_status(slot).raft.last < last);
                world.mark("voters that wait for a leader's unreadable entries", waits);
            }
        }
    }

    fn follow_splits(&mut self, world: &World, core: &SimCore, changed: &ChangedSlot) {
        let (membership, index) = core.membership(changed.slot);
        let group = changed.now.id;
        if changed.now.role != Role::Leader || self.reserved_at.get(&group).is_some_and(|at| index < *at) {
            return;
        }
        if matches!(membership.intent(), Some(Intent::Reserve { .. })) {
            self.reserved_at.insert(group, index);
        } else if self.reserved_at.remove(&group).is_some() && membership.intent().is_none() {
            world.mark("splits cancelled", true);
            world.mark("splits cancelled by a stopped parent", core.apply_failure(changed.slot).is_some());
        }
    }
}

/// Looks at who leads each group, and who knows it.
fn look_at_leaders(world: &World, turned: CoreAt) {
    let present: Vec<usize> =
        (0..world.nodes()).filter(|&node| world.cluster.is_participating(world.now(), node)).collect();
    for group in world.groups() {
        let Some(leader) = world.leader_of(group).filter(|leader| present.contains(leader)) else {
            continue;
        };
        let leader = NodeId(leader as u32 + 1);
        let is_outdated = |&node: &usize| {
            let (at, slot) = world.home(node, group);
            // Between turns, the summary also lags behind the frames that have come.
            at == turned
                && world.summaries(at).get(slot.0 as usize).is_some_and(|summary| summary.leader != leader)
                && world.core(at).is_some_and(|core| core.leader_of(slot) == leader && core.hears(leader))
        };
        world.mark("leaders heard again without a step", present.iter().any(is_outdated));
    }
}

/// A member has installed a snapshot.
fn on_install(world: &World, at: CoreAt, member: &GroupSummary) {
    let Some(leader) = world.leader_of(member.id) else { return };
    let (home, slot) = world.home(leader, member.id);
    let (summaries, node) = (world.summaries(home), world.node_id(at));
    let lags = summaries.get(slot.0 as usize).is_some_and(|led| led.commit > member.last);
    let mut groups = world.groups_of(home).iter().zip(summaries);
    let is_preferred = groups.any(|(setup, led)| led.role == Role::Leader && setup.preferred_leader == node);
    let is_last = || {
        world.core(home).is_some_and(|core| {
            (0..summaries.len() as u32)
                .map(Slot)
                .filter(|other| *other != slot)
                .all(|other| core.transfer_status(other).iter().all(|transfer| transfer.peer != node))
        })
    };
    world.mark("preferred leaders behind after their last snapshot", lags && is_preferred && is_last());
}
