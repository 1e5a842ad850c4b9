//! The catalog's state and planner, and its agents on real cores with simulated disks, network and time.

#![allow(clippy::unwrap_used, reason = "the helpers of tests fail the test")]

mod cluster;
mod cuts;
mod feeds;
mod feeds_quiet;
mod feeds_trouble;
mod interruptions;
mod ledger;
mod look_ups;
mod maintenance;
mod nodes;
mod old_routes;
mod plans;
mod ranges;
mod state;
mod trouble;
mod tutorial;
mod warnings;
