//! The procedures that coordinate several parts of a core. They are methods of `Core`, and keep no state of their own.
//!
//! A write passes through `propose` on the leader, `receive` on the followers, `durable` on all of them, `receive` on the leader again,
//! and `apply`. Each of them drives the Raft group through `step`.

pub(super) mod apply;
mod catch_up;
mod changes;
mod clock_steps;
mod crashes;
mod durable;
mod leader_placement;
mod leader_transfer;
mod links;
mod log_space;
pub(super) mod membership_change;
mod panics;
mod propose;
mod quiet_links;
pub(super) mod read;
mod read_timeout;
mod receive;
mod repair;
mod replicas;
mod retire;
mod shortage;
mod step;
mod time;
