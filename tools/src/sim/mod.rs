//! The simulator: clusters of production code (`engine::core`, `shard`, `wal`, all codecs and recovery) on a simulated clock, network,
//! disk and mesh, in one thread, from one seed.
//!
//! # Order of calls
//!
//! A [`plan::Plan`] says what is simulated. [`run::run`] makes a [`world::World`] of it, lets the plan's faults strike, heals and checks,
//! and returns an [`run::Outcome`]; it never panics because something broke. Tests that want single troubles make a world themselves:
//! [`world::World::new`], [`world::World::observe`], [`world::World::start`], then [`world::World::apply_fault`] and
//! [`world::World::run_for`] as they like, inside [`run::guard`].
//!
//! # What is where
//!
//! | file | |
//! |---|---|
//! | `plan`, `shape` | sizes and profile; what the seed makes of the settings |
//! | `faults`, `mix` | faults as values; the list that a plan makes |
//! | `strike`, `disk_faults` | what faults do when they strike and when they end |
//! | `aside` | cores that get no CPU while the others of their node go on |
//! | `ability` | which nodes and ways nothing is wrong with |
//! | `atlas` | which blocks of which disks hold damage, and whether more may come |
//! | `snaps` | how snapshots are taken in a run, and the faults that are about them |
//! | `world`, `queue` | the world and its events |
//! | `node`, `lives`, `turn` | nodes: where groups live, how processes start and end, how cores turn |
//! | `network`, `disk`, `clock` | what lies between and below them |
//! | `mesh` | what lies between the cores of a node, and the connections of clients to cores |
//! | `clients`, `machine`, `ops` | the load, the replicated state, the history |
//! | `observer`, `oracle` | the places at which a run is looked at; the checks |
//! | `heal` | the end of a run: a quorum heals, then everybody |
//! | `run`, `trace`, `report`, `story` | one run, what is kept of it, how it is told |
//! | `heavy` | runs whose logs are small and overwritten all the time |
//! | `many`, `summary` | many runs, and what they were made of |
//! | `minimise`, `listing` | a smaller run that breaks the same; lists of faults as files |
//! | `cli` | the command |
//!
//! `README.md` beside this file has the fault model, and how to add a fault or a check.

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
pub mod plan;
mod program_faults;
mod queue;
pub mod random;
pub mod report;
pub mod run;
pub mod sequence_diagram;
pub mod shape;
mod snapshots;
pub mod summary;
pub mod trace;
pub mod traps;
mod turn;
pub mod world;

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
