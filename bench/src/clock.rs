//! The clocks used for measurements.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

static ORIGIN: OnceLock<Instant> = OnceLock::new();

/// Nanoseconds since the first call in this process; monotonic, the same on all threads.
#[allow(clippy::disallowed_methods)] // A benchmark measures time; this is the one place that reads it.
pub(crate) fn now_nanos() -> u64 {
    let origin = *ORIGIN.get_or_init(Instant::now);
    u64::try_from(origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
}

/// The time since `earlier`, a result of [`now_nanos`].
pub(crate) fn since(earlier: u64) -> Duration {
    Duration::from_nanos(now_nanos().saturating_sub(earlier))
}

/// A deadline for a call of the library.
#[allow(clippy::disallowed_methods)] // As above.
pub(crate) fn deadline(patience: Duration) -> Instant {
    Instant::now() + patience
}

/// This thread's CPU time in nanoseconds.
pub(crate) fn thread_cpu_nanos() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Nanoseconds on the engine's clock, which all processes of this machine share.
pub(crate) fn shared_nanos() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Wall-clock time since the Unix epoch, to date a run.
#[allow(clippy::disallowed_methods)] // As above.
pub(crate) fn unix_millis() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64)
}

pub(crate) fn unix_seconds() -> u64 {
    unix_millis() / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_is_monotonic() {
        let first = now_nanos();
        let second = now_nanos();
        assert!(second >= first);
        assert!(since(second) < Duration::from_secs(60));
    }
}
