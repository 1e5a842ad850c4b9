//! Replica lifecycle: a replica number is never reused on a node, and a replica ends only through a committed
//! removal.

use std::collections::BTreeMap;

use logdrive::core::Slot;
use logdrive_shard::{GroupId, LogIndex, Membership, NodeId, ReplicaNumber, Role};
use logdrive_wal::Ticket;

use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::cluster::node::CoreAt;
use crate::world::state::{Observer, World};

/// A group's latest replica on one node.
#[derive(Clone, Copy, Debug)]
struct LastReplica {
    /// The number of the last replica that was a member.
    last: ReplicaNumber,
    /// It is gone for good.
    is_over: bool,
}

/// Checks the creation and removal of replicas.
#[derive(Default)]
pub struct ReplicaLifecycle {
    /// The newest configuration of each group that some member knew to be committed.
    committed: BTreeMap<GroupId, (LogIndex, Membership)>,
    /// The uncommitted configuration of each leader. It may be committed and replaced within one turn.
    led: BTreeMap<(GroupId, NodeId), (LogIndex, Membership)>,
    lived: BTreeMap<(GroupId, NodeId), LastReplica>,
    /// Tombstones that are not yet durable. A crash may bring their replicas back intact.
    pending: Vec<(CoreAt, GroupId, Ticket)>,
}

/// A replica as its core reports it.
struct ObservedReplica {
    number: ReplicaNumber,
    /// Lower numbers may never be used on this node again.
    lowest: ReplicaNumber,
    /// The replica knows a configuration.
    is_member: bool,
}

impl ReplicaLifecycle {
    fn see(&mut self, group: GroupId, node: NodeId, seen: &ObservedReplica) -> CheckResult {
        let Some(lived) = self.lived.get_mut(&(group, node)) else {
            if seen.number.is_some() && seen.is_member {
                self.lived.insert((group, node), LastReplica { last: seen.number, is_over: false });
            }
            return Ok(());
        };
        if lived.last == seen.number {
            return ensure(!lived.is_over, "a removed replica never returns", || format!("{lived:?}"));
        }
        if !lived.is_over {
            let committed = self.committed.get(&group);
            let is_buried = committed.is_some_and(|(_, membership)| membership.retires(node, lived.last));
            ensure(is_buried, "only a committed removal ends a replica", || {
                format!("{lived:?}; committed configuration: {committed:?}")
            })?;
            lived.is_over = true;
        }
        ensure(seen.lowest > lived.last, "a node remembers its removed replicas", || {
            format!("{lived:?}, but {:?} is still allowed", seen.lowest)
        })?;
        if seen.number.is_some() && seen.is_member {
            *lived = LastReplica { last: seen.number, is_over: false };
        }
        Ok(())
    }

    fn look_at(
        &mut self,
        world: &World,
        at: CoreAt,
        slot: Slot,
        (role, commit): (Role, LogIndex),
    ) -> CheckResult {
        let Some(core) = world.core(at) else { return Ok(()) };
        // The creation that loses a contest is discarded without a removal.
        let Some(group) =
            world.group_at(at, slot.0).filter(|group| !world.cluster.directory[*group].is_contested)
        else {
            return Ok(());
        };
        let node = world.node_id(at);
        let (membership, index) = core.membership(slot);
        let earlier = self.led.remove(&(group, node)).filter(|_| role == Role::Leader);
        let earlier = earlier.as_ref().map(|(index, membership)| (*index, membership));
        for (index, membership) in earlier.into_iter().chain([(index, membership)]) {
            let newest = self.committed.get(&group).map_or(LogIndex(0), |committed| committed.0);
            if index <= commit && index > newest {
                self.committed.insert(group, (index, membership.clone()));
            }
        }
        if role == Role::Leader && index > commit {
            self.led.insert((group, node), (index, membership.clone()));
        }
        let (number, lowest) = core.replica(slot);
        let named = membership.number_of(world.node_id(at));
        ensure(
            role == Role::Follower || index > commit || !named.is_some() || named == number,
            "only the configured replica campaigns",
            || format!("{number:?} is running, but {membership:?} is committed at {index}"),
        )
        .map_err(|broken| broken.in_group(group).on_node(node))?;
        let is_emptied = membership.is_empty() && lowest == ReplicaNumber::FIRST;
        if is_emptied && core.group_status(slot).raft.lost.log.is_some() {
            // It was removed before replica numbering was enabled. Its remembered log end constrains a later
            // replica instead.
            self.lived.remove(&(group, node));
            return Ok(());
        }
        let seen = ObservedReplica { number, lowest, is_member: !membership.is_empty() };
        let ends = |lived: &LastReplica| !lived.is_over && lived.last != number;
        if self.lived.get(&(group, node)).is_some_and(ends) {
            self.pending.push((at, group, core.log().last_ticket()));
        }
        self.see(group, node, &seen).map_err(|broken| broken.in_group(group).on_node(node))
    }
}

