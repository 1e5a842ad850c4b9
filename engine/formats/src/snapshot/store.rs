//! The snapshot store: the file list, retention and polling.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::marker::PhantomData;

use logdrive_shard::{GroupId, LogIndex, Moment};
use logdrive_wal::{Completion, Disk, DiskError, ErasedDisk, Op};

use super::active_read::ActiveRead;
use super::bundles::Bundles;
use super::error::{
    BeginError, Damage, DamageKind, NoGoodSnapshot, ReadFailure, SnapshotOpenError, WriteFailure,
};
use super::format::{CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, SnapshotHeader, is_chunk_bytes};
use super::io::{DiskQueue, Purpose};
use super::names::{FileKey, SnapshotId, bundle_name};
use super::open::{PartialFile, StoredFile};
use super::output::{Output, Source, Stage, pump};
use super::pace::Pace;
use super::types::{Opened, StoreEvent, StoreStats, WriteId};
use crate::api::snapshot_files::SnapshotFileSettings;
use crate::mutant;

/// The maximum number of submit-and-collect rounds per poll.
const ROUNDS_MAX: u32 = 4;

/// The snapshots of one core's groups, in their own directory. See the module docs for usage.
// The layout does not depend on `D`, so a `SnapshotStore<ErasedDisk>` can be viewed with its disk's original type.
#[repr(C)]
pub struct SnapshotStore<D: Disk> {
    /// Invariant: its disk was erased from a `D`, unless `D` is `ErasedDisk`.
    pub(super) io: DiskQueue,
    disk_type: PhantomData<D>,
    pub(super) settings: SnapshotFileSettings,
    pub(super) files: BTreeMap<FileKey, StoredFile>,
    pub(super) bundles: Bundles,
    pub(super) partials: BTreeMap<FileKey, PartialFile>,
    /// The durable evidence that the open has found, or that was written since. An operator may have taken it away, which a probe finds out.
    pub(super) evidence: Vec<FileKey>,
    pub(super) outputs: BTreeMap<u64, Output>,
    pub(super) reads: BTreeMap<u64, ActiveRead>,
    /// The reads whose open has lacked descriptors or memory, which is no damage, each with the time of its next try.
    pub(super) unopened: VecDeque<(Moment, u64, DiskError)>,
    pub(super) events: Vec<StoreEvent>,
    pub(super) stats: StoreStats,
    pub(super) space: Space,
    pub(super) probes: Probes,
    /// There has been a new request since the last poll.
    pub(super) moved: bool,
    /// No file is removed as surplus until [`SnapshotStore::retain_all`].
    pub(super) keeps_all: bool,
    /// The number of ids generated.
    pub(super) ids: u64,
    /// The latest time of a poll.
    pub(super) now: Moment,
    pub(super) pace: Pace,
    /// A chunk is waiting for the rate limit.
    paced: bool,
    /// The output served last, for round-robin scheduling.
    served: u64,
    next: u64,
}

/// What the store knows about space, beyond its settings.
#[derive(Debug, Default)]
pub(super) struct Space {
    pub(super) is_tight: bool,
    /// The log takes no proposals until snapshots let it discard entries.
    pub(super) is_log_full: bool,
    /// The size of the files that are being removed.
    pub(super) removing_bytes: u64,
}

/// The files that are being looked for.
#[derive(Debug, Default)]
pub(super) struct Probes {
    pub(super) waiting: BTreeSet<FileKey>,
    pub(super) in_flight: u32,
    /// See [`SnapshotStore::take_checked`].
    pub(super) checked: Vec<GroupId>,
    /// Those that are evidence, until their probes end.
    pub(super) evidence: BTreeSet<FileKey>,
    /// See [`SnapshotStore::take_lost_evidence`].
    pub(super) lost_evidence: Vec<String>,
}

impl<D: Disk> SnapshotStore<D> {
    /// Opens a directory: removes half-written files, keeps half-received ones and reads all headers. Blocks
    /// on the disk.
    ///
    /// # Errors
    /// The directory cannot be listed or modified, or a setting is out of range. Damaged files are not an
    /// error.
    #[inline(never)]
    pub fn open(
        disk: D,
        settings: SnapshotFileSettings,
    ) -> Result<(SnapshotStore<D>, Opened), SnapshotOpenError> {
        let (mut store, opened) = SnapshotStore::open_keeping_all(disk, settings)?;
        store.retain_all();
        Ok((store, opened))
    }

