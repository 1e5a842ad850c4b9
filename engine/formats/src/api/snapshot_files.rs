//! The settings of a core's snapshot files.

/// How a snapshot's content is compressed.
///
/// Compression runs on the same core as consensus, so this uses LZ4 rather than zstd. LZ4 is several times
/// faster for slightly larger files, and `lz4_flex` needs neither C nor `unsafe`. It is off by default
/// because CPU time is scarcer than disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Compression {
    /// No compression.
    #[default]
    Off,
    /// LZ4 blocks.
    Lz4,
}

/// Settings of a core's store. Every bound that was hit is counted in [`StoreStats`](crate::snapshot::StoreStats).
#[derive(Clone, Debug)]
pub struct SnapshotFileSettings {
    /// The chunk size, including its header: a multiple of 4096, from 4 KiB to 16 MiB.
    pub chunk_bytes: u32,
    /// How new files are compressed. Existing files are readable with any setting.
    pub compression: Compression,
    /// How many older snapshots to keep per group generation, in addition to the newest. A core keeps none while its disk
    /// is nearly full.
    pub snapshots_kept: u32,
    /// The total disk write rate for local and received snapshots; 0 means no limit.
    pub snapshot_bytes_per_s: u64,
    /// The file system space that snapshots leave free. By default, a core reserves no more than its log may
    /// use. A snapshot that frees space may borrow from it.
    pub space_reserve_bytes: u64,
    /// The maximum number of concurrent writes.
    pub writes_max: u32,
    /// The maximum number of concurrent receptions.
    pub receives_max: u32,
    /// The maximum number of concurrent reads.
    pub reads_max: u32,
    /// Makes this process's snapshot ids unique. Use a new random number at each start.
    pub id_seed: u64,
}

impl Default for SnapshotFileSettings {
    fn default() -> SnapshotFileSettings {
        SnapshotFileSettings {
            chunk_bytes: 256 << 10,
            compression: Compression::Off,
            snapshots_kept: 1,
            snapshot_bytes_per_s: 0,
            space_reserve_bytes: 64 << 20,
            writes_max: 4,
            receives_max: 8,
            reads_max: 16,
            id_seed: 0,
        }
    }
}
