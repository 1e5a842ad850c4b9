//! A client's request to create, remove, move, split or merge a group, or to prefer a leader for it.
//!
//! A request checks that the operation is possible, starts it, and then only watches. The operation finishes without it: founders
//! tell each other of a new group (`sharing.rs`), and leaders carry out intents (`intents.rs`). A repeated request finds the
//! operation in progress or done.

use logdrive_shard::{Group, GroupId, Intent, LogIndex, Membership, NodeId, SPLIT_ARGUMENT_BYTES_MAX};

use super::declare::{check_may_start, declare, declare_preferred};
use super::discard::{discard_unborn_everywhere, remove_if_left_behind};
use super::identity::{has_committed_removal, root_of};
use super::inquiry::{LINK_ELECTIONS, inquire};
use super::merge_request::poll_merge;
use super::room::secure_room;
use super::schedule::{STALL_ELECTIONS, after_elections, poll_dynamic_soon};
use crate::activities::lifecycle::hosting::hosted_slot;
use crate::activities::peers::pulses::hears;
use crate::activities::requests::refusals::{refuse, stopped_error};
use crate::activities::store::split::accepts_split;
use crate::api::{Busy, Error, GroupOperation, MergeRefusal, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::base::errors::busy;
use crate::base::replica::LEVEL_WITH_GROUPS;
use crate::host::Host;
use crate::ids::PortId;
use crate::levels;
use crate::mutant;
use crate::owners::dynamic::{Dynamic, Pending, Progress};
use crate::owners::groups::Groups;
use crate::owners::peers::Peers;
use crate::parts::Parts;
use crate::states::States;
use crate::wire::groups::{GroupOrigin, Stage};

/// The most requests that wait on one core.
const OPERATIONS_MAX: usize = 1024;
/// A request ends after this many election timeouts in any case.
const WAIT_ELECTIONS: u32 = 300;

/// Requests an operation on a whole group.
pub(crate) fn operate(
    host: &mut Host,
    machine: &ErasedMachine,
    port: PortId,
    token: u64,
    group: GroupId,
    mut operation: GroupOperation,
) {
    if !host.parts.requests.is_open(port) {
        return;
    }
    if let GroupOperation::Create { voters } | GroupOperation::Move { voters } = &mut operation {
        voters.sort_unstable();
    }
    if let Err(error) = admit_operation(&host.parts, &host.dynamic, machine, group, &operation) {
        return refuse(&mut host.parts.requests, &mut host.parts.counters, port, token, error);
    }
    host.parts.requests.begin(port, 0);
    // Reports from before this request may be outdated.
    let subject = if let GroupOperation::Split { child, .. } = operation { child } else { group };
    host.dynamic.inquiries.remove(&subject);
    host.dynamic.inquiries.remove(&group);
    let progress = Progress {
        started: None,
        took_effect: None,
        refusal: None,
        stalls_at: after_elections(&host.config, host.parts.now, STALL_ELECTIONS),
        links_due: after_elections(&host.config, host.parts.now, LINK_ELECTIONS),
    };
    let ends_at = after_elections(&host.config, host.parts.now, WAIT_ELECTIONS);
    host.dynamic.operations.push(Pending { from: (port, token), group, operation, progress, ends_at });
    poll_dynamic_soon(&mut host.dynamic, host.parts.now);
}

fn admit_operation(
    parts: &Parts,
    dynamic: &Dynamic,
    machine: &ErasedMachine,
    group: GroupId,
    operation: &GroupOperation,
) -> Result<(), Error> {
    if parts.level < LEVEL_WITH_GROUPS {
        return Err(Error::NeedsLevel { level: LEVEL_WITH_GROUPS });
    }
    parts.requests.check_limits(0)?;
    if dynamic.operations.len() >= OPERATIONS_MAX {
        return Err(busy(Busy::CoreRequests));
    }
    let check_voters =
        |voters| Membership::founding(voters).map(drop).map_err(|invalid| Error::BadChange(invalid.into()));
    match operation {
        GroupOperation::Create { voters } => check_dynamic(dynamic, machine, group).and(check_voters(voters)),
        GroupOperation::Remove => check_dynamic(dynamic, machine, group),
        GroupOperation::Move { voters } => check_voters(voters),
        GroupOperation::Split { .. } if !machine.supports_splits() => {
            Err(Error::Unsupported { method: "supports_splits" })
        }
        GroupOperation::Split { argument, .. } if argument.len() > SPLIT_ARGUMENT_BYTES_MAX => {
            Err(Error::PayloadTooLarge {
                bytes: argument.len() as u64,
                limit: SPLIT_ARGUMENT_BYTES_MAX as u64,
            })
        }
        GroupOperation::Split { child, .. } => check_dynamic(dynamic, machine, *child),
        GroupOperation::PreferLeader { .. } | GroupOperation::Merge { .. }
            if parts.level < levels::MERGES =>
        {
            Err(Error::NeedsLevel { level: levels::MERGES })
        }
        GroupOperation::PreferLeader { .. } => Ok(()),
        GroupOperation::Merge { .. } if !machine.supports_merges() => {
            Err(Error::Unsupported { method: "supports_merges" })
        }
        GroupOperation::Merge { right } if *right == group => {
            Err(Error::MergeRefused { why: MergeRefusal::NotNeighbours })
        }
        GroupOperation::Merge { right } => check_dynamic(dynamic, machine, *right),
        _ => Err(Error::Unsupported { method: "operate" }),
    }
}

fn check_dynamic(dynamic: &Dynamic, machine: &ErasedMachine, group: GroupId) -> Result<(), Error> {
    if !machine.supports_dynamic_groups() {
        return Err(Error::Unsupported { method: "supports_dynamic_groups" });
    }
    if !dynamic.registry.is_dynamic(group) {
        return Err(Error::BadGroupId { group, first: dynamic.registry.first_dynamic() });
    }
    Ok(())
}

pub(super) fn poll_operations(host: &mut Host, states: &mut States) {
    let mut operations = std::mem::take(&mut host.dynamic.operations);
    operations.retain_mut(|Pending { from, group, operation, progress, ends_at }| {
        // Each of these returns whether the operation is complete.
        let polled = match operation {
            GroupOperation::Create { voters } => poll_create(host, states, *group, voters, progress),
            GroupOperation::Remove => poll_remove(host, *group, progress),
            GroupOperation::Move { voters } => poll_move(host, states, *group, voters, progress),
            GroupOperation::Split { child, argument } => {
                poll_split(host, states, *group, *child, argument, progress)
            }
            GroupOperation::PreferLeader { node } => poll_preference(host, *group, *node, progress),
            GroupOperation::Merge { right } => poll_merge(host, states, (*group, *right), progress),
            other => unreachable!("{other:?} has passed the check"),
        };
        let waits =
            host.parts.now < progress.stalls_at.min(*ends_at) && !host.parts.eligibility.is_handing_over();
        let result = match polled {
            Ok(true) => Ok(LogIndex(0)),
            Ok(false)
            | Err(Error::Busy { why: Busy::ChangePending | Busy::Transferring | Busy::Room, .. })
                if waits =>
            {
                return true;
            }
            Ok(false) => Err(Error::Indeterminate),
            Err(Error::NoSuchGroup) if progress.started.is_some() => Err(Error::Indeterminate),
            Err(error) => Err(error),
        };
        host.parts.requests.finish(*from, 0, result, &[]);
        false
    });
    assert!(
        host.dynamic.operations.is_empty(),
        "operations arrived during a poll: {}",
        host.dynamic.operations.len()
    );
    host.dynamic.operations = operations;
}

fn poll_create(
    host: &mut Host,
    states: &mut States,
    group: GroupId,
    voters: &[NodeId],
    progress: &mut Progress,
) -> Result<bool, Error> {
    let origin = GroupOrigin { founders: voters.to_vec(), parent: None };
    let is_ours = |other: &GroupOrigin| *other == origin;
    if progress.started.is_none() && !voters.contains(&host.parts.me) {
        inquire(host, states, (group, group), &[host.parts.me], None).check(group, is_ours)?;
    }
    let findings = inquire(host, states, (group, group), voters, progress.started.map(|_| &origin));
    let is_established = findings.stage(is_ours) == Some(Stage::Established);
    if findings.is_incomplete && !is_established {
        return Ok(false);
    }
    if 2 * findings.used.iter().filter(|used| !is_ours(&used.1)).count() >= voters.len() {
        // Another creation took so many founders that this one can never elect a leader.
        discard_unborn_everywhere(host, group, &origin);
    } else if (findings.used.iter().any(|used| !is_ours(&used.1))
        || findings.other_core.is_some_and(|node| node != host.parts.me))
        && findings.stage(is_ours).is_some_and(|stage| stage < Stage::Removed)
    {
        return Err(Error::GroupContested { group });
    }
    findings.check(group, is_ours)?;
    if is_established || (mutant::CREATION_ANSWERED_EARLY.on() && !findings.used.is_empty()) {
        return Ok(true);
    }
    if progress.started.is_none() && 2 * findings.unreachable.len() < voters.len() {
        if findings.used.is_empty() {
            findings.check_able()?;
        }
        progress.started = Some(LogIndex(0));
        poll_dynamic_soon(&mut host.dynamic, host.parts.now);
    }
    Ok(false)
}

fn poll_remove(host: &mut Host, group: GroupId, progress: &mut Progress) -> Result<bool, Error> {
    let Some(slot) = hosted_slot(&host.parts.groups, group) else {
        return if has_committed_removal(&host.parts.groups, group) {
            Ok(true)
        } else {
            Err(Error::NoSuchGroup)
        };
    };
    let raft = &host.rafts[slot as usize];
    if raft.is_being_removed() {
        progress.started = Some(raft.membership_index());
    } else if progress.started.is_none() && remove_if_left_behind(host, slot) {
        progress.started = Some(LogIndex(0));
    } else if progress.started.is_none() {
        check_may_start(&host.parts, &host.rafts, slot)?;
        progress.started = Some(declare(host, slot, Some(Intent::Remove))?);
    }
    Ok(false)
}

fn poll_move(
    host: &mut Host,
    states: &mut States,
    group: GroupId,
    voters: &[NodeId],
    progress: &mut Progress,
) -> Result<bool, Error> {
    let slot = host.parts.groups.slot_of(group).ok_or(Error::NoSuchGroup)?;
    let intent = Intent::Move { voters: voters.to_vec() };
    let is_under_way = |known: &Membership| {
        known.intent() == Some(&intent) || (known.auto_leave() && known.voters() == voters)
    };
    let has_arrived = |known: &Membership| {
        known.voters() == voters
            && !known.is_joint()
            && !known.is_removal()
            && !matches!(known.intent(), Some(Intent::Move { .. }))
    };
    let raft = &host.rafts[slot as usize];
    let is_in_contact = |node: NodeId| {
        node == host.parts.me || host.parts.peers.iter().any(|link| link.node() == node && link.in_contact())
    };
    let added: Vec<NodeId> =
        voters.iter().copied().filter(|node| !raft.membership().is_voter(*node)).collect();
    let absent: Vec<NodeId> = voters.iter().copied().filter(|node| !is_in_contact(*node)).collect();
    let unreachable =
        absent.iter().copied().find(|node| added.contains(node) || 2 * absent.len() >= voters.len());
    if let Some(started) = progress.started {
        let retired_by = host.parts.groups.replica(slot).retired_by.as_deref();
        let (index, committed) =
            retired_by.map_or(raft.committed_membership(), |(index, known)| (*index, known));
        if index >= started && !is_under_way(committed) {
            return has_arrived(committed)
                .then_some(true)
                .ok_or(progress.refusal.unwrap_or(Error::MoveSuperseded));
        }
        if is_under_way(raft.membership()) && is_in_contact(raft.leader()) && unreachable.is_none() {
            progress.stalls_at = after_elections(&host.config, host.parts.now, STALL_ELECTIONS);
        }
        return Ok(false);
    }
    if raft.is_leader() && is_under_way(raft.membership()) {
        progress.started = Some(raft.membership_index());
        return Ok(false);
    }
    // A move to the current voters appends an entry too: it cancels any other move, and proves that this node still leads.
    let intent = (raft.membership().voters() != voters).then_some(intent);
    check_may_start(&host.parts, &host.rafts, slot)?;
    if let Some(node) = unreachable {
        // Right after a start, other cores may be in contact with the node before this one is.
        let was_lost = host.parts.peers.iter().any(|link| link.node() == node && link.contact_losses() > 0);
        let waits = !was_lost && host.parts.now < progress.links_due;
        return if waits { Ok(false) } else { Err(Error::NodeUnreachable { node }) };
    }
    if may_host(host, states, slot, &added)? {
        progress.started = Some(declare(host, slot, intent)?);
    }
    Ok(false)
}

fn poll_preference(
    host: &mut Host,
    group: GroupId,
    node: NodeId,
    progress: &mut Progress,
) -> Result<bool, Error> {
    let slot = hosted_slot(&host.parts.groups, group).ok_or(Error::NoSuchGroup)?;
    let raft = &host.rafts[slot as usize];
    match progress.started {
        Some(started) if raft.commit() < started => return Ok(false),
        Some(_) if raft.committed_membership().1.preferred_leader() == node => return Ok(true),
        Some(_) => return Err(Error::Indeterminate),
        None => check_may_start(&host.parts, &host.rafts, slot)?,
    }
    if raft.membership().intent().is_some() {
        return Err(busy(Busy::Moving));
    }
    progress.started = Some(declare_preferred(host, slot, node)?);
    Ok(false)
}

/// Whether `nodes` can take replicas of a group. False while answers are missing.
fn may_host(host: &mut Host, states: &mut States, slot: u32, nodes: &[NodeId]) -> Result<bool, Error> {
    if let Some(origin) = host.parts.groups.table().origin(slot).cloned() {
        let group = host.parts.groups.id(slot);
        let findings = inquire(host, states, (group, origin.root(group)), nodes, None);
        findings.check(group, |other| *other == origin).and(findings.check_able())?;
        if findings.is_incomplete {
            return Ok(false);
        }
    }
    secure_room(host, &states.machine, &states.backend, &mut states.snapshots, slot, nodes, false)
}

fn poll_split(
    host: &mut Host,
    states: &mut States,
    group: GroupId,
    child: GroupId,
    argument: &[u8],
    progress: &mut Progress,
) -> Result<bool, Error> {
    let slot = hosted_slot(&host.parts.groups, group).ok_or(Error::NoSuchGroup)?;
    let raft = &host.rafts[slot as usize];
    let is_under_way = |known: &Membership| known.intent().and_then(Intent::split) == Some((child, argument));
    if is_under_way(raft.membership()) || is_under_way(raft.committed_membership().1) {
        progress.started.get_or_insert(raft.membership_index());
        if raft.is_leader() || hears(&host.parts.peers, host.parts.now, raft.leader()) {
            progress.stalls_at = after_elections(&host.config, host.parts.now, STALL_ELECTIONS);
        }
        return Ok(false);
    }
    let voters = raft.membership().voters().to_vec();
    let crc = crc32c::crc32c(argument);
    let is_ours = |origin: &GroupOrigin| {
        origin.parent.is_some_and(|parent| (parent.group, parent.argument_crc) == (group, crc))
    };
    let is_applied = host.parts.groups[slot].applied >= raft.membership_index();
    let witnesses = if progress.started.is_some() {
        voters.clone()
    } else {
        witnesses_of_splits(&host.rafts, &host.parts.groups, &host.parts.peers, slot)
    };
    let root = root_of(&host.parts.groups, slot);
    let mut findings = inquire(host, states, (child, root), &witnesses, None);
    findings.unable.retain(|node| voters.contains(node));
    if findings.stage(is_ours) == Some(Stage::Established) || progress.took_effect == Some(true) {
        return Ok(true);
    }
    match findings.check(child, is_ours) {
        Err(Error::GroupRemoved { .. }) if progress.took_effect == Some(false) => {
            return Err(Error::SplitCancelled { child });
        }
        // Only the entry that ends the split tells a discarded child from one that lived and was removed.
        Err(Error::GroupRemoved { .. }) if progress.started.is_some() && !is_applied => return Ok(false),
        checked => checked?,
    }
    if progress.started.is_some() || findings.is_incomplete || !findings.used.is_empty() {
        return Ok(false);
    }
    check_may_start(&host.parts, &host.rafts, slot)?;
    findings.check_able()?;
    let raft = &host.rafts[slot as usize];
    if raft.membership().intent().is_some() {
        return Err(busy(Busy::Moving));
    }
    if let Some(error) = stopped_error(&host.parts.stops, slot) {
        return Err(error);
    }
    if !is_applied {
        // The state machine must judge the argument after all earlier splits.
        return Err(busy(Busy::ChangePending));
    }
    if !secure_room(host, &states.machine, &states.backend, &mut states.snapshots, slot, &voters, true)? {
        return Ok(false);
    }
    let Some(is_accepted) =
        accepts_split(&states.machine, &mut states.backend, &states.guard, slot, argument)
    else {
        return Ok(false);
    };
    if !is_accepted {
        return Err(Error::BadSplit);
    }
    progress.started =
        Some(declare(host, slot, Some(Intent::Reserve { child, argument: argument.to_vec() }))?);
    Ok(false)
}

/// The nodes that may know a group's children. Children stay behind when their parent moves, and nothing records where it has been.
fn witnesses_of_splits(rafts: &[Group], groups: &Groups, peers: &Peers, slot: u32) -> Vec<NodeId> {
    let membership = rafts[slot as usize].membership();
    let mut nodes = membership.voters().to_vec();
    let origin = groups.table().origin(slot);
    if membership.has_later_replicas() || origin.is_some_and(|origin| origin.founders != nodes) {
        nodes.extend(peers.iter().map(|link| link.node()));
        nodes.sort_unstable();
        nodes.dedup();
    }
    nodes
}
