//! Leader transfers that an operator or embedder requests. The group reports how each one ends.

use logdrive_shard::{LogIndex, NodeId, Refused};

use crate::activities::requests::refusals::refuse;
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::host::Host;
use crate::ids::{PortId, Slot};
use crate::owners::requests::Requests;
use crate::step::end_step;

pub(crate) fn on_transfer(host: &mut Host, port: PortId, token: u64, slot: Slot, to: NodeId) {
    if !host.parts.requests.is_open(port) {
        return;
    }
    match begin_transfer(host, port, token, slot, to) {
        Ok(None) => {}
        Ok(Some(leader)) => answer_node(&mut host.parts.requests, port, token, leader),
        Err(error) => refuse(&mut host.parts.requests, &mut host.parts.counters, port, token, error),
    }
}

pub(crate) fn on_cancel_transfer(host: &mut Host, port: PortId, token: u64, slot: Slot) {
    if !host.parts.requests.is_open(port) {
        return;
    }
    match cancel_transfer(host, slot) {
        Ok(to) => answer_node(&mut host.parts.requests, port, token, to),
        Err(error) => refuse(&mut host.parts.requests, &mut host.parts.counters, port, token, error),
    }
}

/// Cancels the transfer in progress. Returns its target, or `NONE` if there was none.
fn cancel_transfer(host: &mut Host, slot: Slot) -> Result<NodeId, Error> {
    let at = slot.0;
    let group = host.rafts.get(at as usize).ok_or(Error::NoSuchGroup)?;
    if !group.serves() {
        return Err(Error::NotLeader { leader: group.leader() });
    }
    let Some(to) = group.transferring() else { return Ok(NodeId::NONE) };
    host.step(at, |group, env| group.cancel_transfer(env));
    end_step(host, at);
    Ok(to)
}

fn answer_node(requests: &mut Requests, port: PortId, token: u64, node: NodeId) {
    requests.answer_now(port, token, LogIndex(0), &node.0.to_le_bytes());
}

/// Begins a transfer, or joins one in progress to the same node. Returns `Some` if that node already leads.
fn begin_transfer(
    host: &mut Host,
    port: PortId,
    token: u64,
    slot: Slot,
    to: NodeId,
) -> Result<Option<NodeId>, Error> {
    let at = slot.0;
    let group = host.rafts.get(at as usize).ok_or(Error::NoSuchGroup)?;
    if to.is_some() && group.leader() == to {
        return Ok(Some(to));
    }
    if group.is_renewing() {
        return Err(busy(Busy::ChangePending));
    }
    host.parts.requests.admit_transfer()?;
    let begun = host.step(at, |group, env| match to.is_some() {
        true => group.transfer_leadership(env, to).map(|()| to),
        false => group.transfer_to_best(env),
    });
    if let Ok(to) = begun {
        host.parts.requests.add_transfer(at, (port, token), to);
    }
    end_step(host, at);
    begun.map(|_| None).map_err(refused_transfer)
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
