//! Proposals that are collected before the core handles them.
//!
//! One at a time, each would wait for a chain of cache misses: its group, the group's stream, and the end of that stream's index.
//! In a batch, the core prefetches them for later proposals while it appends earlier ones.

use crate::ids::{PortId, Slot};

/// More would delay the first ones, and leave the processor's first cache.
const PROPOSALS_MAX: usize = 128;
const BYTES_MAX: usize = 16 << 10;
/// Copying a larger payload costs more than the misses.
const PAYLOAD_BYTES_MAX: usize = 1 << 10;

#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchedProposal {
    pub(crate) port: PortId,
    pub(crate) token: u64,
    pub(crate) slot: Slot,
    pub(crate) bytes: usize,
}

/// Proposals in the order of their arrival.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct ProposalBatch {
    pub(crate) proposals: Vec<BatchedProposal>,
    pub(crate) payloads: Vec<u8>,
}

impl ProposalBatch {
    /// Adds a proposal. Returns false if the batch is full or the payload too large.
    #[inline]
    pub fn push(&mut self, port: PortId, token: u64, slot: Slot, payload: &[u8]) -> bool {
        let bytes = payload.len();
        let has_room = self.proposals.len() < PROPOSALS_MAX && self.payloads.len() + bytes <= BYTES_MAX;
        if !has_room || bytes > PAYLOAD_BYTES_MAX {
            return false;
        }
        self.proposals.push(BatchedProposal { port, token, slot, bytes });
        self.payloads.extend_from_slice(payload);
        true
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.proposals.is_empty()
    }
}
