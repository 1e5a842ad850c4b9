//! Without faults, every operation finishes by itself, and only a group's members keep anything of it.

use logdrive::core::Slot;
use logdrive_shard::{GroupId, Intent, NodeId};

use super::directory::Stage;
use crate::clock::MILLISECOND;
use crate::faults::Stop;
use crate::observer::{CheckResult, Violation};
use crate::random::chance;
use crate::store::lock;
use crate::world::World;

impl World {
    /// Describes an operation that could finish, but has not.
    pub(crate) fn unfinished_operation(&self) -> Option<(Option<GroupId>, String)> {
        if !self.shape.is_dynamic {
            return None;
        }
        if let Some(child) = self.directory.ids().find(|group| self.directory[*group].stage == Stage::CutOff)
        {
            return Some((Some(child), "the child has not committed an entry".to_owned()));
        }
        self.groups().find_map(|group| {
            let (core, slot) = self.replica(self.leader_of(group)?, group)?;
            let is_absent = |voter: &NodeId| {
                let node = voter.0 as usize - 1;
                !self.is_participating(node) || self.waits_for_lost_voter(node, group)
            };
            match core.membership(slot).0.intent()? {
                Intent::Move { voters } if voters.iter().any(is_absent) => None,
                intent => Some((Some(group), format!("{intent:?} is unfinished"))),
            }
        })
    }

    /// Waits until all nodes have dropped the groups that left them. In some runs, all nodes first lose power.
    pub(crate) fn await_cleanup(&mut self) -> CheckResult {
        if !self.shape.is_dynamic {
            return Ok(());
        }
        if chance(&mut self.random.heal, 4) {
            (0..self.nodes.len()).try_for_each(|node| self.stop_node(node, Stop::PowerLoss))?;
            self.heal_the_rest()?;
            self.settle(self.longest_heal())?;
        }
        let end = self.now + self.longest_heal();
        while let Some(broken) = self.find_remains() {
            if self.now >= end {
                return Err(broken);
            }
            self.run_for(100 * MILLISECOND)?;
        }
        self.settle(self.longest_heal())
    }

    fn find_remains(&self) -> Option<Box<Violation>> {
        let mut groups = self
            .directory
            .ids()
            .filter(|&group| self.is_dynamic(group) && !self.directory[group].is_contested);
        groups.find_map(|group| {
            (0..self.nodes.len()).filter(|&node| self.must_forget(node, group)).find_map(|node| {
                let what = self.remains_on(node, group)?;
                let broken = Violation::new("nothing remains of a group that left a node", what);
                Some(broken.in_group(group).on_node(self.nodes[node].id))
            })
        })
    }

    /// Whether a group was removed, was never cut off, or lives on other nodes. A damaged log may have lost the group's origin,
    /// which a node needs to ask about it.
    fn must_forget(&self, node: usize, group: GroupId) -> bool {
        let record = &self.directory[group];
        let leader = || self.replica(self.leader_of(group)?, group);
        let is_gone = match record.stage {
            Stage::Requested => record.parent.is_some(),
            Stage::Removed => true,
            _ => leader().is_some_and(|(core, slot)| !core.membership(slot).0.contains(self.nodes[node].id)),
        };
        let is_intact = self.replica(node, group).is_some_and(|(core, slot)| {
            core.replica(slot).0.is_some() && !core.group_status(slot).raft.lost.is_any()
        });
        is_gone && self.is_participating(node) && (is_intact || !self.disk_lied(node))
    }

    fn remains_on(&self, node: usize, group: GroupId) -> Option<String> {
        if let Some((_, Slot(slot))) = self.replica(node, group) {
            return Some(format!("slot {slot} of a group that is {:?}", self.directory[group].stage));
        }
        if lock(&self.nodes[node].journal).groups.contains_key(&group) {
            return Some("its data in the store".to_owned());
        }
        let prefix = format!("{:016x}-", group.0);
        let files = self.cores[self.home(node, group).0.0].snapshots.list();
        files.into_iter().map(|(name, _)| name).find(|name| name.starts_with(&prefix))
    }
}
