//! One group with many keys and its snapshot store, driven by a loop that mimics a core.

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use logdrive::api::{ApplyEntry, Replies, SnapshotSettings, StateMachine};
use logdrive::core::ErasedDisk;
use logdrive::kv::{Command, Condition, KvMachine};
use logdrive::snapshot::{
    ReadPart, Share, SnapshotFileSettings, SnapshotMeta, SnapshotStore, StoreEvent, WriteId,
};
use logdrive_shard::{GroupId, LogIndex, Moment, Random, Term};
use logdrive_wal::{RingDisk, RingOptions};
use rustix::event::{PollFd, PollFlags, Timespec};

use crate::cli::SnapshotArgs;
use crate::latency::{Latencies, LatencySummary};
use crate::payload::Payloads;
use crate::{clock, signals};

/// The key size.
pub(super) const KEY_BYTES: usize = 16;
const GROUP: GroupId = GroupId(1);
/// The group's slot, and the slot that its snapshot is loaded into.
const SLOT: u32 = 0;
const LOADED: u32 = 1;
const FREEZES: u32 = 1_000;
/// The maximum number of writes applied in one turn.
const WRITES_PER_TURN: u64 = 256;
/// Bytes written between clock checks within a slice, as in a core.
const STEP_BYTES: usize = 2 << 10;
/// The interval at which the disk is polled between slices. A real core is woken instead.
const POLL_NANOS: u64 = 20_000;
/// The longest wait for the disk before polling again.
const WAIT_MAX_NANOS: i64 = 5_000_000;

type View = <KvMachine as StateMachine>::View;

/// A snapshot in progress.
struct ActiveSnapshot {
    write: WriteId,
    view: Option<View>,
    /// The store has yet to accept `rest[from..]`.
    rest: Vec<u8>,
    from: usize,
}

/// Measurements of the foreground writes.
#[derive(Default)]
pub(super) struct Foreground {
    pub(super) latencies: Latencies,
    pub(super) seconds: f64,
    pub(super) snapshots: u64,
    pub(super) slices: Latencies,
    pub(super) state_bytes_max: u64,
}

impl Foreground {
    /// Merges another round.
    pub(super) fn add(&mut self, other: &Foreground) {
        self.latencies.add(&other.latencies);
        self.seconds += other.seconds;
        self.snapshots += other.snapshots;
        self.slices.add(&other.slices);
        self.state_bytes_max = self.state_bytes_max.max(other.state_bytes_max);
    }

    pub(super) fn per_s(&self) -> f64 {
        self.latencies.count() as f64 / self.seconds
    }
}

pub(super) struct SingleGroup {
    machine: KvMachine,
    replies: Replies,
    command: Vec<u8>,
    payloads: Payloads,
    random: Random,
    keys: u64,
    index: u64,
    store: SnapshotStore<ErasedDisk>,
    /// Signals the completions of the store's disk.
    event_fd: i32,
    events: Vec<StoreEvent>,
    settings: SnapshotSettings,
    share: Share,
    writing: Option<ActiveSnapshot>,
    own_time: bool,
    /// A round with snapshots lasts until it has finished this many.
    pub(super) snapshots_min: u64,
}

/// The key with this number.
pub(super) fn key(number: u64) -> [u8; KEY_BYTES] {
    let mut key = [0; KEY_BYTES];
    key[..8].copy_from_slice(b"bench:k:");
    key[8..].copy_from_slice(&number.to_be_bytes());
    key
}

impl SingleGroup {
    pub(super) fn new(directory: &Path, keys: u64, arguments: &SnapshotArgs) -> Result<SingleGroup> {
        let ring = RingOptions { buffers: 0, background: true, ..RingOptions::default() };
        let disk = RingDisk::open(directory, ring).context("cannot open the snapshot directory")?;
        let event_fd = disk.event_fd();
        let settings = SnapshotSettings {
            // Older snapshots are not needed.
            files: SnapshotFileSettings { snapshots_kept: 0, ..SnapshotFileSettings::default() },
            ..SnapshotSettings::default()
        };
        let (store, _) = SnapshotStore::open(ErasedDisk::new(disk), settings.files.clone())
            .context("cannot open the snapshot store")?;
        let share = Share::new(settings.slice_time, settings.slice_interval);
        let mut machine = KvMachine::new();
        machine.open(&[GROUP, GroupId(2)]);
        Ok(SingleGroup {
            machine,
            replies: Replies::default(),
            command: Vec::new(),
            payloads: Payloads::new(arguments.seed, 0, arguments.value as usize),
            random: Random::new(arguments.seed),
            keys,
            index: 0,
            store,
            event_fd,
            events: Vec::new(),
            settings,
            share,
            writing: None,
            own_time: arguments.own_time,
            snapshots_min: 0,
        })
    }

