//! Where groups live. A configured group has a slot on every node; the slots of dynamic groups come and go.

use logdrive::core::{GroupSetup, Slot};
use logdrive::wire::Address;
use logdrive_shard::{GroupId, NodeId};

use super::node::{CoreAt, SimCore};
use super::world::World;

/// The group of a free slot.
pub(super) const NO_GROUP: GroupId = GroupId(0);

/// Whether an address may carry this creation id. Each half of the id is mixed with a replica's number minus one, which is small.
pub(super) fn carries(address: Address, creation_id: u32) -> bool {
    let numbers = address.history ^ creation_id;
    [numbers as u16, (numbers >> 16) as u16].into_iter().all(|number| number.wrapping_add(1) < 256)
}

impl World {
    /// Gives each configured group a random core and slot on each node.
    pub(super) fn place_groups(&mut self, random: &mut logdrive_shard::Random) {
        let nodes = self.nodes.len();
        self.homes = vec![(CoreAt(0), Slot(0)); nodes * self.plan.groups as usize];
        for group in 1..=u64::from(self.plan.groups) {
            let founders = self.choose_founders(random);
            let preferred_leader = founders[random.below(founders.len() as u64) as usize];
            for node in 0..nodes {
                let cores = self.nodes[node].cores.clone();
                let core = cores.start + random.below(cores.len() as u64) as usize;
                let is_founder = founders.contains(&self.nodes[node].id);
                let setup = GroupSetup {
                    id: GroupId(group),
                    founders: if is_founder { founders.clone() } else { Vec::new() },
                    preferred_leader: if is_founder { preferred_leader } else { NodeId::NONE },
                };
                let groups = &mut self.cores[core].groups;
                let slot = random.below(groups.len() as u64 + 1) as usize;
                groups.insert(slot, setup);
                self.cores[core].configured += 1;
            }
            self.founders.push(founders);
        }
        for (at, core) in self.cores.iter().enumerate() {
            for (slot, setup) in core.groups.iter().enumerate() {
                let home = core.node * self.plan.groups as usize + setup.id.0 as usize - 1;
                self.homes[home] = (CoreAt(at), Slot(slot as u32));
            }
        }
    }

    /// Picks a group's initial voters: all nodes, or sometimes three or five (two in heavy runs).
    fn choose_founders(&self, random: &mut logdrive_shard::Random) -> Vec<NodeId> {
        let mut founders: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let few = match random.below(3) {
            _ if self.shape.everybody_votes => founders.len(),
            0 if self.shape.is_heavy => 2,
            0 => 3,
            1 => 5,
            _ => founders.len().min(logdrive_shard::VOTERS_MAX),
        };
        while founders.len() > few {
            founders.remove(random.below(founders.len() as u64) as usize);
        }
        founders
    }

    /// Where a group lives on a node. A dynamic group without a slot there has a [`Slot::by_id`], which is valid only in events.
    pub fn home(&self, node: usize, group: GroupId) -> (CoreAt, Slot) {
        if !self.is_dynamic(group) {
            return self.homes[node * self.plan.groups as usize + group.0 as usize - 1];
        }
        let root = self.directory[group].root;
        let at = match self.is_dynamic(root) {
            true => {
                CoreAt(self.nodes[node].cores.start + usize::from(self.nodes[node].registry.core_of(root).0))
            }
            false => self.home(node, root).0,
        };
        (at, self.core(at).and_then(|core| core.slot_of(group)).unwrap_or(Slot::by_id(group)))
    }

    /// The core and slot of a group on a node, if the node runs and has a slot for it.
    pub fn replica(&self, node: usize, group: GroupId) -> Option<(&SimCore, Slot)> {
        let (at, slot) = self.home(node, group);
        self.core(at).filter(|_| slot != Slot::by_id(group)).map(|core| (core, slot))
    }

    /// Like [`World::replica`], without borrowing the core.
    pub(super) fn live_home(&self, node: usize, group: GroupId) -> Option<(CoreAt, Slot)> {
        self.replica(node, group).map(|_| self.home(node, group))
    }

    /// The address for requests to a group. It stays valid while they are in flight.
    pub(super) fn request_target(&self, node: usize, group: GroupId) -> (CoreAt, Slot) {
        let (at, slot) = self.home(node, group);
        (at, if self.is_dynamic(group) { Slot::by_id(group) } else { slot })
    }

    /// Whether a group is not a configured one.
    pub(super) fn is_dynamic(&self, group: GroupId) -> bool {
        group.0 > u64::from(self.plan.groups)
    }

    /// The group of a slot of a core.
    pub fn group_at(&self, core: CoreAt, slot: u32) -> Option<GroupId> {
        self.cores[core.0].groups.get(slot as usize).map(|setup| setup.id).filter(|id| *id != NO_GROUP)
    }

    /// The group that a message to a core is about. The slot that it names may belong to another group by now.
    pub fn addressee(&self, core: CoreAt, address: Address) -> Option<GroupId> {
        let holder = self.group_at(core, address.slot);
        if holder.is_some_and(|group| !self.is_dynamic(group)) {
            return holder;
        }
        let creations = self.directory.creations.iter().filter(|(id, _)| carries(address, *id));
        creations.min_by_key(|(id, _)| address.history ^ id).map(|(_, group)| *group)
    }

    /// Takes over a running core's dynamic slots. Returns whether they have changed.
    pub(super) fn update_slots(&mut self, at: CoreAt) -> bool {
        let state = &mut self.cores[at.0];
        let Some(live) = state.live.as_ref().filter(|_| self.shape.is_dynamic) else { return false };
        let ids = live.core.slot_groups();
        if state.groups.iter().map(|setup| &setup.id).eq(ids) {
            return false;
        }
        state.groups.truncate(state.configured);
        for (slot, &id) in (0..).map(Slot).zip(ids).skip(state.configured) {
            state.groups.push(GroupSetup { id, founders: Vec::new(), preferred_leader: NodeId::NONE });
            let creation = (live.core.creation_id(slot), id);
            if id != NO_GROUP && !self.directory.creations.contains(&creation) {
                self.directory.creations.push(creation);
            }
        }
        true
    }
}
