//! **To build a database, start with the crate `logdrive-db`.** This crate is part of the lower level.
//!
//! It is the catalog of a logdrive cluster: its nodes, where its groups are, and the operations that change this.
//!
//! Each group is the truth about its own slots and members. The [`Catalog`] is an index of them in a replicated system group. It also
//! allocates group ids, and orders the requests of operators. No read or write of data depends on it.
//!
//! # Embedding
//!
//! ```no_run
//! use logdrive::kv::KvMachine;
//! use logdrive::runtime::{Engine, NodeSettings, StartError, StartOptions};
//! use logdrive_catalog::{CatalogService, Options, WithCatalog};
//!
//! fn start(settings: NodeSettings) -> Result<(Engine, CatalogService), StartError> {
//!     let catalog = CatalogService::new(Options::new(&settings));
//!     let mut options = StartOptions::default();
//!     options.services.push(catalog.service());
//!     let engine = Engine::start_with_options(settings, |_| WithCatalog::new(KvMachine::new()), options)?;
//!     Ok((engine, catalog))
//! }
//! ```
//!
//! [`CatalogService::directory`] routes requests, and names the catalog's group. An empty read of that group returns the encoded
//! [`Catalog`]. To change the cluster, propose a [`Command`] there, perhaps with the moves of a [`plan()`].
//!
//! # Key ranges
//!
//! For ordered keys instead of hash slots, keep a `logdrive::api::KeyRange` in each group's state, start with
//! [`Options::for_key_ranges`], and send requests through a [`RangeClient`]. With a [`Policy`], ranges of either kind split, merge and move
//! by themselves. `docs/build/ranges.md` is the manual.

#[doc(inline)]
pub use logdrive_catalog_impl::*;
