//! The procedures that coordinate several parts of a core. They are methods of `Core`, and keep no state of their own.
//!
//! A write passes through `propose` on the leader, `receive` on the followers, `durable` on all of them, `receive` on the leader again,
//! and `apply`. Each of them drives the Raft group through `step`.

#[path = "../apply/procedures/memory.rs"]
pub(super) mod apply;
#[path = "../log/procedures/catch_up.rs"]
mod catch_up;
#[path = "../apply/procedures/changes.rs"]
mod changes;
#[path = "../machine/procedures/clock_steps.rs"]
mod clock_steps;
#[path = "../apply/procedures/crashes.rs"]
mod crashes;
#[path = "../log/procedures/durable.rs"]
mod durable;
#[path = "../leadership/procedures/leader_placement.rs"]
mod leader_placement;
#[path = "../leadership/procedures/leader_transfer.rs"]
mod leader_transfer;
#[path = "../peers/procedures/links.rs"]
mod links;
#[path = "../log/procedures/log_space.rs"]
mod log_space;
#[path = "../lifecycle/procedures/membership_change.rs"]
pub(super) mod membership_change;
#[path = "../apply/procedures/panics.rs"]
mod panics;
#[path = "../requests/procedures/propose.rs"]
mod propose;
#[path = "../peers/procedures/quiet_links.rs"]
mod quiet_links;
#[path = "../requests/procedures/read.rs"]
pub(super) mod read;
#[path = "../requests/procedures/read_timeout.rs"]
mod read_timeout;
#[path = "../peers/procedures/receive.rs"]
mod receive;
#[path = "../log/procedures/repair.rs"]
mod repair;
#[path = "../lifecycle/procedures/replicas.rs"]
mod replicas;
#[path = "../lifecycle/procedures/retire.rs"]
mod retire;
#[path = "../apply/procedures/shortage.rs"]
mod shortage;
#[path = "../step.rs"]
mod step;
#[path = "../machine/procedures/time.rs"]
mod time;
