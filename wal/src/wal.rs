//! The log of one core, shared by all its streams.

pub(crate) mod batch;
mod blocking_io;
mod damage;
mod long_batch;
mod marks;
mod pacing;
mod reader;
mod reclaim;
pub(crate) mod recovery;
mod retune;
mod sharing;
mod space;
mod state_copies;
mod types;
mod writer;

use std::collections::VecDeque;
use std::marker::PhantomData;
use std::mem::ManuallyDrop;

use self::batch::Batch;
use self::damage::{FoundDamage, Losses, Scrub};
use self::marks::Marks;
use self::pacing::Pacing;
use self::reader::Reader;
use self::reclaim::{LastRewrite, Reclaim};
pub use self::recovery::replay;
pub(crate) use self::recovery::verify_log;
pub use self::sharing::SharedDrive;
use self::sharing::Sharing;
use self::space::Segments;
pub use self::types::{
    AppendError, Damage, DamageKind, EntryHeader, Health, LostEntries, OpenError, Options, ReadDone,
    ReadError, Recovered, Recovery, Space, Stats, Ticket,
};
use self::writer::PendingWrite;
use crate::crc::Checksum;
use crate::disk::{Completion, Disk, DiskError, Token};
use crate::erased::ErasedDisk;
use crate::format::{Directory, Kind, Lsn, RECORD_OVERHEAD_MAX, RecordHeader};
pub use crate::ids::{StreamId, StreamSlot};
use crate::index::Index;

/// Set in the log's tokens, and clear in those of the owner's own disk operations.
const TOKEN_WAL: u64 = 1 << 63;
/// Which part of the log an operation belongs to.
const TOKEN_CLASS_SHIFT: u32 = 56;
/// A batch or a segment header.
const CLASS_WRITE: u64 = 1;
/// A read of entries.
const CLASS_READ: u64 = 2;
/// Preparing and reclaiming segments.
const CLASS_SPACE: u64 = 3;
/// Marks.
const CLASS_MARK: u64 = 5;
/// Opening.
const CLASS_OPEN: u64 = 4;
/// The scrubber's reads.
const CLASS_SCRUB: u64 = 6;

fn token(class: u64, number: u64) -> Token {
    Token(TOKEN_WAL | class << TOKEN_CLASS_SHIFT | number)
}

fn token_parts(token: Token) -> (u64, u64) {
    let number = token.0 & ((1 << TOKEN_CLASS_SHIFT) - 1);
    (token.0 >> TOKEN_CLASS_SHIFT & 0x7f, number)
}

/// The log of one disk. See the crate's documentation for the order of calls.
// The layout does not depend on `D`, so a `Wal<ErasedDisk>` can be viewed with its disk's original type.
#[repr(C)]
pub struct Wal<D: Disk> {
    /// Invariant: it was erased from a `D`, unless `D` is `ErasedDisk`.
    disk: ErasedDisk,
    disk_type: PhantomData<D>,
    options: Options,
    /// The largest `batch_bytes_max` so far. Batches of that size may still need room, and a trim record must still hold the streams
    /// that were moved under it.
    batch_bytes_peak: u32,
    log_id: u64,
    index: Index,
    /// Damage that is known and not yet resolved.
    losses: Losses,
    /// The batch that takes records.
    open: Option<Batch>,
    /// Full batches waiting for a write slot, oldest first.
    closed: VecDeque<Batch>,
    /// Payload, header and padding bytes in `open` and `closed`.
    closed_bytes: u64,
    /// Bytes that the owner may still admit; see [`Wal::admit`].
    entry_room: u64,
    /// Bytes that entries may still use. Larger than `entry_room`, so that admitted entries are never
    /// refused.
    append_room: u64,
    /// Bytes that states and compactions may still use, including the reserve.
    reserve_room: u64,
    /// Where the next batch goes.
    next_lsn: Lsn,
    next_ticket: Ticket,
    /// Submitted writes that are not yet acknowledged, in log order.
    writes: VecDeque<PendingWrite>,
    /// The number of the first of `writes`.
    first_write_number: u64,
    /// The number of incomplete batches in `writes`.
    batches_in_flight: u32,
    /// Their total size.
    bytes_in_flight: u64,
    pace: Pacing,
    sharing: Sharing,
    /// Set while a write waits to be retried.
    retry_at: Option<u64>,
    /// The checksum of the last batch or segment header, which the next one links to.
    chain: u32,
    /// The newest batch's directory, which the next batch stores.
    directory: Directory,
    /// The start of the newest batch; `None` if `directory` may not describe it.
    previous_batch: Option<Lsn>,
    /// Wrapping counts of the states written and entries replaced since the log was created.
    states: u32,
    replaced: u32,
    /// The next stream to check for a state that needs its second copy.
    copy_from: Option<StreamSlot>,
    marks: Marks,
    durable: Ticket,
    durable_end: Lsn,
    segments: Segments,
    reclaim: Reclaim,
    reader: Reader,
    scrub: Scrub,
    damage: FoundDamage,
    health: Health,
    /// `poll` has something to report.
    news: bool,
    stats: Stats,
    write_latency: crate::Histogram,
    last_write_nanos: Option<u64>,
    last_submit_nanos: u64,
    mean_write_nanos: u64,
    allows_long_batches: bool,
    recovered: Recovered,
    completions: Vec<Completion>,
    /// Completions of the owner's own operations on the disk.
    others: VecDeque<Completion>,
}

