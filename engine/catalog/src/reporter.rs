//! What a node tells the catalog about the ranges that it leads, free of I/O.
//!
//! Reports go to the catalog alone, in small batches, and only if something has changed by more than noise.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::Moment;

use crate::bulletin::GroupReport;
use crate::command::Update;
use crate::keys::Key;
use crate::policy::Policy;
use crate::record::{Hindrance, Stage, Usage};

/// A range that cannot split is reported at this sample. A machine may need some time to find its middle.
const STUCK_SAMPLES: u8 = 6;
/// The most groups in one report.
const RECORDS_MAX: usize = 128;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// A figure is reported again once it has changed by this part of itself.
const DRIFT: u64 = 16;
/// A steady load is averaged over about this many intervals.
const AVERAGED_MAX: f64 = 32.0;
/// A range that grows by less for each request owes its load to the keys that it has.
const INSERTED_BYTES_MIN: u64 = 8;

/// A group's counters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) at: Moment,
    pub(crate) bytes: u64,
    /// Reads and writes since some earlier time.
    pub(crate) requests: u64,
}

/// How the middle of a busy range has moved.
#[derive(Debug)]
enum Trend {
    Unknown,
    /// It has moved `steps` times, always in one direction, and reached `middle` when the range had `bytes`.
    Steady {
        middle: Key,
        bytes: u64,
        direction: Ordering,
        steps: u8,
    },
    /// It has stayed or turned back, so the load is not at one end.
    Spread,
}

impl Trend {
    /// Takes the present middle. A queue is small, and moves on without growing.
    fn after(self, key: &Key, now_bytes: u64, grows: bool, is_small: bool) -> Trend {
        let steady =
            |direction, steps| Trend::Steady { middle: key.clone(), bytes: now_bytes, direction, steps };
        match &self {
            Trend::Unknown if grows || is_small => steady(Ordering::Equal, 0),
            Trend::Steady { middle, bytes, direction, steps } => match key.cmp(middle) {
                // A machine may look for its middle only now and then.
                Ordering::Equal if grows && now_bytes / 2 < *bytes => self,
                moved if moved.is_ne() && moved != direction.reverse() => {
                    steady(moved, steps.saturating_add(1))
                }
                _ => Trend::Spread,
            },
            _ => Trend::Spread,
        }
    }
}

/// Turns the samples of one range into its [`Usage`].
#[derive(Debug)]
pub(crate) struct Gauge {
    last: Sample,
    /// Requests per second, and the number of intervals that this is the mean of.
    load: (f64, f64),
    quiet_since: Option<Moment>,
    /// How many samples in a row have called for a split, and had no key for it.
    stuck_samples: u8,
    trend: Trend,
    /// As last reported.
    pub(crate) usage: Usage,
}

impl Gauge {
    pub(crate) fn new(leader: u32, sample: Sample) -> Gauge {
        let usage = Usage { leader, bytes: sample.bytes, ..Usage::default() };
        Gauge {
            last: sample,
            load: (0.0, 0.0),
            quiet_since: None,
            stuck_samples: 0,
            trend: Trend::Unknown,
            usage,
        }
    }

    /// Leaves out the time since the last sample.
    pub(crate) fn resume(&mut self, sample: Sample) {
        self.last = sample;
    }

    /// Whether the next sample should come with a key to split at.
    pub(crate) fn wants_key(&self, policy: &Policy, sample: Sample) -> bool {
        policy.wants_split(sample.bytes, self.load_after(sample).0.round() as u64)
    }

