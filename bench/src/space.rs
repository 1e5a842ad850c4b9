//! Estimates the log space that a run needs and checks that the disk has it.

use std::path::Path;

use anyhow::{Result, bail};

use crate::environment;
use crate::format::bytes;

/// Segments that a log reserves for votes, states and rewriting live entries.
pub(crate) const SEGMENTS_RESERVED: u32 = 3;
/// The smallest log: the reserve, the active segment, one prepared segment and two spare at the end of a run.
pub(crate) const SEGMENTS_MIN: u32 = 4 + SEGMENTS_RESERVED;
/// Space to leave free on the file system.
const SPARE_BYTES: u64 = 1 << 30;
/// A generous estimate of the log's overhead per entry.
const OVERHEAD_BYTES: f64 = 48.0;
/// Block padding that one log writes per second on a fast disk.
const PADDING_BYTES_PER_S: f64 = 32e6;
/// The lowest plausible latency, which bounds a closed loop's rate.
const LATENCY_SECONDS_MIN: f64 = 300e-6;
/// The highest plausible rates: proposals per second per core, and bytes per second per log.
const RATE_PER_CORE_MAX: f64 = 1_500_000.0;
const LOG_BYTES_PER_S_MAX: f64 = 700e6;
/// An allowance for startup, new leaders' empty entries and the final drain.
const EXTRA_SECONDS: f64 = 1.0;

/// An upper estimate of the bytes that one log writes in a run.
pub(crate) fn log_bytes(clients: u32, cores_per_node: u16, payload: u32, seconds: f64) -> u64 {
    let cores = f64::from(cores_per_node);
    let rate = (f64::from(clients) / LATENCY_SECONDS_MIN).min(RATE_PER_CORE_MAX * cores) / cores;
    let per_second = rate * (f64::from(payload) + OVERHEAD_BYTES) + PADDING_BYTES_PER_S;
    (per_second.min(LOG_BYTES_PER_S_MAX) * (seconds + EXTRA_SECONDS)) as u64
}

/// The number of segments needed for `log_bytes`, including the reserve.
pub(crate) fn segments(log_bytes: u64, segment_bytes: u64) -> u32 {
    let segments = log_bytes.div_ceil(segment_bytes).saturating_add(u64::from(SEGMENTS_MIN));
    u32::try_from(segments).unwrap_or(u32::MAX)
}

/// Fails if the disk lacks `needed` bytes. `options` names the options that reduce the need, if there are any.
pub(crate) fn check(directory: &Path, needed: u64, options: &str) -> Result<()> {
    let free = environment::free_bytes(directory)?;
    if free < needed.saturating_add(SPARE_BYTES) {
        let remedy = if options.is_empty() { String::new() } else { format!(", or lower {options}") };
        bail!(
            "{} has {} free, but this benchmark needs {} plus {} of headroom: name another directory with \
             --dir{remedy}",
            directory.display(),
            bytes(free as f64),
            bytes(needed as f64),
            bytes(SPARE_BYTES as f64)
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_size_grows_with_load_up_to_disk_throughput() {
        let few = log_bytes(16, 1, 128, 10.0);
        let default = log_bytes(1_024, 1, 128, 13.0);
        let many = log_bytes(100_000, 1, 128, 13.0);
        assert!(few < default, "{few} {default}");
        assert_eq!(default, many, "the rate is bounded by the core");
        assert!(log_bytes(1_024, 1, 1 << 20, 10.0) <= (LOG_BYTES_PER_S_MAX * 11.0) as u64);
        assert!(log_bytes(1_024, 4, 128, 13.0) <= default, "four cores share the load on four logs");
    }

    #[test]
    fn segment_count_rounds_up_and_adds_reserve() {
        assert_eq!(segments(1, 64 << 20), 1 + SEGMENTS_MIN);
        assert_eq!(segments(64 << 20, 64 << 20), 1 + SEGMENTS_MIN);
        assert_eq!(segments((64 << 20) + 1, 64 << 20), 2 + SEGMENTS_MIN);
        assert_eq!(segments(u64::MAX, 1), u32::MAX);
    }

    #[test]
    fn too_small_disk_error_names_option_to_change() {
        let directory = tempfile::tempdir().unwrap();
        check(directory.path(), 0, "--seconds").unwrap();
        let error = check(directory.path(), 1 << 60, "--seconds").unwrap_err().to_string();
        assert!(error.contains("free") && error.contains("--seconds") && error.contains("--dir"), "{error}");
    }
}