impl<D: Disk> Wal<D> {
    /// Opens the log on a disk, or creates it if there is none. Replays everything into `recovery`, makes it
    /// durable and prepares a fresh segment. This blocks on [`Disk::wait`], so call it only at startup.
    ///
    /// An error leaves the log unchanged. A disk failure may leave a half-prepared segment, which the next
    /// open removes.
    pub fn open(
        disk: D,
        options: Options,
        now_nanos: u64,
        recovery: &mut dyn Recovery,
    ) -> Result<Wal<D>, OpenError> {
        // SAFETY: the disk ends up in a `Wal<D>`, or is dropped.
        let wal = recovery::open(unsafe { ErasedDisk::erase(disk) }, options, now_nanos, recovery)?;
        // SAFETY: the layouts are equal, the disk is a `D`, and the original is not dropped.
        Ok(unsafe { std::mem::transmute_copy::<Wal<ErasedDisk>, Wal<D>>(&ManuallyDrop::new(wal)) })
    }

    /// Returns a stream's handle, creating the stream if needed. This is a hash lookup, so keep the handle.
    pub fn stream(&mut self, id: StreamId) -> StreamSlot {
        if let Some(slot) = self.index.find(id) {
            return slot;
        }
        let slot = self.reuse_slot(id).unwrap_or_else(|| self.index.slot(id));
        if self.losses.unknown {
            self.taint_new_stream(slot);
        }
        slot
    }

    /// The id of a stream.
    pub fn stream_id(&self, stream: StreamSlot) -> StreamId {
        self.index.stream(stream).id
    }

    // -- writing: into the open batch ---------------------------------------------------------------------------------

    /// Copies an entry into the open batch. Its index either follows the stream's last entry or replaces the
    /// stream from that index on. An empty stream accepts any index that has not been compacted.
    ///
    /// An entry without payload may use the reserve, so a new leader can write its no-op and serve reads on a
    /// full log. Entries accepted by [`Wal::admit`] are not refused.
    #[inline(always)]
    pub fn append(
        &mut self,
        stream: StreamSlot,
        header: EntryHeader,
        payload: &[u8],
    ) -> Result<Ticket, AppendError> {
        self.append_with(stream, header, payload, None)
    }

    /// [`Wal::append`], which does not checksum the payload again if its checksum is given. With a wrong one, the entry is
    /// later found damaged.
    #[doc(hidden)]
    #[inline(always)]
    pub fn append_with(
        &mut self,
        stream: StreamSlot,
        header: EntryHeader,
        payload: &[u8],
        checksum: Option<Checksum>,
    ) -> Result<Ticket, AppendError> {
        let bytes = payload.len() + RECORD_OVERHEAD_MAX;
        let room = if payload.is_empty() { self.reserve_room } else { self.append_room };
        if bytes as u64 > room || payload.len() > self.options.payload_bytes_max as usize {
            return Err(self.refuse(payload.len() as u64, true));
        }
        let (id, accepts, replaces) = {
            let stream = self.index.stream(stream);
            (stream.id, stream.accepts(header.index), header.index < stream.next)
        };
        if !accepts {
            return Err(self.out_of_order(stream, header.index));
        }
        let record = RecordHeader {
            kind: Kind::Entry,
            stream: id.0,
            index: header.index,
            tag: header.tag,
            note: header.note,
        };
        let replaced = if replaces { self.note_replaced(stream, header.index) } else { None };
        let (lsn, ticket) = self.put_inline(&record, payload, checksum);
        self.replaced = self.replaced.wrapping_add(u32::from(replaces));
        if let Some(dead_until) = replaced {
            self.reclaim.note_rewrite(LastRewrite { slot: stream, begin: lsn, end: lsn, dead_until });
        }
        self.index.push(stream, header.index, lsn);
        self.index.stream_mut(stream).bytes += bytes as u64;
        if !self.losses.is_empty() {
            self.losses.replaced(stream, header.index);
        }
        Ok(ticket)
    }