impl Observer for ReplicaLifecycle {
    fn name(&self) -> &'static str {
        "replicas"
    }

    fn opened(&mut self, world: &World, core: CoreAt) -> CheckResult {
        let node = world.node_of(core);
        if world.has_lost_data(node) {
            return Ok(());
        }
        if world.disk_lied(node) {
            let node = world.node_id(core);
            self.lived.retain(|(_, lived_on), _| *lived_on != node);
        }
        for (_, group, _) in self.pending.extract_if(.., |pending| pending.0 == core) {
            let place = (group, world.node_id(core));
            self.lived.entry(place).and_modify(|lived| lived.is_over = false);
        }
        let groups = world.groups_of(core).len() as u32;
        (0..groups).try_for_each(|slot| self.look_at(world, core, Slot(slot), (Role::Follower, LogIndex(0))))
    }

    fn turned(&mut self, world: &World, core: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        if world.has_lost_data(world.node_of(core)) {
            return Ok(());
        }
        if let Some(live) = world.core(core) {
            self.pending.retain(|&(at, _, ticket)| at != core || ticket > live.log().durable());
        }
        for ChangedSlot { slot, before, now } in changed {
            let Some(live) = world.core(core) else { return Ok(()) };
            let was_reset = before.last > LogIndex(0) && now.last == LogIndex(0) && now.commit == LogIndex(0);
            if was_reset && live.replica(*slot).0 == ReplicaNumber::FIRST {
                let lost = live.group_status(*slot).raft.lost;
                ensure(lost.log.is_some(), "a removed member remembers its log end", || {
                    format!("{before:?}, now {lost:?}")
                })
                .map_err(|broken| broken.in_group(now.id).on_node(world.node_id(core)))?;
            }
            self.look_at(world, core, *slot, (now.role, now.commit))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);

    fn see(check: &mut ReplicaLifecycle, number: u32, lowest: u32) -> Option<&'static str> {
        let seen = ObservedReplica {
            number: ReplicaNumber(number),
            lowest: ReplicaNumber(lowest),
            is_member: number > 0,
        };
        check.see(GROUP, NodeId(3), &seen).err().map(|broken| broken.assertion)
    }

    #[test]
    fn detects_revived_or_prematurely_retired_replica() {
        let founding = Membership::founding(&[NodeId(1), NodeId(2), NodeId(3)]).unwrap().with_numbers();
        let removed = Membership::founding(&[NodeId(1), NodeId(2)]).unwrap().with_numbers();
        let mut check = ReplicaLifecycle::default();
        check.committed.insert(GROUP, (LogIndex(5), founding));
        assert_eq!(see(&mut check, 1, 1), None);
        assert_eq!(see(&mut check, 0, 2), Some("only a committed removal ends a replica"));
        check.committed.insert(GROUP, (LogIndex(7), removed));
        assert_eq!(see(&mut check, 0, 1), Some("a node remembers its removed replicas"));
        assert_eq!(see(&mut check, 0, 2), None);
        assert_eq!(see(&mut check, 1, 2), Some("a removed replica never returns"));
        assert_eq!(see(&mut check, 2, 2), None);
    }
}
