//! Counts a script's work and memory.
//!
//! The unit of work is one Lua instruction, about 10 ns. Everything else has a price in that unit, which is charged before the work is
//! done wherever it is known by then. Once a limit is reached, every later charge fails, so a script cannot catch the error and go on.

use std::cell::Cell;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The time that a unit of work stands for.
pub(super) const NANOS_PER_WORK: u64 = 10;
/// The same for a [draft's estimate](logdrive::kv::Draft::work), which errs on the high side.
pub(super) const DRAFT_NANOS_PER_WORK: u64 = 16;
/// Copying, hashing or searching this many bytes is one unit.
pub(super) const COPIED_BYTES: usize = 32;
/// So is examining this many one by one.
pub(super) const PARSED_BYTES: usize = 3;
/// The price of converting a number to text, or back.
pub(super) const NUMBER_WORK: usize = 25;
/// The price of a block of memory, including its collection.
const BLOCK_WORK: usize = 8;

/// The [`Guard`] is consulted after this much work.
const GUARD_WORK: u64 = 64;
/// It allows this many times what the work should take. A debug build compiles Lua and its libraries without optimisation.
const GUARD_FACTOR: u64 = if cfg!(debug_assertions) { 400 } else { 2 };
/// It allows more as long as the work so far has taken at most this many times its price. So a slow or busy machine does not stop a
/// script that its work would not.
const SLOWNESS_MAX: u64 = 5 * GUARD_FACTOR / 2;
/// It never allows less, however low the limit on work is.
const GUARD_TIME_MIN: Duration = Duration::from_millis(20);
/// It reads the CPU time, which takes a system call, at this interval.
const GUARD_INTERVAL: Duration = Duration::from_millis(1);

/// The limit that has stopped a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    Work,
    Memory,
    /// See [`Guard`].
    Guard,
}

/// What a script may use.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quota {
    pub(super) work: u64,
    pub(super) memory_bytes: usize,
}

impl Quota {
    /// For the interpreter's own housekeeping.
    pub(super) const UNLIMITED: Quota = Quota { work: u64::MAX, memory_bytes: usize::MAX };
}

/// The account of one interpreter.
#[derive(Debug)]
pub(super) struct Meter {
    quota: Cell<Quota>,
    work: Cell<u64>,
    /// The work at which a charge must look closer. It is 0 once a limit is reached.
    checkpoint: Cell<u64>,
    /// Lua's heap, and what is [held](super::memory::Held) outside it.
    memory_bytes: Cell<usize>,
    reached: Cell<Option<Limit>>,
    guard: Cell<Guard>,
}

impl Meter {
    pub(super) fn new() -> Meter {
        Meter {
            quota: Cell::new(Quota::UNLIMITED),
            work: Cell::new(0),
            checkpoint: Cell::new(u64::MAX),
            memory_bytes: Cell::new(0),
            reached: Cell::new(None),
            guard: Cell::new(Guard::UNLIMITED),
        }
    }

    /// Starts counting from zero, and returns the work so far. The guard keeps running.
    pub(super) fn restart(&self, quota: Quota) -> u64 {
        self.quota.set(quota);
        self.reached.set(None);
        self.checkpoint.set(if quota.work == u64::MAX { u64::MAX } else { GUARD_WORK.min(quota.work) });
        self.work.replace(0)
    }

    /// Returns the guard that it had.
    pub(super) fn replace_guard(&self, guard: Guard) -> Guard {
        self.guard.replace(guard)
    }

    #[inline]
    pub(super) fn charge(&self, work: usize) -> Result<(), Limit> {
        let total = self.work.get().saturating_add(work as u64);
        self.work.set(total);
        if total < self.checkpoint.get() { Ok(()) } else { self.check(total) }
    }

    #[cold]
    fn check(&self, total: u64) -> Result<(), Limit> {
        let (work_max, mut guard) = (self.quota.get().work, self.guard.get());
        if self.reached.get().is_some() || total > work_max {
            return Err(self.stop(Limit::Work));
        }
        guard.allow_for(total);
        let is_over = guard.is_over();
        self.guard.set(guard);
        if is_over {
            return Err(self.stop(Limit::Guard));
        }
        self.checkpoint.set(total.saturating_add(GUARD_WORK).min(work_max));
        Ok(())
    }

    /// Stops the script. Returns the first limit that it has reached.
    pub(super) fn stop(&self, limit: Limit) -> Limit {
        let first = self.reached.get().unwrap_or(limit);
        self.reached.set(Some(first));
        self.checkpoint.set(0);
        first
    }

    /// Fails once a limit is reached.
    #[inline]
    pub(super) fn proceed(&self) -> Result<(), Limit> {
        self.reached.get().map_or(Ok(()), Err)
    }

    pub(super) fn work_left(&self) -> u64 {
        self.quota.get().work.saturating_sub(self.work.get())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes.get()
    }