    /// Prefetches a stream's cache lines. Call it a few appends before appending to this stream.
    #[inline]
    pub fn prefetch(&self, stream: StreamSlot) {
        self.index.stream(stream).prefetch();
    }

    /// Prefetches the end of the stream's index. Call it a few appends after [`Wal::prefetch`], which loads
    /// the pointer to it.
    #[inline]
    pub fn prefetch_end(&self, stream: StreamSlot) {
        if let Some(end) = self.index.stream(stream).end_of_index() {
            crate::index::prefetch(end);
        }
    }

    /// Copies the stream's state into the open batch. It may use the reserve. The log keeps each state in
    /// memory, so states should be small.
    pub fn put_state(&mut self, stream: StreamSlot, state: &[u8]) -> Result<Ticket, AppendError> {
        self.admit_to_reserve(stream, state.len(), Wal::admit_state)?;
        let id = self.index.stream(stream).id;
        let record = RecordHeader { kind: Kind::State, stream: id.0, index: 0, tag: 0, note: 0 };
        let (lsn, ticket) = self.put(&record, state);
        self.states = self.states.wrapping_add(1);
        let stream = self.index.stream_mut(stream);
        stream.state.clear();
        stream.state.extend_from_slice(state);
        (stream.state_at, stream.state_copy_at) = (Some(lsn), None);
        Ok(ticket)
    }

    /// Discards the stream's entries up to `index`. A segment is reclaimed once no stream needs it.
    pub fn compact(&mut self, stream: StreamSlot, index: u64) -> Result<Ticket, AppendError> {
        if self.reclaim.room < self.segments.segment_bytes / 2 {
            self.admit_to_reserve(stream, 0, Wal::admit_discard)?;
        }
        if index > self.index.stream(stream).compacted {
            self.note_dead(stream, 0, index.saturating_add(1));
        }
        if !self.index.compact(stream, index) {
            return Ok(self.last_ticket());
        }
        let id = self.index.stream(stream).id;
        let record = RecordHeader { kind: Kind::Compacted, stream: id.0, index, tag: 0, note: 0 };
        let (lsn, ticket) = self.put(&record, &[]);
        self.index.stream_mut(stream).compacted_at = Some(lsn);
        self.losses.compacted(stream, index);
        self.reclaim.wanted = true;
        Ok(ticket)
    }

    /// Puts an admitted record into the open batch, opening the next one if it does not fit.
    #[inline(never)]
    fn put(&mut self, record: &RecordHeader, payload: &[u8]) -> (Lsn, Ticket) {
        self.put_inline(record, payload, None)
    }

    /// [`Wal::put`] for entries. Inlined, the header stays in registers and its kind is a constant.
    #[inline(always)]
    fn put_inline(
        &mut self,
        record: &RecordHeader,
        payload: &[u8],
        checksum: Option<Checksum>,
    ) -> (Lsn, Ticket) {
        let fits = self.open.as_ref().is_some_and(|b| b.fits(payload.len())) && !self.directory.is_full();
        if !fits || self.is_cut_here() {
            self.next_batch(payload.len(), 0);
        }
        let batch = self.open.as_mut().expect("next_batch opens one");
        let before = batch.len;
        let lsn = batch.put(record, payload, checksum);
        self.directory.push(record.kind, record.stream, record.index);
        let bytes = (batch.len - before) as u64;
        self.entry_room = self.entry_room.saturating_sub(bytes);
        self.append_room = self.append_room.saturating_sub(bytes);
        self.reserve_room = self.reserve_room.saturating_sub(bytes);
        self.reclaim.room = self.reclaim.room.saturating_sub(bytes);
        self.stats.records += 1;
        (lsn, batch.ticket)
    }

    #[cold]
    fn refuse(&mut self, payload_bytes: u64, entry: bool) -> AppendError {
        if let Health::Poisoned(error) = &self.health {
            return AppendError::Poisoned(error.clone());
        }
        let limit = u64::from(self.options.payload_bytes_max);
        if payload_bytes > limit {
            return AppendError::PayloadTooLarge { bytes: payload_bytes, limit };
        }
        self.stats.refused += 1;
        self.no_space(entry)
    }

