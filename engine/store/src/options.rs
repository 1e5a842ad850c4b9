//! The store's settings, and how it divides its memory.

use std::path::PathBuf;
use std::time::Duration;

use logdrive::api::DiskSettings;

/// The settings of a store. They may change between starts.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The store's own directory, which is created if it is missing.
    pub dir: PathBuf,
    /// The memory for caches and write buffers. Default: 512 MiB. Less than [`Options::MEMORY_BYTES_MIN`] counts as that.
    pub memory_bytes: u64,
    /// The free space below which the store reports a [shortage](logdrive::api::Shortage), so that only deletes are accepted. 0 disables
    /// that. Default: a tenth of the file system, at most 2 GiB, plus `shared_bytes`.
    pub reserve_bytes: Option<u64>,
    /// The free space that the store leaves to other files on its file system, such as the log. Default: 0.
    pub shared_bytes: u64,
    /// How fast the store's files are verified in the background. 0 disables that. Default: 4 MiB.
    pub scrub_bytes_per_s: u64,
    /// How the engine drives the store.
    pub engine: DiskSettings,
    /// The value of the format row, which says what kind of store this is.
    pub(crate) format: u8,
}

pub(crate) const KEY_VALUE_FORMAT: u8 = 1;
pub(crate) const ORDERED_FORMAT: u8 = 129;
pub(crate) const MEMTABLES_PER_MEMORY: u64 = 10;

impl Options {
    /// The least memory that a store works with.
    pub const MEMORY_BYTES_MIN: u64 = 4 << 20;
    /// The number of files that a store keeps open, not counting the few that it is writing or compacting.
    pub const OPEN_FILES: u64 = 256;

    /// The defaults for a store in `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Options {
        let mut engine = DiskSettings::default();
        engine.scrub_interval = Duration::from_secs(1);
        Options {
            dir: dir.into(),
            memory_bytes: 512 << 20,
            reserve_bytes: None,
            shared_bytes: 0,
            scrub_bytes_per_s: 4 << 20,
            engine,
            format: KEY_VALUE_FORMAT,
        }
    }

    pub(crate) fn block_cache_bytes(&self) -> u64 {
        // Ordered rows have no outlines or collections.
        self.share(if self.format == ORDERED_FORMAT { 2 } else { 4 })
    }

    pub(crate) fn row_cache_bytes(&self) -> u64 {
        self.share(8)
    }

    pub(crate) fn outline_bytes(&self) -> usize {
        self.share(5) as usize
    }

    pub(crate) fn collection_cache_bytes(&self) -> usize {
        self.share(8) as usize
    }

    /// Up to three memtables are alive at once. The cap bounds the journal that a restart replays.
    pub(crate) fn memtable_bytes(&self) -> u64 {
        self.share(MEMTABLES_PER_MEMORY).min(128 << 20)
    }

    /// The size at which the write buffer is written. Two buffers are alive at once, and each may grow to twice this.
    pub(crate) fn buffer_bytes(&self) -> usize {
        self.memtable_bytes() as usize / 8
    }

    fn share(&self, divisor: u64) -> u64 {
        self.memory_bytes.max(Options::MEMORY_BYTES_MIN) / divisor
    }
}

/// The number of processors that the store's threads may use.
pub(crate) fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}
