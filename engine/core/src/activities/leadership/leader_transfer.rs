//! Leader transfers that an operator or embedder requests. The group reports how each one ends.

use logdrive_shard::{LogIndex, NodeId, Refused};

use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::consensus::refusals::refuse;
use crate::consensus::step::end_step;
use crate::ids::{PortId, Slot};
use crate::owners::requests::Requests;
use crate::parts::Parts;
use crate::rafts::Rafts;

pub(crate) fn on_transfer(
    parts: &mut Parts,
    rafts: &mut Rafts,
    port: PortId,
    token: u64,
    slot: Slot,
    to: NodeId,
) {
    if !parts.requests.is_open(port) {
        return;
    }
    match begin_transfer(parts, rafts, port, token, slot, to) {
        Ok(None) => {}
        Ok(Some(leader)) => answer_node(&mut parts.requests, port, token, leader),
        Err(error) => refuse(&mut parts.requests, &mut parts.counters, port, token, error),
    }
}

pub(crate) fn on_cancel_transfer(parts: &mut Parts, rafts: &mut Rafts, port: PortId, token: u64, slot: Slot) {
    if !parts.requests.is_open(port) {
        return;
    }
    match cancel_transfer(parts, rafts, slot) {
        Ok(to) => answer_node(&mut parts.requests, port, token, to),
        Err(error) => refuse(&mut parts.requests, &mut parts.counters, port, token, error),
    }
}

/// Cancels the transfer in progress. Returns its target, or `NONE` if there was none.
fn cancel_transfer(parts: &mut Parts, rafts: &mut Rafts, slot: Slot) -> Result<NodeId, Error> {
    let at = slot.0;
    let group = rafts.get(at as usize).ok_or(Error::NoSuchGroup)?;
    if !group.serves() {
        return Err(Error::NotLeader { leader: group.leader() });
    }
    let Some(to) = group.transferring() else { return Ok(NodeId::NONE) };
    rafts.step(parts, at, |group, env| group.cancel_transfer(env));
    end_step(parts, rafts, at);
    Ok(to)
}

fn answer_node(requests: &mut Requests, port: PortId, token: u64, node: NodeId) {
    requests.answer_now(port, token, LogIndex(0), &node.0.to_le_bytes());
}

/// Begins a transfer, or joins one in progress to the same node. Returns `Some` if that node already leads.
fn begin_transfer(
    parts: &mut Parts,
    rafts: &mut Rafts,
    port: PortId,
    token: u64,
    slot: Slot,
    to: NodeId,
) -> Result<Option<NodeId>, Error> {
    let at = slot.0;
    let group = rafts.get(at as usize).ok_or(Error::NoSuchGroup)?;
    if to.is_some() && group.leader() == to {
        return Ok(Some(to));
    }
    if group.is_renewing() {
        return Err(busy(Busy::ChangePending));
    }
    parts.requests.admit_transfer()?;
    let begun = rafts.step(parts, at, |group, env| match to.is_some() {
        true => group.transfer_leadership(env, to).map(|()| to),
        false => group.transfer_to_best(env),
    });
    if let Ok(to) = begun {
        parts.requests.add_transfer(at, (port, token), to);
    }
    end_step(parts, rafts, at);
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
