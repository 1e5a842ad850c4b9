//! The interface between the frontend and a node's monitoring.

use std::fmt::Debug;
use std::sync::{Arc, Weak};

use logdrive::runtime::Reading;
use logdrive_wal::Histogram;

use crate::counters::{Counters, Latencies, sum};
use crate::security::Security;

/// A report's JSON, or the text of an error.
pub type PendingReport = futures_lite::future::Boxed<Result<Vec<u8>, String>>;

/// A node's monitoring, as the frontend sees it. The cores call it, so it must not block.
pub trait Observer: Debug + Send + Sync {
    /// Called once, before the first client is served.
    fn attach(&self, clients: ClientMeter);
    /// The answer to `LOGDRIVE REPORT`.
    fn report_json(&self, reading: &Reading) -> Vec<u8>;
    /// The same, prepared off the core if possible. `hides_keys` leaves out the bounds of ranges.
    #[doc(hidden)]
    fn request_report(&self, reading: Reading, hides_keys: bool) -> PendingReport {
        let report = (!hides_keys).then(|| self.report_json(&reading));
        Box::pin(async { report.ok_or_else(|| "NOPERM the report needs the read right".to_owned()) })
    }
    /// The warnings in `LOGDRIVE STATUS`.
    fn warnings(&self) -> Vec<String>;
}

/// Reads the frontend's counters from any thread.
#[derive(Clone, Debug)]
pub struct ClientMeter {
    cores: Weak<[Counters]>,
    security: Weak<Security>,
    hub: Option<Weak<dyn Messages>>,
}

/// Publish and subscribe, in a frontend that has it.
pub trait Messages: Send + Sync {
    /// See [`ClientStats::messages_dropped`].
    fn dropped(&self) -> u64;
}

/// The frontend's counters, totalled over all cores.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ClientStats {
    /// Open connections.
    pub connections: u64,
    /// Connections accepted.
    pub connections_accepted: u64,
    /// Connections over a limit.
    pub connections_rejected: u64,
    /// Commands of every kind.
    pub commands: u64,
    /// Requests answered with `-MOVED`.
    pub redirects: u64,
    /// Requests answered with `-INDETERMINATE`.
    pub indeterminate: u64,
    /// Requests that are queued now.
    pub waiting: u64,
    /// Refused requests by reason.
    pub refused: Vec<(&'static str, u64)>,
    /// Latencies of completed writes.
    pub writes: Histogram,
    /// Latencies of completed reads.
    pub reads: Histogram,
    /// Connections with subscriptions.
    pub subscribers: u64,
    /// Subscribers disconnected for not reading their messages.
    pub slow_subscribers: u64,
    /// Messages that clients have published.
    pub messages_published: u64,
    /// Copies of messages dropped for a full queue or an unreachable node.
    pub messages_dropped: u64,
    /// TLS and logins.
    pub security: crate::security::Report,
}

impl ClientMeter {
    #[doc(hidden)]
    pub fn new(
        cores: &Arc<[Counters]>,
        security: &Arc<Security>,
        hub: Option<Weak<dyn Messages>>,
    ) -> ClientMeter {
        ClientMeter { cores: Arc::downgrade(cores), security: Arc::downgrade(security), hub }
    }

    /// The counters; `None` once the frontend has stopped.
    pub fn read(&self) -> Option<ClientStats> {
        let (cores, security) = (self.cores.upgrade()?, self.security.upgrade()?);
        Some(ClientStats {
            connections: sum(&cores, |core| &core.connections),
            connections_accepted: sum(&cores, |core| &core.connections_accepted),
            connections_rejected: sum(&cores, |core| &core.connections_rejected),
            commands: sum(&cores, |core| &core.commands),
            redirects: sum(&cores, |core| &core.moved),
            indeterminate: sum(&cores, |core| &core.indeterminate),
            waiting: sum(&cores, |core| &core.held),
            refused: vec![
                ("no_leader", sum(&cores, |core| &core.cluster_down)),
                ("busy", sum(&cores, |core| &core.busy)),
                ("out_of_memory", sum(&cores, |core| &core.out_of_memory)),
                ("out_of_space", sum(&cores, |core| &core.out_of_space)),
                ("protocol", sum(&cores, |core| &core.protocol_errors)),
            ],
            writes: Latencies::sum(&cores, |core| &core.write_latencies),
            reads: Latencies::sum(&cores, |core| &core.read_latencies),
            subscribers: sum(&cores, |core| &core.subscribers),
            slow_subscribers: sum(&cores, |core| &core.slow_subscribers),
            messages_published: sum(&cores, |core| &core.published),
            messages_dropped: self.hub.as_ref().map_or(Some(0), |hub| Some(hub.upgrade()?.dropped()))?,
            security: security.report(),
        })
    }
}
