//! Reading snapshots: to load them here, or to send them chunk by chunk.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use logdrive_shard::Moment;
use logdrive_wal::{Completion, Disk, DiskError, Done, Op, OpenMode};

use super::active_read::{ActiveRead, CHUNKS_AHEAD_MAX, Load, Mode};
use super::content::Decoder;
use super::error::{BeginError, Damage, DamageKind, ReadFailure, UnknownId};
use super::format::open;
use super::io::Purpose;
use super::names::{SnapshotId, bundle_name};
use super::store::SnapshotStore;
use super::types::{ReadId, ReadPart, StoreEvent};

/// The pause before a file is opened again, after a lack of descriptors or memory.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);

impl<D: Disk> SnapshotStore<D> {
    /// Starts reading a snapshot in order to load it.
    ///
    /// # Errors
    /// [`BeginError`]; nothing was started.
    pub fn begin_read(&mut self, snapshot: SnapshotId) -> Result<ReadId, BeginError> {
        let load = Load {
            decoder: Decoder::new(),
            ahead: 0,
            ready: BTreeMap::new(),
            open: None,
            sessions: Some(Vec::new()),
            state: Vec::new(),
            starved: true,
        };
        self.begin(snapshot, Mode::Load(Box::new(load)))
    }

    /// Starts reading a snapshot's raw chunks in order to send them.
    ///
    /// # Errors
    /// [`BeginError`]; nothing was started.
    pub fn begin_send(&mut self, snapshot: SnapshotId) -> Result<ReadId, BeginError> {
        self.begin(snapshot, Mode::Send(VecDeque::new()))
    }

    /// Whether any read is in progress, or may have an event to report.
    #[doc(hidden)]
    pub fn is_reading(&self) -> bool {
        !self.reads.is_empty() || !self.events.is_empty()
    }

    fn begin(&mut self, snapshot: SnapshotId, mode: Mode) -> Result<ReadId, BeginError> {
        let header = self.header(snapshot).ok_or(BeginError::Gone(snapshot))?.clone();
        self.check_reads()?;
        let read = self.next_number();
        let place = self.files.get(&header.key()).and_then(|file| file.place);
        let name = place.map_or_else(|| header.key().name(), |place| bundle_name(place.bundle));
        let op = Op::Open { name: name.clone(), mode: OpenMode::ReadOnly };
        self.io.submit(Purpose::Read { read }, op);
        let reading =
            ActiveRead { snapshot, name, place, header, file: None, in_flight: 1, mode, ending: false };
        self.reads.insert(read, reading);
        Ok(ReadId(read))
    }

    /// Requests a raw chunk. Chunks arrive as [`StoreEvent::Chunk`], in any order. Returns false if two are
    /// already pending for this read; retry when one arrives.
    ///
    /// # Errors
    /// The read has ended or was started for loading, or the file has no such chunk.
    pub fn read_chunk(&mut self, read: ReadId, number: u64) -> Result<bool, UnknownId> {
        let unknown = UnknownId(read.0);
        let reading = self.reads.get_mut(&read.0).filter(|r| !r.ending).ok_or(unknown)?;
        let Mode::Send(waiting) = &mut reading.mode else { return Err(unknown) };
        if number >= reading.header.chunks() {
            return Err(unknown);
        }
        let opening = u32::from(reading.file.is_none());
        if waiting.len() + (reading.in_flight - opening) as usize >= CHUNKS_AHEAD_MAX {
            return Ok(false);
        }
        waiting.push_back(number);
        reading.ask(read.0, &mut self.io);
        Ok(true)
    }

    /// The next part of a snapshot being loaded. After `None`, wait for [`StoreEvent::Readable`] or
    /// [`StoreEvent::ReadFailed`]. [`ReadPart::End`] ends the read.
    ///
    /// # Errors
    /// The read has ended or was started for sending.
    pub fn read_part(&mut self, read: ReadId) -> Result<Option<ReadPart>, UnknownId> {
        let unknown = UnknownId(read.0);
        let reading = self.reads.get_mut(&read.0).filter(|r| !r.ending).ok_or(unknown)?;
        let Mode::Load(load) = &mut reading.mode else { return Err(unknown) };
        match load.part(&reading.header, &mut self.io) {
            Ok(part) => {
                reading.ask(read.0, &mut self.io);
                if part == Some(ReadPart::End) {
                    self.end_read(read);
                }
                Ok(part)
            }
            Err(damage) => {
                self.fail_read(read.0, damage);
                Ok(None)
            }
        }
    }

    /// Ends a read. It produces no further events.
    pub fn end_read(&mut self, read: ReadId) {
        if let Some(reading) = self.reads.get_mut(&read.0) {
            reading.ending = true;
            self.moved = true;
            reading.drop_buffers(&mut self.io);
        }
        self.maybe_forget_read(read.0);
    }

    fn fail_read(&mut self, read: u64, (offset, kind): (u64, DamageKind)) {
        let Some(reading) = self.reads.get(&read) else { return };
        let damage = Damage { file: reading.name.clone(), offset: reading.start() + offset, kind };
        self.give_up_read(read, ReadFailure::Damaged(damage));
    }

