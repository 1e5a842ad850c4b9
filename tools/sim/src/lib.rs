//! The simulator: runs clusters of production code (`engine::core`, `shard`, `wal`, codecs and recovery) on a
//! simulated clock, network, disk and mesh, in one thread, from one seed.
//!
//! To test your own state machine, use [`Simulation`]. The rest of the crate tests logdrive itself.
//!
//! # Order of calls
//!
//! [`run::run`] builds a [`world::World`] from a [`plan::Plan`], injects the faults, heals the cluster and
//! returns a [`run::Outcome`]. Violations are returned as values. A test that needs specific faults calls
//! [`world::World::new`], [`world::World::observe`] and [`world::World::start`], then
//! [`world::World::apply_fault`] and [`world::World::run_for`] as needed, inside [`run::guard`].
//!
//! # Modules
//!
//! | modules | purpose |
//! |---|---|
//! | `plan`, `shape`, `heavy_load`, `random` | a run's inputs, and the parameters drawn from its seed |
//! | `faults`, `fault_schedule`, `fault_file` | faults as data: kinds, generation, files |
//! | `apply_fault`, `disk_faults`, `program_faults`, `fatal_entry`, `core_stall`, `backups`, `snapshots`, `operators` | the effects of faults |
//! | `traps`, `log_traps`, `buggify` | provoking rare situations |
//! | `damage_tracker`, `health` | which disks are damaged, and which nodes are healthy |
//! | `world`, `queue` | global state and the event loop |
//! | `node`, `node_lifecycle`, `turn` | starting, stopping and running nodes |
//! | `placement`, `dynamic` | where groups live; creating, moving, splitting and removing them |
//! | `network`, `mesh`, `disk`, `clock`, `wall_clocks` | the simulated environment |
//! | `clients`, `machine`, `ops` | workload, state machine and client history |
//! | `store`, `user` | machines on disk; a user's machine and its checks |
//! | `observer`, `oracle`, `heal` | hooks, checks and the liveness phase |
//! | `run`, `trace`, `report`, `sequence_diagram` | one run and its report |
//! | `multi_run`, `summary`, `minimise`, `cli` | seed ranges, coverage, shrinking and the command |
//!
//! `README.md` in this directory describes the fault model and how to add a fault or a check.

mod apply_fault;
mod backups;
pub mod buggify;
pub mod cli;
mod clients;
pub mod clock;
mod core_stall;
mod damage_tracker;
mod deprecated;
pub mod disk;
pub mod disk_faults;
mod dynamic;
mod fatal_entry;
pub mod fault_file;
pub mod fault_schedule;
pub mod faults;
mod heal;
mod health;
mod heavy_load;
mod log_traps;
pub mod machine;
mod mesh;
pub mod minimise;
pub mod multi_run;
mod network;
pub mod node;
mod node_lifecycle;
pub mod observer;
mod operators;
pub mod ops;
pub mod oracle;
mod placement;
pub mod plan;
mod program_faults;
mod queue;
pub mod random;
pub mod report;
pub mod run;
pub mod sequence_diagram;
pub mod shape;
mod snapshots;
mod store;
pub mod summary;
pub mod trace;
pub mod traps;
mod turn;
mod user;
mod wall_clocks;
pub mod world;

pub use logdrive_shard::Random;

pub use self::user::{Blocking, Failure, Simulation};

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
