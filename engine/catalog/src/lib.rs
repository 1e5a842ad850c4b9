//! The code of `logdrive-catalog`, which re-exports all of it. Depend on that crate instead.
//!
//! Without the feature `node`, it has only what `logdrive-client` needs.
//!
//! # Modules
//!
//! - `state`, `operation`, `command`, `record`, `keys`, `rule`: the replicated state and its entries. `index`, `journal`, `query` and `summary`
//!   read it without visiting all groups, and `table` prints that. `snapshot`, `live` and `stored` save it.
//! - `machine`, `disk`: host it beside another state machine, and answer each `probe` of that machine's ranges.
//! - `bulletin`: what each node tells the others, and `exchange`: how. `directory`: what a node concludes from that. `reporter`: what it
//!   tells the catalog.
//! - `agent`: a node's part in all this, free of I/O. `service` connects it to a running engine, or to the simulator.
//! - `plan`: the planner, on request, under a `policy`, or by the rules of regions.
//! - `account`: what it says about each group's replicas.
//! - `doubt`, `restore`: how rules outlast a rebuild, a recovery and a restore.
//! - `client`: requests and feeds by key, and the ranges' part in a forced recovery.
//!
//! Deliberately absent: transactions across ranges, and moves, splits or merges without a request, a policy or a rule. Node and group ids are
//! plain numbers here, as in the JSON that `FORMAT.md` describes.

#![cfg_attr(not(feature = "node"), allow(unused, unreachable_pub, reason = "a client uses only a part"))]

mod account;
#[cfg(feature = "node")]
mod agent;
mod bulletin;
mod client;
mod command;
mod directory;
#[cfg(feature = "node")]
mod disk;
mod doubt;
mod exchange;
mod index;
mod journal;
mod keys;
mod live;
#[cfg(feature = "node")]
mod machine;
mod operation;
mod options;
mod plan;
mod policy;
mod probe;
mod query;
mod record;
mod reporter;
#[cfg(feature = "node")]
mod restore;
mod rule;
mod service;
mod snapshot;
mod state;
#[cfg(feature = "node")]
mod stored;
mod summary;
mod table;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub use account::{Hold, Lack, ReplicaRole, Replicas, Wait};
#[doc(hidden)]
#[cfg(feature = "node")]
pub use agent::{Action, Agent, Peer, Task};
pub use bulletin::{GroupReport, NodeOverview, Overview};
#[cfg(feature = "node")]
pub use client::MendError;
pub use client::{
    BadPosition, Feed, FeedChange, FeedError, FeedOptions, FeedToken, KeyClient, Position, RangeClient, Scan,
    ScanPart,
};
pub use command::{Command, Refusal, Reply, Request, Update};
pub use directory::Directory;
#[doc(hidden)]
#[cfg(feature = "node")]
pub use disk::HostedGroup;
pub use doubt::DoubtOverview;
pub use keys::{Key, Keys};
use logdrive_formats::api::ReadPolicy;
use logdrive_shard::LogIndex;
#[doc(hidden)]
#[cfg(feature = "node")]
pub use machine::Hosted;
#[cfg(feature = "node")]
pub use machine::WithCatalog;
pub use operation::{Change, Operation, Phase};
pub use options::Options;
pub use plan::{Goal, Move, Plan, PlanError, place, plan};
pub use policy::Policy;
pub use record::{GroupRecord, NodeRecord};
#[doc(hidden)]
#[cfg(feature = "node")]
pub use restore::restore_wrapped_rules;
#[cfg(feature = "node")]
pub use restore::{RestoreRulesError, restore_rules};
pub use rule::{Rule, RuleOverview};
#[doc(hidden)]
pub use rule::{RuleEffect, RuleMove};
pub use service::CatalogService;
#[doc(hidden)]
#[cfg(feature = "node")]
pub use service::{Host, HostFuture, HostReply};
pub use state::Catalog;
#[doc(hidden)]
#[cfg(feature = "node")]
pub use stored::StoredCatalog;
pub use summary::{NodeUsage, RangeOverview, RangesOverview};

/// The feature level at which the catalog is created.
pub const LEVEL_WITH_CATALOG: u16 = 5;

/// The feature level from which a repair passes other moves, a request can name copies, and leaders report why a range does not split.
pub const LEVEL_WITH_PROMPT_REPAIRS: u16 = 8;

/// The ids of catalog groups. Each rebuild takes the next one, and the highest that exists is in charge.
pub const CATALOG_GROUPS: std::ops::Range<u64> = logdrive_formats::api::SYSTEM_GROUPS;

const LOCAL: ReadPolicy = ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO };

fn to_json(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("numbers and strings always serialize")
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
