//! What a run will do, as data: its inputs, the parameters drawn from its seed, and its list of faults.

pub(crate) mod disk_fault;
mod disk_fault_text;
pub(crate) mod fault;
mod fault_classes;
pub mod fault_file;
pub mod fault_schedule;
pub(crate) mod fault_set;
pub(crate) mod inputs;
pub(crate) mod setup;
pub mod shape;
mod snapshot_settings;
pub(crate) mod trap;

pub use self::inputs::{
    BadSeeds, CLIENTS_MAX, CORES_MAX, GROUPS_MAX, MachineKind, NODES_MAX, Plan, Profile, START, Seeds, Size,
    TICKS_DEFAULT,
};
