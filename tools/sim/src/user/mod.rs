//! Testing your own state machine under the simulator's faults. Start with [`Simulation`].

mod simulation;

pub use self::simulation::{Failure, Simulation};
pub use crate::machine::blocking::Blocking;
