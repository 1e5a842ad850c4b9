//! A follower's reads that wait for the leader: see `forward.rs`.

use crate::Moment;

/// A follower's read index requests.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Forward {
    /// The upper half of each request id, which distinguishes requests across restarts. 0 until it is drawn.
    pub(crate) nonce: u32,
    /// Reads are waiting for the next request.
    pub(crate) waiting: bool,
    /// Since the request in flight was sent, the leader has answered an earlier one.
    pub(crate) was_hasty: bool,
    /// How often the time before a retry has been doubled for that reason.
    pub(crate) doublings: u8,
    /// The ticket of the request in flight, or 0.
    pub(crate) in_flight: u64,
    /// When to retry.
    pub(crate) retry_at: Moment,
}

impl Forward {
    pub(crate) fn new() -> Forward {
        Forward {
            nonce: 0,
            waiting: false,
            was_hasty: false,
            doublings: 0,
            in_flight: 0,
            retry_at: Moment::NEVER,
        }
    }

    /// The request id on the wire.
    pub(crate) fn id(&self, ticket: u64) -> u64 {
        u64::from(self.nonce) << 32 | (ticket & 0xffff_ffff)
    }
}
