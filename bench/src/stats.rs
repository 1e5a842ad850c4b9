//! Medians, and distribution-free confidence intervals for the ratio of two figures.
//!
//! The intervals invert Wilcoxon's signed-rank test (pairs) and rank-sum test (independent runs), with their exact null
//! distributions. The estimate is that of Hodges and Lehmann. Everything is computed on logarithms, so a difference is a ratio.

use std::fmt;

/// The pair counts at which a verdict may be given (the "looks" of a sequential test).
pub(crate) const LOOKS: [usize; 3] = [10, 20, 40];
/// The probability, over all looks, that an interval misses the true ratio.
const ALPHA: f64 = 0.01;
/// Ratios within this factor count as equal.
const MARGIN: f64 = 1.05;
/// Above this many runs on a side, the rank sum is taken as normally distributed.
const EXACT_RUNS_MAX: usize = 25;
/// The normal quantile of `1 - ALPHA / 2`.
const Z: f64 = 2.576;

/// NaN values are ignored; the median of nothing is NaN.
pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.retain(|value| !value.is_nan());
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        len => (values[(len - 1) / 2] + values[len / 2]) / 2.0,
    }
}

/// The lowest and the highest value.
pub(crate) fn range(values: &[f64]) -> (f64, f64) {
    values.iter().fold((f64::NAN, f64::NAN), |(low, high), &value| (low.min(value), high.max(value)))
}

/// The range as a share of the median.
pub(crate) fn spread(values: &[f64]) -> f64 {
    let (low, high) = range(values);
    if high > low { (high - low) / median(values.to_vec()) } else { 0.0 }
}

/// The logarithm of a figure; a round that completed nothing counts as very bad, not as infinite.
pub(crate) fn log(value: f64) -> f64 {
    value.max(1e-3).ln()
}

/// A log ratio with its confidence interval, which is infinite if there are too few runs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Interval {
    pub(crate) low: f64,
    pub(crate) estimate: f64,
    pub(crate) high: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    Worse,
    CannotTell,
    Better,
    Equal,
}

impl Interval {
    /// The interval of one look at the log ratios of pairs. The looks share [`ALPHA`] equally.
    pub(crate) fn paired(ratios: &[f64]) -> Interval {
        let averages = |(n, a): (usize, &f64)| ratios[n..].iter().map(|b| (a + b) / 2.0).collect::<Vec<_>>();
        let walsh: Vec<f64> = ratios.iter().enumerate().flat_map(averages).collect();
        // The coefficients of the product of (1 + x^rank) count the ways to reach each rank sum.
        let mut ways = vec![0.0; walsh.len() + 1];
        ways[0] = 1.0;
        for rank in 1..=ratios.len() {
            (rank..ways.len()).rev().for_each(|sum| ways[sum] += ways[sum - rank]);
        }
        Interval::trimmed(walsh, tail(&ways, ALPHA / LOOKS.len() as f64))
    }

    /// The interval of `new / old` from independent runs.
    pub(crate) fn unpaired(old: &[f64], new: &[f64]) -> Interval {
        let ratios: Vec<f64> =
            old.iter().flat_map(|&old| new.iter().map(move |&new| log(new) - log(old))).collect();
        let (m, n) = (old.len(), new.len());
        if m.max(n) > EXACT_RUNS_MAX {
            let deviation = ((m * n * (m + n + 1)) as f64 / 12.0).sqrt();
            return Interval::trimmed(ratios, ((m * n) as f64 / 2.0 - Z * deviation) as usize);
        }
        // The Gaussian binomial coefficient: the product of (1 - x^(n + i)) / (1 - x^i).
        let mut ways = vec![0.0; ratios.len() + 1];
        ways[0] = 1.0;
        for i in 1..=m {
            (n + i..ways.len()).rev().for_each(|sum| ways[sum] -= ways[sum - n - i]);
            (i..ways.len()).for_each(|sum| ways[sum] += ways[sum - i]);
        }
        Interval::trimmed(ratios, tail(&ways, ALPHA))
    }

    /// From the `rank`th lowest to the `rank`th highest value.
    fn trimmed(mut values: Vec<f64>, rank: usize) -> Interval {
        values.sort_by(f64::total_cmp);
        let (low, high) = match rank {
            0 => (f64::NEG_INFINITY, f64::INFINITY),
            _ => (values[rank - 1], values[values.len() - rank]),
        };
        Interval { low, estimate: median(values), high }
    }

