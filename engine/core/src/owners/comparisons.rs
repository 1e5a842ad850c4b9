//! The comparisons of replicas that a core runs as a leader.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive_api::DigestHash;
use logdrive_shard::{GroupId, LogIndex, MemberDigest, Moment, NodeId, Term};

use crate::api::Error;
use crate::base::digest::Comparison;

pub(crate) type ComparisonReply = Box<dyn FnOnce(Result<Comparison, Error>) + Send>;

pub(crate) struct Comparisons {
    /// By slot.
    pub(crate) rounds: BTreeMap<u32, Round>,
    /// The id of the latest round. A member's answer to an earlier one may have the same index, and an outdated digest.
    pub(crate) last_id: u64,
    /// By slot: the term in which an operator has trusted this quarantined leader. It may send snapshots, which its quorum may need.
    pub(crate) self_trusted: BTreeMap<u32, Term>,
    /// In this time, the automatic comparisons visit every slot.
    pub(crate) interval: Duration,
    /// The slot that they visit next, and when.
    pub(crate) cursor: u32,
    pub(crate) next_visit: Moment,
    /// When to look at the rounds, the digests and the refills.
    pub(crate) next_poll: Moment,
    /// The rounds that ended with a digest from every member, and the others.
    pub(crate) complete: u64,
    pub(crate) incomplete: u64,
}

/// One comparison.
pub(crate) struct Round {
    pub(crate) id: u64,
    pub(crate) group: GroupId,
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
    /// The member that an operator declares right.
    pub(crate) trusted: NodeId,
    /// Only digests by this hash count.
    pub(crate) hash: DigestHash,
    /// The members that have yet to answer, each with the time of its last sign of progress.
    pub(crate) awaited: Vec<(NodeId, Moment)>,
    pub(crate) next_ask: Moment,
    pub(crate) digests: Vec<MemberDigest>,
    /// The index of the entry with its result, if that had to be appended, and when it was.
    pub(crate) recorded: Option<(LogIndex, Moment)>,
    /// None if it is automatic.
    pub(crate) replies: Vec<ComparisonReply>,
}

impl Comparisons {
    /// `seed` differs between starts, so that a node that restarts often still visits every slot.
    pub(crate) fn new(seed: u64) -> Comparisons {
        Comparisons {
            rounds: BTreeMap::new(),
            last_id: seed,
            self_trusted: BTreeMap::new(),
            interval: Duration::ZERO,
            cursor: (seed >> 32) as u32,
            next_visit: Moment::NEVER,
            next_poll: Moment::NEVER,
            complete: 0,
            incomplete: 0,
        }
    }

    #[inline]
    pub(crate) fn next_work(&self) -> Moment {
        self.next_poll.min(self.next_visit)
    }

    pub(crate) fn poll_by(&mut self, at: Moment) {
        self.next_poll = self.next_poll.min(at);
    }
}
