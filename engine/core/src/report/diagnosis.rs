//! One-line explanations for operators, with the remedy: what fills a nearly full log, and why snapshots fail.

use logdrive_shard::{Group, Moment, NodeId};

use crate::activities::receiving::transfer::transfer_status;
use crate::activities::snapshots::queries::snapshot_status;
use crate::base::slot::SlotFlags;
use crate::consensus::pulses::hears;
use crate::ids::Slot;
use crate::owners::peers::Peers;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;

/// A log is nearly full when this many eighths of the space for entries are used.
const NEARLY_FULL: u64 = 6;
/// A group that cannot compact is named before larger ones if it has at least the space for entries divided by this.
const LARGE_PART: u64 = 16;

/// What fills the log, if it is nearly full or refuses proposals. Visits all groups.
pub(super) fn log_held_by(
    parts: &Parts,
    rafts: &[Group],
    snapshots: &Snapshots,
    is_refusing: bool,
) -> Option<String> {
    let wal = parts.log.wal();
    if wal.is_disk_full() {
        return Some("its file system is full: make room there; no restart is needed".to_owned());
    }
    let most = wal.entry_bytes_max();
    if !is_refusing && wal.space().used_bytes < most / 8 * NEARLY_FULL {
        return None;
    }
    let sizes = (0..).zip(parts.groups.states()).map(|(slot, hot)| (wal.entry_bytes(hot.stream), slot));
    let mut sizes: Vec<(u64, u32)> = sizes.filter(|(bytes, _)| *bytes > 0).collect();
    sizes.sort_unstable_by_key(|(bytes, slot)| (std::cmp::Reverse(*bytes), *slot));
    let large = sizes.iter().take_while(|(bytes, _)| *bytes >= most / LARGE_PART);
    let troubled = large
        .filter_map(|&(bytes, slot)| Some((bytes, slot, compaction_blocker(parts, rafts, snapshots, slot)?)))
        .next();
    let (bytes, slot, why) = match (troubled, sizes.first()) {
        (Some(troubled), _) => troubled,
        (None, Some(&(bytes, slot))) => {
            let why = "and frees it with its next snapshot. If this recurs, raise the log's budget_bytes";
            (bytes, slot, why.to_owned())
        }
        (None, None) => return None,
    };
    let group = parts.groups.id(slot);
    Some(format!("group {group} has {} KiB of it, {why}", bytes.div_ceil(1024)))
}

/// Why a group cannot compact its log, and what to do about it.
fn compaction_blocker(parts: &Parts, rafts: &[Group], snapshots: &Snapshots, slot: u32) -> Option<String> {
    let (id, group) = (parts.groups.id(slot), &rafts[slot as usize]);
    if parts.groups[slot].flags.has(SlotFlags::STOPPED) {
        return Some(match parts.stops.failure(slot).is_some_and(|failure| failure.is_in_store()) {
            true => format!("and its store has failed: `logdrive group show {id}` says why"),
            false => "and its state machine panicked: start a program that can apply the entry".to_owned(),
        });
    }
    let missing = missing_for_quorum(rafts, &parts.peers, parts.me, parts.now, slot);
    if let Some(first) = missing.first().filter(|_| group.last_index() > group.commit()) {
        let nodes: Vec<String> = missing.iter().map(ToString::to_string).collect();
        return Some(format!(
            "and cannot commit without node {}: start it, or replace it (`logdrive group replace {id} {first} NEW`)",
            nodes.join(" or ")
        ));
    }
    if let Some(failure) = snapshot_status(rafts, &parts.problems, snapshots, parts.now, Slot(slot)).failure {
        return Some(format!("and its snapshots fail: {failure}"));
    }
    if parts.settings.snapshots.are_on_order_only() {
        return Some(format!("and automatic snapshots are off: run `logdrive group snapshot {id}`"));
    }
    let sent =
        transfer_status(rafts, snapshots, Slot(slot)).into_iter().find(|transfer| transfer.outgoing)?;
    Some(format!("which node {} needs after its snapshot arrives; this is temporary", sent.peer))
}

/// Voters that are not heard, if the group has no majority without them.
fn missing_for_quorum(rafts: &[Group], peers: &Peers, me: NodeId, now: Moment, slot: u32) -> Vec<NodeId> {
    let membership = rafts[slot as usize].membership();
    let is_missing = |voter: &&NodeId| **voter != me && !hears(peers, now, **voter);
    let halves = [membership.voters(), membership.outgoing()].into_iter();
    let missing =
        halves.map(|voters| (voters, voters.iter().filter(is_missing).copied().collect::<Vec<_>>()));
    let lacking =
        missing.filter(|(voters, missing)| missing.len() * 2 >= voters.len() && !missing.is_empty());
    lacking.map(|(_, missing)| missing).next().unwrap_or_default()
}

/// Why the last snapshot of a group failed, and how many other groups have failed too.
pub(super) fn snapshots_failing(
    parts: &Parts,
    rafts: &[Group],
    snapshots: &Snapshots,
    now: Moment,
) -> Option<String> {
    let mut failing = (0..rafts.len() as u32).filter(|slot| parts.problems.has_snapshot_failed(*slot));
    let first = failing.next()?;
    let why = snapshot_status(rafts, &parts.problems, snapshots, now, Slot(first)).failure?;
    let group = parts.groups.id(first);
    Some(match failing.count() {
        0 => format!("of group {group}: {why}"),
        others => format!("of group {group} and {others} others: {why}"),
    })
}
