//! What each core counts, for INFO and the node's monitoring.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use logdrive_wal::Histogram;

use crate::pipeline::RequestKind;

/// A counter that one core writes and any core may read.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    /// Only the owning core writes, so no locked instruction is needed.
    pub(crate) fn add(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed) + n, Ordering::Relaxed);
    }

    pub(crate) fn sub(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed) - n, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// One core's counters.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct Counters {
    /// Connections open now.
    pub(crate) connections: Counter,
    pub(crate) connections_accepted: Counter,
    /// Over [`Limits::connections_max`](crate::Limits::connections_max).
    pub(crate) connections_rejected: Counter,
    pub(crate) commands: Counter,
    pub(crate) protocol_errors: Counter,
    pub(crate) moved: Counter,
    /// Requests currently waiting for a leader, a busy engine or earlier requests.
    pub(crate) held: Counter,
    /// Clients that wait for keys now.
    pub(crate) blocked: Counter,
    /// Blocking commands whose clients disconnected while the pop was being committed.
    pub(crate) pops_undelivered: Counter,
    /// Requests that waited for a leader or a busy engine.
    pub(crate) parked: Counter,
    /// Requests refused because too many are parked already.
    pub(crate) parked_rejected: Counter,
    /// Answered `-CLUSTERDOWN` after waiting.
    pub(crate) cluster_down: Counter,
    /// Answered `-BUSY`.
    pub(crate) busy: Counter,
    /// Answered `-OOM`.
    pub(crate) out_of_memory: Counter,
    /// Answered `-OUTOFSPACE`.
    pub(crate) out_of_space: Counter,
    /// Answered `-INDETERMINATE`.
    pub(crate) indeterminate: Counter,
    /// How often a limit paused reading from a connection.
    pub(crate) paused: Counter,
    /// How often a request waited for memory for its reply.
    pub(crate) memory_waits: Counter,
    /// Clients disconnected for not reading their replies.
    pub(crate) unread: Counter,
    /// Those of them that were subscribers and got a message.
    pub(crate) slow_subscribers: Counter,
    /// Connections that have subscriptions now.
    pub(crate) subscribers: Counter,
    /// Messages that this core's clients have published.
    pub(crate) published: Counter,
    /// The latencies of completed requests.
    pub(crate) write_latencies: Latencies,
    pub(crate) read_latencies: Latencies,
}

impl Counters {
    pub(crate) fn latencies(&self, kind: RequestKind) -> &Latencies {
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
    /// The total over all cores.
    pub(crate) fn sum(cores: &[Counters], of: fn(&Counters) -> &Latencies) -> Histogram {
        Histogram {
            buckets: std::array::from_fn(|at| sum(cores, |core| &of(core).buckets[at])),
            sum_nanos: sum(cores, |core| &of(core).sum_micros).wrapping_mul(1_000),
        }
    }

    #[inline]
    pub(crate) fn record(&self, took: Duration) {
        let nanos = took.as_nanos() as u64;
        self.buckets[Histogram::bucket_of(nanos)].add(1);
        self.sum_micros.add(nanos / 1_000);
    }
}

/// A counter's total over all cores.
pub(crate) fn sum(cores: &[Counters], of: impl Fn(&Counters) -> &Counter) -> u64 {
    cores.iter().map(|core| of(core).get()).sum()
}
