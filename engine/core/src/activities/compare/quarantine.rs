//! Following the differences that groups have recorded, and refilling a quarantined replica.
//!
//! A refill first writes the replica's state to a file that nothing loads or removes. Then it asks the leader for a snapshot, which
//! replaces the state while the log stays. Only the next comparison ends the quarantine, so a crash at any point is harmless.
//! A quarantined replica that needs a snapshot to catch up writes that file first, too.

use std::time::Duration;

use logdrive_shard::{Difference, Group, LogIndex, Moment, NodeId};

use super::handler::CompareHandler;
use super::rounds::{ASK_INTERVAL, REPLIES_MAX};
use crate::activities::backup::bases::close_bases;
use crate::activities::sending::outgoing::abort_transfers;
use crate::activities::snapshots::queries::is_getting_snapshot;
use crate::activities::snapshots::queue::{resume_postponed_snapshot, want_snapshot};
use crate::activities::store::backpressure::fail_disk_reads;
use crate::activities::store::faults::on_snapshot_asked;
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::consensus::fitness::maybe_misplaced;
use crate::consensus::hosting::resolve;
use crate::consensus::refusals::not_leader;
use crate::ids::Slot;
use crate::owners::leadership::problems::StateProblems;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::digests::{Refill, RefillReply, RefillStage};
use crate::owners::snapshots::jobs::Writing;
use crate::parts::Parts;
use crate::wire::EntryKind;
use crate::wire::groups::CompareMessage;

/// A refill fails after this long without progress. The leader writes its whole snapshot in that time.
const REFILL_PATIENCE: Duration = Duration::from_secs(300);
/// The most refills on a core.
const REFILLS_MAX: usize = 16;
/// How often a core looks for the evidence of a state that it has yet to discard.
const EVIDENCE_INTERVAL: Duration = Duration::from_secs(1);

