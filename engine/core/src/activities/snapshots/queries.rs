//! Questions about the snapshots of a group. Nothing here changes any state.

use logdrive_shard::{Config as ShardConfig, Group, LogIndex, Membership, Moment, NodeId};

pub(crate) use crate::activities::feeds::reach::bytes_after;
use crate::api::CoreSettings;
use crate::base::erased_machine::ErasedMachine;
use crate::consensus::identity::is_child_at_risk;
use crate::consensus::pulses::hears;
use crate::ids::Slot;
use crate::mutant;
use crate::owners::apply::Backend;
use crate::owners::groups::Groups;
use crate::owners::leadership::problems::StateProblems;
use crate::owners::log::Log;
use crate::owners::machine::outcomes::GroupOutcomes;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::digests::RefillStage;
use crate::owners::snapshots::jobs::Writing;
use crate::owners::snapshots::status::{SnapshotCounters, SnapshotStatus, TransferStatus, TransferStep};
use crate::owners::snapshots::transfers::Outgoing;
use crate::parts::Parts;
use crate::snapshot::{SnapshotMeta, split_outcomes, with_outcomes};

// The following times are in heartbeat intervals.
/// A reception that is silent for this long may be displaced by another.
pub(crate) const IDLE_AFTER: u32 = 100;
/// After this long without progress, the receiver is asked for its position.
pub(crate) const ASK_AFTER: u32 = 10;
/// How often the group is notified that its transfer is still running or queued.
pub(crate) const REPORT_AFTER: u32 = 50;
/// A transfer fails if the receiver is silent for this long.
pub(crate) const SILENCE_MAX: u32 = 100;
/// How long a file stays open for an unreachable receiver, and how long entries are retained after a transfer.
pub(crate) const KEEP_FOR: u32 = 100;

/// The first range of a group's entries that the log cannot read.
pub(crate) fn unreadable(groups: &Groups, log: &Log, slot: Slot) -> Option<(LogIndex, LogIndex)> {
    let ranges = log.wal().damaged_ranges(groups[slot.0].stream);
    ranges.first().map(|(first, last)| (LogIndex(*first), LogIndex(*last)))
}

/// Whether a snapshot of the group is being received or installed.
pub(crate) fn is_getting_snapshot(parts: &Parts, snapshots: &Snapshots, slot: u32) -> bool {
    is_receiving(parts, snapshots, slot)
        || snapshots.installs.iter().any(|install| install.origin.slot == slot)
}

/// Whether a group's next snapshot has to wait, because it would free entries that the child of a split may need.
pub(crate) fn must_await_child(
    parts: &Parts,
    rafts: &[Group],
    machine: &ErasedMachine,
    snapshots: &Snapshots,
    slot: u32,
) -> bool {
    let state = &snapshots.groups[slot as usize];
    !snapshots.sets_aside(slot)
        && (is_child_at_risk(parts, rafts, machine, slot, state.membership_index, &state.membership)
            || has_last_seed(parts, rafts, slot))
}

/// Whether a parent's log may be all that is left of a child: its seed is in no file, and no other node is
/// heard to serve it.
pub(crate) fn has_last_seed(parts: &Parts, rafts: &[Group], slot: u32) -> bool {
    let parent = parts.groups.id(slot);
    let mut seeds = parts.dynamic.seeds.range((parent, LogIndex(0))..=(parent, LogIndex(u64::MAX)));
    seeds.any(|(_, seed)| {
        let is_needed = |child| !goes_on_elsewhere(parts, rafts, child);
        seed.written.is_none() && parts.groups.slot_of(seed.child).is_none_or(is_needed)
    }) && !mutant::SNAPSHOT_DROPS_SEED.on()
}

/// Whether an empty child hears its leader, or a voter of the configuration that has removed it.
pub(crate) fn goes_on_elsewhere(parts: &Parts, rafts: &[Group], slot: u32) -> bool {
    let is_heard = |node| hears(&parts.peers, parts.now, node);
    match parts.retirements.reported_removal(slot) {
        Some((_, members)) => members.is_removal() || members.voters().iter().copied().any(is_heard),
        None => is_heard(rafts[slot as usize].leader()),
    }
}

