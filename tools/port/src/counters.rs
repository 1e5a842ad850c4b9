//! What each core counts, for INFO and the node's monitoring.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use logdrive_wal::Histogram;

/// A counter that one core writes and any core may read.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Only the owning core writes, so no locked instruction is needed.
    #[inline]
    pub fn add(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed) + n, Ordering::Relaxed);
    }

    #[inline]
    pub fn sub(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed) - n, Ordering::Relaxed);
    }

    #[inline]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// One core's counters. Those about slots, blocking commands and subscriptions stay 0 outside the Redis server.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Counters {
    /// Connections open now.
    pub connections: Counter,
    pub connections_accepted: Counter,
    /// Over [`Limits::connections_max`](crate::limits::Limits::connections_max).
    pub connections_rejected: Counter,
    pub commands: Counter,
    pub protocol_errors: Counter,
    pub moved: Counter,
    /// Requests currently waiting for a leader, a busy engine or earlier requests.
    pub held: Counter,
    /// Clients that wait for keys now.
    pub blocked: Counter,
    /// Blocking commands whose clients disconnected while the pop was being committed.
    pub pops_undelivered: Counter,
    /// Requests that waited for a leader or a busy engine.
    pub parked: Counter,
    /// Requests refused because too many are parked already.
    pub parked_rejected: Counter,
    /// Answered `-CLUSTERDOWN` after waiting.
    pub cluster_down: Counter,
    /// Answered `-BUSY`.
    pub busy: Counter,
    /// Answered `-OOM`.
    pub out_of_memory: Counter,
    /// Answered `-OUTOFSPACE`.
    pub out_of_space: Counter,
    /// Answered `-INDETERMINATE`.
    pub indeterminate: Counter,
    /// How often a limit paused reading from a connection.
    pub paused: Counter,
    /// How often a request waited for memory for its reply.
    pub memory_waits: Counter,
    /// Clients disconnected for not reading their replies.
    pub unread: Counter,
    /// Those of them that were subscribers and got a message.
    pub slow_subscribers: Counter,
    /// Connections that have subscriptions now.
    pub subscribers: Counter,
    /// Messages that this core's clients have published.
    pub published: Counter,
    /// The latencies of completed requests.
    pub write_latencies: Latencies,
    pub read_latencies: Latencies,
}

/// A [`Histogram`] that one core writes and any thread reads.
#[derive(Debug, Default)]
pub struct Latencies {
    buckets: [Counter; Histogram::BUCKETS],
    sum_micros: Counter,
}

impl Latencies {
    /// The total over all cores.
    pub fn sum(cores: &[Counters], of: fn(&Counters) -> &Latencies) -> Histogram {
        Histogram {
            buckets: std::array::from_fn(|at| sum(cores, |core| &of(core).buckets[at])),
            sum_nanos: sum(cores, |core| &of(core).sum_micros).wrapping_mul(1_000),
        }
    }

    #[inline]
    pub fn record(&self, took: Duration) {
        let nanos = took.as_nanos() as u64;
        self.buckets[Histogram::bucket_of(nanos)].add(1);
        self.sum_micros.add(nanos / 1_000);
    }
}

/// A counter's total over all cores.
pub fn sum(cores: &[Counters], of: impl Fn(&Counters) -> &Counter) -> u64 {
    cores.iter().map(|core| of(core).get()).sum()
}
