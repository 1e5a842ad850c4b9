//! A core's timeouts: fixed, or derived from the round trips and delays that it measures.
//!
//! With automatic timing, the configured election base is the timeout to start with. It also gives the scale: the timeout stays between
//! a fifth of it and ten times it, and a delay beyond it is an outage, which a failover should answer and not a longer timeout.
//!
//! A timeout rises at once, and falls in two steps. First the core announces the shorter one, so that its peers pulse faster and its
//! promises get shorter. One old timeout later, it starts to use it. So **every promise ends within the timeout in use**, which restarted
//! replicas and recoveries rely on. No promise exceeds the configured base either, so the duration in the log
//! (`log/promise.rs`) covers them all without being rewritten.

use std::time::Duration;

use logdrive_shard::{Config as ShardConfig, Moment};

/// How many pulses a peer sends within an announced timeout.
const PULSES_IN_TIMEOUT: u32 = 5;
/// How long it takes to forget half of a delay. Rare pauses must be remembered until they recur.
pub(crate) const HALF_LIFE: Duration = Duration::from_secs(180);
/// The configured base divided by this is the shortest timeout.
const SHORTEST_DIVISOR: u32 = 5;
const LONGEST_FACTOR: u32 = 10;
/// A timeout holds this many round trips, and as many times the longest recent delay.
const MARGIN: u32 = 4;
/// No peer can make a core pulse faster than this.
const INTERVAL_MIN: Duration = Duration::from_millis(2);

/// What a core has measured since its last round of pulses.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Measured {
    /// The round trip of the longest link, without queues, and the mean time of a write.
    pub(crate) round_trip: Duration,
    /// The most that a pulse or its echo was late, through loss, queues, or a pause at either end.
    pub(crate) delay: Duration,
}

impl Measured {
    /// The timeout that covers it.
    fn timeout(self, base: Duration) -> Duration {
        self.round_trip * MARGIN + (self.delay * MARGIN).min(self.delay + base / 2)
    }
}

#[derive(Debug)]
pub(crate) struct Timing {
    base: Duration,
    heartbeat: Duration,
    auto: Option<Auto>,
    /// The time between this core's pulses.
    interval: Duration,
}

#[derive(Debug)]
struct Auto {
    half_life: Duration,
    /// The first and the latest round of pulses.
    rounds: Option<(Moment, Moment)>,
    /// What the measurements call for. It fades.
    needed: Duration,
    announced: Duration,
    /// Never below `announced`.
    in_use: Duration,
    /// When `in_use` may fall to `announced`.
    falls_at: Moment,
}

impl Timing {
    pub(crate) fn new(config: &ShardConfig) -> Timing {
        let heartbeat = config.heartbeat_interval;
        Timing { base: config.election_base, heartbeat, auto: None, interval: heartbeat }
    }

    pub(crate) fn make_automatic(&mut self, half_life: Duration) {
        let (needed, announced, in_use) = (Duration::ZERO, self.base, self.base);
        self.auto =
            Some(Auto { half_life, rounds: None, needed, announced, in_use, falls_at: Moment::NEVER });
    }

    #[inline]
    pub(crate) fn interval(&self) -> Duration {
        self.interval
    }

    pub(crate) fn in_use(&self) -> Duration {
        self.auto.as_ref().map_or(self.base, |auto| auto.in_use)
    }

    pub(crate) fn shortest(&self) -> Duration {
        if self.auto.is_some() { self.base / SHORTEST_DIVISOR } else { self.base }
    }

    /// The timeout within which peers must pulse five times; `None` with fixed timing.
    pub(crate) fn announced(&self) -> Option<Duration> {
        self.auto.as_ref().map(|auto| auto.announced)
    }

    /// The longest promise that this core may make now.
    pub(crate) fn promise_max(&self) -> Duration {
        self.announced().map_or(self.base, |announced| announced.min(self.base))
    }

    /// How long a peer that pulses every `interval` may be silent. An older build reports no interval, and does not adapt it.
    pub(crate) fn timeout_for(&self, interval: Option<Duration>) -> Duration {
        let Some(auto) = &self.auto else { return self.base };
        auto.in_use.max(interval.map_or(self.base, |interval| (interval * PULSES_IN_TIMEOUT).min(self.base)))
    }

    /// The timeout of a remote link, which the core's own does not cover.
    pub(crate) fn timeout_apart(&self, round_trip: Duration) -> Duration {
        (round_trip * MARGIN + self.base / 2).clamp(self.base, self.base * LONGEST_FACTOR)
    }

    /// Drops what was measured, because it may have come from a link that no longer counts.
    pub(crate) fn forget(&mut self) {
        self.auto.iter_mut().for_each(|auto| auto.needed = Duration::ZERO);
    }

    /// The longest delay that is worth waiting for.
    pub(crate) fn delay_max(&self) -> Duration {
        self.base
    }

    /// Whether these measurements would call for a longer timeout.
    pub(crate) fn would_rise(&self, measured: Measured) -> bool {
        self.auto.as_ref().is_some_and(|auto| measured.timeout(self.base) > auto.needed)
    }

    /// Call with each round of pulses. `asked` is the shortest timeout that a peer has announced.
    pub(crate) fn adapt(
        &mut self,
        now: Moment,
        measured: Measured,
        asked: Option<Duration>,
        config: &mut ShardConfig,
    ) {
        if let Some(auto) = &mut self.auto {
            auto.adapt(now, measured, self.base);
            config.election_base = auto.in_use;
            config.election_spread = auto.in_use / 2;
            config.heartbeat_interval = self.heartbeat.min(auto.in_use / PULSES_IN_TIMEOUT);
        }
        let shortest = asked.into_iter().chain(self.announced()).min();
        let needed = shortest.map(|timeout| (timeout / PULSES_IN_TIMEOUT).max(INTERVAL_MIN));
        self.interval = needed.map_or(self.heartbeat, |needed| needed.min(self.heartbeat));
    }
}

impl Auto {
    fn adapt(&mut self, now: Moment, measured: Measured, base: Duration) {
        let (first, last) = self.rounds.unwrap_or((now, now));
        self.rounds = Some((first, now));
        // The first turns of a process are long, and say nothing about the later ones.
        if now.since(first) < base / 2 {
            return;
        }
        // Close enough to exponential, because rounds are short. 0.7 is about ln 2.
        let faded = 0.7 * now.since(last).min(base).as_secs_f64() / self.half_life.as_secs_f64();
        let wanted = measured.timeout(base);
        let shortest = base / SHORTEST_DIVISOR;
        self.needed = self.needed.mul_f64((1.0 - faded).max(0.0)).max(wanted);
        self.needed = self.needed.clamp(shortest, base * LONGEST_FACTOR);
        // Pulses carry whole milliseconds.
        let needed = Duration::from_millis(self.needed.as_micros().div_ceil(1_000) as u64);
        let is_worth_lowering = needed < self.announced / 8 * 7 || self.needed == shortest;
        if needed >= self.announced {
            (self.announced, self.in_use) = (needed, self.in_use.max(needed));
        } else if is_worth_lowering && self.falls_at == Moment::NEVER && now.since(first) >= base * 3 / 2 {
            (self.announced, self.falls_at) = (needed, now.after(self.in_use));
        }
        if now >= self.falls_at {
            (self.in_use, self.falls_at) = (self.announced, Moment::NEVER);
        }
    }
}
