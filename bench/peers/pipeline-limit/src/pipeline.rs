//! One node's bookkeeping, without I/O. Each node leads one stream of numbered entries.
//!
//! A message is a kind, an entry count as a `u32` and the number of the last entry as a `u64`; the entries of an append follow.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use peer_common::{Clients, NODES};

/// What a Raft log would add to each value.
const ENTRY_HEADER_BYTES: usize = 24;
const MESSAGE_HEADER_BYTES: usize = 13;
const APPEND: u8 = 1;
const ACKNOWLEDGEMENT: u8 = 2;

/// A number of an entry for each node or stream.
type Positions = [u64; NODES];

/// Entries of all streams that go to the disk in one write.
pub(crate) struct Batch {
    pub(crate) bytes: Vec<u8>,
    ticket: u64,
    ends: Positions,
}

#[derive(Default)]
pub(crate) struct Pipeline {
    node: usize,
    entry_bytes: usize,
    open_batch: Vec<u8>,
    /// How far each stream has been put into batches.
    received: Positions,
    next_ticket: u64,
    /// Writes may complete in any order, but count only in the order of their tickets.
    oldest_ticket: u64,
    written: BTreeMap<u64, Positions>,
    /// How far each stream is durable here.
    durable: Positions,
    /// How far this node's stream is durable on each node.
    matched: Positions,
    committed: u64,
    /// When each entry above `committed` was sent.
    sent: VecDeque<Instant>,
    /// Bytes to send to each peer.
    pub(crate) outboxes: [Vec<u8>; NODES],
    pub(crate) clients: Option<Clients>,
}

impl Pipeline {
    pub(crate) fn new(node: usize, value_bytes: usize) -> Pipeline {
        Pipeline { node, entry_bytes: ENTRY_HEADER_BYTES + value_bytes, ..Pipeline::default() }
    }

    pub(crate) fn start(&mut self, clients: Clients) {
        let count = clients.count();
        self.clients = Some(clients);
        self.propose(count, Instant::now());
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.sent.is_empty()
    }

    pub(crate) fn poll_batch(&mut self) -> Option<Batch> {
        if self.open_batch.is_empty() {
            return None;
        }
        let next = Vec::with_capacity(2 * self.open_batch.len());
        let (bytes, ticket) = (std::mem::replace(&mut self.open_batch, next), self.next_ticket);
        self.next_ticket += 1;
        Some(Batch { bytes, ticket, ends: self.received })
    }

    pub(crate) fn on_written(&mut self, batch: &Batch) {
        self.written.insert(batch.ticket, batch.ends);
        while let Some(ends) = self.written.remove(&self.oldest_ticket) {
            self.oldest_ticket += 1;
            for leader in
                (0..NODES).filter(|&leader| leader != self.node && ends[leader] > self.durable[leader])
            {
                put_header(&mut self.outboxes[leader], ACKNOWLEDGEMENT, 0, ends[leader]);
            }
            self.durable = ends;
        }
        self.matched[self.node] = self.durable[self.node];
        self.maybe_commit();
    }

    /// Handles the complete messages at the start of `input`, and returns their length.
    pub(crate) fn on_received(&mut self, peer: usize, input: &[u8]) -> usize {
        let mut rest = input;
        while let Some((&[kind, a, b, c, d, ref last @ ..], body)) =
            rest.split_first_chunk::<MESSAGE_HEADER_BYTES>()
        {
            let length = u32::from_le_bytes([a, b, c, d]) as usize * self.entry_bytes;
            let Some((entries, after)) = body.split_at_checked(length) else { break };
            let positions = if kind == APPEND { &mut self.received } else { &mut self.matched };
            positions[peer] = u64::from_le_bytes(*last);
            self.open_batch.extend_from_slice(entries);
            rest = after;
        }
        self.maybe_commit();
        input.len() - rest.len()
    }

    fn maybe_commit(&mut self) {
        let mut matched = self.matched;
        matched.sort_unstable();
        let count = (matched[NODES / 2] - self.committed) as usize;
        let Some(clients) = self.clients.as_mut().filter(|_| count > 0) else { return };
        self.committed += count as u64;
        let now = Instant::now();
        let continuing = self.sent.drain(..count).filter(|&sent| clients.on_answer(sent, now)).count();
        self.propose(continuing, now);
    }

    fn propose(&mut self, count: usize, now: Instant) {
        let Some(clients) = self.clients.as_mut().filter(|_| count > 0) else { return };
        let start = self.open_batch.len();
        for _ in 0..count {
            self.open_batch.extend_from_slice(&[0; ENTRY_HEADER_BYTES]);
            self.open_batch.extend_from_slice(clients.value());
            self.sent.push_back(now);
        }
        self.received[self.node] += count as u64;
        for peer in (0..NODES).filter(|&peer| peer != self.node) {
            put_header(&mut self.outboxes[peer], APPEND, count as u32, self.received[self.node]);
            self.outboxes[peer].extend_from_slice(&self.open_batch[start..]);
        }
    }
}

fn put_header(outbox: &mut Vec<u8>, kind: u8, count: u32, last: u64) {
    outbox.push(kind);
    outbox.extend_from_slice(&count.to_le_bytes());
    outbox.extend_from_slice(&last.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use peer_common::{Load, Window};

    use super::*;

    #[test]
    fn entry_commits_once_two_nodes_have_written_it() {
        let (warmup, seconds) = (Duration::ZERO, Duration::ZERO);
        let load = Load { dir: "unused".into(), groups: 3, clients: 1, value: 8, warmup, seconds };
        let (mut leader, mut follower) = (Pipeline::new(0, 8), Pipeline::new(1, 8));
        leader.start(Clients::new(&load, 0, Window::open(&load)));
        let batch = leader.poll_batch().unwrap();
        leader.on_written(&batch);

        let append = &leader.outboxes[1];
        assert_eq!(follower.on_received(0, &append[..append.len() - 1]), 0);
        assert_eq!(follower.on_received(0, append), append.len());
        assert!(follower.outboxes[0].is_empty() && !leader.is_drained());
        let batch = follower.poll_batch().unwrap();
        follower.on_written(&batch);
        leader.on_received(1, &follower.outboxes[0]);
        assert!(leader.is_drained());
    }
}
