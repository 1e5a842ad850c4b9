//! The options of `run` for a `logdrive-db` program.

use std::path::PathBuf;

use clap::Args;

use super::units::{count, memory_cap};
use crate::load::script::Script;

#[derive(Args, Clone, Debug)]
pub(crate) struct DatabaseArgs {
    /// Measure a logdrive-db program with this workload file, or with a preset: a to f of YCSB, r for data beyond memory, transfers or writes.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["ycsb", "reads", "writes", "state", "library", "restart", "logdrive"])]
    pub(crate) workload: Option<String>,
    /// The program whose nodes are started (default: the tutorial's database; with --on etcd, etcd on PATH).
    #[arg(long, value_name = "FILE", requires = "workload")]
    pub(crate) program: Option<PathBuf>,
    /// Give the nodes the settings and drives of this node.toml. That node's data and addresses are not used.
    #[arg(long, value_name = "FILE", requires = "workload")]
    pub(crate) config: Option<PathBuf>,
    /// Keep the loaded nodes in this directory, and use them again in later runs. With --hosts, it is on each host.
    #[arg(long, value_name = "DIR", requires = "workload")]
    pub(crate) data: Option<PathBuf>,
    /// Ranges that the keys are split into before they are loaded (default: 1).
    #[arg(long, value_parser = count::<u64>(1..=65_536), requires = "workload")]
    pub(crate) ranges: Option<u64>,
    /// Cap each node's memory, including its page cache; 0 lifts a workload's cap.
    #[arg(long, value_name = "SIZE", value_parser = memory_cap, requires = "workload")]
    pub(crate) memory: Option<u64>,
    /// The control group in which the caps are made (default: that of this process). With cgroup v2, it must have no processes.
    #[arg(long, value_name = "DIR", requires = "workload")]
    pub(crate) cgroup: Option<PathBuf>,
    /// The contents of `workload`.
    #[arg(skip)]
    pub(crate) script: Option<Script>,
    /// The nodes run the machine of `overload`.
    #[arg(skip)]
    pub(crate) sleeps: bool,
}
