//! Whether this core is much slower than its peers, in its disk, its CPU or its network.
//!
//! Each core measures its own three delays once a second, and reports them in its pulses. It is slow if a majority of the nodes, counting
//! itself, are much faster in one of them and would take its leaders. So only a minority can be slow for the same reason, and nobody is
//! when all are. A verdict needs five slow seconds, and ends on a stricter test and after a cooldown, which doubles with each relapse.

use std::fmt;
use std::time::Duration;

use logdrive_shard::{Moment, NodeId};

use super::eligibility::Cooldown;
use crate::base::mean::Mean;
use crate::wire::Delays;

/// The time between reviews.
const PERIOD: Duration = Duration::from_secs(1);
/// A delay is much longer than another if it exceeds this multiple of it, plus the resource's [`SlowResource::noise`].
const FACTOR: u32 = 4;
/// A slow review adds 2 to the score and any other subtracts 1, so trouble in over a third of them adds up.
const SCORE_MAX: u8 = 10;
/// Hardly a limit: a core that its leaders' load makes slow must not take them back again and again.
const COOLDOWN_MAX: Duration = Duration::from_secs(365 * 86_400);

/// What can make a core slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SlowResource {
    /// Its turns begin late.
    Cpu,
    /// The writes of its log take long.
    Disk,
    /// Its links to most nodes lose or delay packets.
    Network,
}

impl SlowResource {
    /// A starved core also sees its writes and echoes late, so the CPU comes first.
    const ALL: [SlowResource; 3] = [SlowResource::Cpu, SlowResource::Disk, SlowResource::Network];

    /// Differences below this are not worth a transfer.
    fn noise(self) -> Duration {
        Duration::from_millis(if self == SlowResource::Cpu { 20 } else { 10 })
    }

    fn of(self, delays: &Delays) -> Option<Duration> {
        match self {
            SlowResource::Cpu => delays.cpu,
            SlowResource::Disk => delays.disk,
            SlowResource::Network => delays.network,
        }
    }
}

/// Why a core gives its leaders away, as last measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct Slow {
    /// What is slow.
    pub resource: SlowResource,
    /// Its mean delay here, in microseconds.
    pub delay_us: u64,
    /// A majority of the nodes have at most this delay.
    pub peers_delay_us: u64,
    /// The last few seconds were normal. Leaders return when the cooldown ends.
    pub is_recovering: bool,
}

impl fmt::Display for Slow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.resource {
            SlowResource::Cpu => "its turns begin late by",
            SlowResource::Disk => "a write of its log takes",
            SlowResource::Network => "loss or pauses on its links add",
        };
        let [own, peers] = [self.delay_us, self.peers_delay_us].map(|micros| micros as f64 / 1e3);
        write!(f, "{what} {own:.1} ms on average, against {peers:.1} ms on most nodes")
    }
}

/// A peer core in contact, as a review sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Witness {
    pub(crate) node: NodeId,
    pub(crate) takes_leaders: bool,
    /// What it reports about itself.
    pub(crate) delays: Delays,
    /// What this core has measured on the link.
    pub(crate) link_delay: Option<Duration>,
}

#[derive(Debug)]
pub(crate) struct Slowness {
    /// The last review, and the log's number of writes and their total time in nanoseconds then.
    reviewed: (Moment, u64, u64),
    lateness: Mean,
    delays: Delays,
    score: u8,
    verdict: Option<Slow>,
    cooldown: Cooldown,
    /// Fill it before each review.
    pub(crate) witnesses: Vec<Witness>,
}

impl Slowness {
    pub(crate) fn new(now: Moment) -> Slowness {
        Slowness {
            reviewed: (now, 0, 0),
            lateness: Mean::default(),
            delays: Delays::default(),
            score: 0,
            verdict: None,
            cooldown: Cooldown::new(COOLDOWN_MAX),
            witnesses: Vec::with_capacity(8),
        }
    }

