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
use super::cancel::{abandon_installs, abandon_writing};
use super::compaction::COMPACTION_RETRY;
use super::queue::{answer_waiters, resume_postponed_snapshot};
use super::restore::begin_restore;
use crate::activities::dynamic::applied::on_members_applied;
use crate::activities::store::damage::is_refill;
use crate::api::StateMachine;
use crate::base::erased_machine::ErasedMachine;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::ids::Slot;
use crate::owners::apply::Backend;
use crate::owners::groups::Groups;
use crate::owners::leadership::problems::StateProblems;
use crate::owners::log::Log;
use crate::owners::machine::sessions::SavedSessions;
use crate::owners::peers::Peers;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::jobs::{
    Incoming, Install, InstallRefusal, Origin, REFUSE_MAX, REFUSE_MIN, SliceProgress,
};
use crate::parts::Parts;
use crate::snapshot::{BeginError, ReadId, ReadPart, SnapshotHeader, SnapshotId, StoreEvent, WriteId};
use crate::states::States;
use crate::step::end_step;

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
    pub(super) fn is_incoming(&self, write: WriteId) -> bool {
        self.incoming.iter().any(|incoming| incoming.write == write)
    }

    pub(crate) fn install(&self, read: ReadId) -> Option<usize> {
        self.installs.iter().position(|install| install.read == read)
    }
}

/// Handles a snapshot that `from`, the leader of `leader_term`, offers.
pub(crate) fn offer_snapshot(
    parts: &mut Parts,
    rafts: &[Group],
    states: &mut States,
    slot: Slot,
    from: NodeId,
    leader_term: Term,
    header: &[u8],
) -> Result<Offered, BeginError> {
    let at = slot.0 as usize;
    let named = SnapshotHeader::decode(header).map_err(BeginError::Header)?;
    if named.group != parts.groups.id(slot.0)
        || !is_useful(parts, rafts, &states.backend, &states.snapshots, slot.0, leader_term, &named)
    {
        return Ok(Offered::Unneeded);
    }
    let now = parts.now;
    if states.snapshots.groups[at].refusal.as_ref().is_some_and(|refusal| refusal.applies_to(named.id, now)) {
        return Ok(Offered::Refused);
    }
    if !parts.log.has_room_to_install(slot.0) {
        // It would wait here, and keep the sender from sending the snapshots of the groups that fill the log.
        return Err(BeginError::LogFull);
    }
    let generation = parts.log.generation(slot.0);
    let origin = Origin { slot: slot.0, generation, from, leader_term };
    states.snapshots.more = true;
    let write = match states.snapshots.store.begin_receive(header, generation.number()) {
        Ok(write) => write,
        Err(BeginError::Here(snapshot)) => {
            begin_install(
                parts,
                rafts,
                &mut states.machine,
                &states.backend,
                &mut states.snapshots,
                origin,
                snapshot,
            );
            return Ok(Offered::Here);
        }
        Err(error) => return Err(error),
    };
    // A leader of a later term may continue with the same file.
    states.snapshots.incoming.retain(|incoming| incoming.write != write);
    states.snapshots.incoming.push(Incoming { write, origin });
    Ok(Offered::Receive(write))
}

/// Whether a snapshot would be installed.
fn is_useful(
    parts: &Parts,
    rafts: &[Group],
    backend: &Backend,
    snapshots: &Snapshots,
    slot: u32,
    leader_term: Term,
    snapshot: &SnapshotHeader,
) -> bool {
    let (group, index) = (&rafts[slot as usize], snapshot.index);
    (index > parts.groups[slot].applied && group.needs_snapshot(leader_term, index))
        || is_refill(rafts, &parts.problems, backend, snapshots, slot, snapshot)
}

/// Takes the store's events for files that are being sent or received.
pub(crate) fn take_transfer_events(snapshots: &mut Snapshots, events: &mut Vec<StoreEvent>) {
    events.append(&mut snapshots.transfer_events);
}

/// A file is complete and durable.
pub(super) fn on_received(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &mut ErasedMachine,
    backend: &Backend,
    snapshots: &mut Snapshots,
    write: WriteId,
    snapshot: SnapshotId,
) {
    let incoming = &mut snapshots.incoming;
    let Some(at) = incoming.iter().position(|incoming| incoming.write == write) else { return };
    let Incoming { origin, .. } = incoming.swap_remove(at);
    snapshots.transfer_events.push(StoreEvent::Durable { write, snapshot });
    begin_install(parts, rafts, machine, backend, snapshots, origin, snapshot);
}

