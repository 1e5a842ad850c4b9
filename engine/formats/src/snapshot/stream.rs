//! The bytes of a file that is sent without being written. Its header has the totals and goes first, so the state is read twice.

use logdrive_api::{DiskResult, SnapshotStream};
use logdrive_wal::{ALIGNMENT, Disk};

use super::error::BeginError;
use super::format::{CHUNK_HEAD, ChunkPlace, SnapshotHeader, seal_head};
use super::store::SnapshotStore;
use super::types::SnapshotMeta;
use super::write::check_meta;
use crate::api::snapshot_files::Compression;

impl<D: Disk> SnapshotStore<D> {
    /// Turns two equal streams of a state into an uncompressed file. It yields empty pieces while it reads the first, then the header,
    /// and then each chunk.
    ///
    /// # Errors
    /// [`BeginError`] if no file can have this `meta`.
    #[doc(hidden)]
    pub fn stream_file(
        &mut self,
        meta: &SnapshotMeta,
        states: [SnapshotStream; 2],
    ) -> Result<SnapshotStream, BeginError> {
        check_meta(meta)?;
        let header = SnapshotHeader { compression: Compression::Off, ..self.new_header(meta) };
        let [mut first, mut second] = states.map(|state| Pass {
            header: header.clone(),
            state: Some(state),
            rest: meta.sessions.clone(),
            used: 0,
        });
        let mut has_header = false;
        let mut next = move || -> DiskResult<Option<Vec<u8>>> {
            if !has_header {
                has_header = first.next_chunk()?.is_none();
                return Ok(Some(if has_header { first.header.encode() } else { Vec::new() }));
            }
            let chunk = second.next_chunk()?;
            let is_last = second.state.is_none() || second.header.stored_bytes >= first.header.stored_bytes;
            if is_last && second.header != first.header {
                return Err("two snapshots of one state differ".into());
            }
            Ok(chunk)
        };
        Ok(Box::new(std::iter::from_fn(move || next().transpose())))
    }
}

/// One pass over the content.
struct Pass {
    /// With the totals so far.
    header: SnapshotHeader,
    state: Option<SnapshotStream>,
    /// The latest piece, and how much of it is in chunks.
    rest: Vec<u8>,
    used: usize,
}

impl Pass {
    fn next_chunk(&mut self) -> DiskResult<Option<Vec<u8>>> {
        let (header, mut chunk) = (&mut self.header, vec![0; CHUNK_HEAD]);
        chunk.reserve_exact(header.chunk_bytes as usize - CHUNK_HEAD);
        while let (room @ 1.., Some(state)) = (header.chunk_bytes as usize - chunk.len(), &mut self.state) {
            let taken = room.min(self.rest.len() - self.used);
            chunk.extend_from_slice(&self.rest[self.used..][..taken]);
            self.used += taken;
            if self.used == self.rest.len() {
                match state.next() {
                    Some(piece) => (self.rest, self.used) = (piece?, 0),
                    None => self.state = None,
                }
            }
        }
        let (number, payload) = (header.chunks(), chunk.len() - CHUNK_HEAD);
        if payload == 0 {
            return Ok(None);
        }
        header.content_crc = crc32c::crc32c_append(header.content_crc, &chunk[CHUNK_HEAD..]);
        header.content_bytes += payload as u64;
        header.stored_bytes = header.content_bytes;
        chunk.resize(chunk.len().next_multiple_of(ALIGNMENT), 0);
        let place = ChunkPlace { id: header.id, number, offset: header.offset_of(number) };
        let crc = crc32c::crc32c_append(seal_head(&mut chunk, payload as u32, place), &chunk[CHUNK_HEAD..]);
        chunk[..size_of::<u32>()].copy_from_slice(&crc.to_le_bytes());
        header.chunks_crc = crc32c::crc32c_append(header.chunks_crc, &chunk);
        Ok(Some(chunk))
    }
}