    /// Like [`SnapshotStore::open`], but keeps every complete file until [`SnapshotStore::retain_all`]. A valid header says nothing
    /// about the chunks, so an older file may be the only one that loads.
    #[doc(hidden)]
    pub fn open_keeping_all(
        disk: D,
        settings: SnapshotFileSettings,
    ) -> Result<(SnapshotStore<D>, Opened), SnapshotOpenError> {
        check_settings(&settings)?;
        // SAFETY: the disk ends up in a `SnapshotStore<D>`, or is dropped.
        let mut disk = unsafe { ErasedDisk::erase(disk) };
        let (files, partials, mut bundles, evidence, opened) =
            super::open::scan(&mut disk, settings.receives_max)?;
        // An operation of a killed process may still take effect, so avoid the numbers that it may have used.
        bundles.last = bundles.last.wrapping_add(2 + (settings.id_seed >> 44));
        let damaged = opened.damaged.len() as u64;
        let pace = Pace::new(settings.snapshot_bytes_per_s, settings.chunk_bytes);
        let store = SnapshotStore {
            io: DiskQueue::new(disk),
            disk_type: PhantomData,
            settings,
            files,
            bundles,
            partials,
            evidence,
            outputs: BTreeMap::new(),
            reads: BTreeMap::new(),
            unopened: VecDeque::new(),
            events: Vec::new(),
            stats: StoreStats { damaged, ..StoreStats::default() },
            space: Space::default(),
            probes: Probes::default(),
            moved: true,
            keeps_all: true,
            ids: 0,
            now: Moment(0),
            pace,
            paced: false,
            served: 0,
            next: 1,
        };
        Ok((store, opened))
    }

    /// Keeps every complete file until [`SnapshotStore::retain_all`].
    #[doc(hidden)]
    pub fn keep_all(&mut self) {
        self.keeps_all = true;
    }

    /// Applies the retention settings to every group, now and from now on.
    #[doc(hidden)]
    pub fn retain_all(&mut self) {
        self.keeps_all = false;
        self.bundles.request_sweep();
        self.retain_each();
    }

    pub(super) fn retain_each(&mut self) {
        let mut lives: Vec<(GroupId, u32)> = self.files.keys().map(|key| (key.group, key.life)).collect();
        lives.dedup();
        for (group, life) in lives {
            self.retain(group, life, false);
        }
    }

    /// The newest valid snapshot for a generation (`life`) of a group, or `None` if it has no files.
    ///
    /// # Errors
    /// There are files, and all of them are damaged.
    pub fn newest(&self, group: GroupId, life: u32) -> Result<Option<&SnapshotHeader>, NoGoodSnapshot> {
        let mut damages = Vec::new();
        for (_, entry) in self.of(group, life).rev() {
            match &entry.header {
                Ok(header) => return Ok(Some(header)),
                Err(failure) => damages.push(failure.clone()),
            }
        }
        if damages.is_empty() { Ok(None) } else { Err(NoGoodSnapshot { group, life, damages }) }
    }

    /// All valid snapshots, ordered by group, generation and index.
    pub fn snapshots(&self) -> impl Iterator<Item = &SnapshotHeader> {
        self.files.values().filter_map(|entry| entry.header.as_ref().ok())
    }

    /// The header of a valid snapshot. A received file keeps its id, so two lives of a group may share one; the later counts.
    pub fn header(&self, snapshot: SnapshotId) -> Option<&SnapshotHeader> {
        self.files
            .values()
            .filter_map(|entry| entry.header.as_ref().ok())
            .rfind(|header| header.id == snapshot)
    }

    /// The encoded header of a valid snapshot, to send ahead of its chunks.
    pub fn header_of(&self, snapshot: SnapshotId) -> Option<Vec<u8>> {
        self.header(snapshot).map(SnapshotHeader::encode)
    }

