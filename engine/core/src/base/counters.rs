//! Event counters for status reports and tests.

/// Counters of a core since it opened.
// Programs may build or match this whole, so it gets no more fields. New counts go into `Parts` and `CoreHealth`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Steps of groups: an idle core makes none.
    pub steps: u64,
    /// Entries applied.
    pub applied: u64,
    /// Proposals accepted.
    pub proposals: u64,
    /// Reads accepted.
    pub reads: u64,
    /// Reads served under a lease.
    pub lease_reads: u64,
    /// Requests refused because a limit was reached.
    pub busy: u64,
    /// Frames from peers.
    pub frames_in: u64,
    /// Frames to peers.
    pub frames_out: u64,
    /// Frames and messages ignored: they were for another boot or group, or from a peer that does not share the group.
    pub ignored: u64,
    /// Messages to peers dropped: the link went down or was full.
    pub dropped: u64,
    /// Times that an append waited for a slow peer.
    pub held_back: u64,
    /// Appends from leaders that were refused because the log was out of space or its backlog was too large.
    pub appends_refused: u64,
    /// Entries that had to be read back from the log.
    pub cold_entries: u64,
    /// Times that the log asked a group to discard old entries.
    pub log_pressure: u64,
    /// Groups that lost entries on disk at run time and were fully repaired.
    pub healed: u64,
    /// Groups discarded because this node is no longer a member.
    pub retired: u64,
    /// Linearizable reads that timed out without progress.
    pub reads_given_up: u64,
}
