//! The round trip of a link, measured with the pulses that are sent anyway.
//!
//! A pulse is echoed by the peer's next pulse, up to one heartbeat interval later. The peer reports that echo delay, and it is subtracted, as
//! QUIC does with its ACK delay (RFC 9002, 5.3). The kernel's estimate would be free, but it ends at the first proxy on the path.

use std::time::Duration;

use logdrive_shard::Moment;

/// Samples kept.
const SAMPLES: usize = 16;
/// The first samples include the work of connecting: there is no estimate with fewer than this.
const SAMPLES_MIN: usize = 4;

/// The recent round trips of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RoundTrip {
    /// The shortest: what the network takes.
    pub min: Duration,
    /// The median: it includes queues and the load on both cores.
    pub median: Duration,
}

/// Samples outlive connections, so that a link that keeps breaking is measured too.
#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    samples: [Duration; SAMPLES],
    taken: usize,
    /// When the pulse of the last sample was sent.
    sampled: Moment,
}

impl RoundTrips {
    /// The pulse sent at `sent_at` was echoed. Without an `echo_delay` the round trip is known to within a `heartbeat` only, and the
    /// estimate moves no further than it must. Returns the new sample, if any.
    pub(super) fn on_echo(
        &mut self,
        now: Moment,
        sent_at: Moment,
        echo_delay: Option<Duration>,
        heartbeat: Duration,
    ) -> Option<Duration> {
        if std::mem::replace(&mut self.sampled, sent_at) == sent_at {
            return None;
        }
        let elapsed = now.since(sent_at);
        let last = self.taken.checked_sub(1).map(|last| self.samples[last % SAMPLES]);
        let sample = match (echo_delay, last) {
            (Some(delay), _) => elapsed.saturating_sub(delay),
            (None, Some(last)) => last.clamp(elapsed.saturating_sub(heartbeat), elapsed),
            // The first pulse of a connection is answered at once.
            (None, None) => elapsed,
        };
        self.samples[self.taken % SAMPLES] = sample;
        self.taken += 1;
        Some(sample)
    }

    pub(super) fn shortest(&self) -> Option<Duration> {
        self.samples[..self.taken.min(SAMPLES)].iter().copied().min().filter(|_| self.taken >= SAMPLES_MIN)
    }

    pub(super) fn estimate(&self) -> Option<RoundTrip> {
        let mut samples = self.samples;
        let samples = &mut samples[..self.taken.min(SAMPLES)];
        samples.sort_unstable();
        (samples.len() >= SAMPLES_MIN)
            .then(|| RoundTrip { min: samples[0], median: samples[samples.len() / 2] })
    }
}
