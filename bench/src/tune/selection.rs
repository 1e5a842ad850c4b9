//! How `tune` chooses: try one change after another on the best settings so far, then test the result against the start on fresh runs.
//!
//! A search picks lucky figures, so the screening never counts as evidence.

#[cfg(test)]
mod tests;

use anyhow::Result;

use super::candidates::{Change, Room};
use super::knobs::Settings;
use crate::compare::pairs::Pairs;
use crate::results::Figure;
use crate::stats::{self, Interval, LOOKS};

/// The pair counts after which a screening may end: if the change is clearly worse, if it is not close, and in any case.
const SCREENING_PAIRS: [usize; 3] = [3, 6, 12];
/// No further candidate is screened after this share of the time.
const SCREENING_SHARE: f64 = 0.8;
/// The share of the time that one screening may spend on rounds without snapshots.
const PATIENCE_SHARE: f64 = 0.1;

/// Runs a candidate (side 1) against a baseline (side 0).
pub(super) trait Testbed {
    /// Starts new clusters for both sides. Returns false if the candidate's does not start.
    fn begin(&mut self, sides: [Settings; 2]) -> Result<bool>;
    fn measure(&mut self, side: usize) -> Result<Round>;
    /// Leaves a side's last round out of the results.
    fn discard(&mut self, side: usize);
    /// Stops both sides.
    fn end(&mut self, is_final: bool) -> Result<()>;
    /// The share of the time budget that will be used after this many more pairs.
    fn used_after(&self, pairs: usize) -> f64;
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Round {
    pub(super) value: f64,
    pub(super) has_snapshots: bool,
    pub(super) misses_limit: bool,
    pub(super) is_void: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disqualification {
    MissesLimit,
    Void,
    NoSnapshots,
    DoesNotStart,
}

impl Disqualification {
    pub(super) fn describe(self) -> &'static str {
        match self {
            Disqualification::MissesLimit => "misses the limit",
            Disqualification::Void => "is void",
            Disqualification::NoSnapshots => "lacks snapshots",
            Disqualification::DoesNotStart => "does not start",
        }
    }
}

/// A candidate against a baseline.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    pub(super) sides: [Settings; 2],
    /// Each side's median figure, or NaN.
    pub(super) medians: [f64; 2],
    /// The change in the figure from the baseline to the candidate.
    pub(super) change: Interval,
    pub(super) pairs: usize,
    pub(super) flaw: Option<Disqualification>,
    /// The search went on from the candidate.
    pub(super) is_kept: bool,
}

impl Trial {
    pub(super) fn name(&self) -> String {
        self.sides[1].describe_changes_from(&self.sides[0])
    }

    /// The log ratio of the medians. It is positive if the candidate is better, whatever the figure.
    pub(super) fn gain(&self, figure: Figure) -> f64 {
        if self.pairs == 0 {
            return f64::NAN;
        }
        let [theirs, ours] = self.medians.map(stats::log);
        if figure == Figure::Throughput { ours - theirs } else { theirs - ours }
    }
}

/// The rounds of a trial in progress.
struct Rounds<'a> {
    testbed: &'a mut dyn Testbed,
    sides: [Settings; 2],
    /// The share of the budget at which the wait for snapshots ends.
    patience: f64,
    rounds: [Vec<Round>; 2],
    pairs: Pairs,
    flaw: Option<Disqualification>,
}

impl<'a> Rounds<'a> {
    fn begin(testbed: &'a mut dyn Testbed, sides: [Settings; 2], seed: u64) -> Result<Rounds<'a>> {
        let flaw = (!testbed.begin(sides)?).then_some(Disqualification::DoesNotStart);
        Ok(Rounds {
            testbed,
            sides,
            patience: 1.0,
            rounds: Default::default(),
            pairs: Pairs::new(seed),
            flaw,
        })
    }

    /// Measures until there are this many pairs. Returns false if that cannot be done.
    ///
    /// A cluster that has not begun its snapshots yet looks faster than it is. So if the sides differ in their snapshot settings, a round
    /// without a snapshot is repeated.
    fn extend_to(&mut self, count: usize) -> Result<bool> {
        let Rounds { testbed, sides, patience, rounds, pairs, flaw } = self;
        let needs_snapshots = sides[0].differ_in_snapshots(&sides[1]);
        while flaw.is_none() && pairs.ratios.len() < count {
            pairs.measure(&mut |side| {
                while flaw.is_none() {
                    let round = testbed.measure(side)?;
                    if round.has_snapshots || !needs_snapshots {
                        rounds[side].push(round);
                        return Ok(round.value);
                    }
                    testbed.discard(side);
                    *flaw = (testbed.used_after(1) > *patience).then_some(Disqualification::NoSnapshots);
                }
                Ok(f64::NAN)
            })?;
            if flaw.is_some() {
                pairs.ratios.pop();
            }
        }
        Ok(flaw.is_none())
    }

    fn mostly(&self, side: usize, holds: fn(&Round) -> bool) -> bool {
        self.rounds[side].iter().filter(|round| holds(round)).count() * 2 > self.rounds[side].len()
    }

    /// Judges the first `pairs` pairs.
    fn end(self, pairs: usize, is_final: bool) -> Result<Trial> {
        self.testbed.end(is_final)?;
        let flaws = [
            ((0..2).any(|side| self.mostly(side, |round| round.is_void)), Disqualification::Void),
            (self.mostly(1, |round| round.misses_limit), Disqualification::MissesLimit),
        ];
        let median = |rounds: &Vec<Round>| stats::median(rounds.iter().map(|round| round.value).collect());
        Ok(Trial {
            sides: self.sides,
            medians: self.rounds.each_ref().map(median),
            change: Interval::paired(&self.pairs.ratios[..pairs]),
            pairs,
            flaw: self.flaw.or(flaws.into_iter().find(|flaw| flaw.0).map(|flaw| flaw.1)),
            is_kept: false,
        })
    }
}

pub(super) struct Selection {
    pub(super) figure: Figure,
    pub(super) start: Settings,
    seed: u64,
    /// In the order in which they were tried.
    pub(super) screened: Vec<Trial>,
    pub(super) confirmation: Option<Trial>,
    pub(super) is_out_of_time: bool,
}

impl Selection {
    pub(super) fn new(figure: Figure, start: Settings, seed: u64) -> Selection {
        Selection { figure, start, seed, screened: Vec::new(), confirmation: None, is_out_of_time: false }
    }

