//! The only place where the engine reads clocks.

use std::time::Instant;

use logdrive_api::stopwatch::Stopwatch;
use logdrive_shard::Moment;
use rustix::time::{ClockId, clock_gettime};

/// Monotonic time that includes system suspension, which elections and leases must account for. Uses
/// `CLOCK_BOOTTIME` (clock_gettime(2)), which the vDSO serves without a system call.
#[inline]
pub fn now() -> Moment {
    let time = clock_gettime(ClockId::Boottime);
    Moment(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

/// Wall-clock time in milliseconds since 1970 (`CLOCK_REALTIME`). It may be wrong or jump, so only
/// `Core::set_clock` and the coordinators of maintenance use it.
#[inline]
pub fn time() -> u64 {
    let time = clock_gettime(ClockId::Realtime);
    u64::try_from(time.tv_sec).unwrap_or(0) * 1_000 + time.tv_nsec as u64 / 1_000_000
}

/// Both clocks at one instant: the quickest of three readings. A thread that is descheduled between the two would take the pause for
/// a step.
#[inline]
pub fn now_and_time() -> (Moment, u64) {
    let read = || {
        let (before, time, after) = (now(), time(), now());
        (after.since(before), after, time)
    };
    let (_, now, time) = read().min(read()).min(read());
    (now, time)
}

/// The time by which callers set their deadlines.
#[allow(clippy::disallowed_methods, reason = "the runtime reads the clock")]
#[inline]
pub fn instant() -> Instant {
    Instant::now()
}

/// The cheapest clock for the durations in traces. The time-stamp counter takes a few instructions, and [`now`] dozens. The first call
/// measures the counter's rate, which blocks for a millisecond.
#[cfg(target_arch = "x86_64")]
pub fn stopwatch() -> Stopwatch {
    /// Nanoseconds per 2^32 ticks.
    static RATE: std::sync::OnceLock<u64> = std::sync::OnceLock::new();
    fn ticks() -> u64 {
        // SAFETY: every x86-64 processor has this instruction, and it touches no memory.
        unsafe { std::arch::x86_64::_rdtsc() }
    }
    RATE.get_or_init(|| {
        let read = || {
            let (before, ticks, after) = (now(), ticks(), now());
            (after.since(before), after, ticks)
        };
        let (_, began, first) = read().min(read()).min(read());
        std::thread::sleep(std::time::Duration::from_millis(1));
        let (_, ended, last) = read().min(read()).min(read());
        ((ended.since(began).as_nanos() << 32) / u128::from(last.wrapping_sub(first).max(1))) as u64
    });
    || RATE.get().map_or(0, |rate| ((u128::from(ticks()) * u128::from(*rate)) >> 32) as u64)
}

/// The clock for the durations in traces.
#[cfg(not(target_arch = "x86_64"))]
pub fn stopwatch() -> Stopwatch {
    || now().0
}
