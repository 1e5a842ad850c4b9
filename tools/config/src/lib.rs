//! The tables of `node.toml` that configure the engine, shared by the node and the benchmark so that a key means the same in both.
//!
//! `deserialize` reads a file into its tables, and a `Check` applies them to the engine's settings and collects the `Problem`s.
//! A `Setting` is one key on a command line. Addresses, security and the Redis frontend's keys are left to the node.
//!
//! This crate is internal to logdrive's programs, and may change in any release, so its items are hidden.

mod check;
mod cores;
mod executor;
mod internal;
mod numbers;
mod preset;
mod problem;
mod setting;
mod settings;
mod snapshots;
mod tables;
mod text;
mod units;

#[doc(hidden)]
pub use check::Check;
#[doc(hidden)]
pub use cores::{AUTO_CORES, cores_per_node, is_auto, parse_cores};
#[doc(hidden)]
pub use executor::Executor;
#[doc(hidden)]
pub use numbers::{deserialize, deserialize_with};
#[doc(hidden)]
pub use preset::Preset;
#[doc(hidden)]
pub use problem::{Invalid, Problem, Source, printable};
#[doc(hidden)]
pub use setting::{EngineKeys, Setting};
#[doc(hidden)]
pub use settings::{DISK_STALL_MS, SEGMENTS_MIN};
#[doc(hidden)]
pub use snapshots::Snapshots;
#[doc(hidden)]
pub use tables::{DurableWrites, Limits, Log, Timing};
#[doc(hidden)]
pub use text::{decode, with_lowercase_booleans};
#[doc(hidden)]
pub use units::{Bytes, duration_in, micros_in, split_prefix, split_unit};