/// The lowest index of a snapshot for a peer or a backup. An earlier one would lead to a merge whose data is not in the log.
pub(crate) fn oldest_export(
    parts: &Parts,
    raft: &Group,
    backend: &Backend,
    sessions: &Sessions,
    slot: u32,
) -> LogIndex {
    let (configured_at, _) = raft.committed_membership();
    if !backend.hands_data_over() {
        LogIndex(0)
    } else if parts.groups[slot].applied < configured_at {
        // The entries that are not applied may have one.
        configured_at
    } else {
        sessions.table(slot).and_then(|table| table.absorbed().last()).map_or(LogIndex(0), |merge| merge.0)
    }
}

/// A group's snapshots.
pub(crate) fn snapshot_status(
    rafts: &[Group],
    problems: &StateProblems,
    snapshots: &Snapshots,
    now: Moment,
    slot: Slot,
) -> SnapshotStatus {
    let at = slot.0 as usize;
    let state = &snapshots.groups[at];
    SnapshotStatus {
        index: state.index,
        file_bytes: state.file_bytes,
        nanos_ago: (state.at.0 > 0).then(|| now.since(state.at).as_nanos() as u64),
        log_bytes: state.log_bytes,
        log_first: rafts[at].first_index(),
        is_busy: state.is_busy,
        failure: problems.snapshot_failure(slot.0).map(str::to_owned),
    }
}

/// Counters since the core opened.
pub(crate) fn snapshot_counters(snapshots: &Snapshots) -> SnapshotCounters {
    snapshots.counters
}

/// Whether a snapshot of the group is coming in, and its sender was heard lately.
fn is_receiving(parts: &Parts, snapshots: &Snapshots, slot: u32) -> bool {
    let idle = heartbeats(&parts.config, IDLE_AFTER);
    snapshots.transfers.receiving.iter().any(|receiving| {
        receiving.slot == slot
            && parts.peers.is_connected(receiving.link, receiving.connection)
            && parts.now.since(receiving.heard) < idle
    })
}

/// The members that refused this leader's offer.
pub(crate) fn refused_transfers(
    rafts: &[Group],
    snapshots: &Snapshots,
    slot: u32,
) -> impl Iterator<Item = TransferStatus> {
    let transfers = &snapshots.transfers;
    let group = &rafts[slot as usize];
    let refused = transfers.refused.range((slot, NodeId(0))..=(slot, NodeId(u32::MAX)));
    let refused = refused.filter(move |(of, refused)| {
        let is_tried = |outgoing: &Outgoing| (outgoing.slot, outgoing.to) == **of;
        let leads = group.is_leader() && group.term() == refused.term;
        leads && !transfers.outgoing.iter().any(is_tried) && !transfers.queue.contains_key(*of)
    });
    refused.map(|((_, peer), refused)| TransferStatus {
        peer: *peer,
        outgoing: true,
        step: TransferStep::Refused,
        index: refused.index,
        bytes: 0,
        bytes_total: refused.bytes,
    })
}

pub(crate) fn is_seed(rafts: &[Group], writing: &Writing) -> bool {
    rafts[writing.slot as usize].last_index() == LogIndex(0)
}

pub(crate) fn is_writing_seed(rafts: &[Group], snapshots: &Snapshots, slot: u32) -> bool {
    snapshots.writings.iter().any(|writing| writing.slot == slot && is_seed(rafts, writing))
}

/// The applied configuration; empty if there is none.
pub(crate) fn applied_membership_bytes(snapshots: &Snapshots, slot: u32) -> Vec<u8> {
    let membership = &snapshots.groups[slot as usize].membership;
    if membership.is_empty() { Vec::new() } else { membership.encode_abridged(crc32c::crc32c) }
}

