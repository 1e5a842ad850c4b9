//! The log of a core's groups: the write-ahead log, the entry cache in front of it, and everything that waits for either.
//!
//! The core changes the write-ahead log only through the methods of [`Log`], which are here and in `write`, `read`, `space`, `backlog` and `streams`.

pub(crate) mod awaiting_durable;
mod backlog;
pub(crate) mod cache;
pub(crate) mod cold_reads;
pub(crate) mod contents;
pub(crate) mod ended_ids;
pub(crate) mod intake;
pub(crate) mod lives;
mod pacing;
pub(crate) mod promise;
pub(crate) mod read;
pub(crate) mod record;
pub(crate) mod repair;
pub(crate) mod restored;
pub(crate) mod space;
mod spare_payloads;
mod streams;
mod throttle;
mod write;

use std::collections::BTreeSet;
use std::time::Duration;

use logdrive_shard::{HardState, LogIndex, Moment, Term};
use logdrive_wal::Buggify;
use logdrive_wal::{Disk, DiskError, ErasedDisk, Health, Point, StreamId, StreamSlot, Wal};

use self::awaiting_durable::AwaitingDurable;
use self::cache::EntryCache;
use self::cold_reads::ColdReads;
use self::ended_ids::EndedIds;
use self::intake::Intake;
use self::lives::Lives;
use self::throttle::Throttle;
use crate::api::CoreSettings;
use crate::base::generation::Generation;
use crate::owners::groups::Groups;
use crate::wire::EntryKind;

/// How often a log that is out of space is tried again.
pub(crate) const LOG_RETRY: Duration = Duration::from_millis(100);

/// A disk that has stalled for this long hangs, unless a stall may last longer.
const HUNG_AFTER: Duration = Duration::from_secs(5);

/// The log of all groups of a core.
pub(crate) struct Log {
    pub(crate) wal: Wal<ErasedDisk>,
    /// By slot: a copy of `SlotState::stream` that prefetching can read without a cache miss.
    streams: Vec<StreamSlot>,
    /// By slot: the current generation.
    generations: Vec<Generation>,
    cache: EntryCache,
    cold_reads: ColdReads,
    awaiting: AwaitingDurable,
    intake: Intake,
    throttle: Throttle,
    unwritten: Vec<Unwritten>,
    /// Streams of earlier generations that stay until there is room to discard them.
    undiscarded: BTreeSet<StreamId>,
    /// The logs of retired replicas that trail like other entries, if the machine hands data over. See `recovery/remnants.rs`.
    ended: Option<BTreeSet<StreamId>>,
    lives: Lives,
    pub(crate) ended_ids: EndedIds,
    /// Bytes reserved for entries from other leaders; see `space`.
    headroom: u64,
    /// The bytes that all groups together may have uncommitted; see `space`.
    shared_bytes: u64,
    /// The most that a live replica's hard state takes in the log.
    state_record_bytes: u64,
    /// When to retry a log that is out of space.
    retry_at: Moment,
    /// When to look for requests that a full or stalled log blocks; see `activities::log::blocked`.
    pub(crate) blocked_check_at: Moment,
    /// The slots that had such requests at the last check, ascending, with their applied indexes.
    pub(crate) blocked: Vec<(u32, LogIndex)>,
    /// The log has completed something that the next turn must collect.
    has_completions: bool,
    /// See [`Log::reported_end`].
    pub(crate) base: u64,
}

/// A write that Raft cannot do without, and that the log refused for lack of space.
#[derive(Clone, Debug)]
enum Unwritten {
    State { slot: u32, state: HardState },
    Entry { slot: u32, meta: EntryMeta, kind: EntryKind, payload: Box<[u8]> },
}

impl Unwritten {
    pub(crate) fn slot(&self) -> u32 {
        match *self {
            Unwritten::State { slot, .. } | Unwritten::Entry { slot, .. } => slot,
        }
    }
}

/// An entry's position, with the group's write epoch and commit index at the time of writing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryMeta {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) epoch: u32,
    pub(crate) commit: LogIndex,
}

impl Log {
    pub(crate) fn new(
        wal: Wal<ErasedDisk>,
        groups: &Groups,
        generations: Vec<Generation>,
        settings: &CoreSettings,
    ) -> Log {
        Log {
            headroom: Self::headroom(settings, wal.space().budget_bytes),
            shared_bytes: Self::shared_bytes(settings, wal.entry_bytes_max()),
            state_record_bytes: Self::state_record_bytes(groups.table().dynamic().next().is_some()),
            intake: Intake::new(settings, wal.durable_end()),
            throttle: Throttle::default(),
            wal,
            streams: groups.states().iter().map(|hot| hot.stream).collect(),
            generations,
            cache: EntryCache::new(settings.cache_bytes_max),
            cold_reads: ColdReads::default(),
            awaiting: AwaitingDurable::default(),
            unwritten: Vec::new(),
            undiscarded: BTreeSet::new(),
            ended: None,
            lives: Lives::default(),
            ended_ids: EndedIds::default(),
            retry_at: Moment::NEVER,
            blocked_check_at: Moment::NEVER,
            blocked: Vec::new(),
            has_completions: false,
            base: 0,
        }
    }