impl CompareHandler<'_> {
    /// Call it after entries were applied, and before reads are served.
    #[inline]
    pub(crate) fn follow_differences(&mut self) {
        while !self.sessions.changed.is_empty()
            && let Some(slot) = self.sessions.changed.pop_first()
        {
            self.follow_difference(slot);
        }
    }

    #[cold]
    fn follow_difference(&mut self, slot: u32) {
        let (group, was_quarantined) = (self.parts.groups.id(slot), self.parts.is_quarantined(slot));
        let (difference, known) = (self.sessions.difference(slot), &mut self.parts.problems.differences);
        match difference {
            _ if difference == known.get(&slot) => return,
            Some(difference) => {
                let nodes = |wanted| {
                    Vec::from_iter(difference.members.iter().filter(|of| of.1 == wanted).map(|of| of.0.0))
                };
                tracing::error!(
                    %group,
                    index = %difference.index,
                    quarantined = ?nodes(true),
                    still_serving = ?nodes(false),
                    "replicas hold different data for the same entries. Nothing is discarded: see \"Replicas that differ\" in \
                     docs/operate/failures.md"
                );
                known.insert(slot, difference.clone());
            }
            None => {
                known.remove(&slot);
                tracing::info!(%group, "no replica of the group is known to differ any more");
            }
        }
        match (was_quarantined, self.parts.is_quarantined(slot)) {
            (false, true) => self.begin_quarantine(slot),
            (true, false) => {
                self.snapshots.refilled.remove(&slot);
                self.parts.comparisons.self_trusted.remove(&slot);
                self.fail_refill(slot, Error::NotQuarantined);
            }
            _ => {}
        }
    }

    /// Ends all that was about to hand out the replica's state.
    fn begin_quarantine(&mut self, slot: u32) {
        let (group, error) = (self.parts.groups.id(slot), not_leader(self.parts, self.rafts, slot));
        self.parts.requests.refuse_reads(&mut self.parts.groups, slot, error);
        if self.backend.disk.is_some() {
            fail_disk_reads(&mut self.parts.requests, self.backend, slot, error);
        }
        abort_transfers(self.parts, self.rafts, self.snapshots, |of| of == slot);
        close_bases(&mut self.parts.requests, self.snapshots, |_, of| of == group);
        maybe_misplaced(self.parts, self.rafts, slot);
    }

    /// Begins a refill, or joins the one that is in progress or has just ended.
    pub(crate) fn request_refill(&mut self, slot: Slot, reply: RefillReply) {
        let Some(Slot(slot)) =
            resolve(&self.parts.groups, slot).filter(|slot| (slot.0 as usize) < self.rafts.len())
        else {
            return reply(Err(Error::NoSuchGroup));
        };
        if !self.parts.is_quarantined(slot) {
            return reply(Err(Error::NotQuarantined));
        }
        if let Some(evidence) = self.snapshots.refilled.get(&slot) {
            return reply(Ok(evidence.clone()));
        }
        let Some(refill) = begin_refill(self.parts, self.snapshots, slot) else {
            return reply(Err(busy(Busy::CoreRequests)));
        };
        if refill.replies.len() >= REPLIES_MAX {
            refill.replies.remove(0)(Err(busy(Busy::CoreRequests)));
        }
        refill.replies.push(reply);
    }

    fn fail_refill(&mut self, slot: u32, error: Error) {
        if let Some(refill) = self.snapshots.refills.remove(&slot) {
            refill.end(Err(error));
            resume_postponed_snapshot(&self.parts.groups, self.snapshots, slot);
        }
    }

    /// The file at this position of the writings is durable, and is evidence.
    pub(crate) fn on_evidence_written(&mut self, at: usize) {
        let Writing { slot, write, index, .. } = self.snapshots.writings.swap_remove(at);
        self.snapshots.groups[slot as usize].is_busy = false;
        if self.snapshots.refill_stage(slot) != Some(RefillStage::WritesEvidence(write)) {
            return resume_postponed_snapshot(&self.parts.groups, self.snapshots, slot);
        }
        self.on_evidence_durable(slot, index);
    }

    /// By itself, a node saves each state once, however often it restarts or the snapshot fails. An operator always gets a new file.
    /// Returns true while it looks whether the earlier file is still there.
    fn maybe_reuse_evidence(&mut self, slot: u32) -> bool {
        let (group, applied) = (self.parts.groups.id(slot), self.parts.groups[slot].applied);
        if self.snapshots.refill_stage(slot) == Some(RefillStage::WantsEvidence)
            && !self.parts.retirements.asked.contains_key(&slot)
            // A state that differs from the others may also differ from an earlier one at its index.
            && !self.parts.is_quarantined(slot)
            && let Some(path) =
                self.snapshots.evidence_of(group, self.parts.log.generation(slot).number(), applied)
            && let Some(refill) = self.snapshots.refills.get_mut(&slot).filter(|it| it.replies.is_empty())
        {
            if refill.evidence != path {
                refill.evidence.clone_from(&path);
                self.snapshots.store.probe_evidence(&path);
                self.snapshots.more = true;
            }
            if self.snapshots.store.is_probing_evidence(&path) {
                return true;
            }
            self.on_evidence_durable(slot, applied);
        }
        false
    }

    fn on_evidence_durable(&mut self, slot: u32, index: LogIndex) {
        let Some(refill) = self.snapshots.refills.get_mut(&slot) else { return };
        (refill.stage, refill.moved, refill.next_ask) =
            (RefillStage::Fetching, self.parts.now, self.parts.now);
        let (group, file) = (self.parts.groups.id(slot), refill.evidence.clone());
        if refill.is_for_recovery {
            tracing::warn!(%group, file, "set the group's state aside for a recovery; delete the file once it is not needed");
            self.snapshots.set_aside.insert(slot, (index.min(self.parts.groups[slot].applied), file));
        } else {
            tracing::warn!(%group, file, "kept the quarantined state as evidence");
        }
        if !self.parts.is_quarantined(slot) {
            self.fail_refill(slot, Error::NotQuarantined);
        }
    }

    pub(super) fn poll_refills(&mut self) {
        for slot in Vec::from_iter(self.snapshots.refills.keys().copied()) {
            if !self.maybe_reuse_evidence(slot) {
                self.poll_refill(slot).unwrap_or_else(|error| self.fail_refill(slot, error));
            }
        }
    }

    /// A state may wait long for its replacement, and an operator may delete its file meanwhile.
    pub(super) fn watch_evidence(&mut self) {
        let (now, needed) = (self.parts.now, needed_evidence(self.parts, self.snapshots));
        if needed.is_empty() {
            self.snapshots.next_evidence_check = Moment::NEVER;
            return;
        }
        if self.snapshots.next_evidence_check <= now {
            for (_, path) in &needed {
                self.snapshots.store.probe_evidence(path);
            }
            (self.snapshots.more, self.snapshots.next_evidence_check) = (true, Moment::NEVER);
        }
        let next = self.snapshots.next_evidence_check.min(now.after(EVIDENCE_INTERVAL));
        self.snapshots.next_evidence_check = next;
        self.parts.comparisons.poll_by(next);
    }

    fn poll_refill(&mut self, slot: u32) -> Result<(), Error> {
        let (now, stage) = (self.parts.now, self.snapshots.refill_stage(slot));
        let is_moving = match stage {
            Some(RefillStage::WritesEvidence(write)) => self.snapshots.writing(write).is_some(),
            Some(RefillStage::Fetching) => is_getting_snapshot(self.parts, self.snapshots, slot),
            _ => self.snapshots.groups[slot as usize].is_busy,
        };
        let Some(refill) = self.snapshots.refills.get_mut(&slot) else { return Ok(()) };
        if is_moving {
            refill.moved = now;
            return Ok(());
        }
        let is_fetching = refill.stage == RefillStage::Fetching;
        if now.since(refill.moved) >= REFILL_PATIENCE {
            return Err(if is_fetching { Error::RefillStalled } else { Error::SnapshotFailed });
        }
        if now < refill.next_ask || (is_fetching && refill.replies.is_empty()) {
            return Ok(());
        }
        refill.next_ask = now.after(ASK_INTERVAL);
        let is_in_memory = self.backend.restarts_from_snapshots();
        if is_fetching {
            // A start loads the newest file, which must be the leader's.
            let after = if is_in_memory { self.snapshots.groups[slot as usize].index } else { LogIndex(0) };
            self.send(slot, self.rafts[slot as usize].leader(), CompareMessage::Refill { after });
        } else {
            refill.stage = RefillStage::WantsEvidence;
            match is_in_memory {
                true => want_snapshot(self.snapshots, slot, true),
                false => self.store_handler().want_export(slot),
            }
        }
        Ok(())
    }

    /// A member on this link asks for a snapshot beyond `after`. It asks again until one arrives.
    pub(super) fn on_refill_asked(&mut self, link: usize, slot: u32, after: LogIndex) {
        if self.parts.groups[slot].applied > after {
            on_snapshot_asked(self.parts, self.machine, link, slot, u64::MAX);
        } else if self.rafts[slot as usize].last_index() <= after {
            _ = self.append(slot, (EntryKind::Empty, &[]));
        }
    }
}