    pub(super) fn keys(&self) -> u64 {
        self.keys
    }

    pub(super) fn state_bytes(&self) -> u64 {
        self.machine.state_bytes(SLOT)
    }

    pub(super) fn fill(&mut self) {
        (0..self.keys).for_each(|number| self.set(number));
    }

    fn set(&mut self, number: u64) {
        let key = key(number);
        let value = self.payloads.next();
        self.command.clear();
        Command::Set { key: &key, value, condition: Condition::Always, get: false }.encode(&mut self.command);
        self.index += 1;
        let entry =
            ApplyEntry { slot: SLOT, group: GROUP, index: LogIndex(self.index), payload: &self.command };
        self.replies.clear();
        self.machine.apply(&[entry], &mut self.replies);
    }

    fn set_any(&mut self) {
        let number = self.random.below(self.keys);
        self.set(number);
    }

    pub(super) fn freeze(&mut self) -> Result<LatencySummary> {
        let mut latencies = Latencies::default();
        for _ in 0..FREEZES {
            // Write between freezes, so that the CPU caches are not unrealistically warm.
            self.set_any();
            let start = clock::now_nanos();
            let view = self.machine.freeze(SLOT);
            latencies.record(clock::now_nanos() - start);
            self.machine.release(view);
        }
        Ok(latencies.summary())
    }

    pub(super) fn digest(&self) -> Duration {
        let start = clock::now_nanos();
        std::hint::black_box(self.machine.digest(SLOT));
        clock::since(start)
    }

    /// Writes one snapshot at full speed. Returns the duration and the file size.
    pub(super) fn write(&mut self) -> Result<(Duration, u64)> {
        let start = clock::now_nanos();
        self.begin_snapshot()?;
        self.write_to_the_end()?;
        let took = clock::since(start);
        let header = self.store.newest(GROUP, 0).context("the snapshot is invalid")?;
        Ok((took, header.context("there is no snapshot")?.file_bytes()))
    }

    /// Loads the newest snapshot into another slot. Returns the duration and whether the states match.
    pub(super) fn load(&mut self) -> Result<(Duration, bool)> {
        let newest = self.store.newest(GROUP, 0).context("the snapshot is invalid")?;
        let snapshot = newest.context("there is no snapshot")?.id;
        let start = clock::now_nanos();
        let read = self.store.begin_read(snapshot)?;
        let mut loading = self.machine.begin_load(LOADED);
        loop {
            match self.store.read_part(read)? {
                Some(ReadPart::Sessions(_)) => {}
                Some(ReadPart::State(bytes)) => self.machine.load_part(&mut loading, &bytes)?,
                Some(ReadPart::End) => break,
                None => {
                    if !self.poll()? {
                        self.wait();
                    }
                }
            }
        }
        self.machine.finish_load(LOADED, loading)?;
        let took = clock::since(start);
        let same = self.machine.digest(LOADED) == self.machine.digest(SLOT);
        self.machine.forget(LOADED);
        // Each write frees a few hundred keys of the forgotten state. Finish that now, before the next measurement.
        (0..self.keys / 128).for_each(|_| self.set_any());
        Ok((took, same))
    }

    /// The clock for foreground writes and slices.
    fn now(&self) -> u64 {
        if self.own_time { clock::thread_cpu_nanos() } else { clock::now_nanos() }
    }

    /// Applies writes at a fixed rate, in turns like a core, optionally with snapshot slices in between.
    pub(super) fn foreground(&mut self, rate: u64, seconds: f64, snapshots: bool) -> Result<Foreground> {
        let (mut latencies, mut slices) = (Latencies::default(), Latencies::default());
        let (mut sent, mut taken, mut state_bytes_max, mut next_poll) = (0, 0, 0, 0);
        let due_nanos = |n: u64| (u128::from(n) * 1_000_000_000 / u128::from(rate)) as u64;
        let length = (seconds * 1e9) as u64;
        self.share = Share::new(self.settings.slice_time, self.settings.slice_interval);
        let start = self.now();
        let mut written_at = start;
        loop {
            let now = self.now() - start;
            let is_over = now >= length && (!snapshots || taken >= self.snapshots_min);
            if sent > 0 && (is_over || signals::interrupted()) {
                break;
            }
            let turn = sent + WRITES_PER_TURN;
            while sent < turn && due_nanos(sent) <= now {
                self.set_any();
                written_at = self.now();
                latencies.record((written_at - start).saturating_sub(due_nanos(sent)));
                sent += 1;
            }
            if !snapshots {
                continue;
            }
            if self.writing.is_none() {
                state_bytes_max = state_bytes_max.max(self.state_bytes());
                self.begin_snapshot()?;
            } else if let Some(granted) = self.share.grant(Moment(self.now()), Moment(written_at)) {
                state_bytes_max = state_bytes_max.max(self.state_bytes());
                let began = self.now();
                self.slice(granted)?;
                self.poll()?;
                let took = self.now() - began;
                self.share.spend(Duration::from_nanos(took));
                slices.record(took);
            } else if now >= next_poll {
                next_poll = now + POLL_NANOS;
                if self.has_completions() {
                    self.poll()?;
                }
            }
            taken += u64::from(self.writing.is_none());
        }
        let seconds = (self.now() - start) as f64 / 1e9;
        // Finish the last snapshot, so that it does not affect the next measurement.
        self.write_to_the_end()?;
        Ok(Foreground { latencies, seconds, snapshots: taken, slices, state_bytes_max })
    }

