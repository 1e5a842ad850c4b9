//! Zipf's distribution by rejection-inversion (Hörmann and Derflinger, 1996). It is exact, and nearly every draw takes only one power.

#[derive(Clone, Copy)]
pub(super) struct Zipf {
    ranks: f64,
    /// One less the exponent.
    power: f64,
    /// The bounds of `x` to that power, which is drawn uniformly.
    low: f64,
    high: f64,
    /// An `x` that is at most this far below its rank needs no test.
    squeeze: f64,
}

impl Zipf {
    /// The exponent is between 0 and 1.
    pub(super) fn new(ranks: f64, exponent: f64) -> Zipf {
        let power = 1.0 - exponent;
        let squeeze = 2.0 - lowest_accepted(2.0, power).powf(power.recip());
        Zipf { ranks, power, low: lowest_accepted(1.0, power), high: (ranks + 0.5).powf(power), squeeze }
    }

    /// A rank from 1 on. `uniform` draws between 0 and 1.
    pub(super) fn rank(&self, mut uniform: impl FnMut() -> f64) -> u64 {
        loop {
            let drawn = self.low + uniform() * (self.high - self.low);
            let x = drawn.powf(self.power.recip());
            let rank = ((x + 0.5).min(self.ranks) as u64).max(1);
            if rank as f64 - x <= self.squeeze || drawn >= lowest_accepted(rank as f64, self.power) {
                return rank;
            }
        }
    }
}

/// Of the draws that round to a rank, the top ones are accepted, in proportion to its weight.
fn lowest_accepted(rank: f64, power: f64) -> f64 {
    (rank + 0.5).powf(power) - power * rank.powf(power - 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rank_gets_its_share() {
        let (zipf, mut at, mut counts) = (Zipf::new(10.0, 0.99), 0.0_f64, [0.0; 10]);
        // Steps of the golden ratio are spread more evenly than random numbers.
        let mut uniform = || {
            at = (at + 0.618_033_988_749_895).fract();
            at
        };
        (0..100_000).for_each(|_| counts[zipf.rank(&mut uniform) as usize - 1] += 1.0);
        for (count, rank) in counts.into_iter().zip(1..) {
            assert!((count * f64::from(rank).powf(0.99) / counts[0] - 1.0_f64).abs() < 0.003, "{counts:?}");
        }
    }
}
