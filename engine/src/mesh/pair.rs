//! Tracks the outstanding requests between two cores, in both directions.

use std::time::Duration;

use logdrive_shard::LogIndex;

use crate::api::{Busy, Error};
use crate::core::stages::Trace;
use crate::ids::Slot;
use crate::mutant;

use super::lane::{Answer, Batch};
use super::{Kind, PortKey};

/// The sending side: this turn's batch and the totals of unanswered requests.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    pub(super) batch: Batch,
    requests: u32,
    bytes: u64,
}

impl Outgoing {
    pub(super) fn ask(
        &mut self,
        limits: Limits,
        from: PortKey,
        token: u64,
        slot: Slot,
        kind: Kind,
        payload: &[u8],
    ) -> Result<(), Error> {
        let bytes = payload.len() as u64;
        // Admit an oversized request when it is alone, or it could never be sent. The group's core applies
        // its own limit.
        let over = self.requests > 0 && self.bytes + bytes > limits.bytes_max;
        if self.requests >= limits.requests_max || over {
            return Err(Error::Busy { why: Busy::Mesh, retry_after: Duration::from_millis(1) });
        }
        self.requests += 1;
        self.bytes += bytes;
        self.batch.push_request(from, token, slot, kind, payload);
        Ok(())
    }

    pub(super) fn answered(&mut self, answer: &Answer) {
        if mutant::REFUSAL_KEEPS_ROOM.on() && answer.result.is_err() {
            return;
        }
        assert!(self.requests > 0, "unsolicited answer on the mesh: {answer:?}");
        self.requests -= 1;
        self.bytes -= u64::from(answer.request_bytes);
    }

    pub(super) fn unanswered(&self) -> (u32, u64) {
        (self.requests, self.bytes)
    }
}

/// A request that another core waits for.
#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    from: PortKey,
    token: u64,
    request_bytes: u32,
}

/// The answering side: pending requests from another core, indexed by their local token.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    slots: Vec<PendingRequest>,
    free: Vec<u32>,
}

impl Incoming {
    pub(super) fn insert(&mut self, from: PortKey, token: u64, request_bytes: u32) -> u64 {
        let entry = PendingRequest { from, token, request_bytes };
        match self.free.pop() {
            Some(slot) => {
                self.slots[slot as usize] = entry;
                u64::from(slot)
            }
            None => {
                self.slots.push(entry);
                self.slots.len() as u64 - 1
            }
        }
    }

    /// Adds the answer for this token to `batch`.
    pub(super) fn answer(
        &mut self,
        token: u64,
        result: Result<LogIndex, Error>,
        reply: &[u8],
        batch: &mut Batch,
    ) {
        self.free.push(token as u32);
        let PendingRequest { from, token, request_bytes } = self.slots[token as usize];
        batch.push_answer(from, token, result, request_bytes, reply);
    }

    /// Adds the trace of a request that is about to be answered.
    pub(super) fn trace(&self, mut trace: Trace, batch: &mut Batch) {
        let PendingRequest { from, token, .. } = self.slots[trace.from.1 as usize];
        trace.from = (from.port(), token);
        batch.traces.push((from, trace));
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }
}

/// Limits on the outstanding requests from one core to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of unanswered requests.
    pub requests_max: u32,
    /// Their maximum total payload. A larger request is admitted when it is the only one.
    pub bytes_max: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_tokens_return_their_request_and_are_reused() {
        let from = PortKey { port: 3, generation: 9 };
        let (mut asked, mut batch) = (Incoming::default(), Batch::default());
        let a = asked.insert(from, 100, 1);
        let b = asked.insert(from, 101, 2);
        assert_ne!(a, b);
        asked.answer(a, Ok(LogIndex(1)), b"one", &mut batch);
        assert_eq!((asked.len(), asked.insert(from, 102, 3)), (1, a));
        asked.answer(b, Ok(LogIndex(2)), b"two", &mut batch);
        let answers: Vec<_> =
            batch.answers().map(|(a, reply)| (a.to, a.token, a.request_bytes, reply.to_vec())).collect();
        assert_eq!(answers, [(from, 100, 1, b"one".to_vec()), (from, 101, 2, b"two".to_vec())]);
    }
}
