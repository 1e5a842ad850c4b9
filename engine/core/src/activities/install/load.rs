//! Replacing a group's log and state with a snapshot from another node.
//!
//! The order is the one in `shard`'s `snapshot.rs`. First the file is complete and durable. Its state is then built next to the one in use, slice by
//! slice. Finally, in one turn, the group decides, the log is moved, state and sessions are swapped, and the reply is deferred until the log is
//! durable. After a crash in between, the next start finds a snapshot that is ahead of the log or conflicts with it, and moves the log then.

use logdrive_shard::{
    Append, AppendReply, Env, Fit, Group, HardState, Heartbeat, HeartbeatReply, LogIndex, Membership, Moment,
    NodeId, Role, Route, Sink, SnapshotDecision, Term, TimeoutNow, VoteReply, VoteRequest,
};

use super::answers::send_refusal;
use super::applied::on_members_applied;
use super::handler::InstallHandler;
use crate::activities::compare::quarantine::lacks_evidence;
use crate::activities::snapshots::cancel::{
    abandon_digest, abandon_installs, abandon_writing, remove_files_before,
};
use crate::activities::snapshots::compaction::COMPACTION_RETRY;
use crate::activities::snapshots::queue::{answer_waiters, resume_postponed_snapshot};
use crate::activities::store::damage::is_refill;
use crate::api::StateMachine;
use crate::base::slot::SlotFlags;
use crate::consensus::step::end_step;
use crate::ids::Slot;
use crate::owners::machine::sessions::SavedSessions;
use crate::owners::peers::Peers;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::jobs::{
    Incoming, Install, InstallRefusal, Origin, REFUSE_MAX, REFUSE_MIN, SliceProgress,
};
use crate::parts::Parts;
use crate::snapshot::{BeginError, ReadId, ReadPart, SnapshotHeader, SnapshotId, StoreEvent, WriteId};

/// The outcome of a snapshot offer.
#[derive(Debug)]
pub enum Offered {
    /// Accepted: pass its chunks to the store under this id. It is installed automatically once it is complete.
    Receive(WriteId),
    /// It is here already, complete, and is being installed.
    Here,
    /// This member does not need it: its log reaches as far, or the offer is from a former leader.
    Unneeded,
    /// The state machine failed to load this snapshot earlier, or another one recently.
    Refused,
}

impl Snapshots {
    pub(crate) fn is_incoming(&self, write: WriteId) -> bool {
        self.incoming.iter().any(|incoming| incoming.write == write)
    }

    pub(crate) fn install(&self, read: ReadId) -> Option<usize> {
        self.installs.iter().position(|install| install.read == read)
    }
}

