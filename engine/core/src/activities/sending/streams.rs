//! Sending ordered rows straight from the store. The receiver gets the bytes of an ordinary file, which the sender never writes.
//!
//! A stream holds a view of the store, and cannot go back behind what was acknowledged. So after any trouble, the next attempt uses a file.

use std::collections::BTreeMap;

use logdrive_shard::{LogIndex, NodeId, SnapshotStatus};

use super::handler::SendHandler;
use super::outgoing::fail_outgoing;
use super::send::CHUNKS_READY_MAX;
use crate::activities::snapshots::cancel::discard_stream;
use crate::activities::snapshots::queries::{must_await_child, renumbered};
use crate::api::StateMachine;
use crate::owners::apply::disk::worker::job::{Task, Work};
use crate::owners::apply::disk::worker::streams::{ChunkPull, PULLED_CHUNKS, StreamFreeze};
use crate::owners::snapshots::stored::Stream;
use crate::owners::snapshots::transfers::SendPhase;
use crate::snapshot::{Compression, SnapshotHeader};

impl SendHandler<'_> {
    pub(super) fn may_stream(&self, slot: u32) -> bool {
        let files = &self.parts.settings.snapshots.files;
        self.backend.hands_data_over()
            && files.compression == Compression::Off
            && self.machine.state_bytes(slot) > u64::from(files.chunk_bytes)
            && !self.snapshots.stored.wants_file.contains(&slot)
            && !self.parts.problems.stuck_calls.contains_key(&slot)
            && !must_await_child(self.parts, self.rafts, self.machine, self.snapshots, slot)
    }

    /// Asks for a stream from `needed` on, and returns its header once that is known. The caller then begins the transfer.
    pub(super) fn begin_stream(&mut self, of: (u32, NodeId), needed: LogIndex) -> Option<SnapshotHeader> {
        let (stored, slot) = (&mut self.snapshots.stored, of.0);
        let asked_in = (self.parts.log.generation(slot), self.rafts[slot as usize].term());
        if let Some(stream) = stored.streams.values_mut().find(|stream| stream.of == of) {
            let header = stream.header.as_ref()?;
            // It feeds only one transfer. An earlier one, as on a broken connection, ends with it.
            stream.has_failed |= stream.is_offered || header.index < needed || stream.asked_in != asked_in;
            stream.is_offered |= !stream.has_failed;
            return (!stream.has_failed).then(|| header.clone());
        }
        if stored.streams.len() < self.parts.settings.snapshots.transfers_max.max(1) as usize
            && self.parts.groups[slot].applied >= needed
        {
            let stream = Stream {
                of,
                asked_in,
                index: None,
                file: None,
                header: None,
                chunks: BTreeMap::new(),
                next_chunk: 0,
                is_offered: false,
                has_failed: false,
            };
            stored.last_stream += 1;
            stored.streams.insert(stored.last_stream, stream);
            self.backend.on_disk().wake(slot);
        }
        None
    }

    /// The job that freezes a group, if a stream waits for that.
    pub(crate) fn stream_task(&mut self, slot: u32) -> Option<Task> {
        let (&id, _) =
            self.snapshots.stored.streams.iter().find(|(_, it)| it.of.0 == slot && it.index.is_none())?;
        let meta = self.store_handler().meta_to_freeze(slot).filter(|meta| !meta.membership.is_empty());
        let stream = self.snapshots.stored.streams.get_mut(&id)?;
        (stream.index, stream.has_failed) = (Some(self.parts.groups[slot].applied), meta.is_none());
        Some(Task::Stream(Box::new(StreamFreeze { id, meta: meta?, states: None })))
    }

    pub(crate) fn on_stream_frozen(&mut self, slot: u32, freeze: StreamFreeze, is_current: bool) {
        let StreamFreeze { id, meta, mut states } = freeze;
        if let Some(stream) = self.snapshots.stored.streams.get_mut(&id) {
            if let Some(states) = states.take_if(|_| is_current) {
                let meta = renumbered(self.parts, &self.rafts[slot as usize], slot, meta);
                stream.file = self.snapshots.store.stream_file(&meta, states).ok();
            }
            stream.has_failed = stream.file.is_none();
        }
        states.into_iter().flatten().for_each(|state| discard_stream(self.backend, Some(state)));
    }

    pub(crate) fn on_chunks(&mut self, ChunkPull { id, file, pieces }: ChunkPull) {
        let Some(stream) = self.snapshots.stored.streams.get_mut(&id) else {
            return discard_stream(self.backend, file);
        };
        (stream.file, self.snapshots.more) = (file, true);
        if let Err(why) = &pieces {
            let group = self.parts.groups.id(stream.of.0);
            tracing::warn!(%group, %why, "cannot send a snapshot straight from the store; will write it to a file");
            stream.has_failed = true;
        }
        for piece in pieces.into_iter().flatten().filter(|piece| !piece.is_empty()) {
            if stream.header.is_some() {
                stream.chunks.insert(stream.next_chunk, piece);
                stream.next_chunk += 1;
            } else {
                stream.header = SnapshotHeader::decode(&piece).ok();
                stream.has_failed |= stream.header.is_none();
                self.snapshots.transfers.has_changed = true;
            }
        }
    }

    /// Feeds the transfers, and ends the streams that have failed or are not needed.
    pub(crate) fn poll_streams(&mut self) {
        if self.snapshots.stored.streams.is_empty() {
            return;
        }
        let mut streams = std::mem::take(&mut self.snapshots.stored.streams);
        streams.retain(|&id, stream| {
            let wants_more = if stream.is_offered { self.feed(stream) } else { self.prepare(stream) };
            if let Some(file) = stream.file.take_if(|_| wants_more == Some(true)) {
                let pull = ChunkPull { id, file: Some(file), pieces: Ok(Vec::new()) };
                self.backend.on_disk().submit(Work::Chunks(Box::new(pull)));
            }
            if wants_more.is_none() {
                discard_stream(self.backend, stream.file.take());
                self.snapshots.stored.wants_file.extend(stream.has_failed.then_some(stream.of.0));
                (self.snapshots.transfers.has_changed, self.snapshots.more) = (true, true);
            }
            wants_more.is_some()
        });
        self.snapshots.stored.streams = streams;
    }

    /// Whether a stream without a transfer should be read further. `None` ends it.
    fn prepare(&self, stream: &Stream) -> Option<bool> {
        let (transfers, slot) = (&self.snapshots.transfers, stream.of.0);
        let is_wanted = self.parts.peers[transfers.queue.get(&stream.of)?.link].in_contact()
            && !transfers.relays.contains_key(&stream.of)
            && self.may_stream(slot);
        (is_wanted && !stream.has_failed).then_some(stream.header.is_none())
    }

    /// The same for one that was offered. It hands the next chunks to its transfer.
    fn feed(&mut self, stream: &mut Stream) -> Option<bool> {
        let header = stream.header.as_ref()?;
        let files = self.snapshots.transfers.outgoing.iter_mut().map(|outgoing| outgoing.file.as_deref_mut());
        let Some((at, file)) =
            files.enumerate().find_map(|(at, file)| Some((at, file.filter(|it| it.header.id == header.id)?)))
        else {
            stream.has_failed |= stream.next_chunk < header.chunks() || stream.chunks.contains_key(&0);
            return None;
        };
        let next = file.sent.chunk;
        stream.chunks.retain(|number, _| *number >= file.arrived.chunk);
        stream.has_failed |= next < stream.next_chunk && !stream.chunks.contains_key(&next);
        if stream.has_failed {
            fail_outgoing(self.parts, self.rafts, self.snapshots, at, SnapshotStatus::Failed);
            return None;
        }
        for (number, chunk) in stream.chunks.range(next..next + CHUNKS_READY_MAX) {
            file.ready.entry(*number).or_insert_with(|| chunk.clone());
        }
        Some(file.step == SendPhase::Going && stream.next_chunk < next + PULLED_CHUNKS)
    }
}
