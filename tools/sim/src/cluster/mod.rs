//! The simulated environment: nodes, disks, the network, clocks and the faults in effect.
//!
//! Each part owns its state, and each procedure borrows the parts that it names. Nothing here knows the workload or the world.

pub(crate) mod active_faults;
pub mod buggify;
pub(crate) mod connection;
pub(crate) mod coverage;
pub(crate) mod crashes;
pub(crate) mod damage_tracker;
mod demand;
pub(crate) mod directory;
pub(crate) mod disaster;
pub mod disk;
pub(crate) mod fatal_entry;
pub(crate) mod frame_filter;
pub(crate) mod leases;
pub(crate) mod manifest;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod quorums;
pub(crate) mod stages;
pub(crate) mod startup;
pub(crate) mod state;
pub(crate) mod stores;
pub(crate) mod timeline;
pub(crate) mod tracing;
pub(crate) mod wall_clocks;
