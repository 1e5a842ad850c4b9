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

#[path = "faults/apply.rs"]
mod apply_fault;
#[path = "faults/backups.rs"]
mod backups;
#[path = "cluster/buggify.rs"]
pub mod buggify;
#[path = "run/cli.rs"]
pub mod cli;
#[path = "workload/clients.rs"]
mod clients;
pub mod clock;
mod core_stall;
#[path = "cluster/damage_tracker.rs"]
mod damage_tracker;
mod deprecated;
#[path = "cluster/disk.rs"]
pub mod disk;
#[path = "plan/disk_fault.rs"]
pub mod disk_faults;
mod dynamic;
#[path = "cluster/fatal_entry.rs"]
mod fatal_entry;
#[path = "plan/fault_file.rs"]
pub mod fault_file;
#[path = "plan/fault_schedule.rs"]
pub mod fault_schedule;
#[path = "plan/fault.rs"]
pub mod faults;
#[path = "run/heal.rs"]
mod heal;
mod health;
mod heavy_load;
#[path = "faults/traps/log.rs"]
mod log_traps;
#[path = "machine/simulated.rs"]
pub mod machine;
#[path = "workload/mesh.rs"]
mod mesh;
#[path = "run/minimise.rs"]
pub mod minimise;
#[path = "run/multi_run.rs"]
pub mod multi_run;
#[path = "cluster/network.rs"]
mod network;
#[path = "cluster/node.rs"]
pub mod node;
#[path = "world/start.rs"]
mod node_lifecycle;
#[path = "check.rs"]
pub mod observer;
#[path = "workload/operators.rs"]
mod operators;
#[path = "workload/ops.rs"]
pub mod ops;
pub mod oracle;
#[path = "cluster/state.rs"]
mod placement;
#[path = "plan/inputs.rs"]
pub mod plan;
#[path = "faults/program.rs"]
mod program_faults;
#[path = "cluster/timeline.rs"]
mod queue;
pub mod random;
#[path = "report/text.rs"]
pub mod report;
#[path = "run/single.rs"]
pub mod run;
#[path = "report/sequence_diagram.rs"]
pub mod sequence_diagram;
#[path = "plan/shape.rs"]
pub mod shape;
#[path = "plan/snapshot_settings.rs"]
mod snapshots;
mod store;
#[path = "report/summary.rs"]
pub mod summary;
pub mod trace;
#[path = "plan/trap.rs"]
pub mod traps;
#[path = "world/turn.rs"]
mod turn;
#[path = "user/simulation.rs"]
mod user;
#[path = "cluster/wall_clocks.rs"]
mod wall_clocks;
#[path = "world/state.rs"]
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
