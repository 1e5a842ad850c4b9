//! The roles of a member, each with its own state.

use crate::lazy::Lazy;
use crate::progress::{Progress, Ring};
use crate::quorum::PeerSet;
use crate::spill::{INLINE_PEERS, Spill};
use crate::state::lease::Lease;
use crate::state::reads::Reads;
use crate::state::transfer::Transfer;
use crate::{LogIndex, Role};

/// A member's role and that role's state.
///
/// The discriminant uses a niche in the first peer's [`crate::progress::State`]. Otherwise the group would
/// not fit in four cache lines, which a size assertion checks.
#[derive(Clone, Hash)]
pub(crate) enum RoleState {
    Follower(Follower),
    PreCandidate(PreCandidate),
    Candidate(Candidate),
    Leader(Leader),
}

/// Follows a leader, or waits for one.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(crate) struct Follower {
    /// The leader has been heard on its current route since contact began. While this holds and contact
    /// lasts, there is no deadline.
    pub(crate) heard: bool,
}

/// Runs a pre-vote.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(crate) struct PreCandidate {
    /// Peers that granted the pre-vote.
    pub(crate) granted: PeerSet,
}

/// Campaigns.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(crate) struct Candidate {
    /// Peers that voted for this node.
    pub(crate) granted: PeerSet,
    /// This node's own vote is durable, and therefore counts.
    pub(crate) own_vote: bool,
}

/// The leader state that every proposal touches.
#[derive(Clone, Hash)]
pub(crate) struct Leader {
    /// Progress of the first peers. The rest is in [`LeaderCold`].
    pub(crate) progress: [Progress; INLINE_PEERS],
}

/// The leader state that the hot path does not need. Its buffers are reused across terms; an election resets
/// it.
#[derive(Clone, Hash)]
pub(crate) struct LeaderCold {
    /// Progress and ring of the peers that are not inline.
    pub(crate) more_peers: Spill<(Progress, Ring)>,
    /// Messages in flight beyond two, per inline peer.
    pub(crate) rings: [Ring; INLINE_PEERS],
    /// Rounds of ReadIndex.
    pub(crate) reads: Reads,
    /// The evidence for the lease.
    pub(crate) lease: Lazy<Lease>,
    /// The leader transfer in progress.
    pub(crate) transfer: Option<Box<Transfer>>,
    /// See [`crate::Group::has_reshaped_in_term`]. The log cannot tell, because it may be compacted.
    pub(crate) has_reshaped: bool,
    /// The payload bytes and last index of the older uncommitted entries. See `uncommitted.rs`.
    pub(crate) older_bytes: u32,
    pub(crate) older_end: LogIndex,
}

impl LeaderCold {
    pub(crate) fn new() -> LeaderCold {
        LeaderCold {
            more_peers: Spill::EMPTY,
            rings: std::array::from_fn(|_| Ring::new()),
            reads: Reads::new(),
            lease: Lazy::new(),
            transfer: None,
            has_reshaped: false,
            older_bytes: 0,
            older_end: LogIndex(0),
        }
    }

    /// Empties all rings, and starts those of the `peers` that are not inline at `probe`.
    pub(crate) fn reset_peers(&mut self, peers: usize, probe: Progress) {
        self.rings.iter_mut().for_each(Ring::clear);
        self.more_peers = Spill::EMPTY;
        if peers > INLINE_PEERS {
            self.more_peers.or_fill((probe, Ring::new()));
        }
    }

    #[cold]
    fn spilled_peer(&mut self, at: usize) -> (&mut Progress, &mut Ring) {
        let (progress, ring) = &mut self.more_peers.or_fill((Progress::probe(LogIndex(1)), Ring::new()))[at];
        (progress, ring)
    }
}

impl Leader {
    /// Progress of one peer, inline or not, and its ring.
    #[inline]
    pub(crate) fn progress<'a>(
        &'a mut self,
        cold: &'a mut LeaderCold,
        peer: usize,
    ) -> (&'a mut Progress, &'a mut Ring) {
        match peer.checked_sub(INLINE_PEERS) {
            None => (&mut self.progress[peer], &mut cold.rings[peer]),
            Some(spilled) => cold.spilled_peer(spilled),
        }
    }
}

impl RoleState {
    pub(crate) fn name(&self) -> Role {
        match self {
            RoleState::Follower(_) => Role::Follower,
            RoleState::PreCandidate(_) => Role::PreCandidate,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }
}

/// Flags in the hot state that spare the hot path from reading the cold state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Flags(u8);

impl Flags {
    /// Term or vote changed in this step and were not handed to the sink yet.
    pub(crate) const UNSAVED: Flags = Flags(1);
    /// Reads wait for the next round.
    pub(crate) const READS_WAIT: Flags = Flags(2);
    /// A read round is in flight.
    pub(crate) const ROUND_OPEN: Flags = Flags(4);
    /// A leader transfer is in progress.
    pub(crate) const TRANSFER: Flags = Flags(8);
    /// `LeaderCold::older_bytes` and `older_end` are valid.
    pub(crate) const OLDER_BYTES: Flags = Flags(16);
    /// The caller has flushed the current commit index, so a peer that catches up gets it at once.
    pub(crate) const COMMIT_FLUSHED: Flags = Flags(32);
    /// On a follower: forwarded reads are waiting.
    pub(crate) const FORWARD: Flags = Flags(64);
    /// A quorum cannot be found by simply counting peers. The configuration is joint, is uncommitted, has
    /// learners or excludes this node; or some peers are departing (`members.rs`); or the log is unreadable
    /// (`lost.rs`).
    pub(crate) const SLOW_PATH: Flags = Flags(128);
    /// The disk lost acknowledged data; see `lost.rs`. No bit was free, so this shares the bit of
    /// [`Flags::ROUND_OPEN`]: such a member never leads. Test it with [`crate::Group::has_losses`].
    pub(crate) const LOST: Flags = Flags(4);
    /// The flags that are cleared when a leader steps down.
    pub(crate) const LEADERSHIP: Flags = Flags(2 | 4 | 8 | 16 | 32);

    pub(crate) fn has(self, flag: Flags) -> bool {
        self.0 & flag.0 != 0
    }

    pub(crate) fn set(&mut self, flag: Flags) {
        self.0 |= flag.0;
    }

    pub(crate) fn clear(&mut self, flag: Flags) {
        self.0 &= !flag.0;
    }

    pub(crate) fn put(&mut self, flag: Flags, on: bool) {
        if on { self.set(flag) } else { self.clear(flag) }
    }
}