    /// Screens at most `most` candidates.
    pub(super) fn run(
        &mut self,
        testbed: &mut dyn Testbed,
        changes: &[Change],
        room: Room,
        most: usize,
    ) -> Result<()> {
        // A change may help only together with a later one, so there is a second pass.
        let mut unjudged = Vec::new();
        for (turn, change) in changes.iter().chain(changes).enumerate() {
            let best = self.last_kept().map_or(self.start, |trial| trial.sides[1]);
            let is_new = |new: &Settings| {
                *new != self.start && self.screened.iter().all(|trial| trial.sides[1] != *new)
            };
            let candidate = room.apply(best, change).filter(is_new);
            let Some(candidate) = candidate.filter(|_| !unjudged.contains(&change)) else { continue };
            let is_late =
                testbed.used_after(SCREENING_PAIRS[1]) > SCREENING_SHARE && !self.screened.is_empty();
            if is_late || self.screened.len() >= most {
                self.is_out_of_time = is_late && turn < changes.len() && self.screened.len() < most;
                break;
            }
            let trial = self.screen(testbed, [best, candidate])?;
            if matches!(trial.flaw, Some(Disqualification::NoSnapshots | Disqualification::DoesNotStart)) {
                unjudged.push(change);
            }
            self.screened.push(trial);
        }
        if let Some(best) = self.last_kept().filter(|trial| trial.flaw.is_none()) {
            self.confirmation = Some(self.confirm(testbed, best.sides[1])?);
        }
        Ok(())
    }

    fn last_kept(&self) -> Option<&Trial> {
        self.screened.iter().rfind(|trial| trial.is_kept)
    }

    fn screen(&self, testbed: &mut dyn Testbed, sides: [Settings; 2]) -> Result<Trial> {
        let mut rounds = Rounds::begin(testbed, sides, self.seed.wrapping_add(self.screened.len() as u64))?;
        rounds.patience = (rounds.testbed.used_after(SCREENING_PAIRS[1]) + PATIENCE_SHARE).min(1.0);
        let gain = |ratios: &[f64]| self.figure.gain(Interval::paired(ratios)).estimate;
        for count in SCREENING_PAIRS {
            if !rounds.extend_to(count)? {
                break;
            }
            let ratios = &rounds.pairs.ratios;
            let all = |sign: f64| ratios.chunks(1).all(|ratio| stats::exceeds_margin(sign * gain(ratio)));
            let is_late = rounds.testbed.used_after(count) > SCREENING_SHARE;
            // A gain of under half the margin is not close.
            if all(-1.0)
                || count > SCREENING_PAIRS[0]
                    && (all(1.0) || !stats::exceeds_margin(2.0 * gain(ratios)) || is_late)
            {
                break;
            }
        }
        let (pairs, baseline_misses) =
            (rounds.pairs.ratios.len(), rounds.mostly(0, |round| round.misses_limit));
        let trial = rounds.end(pairs, false)?;
        // Bad settings may need several steps to reach the limit.
        let is_able = trial.flaw.is_none_or(|flaw| flaw == Disqualification::MissesLimit && baseline_misses);
        let gains = [self.figure.gain(trial.change).estimate, trial.gain(self.figure)];
        Ok(Trial { is_kept: is_able && gains.into_iter().all(stats::exceeds_margin), ..trial })
    }

    fn confirm(&mut self, testbed: &mut dyn Testbed, best: Settings) -> Result<Trial> {
        let mut rounds = Rounds::begin(testbed, [self.start, best], !self.seed)?;
        let mut judged = 0;
        for look in LOOKS {
            if rounds.testbed.used_after(look - judged) > 1.0 || !rounds.extend_to(look)? {
                break;
            }
            judged = look;
            if self.figure.gain(rounds.pairs.interval()).clears_margin().is_some() {
                break;
            }
        }
        self.is_out_of_time |= judged == 0;
        rounds.end(judged, true)
    }

    /// The trial that confirmed better settings.
    pub(super) fn recommended(&self) -> Option<&Trial> {
        let is_clear = |trial: &&Trial| self.figure.gain(trial.change).clears_margin() == Some(true);
        self.confirmation.as_ref().filter(|trial| trial.flaw.is_none()).filter(is_clear)
    }
}
