//! The counters of the last minute, so that a report shows what is wrong now rather than what once was.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use crate::observer::ClientStats;
use logdrive::core::ElectionCause;
use logdrive::runtime::Reading;
use logdrive_wal::Histogram;

pub(super) const WINDOW: Duration = Duration::from_secs(60);
/// Trouble that has not occurred for this long is over, although the window still counts it.
pub(super) const CALM_AFTER: Duration = Duration::from_secs(3);
/// A burst that fills a link for less than this does not make the network look slow.
const ROUND_TRIP_WINDOW: Duration = Duration::from_secs(10);

/// Counters at one moment, or their growth between two.
#[derive(Clone, Debug, Default)]
pub(super) struct Counts {
    pub(super) durable_writes: Histogram,
    pub(super) writes: Histogram,
    pub(super) reads: Histogram,
    pub(super) unplanned_elections: u64,
    pub(super) clients_refused: u64,
    pub(super) peers: BTreeMap<u32, PeerCounts>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerCounts {
    pub(super) contact_losses: u64,
    pub(super) segments: u64,
    pub(super) retransmissions: u64,
    /// Not a counter: the shortest round trip at that moment, or in the last few seconds.
    pub(super) round_trip: Option<Duration>,
}

impl Counts {
    pub(super) fn new(reading: &Reading, clients: &ClientStats) -> Counts {
        let mut counts = Counts {
            writes: clients.writes,
            reads: clients.reads,
            clients_refused: clients.connections_rejected,
            ..Counts::default()
        };
        for core in reading.cores.iter().map(|core| &core.metrics) {
            counts.durable_writes.merge(&core.durable_writes);
            for cause in [ElectionCause::LeaderLost, ElectionCause::QuorumLost, ElectionCause::Retry] {
                counts.unplanned_elections += core.elections.started(cause);
            }
            for link in &core.links {
                let peer = counts.peers.entry(link.node.0).or_default();
                // One outage counts once, however many links it hits.
                peer.contact_losses = peer.contact_losses.max(link.contact_losses);
                peer.segments += link.segments_sent;
                peer.retransmissions += link.segments_retransmitted;
                peer.round_trip =
                    peer.round_trip.into_iter().chain(link.round_trip.map(|trip| trip.min)).min();
            }
        }
        counts
    }

    /// Adds the growth from one sample to the next. TCP's counters restart with each connection.
    fn add_growth(&mut self, before: &Counts, after: &Counts) {
        self.durable_writes.merge(&after.durable_writes.since(&before.durable_writes));
        self.writes.merge(&after.writes.since(&before.writes));
        self.reads.merge(&after.reads.since(&before.reads));
        self.unplanned_elections += after.unplanned_elections.saturating_sub(before.unplanned_elections);
        self.clients_refused += after.clients_refused.saturating_sub(before.clients_refused);
        for (node, after) in &after.peers {
            let (sum, before) =
                (self.peers.entry(*node).or_default(), before.peers.get(node).copied().unwrap_or_default());
            sum.contact_losses += after.contact_losses.saturating_sub(before.contact_losses);
            sum.segments += after.segments.saturating_sub(before.segments);
            sum.retransmissions += after.retransmissions.saturating_sub(before.retransmissions);
        }
    }
}

/// Samples, oldest first; never empty.
#[derive(Debug)]
pub(super) struct Window(VecDeque<(Instant, Counts)>);

impl Window {
    pub(super) fn new(now: Instant) -> Window {
        Window([(now, Counts::default())].into())
    }

    pub(super) fn push(&mut self, now: Instant, counts: Counts) {
        self.0.retain(|(at, _)| now - *at <= WINDOW);
        self.0.push_back((now, counts));
    }

    /// The growth up to `current` from the last sample before `span` began, or else the oldest, and the time that it took.
    pub(super) fn growth(&self, now: Instant, span: Duration, current: &Counts) -> (Counts, Duration) {
        let first = self.0.iter().rposition(|(at, _)| now - *at >= span).unwrap_or(0);
        let samples = self.0.range(first..).map(|(_, counts)| counts);
        let mut growth = Counts::default();
        for (before, after) in samples.clone().zip(samples.skip(1).chain([current])) {
            growth.add_growth(before, after);
        }
        for (node, peer) in &mut growth.peers {
            let latest =
                self.0.iter().filter(|(at, _)| now - *at <= ROUND_TRIP_WINDOW).map(|(_, counts)| counts);
            peer.round_trip =
                latest.chain([current]).filter_map(|counts| counts.peers.get(node)?.round_trip).min();
        }
        (growth, now - self.0[first].0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn high_rtt_counts_only_when_sustained() {
        let counts = |ms| Counts {
            peers: [(2, PeerCounts { round_trip: Some(Duration::from_millis(ms)), ..PeerCounts::default() })]
                .into(),
            ..Counts::default()
        };
        let start = crate::base::os::now();
        let mut window = Window::new(start);
        window.push(start, counts(1));
        let after = |seconds| {
            window.growth(start + Duration::from_secs(seconds), WINDOW, &counts(200)).0.peers[&2].round_trip
        };
        assert_eq!([5, 11].map(after), [1, 200].map(|ms| Some(Duration::from_millis(ms))));
    }

    #[test]
    fn counter_growth_survives_reconnect_and_expires_after_a_minute() {
        let counts = |retransmissions| Counts {
            peers: [(2, PeerCounts { retransmissions, ..PeerCounts::default() })].into(),
            ..Counts::default()
        };
        let start = crate::base::os::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut window = Window::new(start);
        window.push(at(10), counts(50));
        window.push(at(20), counts(0));
        assert_eq!(window.growth(at(30), WINDOW, &counts(7)).0.peers[&2].retransmissions, 57);
        assert_eq!(window.growth(at(30), CALM_AFTER, &counts(7)).0.peers[&2].retransmissions, 7);
        window.push(at(90), counts(7));
        assert_eq!(window.growth(at(91), WINDOW, &counts(7)).0.peers[&2].retransmissions, 0);
    }
}
