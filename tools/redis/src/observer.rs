//! The interface between the frontend and a node's monitoring.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use logdrive::runtime::Reading;
use logdrive_wal::Histogram;

use crate::pipeline::RequestKind;
use crate::context::{Counter, Counters, NodeContext};

/// A node's monitoring, as the frontend sees it. The cores call it, so it must not block.
pub trait Observer: Debug + Send + Sync {
    /// Called once, before the first client is served.
    fn attach(&self, clients: ClientMeter);
    /// The answer to `LOGDRIVE REPORT`.
    fn report_json(&self, reading: &Reading) -> Vec<u8>;
    /// The warnings in `LOGDRIVE STATUS`.
    fn warnings(&self) -> Vec<String>;
}

/// Reads the frontend's counters from any thread.
#[derive(Clone, Debug)]
pub struct ClientMeter(pub(super) std::sync::Weak<NodeContext>);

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
    /// TLS and logins.
    pub security: crate::security::Report,
}

impl ClientMeter {
    /// The counters; `None` once the frontend has stopped.
    pub fn read(&self) -> Option<ClientStats> {
        let shared: Arc<NodeContext> = self.0.upgrade()?;
        let latencies = |of: fn(&Counters) -> &Latencies| Histogram {
            buckets: std::array::from_fn(|at| shared.sum(|core| &of(core).buckets[at])),
            sum_nanos: shared.sum(|core| &of(core).sum_micros).wrapping_mul(1_000),
        };
        Some(ClientStats {
            connections: shared.sum(|core| &core.connections),
            connections_accepted: shared.sum(|core| &core.connections_accepted),
            connections_rejected: shared.sum(|core| &core.connections_rejected),
            commands: shared.sum(|core| &core.commands),
            redirects: shared.sum(|core| &core.moved),
            indeterminate: shared.sum(|core| &core.indeterminate),
            waiting: shared.sum(|core| &core.held),
            refused: vec![
                ("no_leader", shared.sum(|core| &core.cluster_down)),
                ("busy", shared.sum(|core| &core.busy)),
                ("out_of_memory", shared.sum(|core| &core.out_of_memory)),
                ("out_of_space", shared.sum(|core| &core.out_of_space)),
                ("protocol", shared.sum(|core| &core.protocol_errors)),
            ],
            writes: latencies(|core| &core.write_latencies),
            reads: latencies(|core| &core.read_latencies),
            security: shared.security.report(),
        })
    }
}

impl Counters {
    pub(super) fn latencies(&self, kind: RequestKind) -> &Latencies {
        if kind == RequestKind::Write { &self.write_latencies } else { &self.read_latencies }
    }
}

/// A [`Histogram`] that one core writes and any thread reads.
#[derive(Debug, Default)]
pub(crate) struct Latencies {
    buckets: [Counter; Histogram::BUCKETS],
    sum_micros: Counter,
}

impl Latencies {
    #[inline]
    pub(crate) fn record(&self, took: Duration) {
        let nanos = took.as_nanos() as u64;
        self.buckets[Histogram::bucket_of(nanos)].add(1);
        self.sum_micros.add(nanos / 1_000);
    }
}
