//! Testing your own state machine under the simulator's faults. Start with [`Simulation`].

mod blocking;
mod simulation;

pub use self::blocking::Blocking;
pub use self::simulation::{Failure, Simulation};
