//! A follower's reads that wait for the leader: see `forward.rs`.

use crate::Moment;

/// This many prompt replies in a row undo a doubling. Retrying too early costs a round trip, so a few are no proof.
const PROMPT_REPLIES_NEEDED: u8 = 128;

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
    pub(crate) prompt_replies: u8,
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
            prompt_replies: 0,
            in_flight: 0,
            retry_at: Moment::NEVER,
        }
    }

    /// A reply is prompt if it took at most a quarter of the time before a retry.
    pub(crate) fn on_reply(&mut self, is_prompt: bool) {
        self.prompt_replies = if is_prompt && self.doublings > 0 { self.prompt_replies + 1 } else { 0 };
        if self.prompt_replies == PROMPT_REPLIES_NEEDED {
            (self.doublings, self.prompt_replies) = (self.doublings - 1, 0);
        }
    }

    /// The request id on the wire.
    pub(crate) fn id(&self, ticket: u64) -> u64 {
        u64::from(self.nonce) << 32 | (ticket & 0xffff_ffff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_of_prompt_replies_shortens_the_wait() {
        let mut forward = Forward { doublings: 2, ..Forward::new() };
        let after_run = |replies| {
            (0..=replies).for_each(|at| forward.on_reply(at > 0));
            forward.doublings
        };
        assert_eq!([127, 127, 128, 1_000].map(after_run), [2, 2, 1, 0]);
    }
}