    /// Makes the interval unbounded if it is based on a void point.
    pub(crate) fn unless_void(self, is_void: bool) -> Interval {
        if is_void { Interval { low: f64::NEG_INFINITY, high: f64::INFINITY, ..self } } else { self }
    }

    pub(crate) fn inverse(self) -> Interval {
        Interval { low: -self.high, estimate: -self.estimate, high: -self.low }
    }

    /// Assumes that higher is better.
    pub(crate) fn verdict(self) -> Verdict {
        if self.low >= -MARGIN.ln() && self.high <= MARGIN.ln() {
            Verdict::Equal
        } else if self.low > 0.0 {
            Verdict::Better
        } else if self.high < 0.0 {
            Verdict::Worse
        } else {
            Verdict::CannotTell
        }
    }

    /// Whether the whole interval lies above +5 %; `None` while it contains that mark.
    pub(crate) fn clears_margin(self) -> Option<bool> {
        (!(self.low..=self.high).contains(&MARGIN.ln())).then_some(self.low > MARGIN.ln())
    }

    pub(crate) fn to_json(self) -> serde_json::Value {
        let ratio = |value: f64| value.is_finite().then(|| value.exp());
        serde_json::json!({ "low": ratio(self.low), "estimate": ratio(self.estimate), "high": ratio(self.high) })
    }
}

/// Whether a log ratio is above +5 %.
pub(crate) fn exceeds_margin(ratio: f64) -> bool {
    ratio > MARGIN.ln()
}

/// How many of the lowest outcomes together have a probability of at most `alpha / 2`.
fn tail(ways: &[f64], alpha: f64) -> usize {
    let mut left = ways.iter().sum::<f64>() * alpha / 2.0;
    let fits = |ways: &&f64| {
        left -= **ways;
        left >= 0.0
    };
    ways.iter().take_while(fits).count()
}

/// A log ratio as `+12.3 %`.
pub(crate) fn percent(ratio: f64) -> String {
    if ratio.is_finite() { format!("{:+.1} %", ratio.exp_m1() * 100.0) } else { "unknown".to_owned() }
}

impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let estimate = percent(self.estimate);
        if self.low.is_finite() {
            write!(f, "{estimate} (99 % interval {} to {})", percent(self.low), percent(self.high))
        } else {
            write!(f, "{estimate} (too few valid runs for an interval)")
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Verdict::Better => "better",
            Verdict::Worse => "worse",
            Verdict::Equal => "equal within 5 %",
            Verdict::CannotTell => "cannot tell",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paired_interval_matches_exact_signed_rank_test() {
        let ratios: Vec<f64> = (0..14).map(|n| f64::from(1 << n)).collect();
        let rank_sum = |signs: u32| (0..14).filter(|n| signs >> n & 1 == 1).map(|n| n + 1).sum::<usize>();
        let mut sums: Vec<usize> = (0..1 << 14).map(rank_sum).collect();
        sums.sort_unstable();
        // Sums below this one fit into a tail of a sixth of 1 %.
        assert_eq!(sums[(1 << 14) / 600], 9);
        // The lowest Walsh averages are 1, 1.5, 2, 2.5, 3, 4, 4.5, 5, 6.
        assert_eq!(Interval::paired(&ratios).low, 6.0);
        let ten = Interval::paired(&ratios[..10]);
        assert_eq!((ten.low, ten.high), (1.0, 512.0));
        assert_eq!(Interval::paired(&ratios[..9]).verdict(), Verdict::CannotTell);
        assert_eq!(Interval::paired(&[]).verdict(), Verdict::CannotTell);
    }

    #[test]
    fn independent_runs_need_five_on_each_side() {
        let runs = |from: f64, runs: u32| (0..runs).map(|n| from + f64::from(n)).collect::<Vec<_>>();
        let verdict = |new, count| Interval::unpaired(&runs(1000.0, count), &runs(new, count)).verdict();
        assert_eq!([0, 1, 4].map(|count| verdict(2000.0, count)), [Verdict::CannotTell; 3]);
        for count in [5, 25, 40] {
            let verdicts = [1100.0, 900.0, 1010.0].map(|new| verdict(new, count));
            assert_eq!(verdicts, [Verdict::Better, Verdict::Worse, Verdict::Equal]);
        }
    }

    #[test]
    fn margin_verdict_needs_whole_interval_on_one_side() {
        let clears = |low, high| Interval { low, estimate: low, high }.clears_margin();
        assert_eq!(
            [clears(0.06, 0.2), clears(0.03, 0.2), clears(0.01, 0.04)],
            [Some(true), None, Some(false)]
        );
    }
}
