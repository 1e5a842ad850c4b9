//! What a leader's lease rests on: see `lease.rs`.

use crate::Moment;
use crate::lazy::Empty;
use crate::spill::{INLINE_PEERS, Spill};

/// The leader's evidence.
#[derive(Clone, Debug, Hash)]
pub(crate) struct Lease {
    inline: [Epochs; INLINE_PEERS],
    more: Spill<Epochs>,
    /// The first round that was sent under all the present `asked` epochs.
    first_round: u64,
    /// This leader has ordered a campaign, which disables leases for the rest of the term.
    pub(crate) off: bool,
    /// The latest end that the caller was promised, in this term or an earlier one.
    pub(crate) pledged_until: Moment,
    /// No more is promised before this time, because a configuration waits for `pledged_until`.
    pub(crate) paused_until: Moment,
}

/// The support epochs of one peer.
#[derive(Clone, Copy, Debug, Default, Hash)]
struct Epochs {
    /// Its epoch when the current round was sent, or 0.
    asked: u64,
    /// The epoch under which it is known to follow in this term, or 0.
    confirmed: u64,
}

impl Empty for Lease {
    const EMPTY: &Lease = &Lease {
        inline: [Epochs { asked: 0, confirmed: 0 }; INLINE_PEERS],
        more: Spill::EMPTY,
        first_round: 0,
        off: false,
        pledged_until: Moment(0),
        paused_until: Moment(0),
    };
}

impl Lease {
    /// Resets the lease for a new term.
    pub(crate) fn begin(&mut self) {
        self.off = false;
        self.forget();
    }

    /// Records the peer's epoch as `round` is sent.
    pub(crate) fn on_asked(&mut self, peer: usize, epoch: u64, round: u64) {
        if std::mem::replace(&mut self.epochs_mut(peer).asked, epoch) != epoch {
            self.first_round = round;
        }
    }

    /// Records the peer's reply to a round of this term. It also counts if a quorum of faster peers has ended the round.
    pub(crate) fn on_answer(&mut self, peer: usize, round: u64) {
        if round >= self.first_round {
            let epochs = self.epochs_mut(peer);
            epochs.confirmed = epochs.asked;
        }
    }

    /// No lease for the rest of the term.
    pub(crate) fn give_up(&mut self) {
        self.off = true;
    }

    /// Discards all evidence, after a membership change or an election.
    pub(crate) fn forget(&mut self) {
        (self.inline, self.more, self.first_round) = (Default::default(), Spill::EMPTY, 0);
    }

    #[inline]
    pub(crate) fn confirmed(&self, peer: usize) -> u64 {
        self.inline
            .get(peer)
            .or_else(|| self.more.get(peer - INLINE_PEERS))
            .map_or(0, |epochs| epochs.confirmed)
    }

    fn epochs_mut(&mut self, peer: usize) -> &mut Epochs {
        match peer.checked_sub(INLINE_PEERS) {
            None => &mut self.inline[peer],
            Some(spilled) => &mut self.more.or_fill(Epochs::default())[spilled],
        }
    }
}