/// The refill of a group, which begins now unless it is in progress; `None` if the core has too many.
pub(crate) fn begin_refill<'a>(
    parts: &mut Parts,
    snapshots: &'a mut Snapshots,
    slot: u32,
) -> Option<&'a mut Refill> {
    parts.comparisons.poll_by(parts.now);
    let has_room = snapshots.refills.len() < REFILLS_MAX || snapshots.refills.contains_key(&slot);
    has_room.then(|| snapshots.refills.entry(slot).or_insert(Refill::new(parts.now)))
}

/// The slots whose present state may be discarded because a file has it, each with that file's path.
pub(crate) fn needed_evidence(parts: &Parts, snapshots: &Snapshots) -> Vec<(u32, String)> {
    let aside =
        snapshots.set_aside.iter().filter(|(slot, (index, _))| *index >= parts.groups[**slot].applied);
    let refills = snapshots.refills.iter().filter(|(_, refill)| refill.stage == RefillStage::Fetching);
    let aside = aside.map(|(slot, (_, path))| (*slot, path.clone()));
    aside.chain(refills.map(|(slot, refill)| (*slot, refill.evidence.clone()))).collect()
}

/// Whether no snapshot may replace a replica's state yet, because that is quarantined and has no copy.
pub(crate) fn lacks_evidence(parts: &Parts, snapshots: &Snapshots, slot: u32) -> bool {
    parts.is_quarantined(slot) && !snapshots.awaits_refill(slot) && !snapshots.refilled.contains_key(&slot)
}

/// What a group has recorded about the nodes that are still its members.
pub(crate) fn differing_members<'a>(
    problems: &'a StateProblems,
    raft: &'a Group,
    slot: u32,
) -> impl Iterator<Item = (NodeId, bool)> + 'a {
    let members = problems.differences.get(&slot).map_or(&[][..], |known: &Difference| &known.members);
    members.iter().copied().filter(|member| raft.membership().contains(member.0))
}

/// The members of a group that are quarantined.
pub(crate) fn quarantined_members<'a>(
    problems: &'a StateProblems,
    raft: &'a Group,
    slot: u32,
) -> impl Iterator<Item = NodeId> + 'a {
    differing_members(problems, raft, slot)
        .filter_map(|(node, is_quarantined)| is_quarantined.then_some(node))
}
