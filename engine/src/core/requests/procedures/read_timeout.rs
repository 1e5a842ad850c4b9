//! Timing out linearizable reads that make no progress.
//!
//! A follower read waits for the leader's read index, and then for this node to apply it. If the node was removed from the group and the current
//! leader does not know it, neither may ever happen. A read that a leader has confirmed waits for the leader's own log, which may hang.
//! Nothing has been executed for such a read, so it is safe to fail it at any time; the client retries at the leader.
//!
//! Reads are not timed individually. A group with reads is checked periodically. If it has applied nothing since the previous check, the reads
//! that arrived before that check fail.

use std::time::Duration;

use logdrive_shard::Moment;
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::state::Core;

/// Reads fail after this many maximum election timeouts without progress, or at most twice as many. That leaves time to elect a new
/// leader, and for its followers to catch up.
const TIMEOUT_ELECTIONS: u32 = 3;

impl<D: Disk, M: StateMachine> Core<D, M> {
    fn read_timeout(&self) -> Duration {
        (self.config.election_base + self.config.election_spread) * TIMEOUT_ELECTIONS
    }

    /// When the next group's reads are checked for progress.
    pub(in crate::core) fn next_read_timeout(&self) -> Moment {
        self.parts.requests.oldest_watch().map_or(Moment::NEVER, |since| since.after(self.read_timeout()))
    }

    /// Checks the groups that are due, and fails their stalled reads.
    pub(in crate::core) fn expire_stalled_reads(&mut self) {
        let timeout = self.read_timeout();
        // A group that is watched again is not visited twice.
        for _ in 0..self.parts.requests.watch_count() {
            let watch = self.parts.requests.pop_watch(&mut self.parts.groups, self.parts.now, timeout);
            let Some((slot, stalled_since)) = watch else { return };
            if let Some(since) = stalled_since {
                self.fail_stalled_reads(slot, since);
            }
            if self.parts.requests.reads_waiting(slot) > 0 {
                self.parts.requests.watch_reads(&mut self.parts.groups, self.parts.now, slot);
            }
        }
    }

    /// Fails a group's reads that arrived by `until`.
    fn fail_stalled_reads(&mut self, slot: u32, until: Moment) {
        let (at, leads) = (slot as usize, self.raft[slot as usize].is_leader());
        if self.parts.requests.reads_waiting(slot) == 0 {
            return;
        }
        let not_leader = self.not_leader(slot);
        let have = self.parts.groups[slot].applied;
        let given_up =
            self.parts.requests.fail_stalled_reads(&mut self.parts.groups, slot, until, leads, not_leader);
        self.parts.counters.reads_given_up += given_up;
        if given_up > 0 {
            tracing::debug!(group = %self.parts.groups.id(slot), applied = %have, given_up, "reads timed out without progress");
        }
        if !leads && self.parts.requests.reads_waiting(slot) == 0 {
            // No read waits for the leader's answer any more, so stop asking for it.
            self.raft[at].forget_forwarded_reads();
        }
    }
}