    /// The write-ahead log, for queries.
    #[inline]
    pub(crate) fn wal(&self) -> &Wal<ErasedDisk> {
        &self.wal
    }

    /// The durable end that peers remember. It never goes back, although a change of the number of cores begins new logs.
    pub(crate) fn reported_end(&self) -> u64 {
        self.base + self.wal.durable_end()
    }

    /// The write-ahead log, for the program that drives the core.
    pub(crate) fn wal_mut(&mut self) -> &mut Wal<ErasedDisk> {
        &mut self.wal
    }

    pub(crate) fn close(self, now: Moment) -> Result<(), DiskError> {
        self.wal.close(now.0)
    }

    /// Allows record formats that the first release cannot read.
    pub(crate) fn allow_new_format(&mut self) {
        self.wal.keep_format_of_first_release(false);
    }

    /// While the disk is short of space, the log gives back most of its spare segments.
    pub(crate) fn set_disk_short(&mut self, is_short: bool) {
        self.wal.set_disk_short(is_short);
    }

    /// Collects the disk's completions. An error means that the log is poisoned.
    pub(crate) fn poll(&mut self, now: Moment) -> Result<(), DiskError> {
        self.wal.poll(now.0);
        match self.wal.health() {
            Health::Poisoned(error) => return Err(error.clone()),
            Health::OutOfSpace => self.retry_at = now.after(LOG_RETRY),
            Health::Running if self.unwritten.is_empty() => self.retry_at = Moment::NEVER,
            Health::Running => {}
        }
        Ok(())
    }

    /// Submits the turn's reads and writes to the disk.
    pub(crate) fn submit(&mut self, groups: &Groups, now: Moment) {
        while let Some((token, want)) = self.cold_reads.begin() {
            self.wal.read(token, groups[want.slot].stream, want.first, want.last, want.bytes_max);
        }
        self.has_completions = self.wal.submit(now.0);
    }

    /// Submits writes that the turn made after [`Log::submit`].
    pub(crate) fn submit_again(&mut self, now: Moment) {
        self.has_completions |= self.wal.submit(now.0);
    }

    /// Submits before the turn ends if the disk is idle and a lot has been appended.
    #[inline]
    pub(crate) fn maybe_submit_early(&mut self, now: Moment) {
        if self.wal.wants_submit() {
            self.wal.submit(now.0);
        }
    }

    pub(crate) fn has_completions(&self) -> bool {
        self.has_completions
    }

    pub(crate) fn next_write_retry(&self) -> Moment {
        self.retry_at
    }

    /// Whether a write has been in flight for `limit` or longer. Waiting for space does not count.
    pub(crate) fn is_stalled(&self, now: Moment, limit: Duration) -> bool {
        let is_late = self.wal.oldest_write_nanos().is_some_and(|since| now.since(Moment(since)) >= limit);
        is_late && *self.wal.health() != Health::OutOfSpace
    }

    /// Whether the disk, full or not, has left a write unanswered for so long that it may never answer.
    #[inline]
    pub(crate) fn is_hung(&self, now: Moment, stall: Duration) -> bool {
        self.wal.oldest_attempt_nanos().is_some_and(|since| now.since(Moment(since)) >= stall.max(HUNG_AFTER))
    }

    /// Whether leaders may apply entries that are not durable here yet. Beyond half of the backlog's limit their clients wait for the
    /// disk, which slows them down before proposals have to wait. A group that is ahead cannot take a snapshot, so its entries must not
    /// need the space that one would free.
    #[inline]
    pub(crate) fn may_be_overtaken(&self) -> bool {
        self.wal.backlog_bytes() <= self.intake.limit() / 2
            && matches!(self.wal.health(), Health::Running)
            && self.wal.has_files_for_backlog()
    }

    /// Prefetches a group's stream.
    #[inline(always)]
    pub(crate) fn prefetch(&self, slot: u32) {
        if let Some(&stream) = self.streams.get(slot as usize) {
            self.wal.prefetch(stream);
        }
    }

    pub(crate) fn free_spare_buffers(&mut self) {
        self.cache.free_spare_buffers();
        self.wal.disk().free_spare_buffers();
    }

    pub(crate) fn usage(&self) -> LogUsage {
        LogUsage {
            cache_bytes: self.cache.bytes(),
            cache_bytes_max: self.cache.bytes_max(),
            evictions: self.cache.evictions(),
            deferred: self.awaiting.deferred(),
            deferred_max: self.awaiting.deferred_max(self.streams.len() as u64),
            reads: self.cold_reads.in_flight(),
            reads_max: self.cold_reads.at_most(),
            read_errors: self.cold_reads.errors(),
        }
    }

    /// Whether the simulator forces the worst case at `point` this time.
    #[inline(always)]
    pub(crate) fn strikes(&mut self, point: Point) -> bool {
        cfg!(feature = "fault-points") && self.wal.disk().strikes(point)
    }
}

/// Figures of the cache and the queues, for reports.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogUsage {
    pub(crate) cache_bytes: u64,
    pub(crate) cache_bytes_max: u64,
    pub(crate) evictions: u64,
    pub(crate) deferred: u64,
    pub(crate) deferred_max: u64,
    pub(crate) reads: u64,
    pub(crate) reads_max: u64,
    pub(crate) read_errors: u64,
}
