//! An in-memory disk that fails like a real one. It is deterministic for a given seed and sequence of
//! operations.
//!
//! A [`SimDisk`] is one process's handle to a device that outlives it. Completed writes that are not durable
//! sit in the device cache. They survive [`SimDisk::crash_kill`], but [`SimDisk::power_loss`] keeps or loses
//! each of their sectors independently. A write in flight when its process dies may land at once, never, or
//! at any time until the file's next flush. A prefix of the unsynced directory changes survives.
//!
//! Allocated blocks are *unwritten* until a write to them is durable. If a power loss takes the file's metadata,
//! they read as zeros, whichever of their sectors reached the medium. For faults, an allocation counts as a
//! write that is not durable.
//!
//! By default all operations complete at the next poll, in random order. [`SimDisk::hold`] gives the test
//! control, and [`SimDisk::set_latency`] uses a simulated clock.
//!
//! Faults are values ([`Fault`]), and so are random decisions. [`SimDevice::record`] records both, and
//! [`SimDevice::calm`] disables randomness. Injecting a recording into a calm disk replays the run, so
//! [`minimise()`] can drop the faults that do not matter.

mod device;
mod durable_log;
mod fault;
mod handle;
mod injector;
mod minimise;
mod perform;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use self::device::Device;
pub use self::durable_log::{DurableLog, Untrue};
pub use self::fault::{Fault, FaultKind, OpKind, list_faults};
pub use self::handle::SimDevice;
pub use self::minimise::minimise;
use crate::buffer::{Buffer, Spares};
use crate::disk::{Completion, Disk, DiskError, FileId, Op, Token};

/// Settings of a simulated disk.
#[derive(Clone, Debug)]
pub struct SimOptions {
    /// Seed of everything random.
    pub seed: u64,
    /// Size of the disk; writes that make files longer than it fail with ENOSPC.
    pub capacity_bytes: u64,
}

impl Default for SimOptions {
    fn default() -> SimOptions {
        SimOptions { seed: 1, capacity_bytes: 1 << 30 }
    }
}

#[derive(Clone, Copy, Debug)]
enum CompletionMode {
    /// At the next poll.
    Poll,
    /// When the test says so.
    Held,
    /// After a time, uniform between two bounds in nanoseconds.
    Timed(u64, u64),
}

/// What was submitted.
enum Request {
    Op(Op),
    Allocate { file: FileId, offset: u64, len: u64 },
}

impl Request {
    /// Its kind for faults, and whether it is a durable write.
    fn kind(&self) -> (OpKind, bool) {
        let Request::Op(op) = self else { return (OpKind::Write, false) };
        match op {
            Op::Open { .. } => (OpKind::Open, false),
            Op::Close { .. } => (OpKind::Close, false),
            Op::Write { durable, .. } => (OpKind::Write, *durable),
            Op::Read { .. } => (OpKind::Read, false),
            Op::Sync { .. } => (OpKind::Sync, false),
            Op::Rename { .. } => (OpKind::Rename, false),
            Op::Unlink { .. } => (OpKind::Unlink, false),
            Op::SyncDir => (OpKind::SyncDir, false),
            Op::List => (OpKind::List, false),
        }
    }

    fn offset(&self) -> Option<u64> {
        match self {
            Request::Op(Op::Write { offset, .. } | Op::Read { offset, .. })
            | Request::Allocate { offset, .. } => Some(*offset),
            Request::Op(_) => None,
        }
    }
}

struct Pending {
    token: Token,
    request: Request,
    /// Nanoseconds of the simulated clock; 0 without one.
    due: u64,
    /// Without a clock, the number of polls that skip it.
    stalled: u32,
    /// Its fault, chosen at submission.
    fault: Option<FaultKind>,
}

struct Handle {
    inode: u64,
    name: String,
    writable: bool,
}

/// A process's handle to a simulated disk.
pub struct SimDisk {
    device: Rc<RefCell<Device>>,
    generation: u64,
    files: BTreeMap<u32, Handle>,
    pending: Vec<Pending>,
    complete: Vec<Completion>,
    mode: CompletionMode,
    now: u64,
    spares: Spares,
}

impl SimDisk {
    /// A new, empty disk.
    pub fn new(options: SimOptions) -> SimDisk {
        let device = Device::new(options.seed, options.capacity_bytes);
        SimDisk::attach(Rc::new(RefCell::new(device)))
    }

    fn attach(device: Rc<RefCell<Device>>) -> SimDisk {
        let generation = {
            let mut device = device.borrow_mut();
            device.generation += 1;
            device.owner = Some(device.generation);
            device.generation
        };
        SimDisk {
            device,
            generation,
            files: BTreeMap::new(),
            pending: Vec::new(),
            complete: Vec::new(),
            mode: CompletionMode::Poll,
            now: 0,
            spares: Spares::default(),
        }
    }

