//! Drives worlds: the event loop, the phases of a run, ranges of seeds, shrinking and the command.

mod aftermath;
mod backups;
mod catalog;
pub mod cli;
mod control;
mod event_loop;
mod heal;
mod liveness;
mod mending;
pub(crate) mod minimise;
pub mod multi_run;
mod recovery;
mod rows;
pub(crate) mod single;
mod transport;

pub use self::single::{guard, outcome, run, run_observed, run_traced};
pub use crate::report::outcome::Outcome;