    fn no_space(&self, entry: bool) -> AppendError {
        let Space { used_bytes, budget_bytes: budget } = self.space();
        // For entries, the reserve counts as used.
        let reserve = if entry { self.segments.reserve_bytes() } else { 0 };
        AppendError::OutOfSpace { used: (used_bytes + reserve).min(budget), budget }
    }

    #[cold]
    fn out_of_order(&self, stream: StreamSlot, index: u64) -> AppendError {
        let stream = self.index.stream(stream);
        AppendError::OutOfOrder {
            index,
            first: stream.first.max(stream.compacted + 1),
            last: stream.next.saturating_sub(1).max(stream.compacted),
        }
    }

    fn admit_to_reserve(
        &mut self,
        stream: StreamSlot,
        payload_bytes: usize,
        admit_beyond: fn(&mut Self, StreamSlot, u64) -> bool,
    ) -> Result<(), AppendError> {
        let too_large = payload_bytes > self.options.payload_bytes_max as usize;
        let bytes = (payload_bytes + RECORD_OVERHEAD_MAX) as u64;
        if too_large || (bytes > self.reserve_room && !admit_beyond(self, stream, bytes)) {
            return Err(self.refuse(payload_bytes as u64, false));
        }
        Ok(())
    }

    /// The ticket of the last record appended. `Ticket(0)` is always durable.
    pub fn last_ticket(&self) -> Ticket {
        Ticket(self.next_ticket.0 - 1)
    }

    /// Everything up to this ticket is durable, in order.
    pub fn durable(&self) -> Ticket {
        self.durable
    }

    /// Bytes in batches that are not submitted yet. The owner should stop taking input when this grows too
    /// large.
    pub fn backlog_bytes(&self) -> u64 {
        self.closed_bytes + self.open.as_ref().map_or(0, |b| b.len as u64)
    }

    /// Checks that there is room for entries totalling `bytes` (payloads plus 64 per entry). Call it before
    /// accepting a proposal.
    pub fn admit(&self, bytes: u64) -> Result<(), AppendError> {
        match &self.health {
            Health::Poisoned(error) => Err(AppendError::Poisoned(error.clone())),
            _ if bytes > self.entry_room && !self.admits_alone(bytes) => Err(self.no_space(true)),
            _ => Ok(()),
        }
    }

    /// Whether there is room for states, compactions and empty entries totalling `bytes` (payloads plus 64
    /// each). These may use the reserve, but a completely full disk has none.
    pub fn has_reserve_room(&self, bytes: u64) -> bool {
        bytes <= self.reserve_room
    }

    /// Deprecated name of [`Wal::has_reserve_room`].
    #[deprecated(note = "renamed to `has_reserve_room`")]
    pub fn has_vital_room(&self, bytes: u64) -> bool {
        self.has_reserve_room(bytes)
    }

    // -- reading ------------------------------------------------------------------------------------------------------

    /// Starts reading entries `first ..= last` of a stream, durable or not. The read returns at most
    /// `bytes_max` bytes, but at least one entry. It reaches the disk with the next [`Wal::submit`].
    pub fn read(&mut self, token: u64, stream: StreamSlot, first: u64, last: u64, bytes_max: u32) {
        self.reader.begin(token, stream, first, last, bytes_max);
    }

    /// Takes a completed read.
    pub fn poll_read(&mut self) -> Option<ReadDone> {
        self.reader.take_done()
    }

    // -- accessors ----------------------------------------------------------------------------------------------------

    /// The log's health.
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// Space used and allowed.
    pub fn space(&self) -> Space {
        Space { used_bytes: self.segments.used_bytes(), budget_bytes: self.segments.budget_bytes }
    }

    /// The most that the segments may take now: the budget and a reserve, or more while a log that opened over its budget shrinks.
    pub fn used_bytes_max(&self) -> u64 {
        self.segments.limit_bytes().max(self.segments.budget_bytes + self.segments.reserve_bytes())
    }

    /// The part of the budget that entries may use. The rest is reserved for votes, states and reclaim.
    pub fn entry_bytes_max(&self) -> u64 {
        self.segments.budget_bytes - self.segments.reserve_bytes()
    }

    /// Whether a full disk, rather than the budget, blocks a write or a new segment.
    pub fn is_disk_full(&self) -> bool {
        self.retry_at.is_some() || self.segments.blocked_until.is_some()
    }

    /// Counters since open.
    pub fn stats(&self) -> Stats {
        self.stats
    }

