//! The options of `study`.

use std::path::PathBuf;

use clap::{Args, ValueEnum, value_parser};

use crate::cli::units::{count, positive_seconds};
use crate::output::OutputArgs;

#[derive(Args, Clone, Debug)]
pub(crate) struct StudyArgs {
    /// The studies to run.
    #[arg(value_enum, required = true)]
    pub(super) studies: Vec<Study>,
    /// Seconds per round of a load.
    #[arg(long, default_value_t = 2.0, value_parser = positive_seconds)]
    pub(super) seconds: f64,
    /// Seconds for which a new cluster settles, and for which a node's CPU time is watched.
    #[arg(long, default_value_t = 5.0, value_parser = positive_seconds)]
    pub(super) idle_seconds: f64,
    /// Number of rounds; the report shows medians.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=99))]
    pub(super) rounds: u32,
    /// Cores per node, as a list (default: 1,8,32,64 for `cores`, 1,2 for `restart`, 8 for `drives`, and 1,16 for `scaling`).
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u16).range(1..=256))]
    pub(super) cores: Vec<u16>,
    /// Groups, as a list, for `instructions`.
    #[arg(long, value_delimiter = ',', default_value = "64,1024", value_parser = count::<u32>(1..=16_384))]
    pub(super) groups: Vec<u32>,
    /// Clients on each core, for `scaling`.
    #[arg(long, default_value_t = 64, value_parser = count::<u32>(1..=512))]
    pub(super) clients_per_core: u32,
    /// Idle connections, for `light-load`.
    #[arg(long, default_value_t = 9_900, value_parser = count::<u32>(1..=9_990))]
    pub(super) connections: u32,
    /// Keys with 184-byte values, for `restart`; ten million take 2 GB.
    #[arg(long, default_value_t = 10_000_000, value_parser = count::<u64>(1..=1_000_000_000))]
    pub(super) keys: u64,
    /// Writes per second that each drive allows, for `drives`.
    #[arg(long, default_value_t = 500, value_parser = count::<u64>(50..=1_000_000))]
    pub(super) iops: u64,
    /// The `logdrive` binary (default: next to this program, then on PATH).
    #[arg(long, value_name = "FILE")]
    pub(super) logdrive: Option<PathBuf>,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Study {
    /// Links, memory and CPU time of an idle node, by its number of cores.
    Cores,
    /// CPU time at 200 SET/s, alone and beside idle connections.
    LightLoad,
    /// Time until a killed node has all its keys again. Needs redis-benchmark.
    Restart,
    /// Latency of one client while the leader's or a follower's disk is saturated.
    BusyDisk,
    /// Latency of 200 SET/s beside 256 clients that write 1 MB values, with and without pauses for those, and alone.
    BesideLarge,
    /// Throughput and batches of logs on one and two throttled drives. Needs root, loop devices and the io controller of cgroups.
    Drives,
    /// Instructions per entry. Needs valgrind.
    Instructions,
    /// Instructions and log bytes per entry by the number of cores, with the same load on each. Needs valgrind.
    Scaling,
}

impl Study {
    /// The program that it needs on PATH, and Debian's package for it.
    pub(super) fn tool(self) -> Option<(&'static str, &'static str)> {
        match self {
            Study::Restart => Some(("redis-benchmark", "redis-tools")),
            Study::Drives => Some(("mkfs.ext4", "e2fsprogs")),
            Study::Instructions | Study::Scaling => Some(("valgrind", "valgrind")),
            _ => None,
        }
    }
}
