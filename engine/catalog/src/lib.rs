//! The catalog of a logdrive cluster: its nodes, where its groups are, and the operations that change this.
//!
//! Each group is the truth about its own slots and members. The [`Catalog`] is an index of them in a replicated system group. It also
//! allocates group ids, and orders the requests of operators. No read or write of data depends on it.
//!
//! # Embedding
//!
//! ```no_run
//! use logdrive::kv::KvMachine;
//! use logdrive::runtime::{Engine, NodeSettings, StartError};
//! use logdrive_catalog::{CatalogService, Options, WithCatalog};
//!
//! fn start(settings: NodeSettings) -> Result<(Engine, CatalogService), StartError> {
//!     let catalog = CatalogService::new(Options::new(&settings));
//!     let engine = Engine::start(settings, |_| WithCatalog::new(KvMachine::new()), vec![catalog.service()])?;
//!     Ok((engine, catalog))
//! }
//! ```
//!
//! [`CatalogService::directory`] routes requests, and names the catalog's group. Any read of that group returns the encoded
//! [`Catalog`]. To change the cluster, propose a [`Command`] there, perhaps with the moves of a [`plan()`].
//!
//! # Modules
//!
//! - `state`, `operation`, `command`: the replicated state and its entries. `machine` hosts it beside another state machine.
//! - `bulletin`: what each node tells the others. `directory`: what a node concludes from that.
//! - `agent`: a node's part in all this, free of I/O. `service` connects it to a running engine.
//! - `plan`: the moves that spread replicas and leaders evenly.
//!
//! Deliberately absent: moves or splits of data that nobody asked for, and merges. Node and group ids are plain numbers here, as in
//! the JSON that `FORMAT.md` describes.

mod agent;
mod bulletin;
mod command;
mod directory;
mod machine;
mod operation;
mod options;
mod plan;
mod record;
mod service;
mod state;

pub use agent::{Action, Agent, Peer, Task};
pub use bulletin::{GroupReport, NodeOverview, Overview};
pub use command::{Command, Refusal, Reply, Request, Update};
pub use directory::Directory;
pub use machine::{Hosted, WithCatalog};
pub use operation::{Change, Operation, Phase};
pub use options::Options;
pub use plan::{Goal, Move, Plan, PlanError, place, plan};
pub use record::{GroupRecord, NodeRecord};
pub use service::CatalogService;
pub use state::Catalog;

/// The feature level at which the catalog is created.
pub const LEVEL_WITH_CATALOG: u16 = 5;

/// The ids of catalog groups. Each rebuild takes the next one, and the highest that exists is in charge.
pub const CATALOG_GROUPS: std::ops::Range<u64> = logdrive::api::SYSTEM_GROUPS;

fn to_json(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("numbers and strings always serialize")
}
