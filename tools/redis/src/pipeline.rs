//! A connection's unanswered requests in arrival order, with their encoded engine requests.

use std::collections::VecDeque;

use logdrive_shard::{GroupId, Moment};

use crate::allowance::ReplySize;
use crate::resp::reply::Protocol;
use crate::resp::shape::ReplyShape;

/// The position of a request in its connection's order; wraps around.
pub(crate) type Seq = u32;

/// What a write has asked of the budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Attempt {
    /// Too little to matter.
    #[default]
    Small,
    Tentative,
    Full,
}

/// The capacity for encoded requests that an idle connection keeps.
const BODIES_KEPT: usize = 16 * 1024;
/// How many freed bytes may precede the oldest request before the buffer is compacted.
const BODIES_SLACK: usize = 64 * 1024;

/// What a request needs from the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// Needs nothing from the engine; its reply only waits for earlier ones.
    Plain,
    /// Waits for all earlier requests, and blocks all later ones.
    Barrier,
    /// A proposal.
    Write,
    /// A linearizable read.
    Read,
    /// A read from this node's state, after READONLY.
    StaleRead,
    /// Messages that are published once all earlier requests are answered.
    Publish { has_reply: bool },
}

/// Why the engine returned a request without appending it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryReason {
    /// No leader is known.
    NoLeader,
    /// The engine is over a limit.
    Busy,
    /// The log is full, here or on the members that a quorum needs, or the store is.
    LogFull,
    /// A split has given the key to another group.
    Split,
    /// The group is frozen for a merge, which may still be called off.
    Merge,
}

/// The progress of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestState {
    /// Waiting in its ordered queue.
    Held,
    /// Submitted to the engine.
    InFlight,
    /// In turn, but waiting for memory for its reply.
    Deferred,
    /// Submitted, but its answer will be dropped because an earlier read must be repeated.
    Superseded,
    /// A write in flight that may have to be sent again with more memory.
    Tentative,
    /// Returned without being appended; waiting for the queue's other in-flight requests.
    Returned,
    /// A blocking command between two requests to the engine.
    Waiting,
    /// Completed; `true` if the engine may have executed it.
    Done(bool),
}

/// One request.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) kind: RequestKind,
    pub(crate) state: RequestState,
    pub(crate) protocol: Protocol,
    pub(crate) queue: u8,
    pub(crate) slot: u16,
    pub(crate) group: GroupId,
    /// Why it is held, if it was returned or found no leader.
    pub(crate) reason: RetryReason,
    /// Its arrival time.
    pub(crate) since: Moment,
    pub(crate) command: &'static str,
    /// When it stops waiting for a leader.
    pub(crate) deadline: Moment,
    /// The number of values in the reply, whose sizes are not known yet.
    pub(crate) values: u32,
    /// The size of the reply to an earlier attempt.
    pub(crate) size: ReplySize,
    /// Its part of the budget while it is in flight.
    pub(crate) reserved: u32,
    pub(crate) growth_reserved: u32,
    pub(crate) attempt: Attempt,
    /// The shape of the reply.
    pub(crate) shape: ReplyShape,
    /// The same for each command of a transaction.
    pub(crate) shapes: Vec<ReplyShape>,
    /// The next held request in the same ordered queue, if any.
    pub(crate) next: Seq,
    /// The encoded reply, once `Done` and not the oldest.
    pub(crate) answer: Vec<u8>,
    body: (u64, u32),
}

impl Pending {
    /// A request without an encoded engine request.
    pub(crate) fn plain(kind: RequestKind, protocol: Protocol) -> Pending {
        Pending {
            kind,
            state: if kind == RequestKind::Plain { RequestState::Done(false) } else { RequestState::Held },
            protocol,
            queue: 0,
            slot: 0,
            group: GroupId(0),
            reason: RetryReason::NoLeader,
            since: Moment::NEVER,
            command: "",
            deadline: Moment::NEVER,
            values: 0,
            size: ReplySize::default(),
            reserved: 0,
            growth_reserved: 0,
            attempt: Attempt::Small,
            shape: ReplyShape::Plain,
            shapes: Vec::new(),
            next: 0,
            answer: Vec::new(),
            body: (0, 0),
        }
    }

    /// A request for the engine.
    pub(crate) fn for_engine(
        kind: RequestKind,
        protocol: Protocol,
        queue: u8,
        slot: u16,
        group: GroupId,
        deadline: Moment,
    ) -> Pending {
        Pending { state: RequestState::Held, queue, slot, group, deadline, ..Pending::plain(kind, protocol) }
    }

    /// Bytes of its encoded form.
    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.body.1)
    }
}

/// All requests of a connection.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    items: VecDeque<Pending>,
    first: Seq,
    /// Encoded requests in the order of `items`. Invariant: positions below `freed` are unused.
    bodies: Vec<u8>,
    /// The position of `bodies[0]`.
    base: u64,
    freed: u64,
}