    pub(super) fn free_bytes(&self) -> usize {
        self.quota.get().memory_bytes.saturating_sub(self.memory_bytes.get())
    }

    /// Stops the script unless `bytes` more fit.
    #[inline]
    pub(super) fn require(&self, bytes: usize) -> Result<(), Limit> {
        if bytes > self.free_bytes() { Err(self.stop(Limit::Memory)) } else { Ok(()) }
    }

    /// Charges for a block that grows from `old` to `new` bytes.
    #[inline]
    pub(super) fn admit_block(&self, old: usize, new: usize) -> Result<(), Limit> {
        self.require(new - old)?;
        self.charge(BLOCK_WORK + new / COPIED_BYTES)
    }

    /// Records that `old` bytes have become `new` ones.
    #[inline]
    pub(super) fn resize(&self, old: usize, new: usize) {
        self.memory_bytes.set(self.memory_bytes.get() - old + new);
    }
}

/// Stops a script whose instructions cost many times their price.
///
/// Lua does not report how far it walks its hash chains, or the empty part of a table. A script that makes those long on purpose gets
/// work for free, so the CPU time is watched as well. Time off the CPU does not count, and neither do the first and the longest
/// interval, because a host that pauses a virtual machine may book the pause as CPU time. The scripts of a transaction share
/// one guard.
#[derive(Clone, Copy, Debug)]
pub(super) struct Guard {
    /// What a transaction has done before its current script.
    pub(super) earlier_work: u64,
    allowed: Duration,
    spent: Duration,
    longest: Duration,
    /// The monotonic time and the CPU time of the last reading.
    read_at: Option<Duration>,
    cpu: Option<Duration>,
}

impl Guard {
    pub(super) const UNLIMITED: Guard = Guard::allowing(Duration::MAX);

    /// Allows the CPU time that `work` should take.
    pub(super) fn new(work: u64) -> Guard {
        Guard::allowing(
            Duration::from_nanos(work.saturating_mul(GUARD_FACTOR * NANOS_PER_WORK)).max(GUARD_TIME_MIN),
        )
    }

    /// The work that the CPU time so far stands for at least.
    pub(super) fn work(&self) -> u64 {
        (self.spent - self.longest).as_nanos() as u64 / (GUARD_FACTOR * NANOS_PER_WORK)
    }

    pub(super) fn is_exceeded(&self) -> bool {
        self.spent - self.longest > self.allowed
    }

    const fn allowing(allowed: Duration) -> Guard {
        Guard {
            earlier_work: 0,
            allowed,
            spent: Duration::ZERO,
            longest: Duration::ZERO,
            read_at: None,
            cpu: None,
        }
    }

    fn allow_for(&mut self, work: u64) {
        let nanos = work.saturating_add(self.earlier_work).saturating_mul(SLOWNESS_MAX * NANOS_PER_WORK);
        self.allowed = self.allowed.max(Duration::from_nanos(nanos));
    }

    fn is_over(&mut self) -> bool {
        let now = read(ClockId::Monotonic);
        if now.saturating_sub(*self.read_at.get_or_insert(now)) < GUARD_INTERVAL {
            return false;
        }
        self.read_at = Some(now);
        self.is_over_at(read(ClockId::ThreadCPUTime))
    }

    fn is_over_at(&mut self, cpu: Duration) -> bool {
        let interval = cpu.saturating_sub(self.cpu.replace(cpu).unwrap_or(cpu));
        (self.spent, self.longest) = (self.spent + interval, self.longest.max(interval));
        self.is_exceeded()
    }
}

fn read(clock: ClockId) -> Duration {
    let now = clock_gettime(clock);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guard_spares_a_slow_script_whose_work_is_counted() {
        let (meter, work) = (Meter::new(), 4_000_000);
        let is_stopped_after = |(earlier_work, done): (u64, u64)| {
            meter.replace_guard(Guard { earlier_work, ..Guard::new(work) });
            meter.restart(Quota { work, memory_bytes: 0 });
            meter.charge(done as usize).unwrap();
            let spent = Duration::from_nanos(2 * work * GUARD_FACTOR * NANOS_PER_WORK);
            Guard { spent, ..meter.guard.get() }.is_over_at(Duration::ZERO)
        };
        assert_eq!(
            [(0, work / 10), (0, work - 1), (work - 100, 99)].map(is_stopped_after),
            [true, false, false]
        );
    }

    #[test]
    fn guard_ignores_one_pause_and_stops_steady_use() {
        let mut guard = Guard::allowing(Duration::from_millis(80));
        let over =
            [500, 501, 9_000, 9_040, 9_079, 9_081].map(|cpu| guard.is_over_at(Duration::from_millis(cpu)));
        assert_eq!(over, [false, false, false, false, false, true]);
    }
}
