//! A client's request to create, remove, move, split or merge a group, or to choose its leader or its copies.
//!
//! A request checks that the operation is possible, starts it, and then only watches. The operation finishes without it: founders
//! tell each other of a new group (`consensus/sharing.rs`), and leaders carry out intents (`intents.rs`). A repeated request finds the
//! operation in progress or done.

use logdrive_api::KeyRange;
use logdrive_shard::{
    GroupId, Intent, LONG_ARGUMENT_BYTES_MAX, LogIndex, Membership, NodeId, SPLIT_ARGUMENT_BYTES_MAX,
};

use super::handler::DynamicHandler;
use super::inquiry::LINK_ELECTIONS;
use crate::activities::compare::quarantine::quarantined_members;
use crate::activities::splits::fork::accepts_split;
use crate::api::{Busy, Error, GroupOperation, MergeRefusal, StateMachine};
use crate::base::errors::busy;
use crate::base::replica::LEVEL_WITH_GROUPS;
use crate::consensus::declare::{check_may_start, declare, declare_preferred};
use crate::consensus::discard::{discard_unborn_everywhere, remove_if_left_behind};
use crate::consensus::hosting::hosted_slot;
use crate::consensus::identity::{has_committed_removal, root_of};
use crate::consensus::pulses::hears;
use crate::consensus::refusals::{refuse, stopped_error};
use crate::consensus::schedule::{STALL_ELECTIONS, after_elections, poll_dynamic_soon};
use crate::ids::PortId;
use crate::levels;
use crate::mutant;
use crate::owners::dynamic::{Pending, Progress};
use crate::wire::groups::{GroupOrigin, Stage};

/// The most requests that wait on one core.
const OPERATIONS_MAX: usize = 1024;
/// A request ends after this many election timeouts in any case.
const WAIT_ELECTIONS: u32 = 300;