    /// Takes a sample. Returns whether the usage has changed enough to be reported.
    pub(crate) fn measure(
        &mut self,
        policy: &Policy,
        sample: Sample,
        split_key: Option<Key>,
        merges: bool,
    ) -> bool {
        let smoothed = self.load_after(sample);
        let (bytes, load) = (sample.bytes, smoothed.0.round() as u64);
        let split_key = split_key.filter(|_| policy.wants_split(bytes, load));
        let hindrance = self.watch(policy, sample, load, split_key.as_ref());
        (self.last, self.load) = (sample, smoothed);
        let is_quiet = merges && policy.allows_merged(bytes, load);
        self.quiet_since = is_quiet.then(|| self.quiet_since.unwrap_or(sample.at));
        let has_lasted = self.quiet_since.is_some_and(|since| sample.at.since(since) >= policy.merge_after);
        let stage = if has_lasted { Stage::Quiet } else { Stage::Measured };
        let noise = (smoothed.0 / policy.interval.as_secs_f64().max(0.001) / AVERAGED_MAX).sqrt() as u64;
        let drifts = |old: u64, new: u64, least: u64| old.abs_diff(new) > (old / DRIFT).max(least);
        let is_news = stage != self.usage.stage
            || split_key.is_some() != self.usage.split_key.is_some()
            || hindrance != self.usage.hindrance
            || drifts(self.usage.bytes, bytes, policy.range_bytes_max / 256)
            || drifts(self.usage.load, load, noise.max(1));
        if is_news {
            self.usage = Usage { leader: self.usage.leader, bytes, load, stage, split_key, hindrance };
        }
        is_news
    }

    /// Follows the key to split at, and returns what speaks against a split.
    fn watch(&mut self, policy: &Policy, sample: Sample, load: u64, key: Option<&Key>) -> Option<Hindrance> {
        let is_stuck = key.is_none() && policy.wants_split(sample.bytes, load);
        self.stuck_samples = if is_stuck { self.stuck_samples.saturating_add(1) } else { 0 };
        let trend = std::mem::replace(&mut self.trend, Trend::Unknown);
        if let Some(key) = key.filter(|_| sample.bytes <= policy.range_bytes_max) {
            let grows = sample.bytes.saturating_sub(self.last.bytes) / INSERTED_BYTES_MIN
                > sample.requests.saturating_sub(self.last.requests);
            self.trend = trend.after(key, sample.bytes, grows, sample.bytes < policy.range_bytes_max / 4);
        }
        match self.trend {
            Trend::Steady { steps: 0, .. } => Some(Hindrance::Watched),
            Trend::Steady { .. } => Some(Hindrance::OneEnd),
            _ => (self.stuck_samples >= STUCK_SAMPLES).then_some(Hindrance::NoKey),
        }
    }

    /// The mean follows a real change at once, and otherwise gets steadier with every interval.
    fn load_after(&self, sample: Sample) -> (f64, f64) {
        let (mean, intervals) = self.load;
        let seconds = sample.at.since(self.last.at).as_secs_f64().max(0.001);
        let (counted, expected) = (sample.requests.saturating_sub(self.last.requests) as f64, mean * seconds);
        // Requests that arrive at random vary by the root of their number, and bursts add to that.
        let is_noise = (counted - expected).abs() <= 4.0 * (expected + 1.0).sqrt() + expected / 4.0;
        let intervals = (intervals + 1.0).min(if is_noise { AVERAGED_MAX } else { 1.0 });
        (mean + (counted / seconds - mean) / intervals, intervals)
    }
}

#[derive(Debug)]
struct Led {
    report: GroupReport,
    /// Only under a policy.
    gauge: Option<Gauge>,
    /// Its entry in `Reporter::due`.
    due: Moment,
}

#[derive(Debug)]
pub(crate) struct Reporter {
    node: u32,
    policy: Option<Policy>,
    led: BTreeMap<u64, Led>,
    /// The wrapping sum of their [marks](GroupReport::mark).
    pub(crate) marks: u64,
    /// When to measure each group.
    due: BTreeSet<(Moment, u64)>,
    /// Groups whose keys or members are to be reported. Operations wait for those, so they go first.
    changed: BTreeSet<u64>,
    /// Groups whose figures are to be reported.
    drifted: BTreeSet<u64>,
    in_flight: Vec<u64>,
    /// Groups that the catalog has not taken. They are reported again at `retry_at`.
    refused: Vec<u64>,
    retry_at: Moment,
    /// The last report has failed, so all wait for `retry_at`.
    is_paused: bool,
    /// It shrinks if the engine's limit on payloads is low.
    records_max: usize,
    /// The catalog that has the reports, and its [`recalls`](crate::Catalog::recalls).
    catalog: (u64, u64),
    /// The feature level lets reports have a [`Hindrance`].
    tells_hindrances: bool,
}

