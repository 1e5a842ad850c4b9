//! How `tune` chooses: screen every candidate briefly, then test only the best one on fresh runs.
//!
//! The best of eight noisy figures is biased upwards, so the screening never counts as evidence.

use anyhow::Result;

use super::candidates::CandidateSettings;
use crate::compare::pairs::Pairs;
use crate::results::Figure;
use crate::stats::{self, Interval, LOOKS};

const SCREENING_PAIRS: usize = 6;
/// No further candidate is screened after this share of the time.
const SCREENING_SHARE: f64 = 0.6;

/// Runs a candidate (side 1) against the defaults (side 0).
pub(super) trait Testbed {
    /// Starts new clusters for both sides.
    fn begin(&mut self, candidate: &CandidateSettings) -> Result<()>;
    /// As [`crate::compare::pairs::Measure`].
    fn measure(&mut self, side: usize) -> Result<f64>;
    /// Stops both sides. Returns what disqualifies the candidate, if anything.
    fn end(&mut self, is_final: bool) -> Result<Option<Disqualification>>;
    /// The share of the time budget that will be used after this many more pairs.
    fn used_after(&self, pairs: usize) -> f64;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disqualification {
    MissesLimit,
    Void,
}

impl Disqualification {
    pub(super) fn describe(self) -> &'static str {
        match self {
            Disqualification::MissesLimit => "misses the limit",
            Disqualification::Void => "is void",
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct CandidateResult {
    pub(super) candidate: CandidateSettings,
    /// The change in the figure from the defaults to the candidate.
    pub(super) change: Interval,
    pub(super) pairs: usize,
    pub(super) flaw: Option<Disqualification>,
}

pub(super) struct Selection {
    pub(super) figure: Figure,
    seed: u64,
    /// The best first.
    pub(super) screened: Vec<CandidateResult>,
    pub(super) confirmation: Option<CandidateResult>,
    pub(super) is_out_of_time: bool,
}

impl Selection {
    pub(super) fn new(figure: Figure, seed: u64) -> Selection {
        Selection { figure, seed, screened: Vec::new(), confirmation: None, is_out_of_time: false }
    }

    pub(super) fn run(
        &mut self,
        testbed: &mut dyn Testbed,
        candidates: &[CandidateSettings],
        most: usize,
    ) -> Result<()> {
        candidates.iter().take(most).try_for_each(|candidate| self.screen(testbed, candidate))?;
        if let Some(combined) = self.combination().filter(|_| self.screened.len() < most) {
            self.screen(testbed, &combined)?;
        }
        let Some(candidate) = self.promising().next().cloned() else { return Ok(()) };
        testbed.begin(&candidate)?;
        let (mut pairs, figure) = (Pairs::new(!self.seed), self.figure);
        let most = LOOKS.into_iter().rfind(|look| testbed.used_after(*look) <= 1.0).unwrap_or(0);
        self.is_out_of_time |= most == 0;
        pairs.decide(most, &mut |side| testbed.measure(side), &|change| {
            figure.gain(change).clears_margin().is_some()
        })?;
        let flaw = testbed.end(true)?;
        self.confirmation =
            Some(CandidateResult { candidate, change: pairs.interval(), pairs: pairs.judged(), flaw });
        Ok(())
    }

    fn screen(&mut self, testbed: &mut dyn Testbed, candidate: &CandidateSettings) -> Result<()> {
        if !self.screened.is_empty() && testbed.used_after(SCREENING_PAIRS) > SCREENING_SHARE {
            self.is_out_of_time = true;
            return Ok(());
        }
        testbed.begin(candidate)?;
        let mut pairs = Pairs::new(self.seed.wrapping_add(self.screened.len() as u64));
        (0..SCREENING_PAIRS).try_for_each(|_| pairs.measure(&mut |side| testbed.measure(side)))?;
        let (candidate, flaw) = (candidate.clone(), testbed.end(false)?);
        self.screened.push(CandidateResult {
            candidate,
            change: pairs.interval(),
            pairs: pairs.judged(),
            flaw,
        });
        let gain = |trial: &CandidateResult| self.figure.gain(trial.change).estimate;
        self.screened.sort_by(|a, b| gain(b).total_cmp(&gain(a)));
        Ok(())
    }

    /// Combines the promising candidates. A single one is paired with the runner-up, which may help only in combination.
    fn combination(&self) -> Option<CandidateSettings> {
        let (best, screened) =
            (self.promising().next()?, || self.screened.iter().map(|trial| &trial.candidate));
        let pairs = screened().map(|other| CandidateSettings::combine([best, other].into_iter()));
        std::iter::once(CandidateSettings::combine(self.promising()))
            .chain(pairs)
            .find(|new| screened().all(|old| old != new))
    }

    fn promising(&self) -> impl Iterator<Item = &CandidateSettings> {
        let is_promising = |trial: &&CandidateResult| {
            trial.flaw.is_none() && stats::exceeds_margin(self.figure.gain(trial.change).estimate)
        };
        self.screened.iter().filter(is_promising).map(|trial| &trial.candidate)
    }

    pub(super) fn recommended(&self) -> Option<&CandidateSettings> {
        let trial = self.confirmation.as_ref()?;
        (trial.flaw.is_none() && self.figure.gain(trial.change).clears_margin() == Some(true))
            .then_some(&trial.candidate)
    }
}

#[cfg(test)]
mod tests {
    use logdrive_shard::Random;

    use super::*;
    use crate::cli::TuningGoal;

    /// Each named setting scales the figure; every round is off by up to 15 %.
    struct SimulatedTestbed<'a> {
        effects: &'a [(&'a str, f64)],
        factor: f64,
        noise: Random,
        rounds: usize,
        budget: usize,
    }

