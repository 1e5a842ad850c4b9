//! Pairs of rounds in random order, evaluated only at the pair counts in [`LOOKS`].

use anyhow::Result;
use logdrive_shard::Random;

use crate::stats::{self, Interval, LOOKS};

/// Measures a round of side 0 (old) or 1 (new) and returns its figure.
pub(crate) type Measure<'a> = dyn FnMut(usize) -> Result<f64> + 'a;

pub(crate) struct Pairs {
    random: Random,
    /// The logarithms of new over old.
    pub(crate) ratios: Vec<f64>,
}

impl Pairs {
    pub(crate) fn new(seed: u64) -> Pairs {
        Pairs { random: Random::new(seed), ratios: Vec::new() }
    }

    /// If the sides are equal, the random order makes each ratio's sign random despite any drift. That is all the test assumes.
    pub(crate) fn measure(&mut self, measure: &mut Measure<'_>) -> Result<()> {
        let (first, mut figures) = (self.random.below(2) as usize, [0.0; 2]);
        for side in [first, 1 - first] {
            figures[side] = measure(side)?;
        }
        self.ratios.push(stats::log(figures[1]) - stats::log(figures[0]));
        Ok(())
    }

    /// Measures until a look is decisive or `pairs_max` are reached.
    pub(crate) fn decide(
        &mut self,
        pairs_max: usize,
        measure: &mut Measure<'_>,
        is_decisive: &dyn Fn(Interval) -> bool,
    ) -> Result<()> {
        while self.ratios.len() < pairs_max {
            self.measure(measure)?;
            if LOOKS.contains(&self.ratios.len()) && is_decisive(self.interval()) {
                break;
            }
        }
        Ok(())
    }

    /// The pairs up to the last look. Judging the later ones too would add a look that the confidence does not cover.
    pub(crate) fn judged(&self) -> usize {
        LOOKS.into_iter().rfind(|look| *look <= self.ratios.len()).unwrap_or(self.ratios.len())
    }

    pub(crate) fn interval(&self) -> Interval {
        Interval::paired(&self.ratios[..self.judged()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::Verdict;

    fn recordings() -> impl Iterator<Item = Vec<f64>> {
        include_str!("../../tests/fixtures/noise.txt").split("\n\n").map(|series| {
            let lines = series.lines().filter(|line| !line.starts_with('#'));
            lines.flat_map(str::split_whitespace).map(|rate| rate.parse().unwrap()).collect()
        })
    }

    /// Replays consecutive rounds 1,000 times from a random start, with the new side's figures scaled by `factor`. Counts the verdicts
    /// better, worse, equal and cannot tell.
    fn replay(rounds: &[f64], factor: f64) -> [usize; 4] {
        let verdict = |seed: u64| {
            let mut noise =
                rounds.iter().cycle().skip(Random::new(!seed).below(rounds.len() as u64) as usize);
            let mut pairs = Pairs::new(seed);
            let mut measure = |side: usize| Ok(noise.next().unwrap() * [1.0, factor][side]);
            pairs.decide(40, &mut measure, &|interval| interval.verdict() != Verdict::CannotTell).unwrap();
            pairs.interval().verdict()
        };
        let verdicts: Vec<Verdict> = (0..1000).map(verdict).collect();
        let kinds = [Verdict::Better, Verdict::Worse, Verdict::Equal, Verdict::CannotTell];
        let tally = kinds.map(|kind| verdicts.iter().filter(|verdict| **verdict == kind).count());
        println!("{} rounds x {factor}: {kinds:?} {tally:?}", rounds.len());
        tally
    }

    #[test]
    #[ignore = "long"]
    fn recorded_noise_gives_at_most_one_percent_wrong_verdicts() {
        for [better, worse, ..] in recordings().map(|rounds| replay(&rounds, 1.0)) {
            assert!(better + worse <= 10);
        }
    }

    #[test]
    #[ignore = "long"]
    fn a_slowdown_of_ten_percent_is_found_in_recorded_noise() {
        for [better, worse, equal, _] in recordings().map(|rounds| replay(&rounds, 0.9)) {
            assert!(better + equal <= 10 && worse >= 900);
        }
    }
}
