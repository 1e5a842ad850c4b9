//! The checks. Each is an [`Observer`]; the simulator's `README.md` lists what they assert.
//!
//! `durability` reads every log from its medium and drives `durable_member`, `log_agreement`, `promises`,
//! `config_changes` and `crash`.

pub(crate) mod arrival;
mod availability;
mod backup_cuts;
mod bounds;
pub(crate) mod by_key;
mod calls;
pub(crate) mod catalog;
mod commands;
mod config_changes;
pub(crate) mod convergence;
mod crash;
mod durability;
mod durable_core;
mod durable_groups;
mod durable_member;
mod false_damage;
mod feeds;
mod group_isolation;
mod group_lifecycle;
mod group_time;
mod leader_transfers;
mod leadership;
mod linearizability;
mod log_agreement;
mod lost_votes;
mod pre_votes;
mod promises;
mod raft;
mod rare_cases;
mod recovery;
pub(crate) mod remains;
pub(crate) mod replay;
mod replicas;
mod snapshot_answers;
mod space_refusals;
mod staleness;
mod terms;
mod unreadable;

pub use availability::Availability;
pub use bounds::Bounds;
pub use commands::Commands;
pub use durability::Durability;
pub use group_isolation::GroupIsolation;
pub use leader_transfers::LeaderTransfers;
pub use linearizability::Linearizability;
pub use lost_votes::LostVotes;
pub use pre_votes::PreVotes;
pub use raft::Raft;
pub use replicas::ReplicaLifecycle;
pub use snapshot_answers::SnapshotAnswers;
pub use space_refusals::SpaceRefusals;
pub use terms::Terms;
pub use unreadable::Unreadable;

use crate::plan::inputs::{MachineKind, Plan};
use crate::world::state::Observer;

/// All checks that apply to a plan.
pub fn all(plan: &Plan) -> Vec<Box<dyn Observer>> {
    let mut all: Vec<Box<dyn Observer>> = vec![
        Box::<Linearizability>::default(),
        Box::<Commands>::default(),
        Box::<Terms>::default(),
        Box::<Durability>::default(),
        Box::<Raft>::default(),
        Box::<GroupIsolation>::default(),
        Box::<PreVotes>::default(),
        Box::<LostVotes>::default(),
        Box::<ReplicaLifecycle>::default(),
        Box::<SnapshotAnswers>::default(),
        Box::<Unreadable>::default(),
        Box::<Bounds>::default(),
        Box::<Availability>::default(),
        Box::<LeaderTransfers>::default(),
        Box::<SpaceRefusals>::default(),
        Box::<false_damage::FalseDamage>::default(),
        Box::<rare_cases::RareCases>::default(),
    ];
    if plan.has_backups() {
        all.push(Box::<backup_cuts::BackupCuts>::default());
    }
    if plan.has_programs() {
        all.extend(for_programs());
        all.push(Box::<feeds::Feeds>::default());
    }
    if plan.has_dynamic_groups() {
        all.push(Box::new(group_lifecycle::GroupLifecycle::default()));
    } else if plan.machine == MachineKind::Kv {
        all.push(Box::<group_time::GroupTime>::default());
    }
    if let Some(replay) = replay::Replay::of_builtin(plan) {
        all.push(Box::new(replay));
    }
    if plan.has_catalog() {
        all.push(Box::new(catalog::KeyedCalls));
    }
    if plan.has_rows() {
        all.extend(for_programs());
        all.push(Box::<by_key::ByKey>::default());
    }
    if plan.has_recovery() {
        all.push(Box::<recovery::Recovery>::default());
    }
    all
}

/// The checks of what programs are told.
pub(crate) fn for_programs() -> [Box<dyn Observer>; 3] {
    [
        Box::<calls::Calls>::default(),
        Box::<leadership::Leadership>::default(),
        Box::<staleness::Staleness>::default(),
    ]
}

#[doc(hidden)]
#[deprecated(note = "renamed to `PreVotes`")]
pub type Rehearsals = PreVotes;

#[doc(hidden)]
#[deprecated(note = "renamed to `LostVotes`")]
pub type Doubts = LostVotes;

#[doc(hidden)]
#[deprecated(note = "renamed to `Durability`")]
pub type Ledger = Durability;

#[doc(hidden)]
#[deprecated(note = "renamed to `Linearizability`")]
pub use Linearizability as Linear;

#[doc(hidden)]
#[deprecated(note = "renamed to `GroupIsolation`")]
pub use GroupIsolation as OwnBytes;
