//! Timing out linearizable reads that make no progress.
//!
//! A follower read waits for the leader's read index, and then for this node to apply it. If the node was removed from the group and the current
//! leader does not know it, neither may ever happen. A read that a leader has confirmed waits for the leader's own log, which may hang.
//! Nothing has been executed for such a read, so it is safe to fail it at any time; the client retries at the leader.
//!
//! Reads are not timed individually. A group with reads is checked periodically. If it has applied nothing since the previous check, the reads
//! that arrived before that check fail.

use std::time::Duration;

use logdrive_shard::{Config as ShardConfig, Group, Moment};

use crate::consensus::refusals::not_leader;
use crate::owners::requests::Requests;
use crate::parts::Parts;

/// Reads fail after this many maximum election timeouts without progress, or at most twice as many. That leaves time to elect a new
/// leader, and for its followers to catch up.
const TIMEOUT_ELECTIONS: u32 = 3;

#[inline]
fn read_timeout(config: &ShardConfig) -> Duration {
    (config.election_base + config.election_spread) * TIMEOUT_ELECTIONS
}

/// When the next group's reads are checked for progress.
#[inline]
pub(crate) fn next_read_timeout(config: &ShardConfig, requests: &Requests) -> Moment {
    requests.oldest_watch().map_or(Moment::NEVER, |since| since.after(read_timeout(config)))
}

/// Checks the groups that are due, and fails their stalled reads. Reads that only wait their turn behind long work are not stalled.
pub(crate) fn expire_stalled_reads(parts: &mut Parts, rafts: &mut [Group], is_working: impl Fn(u32) -> bool) {
    let timeout = read_timeout(&parts.config);
    // A group that is watched again is not visited twice.
    for _ in 0..parts.requests.watch_count() {
        let watch = parts.requests.pop_watch(&mut parts.groups, parts.now, timeout);
        let Some((slot, stalled_since)) = watch else { return };
        let is_next = || parts.requests.ready_reads(slot, parts.groups[slot].applied).next().is_some();
        if let Some(since) =
            stalled_since.filter(|_| !(is_working(slot) || parts.groups.has_reads() && is_next()))
        {
            fail_stalled_reads(parts, rafts, slot, since);
        }
        if parts.requests.reads_waiting(slot) > 0 {
            parts.requests.watch_reads(&mut parts.groups, parts.now, slot);
        }
    }
}

/// Fails a group's reads that arrived by `until`.
fn fail_stalled_reads(parts: &mut Parts, rafts: &mut [Group], slot: u32, until: Moment) {
    let (at, leads) = (slot as usize, rafts[slot as usize].serves());
    if parts.requests.reads_waiting(slot) == 0 {
        return;
    }
    let not_leader = not_leader(parts, rafts, slot);
    let have = parts.groups[slot].applied;
    let given_up = parts.requests.fail_stalled_reads(&mut parts.groups, slot, until, &rafts[at], not_leader);
    parts.counters.reads_given_up += given_up;
    if given_up > 0 {
        tracing::debug!(group = %parts.groups.id(slot), applied = %have, given_up, "reads timed out without progress");
    }
    if !leads && parts.requests.reads_waiting(slot) == 0 {
        // No read waits for the leader's answer any more, so stop asking for it.
        rafts[at].forget_forwarded_reads();
    }
}
