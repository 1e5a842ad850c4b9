//! The state of one read in progress: its file, its buffers and what has been decoded.

use std::collections::{BTreeMap, VecDeque};

use logdrive_wal::{Buffer, Disk, FileId, Op};

use super::bundles::Place;
use super::content::Decoder;
use super::error::DamageKind;
use super::format::SnapshotHeader;
use super::io::{DiskQueue, Purpose};
use super::names::{FileKey, SnapshotId};
use super::types::ReadPart;

/// The maximum number of chunks per file that are read ahead, or requested but not yet delivered.
pub(super) const CHUNKS_AHEAD_MAX: usize = 2;

pub(super) struct ActiveRead {
    pub(super) snapshot: SnapshotId,
    pub(super) name: String,
    /// Where it is, if it is in a bundle.
    pub(super) place: Option<Place>,
    pub(super) header: SnapshotHeader,
    pub(super) file: Option<FileId>,
    pub(super) in_flight: u32,
    pub(super) mode: Mode,
    /// The read was cancelled and ends once its I/O completes.
    pub(super) ending: bool,
}

pub(super) enum Mode {
    Load(Box<Load>),
    /// Chunks that were asked for before the file was open.
    Send(VecDeque<u64>),
}

pub(super) struct Load {
    pub(super) decoder: Decoder,
    /// The next chunk to read.
    pub(super) ahead: u64,
    /// Chunks that have been read, keyed by number because they complete in any order.
    pub(super) ready: BTreeMap<u64, (Buffer, u32)>,
    /// The chunk being decoded, and its remaining payload.
    pub(super) open: Option<(Buffer, std::ops::Range<usize>)>,
    /// The session bytes read so far; `None` once they have been returned.
    pub(super) sessions: Option<Vec<u8>>,
    /// State bytes that were decoded together with the end of the sessions.
    pub(super) state: Vec<u8>,
    /// The caller is waiting for a part.
    pub(super) starved: bool,
}

impl ActiveRead {
    pub(super) fn key(&self) -> FileKey {
        self.header.key()
    }

    /// Where the snapshot begins in the file.
    pub(super) fn start(&self) -> u64 {
        self.place.map_or(0, |place| place.offset)
    }

    /// Submits the next disk reads.
    pub(super) fn ask(&mut self, read: u64, io: &mut DiskQueue) {
        let Some(file) = self.file else { return };
        loop {
            let number = match &mut self.mode {
                Mode::Send(waiting) => match waiting.pop_front() {
                    Some(number) => number,
                    None => return,
                },
                Mode::Load(load) => {
                    let held = load.ready.len() + usize::from(load.open.is_some());
                    let number = load.ahead;
                    if held + self.in_flight as usize >= CHUNKS_AHEAD_MAX || number >= self.header.chunks() {
                        return;
                    }
                    load.ahead += 1;
                    number
                }
            };
            let (offset, len) = (self.start() + self.header.offset_of(number), self.header.len_of(number));
            let buffer = io.disk.buffer(len as usize);
            self.in_flight += 1;
            io.submit(Purpose::Chunk { read, number }, Op::Read { file, offset, buffer, len });
        }
    }

    pub(super) fn drop_buffers(&mut self, io: &mut DiskQueue) {
        let Mode::Load(load) = &mut self.mode else { return };
        let ready = std::mem::take(&mut load.ready).into_values().map(|(buffer, _)| buffer);
        ready.chain(load.open.take().map(|open| open.0)).for_each(|buffer| io.disk.recycle(buffer));
    }
}

impl Load {
    /// The next part, or the offset and kind of the damage.
    pub(super) fn part(
        &mut self,
        header: &SnapshotHeader,
        io: &mut DiskQueue,
    ) -> Result<Option<ReadPart>, (u64, DamageKind)> {
        loop {
            if let Some(sessions) = &mut self.sessions
                && sessions.len() as u64 == header.sessions_bytes
            {
                let sessions = std::mem::take(sessions);
                self.sessions = None;
                return Ok(Some(ReadPart::Sessions(sessions)));
            }
            if !self.state.is_empty() && self.sessions.is_none() {
                return Ok(Some(ReadPart::State(std::mem::take(&mut self.state))));
            }
            let next = self.decoder.next();
            if self.open.is_none() {
                if next == header.chunks() {
                    self.decoder.finish(header).map_err(|kind| (0, kind))?;
                    return Ok(Some(ReadPart::End));
                }
                let Some((buffer, len)) = self.ready.remove(&next) else {
                    self.starved = true;
                    return Ok(None);
                };
                match self.decoder.push(header, &buffer.as_slice()[..len as usize]) {
                    Ok(payload) => self.open = Some((buffer, payload)),
                    Err(kind) => {
                        io.disk.recycle(buffer);
                        return Err((header.offset_of(next), kind));
                    }
                }
            }
            let mut content = Vec::new();
            self.take_apart(header, &mut content, io)?;
            if let Some(sessions) = &mut self.sessions {
                let missing = header.sessions_bytes - sessions.len() as u64;
                let rest =
                    content.split_off(content.len().min(usize::try_from(missing).unwrap_or(usize::MAX)));
                sessions.append(&mut content);
                self.state = rest;
            } else if !content.is_empty() {
                return Ok(Some(ReadPart::State(content)));
            }
        }
    }

    fn take_apart(
        &mut self,
        header: &SnapshotHeader,
        content: &mut Vec<u8>,
        io: &mut DiskQueue,
    ) -> Result<(), (u64, DamageKind)> {
        let Some((buffer, payload)) = &mut self.open else { return Ok(()) };
        let place = header.offset_of(self.decoder.next() - 1);
        let taken = self.decoder.content(header, &buffer.as_slice()[payload.clone()], content);
        payload.start += taken.map_err(|kind| (place, kind))?;
        if payload.start == payload.end
            && let Some((buffer, _)) = self.open.take()
        {
            io.disk.recycle(buffer);
        }
        Ok(())
    }
}
