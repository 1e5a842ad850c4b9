//! The tables of `node.toml` that configure the engine, shared by the node and the benchmark so that a key means the same in both.
//!
//! [`deserialize`] reads a file into its tables, and a [`Check`] applies them to the engine's settings and collects the [`Problem`]s.
//! A [`Setting`] is one key on a command line. Addresses, security and the Redis frontend's keys are left to the node.
//!
//! This crate is internal to logdrive's programs, and may change in any release.

mod check;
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

pub use check::Check;
pub use executor::Executor;
pub use numbers::{deserialize, deserialize_with};
pub use preset::Preset;
pub use problem::{Invalid, Problem, Source, printable};
pub use setting::{EngineKeys, Setting};
pub use settings::{DISK_STALL_MS, SEGMENTS_MIN};
pub use snapshots::Snapshots;
pub use tables::{DurableWrites, Limits, Log, Timing};
pub use text::decode;
pub use units::{Bytes, duration_in};