    #[inline]
    pub(crate) fn verdict(&self) -> Option<Slow> {
        self.verdict
    }

    /// This core's own delays, as of the last review.
    pub(crate) fn delays(&self) -> Delays {
        self.delays
    }

    /// A round of pulses was this `late`. If a review is due, returns the time since the last.
    pub(crate) fn on_round(&mut self, now: Moment, late: Duration) -> Option<Duration> {
        self.lateness.add(late);
        Some(now.since(self.reviewed.0)).filter(|period| *period >= PERIOD)
    }

    /// Updates the delays from the log's totals and the witnesses.
    pub(crate) fn measure(&mut self, now: Moment, writes: u64, write_nanos: u64) {
        let (_, writes_before, nanos_before) =
            std::mem::replace(&mut self.reviewed, (now, writes, write_nanos));
        let disk = (write_nanos - nanos_before).checked_div(writes - writes_before).map(Duration::from_nanos);
        let cpu = self.lateness.take();
        // One witness for each node: its best link, since a bad network affects all of them.
        self.witnesses
            .sort_unstable_by_key(|witness| (witness.node, witness.link_delay.unwrap_or(Duration::MAX)));
        self.witnesses.dedup_by(|other, kept| {
            let is_same = other.node == kept.node;
            // An idle core measures no writes.
            kept.delays.disk = kept.delays.disk.or(other.delays.disk.filter(|_| is_same));
            is_same
        });
        // A commit waits for the fastest links that make a majority with this node.
        let links = nth_shortest(&mut self.witnesses, |witness| witness.link_delay, 0);
        let network = links.map(|delay| delay.saturating_sub(cpu.unwrap_or_default()));
        self.delays = Delays { cpu, disk, network };
    }

    /// Compares the delays with those of the witnesses. Returns whether this core has become slow, or ceased to be.
    pub(crate) fn judge(&mut self, now: Moment) -> bool {
        let was_slow = self.verdict.is_some();
        let found = SlowResource::ALL.into_iter().find_map(|resource| self.compare(resource, was_slow));
        self.score =
            if found.is_some() { (self.score + 2).min(SCORE_MAX) } else { self.score.saturating_sub(1) };
        if self.score == SCORE_MAX {
            if !was_slow {
                self.cooldown.on_failure(now);
            }
            self.cooldown.restart(now);
            self.verdict = found;
        } else if self.score == 0 && self.cooldown.is_over(now) {
            self.verdict = None;
        } else if let Some(verdict) = &mut self.verdict {
            verdict.is_recovering = self.score <= SCORE_MAX / 2;
        }
        was_slow != self.verdict.is_some()
    }

    /// A core that is slow already remains so at half the difference, and whether or not its peers take leaders.
    fn compare(&mut self, resource: SlowResource, was_slow: bool) -> Option<Slow> {
        let own = resource.of(&self.delays)?;
        let reported =
            |witness: &Witness| resource.of(&witness.delays).filter(|_| was_slow || witness.takes_leaders);
        let peers = nth_shortest(&mut self.witnesses, reported, 1)?;
        let limit = (peers * FACTOR + resource.noise()) / if was_slow { 2 } else { 1 };
        let [delay_us, peers_delay_us] = [own, peers].map(|delay| delay.as_micros() as u64);
        (own > limit).then_some(Slow { resource, delay_us, peers_delay_us, is_recovering: false })
    }
}

/// The delay within which as many witnesses stay as make a majority with this node, and `more`.
fn nth_shortest(
    witnesses: &mut [Witness],
    delay: impl Fn(&Witness) -> Option<Duration>,
    more: usize,
) -> Option<Duration> {
    witnesses.sort_unstable_by_key(|witness| delay(witness).unwrap_or(Duration::MAX));
    delay(witnesses.get((witnesses.len().div_ceil(2) + more).checked_sub(1)?)?)
}