    /// Marks a received snapshot as installed. Older ones are then removed according to the retention
    /// settings.
    pub fn accept(&mut self, snapshot: SnapshotId) {
        let Some((&key, entry)) = self.files.iter_mut().rfind(|(key, _)| key.id == snapshot) else { return };
        entry.awaits_accept = false;
        self.retain(key.group, key.life, true);
    }

    /// Removes a snapshot regardless of the retention settings. Returns false if it does not exist or is
    /// being read.
    pub fn remove(&mut self, snapshot: SnapshotId) -> bool {
        let Some(key) = self.files.keys().rfind(|key| key.id == snapshot).copied() else { return false };
        if self.is_read(key) {
            return false;
        }
        self.bundles.mark_stale(key.group, |other| other == key);
        self.remove_file(key);
        true
    }

    /// Removes a group's snapshots up to and including generation `life`, and aborts those being written. A
    /// read that already has its file open still finishes.
    pub fn forget(&mut self, group: GroupId, life: u32) {
        self.forget_partials(|key| key.group == group && key.life <= life);
        self.bundles.mark_stale(group, |key| key.life <= life && !mutant::BUNDLE_OUTLIVES_REPLICA.on());
        self.abort_bundled(|_, key| key.group == group && key.life <= life);
        let first = FileKey { group, life: 0, index: LogIndex(0), id: SnapshotId(0) };
        let keys = self.files.range(first..).map(|(key, _)| *key);
        let keys: Vec<FileKey> = keys.take_while(|key| key.group == group && key.life <= life).collect();
        for key in keys {
            self.remove_file(key);
        }
        for output in self.outputs.values_mut().filter(|o| o.key.group == group && o.key.life <= life) {
            output.fail(&mut self.io, WriteFailure::Aborted);
        }
        self.moved = true;
    }

    /// Handles completions, submits the writes that are allowed now, and reports events. Returns true if
    /// there is more to do immediately.
    #[inline(never)]
    pub fn poll(&mut self, now: Moment, events: &mut Vec<StoreEvent>) -> bool {
        self.now = self.now.max(now);
        self.pace.advance(now);
        self.moved = false;
        self.reopen();
        let mut completions = Vec::new();
        for _ in 0..ROUNDS_MAX {
            self.io.fresh = false;
            self.io.disk.poll(&mut completions);
            for completion in completions.drain(..) {
                self.on_completion(completion);
            }
            self.move_outputs();
            self.move_bundles();
            if !self.io.fresh {
                break;
            }
        }
        events.append(&mut self.events);
        self.io.fresh || self.moved
    }

    /// Like [`SnapshotStore::poll`], but blocks on in-flight I/O if there are no events. Use it only while
    /// opening a core.
    pub fn wait(&mut self, now: Moment, events: &mut Vec<StoreEvent>) {
        // No pause ends while the caller blocks.
        for (_, read, error) in std::mem::take(&mut self.unopened) {
            self.finish_open(read, Err(error));
        }
        let before = events.len();
        if self.poll(now, events) || events.len() > before || self.io.is_idle() {
            return;
        }
        let mut completions = Vec::new();
        self.io.disk.wait(&mut completions);
        for completion in completions.drain(..) {
            self.on_completion(completion);
        }
        events.append(&mut self.events);
    }

    /// When the rate limit allows the next chunk, or a bundle or a retry is due. Poll then, even if the disk has no completions.
    pub fn next_wake(&self) -> Moment {
        self.next_bundle_work().min(self.next_reopen()).min(if self.paced {
            self.pace.opens_at()
        } else {
            Moment::NEVER
        })
    }

    /// Whether nothing is in progress.
    pub fn is_idle(&self) -> bool {
        self.io.is_idle()
            && self.bundles.is_idle()
            && self.outputs.is_empty()
            && self.reads.is_empty()
            && self.events.is_empty()
    }

    /// The store's counters and current usage.
    pub fn stats(&self) -> StoreStats {
        let files = self.snapshots().count() as u64;
        let file_bytes =
            self.files.values().map(|entry| entry.bytes).sum::<u64>() + self.bundles.overhead_bytes();
        StoreStats { files, file_bytes, ..self.stats }
    }

    /// The underlying disk, for example to get its eventfd.
    pub fn disk(&self) -> &D {
        // SAFETY: the invariant of `io`.
        unsafe { self.io.disk.original() }
    }