impl DynamicHandler<'_> {
    /// Requests an operation on a whole group.
    pub(crate) fn operate(
        &mut self,
        port: PortId,
        token: u64,
        group: GroupId,
        mut operation: GroupOperation,
    ) {
        if !self.parts.requests.is_open(port) {
            return;
        }
        if let GroupOperation::Create { voters: nodes }
        | GroupOperation::Move { voters: nodes }
        | GroupOperation::SetCopies { nodes } = &mut operation
        {
            nodes.sort_unstable();
        }
        if let Err(error) = self.admit_operation(group, &operation) {
            return refuse(&mut self.parts.requests, &mut self.parts.counters, port, token, error);
        }
        self.parts.requests.begin(port, 0);
        // Reports from before this request may be outdated.
        let subject = if let GroupOperation::Split { child, .. } = operation { child } else { group };
        self.parts.dynamic.inquiries.remove(&subject);
        self.parts.dynamic.inquiries.remove(&group);
        let progress = Progress {
            started: None,
            took_effect: None,
            refusal: None,
            stalls_at: after_elections(&self.parts.config, self.parts.now, STALL_ELECTIONS),
            links_due: after_elections(&self.parts.config, self.parts.now, LINK_ELECTIONS),
        };
        let ends_at = after_elections(&self.parts.config, self.parts.now, WAIT_ELECTIONS);
        self.parts.dynamic.operations.push(Pending {
            from: (port, token),
            group,
            operation,
            progress,
            ends_at,
        });
        poll_dynamic_soon(&mut self.parts.dynamic, self.parts.now);
    }

    fn admit_operation(&self, group: GroupId, operation: &GroupOperation) -> Result<(), Error> {
        if self.parts.level < LEVEL_WITH_GROUPS {
            return Err(Error::NeedsLevel { level: LEVEL_WITH_GROUPS });
        }
        self.parts.requests.check_limits(0)?;
        let is_here =
            hosted_slot(&self.parts.groups, group).is_some_and(|slot| self.parts.groups.paused != Some(slot));
        if !is_here
            && self.parts.dynamic.registry.get(group).is_some_and(|known| known.is_hosted)
            && self.parts.dynamic.registry.has_moves()
        {
            return Err(busy(Busy::Transferring));
        }
        if self.parts.dynamic.operations.len() >= OPERATIONS_MAX {
            return Err(busy(Busy::CoreRequests));
        }
        let check_voters = |voters| {
            Membership::founding(voters).map(drop).map_err(|invalid| Error::BadChange(invalid.into()))
        };
        match operation {
            GroupOperation::Create { voters } => self.check_dynamic(group).and(check_voters(voters)),
            GroupOperation::Remove => self.check_dynamic(group),
            GroupOperation::Move { voters } => check_voters(voters),
            GroupOperation::Split { .. } if !self.machine.supports_splits() => {
                Err(Error::Unsupported { method: "supports_splits" })
            }
            GroupOperation::Split { argument, .. } if argument.len() > self.argument_bytes_max() => {
                Err(Error::PayloadTooLarge {
                    bytes: argument.len() as u64,
                    limit: self.argument_bytes_max() as u64,
                })
            }
            GroupOperation::Split { child, .. } => self.check_dynamic(*child),
            GroupOperation::PreferLeader { .. } | GroupOperation::Merge { .. }
                if self.parts.level < levels::MERGES =>
            {
                Err(Error::NeedsLevel { level: levels::MERGES })
            }
            GroupOperation::PreferLeader { .. } => Ok(()),
            GroupOperation::SetCopies { .. } if self.parts.level < levels::REGIONS => {
                Err(Error::NeedsLevel { level: levels::REGIONS })
            }
            GroupOperation::SetCopies { nodes } if nodes.is_empty() => Ok(()),
            // The same limits hold for them.
            GroupOperation::SetCopies { nodes } => check_voters(nodes),
            GroupOperation::Merge { .. } if !self.machine.supports_merges() => {
                Err(Error::Unsupported { method: "supports_merges" })
            }
            GroupOperation::Merge { right } if *right == group => {
                Err(Error::MergeRefused { why: MergeRefusal::NotNeighbours })
            }
            GroupOperation::Merge { right } => self.check_dynamic(*right),
            _ => Err(Error::Unsupported { method: "operate" }),
        }
    }

    fn argument_bytes_max(&self) -> usize {
        if self.backend.has_rows() && self.parts.settings.allows_long_bounds(self.parts.level) {
            LONG_ARGUMENT_BYTES_MAX
        } else {
            SPLIT_ARGUMENT_BYTES_MAX
        }
    }

    fn check_dynamic(&self, group: GroupId) -> Result<(), Error> {
        if !self.machine.supports_dynamic_groups() {
            return Err(Error::Unsupported { method: "supports_dynamic_groups" });
        }
        if !self.parts.dynamic.registry.is_dynamic(group) {
            return Err(Error::BadGroupId { group, first: self.parts.dynamic.registry.first_dynamic() });
        }
        Ok(())
    }

    pub(super) fn poll_operations(&mut self) {
        let mut operations = std::mem::take(&mut self.parts.dynamic.operations);
        operations.retain_mut(|Pending { from, group, operation, progress, ends_at }| {
            // Each of these returns whether the operation is complete.
            let polled = match operation {
                GroupOperation::Create { voters } => self.poll_create(*group, voters, progress),
                GroupOperation::Remove => self.poll_remove(*group, progress),
                GroupOperation::Move { voters } => self.poll_move(*group, voters, progress),
                GroupOperation::Split { child, argument } => {
                    self.poll_split(*group, *child, argument, progress)
                }
                GroupOperation::PreferLeader { node } => self.poll_preference(*group, *node, progress),
                GroupOperation::Merge { right } => self.poll_merge((*group, *right), progress),
                GroupOperation::SetCopies { nodes } => self.poll_copies(*group, nodes, progress),
                other => unreachable!("{other:?} has passed the check"),
            };
            let waits = self.parts.now < progress.stalls_at.min(*ends_at)
                && !self.parts.eligibility.is_handing_over();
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
            self.parts.requests.finish(*from, 0, result, &[]);
            false
        });
        assert!(
            self.parts.dynamic.operations.is_empty(),
            "operations arrived during a poll: {}",
            self.parts.dynamic.operations.len()
        );
        self.parts.dynamic.operations = operations;
    }

    fn poll_create(
        &mut self,
        group: GroupId,
        voters: &[NodeId],
        progress: &mut Progress,
    ) -> Result<bool, Error> {
        let origin = GroupOrigin::new(voters, &[], None);
        let is_ours = |other: &GroupOrigin| *other == origin;
        if progress.started.is_none() && !voters.contains(&self.parts.me) {
            self.inquire((group, group), &[self.parts.me], None).check(group, is_ours)?;
        }
        let findings = self.inquire((group, group), voters, progress.started.map(|_| &origin));
        let is_established = findings.stage(is_ours) == Some(Stage::Established);
        if findings.is_incomplete && !is_established {
            return Ok(false);
        }
        if 2 * findings.used.iter().filter(|used| !is_ours(&used.1)).count() >= voters.len() {
            // Another creation took so many founders that this one can never elect a leader.
            discard_unborn_everywhere(self.parts, self.rafts, group, &origin);
        } else if (findings.used.iter().any(|used| !is_ours(&used.1))
            || findings.other_core.is_some_and(|node| node != self.parts.me))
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
            poll_dynamic_soon(&mut self.parts.dynamic, self.parts.now);
        }
        Ok(false)
    }

    fn poll_remove(&mut self, group: GroupId, progress: &mut Progress) -> Result<bool, Error> {
        let Some(slot) = hosted_slot(&self.parts.groups, group) else {
            return if has_committed_removal(&self.parts.groups, group)
                || self.parts.dynamic.registry.has_ended(group)
            {
                Ok(true)
            } else {
                Err(Error::NoSuchGroup)
            };
        };
        let raft = &self.rafts[slot as usize];
        if raft.is_being_removed() {
            progress.started = Some(raft.membership_index());
        } else if raft.is_leader() && raft.committed_membership().1.merged_into().is_some() {
            // It only waits for its feeds. The last step of the merge sees this request.
            progress.started = Some(raft.membership_index());
        } else if progress.started.is_none() && remove_if_left_behind(self.parts, self.rafts, slot) {
            progress.started = Some(LogIndex(0));
        } else if progress.started.is_none() {
            check_may_start(self.parts, self.rafts, slot)?;
            progress.started = Some(declare(self.parts, self.rafts, slot, Some(Intent::Remove))?);
        }
        Ok(false)
    }

    fn poll_move(
        &mut self,
        group: GroupId,
        voters: &[NodeId],
        progress: &mut Progress,
    ) -> Result<bool, Error> {
        let slot = self.parts.groups.slot_of(group).ok_or(Error::NoSuchGroup)?;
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
        let raft = &self.rafts[slot as usize];
        let is_in_contact = |node: NodeId| {
            node == self.parts.me
                || self.parts.peers.iter().any(|link| link.node() == node && link.in_contact())
        };
        let added: Vec<NodeId> =
            voters.iter().copied().filter(|node| !raft.membership().is_voter(*node)).collect();
        let absent: Vec<NodeId> = voters.iter().copied().filter(|node| !is_in_contact(*node)).collect();
        let unreachable =
            absent.iter().copied().find(|node| added.contains(node) || 2 * absent.len() >= voters.len());
        if let Some(started) = progress.started {
            let retired_by = self.parts.groups.replica(slot).retired_by.as_deref();
            let (index, committed) =
                retired_by.map_or(raft.committed_membership(), |(index, known)| (*index, known));
            if index >= started && !is_under_way(committed) {
                return has_arrived(committed)
                    .then_some(true)
                    .ok_or(progress.refusal.unwrap_or(Error::MoveSuperseded));
            }
            if is_under_way(raft.membership()) && is_in_contact(raft.leader()) && unreachable.is_none() {
                progress.stalls_at = after_elections(&self.parts.config, self.parts.now, STALL_ELECTIONS);
            }
            return Ok(false);
        }
        if raft.is_leader() && is_under_way(raft.membership()) {
            progress.started = Some(raft.membership_index());
            return Ok(false);
        }
        // A move to the current voters appends an entry too: it cancels any other move, and proves that this node still leads.
        let intent = (raft.membership().voters() != voters).then_some(intent);
        check_may_start(self.parts, self.rafts, slot)?;
        let is_dropped = |node: &NodeId| {
            raft.membership().is_voter(*node) && !voters.contains(node) && is_in_contact(*node)
        };
        if let Some(node) = quarantined_members(&self.parts.problems, raft, slot).find(is_dropped) {
            return Err(Error::Quarantined { node });
        }
        if let Some(node) = unreachable {
            // Right after a start, other cores may be in contact with the node before this one is.
            let was_lost =
                self.parts.peers.iter().any(|link| link.node() == node && link.contact_losses() > 0);
            let waits = !was_lost && self.parts.now < progress.links_due;
            return if waits { Ok(false) } else { Err(Error::NodeUnreachable { node }) };
        }
        if self.may_host(slot, &added)? {
            progress.started = Some(declare(self.parts, self.rafts, slot, intent)?);
        }
        Ok(false)
    }

    fn poll_preference(
        &mut self,
        group: GroupId,
        node: NodeId,
        progress: &mut Progress,
    ) -> Result<bool, Error> {
        let slot = hosted_slot(&self.parts.groups, group).ok_or(Error::NoSuchGroup)?;
        let raft = &self.rafts[slot as usize];
        match progress.started {
            Some(started) if raft.commit() < started => return Ok(false),
            Some(_) if raft.committed_membership().1.preferred_leader() == node => return Ok(true),
            Some(_) => return Err(Error::Indeterminate),
            None => check_may_start(self.parts, self.rafts, slot)?,
        }
        if raft.membership().intent().is_some() {
            return Err(busy(Busy::Moving));
        }
        progress.started = Some(declare_preferred(self.parts, self.rafts, slot, node)?);
        Ok(false)
    }

    /// Whether `nodes` can take replicas of a group. False while answers are missing.
    pub(super) fn may_host(&mut self, slot: u32, nodes: &[NodeId]) -> Result<bool, Error> {
        if let Some(origin) = self.parts.groups.table().origin(slot).cloned() {
            let group = self.parts.groups.id(slot);
            let findings = self.inquire((group, origin.root(group)), nodes, None);
            findings.check(group, |other| *other == origin).and(findings.check_able())?;
            if findings.is_incomplete {
                return Ok(false);
            }
        }
        self.secure_room(slot, nodes, false)
    }

    fn poll_split(
        &mut self,
        group: GroupId,
        child: GroupId,
        argument: &[u8],
        progress: &mut Progress,
    ) -> Result<bool, Error> {
        let slot = hosted_slot(&self.parts.groups, group).ok_or(Error::NoSuchGroup)?;
        let raft = &self.rafts[slot as usize];
        let is_under_way = |known: &Membership| {
            known.intent().is_some_and(|it| it.is_split_of(child, argument, crc32c::crc32c))
        };
        if is_under_way(raft.membership()) || is_under_way(raft.committed_membership().1) {
            progress.started.get_or_insert(raft.membership_index());
            if raft.is_leader() || hears(&self.parts.peers, self.parts.now, raft.leader()) {
                progress.stalls_at = after_elections(&self.parts.config, self.parts.now, STALL_ELECTIONS);
            }
            return Ok(false);
        }
        let voters = raft.membership().voters().to_vec();
        let crc = crc32c::crc32c(argument);
        let is_ours = |origin: &GroupOrigin| {
            origin.parent.is_some_and(|parent| (parent.group, parent.argument_crc) == (group, crc))
        };
        let is_applied = self.parts.groups[slot].applied >= raft.membership_index();
        let witnesses =
            if progress.started.is_some() { voters.clone() } else { self.witnesses_of_splits(slot) };
        let root = root_of(&self.parts.groups, slot);
        let mut findings = self.inquire((child, root), &witnesses, None);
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
        check_may_start(self.parts, self.rafts, slot)?;
        findings.check_able()?;
        let raft = &self.rafts[slot as usize];
        if raft.membership().intent().is_some() {
            return Err(busy(Busy::Moving));
        }
        if let Some(error) = stopped_error(&self.parts.stops, slot) {
            return Err(error);
        }
        if !is_applied {
            // The state machine must judge the argument after all earlier splits.
            return Err(busy(Busy::ChangePending));
        }
        if !self.secure_room(slot, &voters, true)? {
            return Ok(false);
        }
        let Some(is_accepted) = accepts_split(self.machine, self.backend, self.guard, slot, argument) else {
            return Ok(false);
        };
        // The machine cannot judge this: it is also asked when a recovery's cut is applied, at whatever level its node knows.
        let is_too_long = self.argument_bytes_max() < LONG_ARGUMENT_BYTES_MAX
            && KeyRange::is_long_bound(argument)
            && self.backend.has_rows();
        if !is_accepted || is_too_long {
            return Err(Error::BadSplit);
        }
        progress.started = Some(declare(
            self.parts,
            self.rafts,
            slot,
            Some(Intent::Reserve { child, argument: argument.to_vec() }),
        )?);
        Ok(false)
    }

    /// The nodes that may know a group's children. Children stay behind when their parent moves, and nothing records where it has been.
    fn witnesses_of_splits(&self, slot: u32) -> Vec<NodeId> {
        let membership = self.rafts[slot as usize].membership();
        let mut nodes = membership.voters().to_vec();
        let origin = self.parts.groups.table().origin(slot);
        if membership.has_later_replicas() || origin.is_some_and(|origin| origin.founders() != nodes) {
            nodes.extend(self.parts.peers.iter().map(|link| link.node()));
            nodes.sort_unstable();
            nodes.dedup();
        }
        nodes
    }
}
