//! Starts the engine with this crate's state machines.

use std::sync::Arc;

use logdrive::runtime::{Engine, NodeSettings, PeerTls, Service, StartError};
use logdrive_catalog::WithCatalog;
use logdrive_store::KvStore;

use crate::scripts::{Machine, StoreMachine};

/// Starts a node that keeps its keys in `store`, or in memory without one.
///
/// The engine's generic code is compiled in the crate that names the state machine. Doing that here lets the caller be built with
/// little optimisation.
pub fn start_engine(
    settings: NodeSettings,
    tls: Arc<dyn PeerTls>,
    store: Option<Arc<KvStore>>,
    services: Vec<Box<Service>>,
) -> Result<Engine, StartError> {
    match store {
        Some(store) => Engine::start_on_disk(settings, Some(tls), StoreMachine::new(store), services),
        None => Engine::start_with_tls(settings, Some(tls), |_| WithCatalog::new(Machine::new()), services),
    }
}