impl InstallHandler<'_> {
    /// Handles a snapshot that `from`, the leader of `leader_term`, offers.
    pub(crate) fn offer_snapshot(
        &mut self,
        slot: Slot,
        from: NodeId,
        leader_term: Term,
        header: &[u8],
    ) -> Result<Offered, BeginError> {
        let at = slot.0 as usize;
        let named = SnapshotHeader::decode(header).map_err(BeginError::Header)?;
        if named.group != self.parts.groups.id(slot.0) || !self.is_useful(slot.0, leader_term, &named) {
            return Ok(Offered::Unneeded);
        }
        let now = self.parts.now;
        if self.snapshots.groups[at].refusal.as_ref().is_some_and(|refusal| refusal.applies_to(named.id, now))
        {
            return Ok(Offered::Refused);
        }
        if !self.parts.log.has_room_to_install(slot.0) {
            // It would wait here, and keep the sender from sending the snapshots of the groups that fill the log.
            return Err(BeginError::LogFull);
        }
        let generation = self.parts.log.generation(slot.0);
        let origin = Origin { slot: slot.0, generation, from, leader_term };
        self.snapshots.more = true;
        let frees_space = self.frees_disk_space(slot.0, &named);
        let deleting_bytes = self.deleting_bytes_beside(&named);
        let life = generation.number();
        let write = match self.snapshots.store.begin_replacement(header, life, frees_space, deleting_bytes) {
            Ok(write) => write,
            Err(BeginError::Here(snapshot)) => {
                self.begin_install(origin, snapshot);
                return Ok(Offered::Here);
            }
            Err(error) => return Err(error),
        };
        // A leader of a later term may continue with the same file.
        self.snapshots.incoming.retain(|incoming| incoming.write != write);
        self.snapshots.incoming.push(Incoming { write, origin });
        Ok(Offered::Receive(write))
    }

    /// Whether a snapshot would be installed.
    pub(crate) fn is_useful(&self, slot: u32, leader_term: Term, snapshot: &SnapshotHeader) -> bool {
        let (group, index) = (&self.rafts[slot as usize], snapshot.index);
        (index > self.parts.groups[slot].applied && group.needs_snapshot(leader_term, index))
            || is_refill(self.rafts, &self.parts.problems, self.backend, self.snapshots, slot, snapshot)
    }

    /// A file is complete and durable.
    pub(crate) fn on_received(&mut self, write: WriteId, snapshot: SnapshotId) {
        let incoming = &mut self.snapshots.incoming;
        let Some(at) = incoming.iter().position(|incoming| incoming.write == write) else { return };
        let Incoming { origin, .. } = incoming.swap_remove(at);
        self.snapshots.transfer_events.push(StoreEvent::Durable { write, snapshot });
        self.begin_install(origin, snapshot);
    }

    fn begin_install(&mut self, origin: Origin, snapshot: SnapshotId) {
        let at = origin.slot as usize;
        let same = |install: &Install| install.header.id == snapshot;
        if let Some(install) = self.snapshots.installs.iter_mut().find(|install| same(install)) {
            install.origin = origin;
            return;
        }
        let Some(header) = self.snapshots.store.header(snapshot).cloned() else { return };
        let is_needed = self.is_useful(origin.slot, origin.leader_term, &header);
        if self.parts.log.generation(origin.slot).life != origin.generation.life || !is_needed {
            self.snapshots.store.remove(snapshot);
            return;
        }
        // One at a time: an older snapshot is not worth finishing.
        abandon_installs(self.snapshots, origin.slot);
        abandon_writing(self.machine, self.snapshots, origin.slot);
        match self.snapshots.store.begin_read(snapshot) {
            Ok(read) => {
                let loading = self.machine.begin_load(origin.slot);
                self.snapshots.groups[at].is_busy = true;
                self.snapshots.more = true;
                self.snapshots.installs.push(Install {
                    origin,
                    header,
                    read,
                    loading,
                    sessions: SavedSessions::default(),
                    rest: Vec::new(),
                    from: 0,
                    is_stuck: false,
                    loaded_bytes: 0,
                    is_built: false,
                    not_before: Moment(0),
                });
            }
            Err(error) => on_install_failed(self.parts, self.snapshots, origin.slot, &error.to_string()),
        }
    }

    /// Passes bytes to the state machine, or reads more.
    pub(super) fn load_next(&mut self, at: usize, bytes_max: usize) -> SliceProgress {
        let install = &mut self.snapshots.installs[at];
        if install.from < install.rest.len() {
            let end = install.rest.len().min(install.from + bytes_max);
            let bytes = end - install.from;
            let taken = self.machine.load_part(&mut install.loading, &install.rest[install.from..end]);
            install.from = end;
            if let Err(error) = taken {
                self.reject_install(at, &error.to_string());
                return SliceProgress::Over;
            }
            return SliceProgress::Done(bytes as u64);
        }
        match self.snapshots.store.read_part(install.read) {
            Ok(Some(ReadPart::State(bytes))) => {
                install.loaded_bytes += bytes.len() as u64;
                (install.rest, install.from) = (bytes, 0);
            }
            Ok(Some(ReadPart::Sessions(bytes))) => match SavedSessions::decode(&bytes) {
                Ok(sessions) => install.sessions = sessions,
                Err(error) => {
                    self.reject_install(at, &error);
                    return SliceProgress::Over;
                }
            },
            Ok(Some(ReadPart::End)) => install.is_built = true,
            // An event will report more data or a failure.
            Ok(None) | Err(_) => {
                install.is_stuck = true;
                return SliceProgress::Over;
            }
        }
        SliceProgress::Done(0)
    }

    /// Each install may take a block of the log's reserve, which the throttle does not guard. Hundreds in a row would leave reclaim no
    /// room to work in. One that frees the oldest segment goes ahead.
    fn must_await_reclaim(&self, slot: u32) -> bool {
        let wal = self.parts.log.wal();
        let oldest = wal.oldest_position(self.parts.groups[slot].stream);
        let frees_oldest = || oldest.zip(wal.excess_end(u64::MAX)).is_some_and(|(at, end)| at < end);
        self.snapshots.reclaim.is_active && self.parts.log.is_nearly_full() && !frees_oldest()
    }

    /// The state is built: the group decides, and everything is moved in this turn.
    pub(super) fn finish_install(&mut self, at: usize) {
        let Origin { slot, generation, from, leader_term } = self.snapshots.installs[at].origin;
        let of = slot as usize;
        if self.must_await_reclaim(slot) || !self.can_move_log(slot) {
            self.snapshots.installs[at].not_before = self.parts.now.after(COMPACTION_RETRY);
            return;
        }
        let Install { header, loading, sessions, .. } = self.snapshots.installs.swap_remove(at);
        self.snapshots.groups[of].is_busy = false;
        let membership = match Membership::decode(&header.membership) {
            Ok(membership) => membership,
            Err(error) => {
                return self.refuse_install((slot, from, leader_term), header.id, &error.to_string());
            }
        };
        let meta = logdrive_shard::SnapshotMeta {
            index: header.index,
            term: header.term,
            membership,
            membership_index: header.membership_index,
        };
        assert_eq!(
            self.parts.log.generation(slot).life,
            generation.life,
            "slot {slot}: a new life cancels installations"
        );
        if lacks_evidence(self.parts, self.snapshots, slot) {
            // The quarantine began after the offer, which the leader repeats.
            self.snapshots.store.remove(header.id);
            return resume_postponed_snapshot(&self.parts.groups, self.snapshots, slot);
        }
        if is_refill(self.rafts, &self.parts.problems, self.backend, self.snapshots, slot, &header) {
            if let Err(error) = self.machine.finish_load(slot, loading) {
                return self.refuse_install((slot, from, leader_term), header.id, &error.to_string());
            }
            return self.refill(slot, header, meta, sessions);
        }
        if meta.index <= self.parts.groups[slot].applied {
            // The entries that this member could not read have been repaired and applied.
            self.snapshots.store.remove(header.id);
            return resume_postponed_snapshot(&self.parts.groups, self.snapshots, slot);
        }
        let last = self.rafts[of].last_index();
        let installs = self.would_install(slot, from, leader_term, &meta);
        if installs && let Err(error) = self.machine.finish_load(slot, loading) {
            return self.refuse_install((slot, from, leader_term), header.id, &error.to_string());
        }

        let decision =
            self.rafts.step(self.parts, slot, |group, env| group.on_snapshot(env, from, leader_term, &meta));
        assert_eq!(decision.installs(), installs, "slot {slot}: the group decides as its copy did");
        if installs {
            self.move_log(slot, meta.index, last, decision);
            tracing::info!(group = %self.parts.groups.id(slot), index = %meta.index, "installed a snapshot from another node");
            self.snapshots.counters.installed +=
                u64::from(!crate::api::is_system_group(self.parts.groups.id(slot)));
            self.snapshots.store.accept(header.id);
            self.swap_state(slot, header.file_bytes(), meta, sessions);
            if self.backend.loads_by_jobs() {
                self.store_handler().begin_restore(slot, header);
            }
        } else {
            self.snapshots.store.remove(header.id);
            resume_postponed_snapshot(&self.parts.groups, self.snapshots, slot);
        }
        end_step(self.parts, self.rafts, slot);
    }

    pub(super) fn can_move_log(&mut self, slot: u32) -> bool {
        self.parts.log.has_room_to_install(slot)
            && self.parts.log.generation(slot).next_log().is_some()
            && !self.parts.groups[slot].flags.has(SlotFlags::UNWRITTEN)
    }

    /// Starts an empty log after a state that is durable: a seed, or a fork in a store. Returns false if that has to wait.
    pub(crate) fn seed_log(&mut self, slot: u32, base: &logdrive_shard::SnapshotMeta) -> bool {
        if !self.can_move_log(slot) || self.rafts[slot as usize].last_index() > LogIndex(0) {
            return false;
        }
        let decision = self.rafts.step(self.parts, slot, |group, env| group.seed(env, base));
        self.move_log(slot, base.index, LogIndex(0), decision);
        self.swap_state(slot, 0, base.clone(), SavedSessions::default());
        end_step(self.parts, self.rafts, slot);
        true
    }

    /// Asks a copy of the group what it will decide, because nothing may fail after the real decision.
    pub(super) fn would_install(
        &self,
        slot: u32,
        from: NodeId,
        leader_term: Term,
        meta: &logdrive_shard::SnapshotMeta,
    ) -> bool {
        let mut copy: Group = self.rafts[slot as usize].clone();
        let mut random = self.rafts.random.clone();
        let sink = &mut TrialSink { peers: &self.parts.peers, slot };
        let mut env = Env { now: self.parts.now, config: &self.rafts.step_config, random: &mut random, sink };
        copy.on_snapshot(&mut env, from, leader_term, meta).installs()
    }

    /// Applies the group's decision to the log and the cache.
    pub(super) fn move_log(
        &mut self,
        slot: u32,
        index: LogIndex,
        last: LogIndex,
        decision: SnapshotDecision,
    ) {
        let at = slot as usize;
        let keeps = decision == SnapshotDecision::FastForward;
        let state = self.rafts[at].hard_state();
        self.parts.log.install_snapshot(&mut self.parts.groups, slot, index, last, state, keeps);
        self.snapshots.counters.fast_forwards += u64::from(keeps);
    }

    /// Replaces a damaged or quarantined state by a snapshot of entries that the log has too.
    fn refill(
        &mut self,
        slot: u32,
        header: SnapshotHeader,
        meta: logdrive_shard::SnapshotMeta,
        sessions: SavedSessions,
    ) {
        tracing::info!(group = %self.parts.groups.id(slot), index = %meta.index, "refilling the group from a peer's snapshot");
        self.snapshots.counters.installed +=
            u64::from(!crate::api::is_system_group(self.parts.groups.id(slot)));
        self.snapshots.store.accept(header.id);
        self.swap_state(slot, header.file_bytes(), meta, sessions);
        if self.backend.loads_by_jobs() {
            self.store_handler().begin_restore(slot, header);
        }
    }

    /// Ends the refill of a quarantined state that was replaced. A start must not fall back to one of its snapshots.
    #[cold]
    fn end_refill(&mut self, slot: u32, index: LogIndex) {
        remove_files_before(self.parts, self.snapshots, slot, index);
        abandon_digest(self.machine, self.backend, self.snapshots, slot);
        if let Some(refill) = self.snapshots.refills.remove(&slot) {
            self.snapshots.refilled.insert(slot, refill.evidence.clone());
            refill.end(Ok(()));
        }
    }

    pub(super) fn swap_state(
        &mut self,
        slot: u32,
        file_bytes: u64,
        meta: logdrive_shard::SnapshotMeta,
        sessions: SavedSessions,
    ) {
        let at = slot as usize;
        if self.snapshots.awaits_refill(slot) {
            self.end_refill(slot, meta.index);
        }
        self.sessions.install(slot, meta.index, sessions);
        self.parts.groups[slot].applied = meta.index;
        self.parts.terms.touch(slot);
        self.parts.requests.on_snapshot_installed(&mut self.parts.groups, slot, meta.index);
        self.parts.groups[slot].flags.clear(SlotFlags::LOG_FULL);
        self.rafts[at].on_applied(meta.index);
        on_members_applied(self.parts, self.rafts, slot, meta.membership_index, &meta.membership);
        let state = &mut self.snapshots.groups[at];
        (state.index, state.file_bytes, state.at) = (meta.index, file_bytes, self.parts.now);
        (state.membership_index, state.membership) = (meta.membership_index, meta.membership);
        (state.log_bytes, state.refusal) = (0, None);
        self.parts.problems.set_snapshot_failure(slot, None);
        state.peak_bytes = self.machine.state_bytes(slot);
        state.measured = Some((meta.index, state.peak_bytes));
        state.has_lost_file = false;
        answer_waiters(&mut self.parts.requests, self.snapshots, slot, Ok(meta.index));
        self.guard.resume(&mut self.parts.stops, &mut self.parts.groups, slot);
        if self.rafts[at].applicable() > meta.index {
            self.parts.groups.queue_apply(slot);
        }
        if self.parts.groups[slot].flags.has(SlotFlags::HAS_READS) {
            self.parts.groups.queue_reads(slot);
        }
    }

    /// Ends an installation whose contents cannot be loaded.
    pub(super) fn reject_install(&mut self, at: usize, why: &str) {
        let install = end_install(self.snapshots, at);
        let Origin { slot, from, leader_term, .. } = install.origin;
        self.refuse_install((slot, from, leader_term), install.header.id, why);
    }

    /// Deletes an unusable file, and tells the leader.
    fn refuse_install(&mut self, (slot, from, term): (u32, NodeId, Term), snapshot: SnapshotId, why: &str) {
        self.snapshots.store.remove(snapshot);
        let now = self.parts.now;
        let refusal = &mut self.snapshots.groups[slot as usize].refusal;
        let count = refusal.as_ref().map_or(0, |refusal| refusal.count);
        let pause = REFUSE_MIN * 2_u32.saturating_pow(count.min(16));
        *refusal = Some(Box::new(InstallRefusal {
            snapshot,
            count: count + 1,
            at: now,
            until: now.after(pause.min(REFUSE_MAX)),
        }));
        on_install_failed(self.parts, self.snapshots, slot, why);
        send_refusal(self.parts, self.snapshots, slot, from, term, snapshot);
    }
}