    /// Latencies of the durable writes since open.
    pub fn write_latency(&self) -> &crate::Histogram {
        &self.write_latency
    }

    /// The memory used by the entry index. This walks the index, so do not call it every turn.
    pub fn index_bytes(&self) -> u64 {
        self.index.position_bytes()
    }

    /// The exclusive end (LSN, bytes) of the prefix known durable: peers remember it.
    pub fn durable_end(&self) -> u64 {
        self.durable_end.0
    }

    /// When the oldest write in flight was submitted, on the caller's clock. Use it to detect a stalled disk.
    pub fn oldest_write_nanos(&self) -> Option<u64> {
        let batch = self.writes.iter().find(|f| !f.is_done()).map(|f| f.first_submitted_nanos);
        batch.into_iter().chain(self.marks.in_flight_since()).min()
    }

    /// When the last durable write completed; `None` before the first. Marks count, so an idle log updates
    /// this once a second if [`Wal::submit`] is called at [`Wal::mark_due_nanos`].
    pub fn last_write_nanos(&self) -> Option<u64> {
        self.last_write_nanos
    }

    /// What recovery found.
    pub fn recovered(&self) -> &Recovered {
        &self.recovered
    }

    /// The first and last entry of a stream in the log, durable or not; `None` if it has none.
    pub fn entries(&self, stream: StreamSlot) -> Option<(u64, u64)> {
        let stream = self.index.stream(stream);
        (!stream.is_empty()).then(|| (stream.first, stream.next - 1))
    }

    /// The end of a stream's first entries after whose records the log has written more than `age_bytes`; `None` if there are none.
    /// An entry that reclaim has moved counts as written then, unless a later one is old enough.
    pub fn last_entry_older_than(&self, stream: StreamSlot, age_bytes: u64) -> Option<u64> {
        self.index.stream(stream).last_before(Lsn(self.durable_end.0.saturating_sub(age_bytes)))
    }

    /// The approximate size of a stream's entries in the log.
    pub fn entry_bytes(&self, stream: StreamSlot) -> u64 {
        self.index.stream(stream).bytes
    }

    /// How much the log has grown since an entry, in all streams; 0 if it is not in the log.
    #[doc(hidden)]
    pub fn bytes_since(&self, stream: StreamSlot, index: u64) -> u64 {
        self.index.stream(stream).lsn(index).map_or(0, |lsn| self.durable_end.0.saturating_sub(lsn.0))
    }

    /// The index up to which a stream is compacted, or 0.
    pub fn compacted(&self, stream: StreamSlot) -> u64 {
        self.index.stream(stream).compacted
    }

    /// The disk, for the owner's own files and for its eventfd. Tokens of the owner's operations must be
    /// below 2^63; their completions come through [`Wal::poll_completion`].
    pub fn disk(&mut self) -> &mut D {
        // SAFETY: the field's invariant.
        unsafe { self.disk.original_mut() }
    }

    /// A completion of an operation that the owner submitted to the disk itself.
    pub fn poll_completion(&mut self) -> Option<Completion> {
        self.others.pop_front()
    }

    /// Waits for the disk; false if nothing completed.
    fn wait_once(&mut self, now_nanos: u64) -> bool {
        let any = self.wait_for_disk();
        self.handle_completions(now_nanos);
        any
    }

    /// Waits for the disk and stores the completions.
    fn wait_for_disk(&mut self) -> bool {
        let mut completions = std::mem::take(&mut self.completions);
        self.disk.wait(&mut completions);
        self.completions = completions;
        !self.completions.is_empty()
    }

    /// Returns the disk with its operations still in flight, to simulate a crash.
    pub fn into_disk(self) -> D {
        // SAFETY: the field's invariant.
        unsafe { self.disk.into_original() }
    }

    /// Shuts down cleanly: writes the open batch, blocks until everything is durable and marks the log
    /// closed.
    pub fn close(mut self, now_nanos: u64) -> Result<(), DiskError> {
        self.share_drive(SharedDrive::default());
        while self.durable < self.last_ticket() {
            // `submit` also handles completions. One may leave nothing in flight, but give the next batch its segment.
            self.news = false;
            let has_news = self.submit(now_nanos);
            if let Health::Poisoned(error) = &self.health {
                return Err(error.clone());
            }
            // A log that is out of space still has room for what it has accepted, unless the disk refuses that too.
            if !self.wait_once(now_nanos) && !has_news {
                return Err(self.stalled_error());
            }
        }
        self.finish_background(now_nanos)?;
        self.mark_closed(now_nanos)
    }
}
