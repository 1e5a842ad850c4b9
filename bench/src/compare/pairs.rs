//! Pairs of rounds in random order, judged only at fixed looks.

use anyhow::Result;
use logdrive_shard::Random;

use crate::stats::{self, Interval, LOOKS};

/// Measures a round of side 0 (old) or 1 (new) and returns its figure; `None` if the round is void.
pub(crate) type Measure<'a> = dyn FnMut(usize) -> Result<Option<f64>> + 'a;

pub(crate) struct Pairs {
    random: Random,
    /// The logarithms of new over old.
    pub(crate) ratios: Vec<f64>,
    /// Pairs that were dropped because a round was void.
    pub(crate) void: usize,
}

impl Pairs {
    pub(crate) fn new(seed: u64) -> Pairs {
        Pairs { random: Random::new(seed), ratios: Vec::new(), void: 0 }
    }

    /// The coin makes a ratio's sign random if the sides are equal, however the machine drifts. The test needs no more than that.
    pub(crate) fn measure(&mut self, measure: &mut Measure<'_>) -> Result<()> {
        let (first, mut figures) = (self.random.below(2) as usize, [None; 2]);
        for side in [first, 1 - first] {
            figures[side] = measure(side)?;
        }
        match figures {
            [Some(old), Some(new)] => self.ratios.push(stats::log(new) - stats::log(old)),
            _ => self.void += 1,
        }
        Ok(())
    }

    /// Measures until a look is decisive or `pairs_max` are reached. Gives up if most pairs are void.
    pub(crate) fn decide(
        &mut self,
        pairs_max: usize,
        measure: &mut Measure<'_>,
        is_decisive: &dyn Fn(Interval) -> bool,
    ) -> Result<()> {
        while self.ratios.len() < pairs_max && self.void < self.ratios.len().max(LOOKS[0]) {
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

    /// Replays consecutive recorded rounds from a random start, with the new side's figures scaled by `factor`.
    fn replay(factor: f64, replays: u64) -> Vec<Verdict> {
        let recorded =
            include_str!("../../tests/fixtures/noise.txt").lines().filter(|line| !line.starts_with('#'));
        let rounds: Vec<f64> =
            recorded.flat_map(str::split_whitespace).map(|rate| rate.parse().unwrap()).collect();
        let verdict = |seed: u64| {
            let mut noise =
                rounds.iter().cycle().skip(Random::new(!seed).below(rounds.len() as u64) as usize);
            let mut pairs = Pairs::new(seed);
            let mut measure = |side: usize| Ok(noise.next().map(|rate| rate * [1.0, factor][side]));
            pairs.decide(40, &mut measure, &|interval| interval.verdict() != Verdict::CannotTell).unwrap();
            pairs.interval().verdict()
        };
        (0..replays).map(verdict).collect()
    }

    /// Better, worse, equal, cannot tell.
    fn tally(verdicts: &[Verdict]) -> [usize; 4] {
        let kinds = [Verdict::Better, Verdict::Worse, Verdict::Equal, Verdict::CannotTell];
        let tally = kinds.map(|kind| verdicts.iter().filter(|verdict| **verdict == kind).count());
        println!("{kinds:?}: {tally:?}");
        tally
    }

    #[test]
    fn recorded_noise_gives_a_wrong_verdict_in_at_most_one_percent_of_replays() {
        let [better, worse, ..] = tally(&replay(1.0, 1000));
        assert!(better + worse <= 10);
    }

    #[test]
    fn a_slowdown_of_ten_percent_is_found_in_recorded_noise() {
        let [better, worse, equal, _] = tally(&replay(0.9, 1000));
        assert!(better + equal <= 10 && worse >= 500);
    }

    #[test]
    fn void_rounds_end_in_no_verdict() {
        let mut pairs = Pairs::new(1);
        pairs.decide(40, &mut |side| Ok((side == 0).then_some(1.0)), &|_| false).unwrap();
        assert_eq!((pairs.void, pairs.interval().verdict()), (10, Verdict::CannotTell));
    }
}