    /// The underlying disk, for example to inject faults. Do not submit operations to it: the store expects
    /// only its own completions.
    pub fn disk_mut(&mut self) -> &mut D {
        // SAFETY: the invariant of `io`.
        unsafe { self.io.disk.original_mut() }
    }

    /// Aborts all work and returns the disk. Half-written files are removed; half-received ones are kept for
    /// the next process to resume. Blocks on the disk.
    pub fn close(mut self) -> D {
        for output in self.outputs.values_mut() {
            output.stays = output.failure.is_none() && matches!(output.source, Source::Remote(_));
            output.fail(&mut self.io, WriteFailure::Aborted);
        }
        if let Some((draft, _)) = self.bundles.gathering.take() {
            self.io.disk.recycle(draft.buffer);
        }
        let reads: Vec<u64> = self.reads.keys().copied().collect();
        for read in reads {
            self.end_read(super::types::ReadId(read));
        }
        let mut completions = Vec::new();
        loop {
            self.move_outputs();
            if self.io.is_idle() {
                break;
            }
            self.io.disk.wait(&mut completions);
            if completions.is_empty() {
                tracing::warn!(root = self.io.disk.root(), "the snapshot disk stopped responding");
                break;
            }
            for completion in completions.drain(..) {
                self.on_completion(completion);
            }
        }
        // SAFETY: the invariant of `io`.
        unsafe { self.io.disk.into_original() }
    }

    fn on_completion(&mut self, completion: Completion) {
        match self.io.ended(&completion) {
            Purpose::Output { output, place } => {
                if let Some(output) = self.outputs.get_mut(&output) {
                    self.stats.written_bytes += u64::from(place.len);
                    output.on_completion(&mut self.io, completion, place);
                }
            }
            Purpose::Verify { output } => {
                if let Some(output) = self.outputs.get_mut(&output) {
                    output.on_verified(&mut self.io, completion);
                }
            }
            Purpose::Bundle { bundle } => self.on_bundle_completion(bundle, completion),
            Purpose::Read { read } => self.on_read_opened(read, completion),
            Purpose::Chunk { read, number } => self.on_chunk_read(read, number, completion),
            Purpose::Probe { group, name, bytes } => self.on_probed(group, &name, bytes, completion),
            Purpose::Removal { name, bytes } => {
                self.space.removing_bytes -= bytes;
                if let Some(error) = completion.result.err().filter(|error| error.errno != libc::ENOENT) {
                    tracing::warn!(name, %error, "cannot remove an old snapshot; will retry at the next start");
                }
                self.io.submit(Purpose::Removed, Op::SyncDir);
            }
            // Nothing depends on the success of a close or of the sync after a removal.
            Purpose::Removed | Purpose::Close => {}
        }
    }

    fn move_outputs(&mut self) {
        for output in self.outputs.values_mut() {
            pump(output, &mut self.io);
            output.advance(&mut self.io);
        }
        self.write_chunks();
        let mut over = Vec::new();
        for output in self.outputs.values_mut() {
            output.advance(&mut self.io);
            if matches!(output.stage, Stage::Done | Stage::Gone) {
                over.push(output.number);
            } else if output.failure.is_none() && output.has_room() && std::mem::take(&mut output.wants_room)
            {
                self.events.push(StoreEvent::Writable { write: WriteId(output.number) });
            }
        }
        for number in over {
            self.end_output(number);
        }
    }

    /// Writes queued chunks, round-robin across files, up to the rate limit.
    fn write_chunks(&mut self) {
        self.paced = false;
        loop {
            let after = self.outputs.range(self.served + 1..);
            let mut ready = after.chain(self.outputs.range(..=self.served)).filter(|(_, o)| o.is_ready());
            let Some(number) = ready.next().map(|(number, _)| *number) else { return };
            drop(ready);
            if !self.pace.is_open() {
                self.stats.paced += 1;
                self.paced = true;
                return;
            }
            self.served = number;
            let Output { key, queue, source, .. } = &self.outputs[&number];
            let (offset, needed) = queue.front().map_or((0, 0), |piece| (piece.offset, u64::from(piece.len)));
            let (group, bytes) = ((key.group, key.life), offset + needed);
            let reserve = match source {
                Source::Remote(reception) => self.reserve_after_receiving(group, bytes, reception.reserve),
                Source::Local(_) => self.reserve_after(group, bytes),
            };
            let Some(output) = self.outputs.get_mut(&number) else { return };
            let free = self.io.disk.free_bytes();
            if free < needed.saturating_add(reserve) {
                let file = output.working_name();
                output.fail(&mut self.io, WriteFailure::NoSpace { file, offset, free, reserve });
                continue;
            }
            let len = output.write_next(&mut self.io);
            self.pace.take(len);
        }
    }

