//! The simulator: runs clusters of production code (`engine::core`, `shard`, `wal`, codecs and recovery) on a
//! simulated clock, network, disk and mesh, in one thread, from one seed.
//!
//! To test your own state machine, use [`Simulation`]. The rest of the crate tests logdrive itself, and is hidden from this
//! documentation.
//!
//! # Order of calls
//!
//! `run::run` builds a `world::World` from a `plan::Plan`, injects the faults, heals the cluster and returns an [`Outcome`].
//! Violations are returned as values. A test that needs specific faults calls `World::new`, `World::observe` and `World::start`,
//! then `World::apply_fault` and `World::run_for` as needed, inside `run::guard`.
//!
//! # Modules
//!
//! Each module imports only from those in earlier rows.
//!
//! | modules | purpose |
//! |---|---|
//! | `clock`, `random`, `counts` | time, random streams and counts |
//! | `check`, `plan` | violations; a run's inputs, parameters and faults, as data |
//! | `trace`, `machine` | the record of a run; the state machines, in memory and on disk |
//! | `cluster` | nodes, disks, network, clocks and the faults in effect |
//! | `workload` | clients, their connections and history, programs and the operators |
//! | `world` | all parts together, and what the checks must see: requests, frames, turns, starts and stops |
//! | `faults`, `oracle` | the effects of faults and traps; the checks and the replay, which only read the world |
//! | `report` | outcomes and totals, as text and JSON |
//! | `run` | the event loop, the phases of a run, seed ranges, shrinking and the command |
//! | `user` | [`Simulation`], for a machine of your own |
//!
//! `README.md` in this directory describes the fault model and how to add a fault or a check.

mod check;
#[doc(hidden)]
pub mod clock;
mod cluster;
mod counts;
mod deprecated;
#[doc(hidden)]
pub mod faults;
#[doc(hidden)]
pub mod machine;
#[doc(hidden)]
pub mod oracle;
mod paths;
#[doc(hidden)]
pub mod plan;
#[doc(hidden)]
pub mod random;
#[doc(hidden)]
pub mod report;
#[doc(hidden)]
pub mod run;
#[doc(hidden)]
pub mod trace;
mod user;
mod workload;
#[doc(hidden)]
pub mod world;

pub use logdrive_shard::Random;

pub use self::check::Violation;
#[doc(hidden)]
pub use self::paths::{
    buggify, cli, disk, disk_faults, fault_file, fault_schedule, minimise, multi_run, node, observer, ops,
    sequence_diagram, shape, summary, traps,
};
#[doc(inline)]
pub use self::report::{outcome::Outcome, summary::Summary};
pub use self::user::{Blocking, Failure, Simulation};
pub use self::workload::programs::client::{SimClient, SimFuture};
pub use self::workload::programs::task::ClientResult;

#[doc(hidden)]
#[deprecated(note = "renamed to `fault_schedule`")]
pub mod mix {
    pub use super::fault_schedule::*;
}

#[doc(hidden)]
#[deprecated(note = "renamed to `fault_file`")]
pub mod listing {
    pub use super::fault_file::*;
}

#[doc(hidden)]
#[deprecated(note = "renamed to `multi_run`")]
pub mod many {
    pub use super::multi_run::*;
}

#[doc(hidden)]
#[deprecated(note = "renamed to `sequence_diagram`")]
pub mod story {
    pub use super::sequence_diagram::*;
}