    fn begin_snapshot(&mut self) -> Result<()> {
        let view = self.machine.freeze(SLOT);
        let meta = SnapshotMeta {
            group: GROUP,
            life: 0,
            index: LogIndex(self.index),
            term: Term(1),
            membership_index: LogIndex(0),
            membership: Vec::new(),
            sessions: Vec::new(),
        };
        let write = self.store.begin_write(meta, 0)?;
        self.writing = Some(ActiveSnapshot { write, view: Some(view), rest: Vec::new(), from: 0 });
        Ok(())
    }

    /// Writes the view to the store until the time is up or the slice is full. Returns whether more can be written right away.
    ///
    /// Like a core, this checks the monotonic clock between steps; reading the CPU time would cost a system call.
    fn slice(&mut self, granted: Duration) -> Result<bool> {
        let began = clock::now_nanos();
        let mut left = self.settings.slice_bytes as usize;
        while left > 0 {
            let taken = self.step(left.min(STEP_BYTES))?;
            if taken == 0 {
                return Ok(false);
            }
            left = left.saturating_sub(taken);
            if clock::since(began) >= granted {
                break;
            }
        }
        Ok(true)
    }

    /// Passes the view's next bytes to the store. Returns their count, or 0 if the store is full or the view is finished.
    fn step(&mut self, bytes_max: usize) -> Result<usize> {
        let Some(writing) = &mut self.writing else { return Ok(0) };
        if writing.from == writing.rest.len()
            && let Some(mut view) = writing.view.take()
        {
            writing.rest.clear();
            writing.from = 0;
            match self.machine.write_view(&mut view, bytes_max, &mut writing.rest) {
                true => self.machine.release(view),
                false => writing.view = Some(view),
            }
        }
        if writing.rest.is_empty() {
            return Ok(0);
        }
        let taken = self.store.write(writing.write, &writing.rest[writing.from..])?;
        writing.from += taken;
        if writing.view.is_none() && writing.from == writing.rest.len() {
            self.store.finish(writing.write)?;
            (writing.rest, writing.from) = (Vec::new(), 0);
        }
        Ok(taken)
    }

    /// Advances the store's I/O. Returns whether more work is ready.
    fn poll(&mut self) -> Result<bool> {
        let more = self.store.poll(Moment(clock::now_nanos()), &mut self.events);
        for event in self.events.drain(..) {
            match event {
                StoreEvent::Durable { .. } => self.writing = None,
                StoreEvent::WriteFailed { failure, .. } => bail!("cannot write a snapshot: {failure}"),
                StoreEvent::ReadFailed { failure, .. } => bail!("cannot read a snapshot: {failure}"),
                StoreEvent::Writable { .. } | StoreEvent::Readable { .. } | StoreEvent::Chunk { .. } => {}
            }
        }
        Ok(more)
    }

    /// Finishes the current snapshot at full speed.
    fn write_to_the_end(&mut self) -> Result<()> {
        while self.writing.is_some() {
            let moved = self.slice(Duration::MAX)?;
            if !self.poll()? && !moved {
                self.wait();
            }
        }
        Ok(())
    }

    /// Whether the disk has completed something.
    fn has_completions(&self) -> bool {
        self.poll_disk(Timespec { tv_sec: 0, tv_nsec: 0 })
    }

    /// Waits for a disk completion.
    fn wait(&mut self) {
        self.poll_disk(Timespec { tv_sec: 0, tv_nsec: WAIT_MAX_NANOS });
    }

    fn poll_disk(&self, timeout: Timespec) -> bool {
        // SAFETY: the descriptor is that of the store's disk, which outlives this call.
        let fd = unsafe { BorrowedFd::borrow_raw(self.event_fd) };
        let mut polled = [PollFd::from_borrowed_fd(fd, PollFlags::IN)];
        // The result does not matter: the next poll checks everything.
        let _ = rustix::event::poll(&mut polled, Some(&timeout));
        let is_ready = polled[0].revents().contains(PollFlags::IN);
        if is_ready {
            let _ = rustix::io::read(fd, &mut [0u8; 8]);
        }
        is_ready
    }
}
