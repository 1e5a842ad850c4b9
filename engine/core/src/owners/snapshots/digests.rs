//! A member's part in comparisons: the digests that it owes its leaders, and the refills of its quarantined replicas.

use logdrive_shard::{LogIndex, Moment, NodeId};

use crate::api::{Error, SnapshotStream};
use crate::base::digest::Digester;
use crate::base::erased_machine::Opaque;
use crate::snapshot::WriteId;

/// A digest that a leader has asked for. A group has at most one.
pub(crate) struct OwedDigest {
    pub(crate) slot: u32,
    pub(crate) leader: NodeId,
    pub(crate) round: u64,
    pub(crate) index: LogIndex,
    /// An operator has asked, so it may block a large group.
    pub(crate) is_requested: bool,
    /// When the leader last asked, and the applied index then.
    pub(crate) asked: (Moment, LogIndex),
    pub(crate) stage: DigestStage,
}

pub(crate) enum DigestStage {
    /// The group applies nothing beyond the index.
    Waiting,
    /// With the machine's memory overdraft at the freeze.
    View(Digester, Opaque, u32),
    Stream(Digester, SnapshotStream),
    /// A job has the group or the stream.
    Lent,
}

/// The digests of a core.
#[derive(Default)]
pub(crate) struct Digests {
    pub(crate) owed: Vec<OwedDigest>,
    /// The jobs that read a stream.
    pub(crate) pulls: u32,
    pub(crate) scratch: Vec<u8>,
}

impl Digests {
    pub(crate) fn position(&self, slot: u32) -> Option<usize> {
        self.owed.iter().position(|owed| owed.slot == slot)
    }

    /// The last entry that a group may apply before its digest has begun.
    #[inline]
    pub(crate) fn apply_limit(&self, slot: u32) -> u64 {
        let waiting =
            self.owed.iter().find(|owed| owed.slot == slot && matches!(owed.stage, DigestStage::Waiting));
        waiting.map_or(u64::MAX, |owed| owed.index.0)
    }

    /// Takes the views out, because their machine is being replaced. The members abstain when they are asked again.
    pub(crate) fn take_views(&mut self) -> impl Iterator<Item = Opaque> {
        self.owed.drain(..).filter_map(|owed| match owed.stage {
            DigestStage::View(_, view, _) => Some(view),
            _ => None,
        })
    }
}

impl OwedDigest {
    pub(crate) fn wants_slice(&self) -> bool {
        matches!(self.stage, DigestStage::View(..))
    }
}

/// Receives the path of the evidence.
pub(crate) type RefillReply = Box<dyn FnOnce(Result<String, Error>) + Send>;

/// Replacing a quarantined replica's state by a snapshot from its leader. A restart ends it, and the replica stays quarantined.
pub(crate) struct Refill {
    pub(crate) stage: RefillStage,
    /// The path of the evidence, once it has begun.
    pub(crate) evidence: String,
    /// The last sign of progress.
    pub(crate) moved: Moment,
    pub(crate) next_ask: Moment,
    /// Without any, the replica lags, and waits for the snapshot that its leader offers anyway.
    pub(crate) replies: Vec<RefillReply>,
    /// A recovery waits for the evidence. Unless the replica is quarantined, nothing follows it.
    pub(crate) is_for_recovery: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefillStage {
    /// The group's next file is the evidence.
    WantsEvidence,
    WritesEvidence(WriteId),
    /// The evidence is durable. The group avoids snapshots of its own, which would overtake the leader's.
    Fetching,
}

impl Refill {
    /// A refill that nobody waits for lasts as long as snapshots are offered. Otherwise the next offer would save the same state again.
    pub(crate) fn on_offer(&mut self, now: Moment) {
        if self.stage == RefillStage::Fetching && self.replies.is_empty() && !self.is_for_recovery {
            self.moved = now;
        }
    }

    pub(crate) fn new(now: Moment) -> Refill {
        Refill {
            stage: RefillStage::WantsEvidence,
            evidence: String::new(),
            moved: now,
            next_ask: now,
            replies: Vec::new(),
            is_for_recovery: false,
        }
    }

    pub(crate) fn end(self, result: Result<(), Error>) {
        self.replies.into_iter().for_each(|reply| reply(result.map(|()| self.evidence.clone())));
    }
}
