//! Event counters for status reports and tests.

/// Counters of a core since it opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Steps of groups: an idle core makes none.
    pub steps: u64,
    /// Entries applied.
    pub applied: u64,
    /// Proposals taken.
    pub proposals: u64,
    /// Reads taken.
    pub reads: u64,
    /// Of these, served under a lease.
    pub lease_reads: u64,
    /// Requests that met a bound.
    pub busy: u64,
    /// Frames from peers.
    pub frames_in: u64,
    /// Frames to peers.
    pub frames_out: u64,
    /// Frames and messages that were not for this boot, this group, or from a peer that has no part in it.
    pub ignored: u64,
    /// Messages to peers dropped: the link went down or was full.
    pub dropped: u64,
    /// Times that an append waited for a slow peer.
    pub held_back: u64,
    /// Appends of leaders that were not taken for want of space or because too much waits for the log.
    pub appends_refused: u64,
    /// Entries that had to be read back from the log.
    pub cold_entries: u64,
    /// Times that the log asked a group to give up old entries.
    pub log_pressure: u64,
    /// Groups of which the disk lost entries while the core ran, and got them all back.
    pub healed: u64,
    /// Groups that this core gave up because its node is no member of them any more.
    pub retired: u64,
    /// Times that the state machine panicked at an entry and was made anew.
    pub panics: u64,
    /// Linearizable reads that were ended because they got no further.
    pub reads_given_up: u64,
}
