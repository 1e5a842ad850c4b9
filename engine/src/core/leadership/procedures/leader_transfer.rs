//! Leader transfers that an operator or embedder requests. The group reports how each one ends.

use logdrive_shard::{LogIndex, NodeId, Refused};
use logdrive_wal::Disk;

use crate::api::{Busy, Error, StateMachine};
use crate::core::base::errors::busy;
use crate::core::state::Core;
use crate::ids::{PortId, Slot};

impl<D: Disk, M: StateMachine> Core<D, M> {
    pub(in crate::core) fn on_transfer(&mut self, port: PortId, token: u64, slot: Slot, to: NodeId) {
        if !self.parts.requests.is_open(port) {
            return;
        }
        match self.transfer(port, token, slot, to) {
            Ok(None) => {}
            Ok(Some(leader)) => self.answer_node(port, token, leader),
            Err(error) => self.refuse(port, token, error),
        }
    }

    pub(in crate::core) fn on_cancel_transfer(&mut self, port: PortId, token: u64, slot: Slot) {
        if !self.parts.requests.is_open(port) {
            return;
        }
        match self.cancel_transfer(slot) {
            Ok(to) => self.answer_node(port, token, to),
            Err(error) => self.refuse(port, token, error),
        }
    }

    /// Cancels the transfer in progress. Returns its target, or `NONE` if there was none.
    fn cancel_transfer(&mut self, slot: Slot) -> Result<NodeId, Error> {
        let at = slot.0;
        let group = self.raft.get(at as usize).ok_or(Error::NoSuchGroup)?;
        if !group.is_leader() {
            return Err(Error::NotLeader { leader: group.leader() });
        }
        let Some(to) = group.transferring() else { return Ok(NodeId::NONE) };
        self.step(at, |group, env| group.cancel_transfer(env));
        self.end_step(at);
        Ok(to)
    }

    fn answer_node(&mut self, port: PortId, token: u64, node: NodeId) {
        self.parts.requests.answer_now(port, token, LogIndex(0), &node.0.to_le_bytes());
    }

    /// Begins a transfer, or joins one in progress to the same node. Returns `Some` if that node already leads.
    fn transfer(
        &mut self,
        port: PortId,
        token: u64,
        slot: Slot,
        to: NodeId,
    ) -> Result<Option<NodeId>, Error> {
        let at = slot.0;
        let group = self.raft.get(at as usize).ok_or(Error::NoSuchGroup)?;
        if to.is_some() && group.leader() == to {
            return Ok(Some(to));
        }
        self.parts.requests.admit_transfer()?;
        let begun = self.step(at, |group, env| match to.is_some() {
            true => group.transfer_leadership(env, to).map(|()| to),
            false => group.transfer_to_best(env),
        });
        if let Ok(to) = begun {
            self.parts.requests.add_transfer(at, (port, token), to);
        }
        self.end_step(at);
        begun.map(|_| None).map_err(refused_transfer)
    }
}

/// Converts a refusal into the error for the client.
fn refused_transfer(refused: Refused) -> Error {
    match refused {
        Refused::NotLeader { leader } => Error::NotLeader { leader },
        Refused::Transferring { .. } => busy(Busy::Transferring),
        Refused::BadTransferee { to } => Error::BadTransferee { to },
        Refused::NobodyToTakeOver => Error::NobodyToTakeOver,
        _ => Error::NotLeader { leader: NodeId::NONE },
    }
}
