//! The options of the log, which `run` and `wal` share.

use anyhow::ensure;
use clap::{Args, value_parser};

use super::units::size;
use crate::format::bytes;

/// Settings of the log.
#[derive(Args, Clone, Debug, PartialEq)]
pub(crate) struct LogArgs {
    /// Maximum number of concurrent durable writes per log.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..=64))]
    pub(crate) writes_in_flight: u32,
    /// Maximum size of a log batch, in bytes.
    #[arg(long, default_value_t = 256 << 10, value_parser = size(4096..=16 << 20))]
    pub(crate) batch_bytes: u32,
    /// While a write is in flight, a batch below this size waits briefly for more entries; 0 disables the wait.
    #[arg(long, default_value_t = 0, value_parser = size(0..=16 << 20))]
    pub(crate) batch_bytes_min: u32,
    /// Size of a segment file, in MiB.
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u64).range(2..=1024))]
    pub(crate) segment_mib: u64,
    /// Segments to zero per log before measuring (default: `wal` 32, `wal --alone` 16, `run --on core` enough for the run;
    /// otherwise `run` starts with one and recycles).
    #[arg(long, value_parser = value_parser!(u32).range(1..=65_536))]
    pub(crate) segments: Option<u32>,
}

impl LogArgs {
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.batch_bytes_min <= self.batch_bytes,
            "--batch-bytes-min ({}) is above --batch-bytes ({}): lower the first or raise the second",
            bytes(self.batch_bytes_min.into()),
            bytes(self.batch_bytes.into())
        );
        Ok(())
    }
}
