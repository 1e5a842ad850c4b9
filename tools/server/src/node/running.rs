//! A node that runs.

use std::sync::Arc;
use std::sync::mpsc::Sender;

use logdrive::runtime::Engine;
use logdrive_catalog::CatalogService;
use sd_notify::NotifyState;

use super::monitor::{Listening, Monitor, ProgramMetric};
use super::settings::LiveSettings;
use super::store::StoreHooks;
use crate::base::failure::{Error, Exit, Failure};
use crate::base::os;

/// A running node, from [`Server::start`](crate::Server::start). Dropping it without [`Node::shutdown`] is like a crash.
pub struct Node {
    /// The other references are weak, so that the engine closes the store.
    pub(super) store: Option<Arc<dyn StoreHooks>>,
    pub(super) engine: Engine,
    pub(super) catalog: CatalogService,
    pub(super) helpers: Helpers,
}

/// Dropping this ends the threads beside the engine, and closes the HTTP port.
pub(super) struct Helpers {
    pub(super) monitor: Arc<Monitor>,
    pub(super) _http: Option<Listening>,
    pub(super) reloader: Sender<LiveSettings>,
}

impl Node {
    /// The engine, which has a client for each group.
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// The catalog. With key ranges, `node.catalog().client(node.engine().client(GroupId(1)))` is a client that routes by key.
    pub fn catalog(&self) -> &CatalogService {
        &self.catalog
    }

    /// Adds a series of this Prometheus type to `/metrics`.
    #[doc(hidden)]
    pub fn add_metric(
        &self,
        name: &'static str,
        kind: &'static str,
        help: &'static str,
        read: Box<dyn Fn() -> u64 + Send + Sync>,
    ) -> Result<(), String> {
        let mut metrics = self.helpers.monitor.program_metrics();
        let is_valid = name.starts_with(char::is_alphabetic)
            && name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_');
        if !is_valid || metrics.iter().any(|metric| metric.name == name) {
            return Err(format!(
                "cannot add the metric {name:?}: give it a name of its own, of letters, digits and underscores"
            ));
        }
        metrics.push(ProgramMetric { name, kind, help, read });
        Ok(())
    }

    /// Handles SIGTERM, SIGINT and SIGHUP from now on, and blocks until one arrives. A second one ends the process.
    pub fn wait_for_stop(&self) -> Result<(), Error> {
        let stop = os::stop_signals().map_err(|error| Failure::io("signal handlers", &error))?;
        tracing::info!("{}: stopping", stop.recv().unwrap_or("the end of the signal thread"));
        Ok(())
    }

    /// Fails the readiness probe, hands over leadership, answers the requests in progress, and closes the files and ports.
    pub fn shutdown(self) -> Result<(), Error> {
        Ok(self.stop()?)
    }

    pub(super) fn stop(self) -> Result<(), Failure> {
        let Node { store, engine, helpers, .. } = self;
        helpers.monitor.stopping();
        notify(NotifyState::Stopping);
        drop(store);
        engine.shutdown().map_err(|fatal| Failure::with_help(Exit::Failed, fatal.to_string(), ""))
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("engine", &self.engine).finish_non_exhaustive()
    }
}

impl Drop for Helpers {
    fn drop(&mut self) {
        self.monitor.stopping();
    }
}

/// Tells systemd, if it started this process and asked for that.
pub(super) fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(std::slice::from_ref(&state)) {
        tracing::warn!(%error, %state, "cannot notify the service manager at $NOTIFY_SOCKET");
    }
}