impl Pipeline {
    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Encoded bytes of all requests.
    pub(crate) fn bytes(&self) -> u64 {
        self.base + self.bodies.len() as u64 - self.freed
    }

    /// The size of its allocations, without the answers.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.items.capacity() * size_of::<Pending>() + self.bodies.capacity()
    }

    /// Frees the capacity that is not in use.
    pub(crate) fn trim(&mut self) {
        self.items.shrink_to_fit();
        self.bodies.shrink_to_fit();
    }

    /// The oldest request.
    pub(crate) fn first(&self) -> Seq {
        self.first
    }

    /// Adds a request.
    pub(crate) fn push(&mut self, pending: Pending) -> Seq {
        let seq = self.first.wrapping_add(self.items.len() as u32);
        self.items.push_back(pending);
        seq
    }

    /// Adds a request whose engine request `encode` appends.
    pub(crate) fn push_encoded(&mut self, mut pending: Pending, encode: impl FnOnce(&mut Vec<u8>)) -> Seq {
        let start = self.bodies.len();
        encode(&mut self.bodies);
        pending.body = (self.base + start as u64, (self.bodies.len() - start) as u32);
        self.push(pending)
    }

    /// Replaces the encoded engine request of the newest request.
    pub(crate) fn replace_body(&mut self, seq: Seq, body: &[u8]) {
        let before = self.expect(seq).body.0;
        self.bodies.truncate((before - self.base) as usize);
        let start = self.bodies.len();
        self.bodies.extend_from_slice(body);
        self.expect(seq).body = (self.base + start as u64, body.len() as u32);
    }

    pub(crate) fn get(&self, seq: Seq) -> Option<&Pending> {
        self.items.get(seq.wrapping_sub(self.first) as usize)
    }

    pub(crate) fn get_mut(&mut self, seq: Seq) -> Option<&mut Pending> {
        self.items.get_mut(seq.wrapping_sub(self.first) as usize)
    }

    /// Looks up a request that must be pending.
    pub(crate) fn expect(&mut self, seq: Seq) -> &mut Pending {
        self.get_mut(seq).expect("queues and completions refer to pending requests")
    }

    /// The encoded engine request.
    pub(crate) fn body(&self, pending: &Pending) -> &[u8] {
        let start = (pending.body.0 - self.base) as usize;
        &self.bodies[start..start + pending.body.1 as usize]
    }

    pub(crate) fn body_mut(&mut self, seq: Seq) -> &mut [u8] {
        let (position, len) = self.expect(seq).body;
        &mut self.bodies[(position - self.base) as usize..][..len as usize]
    }

    /// The requests from the newest to the oldest.
    pub(crate) fn newest_first(&self) -> impl DoubleEndedIterator<Item = (Seq, &Pending)> {
        self.items.iter().enumerate().rev().map(|(n, item)| (self.first.wrapping_add(n as u32), item))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Pending> {
        self.items.iter_mut()
    }

    /// Removes the oldest request.
    pub(crate) fn pop(&mut self) -> Option<Pending> {
        let pending = self.items.pop_front()?;
        self.first = self.first.wrapping_add(1);
        if pending.body.1 > 0 {
            self.freed = pending.body.0 + u64::from(pending.body.1);
        }
        if self.items.is_empty() {
            self.base += self.bodies.len() as u64;
            self.freed = self.base;
            self.bodies.clear();
            self.bodies.shrink_to(BODIES_KEPT);
        } else {
            let free = (self.freed - self.base) as usize;
            if free > BODIES_SLACK && free > self.bodies.len() / 2 {
                self.bodies.drain(..free);
                self.base = self.freed;
            }
        }
        Some(pending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_stay_readable_as_ring_buffer_advances() {
        let mut pipeline = Pipeline::default();
        let mut waiting = VecDeque::new();
        for n in 0..5_000u32 {
            let body = vec![n as u8; (n % 97) as usize];
            let seq = pipeline
                .push_encoded(Pending::plain(RequestKind::Write, Protocol::Resp2), |out| out.extend(&body));
            waiting.push_back((seq, body));
            if n % 3 != 0 || n > 4_000 {
                let (seq, body) = waiting.pop_front().unwrap();
                assert_eq!(pipeline.first(), seq);
                assert_eq!(pipeline.body(pipeline.get(seq).unwrap()), body);
                pipeline.pop().unwrap();
            }
            for (seq, body) in waiting.iter().step_by(50) {
                assert_eq!(pipeline.body(pipeline.get(*seq).unwrap()), body);
            }
            assert_eq!(pipeline.bytes(), waiting.iter().map(|(_, body)| body.len() as u64).sum::<u64>());
        }
        while let Some((seq, body)) = waiting.pop_front() {
            assert_eq!(pipeline.body(pipeline.get(seq).unwrap()), body);
            pipeline.pop().unwrap();
        }
        assert_eq!((pipeline.bytes(), pipeline.len()), (0, 0));
    }
}