fn begin_install(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &mut ErasedMachine,
    backend: &Backend,
    snapshots: &mut Snapshots,
    origin: Origin,
    snapshot: SnapshotId,
) {
    let at = origin.slot as usize;
    let same = |install: &Install| install.header.id == snapshot;
    if let Some(install) = snapshots.installs.iter_mut().find(|install| same(install)) {
        install.origin = origin;
        return;
    }
    let Some(header) = snapshots.store.header(snapshot).cloned() else { return };
    let is_needed = is_useful(parts, rafts, backend, snapshots, origin.slot, origin.leader_term, &header);
    if parts.log.generation(origin.slot).life != origin.generation.life || !is_needed {
        snapshots.store.remove(snapshot);
        return;
    }
    // One at a time: an older snapshot is not worth finishing.
    abandon_installs(snapshots, origin.slot);
    abandon_writing(machine, snapshots, origin.slot);
    match snapshots.store.begin_read(snapshot) {
        Ok(read) => {
            let loading = machine.begin_load(origin.slot);
            snapshots.groups[at].is_busy = true;
            snapshots.more = true;
            snapshots.installs.push(Install {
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
        Err(error) => {
            on_install_failed(&parts.groups, &mut parts.problems, snapshots, origin.slot, &error.to_string())
        }
    }
}

/// Passes bytes to the state machine, or reads more.
pub(super) fn load_next(
    parts: &mut Parts,
    machine: &mut ErasedMachine,
    snapshots: &mut Snapshots,
    at: usize,
    bytes_max: usize,
) -> SliceProgress {
    let install = &mut snapshots.installs[at];
    if install.from < install.rest.len() {
        let end = install.rest.len().min(install.from + bytes_max);
        let bytes = end - install.from;
        let taken = machine.load_part(&mut install.loading, &install.rest[install.from..end]);
        install.from = end;
        if let Err(error) = taken {
            reject_install(parts, snapshots, at, &error.to_string());
            return SliceProgress::Over;
        }
        return SliceProgress::Done(bytes as u64);
    }
    match snapshots.store.read_part(install.read) {
        Ok(Some(ReadPart::State(bytes))) => {
            install.loaded_bytes += bytes.len() as u64;
            (install.rest, install.from) = (bytes, 0);
        }
        Ok(Some(ReadPart::Sessions(bytes))) => match SavedSessions::decode(&bytes) {
            Ok(sessions) => install.sessions = sessions,
            Err(error) => {
                reject_install(parts, snapshots, at, &error);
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

/// The state is built: the group decides, and everything is moved in this turn.
pub(super) fn finish_install(host: &mut Host, states: &mut States, at: usize) {
    let Origin { slot, generation, from, leader_term } = states.snapshots.installs[at].origin;
    let of = slot as usize;
    if !can_move_log(&host.parts.groups, &mut host.parts.log, slot) {
        states.snapshots.installs[at].not_before = host.parts.now.after(COMPACTION_RETRY);
        return;
    }
    let Install { header, loading, sessions, .. } = states.snapshots.installs.swap_remove(at);
    states.snapshots.groups[of].is_busy = false;
    let membership = match Membership::decode(&header.membership) {
        Ok(membership) => membership,
        Err(error) => {
            return refuse_install(
                &mut host.parts,
                &mut states.snapshots,
                (slot, from, leader_term),
                header.id,
                &error.to_string(),
            );
        }
    };
    let meta = logdrive_shard::SnapshotMeta {
        index: header.index,
        term: header.term,
        membership,
        membership_index: header.membership_index,
    };
    assert_eq!(
        host.parts.log.generation(slot).life,
        generation.life,
        "slot {slot}: a new life cancels installations"
    );
    if is_refill(&host.rafts, &host.parts.problems, &states.backend, &states.snapshots, slot, &header) {
        return refill(host, states, slot, header, meta, sessions);
    }
    if meta.index <= host.parts.groups[slot].applied {
        // The entries that this member could not read have been repaired and applied.
        states.snapshots.store.remove(header.id);
        return resume_postponed_snapshot(&host.parts.groups, &mut states.snapshots, slot);
    }
    let last = host.rafts[of].last_index();
    let installs = would_install(host, slot, from, leader_term, &meta);
    if installs && let Err(error) = states.machine.finish_load(slot, loading) {
        return refuse_install(
            &mut host.parts,
            &mut states.snapshots,
            (slot, from, leader_term),
            header.id,
            &error.to_string(),
        );
    }

    let decision = host.step(slot, |group, env| group.on_snapshot(env, from, leader_term, &meta));
    assert_eq!(decision.installs(), installs, "slot {slot}: the group decides as its copy did");
    if installs {
        move_log(&mut host.parts, &host.rafts, &mut states.snapshots, slot, meta.index, last, decision);
        tracing::info!(group = %host.parts.groups.id(slot), index = %meta.index, "installed a snapshot from another node");
        states.snapshots.counters.installed +=
            u64::from(!crate::api::is_system_group(host.parts.groups.id(slot)));
        states.snapshots.store.accept(header.id);
        swap_state(host, states, slot, header.file_bytes(), meta, sessions);
        if states.backend.loads_by_jobs() {
            begin_restore(
                &mut host.parts,
                &host.rafts,
                &mut states.machine,
                &mut states.backend,
                &mut states.snapshots,
                slot,
                header,
            );
        }
    } else {
        states.snapshots.store.remove(header.id);
        resume_postponed_snapshot(&host.parts.groups, &mut states.snapshots, slot);
    }
    end_step(host, slot);
}

pub(super) fn can_move_log(groups: &Groups, log: &mut Log, slot: u32) -> bool {
    log.has_room_to_install(slot)
        && log.generation(slot).next_log().is_some()
        && !groups[slot].flags.has(SlotFlags::UNWRITTEN)
}

/// Starts an empty log after a state that is durable: a seed, or a fork in a store. Returns false if that has to wait.
pub(crate) fn seed_log(
    host: &mut Host,
    states: &mut States,
    slot: u32,
    base: &logdrive_shard::SnapshotMeta,
) -> bool {
    if !can_move_log(&host.parts.groups, &mut host.parts.log, slot)
        || host.rafts[slot as usize].last_index() > LogIndex(0)
    {
        return false;
    }
    let decision = host.step(slot, |group, env| group.seed(env, base));
    move_log(&mut host.parts, &host.rafts, &mut states.snapshots, slot, base.index, LogIndex(0), decision);
    swap_state(host, states, slot, 0, base.clone(), SavedSessions::default());
    end_step(host, slot);
    true
}

/// Asks a copy of the group what it will decide, because nothing may fail after the real decision.
pub(super) fn would_install(
    host: &Host,
    slot: u32,
    from: NodeId,
    leader_term: Term,
    meta: &logdrive_shard::SnapshotMeta,
) -> bool {
    let mut copy: Group = host.rafts[slot as usize].clone();
    let mut random = host.random.clone();
    let sink = &mut TrialSink { peers: &host.parts.peers, slot };
    let mut env = Env { now: host.parts.now, config: &host.raft_config, random: &mut random, sink };
    copy.on_snapshot(&mut env, from, leader_term, meta).installs()
}

/// Applies the group's decision to the log and the cache.
pub(super) fn move_log(
    parts: &mut Parts,
    rafts: &[Group],
    snapshots: &mut Snapshots,
    slot: u32,
    index: LogIndex,
    last: LogIndex,
    decision: SnapshotDecision,
) {
    let at = slot as usize;
    let keeps = decision == SnapshotDecision::FastForward;
    let state = rafts[at].hard_state();
    parts.log.install_snapshot(&mut parts.groups, slot, index, last, state, keeps);
    snapshots.counters.fast_forwards += u64::from(keeps);
}

/// Replaces the state in a store by a snapshot of entries that the log has too.
fn refill(
    host: &mut Host,
    states: &mut States,
    slot: u32,
    header: SnapshotHeader,
    meta: logdrive_shard::SnapshotMeta,
    sessions: SavedSessions,
) {
    tracing::info!(group = %host.parts.groups.id(slot), index = %meta.index, "refilling the group from a peer's snapshot");
    states.snapshots.counters.installed +=
        u64::from(!crate::api::is_system_group(host.parts.groups.id(slot)));
    states.snapshots.store.accept(header.id);
    swap_state(host, states, slot, header.file_bytes(), meta, sessions);
    begin_restore(
        &mut host.parts,
        &host.rafts,
        &mut states.machine,
        &mut states.backend,
        &mut states.snapshots,
        slot,
        header,
    );
}

pub(super) fn swap_state(
    host: &mut Host,
    states: &mut States,
    slot: u32,
    file_bytes: u64,
    meta: logdrive_shard::SnapshotMeta,
    sessions: SavedSessions,
) {
    let at = slot as usize;
    states.sessions.install(slot, meta.index, sessions);
    host.parts.groups[slot].applied = meta.index;
    host.parts.terms.touch(slot);
    host.parts.requests.on_snapshot_installed(&mut host.parts.groups, slot, meta.index);
    host.parts.groups[slot].flags.clear(SlotFlags::LOG_FULL);
    host.rafts[at].on_applied(meta.index);
    on_members_applied(
        &mut host.parts,
        &host.rafts,
        &mut host.dynamic,
        slot,
        meta.membership_index,
        &meta.membership,
    );
    let state = &mut states.snapshots.groups[at];
    (state.index, state.file_bytes, state.at) = (meta.index, file_bytes, host.parts.now);
    (state.membership_index, state.membership) = (meta.membership_index, meta.membership);
    (state.log_bytes, state.refusal) = (0, None);
    host.parts.problems.set_snapshot_failure(slot, None);
    state.peak_bytes = states.machine.state_bytes(slot);
    state.measured = Some((meta.index, state.peak_bytes));
    state.has_lost_file = false;
    answer_waiters(&mut host.parts.requests, &mut states.snapshots, slot, Ok(meta.index));
    states.guard.resume(&mut host.parts.stops, &mut host.parts.groups, slot);
    if host.rafts[at].applicable() > meta.index {
        host.parts.groups.queue_apply(slot);
    }
    if host.parts.groups[slot].flags.has(SlotFlags::HAS_READS) {
        host.parts.groups.queue_reads(slot);
    }
}

/// Ends an installation whose file cannot be read.
pub(super) fn fail_install(
    groups: &Groups,
    problems: &mut StateProblems,
    snapshots: &mut Snapshots,
    at: usize,
    why: &str,
) {
    let install = end_install(snapshots, at);
    snapshots.store.remove(install.header.id);
    on_install_failed(groups, problems, snapshots, install.origin.slot, why);
}

/// Ends an installation whose contents cannot be loaded.
pub(super) fn reject_install(parts: &mut Parts, snapshots: &mut Snapshots, at: usize, why: &str) {
    let install = end_install(snapshots, at);
    let Origin { slot, from, leader_term, .. } = install.origin;
    refuse_install(parts, snapshots, (slot, from, leader_term), install.header.id, why);
}

fn end_install(snapshots: &mut Snapshots, at: usize) -> Install {
    let install = snapshots.installs.swap_remove(at);
    snapshots.store.end_read(install.read);
    snapshots.groups[install.origin.slot as usize].is_busy = false;
    install
}

/// Deletes an unusable file, and tells the leader.
fn refuse_install(
    parts: &mut Parts,
    snapshots: &mut Snapshots,
    (slot, from, term): (u32, NodeId, Term),
    snapshot: SnapshotId,
    why: &str,
) {
    snapshots.store.remove(snapshot);
    let now = parts.now;
    let refusal = &mut snapshots.groups[slot as usize].refusal;
    let count = refusal.as_ref().map_or(0, |refusal| refusal.count);
    let pause = REFUSE_MIN * 2_u32.saturating_pow(count.min(16));
    *refusal = Some(Box::new(InstallRefusal {
        snapshot,
        count: count + 1,
        at: now,
        until: now.after(pause.min(REFUSE_MAX)),
    }));
    on_install_failed(&parts.groups, &mut parts.problems, snapshots, slot, why);
    send_refusal(&parts.peers, &mut parts.counters, snapshots, slot, from, term, snapshot);
}

fn on_install_failed(
    groups: &Groups,
    problems: &mut StateProblems,
    snapshots: &mut Snapshots,
    slot: u32,
    why: &str,
) {
    tracing::error!(
        group = %groups.id(slot),
        why,
        "could not install a snapshot from another node; the group keeps its state and lags until its leader sends a usable \
         one. If this persists, check that this node runs the same version and settings as the leader"
    );
    snapshots.counters.installs_failed += 1;
    problems.set_snapshot_failure(slot, Some(why.into()));
    resume_postponed_snapshot(groups, snapshots, slot);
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