    impl Testbed for SimulatedTestbed<'_> {
        fn begin(&mut self, candidate: &CandidateSettings) -> Result<()> {
            let applies = |setting: &str| candidate.name().split(' ').any(|set| set == setting);
            self.factor =
                self.effects.iter().filter(|effect| applies(effect.0)).map(|effect| effect.1).product();
            Ok(())
        }
        fn measure(&mut self, side: usize) -> Result<f64> {
            self.rounds += 1;
            Ok([1.0, self.factor][side] * (850 + self.noise.below(300)) as f64)
        }
        fn end(&mut self, _: bool) -> Result<Option<Disqualification>> {
            Ok(None)
        }
        fn used_after(&self, pairs: usize) -> f64 {
            (self.rounds + 2 * pairs) as f64 / self.budget as f64
        }
    }

    fn choice(figure: Figure, effects: &[(&str, f64)], budget: usize, seed: u64) -> Option<String> {
        let mut model =
            SimulatedTestbed { effects, factor: 1.0, noise: Random::new(seed << 20), rounds: 0, budget };
        let mut selection = Selection::new(figure, seed);
        selection.run(&mut model, &CandidateSettings::list(TuningGoal::Throughput, 8, true), 8).unwrap();
        assert!(model.rounds <= budget && selection.screened.len() <= 8);
        selection.recommended().map(CandidateSettings::name)
    }

    #[test]
    fn noise_and_small_gains_keep_the_defaults() {
        assert!((1..200).all(|seed| choice(Figure::Throughput, &[("cores=4", 1.02)], 250, seed).is_none()));
    }

    #[test]
    fn gains_are_combined_and_lower_latency_is_better() {
        let effects = [("writes_in_flight=1", 1.5), ("cores=4", 1.5), ("pin_from=0", 0.6)];
        let best = choice(Figure::Throughput, &effects, 250, 1).unwrap();
        assert!(
            best.contains("writes_in_flight=1 ") && best.contains("cores=4") && !best.contains("pin"),
            "{best}"
        );
        let best = choice(Figure::P99, &effects, 250, 1).unwrap();
        assert!(best.contains("pin_from=0") && !best.contains("cores"), "{best}");
    }

    #[test]
    fn no_recommendation_without_time_to_confirm() {
        assert_eq!(choice(Figure::Throughput, &[("writes_in_flight=1", 3.0)], 25, 1), None);
    }
}