    fn end_output(&mut self, number: u64) {
        let Some(output) = self.outputs.remove(&number) else { return };
        let write = WriteId(number);
        match (output.failure, output.header) {
            (None, _) if output.is_evidence => {
                self.evidence.push(output.key);
                self.events.push(StoreEvent::Durable { write, snapshot: output.key.id })
            }
            (None, Some(header)) => {
                let awaits_accept = matches!(output.source, Source::Remote(_));
                let file = StoredFile { awaits_accept, ..StoredFile::new(header.file_bytes(), Ok(header)) };
                self.on_durable(write, output.key, file);
            }
            (failure, _) => {
                self.stats.failed += 1;
                let failure = failure.unwrap_or(WriteFailure::Aborted);
                self.events.push(StoreEvent::WriteFailed { write, failure });
            }
        }
    }

    /// Lists a snapshot that has become durable, and reports it.
    pub(super) fn on_durable(&mut self, write: WriteId, key: FileKey, file: StoredFile) {
        self.stats.durable += 1;
        self.events.push(StoreEvent::Durable { write, snapshot: key.id });
        // A peer may send back a snapshot whose original is damaged.
        if let Some(StoredFile { place: Some(place), bytes, .. }) = self.files.insert(key, file) {
            self.bundles.release(place, bytes);
        }
        self.retain(key.group, key.life, true);
    }

    /// Removes the snapshots of a group's generation that the retention settings no longer keep.
    ///
    /// With `damaged`, it also removes unreadable ones. Pass that only after writing a newer snapshot: until
    /// then they may be needed, and the device may read them again after a restart.
    pub(super) fn retain(&mut self, group: GroupId, life: u32, damaged: bool) {
        if self.keeps_all {
            return;
        }
        let newest = self.newest(group, life).ok().flatten().map_or(LogIndex(0), |header| header.index);
        self.forget_partials(|key| key.group == group && key.life == life && key.index <= newest);
        let kept = if self.space.is_tight { 1 } else { self.settings.snapshots_kept as usize + 1 };
        // Ids are random, so a damaged file may sort after a good one with the same index.
        let covered = self.covered(group, life).filter(|_| damaged);
        let mut good = 0;
        let mut superfluous = Vec::new();
        for (key, entry) in self.of(group, life).rev() {
            match entry.header {
                Ok(_) if entry.awaits_accept && good == 0 => {}
                Ok(_) if good < kept => good += 1,
                Ok(_) => superfluous.push(*key),
                Err(_) if Some(key.index) <= covered => superfluous.push(*key),
                Err(_) => {}
            }
        }
        for key in superfluous {
            if !self.is_read(key) {
                self.remove_file(key);
                self.stats.removed += 1;
            }
        }
    }

    /// The index of the newest snapshot that a group's generation may rely on.
    pub(super) fn covered(&self, group: GroupId, life: u32) -> Option<LogIndex> {
        let in_use = self.of(group, life).filter(|(_, entry)| entry.header.is_ok() && !entry.awaits_accept);
        in_use.map(|(key, _)| key.index).next_back()
    }

    /// Removes the matching files that an earlier process partly received.
    pub(super) fn forget_partials(&mut self, which: impl Fn(FileKey) -> bool) {
        let keys: Vec<FileKey> = self.partials.keys().copied().filter(|key| which(*key)).collect();
        for key in keys {
            let bytes = self.partials.remove(&key).map_or(0, |partial| partial.bytes);
            self.unlink(key.partial(), bytes);
        }
    }

