//! The options of `versus`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum, value_parser};

use super::results::Real;
use super::system::System;
use crate::cli::units::{count, large_size, positive_seconds, seconds, size};
use crate::output::ReportOutputArgs;
use crate::report::check_path;

/// openraft batches only within a group, and each of three nodes should lead one.
const FEW_GROUPS: u64 = 3;
const KEYS_MAX: u64 = 1_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Case {
    /// All systems. The libraries keep a checksum, and their clients run on the leaders' threads.
    Engine,
    /// The libraries with a key-value map of --state, and tokio tasks that write to any group.
    Real,
    /// The same with 3 groups, which is openraft's best case.
    FewGroups,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct VersusArgs {
    /// Systems to run (default: all whose servers are installed).
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(super) systems: Vec<System>,
    /// What to compare, with each number of clients.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "engine,real,few-groups")]
    cases: Vec<Case>,
    /// The size of all values in a library's key-value map.
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = large_size)]
    state: u64,
    /// Numbers of clients, each with one write in flight.
    #[arg(long, value_delimiter = ',', default_value = "1,64,1024,8192", value_parser = count::<u32>(1..=100_000))]
    pub(super) clients: Vec<u32>,
    /// Raft groups; servers get 64 keys for each.
    #[arg(long, default_value_t = 1024, value_parser = count::<u64>(3..=16_384))]
    pub(super) groups: u64,
    /// Size of a value.
    #[arg(long, default_value_t = 128, value_parser = size(8..=512 << 10))]
    pub(super) value: u32,
    /// Seconds per measurement.
    #[arg(long, default_value_t = 2.0, value_parser = positive_seconds)]
    pub(super) seconds: f64,
    /// Seconds under load before each measurement.
    #[arg(long, default_value_t = 1.0, value_parser = seconds)]
    pub(super) warmup: f64,
    /// Number of rounds; the report shows medians.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=99))]
    pub(super) rounds: u32,
    /// Do not try other settings for the rivals.
    #[arg(long)]
    pub(super) no_tuning: bool,
    /// Directory with the built programs of bench/peers (default: build them).
    #[arg(long, value_name = "DIR")]
    pub(super) peers: Option<PathBuf>,
    /// The `logdrive` binary (default: next to this program, then on PATH).
    #[arg(long, value_name = "FILE")]
    pub(super) logdrive: Option<PathBuf>,
    /// Measure nothing, and report these results of --json together.
    #[arg(long, value_name = "FILE", num_args = 1.., conflicts_with_all = MEASURING)]
    pub(super) from: Vec<PathBuf>,
    #[command(flatten)]
    pub(super) output: ReportOutputArgs,
    /// Also write the chart to this file, as SVG.
    #[arg(long, value_name = "FILE")]
    pub(super) svg: Option<PathBuf>,
}

const MEASURING: [&str; 13] = [
    "systems",
    "cases",
    "state",
    "clients",
    "groups",
    "value",
    "seconds",
    "warmup",
    "rounds",
    "no_tuning",
    "peers",
    "logdrive",
    "dir",
];

impl VersusArgs {
    /// `None` stands for the engine alone.
    pub(super) fn cases(&self) -> BTreeSet<Option<Real>> {
        let real =
            |groups| Some(Real { groups, key_count: self.state.div_ceil(self.value.into()).max(groups) });
        let of = |case: &Case| match case {
            Case::Engine => None,
            Case::Real => real(self.groups),
            Case::FewGroups => real(FEW_GROUPS),
        };
        self.cases.iter().map(of).collect()
    }

    pub(super) fn check(&self) -> Result<()> {
        ensure!(
            self.cases().iter().flatten().all(|real| real.key_count <= KEYS_MAX),
            "--state takes more than a billion keys: lower it, or raise --value"
        );
        ensure!(
            self.systems.is_empty() || self.systems.iter().any(|&system| self.is_wanted(system)),
            "only logdrive, raft-rs and openraft have a real state: add one to --systems, or `engine` to --cases"
        );
        let is_taken = [&self.output.html, &self.output.data.json].contains(&&self.svg);
        ensure!(self.svg.is_none() || !is_taken, "--svg names the same file as --json or --html");
        check_path("--svg", self.svg.as_deref())?;
        self.output.check()
    }

    pub(super) fn is_wanted(&self, system: System) -> bool {
        (self.systems.is_empty() || self.systems.contains(&system))
            && self.cases().into_iter().any(|real| system.takes_part(real.is_some()))
    }
}