    fn give_up_read(&mut self, read: u64, failure: ReadFailure) {
        let Some(snapshot) = self.reads.get(&read).filter(|r| !r.ending).map(|r| r.snapshot) else { return };
        if !failure.is_postponed() {
            self.mark_unreadable(snapshot, &failure);
        }
        self.events.push(StoreEvent::ReadFailed { read: ReadId(read), snapshot, failure });
        self.end_read(ReadId(read));
    }

    /// The file was opened.
    pub(super) fn on_read_opened(&mut self, read: u64, completion: Completion) {
        match completion.result {
            Err(error) if error.is_postponed() && self.reads.get(&read).is_some_and(|it| !it.ending) => {
                tracing::warn!(%error, "cannot open a snapshot for now; check the limits on open files and memory");
                self.unopened.push_back((self.now.after(REOPEN_PAUSE), read, error));
            }
            result => self.finish_open(read, result),
        }
    }

    /// Repeats the opens whose pause is over.
    pub(super) fn reopen(&mut self) {
        while self.next_reopen() <= self.now
            && let Some((_, read, _)) = self.unopened.pop_front()
            && let Some(reading) = self.reads.get(&read)
        {
            let op = Op::Open { name: reading.name.clone(), mode: OpenMode::ReadOnly };
            self.io.submit(Purpose::Read { read }, op);
        }
    }

    pub(super) fn next_reopen(&self) -> Moment {
        self.unopened.front().map_or(Moment::NEVER, |(at, ..)| *at)
    }

    pub(super) fn finish_open(&mut self, read: u64, result: Result<Done, DiskError>) {
        let Some(reading) = self.reads.get_mut(&read) else { return };
        reading.in_flight -= 1;
        match result {
            Ok(Done::Opened { file, len }) => {
                reading.file = Some(file);
                let expected = reading.start() + reading.header.file_bytes();
                if len == expected || (len > expected && reading.place.is_some()) {
                    reading.ask(read, &mut self.io);
                    self.feed_read(read);
                } else {
                    self.fail_read(read, (0, DamageKind::Length { expected, found: len }));
                }
            }
            Ok(other) => unreachable!("unexpected result of an open: {other:?}"),
            Err(error) => self.give_up_read(read, ReadFailure::Disk(error)),
        }
        self.maybe_forget_read(read);
    }

    /// A chunk was read.
    pub(super) fn on_chunk_read(&mut self, read: u64, number: u64, completion: Completion) {
        let Some(reading) = self.reads.get_mut(&read) else { return };
        reading.in_flight -= 1;
        let (len, buffer) = match (completion.result, completion.buffer) {
            (Ok(Done::Transferred(len)), Some(buffer)) => (len, buffer),
            (Err(error), buffer) => {
                buffer.into_iter().for_each(|buffer| self.io.disk.recycle(buffer));
                self.give_up_read(read, ReadFailure::Disk(error));
                return self.maybe_forget_read(read);
            }
            other => unreachable!("unexpected result of a read: {other:?}"),
        };
        self.stats.read_bytes += u64::from(len);
        if reading.ending {
            self.io.disk.recycle(buffer);
            return self.maybe_forget_read(read);
        }
        match &mut reading.mode {
            Mode::Load(load) => {
                load.ready.insert(number, (buffer, len));
                self.feed_read(read);
            }
            Mode::Send(_) => {
                let chunk = &buffer.as_slice()[..len as usize];
                match open(&reading.header, number, chunk) {
                    Ok(_) => {
                        let bytes = chunk.to_vec();
                        self.events.push(StoreEvent::Chunk { read: ReadId(read), number, bytes });
                    }
                    Err(kind) => {
                        let offset = reading.header.offset_of(number);
                        self.fail_read(read, (offset, kind));
                    }
                }
                self.io.disk.recycle(buffer);
            }
        }
        self.maybe_forget_read(read);
    }

    /// Notifies a waiting caller that a part is ready.
    fn feed_read(&mut self, read: u64) {
        let Some(reading) = self.reads.get_mut(&read) else { return };
        let Mode::Load(load) = &mut reading.mode else { return };
        let next = load.decoder.next();
        let is_ready = next == reading.header.chunks() || load.ready.contains_key(&next);
        if is_ready && std::mem::take(&mut load.starved) {
            self.events.push(StoreEvent::Readable { read: ReadId(read) });
        }
    }

    fn maybe_forget_read(&mut self, read: u64) {
        let over = |reading: &ActiveRead| reading.ending && reading.in_flight == 0;
        if self.reads.get(&read).is_some_and(over)
            && let Some(reading) = self.reads.remove(&read)
        {
            reading.file.into_iter().for_each(|file| self.io.close(file));
            self.bundles.wants_sweep |= reading.place.is_some();
            let key = reading.key();
            self.retain(key.group, key.life, false);
        }
    }
}
