//! The released module paths that are not part of the layout. Each only re-exports.

pub use crate::cluster::buggify;
pub use crate::cluster::disk;
pub use crate::plan::fault_file;
pub use crate::plan::fault_schedule;
pub use crate::plan::shape;
pub use crate::report::sequence_diagram;
pub use crate::report::summary;
pub use crate::run::cli;
pub use crate::run::multi_run;

/// Damage to blocks.
pub mod disk_faults {
    pub use crate::plan::disk_fault::Rot;
}

/// Shrinks a failing run.
pub mod minimise {
    pub use crate::report::outcome::Minimised;
    pub use crate::run::minimise::{RUNS_MAX, minimise, signature};
}

/// The cores of nodes.
pub mod node {
    pub use crate::cluster::node::{CoreAt, SimCore};
}

/// What clients asked and were told.
pub mod ops {
    pub use crate::machine::keys::KeyAction;
    pub use crate::workload::ops::{Attempt, ClientHistory, ClientOp, ClientOpKind, counter_of};
    #[allow(deprecated)]
    pub use crate::workload::ops::{History, Op, OpKind};
}

/// The hooks through which checks observe a run, and what they return.
pub mod observer {
    #[allow(deprecated)]
    pub use crate::check::{Broken, Verdict};
    pub use crate::check::{ChangedSlot, CheckResult, Violation, ensure};
    pub use crate::world::state::Observer;
}

/// Scripted sequences of faults.
pub mod traps {
    pub use crate::plan::trap::Trap;
}
