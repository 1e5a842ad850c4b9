//! Receiving snapshots from other nodes, chunk by chunk.

use logdrive_shard::GroupId;
use logdrive_wal::Disk;

use super::content::Piece;
use super::error::{BeginError, ReceiveError};
use super::format::{SnapshotHeader, open};
use super::names::SnapshotId;
use super::output::{Output, Source};
use super::reception::Reception;
use super::store::SnapshotStore;
use super::types::{Progress, Received, WriteId};

/// The maximum number of chunks in a received file. Tracking takes one bit per chunk.
const CHUNKS_MAX: u64 = 1 << 26;

impl<D: Disk> SnapshotStore<D> {
    /// Starts receiving a snapshot. `header` comes from the sender's [`SnapshotStore::header_of`]. `life` is
    /// this node's generation of the group and is stored in the file. If the snapshot is already being
    /// received, for example after a reconnect, that reception continues; see [`SnapshotStore::progress`].
    ///
    /// # Errors
    /// [`BeginError`]; nothing was started.
    pub fn begin_receive(&mut self, header: &[u8], life: u32) -> Result<WriteId, BeginError> {
        self.begin_replacement(header, life, false, 0)
    }

    /// The same for a snapshot that replaces a state on disk, which takes `deleting_bytes` to delete. It `frees_space` if that is larger.
    #[doc(hidden)]
    pub fn begin_replacement(
        &mut self,
        header: &[u8],
        life: u32,
        frees_space: bool,
        deleting_bytes: u64,
    ) -> Result<WriteId, BeginError> {
        let header = SnapshotHeader::decode(header).map_err(BeginError::Header)?;
        let header = SnapshotHeader { life, ..header };
        if let Some((write, _)) = self.reception_of(&header) {
            return Ok(write);
        }
        let key = header.key();
        if self.is_good(key) {
            return Err(BeginError::Here(header.id));
        }
        if header.chunks() > CHUNKS_MAX {
            let field = super::error::DamageKind::Header { field: "number of chunks" };
            return Err(BeginError::Header(field));
        }
        self.check_receives()?;
        // The disk keeps no order, so that removal could take the new file. A failed reception has yet to remove its files.
        let is_failing = self.outputs.values().any(|output| output.key == key);
        if is_failing || self.io.is_removing(&key.name()) || self.io.is_removing(&key.partial()) {
            return Err(BeginError::TooMany {
                what: "removals of this snapshot",
                under_way: 1,
                setting: "receives_max",
            });
        }
        // The group's other partial files come from older offers.
        self.forget_partials(|other| other.group == key.group && other != key);
        let there = self.partials.get(&key);
        if there.is_some_and(|partial| partial.header != header) {
            // Different snapshots never share an id. Remove the partial file so that the next offer succeeds.
            self.forget_partials(|other| other == key);
            return Err(BeginError::Header(super::error::DamageKind::Name));
        }
        let there_bytes = there.map_or(0, |partial| partial.bytes);
        let bytes = header.file_bytes();
        let reserve = self.reserve_to_receive(frees_space, deleting_bytes);
        let reserve_bytes = self.reserve_after_receiving((key.group, life), bytes, reserve);
        if let Err(error) = self.check_space(bytes.saturating_sub(there_bytes), reserve_bytes) {
            // Remove abandoned partial files to make room for the next attempt.
            self.forget_partials(|other| other != key);
            return Err(error);
        }
        let resumes = self.partials.remove(&key).is_some();
        self.stats.resumed += u64::from(resumes);
        let reception = Reception { header, here: Vec::new(), count: 0, next: 0, resumes, reserve };
        let write = self.begin_output(key, Source::Remote(Box::new(reception)), None);
        if let Some(output) = self.outputs.get_mut(&write.0) {
            output.wants_room = resumes;
        }
        Ok(write)
    }

    /// Whether the store is still checking what an earlier process received. [`super::StoreEvent::Writable`]
    /// signals the end of the check.
    pub fn is_resuming(&self, write: WriteId) -> bool {
        self.outputs.get(&write.0).is_some_and(Output::resumes)
    }

    /// The reception in progress for exactly this header, if any.
    fn reception_of(&self, header: &SnapshotHeader) -> Option<(WriteId, &Reception)> {
        self.receptions().find(|(_, reception)| reception.header == *header)
    }

    fn receptions(&self) -> impl Iterator<Item = (WriteId, &Reception)> {
        self.outputs.values().filter(|output| output.failure.is_none()).filter_map(|output| {
            match &output.source {
                Source::Remote(reception) => Some((WriteId(output.number), &**reception)),
                Source::Local(_) => None,
            }
        })
    }

    /// The receptions in progress for a group.
    pub fn receptions_of(&self, group: GroupId) -> impl Iterator<Item = (WriteId, Progress)> {
        self.receptions().filter(move |(_, r)| r.header.group == group).map(|(write, r)| (write, progress(r)))
    }

    /// A reception's progress, or `None` if it has ended.
    pub fn progress(&self, write: WriteId) -> Option<Progress> {
        self.receptions().find(|(other, _)| *other == write).map(|(_, reception)| progress(reception))
    }

    /// Verifies and writes a chunk. Chunks may arrive in any order. The last one completes the file and leads
    /// to [`super::StoreEvent::Durable`].
    ///
    /// # Errors
    /// [`ReceiveError`]; the chunk was refused, and the reception continues.
    pub fn receive(
        &mut self,
        write: WriteId,
        snapshot: SnapshotId,
        number: u64,
        bytes: &[u8],
    ) -> Result<Received, ReceiveError> {
        let output = self.outputs.get_mut(&write.0).filter(|o| o.failure.is_none());
        let output = output.ok_or(ReceiveError::Unknown)?;
        let refused = match check(output, snapshot, number, bytes) {
            Ok(true) => return Ok(Received::Duplicate),
            Ok(false) if !output.has_room() => {
                output.wants_room = true;
                self.stats.full += 1;
                return Ok(Received::Full);
            }
            Ok(false) => None,
            Err(error) => Some(error),
        };
        if let Some(error) = refused {
            self.stats.chunks_refused += 1;
            return Err(error);
        }
        let Source::Remote(reception) = &mut output.source else { return Err(ReceiveError::Unknown) };
        let mut buffer = self.io.disk.buffer(bytes.len());
        buffer.as_mut_slice()[..bytes.len()].copy_from_slice(bytes);
        let offset = reception.header.offset_of(number);
        reception.set(number);
        output.queue.push_back(Piece { offset, buffer, len: bytes.len() as u32 });
        self.moved = true;
        Ok(Received::Taken)
    }
}

/// Verifies a chunk, and returns whether it is a duplicate.
fn check(output: &Output, snapshot: SnapshotId, number: u64, bytes: &[u8]) -> Result<bool, ReceiveError> {
    let Source::Remote(reception) = &output.source else { return Err(ReceiveError::Unknown) };
    let header = &reception.header;
    if snapshot != header.id {
        return Err(ReceiveError::OtherSnapshot { expected: header.id, found: snapshot });
    }
    if number >= header.chunks() {
        return Err(ReceiveError::NoSuchChunk { number, chunks: header.chunks() });
    }
    if reception.has(number) {
        return Ok(true);
    }
    open(header, number, bytes).map_err(ReceiveError::Damaged)?;
    Ok(false)
}

fn progress(reception: &Reception) -> Progress {
    let header = &reception.header;
    Progress { snapshot: header.id, next: reception.next, here: reception.count, chunks: header.chunks() }
}
