//! Waiting reads that need no confirmation round. Lease reads and bounded reads are decided once per turn, with a clock reading
//! taken after they arrived. Local reads wait for an index to be applied, and a bounded read may wait among them for its index, too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::{LogIndex, Moment};

use crate::base::stages::Stamps;
use crate::ids::PortId;

/// A read that a lease may serve.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseRead {
    pub(crate) port: PortId,
    pub(crate) token: u64,
    pub(crate) slot: u32,
    /// Set for a bounded read.
    pub(crate) max_age: Option<Duration>,
    /// Where its request lies in [`LeaseReads::bytes`].
    request: (usize, usize),
}

/// The reads of this turn that a lease may serve. Bounded like all requests; the memory is kept from turn to turn.
#[derive(Debug, Default)]
pub(crate) struct LeaseReads {
    reads: Vec<LeaseRead>,
    bytes: Vec<u8>,
}

impl LeaseReads {
    pub(crate) fn push(
        &mut self,
        port: PortId,
        token: u64,
        slot: u32,
        max_age: Option<Duration>,
        request: &[u8],
    ) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(request);
        self.reads.push(LeaseRead { port, token, slot, max_age, request: (start, self.bytes.len()) });
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Each read with its request, in order of arrival.
    #[inline]
    pub(crate) fn iter(&self) -> impl Iterator<Item = (LeaseRead, &[u8])> {
        self.reads.iter().map(|read| (*read, &self.bytes[read.request.0..read.request.1]))
    }

    pub(crate) fn clear(&mut self) {
        self.reads.clear();
        self.bytes.clear();
    }
}

/// A local read that waits for an index to be applied.
#[derive(Debug)]
pub(crate) struct LocalRead {
    pub(crate) port: PortId,
    pub(crate) token: u64,
    pub(crate) request: Vec<u8>,
    /// Set for a bounded read.
    pub(crate) age: Option<Duration>,
    pub(crate) stamps: Stamps,
    until: Moment,
}

/// Slot, index, and a running number.
type Key = (u32, u64, u64);

/// A read that waits for a round has its number plus this as its index. No log gets that far.
pub(crate) const UNCONFIRMED: u64 = 1 << 63;

/// The local reads that wait. Bounded like all requests.
#[derive(Debug, Default)]
pub(super) struct LocalReads {
    waiting: BTreeMap<Key, LocalRead>,
    by_time: BTreeSet<(Moment, Key)>,
    next: u64,
}

impl LocalReads {
    /// Waits for `index` in `slot`, until `until`.
    pub(super) fn push(
        &mut self,
        slot: u32,
        index: LogIndex,
        (until, age): (Moment, Option<Duration>),
        (port, token): (PortId, u64),
        request: &[u8],
        now: Moment,
    ) {
        let stamps = Stamps::new(slot, now);
        let key = (slot, index.0, self.next);
        self.next += 1;
        self.by_time.insert((until, key));
        self.waiting.insert(key, LocalRead { port, token, request: request.to_vec(), age, stamps, until });
    }

    /// Gives `index` to the reads that wait for a round up to `round`.
    pub(super) fn confirm(&mut self, slot: u32, round: u64, index: LogIndex) {
        let rounds = (slot, UNCONFIRMED, 0)..=(slot, UNCONFIRMED + round, u64::MAX);
        let confirmed: Vec<_> = self.waiting.extract_if(rounds, |_, read| read.age.is_some()).collect();
        for (key, read) in confirmed {
            self.by_time.remove(&(read.until, key));
            self.by_time.insert((read.until, (slot, index.0, key.2)));
            self.waiting.insert((slot, index.0, key.2), read);
        }
    }

    /// Whether any wait for `slot`.
    pub(super) fn any_waiting(&self, slot: u32) -> bool {
        !self.waiting.is_empty()
            && self.waiting.range((slot, 0, 0)..=(slot, u64::MAX, u64::MAX)).next().is_some()
    }

    /// Takes the next read of `slot` whose index is applied.
    pub(super) fn pop_ready(&mut self, slot: u32, applied: LogIndex) -> Option<LocalRead> {
        if self.waiting.is_empty() {
            return None;
        }
        let (&key, _) = self.waiting.range((slot, 0, 0)..=(slot, applied.0, u64::MAX)).next()?;
        let read = self.waiting.remove(&key)?;
        self.by_time.remove(&(read.until, key));
        Some(read)
    }

    /// Takes the next expired read, with its slot and the index that it waited for.
    pub(super) fn pop_expired(&mut self, now: Moment) -> Option<(u32, LogIndex, LocalRead)> {
        let &(until, key) = self.by_time.first()?;
        if until > now {
            return None;
        }
        self.by_time.remove(&(until, key));
        let read = self.waiting.remove(&key)?;
        Some((key.0, LogIndex(key.1), read))
    }

    /// When the next read expires.
    pub(super) fn next_deadline(&self) -> Moment {
        self.by_time.first().map_or(Moment::NEVER, |first| first.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_served_by_index_and_expire_by_deadline() {
        let mut reads = LocalReads::default();
        for (slot, index, until) in [(1, 5, 30), (1, 3, 20), (2, 1, 10), (1, 3, 40)] {
            let token = u64::from(slot) * 100 + index * 10 + until;
            reads.push(slot, LogIndex(index), (Moment(until), None), (PortId(0), token), b"x", Moment(0));
        }
        assert_eq!(reads.next_deadline(), Moment(10));
        assert!(reads.pop_ready(1, LogIndex(2)).is_none());
        assert_eq!(reads.pop_ready(1, LogIndex(4)).expect("served").token, 150);
        assert_eq!(reads.pop_ready(1, LogIndex(4)).expect("served").token, 170);
        assert!(reads.pop_ready(1, LogIndex(4)).is_none() && reads.any_waiting(1) && !reads.any_waiting(3));
        assert!(reads.pop_expired(Moment(9)).is_none());
        let (slot, index, read) = reads.pop_expired(Moment(35)).expect("late");
        assert_eq!((slot, index, read.token), (2, LogIndex(1), 220));
        assert_eq!(reads.pop_expired(Moment(35)).expect("late").2.token, 180);
        assert_eq!(reads.next_deadline(), Moment::NEVER);
    }
}