    /// The storage that outlives this process; reopen it with [`SimDevice::open`]. Keep one to crash a disk
    /// that something else owns.
    pub fn device(&self) -> SimDevice {
        SimDevice { device: self.device.clone() }
    }

    /// See [`SimDisk::device`].
    #[deprecated(note = "renamed to `device`")]
    pub fn platter(&self) -> SimDevice {
        self.device()
    }

    /// Kills the process. Completed writes stay in the device cache, and writes in flight may land until the
    /// next flush.
    pub fn crash_kill(mut self) -> SimDevice {
        self.leave();
        self.device.borrow_mut().land_some();
        self.device()
    }

    /// Cuts power to the process and the device.
    pub fn power_loss(mut self) -> SimDevice {
        self.leave();
        self.device.borrow_mut().power_loss();
        self.device()
    }

    fn leave(&mut self) {
        for pending in std::mem::take(&mut self.pending) {
            self.orphan(&pending.request);
        }
    }

    /// Operations complete only when [`SimDisk::run`] lets them.
    pub fn hold(&mut self) {
        self.mode = CompletionMode::Held;
    }

    /// Operations complete at the next poll again.
    pub fn release(&mut self) {
        self.mode = CompletionMode::Poll;
    }

    /// Performs all operations in flight, in random order. The next poll returns their completions.
    pub fn run(&mut self) {
        self.run_some(usize::MAX);
    }

    /// Performs at most `count` randomly chosen operations.
    pub fn run_some(&mut self, count: usize) {
        for _ in 0..count {
            let Some(pending) = self.take_next() else { return };
            self.perform(pending);
        }
    }

    /// Picks an operation that is not stalled: the oldest, or one that overtakes it.
    fn take_next(&mut self) -> Option<Pending> {
        let free = self.pending.iter().filter(|p| p.stalled == 0).count();
        let mut place = 0;
        if free > 1 {
            let draw = |random: &mut injector::Random| match random.below(free as u64) {
                0 => None,
                place => Some(FaultKind::Overtakes(place as u32)),
            };
            let injector = &mut self.device.borrow_mut().injector;
            if let Some(FaultKind::Overtakes(places)) = injector.decide(OpKind::Turn, "", false, draw) {
                place = places as usize % free;
            }
        }
        let mut free = (0..self.pending.len()).filter(|n| self.pending[*n].stalled == 0);
        let place = free.nth(place)?;
        drop(free);
        Some(self.pending.remove(place))
    }

    /// Performs the operation at this queue position (0 is the oldest). Returns false if there is none.
    pub fn run_at(&mut self, place: usize) -> bool {
        if place >= self.pending.len() {
            return false;
        }
        let pending = self.pending.remove(place);
        self.perform(pending);
        true
    }

    /// The operations in flight, oldest first: kind, file, and offset for reads and writes.
    pub fn under_way(&self) -> Vec<(OpKind, String, Option<u64>)> {
        let describe = |p: &Pending| (p.request.kind().0, self.name_of(&p.request), p.request.offset());
        self.pending.iter().map(describe).collect()
    }

    /// The number of operations in flight.
    pub fn in_flight(&self) -> usize {
        self.pending.len()
    }

    /// Gives each operation a random latency in this range, on the clock that [`SimDisk::advance`] moves.
    /// Operations in flight without a fault also finish within the new bound, as on a disk that has
    /// recovered.
    pub fn set_latency(&mut self, nanos: std::ops::Range<u64>) {
        let latest = nanos.end.max(nanos.start + 1);
        self.mode = CompletionMode::Timed(nanos.start, latest);
        for pending in self.pending.iter_mut().filter(|pending| pending.fault.is_none()) {
            pending.due = pending.due.min(self.now + latest);
        }
    }

    /// Caps operations in flight that have a fault at the normal latency, whatever delayed them.
    pub fn end_delays(&mut self) {
        let CompletionMode::Timed(_, latest) = self.mode else { return };
        for pending in self.pending.iter_mut().filter(|pending| pending.fault.is_some()) {
            pending.due = pending.due.min(self.now + latest);
        }
    }

    /// Moves the clock and performs what is due by then, in order. Returns when the next operation is due.
    pub fn advance(&mut self, now_nanos: u64) -> Option<u64> {
        self.now = self.now.max(now_nanos);
        while let Some(first) = (0..self.pending.len()).min_by_key(|&i| self.pending[i].due) {
            if self.pending[first].due > self.now {
                break;
            }
            let pending = self.pending.remove(first);
            self.perform(pending);
        }
        self.next_due()
    }

