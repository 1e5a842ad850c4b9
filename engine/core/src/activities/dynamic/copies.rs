//! A client's request to replace a group's copies. The new ones are added first, and the old ones go once all others have caught up.

use logdrive_shard::{GroupId, LogIndex, Membership, NodeId};

use super::handler::DynamicHandler;
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::consensus::declare::{check_may_start, declare_copies};
use crate::consensus::hosting::hosted_slot;
use crate::consensus::pulses::hears;
use crate::consensus::schedule::{STALL_ELECTIONS, after_elections};
use crate::owners::dynamic::Progress;

impl DynamicHandler<'_> {
    /// Returns whether `nodes` are the copies.
    pub(super) fn poll_copies(
        &mut self,
        group: GroupId,
        nodes: &[NodeId],
        progress: &mut Progress,
    ) -> Result<bool, Error> {
        let slot = hosted_slot(&self.parts.groups, group).ok_or(Error::NoSuchGroup)?;
        let raft = &self.rafts[slot as usize];
        match progress.started {
            Some(started) if raft.commit() < started => return Ok(false),
            Some(_) if with_copies_of(raft.committed_membership().1, &[]) == nodes => return Ok(true),
            // Another operation has come between the two steps.
            Some(started) if raft.membership_index() != started => return Err(Error::Indeterminate),
            _ => check_may_start(self.parts, self.rafts, slot)?,
        }
        if raft.membership().intent().is_some() {
            return Err(busy(Busy::Moving));
        }
        let is_heard = |node: &NodeId| hears(&self.parts.peers, self.parts.now, *node);
        if progress.started.is_none() {
            let both = with_copies_of(raft.membership(), nodes);
            let added =
                Vec::from_iter(nodes.iter().copied().filter(|node| !raft.membership().contains(*node)));
            if let Some(&node) = added.iter().find(|node| !is_heard(node)) {
                return if self.parts.now < progress.links_due {
                    Ok(false)
                } else {
                    Err(Error::NodeUnreachable { node })
                };
            }
            if self.may_host(slot, &added)? {
                progress.started = Some(declare_copies(self.parts, self.rafts, slot, &both)?);
            }
            return Ok(false);
        }
        let (peers, index) = (raft.report().peers, raft.membership_index().max(LogIndex(1)));
        let is_behind = |node: &&NodeId| {
            !raft.membership().is_voter(**node)
                && !peers.iter().any(|it| it.node == **node && it.matched >= index)
        };
        let mut behind = nodes.iter().filter(is_behind).peekable();
        if behind.peek().is_none() {
            progress.started = Some(declare_copies(self.parts, self.rafts, slot, nodes)?);
        } else if behind.all(is_heard) {
            progress.stalls_at = after_elections(&self.parts.config, self.parts.now, STALL_ELECTIONS);
        }
        Ok(false)
    }
}

/// `nodes` and the copies of a configuration, ascending.
fn with_copies_of(membership: &Membership, nodes: &[NodeId]) -> Vec<NodeId> {
    let mut all = Vec::from_iter(membership.copies().filter(|node| !nodes.contains(node)));
    all.extend(nodes);
    all.sort_unstable();
    all
}
