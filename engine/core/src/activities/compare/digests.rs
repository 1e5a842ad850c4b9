//! A member's part: stopping at the index that its leader has named, and computing the digest of that state.

use logdrive_api::DigestHash;
use logdrive_shard::{LogIndex, NodeId};

use super::handler::CompareHandler;
use super::rounds::{PATIENCE, on_answer};
use crate::activities::snapshots::cancel::{abandon_digest, discard_stream};
use crate::activities::snapshots::overdraft::GROWTH_PERMILLE_MAX;
use crate::activities::store::damage::note_damage;
use crate::api::{Shortage, SnapshotStream, StateMachine};
use crate::base::digest::{BLOCKING_BYTES_MAX, Digester};
use crate::base::slot::SlotFlags;
use crate::owners::apply::disk::worker::job::{DigestPull, Task, Work};
use crate::owners::snapshots::digests::{DigestStage, OwedDigest};
use crate::owners::snapshots::jobs::SliceProgress;
use crate::wire::groups::CompareMessage;

/// A core that owes this many digests abstains from others.
const OWED_MAX: usize = 16;
/// The most jobs that read streams at once, so that threads remain for the others.
const PULLS_MAX: u32 = 2;

impl CompareHandler<'_> {
    /// Handles the first request for a digest, or its repetition.
    pub(super) fn on_ask(
        &mut self,
        slot: u32,
        leader: NodeId,
        (round, index): (u64, LogIndex),
        is_requested: bool,
    ) {
        let (now, hot) = (self.parts.now, &self.parts.groups[slot]);
        let (applied, is_stopped) = (hot.applied, hot.flags.has(SlotFlags::STOPPED));
        let digests = &mut self.snapshots.digests;
        if let Some(owed) =
            digests.owed.iter_mut().find(|owed| (owed.slot, owed.leader, owed.round) == (slot, leader, round))
        {
            let has_advanced = std::mem::replace(&mut owed.asked, (now, applied)).1 < applied;
            let is_working =
                !matches!(owed.stage, DigestStage::Waiting) || self.parts.problems.is_restoring(slot);
            // An automatic round holds up those of the other groups.
            let is_stuck = !is_requested && self.parts.problems.has_stuck_call(slot);
            if has_advanced || (is_working && !is_stuck && !self.parts.is_disk_hung()) {
                self.answer(slot, leader, CompareMessage::Working { round });
            }
            return;
        }
        abandon_digest(self.machine, self.backend, self.snapshots, slot);
        let digests = &mut self.snapshots.digests;
        // A digest would keep the slot of a node that was never invited.
        let is_vacant = self.parts.groups.is_vacant(slot);
        if applied > index || is_stopped || is_vacant || digests.owed.len() >= OWED_MAX {
            return self.answer(slot, leader, CompareMessage::Abstain { round });
        }
        let (asked, stage) = ((now, applied), DigestStage::Waiting);
        digests.owed.push(OwedDigest { slot, leader, round, index, is_requested, asked, stage });
        self.parts.comparisons.poll_by(now);
        match &mut self.backend.disk {
            Some(disk) => disk.wake(slot),
            None => self.begin_due_digests(),
        }
    }

    fn answer(&mut self, slot: u32, leader: NodeId, answer: CompareMessage) {
        match leader == self.parts.me {
            true => on_answer(self.parts, slot, leader, answer),
            // Without contact, the leader does not wait.
            false => _ = self.send(slot, leader, answer),
        }
    }

    /// Ends a digest with its result, or by abstaining.
    fn end_digest(&mut self, at: usize, digester: Option<Digester>) {
        let OwedDigest { slot, leader, round, .. } = self.snapshots.digests.owed[at];
        abandon_digest(self.machine, self.backend, self.snapshots, slot);
        if digester.is_some() {
            self.snapshots.refilled.remove(&slot);
        }
        let answer = match digester.map(Digester::finish) {
            Some((version, digest)) => CompareMessage::Digest { round, version, digest },
            None => CompareMessage::Abstain { round },
        };
        self.answer(slot, leader, answer);
    }

    /// Freezes the groups in memory that have reached their index. Call it before any applies more.
    #[cold]
    pub(crate) fn begin_due_digests(&mut self) {
        for at in (0..self.snapshots.digests.owed.len()).rev() {
            let OwedDigest { slot, index, is_requested, ref stage, .. } = self.snapshots.digests.owed[at];
            let applied = self.parts.groups[slot].applied;
            if !matches!(stage, DigestStage::Waiting) || applied < index {
                continue;
            }
            let hash = DigestHash::at_level(self.parts.level);
            let mut digester =
                Digester::new(self.machine.digest_scheme(slot), hash, self.sessions.digest(slot));
            if applied == index && digester.reads_snapshot() {
                let overdraft = self.machine.memory_overdraft_permille();
                self.snapshots.digests.owed[at].stage =
                    DigestStage::View(digester, hash.during(|| self.machine.freeze(slot)), overdraft);
                continue;
            }
            // A machine need not know its size.
            let known = &self.snapshots.groups[slot as usize];
            let saved_bytes = if known.file_bytes > 0 { known.file_bytes } else { known.log_bytes };
            let may_block =
                is_requested || self.machine.state_bytes(slot).max(saved_bytes) <= BLOCKING_BYTES_MAX;
            let digest = (applied == index && may_block)
                .then(|| self.guard.call_read_only(|| hash.during(|| self.machine.digest(slot))));
            let digest = digest.and_then(Result::ok).inspect(|digest| digester.add(&digest.to_le_bytes()));
            self.end_digest(at, digest.map(|_| digester));
        }
    }

    /// Digests the next bytes of a frozen state.
    pub(crate) fn digest_step(&mut self, at: usize, bytes_max: usize) -> SliceProgress {
        let digests = &mut self.snapshots.digests;
        let (DigestStage::View(digester, view, _), bytes) =
            (&mut digests.owed[at].stage, &mut digests.scratch)
        else {
            return SliceProgress::Over;
        };
        bytes.clear();
        let is_done = self.guard.call_read_only(|| self.machine.write_view(view, bytes_max, bytes));
        digester.add(bytes);
        if is_done == Ok(false) {
            return SliceProgress::Done(bytes.len() as u64);
        }
        let digester = is_done.is_ok().then(|| digester.clone());
        digests.scratch = Vec::new();
        self.end_digest(at, digester);
        SliceProgress::Over
    }

    /// The task that begins the digest of a group on disk, if it has reached its index. The group has no job in flight.
    #[cold]
    pub(crate) fn digest_task(&mut self, slot: u32) -> Option<Task> {
        let at = self.snapshots.digests.position(slot)?;
        let (owed, applied) = (&mut self.snapshots.digests.owed[at], self.parts.groups[slot].applied);
        if !matches!(owed.stage, DigestStage::Waiting) || applied < owed.index {
            return None;
        }
        if applied > owed.index {
            self.end_digest(at, None);
            return None;
        }
        owed.stage = DigestStage::Lent;
        let hash = DigestHash::at_level(self.parts.level);
        Some(Task::Compare { round: owed.round, hash, is_requested: owed.is_requested, begun: None })
    }

    /// Takes back what a job has done for a digest. It is complete without a stream.
    pub(crate) fn on_digested(
        &mut self,
        (slot, round): (u32, u64),
        digester: Option<Digester>,
        stream: Option<SnapshotStream>,
    ) {
        let digests = &mut self.snapshots.digests;
        let is_awaited = |owed: &OwedDigest| owed.round == round && matches!(owed.stage, DigestStage::Lent);
        match (digests.position(slot).filter(|at| is_awaited(&digests.owed[*at])), digester, stream) {
            (Some(at), Some(digester), Some(stream)) => {
                digests.owed[at].stage = DigestStage::Stream(digester, stream)
            }
            (at, digester, stream) => {
                discard_stream(self.backend, stream);
                if let Some(at) = at {
                    self.end_digest(at, digester);
                }
            }
        }
        self.pull_streams();
    }

    pub(crate) fn on_digest_pulled(
        &mut self,
        DigestPull { slot, round, digester, stream, result }: DigestPull,
    ) {
        self.snapshots.digests.pulls -= 1;
        let is_current =
            self.snapshots.digests.owed.iter().any(|owed| (owed.slot, owed.round) == (slot, round));
        if let Some(why) = result.as_ref().err().filter(|_| is_current) {
            tracing::warn!(group = %self.parts.groups.id(slot), %why, "cannot read the group for a comparison");
            note_damage(self.parts, self.rafts, slot, why);
        }
        // The others get their turn first.
        self.pull_streams();
        self.on_digested((slot, round), result.is_ok().then_some(digester), stream);
    }

    fn pull_streams(&mut self) {
        let digests = &mut self.snapshots.digests;
        for OwedDigest { slot, round, stage, .. } in &mut digests.owed {
            *stage = match std::mem::replace(stage, DigestStage::Lent) {
                DigestStage::Stream(digester, stream) if digests.pulls < PULLS_MAX => {
                    digests.pulls += 1;
                    let pull = DigestPull {
                        slot: *slot,
                        round: *round,
                        digester,
                        stream: Some(stream),
                        result: Ok(()),
                    };
                    self.backend.on_disk().submit(Work::Digest(Box::new(pull)));
                    DigestStage::Lent
                }
                other => other,
            };
        }
    }

    /// Gives up the digests that no leader waits for, and views that keep old values on a node that is running out of memory.
    pub(super) fn poll_digests(&mut self) {
        if self.backend.disk.is_none() {
            // A snapshot may have taken a group to its index, or past it.
            self.begin_due_digests();
        }
        for at in (0..self.snapshots.digests.owed.len()).rev() {
            let owed = &self.snapshots.digests.owed[at];
            let is_overdrawn = self.parts.shortage == Some(Shortage::Memory)
                && self.parts.groups[owed.slot].applied > owed.index
                && matches!(owed.stage, DigestStage::View(.., before)
                    if self.machine.memory_overdraft_permille().saturating_sub(before) > GROWTH_PERMILLE_MAX);
            if is_overdrawn || self.parts.now.since(owed.asked.0) >= PATIENCE {
                self.end_digest(at, None);
            }
        }
    }
}