    pub(super) fn remove_file(&mut self, key: FileKey) {
        let Some(file) = self.files.remove(&key) else { return };
        if file.header.is_err() {
            // Or every start would find the damage again.
            self.bundles.mark_stale(key.group, |other| other == key);
        }
        match file.place {
            Some(place) => self.bundles.release(place, file.bytes),
            None => self.unlink(key.name(), file.bytes),
        }
    }

    pub(super) fn unlink(&mut self, name: String, bytes: u64) {
        self.space.removing_bytes += bytes;
        self.io.submit(Purpose::Removal { name: name.clone(), bytes }, Op::Unlink { name });
        self.moved = true;
    }

    /// Stops offering a file whose checksums match, but whose content could not be loaded.
    #[doc(hidden)]
    pub fn mark_unloadable(&mut self, header: &SnapshotHeader, why: String) {
        let (file, offset) = match self.files.get(&header.key()).and_then(|file| file.place) {
            Some(place) => (bundle_name(place.bundle), place.offset),
            None => (header.key().name(), 0),
        };
        let damage = Damage { file, offset, kind: DamageKind::Unloadable { why } };
        self.mark_unreadable(header.id, &ReadFailure::Damaged(damage));
    }

    /// Stops offering a file that could not be read.
    pub(super) fn mark_unreadable(&mut self, snapshot: SnapshotId, failure: &ReadFailure) {
        let entry = self.files.iter_mut().rfind(|(key, entry)| key.id == snapshot && entry.header.is_ok());
        if let Some((_, entry)) = entry {
            entry.header = Err(failure.clone());
            self.stats.damaged += 1;
        }
    }

    fn of(&self, group: GroupId, life: u32) -> impl DoubleEndedIterator<Item = (&FileKey, &StoredFile)> {
        let key = |index, id| FileKey { group, life, index: LogIndex(index), id: SnapshotId(id) };
        self.files.range(key(0, 0)..=key(u64::MAX, u64::MAX))
    }

    pub(super) fn is_good(&self, key: FileKey) -> bool {
        self.files.get(&key).is_some_and(|entry| entry.header.is_ok())
    }

    fn is_read(&self, key: FileKey) -> bool {
        self.reads.values().any(|reading| reading.key() == key)
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    pub(super) fn begin_output(&mut self, key: FileKey, source: Source, due: Option<Moment>) -> WriteId {
        let number = self.next_number();
        let mut output = Output::new(number, key, source);
        match due {
            Some(due) => output.stage = Stage::Held { due },
            None => output.open(&mut self.io),
        }
        self.outputs.insert(number, output);
        self.moved = true;
        WriteId(number)
    }

    pub(super) fn check_writes(&mut self) -> Result<(), BeginError> {
        let writes = self.outputs.values().filter(|o| matches!(o.source, Source::Local(_))).count();
        self.check_count("writes", writes, self.settings.writes_max, "writes_max")
    }

    pub(super) fn check_receives(&mut self) -> Result<(), BeginError> {
        let receives = self.outputs.values().filter(|o| matches!(o.source, Source::Remote(_))).count();
        self.check_count("receptions", receives, self.settings.receives_max, "receives_max")
    }

    pub(super) fn check_reads(&mut self) -> Result<(), BeginError> {
        self.check_count("reads", self.reads.len(), self.settings.reads_max, "reads_max")
    }

    fn check_count(
        &mut self,
        what: &'static str,
        count: usize,
        max: u32,
        setting: &'static str,
    ) -> Result<(), BeginError> {
        if count < max as usize {
            return Ok(());
        }
        self.stats.too_many += 1;
        Err(BeginError::TooMany { what, under_way: max, setting })
    }
}

fn check_settings(settings: &SnapshotFileSettings) -> Result<(), SnapshotOpenError> {
    let value = u64::from(settings.chunk_bytes);
    if is_chunk_bytes(settings.chunk_bytes) {
        return Ok(());
    }
    const { assert!(CHUNK_BYTES_MIN == 4096 && CHUNK_BYTES_MAX == 16 << 20, "as the message says") };
    let rule = "a multiple of 4096, from 4096 to 16777216";
    Err(SnapshotOpenError::Setting { setting: "chunk_bytes", value, rule })
}
