//! Changing the members of groups of a [`Cluster`].

use logdrive::api::Retry;
use logdrive::core::Event;
use logdrive_shard::{LogIndex, MembershipChange};

use super::{Cluster, ms};

impl Cluster {
    /// Requests a membership change at a node and returns the request's token.
    pub fn change(&mut self, node: u32, group: u64, change: &MembershipChange) -> u64 {
        self.ask(node, |port, token| Event::Change { port, token, slot: Cluster::slot(group), change })
    }

    /// Requests a change at the leader, retrying while it is premature. Returns the configuration's index.
    pub fn must_change(&mut self, group: u64, change: &MembershipChange) -> LogIndex {
        loop {
            let leader = self.leader(group);
            let token = self.change(leader, group, change);
            let result = self.wait(leader, token).result;
            match result {
                Ok(index) => return index,
                Err(error) if matches!(error.retry(), Retry::After(_) | Retry::At(_)) => {
                    self.run_for(ms(50));
                }
                Err(error) => panic!("{change:?}: {error}"),
            }
        }
    }

    /// The configuration in force on a node.
    pub fn membership(&mut self, node: u32, group: u64) -> String {
        self.core(node).group_status(Cluster::slot(group)).raft.membership.to_string()
    }
}
