//! The effects of faults. The faults themselves are data of the plan, and are re-exported here.

pub(crate) mod apply;
pub(crate) mod backups;
pub(crate) mod core_moves;
pub(crate) mod disk;
pub(crate) mod network;
pub(crate) mod pauses;
pub(crate) mod program;
pub(crate) mod shortages;
mod target;
mod traps;
mod wall_clocks;

pub use crate::plan::fault::{
    BugKind, CutDirection, Fault, FaultId, FaultKind, FaultTarget, LinkTrouble, Stop, TurnPoint,
};
#[allow(deprecated)]
pub use crate::plan::fault::{Ways, Whom};
pub use crate::plan::fault_set::{BadFaultSet, FaultSet};