impl Reporter {
    pub(crate) fn new(node: u32, policy: Option<Policy>) -> Reporter {
        Reporter {
            node,
            policy,
            led: BTreeMap::new(),
            marks: 0,
            due: BTreeSet::new(),
            changed: BTreeSet::new(),
            drifted: BTreeSet::new(),
            in_flight: Vec::new(),
            refused: Vec::new(),
            retry_at: Moment(0),
            is_paused: false,
            records_max: RECORDS_MAX,
            catalog: (0, 0),
            tells_hindrances: false,
        }
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = u64> {
        self.led.keys().copied()
    }

    pub(crate) fn report(&self, group: u64) -> Option<&GroupReport> {
        self.led.get(&group).map(|led| &led.report)
    }

    /// Sets the report of a group that this node leads, or withdraws it.
    pub(crate) fn set(&mut self, group: u64, inspected: Option<(GroupReport, Sample)>) {
        let is_outdated =
            self.led.get(&group).is_some_and(|led| led.gauge.is_some() != self.policy.is_some());
        if !is_outdated && self.report(group) == inspected.as_ref().map(|(report, _)| report) {
            return;
        }
        let before = self.led.remove(&group).inspect(|led| _ = self.due.remove(&(led.due, group)));
        self.marks = self.marks.wrapping_sub(before.as_ref().map_or(0, |led| led.report.mark(group)));
        let Some((report, sample)) = inspected else { return };
        self.marks = self.marks.wrapping_add(report.mark(group));
        let kept =
            before.filter(|led| led.report.record.has_range_of(&report.record)).and_then(|led| led.gauge);
        // A merge fills the log with entries that are no load, so the count begins anew with every change.
        let gauge = kept.map_or_else(|| Gauge::new(self.node, sample), |kept| Gauge { last: sample, ..kept });
        let due = self.policy.as_ref().map_or(Moment::NEVER, |policy| sample.at.after(policy.interval));
        self.due.extend((self.policy.is_some() && report.is_settled).then_some((due, group)));
        self.led.insert(group, Led { report, gauge: self.policy.is_some().then_some(gauge), due });
        self.changed.insert(group);
    }

    /// If this turns the policy on, each group must be [set](Reporter::set) again.
    pub(crate) fn set_policy(&mut self, now: Moment, policy: Option<Policy>) {
        let latest = policy.as_ref().map(|policy| now.after(policy.interval));
        for (due, group) in std::mem::take(&mut self.due) {
            let due = latest.map(|latest| latest.min(due));
            self.due.extend(due.map(|due| (due, group)));
            self.led.entry(group).and_modify(|led| led.due = due.unwrap_or(Moment::NEVER));
        }
        if policy.is_none() {
            self.drifted
                .extend(self.led.iter_mut().filter_map(|(group, led)| led.gauge.take().map(|_| *group)));
        }
        self.policy = policy;
    }

    /// Reports all groups again if the catalog is another one, or asks for that.
    pub(crate) fn set_catalog(&mut self, group: u64, recalls: u64) {
        if std::mem::replace(&mut self.catalog, (group, recalls)) != (group, recalls) {
            self.drifted.extend(self.led.keys());
        }
    }

    pub(crate) fn set_level(&mut self, level: u16) {
        if !self.tells_hindrances && level >= crate::LEVEL_WITH_PROMPT_REPAIRS {
            self.tells_hindrances = true;
            self.drifted.extend(self.led.keys());
        }
    }

    /// The next group to measure. Its result goes to [`Reporter::on_sample`].
    pub(crate) fn poll_due(&mut self, now: Moment) -> Option<u64> {
        let (_, group) = *self.due.first().filter(|(due, _)| *due <= now)?;
        self.due.pop_first();
        self.led.entry(group).and_modify(|led| led.due = Moment::NEVER);
        Some(group)
    }

    pub(crate) fn wants_key(&self, group: u64, sample: Sample) -> bool {
        let gauge = self.led.get(&group).and_then(|led| led.gauge.as_ref());
        gauge.zip(self.policy.as_ref()).is_some_and(|(gauge, policy)| gauge.wants_key(policy, sample))
    }

    /// Takes a measurement; `None` if it has failed.
    pub(crate) fn on_sample(
        &mut self,
        now: Moment,
        group: u64,
        sample: Option<Sample>,
        split_key: Option<Key>,
    ) {
        // A group that has changed meanwhile is due at another time.
        let led = self.led.get_mut(&group).filter(|led| led.due == Moment::NEVER);
        let (Some(Led { report, gauge: Some(gauge), due }), Some(policy)) = (led, &self.policy) else {
            return;
        };
        *due = now.after(policy.interval);
        self.due.insert((*due, group));
        let (Some(sample @ Sample { bytes, .. }), keys) = (sample, report.record.range()) else { return };
        let split_key = split_key.filter(|key| keys.as_ref().is_some_and(|keys| keys.splits_at(key)));
        if gauge.measure(policy, sample, split_key, report.merges) {
            self.drifted.insert(group);
        }
        if gauge.stuck_samples == STUCK_SAMPLES && bytes > policy.range_bytes_max {
            tracing::warn!(
                group,
                bytes,
                "the range is over the policy's limit, but cannot split: `split_key` returns none, or one that equals the range's start in \
                 its first 240 bytes, beyond which only ordered rows at feature level 8 can split. Use smaller partitions or shorter \
                 common prefixes"
            );
        }
    }

    /// Whether a report waits or is on its way.
    pub(crate) fn is_behind(&self) -> bool {
        !(self.changed.is_empty() && self.drifted.is_empty() && self.in_flight.is_empty())
    }

    /// The next report for the catalog. Its reply goes to [`Reporter::on_reply`].
    pub(crate) fn poll_report(&mut self, now: Moment) -> Option<Update> {
        if now >= self.retry_at {
            self.changed.extend(self.refused.drain(..));
            self.is_paused = false;
        }
        if self.is_paused || !self.in_flight.is_empty() {
            return None;
        }
        let mut update = Update { is_report: true, ..Update::default() };
        while update.groups.len() < self.records_max
            && let Some(group) = self.changed.pop_first().or_else(|| self.drifted.pop_first())
        {
            if let Some(Led { report, gauge, .. }) = self.led.get(&group).filter(|led| led.report.is_settled)
            {
                let record = update.groups.entry(group).or_insert_with(|| report.record.clone());
                record.usage = gauge.as_ref().map(|Gauge { usage, .. }| Usage {
                    hindrance: usage.hindrance.filter(|_| self.tells_hindrances),
                    ..usage.clone()
                });
            }
        }
        self.in_flight.extend(update.groups.keys());
        (!self.in_flight.is_empty()).then_some(update)
    }

    /// Takes the groups that the catalog wants again, or whether the report was too large if it has failed.
    pub(crate) fn on_reply(&mut self, now: Moment, reply: Result<Vec<u64>, bool>) {
        let sent = std::mem::take(&mut self.in_flight);
        if reply == Err(true) {
            self.records_max = self.records_max.div_ceil(2);
        }
        self.is_paused = reply.is_err();
        if self.refused.is_empty() || self.is_paused {
            self.retry_at = now.after(RETRY_PAUSE);
        }
        self.refused.extend(reply.unwrap_or(sent));
    }
}
