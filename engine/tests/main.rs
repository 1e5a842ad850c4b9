//! All integration tests of the crate, in one binary so that it is linked only once.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod common;
mod core_basics;
mod core_costly;
mod core_damage;
mod core_failures;
mod core_field;
mod core_full;
mod core_groups;
mod core_groups_random;
mod core_installs;
mod core_joint;
mod core_leaders;
mod core_leases;
mod core_limits;
mod core_lost_everywhere;
mod core_members;
mod core_metrics;
mod core_priorities;
mod core_random;
mod core_relief;
mod core_replicas;
mod core_sessions;
mod core_slices;
mod core_snapshot_random;
mod core_snapshot_relay;
mod core_snapshot_transfer;
mod core_snapshots;
mod core_space;
mod core_splits;
mod core_stalls;
mod core_stopped;
mod core_stranded_reads;
mod core_time;
mod core_transfer_load;
mod engine_client;
mod engine_cluster;
mod engine_common;
mod engine_cores;
mod engine_embed;
mod engine_fatal;
mod engine_groups;
mod engine_identity;
mod engine_level;
mod engine_nodes;
mod engine_pause;
mod engine_roused;
mod engine_silence;
mod engine_snapshots;
mod engine_stopped;
mod mesh;
mod own_process;
mod snapshot_files;

#[path = "../../shard/tests/sweep.rs"]
mod sweep;
