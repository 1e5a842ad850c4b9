//! The `logdrive` binary as its users run it: real processes, real sockets on loopback, real files.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "the helpers of tests fail the test")]

mod accounts;
mod admin;
mod all_keys;
mod catchup;
mod config;
mod config_files;
mod cores;
mod crash;
mod dev;
mod doctor;
mod files;
mod full_disks;
mod grown;
mod identity;
mod import;
mod leases;
mod limits;
mod load;
mod log;
mod members;
mod memory;
mod metrics;
mod mounted;
mod on_disk;
mod placement;
mod placement_trouble;
mod recovery;
mod refusals;
mod relay;
mod removals;
mod replicas;
mod room;
mod secured;
mod sleepers;
mod snapshot;
mod snapshots;
mod soak;
mod stop;
mod store_repairs;
mod time;
mod tls;
mod transfers;
mod upgrade;
