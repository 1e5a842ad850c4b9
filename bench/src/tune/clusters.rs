//! The two real clusters on which `tune` measures a candidate against the best settings so far.

use anyhow::Result;

use super::knobs::Settings;
use super::selection::{Round, Testbed};
use crate::compare::side::{LaunchMode, Side};
use crate::directory::DataDir;
use crate::latency::LatencyLimit;
use crate::progress::ProgressDisplay;
use crate::results::{Figure, Point, Results, Run};
use crate::{child, clock, signals};

/// Short unmeasured rounds. Under a limit, they also find the client count.
const WARMUP_ROUNDS: u32 = 4;
/// The client count is steered towards this fraction of the limit, so that most rounds meet it.
const LIMIT_AIM: f64 = 0.8;
const CLIENTS_MAX: f64 = 32_768.0;
/// A round's wall time: a factor on its measured time, plus seconds to drain.
const ROUND_OVERHEAD: (f64, f64) = (1.15, 0.05);

pub(super) struct Clusters<'a> {
    pub(super) directory: &'a DataDir,
    pub(super) options: &'a [String],
    /// Such nodes take no snapshots, so no round waits for one.
    pub(super) is_on_disk: bool,
    pub(super) figure: Figure,
    pub(super) limit: Option<LatencyLimit>,
    pub(super) round_seconds: f64,
    pub(super) budget_seconds: f64,
    pub(super) started: u64,
    /// The clients of each side.
    pub(super) clients: [u32; 2],
    pub(super) sides: Vec<Side>,
    pub(super) results: &'a mut Results,
    pub(super) progress: ProgressDisplay,
}

impl Clusters<'_> {
    /// A round and its figure. For throughput under a limit, each side gets as many clients as it can serve within the limit
    /// (as with fio's `latency_target`), and a round that exceeds the limit is discounted in proportion.
    fn round(&mut self, side: usize, seconds: f64) -> Result<(Run, f64)> {
        let run = self.sides[side].measure(seconds, Some(self.clients[side]))?;
        let mut value = self.figure.of(&run);
        if let Some(limit) = self.limit.filter(|_| self.figure == Figure::Throughput) {
            let headroom = limit.micros / Figure::Latency(limit.percentile).of(&run);
            self.clients[side] = steer(self.clients[side], headroom);
            value *= headroom.min(1.0);
        }
        self.progress.advance(self.used_after(0));
        self.progress.status(&format!("{}: {}", self.sides[side].point.label, run.line()));
        Ok((run, value))
    }
}

pub(super) fn has_snapshots(run: &Run) -> bool {
    run.nodes.iter().any(|node| node.snapshots > 0)
}

/// The next round's client count; `headroom` is the limit divided by the last latency. Backing off faster than growing keeps
/// most rounds within the limit despite noise.
fn steer(clients: u32, headroom: f64) -> u32 {
    let (clients, factor) = (f64::from(clients), headroom * LIMIT_AIM);
    let next =
        if factor > 1.0 { (clients * factor.cbrt().min(2.0)).ceil() } else { clients * factor.max(0.25) };
    next.clamp(1.0, CLIENTS_MAX) as u32
}

impl Testbed for Clusters<'_> {
    fn begin(&mut self, sides: [Settings; 2]) -> Result<bool> {
        self.progress.status(&format!("starting {}", sides[1].name()));
        self.directory.clear()?;
        for (settings, place) in sides.iter().zip(["baseline", "candidate"]) {
            let (options, place) =
                ([self.options, &settings.options()].concat(), self.directory.path().join(place));
            match Side::start(&settings.name(), &child::this_program(), LaunchMode::Worker, &options, place) {
                Ok(side) => self.sides.push(side),
                Err(error) if self.sides.is_empty() || signals::interrupted() => return Err(error),
                // The logs of many cores may not fit on the disk, for example.
                Err(error) => {
                    self.results.warn(format!("a candidate did not start: {error:#}"));
                    return Ok(false);
                }
            }
        }
        self.clients[1] = self.clients[0];
        let seconds = self.round_seconds / f64::from(WARMUP_ROUNDS);
        (0..2 * WARMUP_ROUNDS as usize).try_for_each(|round| self.round(round % 2, seconds).map(drop))?;
        Ok(true)
    }

    fn measure(&mut self, side: usize) -> Result<Round> {
        let (run, value) = self.round(side, self.round_seconds)?;
        let misses = |limit: LatencyLimit| Figure::Latency(limit.percentile).of(&run) > limit.micros;
        let (has_snapshots, misses_limit) =
            (self.is_on_disk || has_snapshots(&run), self.limit.is_some_and(misses));
        let round = Round { value, has_snapshots, misses_limit, is_void: run.void || run.totals.failed > 0 };
        self.sides[side].point.runs.push(run);
        Ok(round)
    }

    fn discard(&mut self, side: usize) {
        self.sides[side].point.runs.pop();
    }

    fn end(&mut self, is_final: bool) -> Result<()> {
        self.sides.iter_mut().try_for_each(Side::finish)?;
        if let [baseline, candidate] = &self.sides[..]
            && self.sides.iter().all(|side| !side.point.runs.is_empty())
        {
            let [theirs, ours] =
                [baseline, candidate].map(|side| self.figure.show(side.point.median(self.figure)));
            self.progress
                .say(&format!("{}: {} {ours}, against {theirs}", candidate.point.label, self.figure));
        }
        for Side { point, .. } in self.sides.drain(..) {
            let name = if is_final { format!("fresh: {}", point.label) } else { point.label };
            // The machine drifts, so a candidate can be compared only with the rounds that ran beside it. Those get a row of their own.
            let earlier =
                self.results.points.iter().filter(|known| known.label.split(" (").next() == Some(&name));
            let label = match earlier.count() {
                0 => name,
                earlier => format!("{name} ({})", earlier + 1),
            };
            self.results.add(Point { series: label.clone(), label, ..point });
        }
        Ok(())
    }

    fn used_after(&self, pairs: usize) -> f64 {
        let round = self.round_seconds * ROUND_OVERHEAD.0 + ROUND_OVERHEAD.1;
        (clock::since(self.started).as_secs_f64() + 2.0 * pairs as f64 * round) / self.budget_seconds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_count_converges_below_limit_despite_noise() {
        // Without noise, 200 clients would just meet the limit.
        let (mut random, mut clients, mut held) = (logdrive_shard::Random::new(1), 1024, 0);
        for round in 0..100 {
            let headroom = 200.0 / f64::from(clients) * 100.0 / (60 + random.below(80)) as f64;
            held += u32::from(headroom >= 1.0);
            clients = steer(clients, headroom);
            assert!(round < WARMUP_ROUNDS || (100..250).contains(&clients), "{clients}");
        }
        assert!(held >= 80, "{held}");
    }
}
