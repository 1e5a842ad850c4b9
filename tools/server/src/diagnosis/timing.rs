//! Whether the configured timing can work on the measured network.
//!
//! A node keeps contact with a peer while the newest heartbeat that the peer has echoed is younger than the election timeout. That age reaches a
//! round trip plus two heartbeat intervals: one until the peer echoes it, and one until the next echo arrives. Without contact to a majority
//! no node is elected.

use std::collections::BTreeMap;
use std::fmt;

use logdrive::api::TimingPreset;
use logdrive_shard::Config;

use super::Severity::{Critical, Warning};
use super::{Cluster, Finding, Rule, time};
use crate::diagnosis::report::{Peer, Report, Timing};

pub(super) const RULES: &[Rule] = &[impossible, tight, heartbeat];

/// Fastest first.
const PRESETS: [(TimingPreset, &str); 4] = [
    (TimingPreset::Lan, "lan"),
    (TimingPreset::CrossZone, "cross-zone"),
    (TimingPreset::Default, "default"),
    (TimingPreset::Wan, "wan"),
];

/// A good timing survives round trips this many times as long: one retransmission doubles them.
const HEADROOM: f64 = 2.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fit {
    Good,
    Tight,
    SlowHeartbeat,
    Impossible,
}

impl Timing {
    pub(super) fn of_preset(preset: TimingPreset) -> Timing {
        let mut config = Config::default();
        preset.apply_to(&mut config);
        Timing::of(&config)
    }

    /// The longest round trip at which contact holds.
    pub fn round_trip_max_ms(self) -> f64 {
        self.election_base_ms as f64 - 2.0 * self.heartbeat_ms as f64
    }

    /// Such a timing has no margin on any network. It works while heartbeats happen to interleave well.
    fn has_slow_heartbeat(self) -> bool {
        // An outline has no timing.
        self != Timing::default() && self.round_trip_max_ms() <= 0.0
    }

    fn fit(self, round_trip_ms: f64) -> Fit {
        match self.round_trip_max_ms() {
            _ if self.is_auto => Fit::Good,
            max if self.has_slow_heartbeat() && round_trip_ms < max + self.heartbeat_ms as f64 => {
                Fit::SlowHeartbeat
            }
            max if round_trip_ms >= max => Fit::Impossible,
            max if round_trip_ms * HEADROOM > max => Fit::Tight,
            _ => Fit::Good,
        }
    }
}

impl fmt::Display for Timing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match PRESETS.iter().find(|(preset, _)| Timing::of_preset(*preset) == *self) {
            Some((_, name)) => write!(f, "preset \"{name}\""),
            None if self.is_auto => write!(f, "the automatic timeout of {} ms", self.election_base_ms),
            None => write!(
                f,
                "election_base_ms = {} with heartbeat_ms = {}",
                self.election_base_ms, self.heartbeat_ms
            ),
        }
    }
}

/// How a node's timing fits a link, with the evidence. Judged by the shortest recent round trip, so that a busy moment is not blamed on the
/// network.
pub(super) fn judge(report: &Report, peer: &Peer) -> Option<(Fit, String)> {
    let (timing, round_trip) = (report.timing, peer.round_trip_min_ms?);
    let allowed = time(timing.round_trip_max_ms().max(0.0));
    Some((
        timing.fit(round_trip),
        format!("the round trip is {}, and {timing} allows {allowed}", time(round_trip)),
    ))
}

/// The setting that suits the slowest of some links.
pub(super) fn remedy<'a>(peers: impl Iterator<Item = &'a Peer>) -> String {
    let round_trip = peers.filter_map(|peer| peer.round_trip_min_ms).fold(0.0, f64::max);
    let setting =
        match PRESETS.iter().find(|(preset, _)| Timing::of_preset(*preset).fit(round_trip) == Fit::Good) {
            Some((_, name)) => format!("`preset = \"{name}\"`"),
            None => format!(
                "`preset = \"wan\"` and `election_base_ms = {}`",
                (round_trip * (HEADROOM + 1.0) / 1e3).ceil() * 1e3
            ),
        };
    format!(
        "Replace the settings under [timing] with {setting} on every node, and restart the nodes one at a time."
    )
}

/// What a node logs and shows in `logdrive status`, by peer.
pub fn timing_warnings(report: &Report) -> BTreeMap<u32, String> {
    let warning = |peer: &Peer| {
        let (_, evidence) = judge(report, peer).filter(|(fit, _)| *fit == Fit::Impossible)?;
        let remedy = remedy(report.peers.iter());
        Some((
            peer.node,
            format!("the timing cannot work on the network to node {}: {evidence}. {remedy}", peer.node),
        ))
    };
    report.peers.iter().filter_map(warning).collect()
}

fn links_that_fit(cluster: &Cluster, wanted: Fit) -> Vec<String> {
    cluster.by_link(|report, peer| {
        judge(report, peer).filter(|(fit, _)| *fit == wanted).map(|(_, evidence)| evidence)
    })
}

pub(super) fn impossible(cluster: &Cluster) -> Option<Finding> {
    let (evidence, next) =
        (links_that_fit(cluster, Fit::Impossible), remedy(cluster.links().map(|link| link.1)));
    Critical.finding(
        "timing",
        "The timing cannot work on this network: nodes consider each other dead",
        evidence,
        next,
    )
}

fn tight(cluster: &Cluster) -> Option<Finding> {
    let (evidence, next) = (links_that_fit(cluster, Fit::Tight), remedy(cluster.links().map(|link| link.1)));
    Warning.finding(
        "timing_tight",
        "The timing leaves little margin: one lost packet can cause elections",
        evidence,
        next,
    )
}

pub(super) const HEARTBEAT_REMEDY: &str = "Delete `heartbeat_ms` under [timing], or set it to a fifth of `election_base_ms`, and restart the nodes one at a time.";

fn heartbeat(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|report| report.timing.has_slow_heartbeat().then_some(report.timing));
    Warning.finding(
        "heartbeat",
        "Heartbeats are so infrequent that a single late one causes elections",
        evidence,
        HEARTBEAT_REMEDY,
    )
}