    /// When the next operation is due, with a latency set.
    pub fn next_due(&self) -> Option<u64> {
        self.pending.iter().map(|p| p.due).min()
    }

    /// When the last operation in flight is due, with a latency set.
    pub fn last_due(&self) -> Option<u64> {
        self.pending.iter().map(|p| p.due).max()
    }

    /// Adds a fault.
    pub fn inject(&mut self, fault: Fault) {
        self.device.borrow_mut().injector.faults.push(fault);
    }

    /// An operation's latency above the minimum; less than `bound`.
    fn latency(&self, bound: u64) -> u64 {
        let draw = |random: &mut injector::Random| Some(FaultKind::Delay(random.below(bound)));
        match self.device.borrow_mut().injector.decide(OpKind::Latency, "", false, draw) {
            Some(FaultKind::Delay(nanos)) => nanos,
            _ => 0,
        }
    }

    fn queue(&mut self, token: Token, request: Request) {
        let (kind, durable) = request.kind();
        let fault = self.device.borrow_mut().injector.of(kind, &self.name_of(&request), durable);
        let mut due = match self.mode {
            CompletionMode::Timed(from, to) => self.now + from + self.latency(to - from),
            _ => 0,
        };
        let mut stalled = 0;
        match fault {
            Some(FaultKind::Delay(nanos)) => due += nanos,
            Some(FaultKind::Stall(polls)) => stalled = polls,
            _ => {}
        }
        self.pending.push(Pending { token, request, due, stalled, fault });
    }

    fn name_of(&self, request: &Request) -> String {
        match request {
            Request::Op(Op::Open { name, .. } | Op::Unlink { name }) => name.clone(),
            Request::Op(Op::Rename { from, .. }) => from.clone(),
            Request::Op(
                Op::Close { file } | Op::Sync { file } | Op::Write { file, .. } | Op::Read { file, .. },
            )
            | Request::Allocate { file, .. } => {
                self.files.get(&file.0).map_or_else(|| format!("file {}", file.0), |h| h.name.clone())
            }
            Request::Op(Op::SyncDir | Op::List) => ".".to_owned(),
        }
    }
}

impl crate::Buggify for SimDisk {}

impl Disk for SimDisk {
    fn submit(&mut self, token: Token, op: Op) {
        self.queue(token, Request::Op(op));
    }

    fn submit_allocate(&mut self, token: Token, file: FileId, offset: u64, len: u64) -> bool {
        self.queue(token, Request::Allocate { file, offset, len });
        true
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) {
        if !self.device.borrow().orphans.is_empty() {
            self.device.borrow_mut().land_some();
        }
        if let CompletionMode::Poll = self.mode {
            self.run();
        }
        self.pending.iter_mut().for_each(|p| p.stalled = p.stalled.saturating_sub(1));
        completions.append(&mut self.complete);
    }

    fn wait(&mut self, completions: &mut Vec<Completion>) {
        self.poll(completions);
        if completions.is_empty() && !self.pending.is_empty() {
            // A blocked caller cannot move the clock, so perform the next operation even if it is held.
            match self.mode {
                CompletionMode::Timed(..) => {
                    let first = (0..self.pending.len()).min_by_key(|&i| self.pending[i].due);
                    self.run_at(first.unwrap_or(0));
                }
                _ => {
                    let least = self.pending.iter().map(|p| p.stalled).min().unwrap_or(0);
                    self.pending.iter_mut().for_each(|p| p.stalled = p.stalled.saturating_sub(least));
                    self.run_some(1);
                }
            }
            completions.append(&mut self.complete);
        }
    }

    fn buffer(&mut self, len: usize) -> Buffer {
        self.spares.take(len).unwrap_or_else(|| Buffer::heap(len))
    }

    fn recycle(&mut self, buffer: Buffer) {
        self.spares.put(buffer);
    }

    fn free_bytes(&mut self) -> u64 {
        let device = self.device.borrow();
        device.capacity.saturating_sub(device.used_bytes())
    }

    fn total_bytes(&mut self) -> u64 {
        self.device.borrow().capacity
    }

    fn describe(&self) -> String {
        "simulated disk in memory: loses unsynced data on a simulated power loss".to_owned()
    }

    fn root(&self) -> String {
        "simulated".to_owned()
    }

    fn exchange(&mut self, first: &str, second: &str) -> Result<(), DiskError> {
        self.exchange_names(first, second)
    }
}

impl Drop for SimDisk {
    fn drop(&mut self) {
        // A clean shutdown has no operations in flight. Any other drop counts as a kill.
        self.leave();
        let mut device = self.device.borrow_mut();
        if device.owner == Some(self.generation) {
            device.owner = None;
        }
    }
}
