//! How fresh a read must be.

use std::time::Duration;

use logdrive_shard::LogIndex;

/// How a read may be answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadPolicy {
    /// Sees every write acknowledged before it began (ReadIndex, batched over groups). It depends on no clock.
    Linearizable,
    /// Reads from the leader's state. As fresh as `Linearizable`, but needs no round trip while the leader
    /// holds a lease. Leases assume that clocks run at nearly the same rate (`clock_drift_permille`). Without
    /// a lease, this behaves like `Linearizable`.
    LeaderLease,
    /// Reads from this node's state, whatever its role, and is as fresh as `Linearizable`. A follower asks
    /// the leader for a read index and waits until it has applied that far. If it stops making progress, for
    /// example because it was removed without knowing, the read fails with [`crate::api::Error::NotLeader`].
    Follower,
    /// Reads from this node's possibly stale state once it has applied `min_index`. Works without a leader. A
    /// client that passes the highest index it has seen gets monotonic reads.
    Local {
        /// The index that this node must have applied; 0 accepts any state.
        min_index: LogIndex,
        /// How long to wait for it before failing with [`crate::api::Error::CommitLagging`].
        max_wait: Duration,
    },
    /// Reads from this node's state, whatever its role, if that has every write that was acknowledged more than `max_age` before the
    /// read began. The replica asks its leader only when its last confirmation is getting too old. One that gets none within an election
    /// timeout fails with [`crate::api::Error::TooStale`]. It assumes only that this node's clock runs at nearly the right rate.
    Bounded {
        /// How old the state may be.
        max_age: Duration,
    },
}

impl ReadPolicy {
    /// On a `Port`, the reply to a bounded read ends with the age of the state. This separates the two, and gives
    /// zero for other policies.
    pub fn split_age(self, reply: &[u8]) -> (&[u8], Duration) {
        match (self, reply.split_last_chunk()) {
            (ReadPolicy::Bounded { .. }, Some((reply, age))) => {
                (reply, Duration::from_nanos(u64::from_le_bytes(*age)))
            }
            _ => (reply, Duration::ZERO),
        }
    }

    /// The inverse of [`ReadPolicy::split_age`].
    #[inline]
    #[doc(hidden)]
    pub fn append_age(age: Option<Duration>, reply: &mut Vec<u8>) {
        if let Some(age) = age {
            reply.extend_from_slice(&u64::try_from(age.as_nanos()).unwrap_or(u64::MAX).to_le_bytes());
        }
    }
}
