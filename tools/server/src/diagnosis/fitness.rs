//! Whether one node does its work. `/ready` asks this of its own node, and [`stop`](super::stop) of the voters that would remain.
//!
//! Missing peers and leaders are no fault: the survivor of an outage has neither, and nor has the first node of a new cluster.

use super::report::{Peer, Report};
use crate::base::output::count;

/// A backlog has this many entries, and the writes of this many seconds.
const BACKLOG_ENTRIES_MIN: u64 = 1_000;
const BACKLOG_SECONDS: f64 = 2.0;
/// A shorter stall costs a node only its leaders.
const HUNG_WRITE_MS: f64 = 5_000.0;

/// What is wrong with the node itself, whatever the state of the others.
pub fn fault(report: &Report) -> Option<String> {
    outage(report).or_else(|| damage(report))
}

/// A fault that leaves the node's other groups in service.
pub fn damage(Report { groups, storage, .. }: &Report) -> Option<String> {
    let damaged = groups.damaged.max(storage.store_damaged).saturating_add(groups.catalog_damaged.into());
    (damaged > 0)
        .then(|| format!("damaged: the lost data of {} is not repaired yet", count(damaged, "group")))
}

/// A fault of the whole node.
pub fn outage(report: &Report) -> Option<String> {
    let storage = &report.storage;
    Some(if report.stopping {
        "stopping: it is transferring leadership".to_owned()
    } else if report.left_out && !report.removed.contains(&report.node) {
        "left out: a recovery has continued the cluster without it".to_owned()
    } else if report.awaits_recovery {
        "waiting: it was started from a copy, and needs `logdrive recover`".to_owned()
    } else if storage.oldest_write_ms >= HUNG_WRITE_MS && !storage.out_of_space {
        format!("stalled: a write to its disk has waited for {:.0} s", storage.oldest_write_ms / 1e3)
    } else if storage.disk_failing {
        "damaged: its disk keeps losing data".to_owned()
    } else {
        return refusal(report);
    })
}

/// Both sides of a handshake record its refusal. It counts against this node if it names it, or if all of several peers refuse it.
fn refusal(Report { node, peers, .. }: &Report) -> Option<String> {
    let has_majority = peers.iter().filter(|peer| peer.connected).count() * 2 >= peers.len();
    let refuses = |peer: &Peer| !peer.connected && peer.refused.is_some() && peer.at_fault != Some(peer.node);
    let all_refuse = peers.len() > 1 && peers.iter().all(refuses);
    let peer = peers.iter().find(|peer| refuses(peer) && (all_refuse || peer.at_fault == Some(*node)))?;
    let reason = peer.refused.as_ref().filter(|_| !has_majority)?;
    Some(format!("refused: no handshake with node {}: {reason}", peer.node))
}

/// Trouble that replicated data can cause on all nodes at once. They must then stay in service, for the other groups and for deletes.
pub fn problem(Report { groups, storage, .. }: &Report) -> Option<String> {
    if groups.stopped > 0 {
        Some(format!("stuck: it cannot apply the entries of {}", count(groups.stopped, "group")))
    } else if storage.out_of_space {
        Some("full: its log has no space".to_owned())
    } else {
        storage.snapshots_failing.as_ref().map(|_| "stuck: its snapshots fail".to_owned())
    }
}

/// A busy node is always a little behind, so the limit grows with the rate of writes.
pub(super) fn backlog_max<'a>(reports: impl Iterator<Item = &'a Report>) -> u64 {
    let writes_per_s: f64 = reports.map(|report| report.clients.recent_writes_per_s).sum();
    BACKLOG_ENTRIES_MIN.saturating_add((writes_per_s * BACKLOG_SECONDS) as u64)
}

pub(super) fn backlog(Report { groups, .. }: &Report, limit: u64) -> Option<String> {
    (groups.apply_lag > limit && groups.stopped == 0)
        .then(|| format!("behind: {} committed entries are not applied", groups.apply_lag))
}

/// Whether `node` votes in groups of this leader, and does not keep up. An older version reports only sums.
pub(super) fn is_behind(leader: &Report, node: u32, limit: u64) -> bool {
    if let Some(quorums) = &leader.groups.quorums {
        return quorums.iter().any(|quorum| quorum.behind.contains(&node));
    }
    let lags = |peer: &Peer| !peer.in_contact || peer.catching_up > 0 || peer.lag > limit;
    leader.groups.leading > 0
        && leader.groups.voter_sets.iter().any(|set| set.led != Some(0) && set.voters.contains(&node))
        && leader.peers.iter().any(|peer| peer.node == node && lags(peer))
}

/// Why a node has not caught up. Only its leaders know how far their logs reach. One that is in trouble itself is no witness.
pub fn lag(own: &Report, others: &[Report]) -> Option<String> {
    let limit = backlog_max(others.iter().chain([own]));
    let leader = others.iter().find(|other| fault(other).is_none() && is_behind(other, own.node, limit));
    leader
        .map(|leader| format!("behind: groups that node {} leads go on without it", leader.node))
        .or_else(|| backlog(own, limit))
}