/// Takes the store's events for files that are being sent or received.
pub(crate) fn take_transfer_events(snapshots: &mut Snapshots, events: &mut Vec<StoreEvent>) {
    events.append(&mut snapshots.transfer_events);
}

/// Ends an installation whose file cannot be read.
pub(crate) fn fail_install(parts: &mut Parts, snapshots: &mut Snapshots, at: usize, why: &str) {
    let install = end_install(snapshots, at);
    snapshots.store.remove(install.header.id);
    on_install_failed(parts, snapshots, install.origin.slot, why);
}

fn end_install(snapshots: &mut Snapshots, at: usize) -> Install {
    let install = snapshots.installs.swap_remove(at);
    snapshots.store.end_read(install.read);
    snapshots.groups[install.origin.slot as usize].is_busy = false;
    install
}

fn on_install_failed(parts: &mut Parts, snapshots: &mut Snapshots, slot: u32, why: &str) {
    tracing::error!(
        group = %parts.groups.id(slot),
        why,
        "could not install a snapshot from another node; the group keeps its state and lags until its leader sends a usable \
         one. If this persists, check that this node runs the same version and settings as the leader"
    );
    snapshots.counters.installs_failed += 1;
    parts.problems.set_snapshot_failure(slot, Some(why.into()));
    resume_postponed_snapshot(&parts.groups, snapshots, slot);
}