/// Whether a group's applied state can become a file. A member that replays a log from its start knows no configuration at first, and
/// nothing could start from such a snapshot.
pub(crate) fn may_become_file(snapshots: &Snapshots, slot: u32) -> bool {
    !snapshots.groups[slot as usize].membership.is_empty() || wants_evidence(snapshots, slot)
}

/// Completes the header of a file that begins now. Evidence without a configuration names this node, since a restore chooses its own
/// members. `None` for any other file without one.
pub(crate) fn configured(
    parts: &Parts,
    snapshots: &Snapshots,
    slot: u32,
    mut meta: SnapshotMeta,
) -> Option<SnapshotMeta> {
    if meta.membership.is_empty() {
        let alone = Membership::founding(&[parts.me]).ok().filter(|_| wants_evidence(snapshots, slot))?;
        meta.membership = alone.encode();
    }
    Some(meta)
}

fn wants_evidence(snapshots: &Snapshots, slot: u32) -> bool {
    snapshots.refill_stage(slot) == Some(RefillStage::WantsEvidence)
}

pub(crate) fn applied_membership_index(snapshots: &Snapshots, slot: u32) -> LogIndex {
    snapshots.groups[slot as usize].membership_index
}

pub(crate) fn has_too_much_unsynced(settings: &CoreSettings, snapshots: &Snapshots, slot: u32) -> bool {
    snapshots.groups[slot as usize].log_bytes >= settings.snapshots.group_log_bytes_max
}

#[inline]
pub(crate) fn next_store_work(snapshots: &Snapshots) -> Moment {
    let stored = &snapshots.stored;
    let sync = stored.sync_due.filter(|_| stored.syncing.is_none()).unwrap_or(Moment::NEVER);
    if stored.files.is_empty() { sync } else { sync.min(stored.next_sweep) }
}

/// The duration of `count` heartbeat intervals.
#[inline]
pub(crate) fn heartbeats(config: &ShardConfig, count: u32) -> std::time::Duration {
    config.heartbeat_interval * count
}

/// The first snapshot after a jump, and the changes that it carries, once a state at `applied` can become that.
pub(crate) fn due_jump<'a>(
    parts: &'a Parts,
    raft: &Group,
    slot: u32,
    applied: LogIndex,
) -> Option<(logdrive_shard::SnapshotMeta, &'a [u8])> {
    let jump = raft.jumps_to().filter(|_| applied >= raft.membership_index())?;
    parts.dynamic.merges.carried(slot, jump.index).map(|carried| (jump, carried))
}

/// Turns the snapshot of a log that ends with `Intent::Refound` or `Intent::Jump` into the first of the new log, and adds the held changes to
/// that of a move. Any other stays as it is.
pub(crate) fn renumbered(parts: &mut Parts, raft: &Group, slot: u32, meta: SnapshotMeta) -> SnapshotMeta {
    let carrying = |index, carried: &[u8]| {
        let mut sessions = with_outcomes(split_outcomes(&meta.sessions).0);
        GroupOutcomes::carrying(index, carried).encode(0, &mut sessions);
        sessions
    };
    let (new, sessions) = if let Some((jump, carried)) = due_jump(parts, raft, slot, meta.index) {
        let sessions = carrying(jump.index, carried);
        (jump, sessions)
    } else if let Some(new) = raft.refounded_at().filter(|_| meta.index == raft.last_index()) {
        (new, if mutant::REFOUNDING_KEEPS_SESSIONS.on() { meta.sessions } else { Vec::new() })
    } else if let Some(carried) = parts.dynamic.moves.get_mut(&slot).and_then(|held| held.pack(meta.index)) {
        return SnapshotMeta { sessions: carrying(meta.index, &carried), ..meta };
    } else {
        return meta;
    };
    SnapshotMeta {
        index: new.index,
        term: new.term,
        membership_index: new.membership_index,
        membership: new.membership.encode_abridged(crc32c::crc32c),
        sessions,
        ..meta
    }
}
