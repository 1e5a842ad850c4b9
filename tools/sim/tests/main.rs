//! All integration tests of the crate. They share one binary, because each binary links everything again.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod common;
mod sim_backups;
mod sim_by_key;
mod sim_catalog;
mod sim_core_moves;
mod sim_disk;
mod sim_extremes;
mod sim_fatal_entries;
mod sim_features;
mod sim_groups;
mod sim_idle;
mod sim_mesh;
mod sim_pinned;
mod sim_programs;
mod sim_reports;
mod sim_row_recoveries;
mod sim_runs;
mod sim_seeds;
mod sim_snapshots;
mod sim_stories;
mod sim_time;
mod sim_traps;
mod sim_user;
mod sim_user_clients;
mod sim_user_rows;
mod sim_user_splits;
