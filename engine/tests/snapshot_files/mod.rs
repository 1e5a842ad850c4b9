//! Snapshot files, on the simulated disk and on a real one.

mod basics;
mod bundles;
mod common;
mod crash;
mod damage;
mod disks;
mod failures;
mod fixture;
mod offline;
mod random;
mod resume;
mod transfer;
