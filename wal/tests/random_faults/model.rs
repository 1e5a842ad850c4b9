//! What the log has acknowledged, and the checks of a recovery against it.

use std::collections::{BTreeMap, VecDeque};

use logdrive_wal::{SimDisk, StreamId, Ticket, Wal};

use crate::common::{Told, header};

/// Only this stream has large entries.
pub(super) const BULK: u64 = 1;

/// An entry depends only on its stream and index, so it can be checked and repaired without a copy.
pub(super) fn entry(stream: u64, index: u64) -> Vec<u8> {
    (stream ^ index).to_le_bytes().repeat(if stream == BULK { index as usize * 157 % 750 } else { 1 })
}

/// Every state starts with these bytes, followed by its version number.
pub(super) const STATE_PREFIX: [u8; 4] = *b"vote";

pub(super) enum Write {
    Entry {
        index: u64,
    },
    /// Versions only grow.
    State {
        version: u64,
    },
}

#[derive(Default)]
struct Acknowledged {
    last: u64,
    /// The highest compaction requested, durable or not.
    compacted: u64,
    version: u64,
    /// The first record of the state ends at or before this position.
    state_end: u64,
}

#[derive(Default)]
pub(super) struct Model {
    streams: BTreeMap<u64, Acknowledged>,
    pending: VecDeque<(Ticket, u64, Write)>,
}

fn version(recovered: &Told, stream: u64) -> u64 {
    let state = recovered.streams.states.get(&stream);
    state.map_or(0, |state| u64::from_le_bytes(state[STATE_PREFIX.len()..].try_into().unwrap()))
}

pub(super) fn last_index(wal: &mut Wal<SimDisk>, stream: u64) -> u64 {
    let slot = wal.stream(StreamId(stream));
    wal.entries(slot).map_or(wal.compacted(slot), |(_, last)| last)
}

impl Model {
    pub(super) fn on_write(&mut self, ticket: Ticket, stream: u64, write: Write) {
        self.pending.push_back((ticket, stream, write));
    }

    pub(super) fn on_compact(&mut self, stream: u64, index: u64) {
        let stream = self.streams.entry(stream).or_default();
        stream.compacted = stream.compacted.max(index);
    }

    pub(super) fn on_durable(&mut self, durable: Ticket, end: u64) {
        while let Some((_, stream, write)) = self.pending.pop_front_if(|write| write.0 <= durable) {
            let stream = self.streams.entry(stream).or_default();
            match write {
                Write::Entry { index } => stream.last = index,
                Write::State { version } => (stream.version, stream.state_end) = (version, end),
            }
        }
    }

    /// Everything that a recovery returns counts as acknowledged.
    pub(super) fn on_open(&mut self, wal: &mut Wal<SimDisk>, recovered: &Told, streams: &[u64]) {
        self.pending.clear();
        for &id in streams {
            let stream = self.streams.entry(id).or_default();
            stream.last = last_index(wal, id);
            if stream.version != version(recovered, id) {
                (stream.version, stream.state_end) = (version(recovered, id), wal.durable_end());
            }
        }
    }

    /// Every acknowledged entry and state is either returned intact or reported as lost.
    pub(super) fn check_no_silent_loss(&self, recovered: &Told) {
        for (&id, stream) in &self.streams {
            let entries = recovered.streams.entries.get(&id);
            let is_unknown = recovered.unknown && entries.is_none() && version(recovered, id) == 0;
            for index in stream.compacted + 1..=stream.last {
                if let Some(found) = entries.and_then(|entries| entries.get(&index)) {
                    let written = (header(index).tag, header(index).note, entry(id, index));
                    assert!(*found == written, "wrong bytes: entry {index} of stream {id}");
                } else {
                    let is_reported = recovered
                        .damaged
                        .iter()
                        .any(|&(other, first, last)| other == id && (first..=last).contains(&index));
                    assert!(is_reported || is_unknown, "silent loss: entry {index} of stream {id}");
                }
            }
            let is_reported = recovered.in_doubt.contains(&id) || is_unknown;
            assert!(
                version(recovered, id) >= stream.version || is_reported,
                "silent loss: the state of stream {id}"
            );
        }
    }

    /// A state first written before `log_start` has two copies, so it survives one damaged block.
    pub(super) fn check_old_states(&self, recovered: &Told, log_start: u64) {
        for (&id, stream) in self.streams.iter().filter(|(_, stream)| stream.state_end <= log_start) {
            assert!(version(recovered, id) >= stream.version, "one block destroyed the state of stream {id}");
        }
    }
}