/// A sink for stepping a copy of a group. It discards all output, but must answer a follower's queries as the real sink does.
struct TrialSink<'a> {
    peers: &'a Peers,
    slot: u32,
}

impl Sink for TrialSink<'_> {
    fn way_to(&mut self, node: NodeId) -> (Route, bool) {
        self.peers.route_to_node(self.slot, node)
    }

    fn promised(&mut self, to: NodeId) -> Moment {
        self.peers.promised(to)
    }

    fn append(&mut self, _: Route, _: Append) {}

    fn heartbeat(&mut self, _: Route, _: Heartbeat) {}

    fn heartbeat_reply(&mut self, _: Route, _: HeartbeatReply) {}

    fn append_reply(&mut self, _: Route, _: AppendReply) {}

    fn vote_request(&mut self, _: Route, _: VoteRequest) {}

    fn vote_reply(&mut self, _: Route, _: VoteReply) {}

    fn timeout_now(&mut self, _: Route, _: TimeoutNow) {}

    fn save_hard_state(&mut self, _: HardState) {}

    fn append_empty(&mut self, _: LogIndex, _: Term, _: u32) {}

    fn append_membership(&mut self, _: LogIndex, _: Term, _: u32, _: &Membership) {}

    fn own_vote_written(&mut self, _: Term) {}

    fn committed(&mut self, _: LogIndex) {}

    fn reads_confirmed(&mut self, _: u64, _: LogIndex) {}

    fn leadership_lost(&mut self, _: Term) {}

    fn role_changed(&mut self, _: Role, _: NodeId, _: Term) {}

    fn fit(&mut self, _: Route, _: LogIndex, _: LogIndex, _: u32) -> Fit {
        Fit::Loading
    }
}
