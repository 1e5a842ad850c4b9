//! Starts the engine with this crate's state machines.

use std::sync::Arc;

use logdrive::runtime::{Engine, NodeSettings, PeerTls, Service, StartError, StartOptions};
use logdrive_catalog::WithCatalog;
use logdrive_store::KvStore;

use crate::scripts::{Machine, StoreMachine};

/// Starts a node that keeps its keys in `store`, or in memory without one. Its services cannot use glommio.
///
/// The engine's generic code is compiled in the crate that names the state machine. Doing that here lets the caller be built with
/// little optimisation.
pub fn start_engine(
    settings: NodeSettings,
    tls: Arc<dyn PeerTls>,
    store: Option<Arc<KvStore>>,
    services: Vec<Box<Service>>,
) -> Result<Engine, StartError> {
    let mut options = StartOptions::default();
    (options.tls, options.services) = (Some(tls), services);
    start_engine_with_options(settings, store, options)
}

/// As [`start_engine`], with options. It turns glommio off.
pub fn start_engine_with_options(
    settings: NodeSettings,
    store: Option<Arc<KvStore>>,
    mut options: StartOptions,
) -> Result<Engine, StartError> {
    options.glommio = false;
    start_engine_on_any_executor(settings, store, options)
}

/// As [`start_engine_with_options`], but it leaves [`StartOptions::glommio`] as it is.
#[doc(hidden)]
pub fn start_engine_on_any_executor(
    settings: NodeSettings,
    store: Option<Arc<KvStore>>,
    options: StartOptions,
) -> Result<Engine, StartError> {
    match store {
        Some(store) => Engine::start_on_disk_with_options(settings, StoreMachine::new(store), options),
        None => Engine::start_with_options(settings, |_| WithCatalog::new(Machine::new()), options),
    }
}
